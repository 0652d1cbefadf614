"""Measures two everyday loads of MQTT devices, in turn with mosquitto, which syncs nothing.

  retained  A subscriber's filter with `+` matches 1,000 of 100,000 retained topics.
  slow      5,000 devices with persistent sessions each send 200 bytes a second at QoS 1 to one persistent subscriber.

The figures are medians of the rounds.
"""

import contextlib
import select
import statistics
import struct
import time
from itertools import cycle
from typing import Any

import rawmqtt

from . import comparison
from .comparison import Figures, Load
from .idle import cpu_ms
from .runner import Mosquitto

RETAINED_DEVICES = 1000
FIELDS = 100
SUBSCRIPTIONS = 200
DEVICES = 5000
SECONDS = 5


def retained(node: Any, stack: contextlib.ExitStack) -> Load:
    client = rawmqtt.Client.connect(node.host, node.mqtt_port, "reader")
    stack.callback(client.sock.close)

    def topic(device: str, field: int) -> str:
        return f"devices/{device}/field{field:02}"

    for device in range(RETAINED_DEVICES):
        client.publish_all([(topic(f"{device:04}", field), bytes(100)) for field in range(FIELDS)], retain=True)
    message = rawmqtt.packet(0x31, rawmqtt.text(topic("0000", 0)) + bytes(100))
    suback_bytes = 5
    buffer = memoryview(bytearray(suback_bytes + RETAINED_DEVICES * len(message)))

    def load() -> Figures:
        start, cpu_before = time.monotonic(), cpu_ms(node)
        for number in range(SUBSCRIPTIONS):
            request = b"\0\1" + rawmqtt.text(topic("+", number % FIELDS))
            client.send(0x82, request + b"\0")
            rest = buffer
            while rest:
                count = client.sock.recv_into(rest)
                assert count, "the broker has closed the connection"
                rest = rest[count:]
            client.send(0xA2, request)
            client.expect(rawmqtt.UNSUBACK)
        messages = SUBSCRIPTIONS * RETAINED_DEVICES
        return {"messages/s": messages / (time.monotonic() - start),
                "CPU µs each": (cpu_ms(node) - cpu_before) * 1000 / messages}

    return load


def slow(node: Any, stack: contextlib.ExitStack) -> Load:
    poller = stack.enter_context(select.epoll())

    def connect(name: str) -> Any:
        client = rawmqtt.Client.connect(node.host, node.mqtt_port, name, clean=False)
        stack.callback(client.sock.close)
        return client

    subscriber = connect("subscriber")
    subscriber.subscribe(("d/#", 1))
    devices = [connect(f"device-{number}").sock for number in range(DEVICES)]
    packets = [rawmqtt.packet(0x32, rawmqtt.text(f"d/{number:04}") + b"\0\1" + bytes(200)) for number in range(DEVICES)]
    size, id_offset = len(packets[0]), len(packets[0]) - 202
    sockets = {sock.fileno(): sock for sock in [*devices, subscriber.sock]}
    for descriptor in sockets:
        poller.register(descriptor, select.EPOLLIN)

    def load() -> Figures:
        total, sent, delivered = DEVICES * SECONDS, 0, 0
        turns, received = cycle(zip(devices, packets, strict=True)), b""
        sent_at: dict[int, float] = {}
        latencies: list[float] = []
        start, cpu_before = time.monotonic(), cpu_ms(node)
        while len(latencies) < total or delivered < total:
            assert time.monotonic() - start < 10 * SECONDS, "messages or acknowledgements are missing"
            if sent < min(total, (time.monotonic() - start) * DEVICES):
                device, packet = next(turns)
                sent_at[device.fileno()] = time.monotonic()
                device.send(packet)
                sent += 1
            # epoll cannot wait for less than a millisecond, which would send the messages in bursts.
            time.sleep(max(0, min(start + sent / DEVICES - time.monotonic(), 1 / DEVICES)))
            for descriptor, _ in poller.poll(0):
                data = sockets[descriptor].recv(1 << 16)
                if descriptor != subscriber.sock.fileno():
                    latencies += [time.monotonic() - sent_at[descriptor]] * (len(data) // 4)
                    continue
                received += data
                count = len(received) // size
                ids = (struct.unpack_from("2s", received, number * size + id_offset)[0] for number in range(count))
                subscriber.sock.sendall(b"".join(b"\x40\2" + packet_id for packet_id in ids))
                received, delivered = received[count * size:], delivered + count
        return {"CPU µs each": (cpu_ms(node) - cpu_before) * 1000 / total,
                "PUBACK p50 ms": statistics.median(latencies) * 1000,
                "PUBACK p99 ms": statistics.quantiles(latencies, n=100)[-1] * 1000}

    return load


def main() -> int:
    parts = {"retained": retained, "slow": slow}
    return comparison.main(__doc__, parts, "mosquitto", lambda: Mosquitto(persistence=True, tls=None))
