"""`GET /api/doctor`, `menzil doctor` and consumer states, with all scenarios running at once."""

import contextlib
import json
import os
import re
import socket
import subprocess
import threading
import types

import pytest

import broker as brokers
import rawamqp
from command_line import binary, menzil
from management import path
from own_menzil import OwnMenzil
from support import doctor_scenarios as scenarios

# Virtual host: kind, severity, object, and part of the text.
EXPECTED = {
    "renamed_key": ("silent_loss", "serious", "orders",
                    r"3 messages with routing key 'orders.created'.*nearest is 'order.created'"),
    "captured": ("captured_messages", "warning", "unrouted", "waiting for replay"),
    "churn": ("topology_churn", "warning", "queues", "created and deleted"),
    "rebinding": ("topology_churn", "warning", "bindings", "bindings or exchanges"),
    "renamed_over_http": ("silent_loss", "serious", "amq.direct", "1 message with routing key 'orders.created'"),
    "wide_binding": ("wide_binding_backlog", "warning", "audit", "no consumers.*'amq.topic' that matches '#'"),
    "growth": ("growing_backlog", None, "jobs", "will reach its length limit in"),
    "full_queue": ("queue_full", "warning", "jobs", "dropped"),
    "partial_routing": ("partial_routing", "warning", "events.full", "refused 4 messages"),
    "hot_key": ("hot_queue", "warning", None, "hash exchange 'tenants'"),
    "wildcards": ("routing_cost", "warning", "amq.topic", "51 bindings"),
    "stuck": ("stuck_consumer", "warning", "jobs", "'stuck-app' holds 20 messages.*30 messages waiting"),
    "requeue_loop": ("retry_loop", "warning", "jobs", "requeued"),
    "dead_letter_loop": ("retry_loop", "warning", "jobs", "through queue 'wait'"),
    "lost_dead_letters": ("messages_discarded", "serious", "jobs", "dropped 7 messages"),
    "absent_subscriber": ("mqtt_session_drops", "serious", "phone", "dropped 20 messages"),
    "queue_limit": ("low_limit", "warning", "max-queues", "9 of 10 queues"),
}


def findings(api, **options):
    return api.get("doctor", **options)["findings"]


@contextlib.contextmanager
def started(broker, start):
    with contextlib.closing(broker):
        start()
        yield broker
        broker.kill9()


@pytest.fixture(scope="module")
def healthy():
    """A broker with default settings, and every finding that it has had."""
    broker, seen, stop = brokers.Menzil(binary()), [], threading.Event()

    def watch():
        while not stop.wait(1):
            seen.append(broker.api().get("doctor"))

    with started(broker, broker.fresh), scenarios.running(broker, scenarios.HEALTHY):
        watcher = threading.Thread(target=watch)
        watcher.start()
        yield types.SimpleNamespace(broker=broker, api=broker.api(), seen=seen)
        stop.set()
        watcher.join()


@pytest.fixture(scope="module")
def faulty(healthy):
    broker = brokers.Menzil(binary(), ["history_bytes_max=0", "mqtt_session_messages_max=10"])
    with started(broker, broker.fresh), scenarios.running(broker, scenarios.FAULTY):
        yield broker


def doctor(broker, *words):
    return subprocess.run([binary(), "doctor", "--data-dir", broker.data, *words], capture_output=True, text=True)


def restricted(api, vhost):
    api.put("users/ada", {"password": "secret", "tags": "management"})
    api.put(path("permissions", vhost, "ada"), {"configure": "", "write": "", "read": ""})
    return api.as_user("ada", "secret")


def test_an_alarm_a_certificate_and_the_file_limit(faulty, tmp_path, until):
    menzil("tls", "dev", "--dir", tmp_path / "tls", "--days", 3)
    settings = ["amqp_tls=127.0.0.1:0", f"tls_certificate={tmp_path}/tls/server.pem",
                f"tls_key={tmp_path}/tls/server.key"]
    broker = OwnMenzil(tmp_path / "data", settings, wrapper=["prlimit", "--nofile=300"])
    with started(broker, broker.start), contextlib.ExitStack() as stack:
        api = broker.api()
        first = until(lambda: findings(api), "a finding")
        kinds = {(one["kind"], one["severity"], one["vhost"]) for one in first}
        assert kinds == {("certificate_expiry", "serious", None)}

        client = scenarios.Client(broker, "shop")
        client.queue("big")
        client.publish("", "big", 1000)
        until(lambda: api.get("queues/shop/big")["messages"] == 1000)
        menzil("ctl", "--data-dir", broker.data, "set_disk_free_limit", "1000TB")
        client.publish("", "big")
        target = rawamqp.Target(broker.host, broker.port, "guest", "guest", "/")
        for _ in range(260 - len(os.listdir(f"/proc/{broker.process.pid}/fd"))):
            stack.callback(rawamqp.Conn.open(target).abort)

        def both():
            found = {one["object"]: one for one in findings(api)}
            return "file_descriptors" in found and "1 connection" in found["disk_free_limit"]["text"] and found

        found = until(both, "an alarm and a low limit")
        assert (found["disk_free_limit"]["kind"], found["disk_free_limit"]["severity"]) == ("alarm", "serious")
        assert "queue 'big' in 'shop'" in found["disk_free_limit"]["text"]
        assert "of 300 file descriptors" in found["file_descriptors"]["text"]
        [alarm] = findings(restricted(api, "/"))
        assert alarm["kind"] == "alarm" and "big" not in alarm["text"]
        menzil("ctl", "--data-dir", broker.data, "set_disk_free_limit", "50MB")
        until(lambda: all(one["kind"] != "alarm" for one in findings(api)), "the alarm clears")


