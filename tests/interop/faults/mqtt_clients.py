"""The MQTT workload, on paho: QoS 2 with persistent sessions."""

import time
from typing import Any

from paho.mqtt import MQTTException as MQTTException  # type: ignore[import-untyped]
from paho.mqtt import client as paho
from paho.mqtt import publish

from . import client
from .network import PORTS, Host

TOPIC = "faults"
UNCONFIRMED_MAX = 10


class Paho(paho.Client):
    def _messages_reconnect_reset_out(self) -> None:
        """After two connection attempts in a row, paho 2.1 repeats the PUBLISH of a message that it has released.

        That breaks MQTT-4.3.3-1 and doubles the message on any broker, so this keeps such a message at PUBREL."""
        for message in self._out_messages.values():
            if message.state == paho.mqtt_ms_resend_pubrel:
                message.state = paho.mqtt_ms_wait_for_pubcomp
        super()._messages_reconnect_reset_out()


def publish_end(host: Host) -> None:
    publish.single(TOPIC, client.END, 2, hostname=host.host, port=PORTS["mqtt"],
                   auth={"username": "guest", "password": "guest"})


class Session(client.Client):
    """Runs paho's network loop in the client's own thread, with one paho client over all connections."""

    def run(self) -> None:
        self.paho = Paho(paho.CallbackAPIVersion.VERSION2, self.name, clean_session=False)
        self.paho.username_pw_set("guest", "guest")
        self.prepare()
        super().run()

    def session(self) -> None:
        self.paho.connect(self.host.host, PORTS["mqtt"], client.HEARTBEAT_SECONDS)
        while not self.stopping.is_set():
            if error := self.paho.loop(client.PUBLISH_PAUSE_SECONDS):
                raise ConnectionError(paho.error_string(error))
            if self.paho.is_connected():
                self.step()
        self.paho.disconnect()

    def prepare(self) -> None:
        """Sets paho's callbacks."""

    def step(self) -> None:
        """Runs repeatedly while the client is connected."""


class Publisher(Session, client.Publisher):
    protocol = "mqtt"

    def prepare(self) -> None:
        self.unconfirmed: dict[int, int] = {}  # Message numbers by packet identifier.
        self.due = 0.0
        self.paho.on_publish = lambda _client, _data, mid, *_: self.record_confirm(self.unconfirmed.pop(mid))

    def step(self) -> None:
        if len(self.unconfirmed) < UNCONFIRMED_MAX and time.monotonic() >= self.due:
            self.due = time.monotonic() + client.PUBLISH_PAUSE_SECONDS
            mid = self.paho.publish(TOPIC, self.next_body(), 2).mid
            self.unconfirmed[mid] = self.sent


class Subscriber(Session, client.Receiver):
    subscribed = False

    def prepare(self) -> None:
        self.paho.on_connect = self._on_connect
        self.paho.on_subscribe = self._on_subscribe
        self.paho.on_message = lambda _client, _data, message: self.record_delivery(message.payload)

    def _on_connect(self, _client: Any, _data: Any, flags: Any, reason: Any, _properties: Any) -> None:
        if not reason.is_failure and not (flags.session_present and self.subscribed):
            self.paho.subscribe(TOPIC, 2)

    def _on_subscribe(self, *_: Any) -> None:
        self.subscribed = True
