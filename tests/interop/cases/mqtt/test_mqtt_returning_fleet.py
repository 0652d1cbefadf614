"""Many offline sessions return at once to a backlog of broadcasts."""

import struct

import pytest

import rawmqtt
from mqtt_node import node  # noqa: F401

DEVICES = 600
PAYLOADS = [b"%020d" % number for number in range(800)]


def read_bytes(server):
    with open(f"/proc/{server.process.pid}/io") as counters:
        return int(counters.readline().split()[1])


@pytest.mark.parametrize("qos", [1, 2])
def test_the_fleet_shares_its_reads_and_raises_no_alarm(node, qos):
    """A QoS 2 message of a durable session shares its record with another fact."""
    server = node(memory_high_watermark="96 MiB", mqtt_in_flight_max=20)
    for number in range(DEVICES):
        device = server.mqtt(f"device-{number}", clean=False)
        device.subscribe(("all", 1))
        device.disconnect()
    publisher = server.mqtt("publisher", clean=False)
    for payload in PAYLOADS:
        publisher.publish("all", payload, qos)
    server.stop()
    server.start()

    resident_before = server.resident_bytes("RssAnon")
    read_before = read_bytes(server)
    devices = [server.mqtt(f"device-{number}", clean=False) for number in range(DEVICES)]
    growth = 0
    for first in range(0, 200, 20):
        for device in devices:
            messages = [device.message() for _ in range(20)]
            assert [message.payload for message in messages] == PAYLOADS[first:first + 20]
            acknowledgements = (rawmqtt.packet(0x40, struct.pack(">H", one.packet_id)) for one in messages)
            device.sock.sendall(b"".join(acknowledgements))
        growth = max(growth, server.resident_bytes("RssAnon") - resident_before)

    # Each record lists all devices, and has about 3 KB.
    assert read_bytes(server) - read_before < DEVICES * 200 * 3000 // 10
    assert growth < 56 << 20
    assert "alarm" not in server.logged()
    assert devices[0].payloads(600) == PAYLOADS[200:]


def test_a_transaction_reaches_offline_sessions_in_order_and_within_their_limit(node):
    """Most of this many sessions are in their compact form."""
    server = node(mqtt_session_messages_max=40, mqtt_session_limit="drop-oldest")
    for number in range(DEVICES):
        device = server.mqtt(f"device-{number}", clean=False)
        device.subscribe(("all", 1))
        device.disconnect()
    with server.amqp() as conn:
        conn.call(conn.channel(), "tx.select")
        for first in 0, 25:
            for payload in PAYLOADS[first:first + 25]:
                conn.publish(1, "amq.topic", "all", payload, {"delivery_mode": 2})
            conn.call(1, "tx.commit")
    for numbers in range(0, DEVICES, 50), range(1, DEVICES, 50):
        for number in numbers:
            device = server.mqtt(f"device-{number}", clean=False)
            assert device.payloads(40) == PAYLOADS[10:50]
            device.silence()
        server.crash()