@pytest.mark.parametrize("vhost", EXPECTED)
def test_each_fault_has_one_finding(faulty, until, vhost):
    kind, severity, name, text = EXPECTED[vhost]
    [finding] = until(lambda: findings(faulty.api(), vhost=vhost), kind, limit=120, pause=0.5)
    assert (finding["kind"], finding["vhost"]) == (kind, vhost)
    assert severity in (None, finding["severity"]) and name in (None, finding["object"])
    assert re.search(text, finding["text"]) and finding["fix"], finding


def test_findings_are_ordered_and_bounded(faulty, until):
    answer = until(lambda: (one := faulty.api().get("doctor", vhost="many_losses")).get("omitted") == 15 and one)
    assert len(answer["findings"]) == 10 and "15 more findings" in answer["findings"][-1]["text"]
    everything = findings(faulty.api())
    assert [one["kind"] for one in everything].count("silent_loss") == 10
    severities = [one["severity"] for one in everything]
    assert severities == sorted(severities) and set(severities) == {"serious", "warning"}


def test_a_user_sees_only_its_virtual_hosts(faulty, until):
    ada = restricted(faulty.api(), "queue_limit")
    assert [one["vhost"] for one in until(lambda: findings(ada))] == ["queue_limit"]
    assert ada.request("GET", "doctor", vhost="renamed_key").status == 401
    assert faulty.api().request("GET", "doctor", vhost="missing").status == 404
    assert faulty.api(None).request("GET", "doctor").status == 401


def test_the_command(faulty, until):
    until(lambda: findings(faulty.api(), vhost="hostile_key") and findings(faulty.api(), vhost="queue_limit"))
    serious = doctor(faulty, "--vhost", "hostile_key")
    assert serious.returncode == 1 and serious.stdout.startswith("SERIOUS silent_loss: amq.direct")
    assert "\x1b" not in serious.stdout and "\u202e" not in serious.stdout
    url = f"http://guest:guest@{faulty.host}:{faulty.ports['http']}"
    warning = menzil("doctor", "--url", url, "--vhost", "queue_limit", "--json")
    assert json.loads(warning) == faulty.api().get("doctor", vhost="queue_limit")
    assert "no virtual host 'missing'" in menzil("doctor", "--url", url, "--vhost", "missing", code=1)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert menzil("doctor", "--url", f"http://127.0.0.1:{closed.getsockname()[1]}", code=1)


def test_consumer_states(faulty, healthy, until):
    def states(api, vhost):
        return {one["consumer_tag"]: one["state"] for one in api.get(path("consumers", vhost))}

    expected = {"small": "active", "large": "active", "empty": "idle", "first": "idle", "second": "standby"}
    until(lambda: states(healthy.api, "steady_load") == expected, expected)
    until(lambda: states(faulty.api(), "requeue_loop") == {"failing": "rejecting"})
    until(lambda: states(faulty.api(), "stuck") == {"stuck": "stuck"}, limit=120)
    [first] = faulty.api().get("consumers", page=1, page_size=1, sort="state")["items"]
    expected = {"client_name": "stuck-app", "messages_unacknowledged": 20, "seconds_since_ack": None}
    assert expected.items() <= first.items()
    [standby] = healthy.api.get("consumers", state="standby")
    where = {"connection": standby["channel_details"]["connection_name"], "queue": "single"}
    assert [one["consumer_tag"] for one in healthy.api.get("consumers", **where)] == ["first", "second"]
    assert healthy.api.get("consumers", channel=standby["channel_details"]["number"], **where) == [standby]
    assert "expected one of" in healthy.api.request("GET", "consumers", state="asleep").json["reason"]


def test_a_healthy_broker_reports_nothing(healthy, until):
    until(lambda: len(healthy.seen) >= 45, "nine samples", limit=200)
    assert [answer for answer in healthy.seen if answer != {"findings": []}] == []
    assert menzil("doctor", "--data-dir", healthy.broker.data) == "No problems found.\n"
