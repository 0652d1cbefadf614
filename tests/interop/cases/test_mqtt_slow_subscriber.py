"""A subscriber that reads nothing holds no more than its bounds, and nobody waits for it."""

import pytest
from mqtt_fixtures import durable
from mqtt_node import node  # noqa: F401

import rawmqtt

PAYLOAD_BYTES, COUNT, BURST, KEPT = 32 << 10, 3000, 20, 100
# With its topic, the length of that, and its QoS.
MESSAGE_BYTES = PAYLOAD_BYTES + 3
BOUNDS = {"messages": {"mqtt_session_messages_max": KEPT}, "bytes": {"mqtt_session_bytes_max": KEPT * MESSAGE_BYTES}}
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


def publish_heavy(own, numbers, **options):
    """Each has a little over 10,000 bytes, nearly all in its topic and a property."""
    publisher = own.mqtt(level=5)
    for number in numbers:
        publisher.publish(f"t/{number:05000}", b"%d" % number, 1, properties=rawmqtt.prop(0x03, "p" * 5000, "t"), **options)


@pytest.mark.parametrize("policy, kept", [("drop-oldest", range(26, 36)), ("drop-newest", range(10))])
def test_topics_and_properties_count_in_sessions_and_groups_and_after_recovery(node, policy, kept):
    own = node(mqtt_session_bytes_max=105_000, mqtt_session_limit=policy, index_page_entries=4)
    filters = {"alone": "t/#", "member": "$share/g/t/#"}
    for name, wanted in filters.items():
        client = own.mqtt(name, **durable(5))
        client.subscribe((wanted, 1))
        client.send(0xE0)
        client.closed()
    publish_heavy(own, range(30))
    own.crash()
    publish_heavy(own, range(30, 33))
    own.stop()
    own.start()
    publish_heavy(own, range(33, 36))
    for name in filters:
        client = own.mqtt(name, **durable(5))
        assert client.payloads(10) == [b"%d" % number for number in kept]
        client.silence()


def test_topics_and_properties_count_in_retained_messages_and_in_their_copies(node):
    own = node(mqtt_session_bytes_max=55_000, mqtt_retained_bytes_max=205_000, mqtt_in_flight_max=1)
    publish_heavy(own, range(15), retain=True)
    own.crash()
    publish_heavy(own, range(15, 25), retain=True)
    client = own.mqtt(level=5)
    client.subscribe(("t/#", 1))
    assert own.virtual_host()["session_messages"] <= 5
    assert client.payloads(20) == [b"%d" % number for number in range(20)]
    client.silence()


@pytest.mark.parametrize("wanted", ["t/#", "$share/g/t/#"])
def test_who_reads_and_does_not_acknowledge_is_held_to_the_bytes_too(node, wanted):
    own = node(mqtt_session_bytes_max=35_000)
    client = own.mqtt("c", **durable(5))
    client.subscribe((wanted, 1))
    publish_heavy(own, range(20))
    out = [client.message() for _ in range(4)]
    client.silence()
    for message, number in zip(out, (17, 18, 19)):
        client.send_ack(rawmqtt.PUBACK, message.packet_id)
        assert client.message().payload == b"%d" % number
        client.silence()


@pytest.mark.parametrize("wanted", ["t", "$share/g/t"])
def test_a_message_that_could_never_wait_pushes_no_other_out(node, wanted):
    own = node(mqtt_session_bytes_max=10_000)
    client = own.mqtt("away", **durable(4))
    client.subscribe((wanted, 1))
    client.disconnect()
    own.mqtt().publish_all(("t", payload) for payload in (b"before", b"x" * 20_000, b"after"))
    assert own.mqtt("away", **durable(4)).payloads(2) == [b"before", b"after"]
