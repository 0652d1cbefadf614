"""A pika or Paho client for `scripts/bench failover`, which never reconnects: LIBRARY HOST PORT NAME.

It publishes numbered messages to the topic NAME and consumes them, until its input ends. It prints a line for each
event: `confirmed NUMBER MILLISECONDS`, `delivered NUMBER IS_REDELIVERED` and `closed REASON`.
"""

import os
import sys
import threading
import time
from typing import Any

import pika  # type: ignore[import-not-found]
from paho.mqtt import client as paho  # type: ignore[import-untyped]

INTERVAL_SECONDS = 0.01
WINDOW = 20
sent_at: dict[int, float] = {}


def report(*words: object) -> None:
    os.write(1, (" ".join(map(str, words)) + "\n").encode())


def confirm(number: int) -> None:
    report("confirmed", number, (time.monotonic() - sent_at.pop(number)) * 1000)


def close(reason: object) -> None:
    report("closed", repr(reason))
    os._exit(0)


class Pika:
    def __init__(self, host: str, port: int, name: str) -> None:
        self.name, self.count = name, 0
        self.connection = pika.SelectConnection(
            pika.ConnectionParameters(host, port), lambda opened: opened.channel(on_open_callback=self.start),
            lambda _, why: close(why), lambda _, why: close(why))
        self.connection.ioloop.start()

    def start(self, channel: Any) -> None:
        self.channel = channel
        channel.add_on_close_callback(lambda _, why: close(why))
        channel.add_on_cancel_callback(close)
        channel.queue_declare(self.name, durable=True, arguments={"x-queue-type": "quorum"})
        channel.queue_bind(self.name, "amq.topic", self.name)
        channel.basic_qos(prefetch_count=WINDOW)
        channel.basic_consume(self.name, self.on_delivery)
        channel.confirm_delivery(self.on_confirm, lambda _: self.publish())

    def publish(self) -> None:
        if len(sent_at) < WINDOW:
            self.count += 1
            sent_at[self.count] = time.monotonic()
            self.channel.basic_publish("amq.topic", self.name, str(self.count), pika.BasicProperties(delivery_mode=2))
        self.connection.ioloop.call_later(INTERVAL_SECONDS, self.publish)

    def on_confirm(self, frame: Any) -> None:
        last = frame.method.delivery_tag
        if isinstance(frame.method, pika.spec.Basic.Nack) or last not in sent_at:
            close(frame.method)
        for number in [one for one in sent_at if one <= last] if frame.method.multiple else [last]:
            confirm(number)

    def on_delivery(self, channel: Any, method: Any, _: object, body: bytes) -> None:
        report("delivered", int(body), int(method.redelivered))
        channel.basic_ack(method.delivery_tag)


def run_paho(host: str, port: int, name: str) -> None:
    client = paho.Client(paho.CallbackAPIVersion.VERSION2, name, protocol=paho.MQTTv5, reconnect_on_failure=False)
    numbers: dict[int, int] = {}

    def on_publish(_client: object, _data: object, packet_id: int, reason: Any, _properties: object) -> None:
        if reason.is_failure:
            close(reason)
        confirm(numbers.pop(packet_id))

    client.username_pw_set("guest", "guest")
    client.on_publish = on_publish
    client.on_message = lambda _client, _data, one: report("delivered", int(one.payload), int(one.dup))
    client.on_disconnect = lambda _client, _data, _flags, reason, _properties: close(reason)
    properties = paho.Properties(paho.PacketTypes.CONNECT)
    properties.SessionExpiryInterval = 60
    client.connect(host, port, properties=properties)
    client.subscribe(name, 1)
    count, due = 0, time.monotonic()
    while client.loop(INTERVAL_SECONDS) == paho.MQTT_ERR_SUCCESS:
        if len(sent_at) < WINDOW and time.monotonic() >= due:
            count, due = count + 1, time.monotonic() + INTERVAL_SECONDS
            sent_at[count] = time.monotonic()
            numbers[client.publish(name, str(count), 1).mid] = count
    close("the connection ended")


def main() -> None:
    library, host, port, name = sys.argv[1:]
    threading.Thread(target=Pika if library == "pika" else run_paho, args=(host, int(port), name), daemon=True).start()
    sys.stdin.read()
    os._exit(0)


if __name__ == "__main__":
    main()
