"""A receiver for `alert_url`, and what causes alerts."""

import contextlib
import json
import time

import pytest

from support.http_receiver import Receiver
from support.polling import until

SECRET = "s3cret-path"
WARM = {"name": "warm", "field": "celsius", "above": 8}
RULE = {"collection": "readings", "topic": "cold/#", "series": True, "alerts": [WARM]}
COLLECTION = "vhost:/:collection:readings"
PAUSED = "vhost:/:queue:jobs:queue_paused"


class AlertReceiver(Receiver):
    """`status` takes a request and returns its answer. `times` has the arrival of every request."""

    def __init__(self, tls=None):
        super().__init__(tls)
        self.url += f"/{SECRET}"
        self.times, self.status, self.answer = [], lambda _: 200, self._answer

    def _answer(self, request):
        self.times.append(time.monotonic())
        return self.status(request)

    def bodies(self):
        return [json.loads(body) for body in self.accepted]

    def alerts(self, prefix="", status=None):
        """The accepted starts and ends whose keys begin with `prefix`."""
        return [alert for body in self.bodies() for alert in body["alerts"]
                if alert["key"].startswith(prefix) and status in (None, alert["status"])]

    def wait(self, prefix, status="firing"):
        return until(lambda: self.alerts(prefix, status), f"{prefix} to be {status}", pause=0.2)[-1]


@pytest.fixture
def receiver():
    with contextlib.closing(AlertReceiver()) as server:
        yield server


def pause_queue(api, name="jobs"):
    api.put(f"queues/%2F/{name}", {"durable": True})
    api.put(f"queues/%2F/{name}/pause")


def send_reading(api, device, celsius):
    api.post("mqtt/publish/%2F", {"topic": f"cold/{device}", "payload": json.dumps({"celsius": celsius}), "qos": 1})


def listed(api, prefix="vhost:"):
    return {alert["key"]: alert for alert in api.get("alerts")["alerts"] if alert["key"].startswith(prefix)}
