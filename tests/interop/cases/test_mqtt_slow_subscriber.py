"""A subscriber that reads nothing holds no more than its bounds, and nobody waits for it."""

import pytest
from mqtt_fixtures import durable
from mqtt_node import node  # noqa: F401

import rawmqtt

PAYLOAD_BYTES, COUNT, BURST, KEPT = 32 << 10, 3000, 20, 100
BOUNDS = {"messages": {"mqtt_session_messages_max": KEPT}, "bytes": {"mqtt_session_bytes_max": KEPT * PAYLOAD_BYTES}}
# Sockets and the outbox take some more, which count until they are acknowledged.
IN_FLIGHT = 50


@pytest.mark.parametrize("qos, session, bound, policy", [
    pytest.param(0, {"level": 4}, "messages", "drop-oldest", id="qos0-messages-oldest"),
    pytest.param(0, {"level": 5}, "bytes", "drop-newest", id="qos0-bytes-newest"),
    pytest.param(1, {"level": 4}, "messages", "drop-newest", id="qos1-messages-newest"),
    pytest.param(1, durable(5), "bytes", "drop-oldest", id="qos1-durable-bytes-oldest"),
])
def test_others_get_everything_and_each_drop_is_counted(node, qos, session, bound, policy):
    own = node(mqtt_session_limit=policy, mqtt_in_flight_max=IN_FLIGHT, **BOUNDS[bound])
    slow, quick, publisher = own.mqtt("slow", **session), own.mqtt("quick"), own.mqtt("publisher")
    for client in (slow, quick):
        client.subscribe(("t", qos))
    memory = own.resident_bytes()
    # In lockstep: were one of the two made to wait for the slow one, it would wait for ever.
    for first in range(0, COUNT, BURST):
        sent = [(b"%d" % number).ljust(PAYLOAD_BYTES) for number in range(first, first + BURST)]
        for payload in sent:
            publisher.publish("t", payload, qos, wait=False)
        assert quick.payloads(BURST) == sent
        assert all(publisher.ack(rawmqtt.PUBACK) for _ in range(qos * BURST))
    quick.disconnect()
    host = own.virtual_host()
    assert host["session_messages"] <= KEPT + IN_FLIGHT
    assert own.resident_bytes() - memory < COUNT * PAYLOAD_BYTES // 3
    dropped = host["counters"]["session_limit_dropped"]
    assert dropped > COUNT // 2
    got = [int(payload.strip()) for payload in slow.payloads(COUNT - dropped)]
    assert got == sorted(set(got))
    if policy == "drop-oldest":
        assert got[-KEPT:] == list(range(COUNT - KEPT, COUNT))
    else:
        assert got[:KEPT] == list(range(KEPT))
    publisher.publish("t", b"caught up", qos)
    assert slow.payloads(1) == [b"caught up"]
