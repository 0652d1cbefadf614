"""What a client was told holds after SIGKILL. Writes are held up, so an answer that does not wait for its commit
comes before the write, and the kill does too."""

import pytest
from mqtt_fixtures import durable
from mqtt_node import node  # noqa: F401

import rawmqtt


@pytest.fixture
def own(node):
    return node()


@pytest.fixture
def client(own):
    subscriber = own.mqtt("client", **durable(5))
    subscriber.subscribe(("t", 2), ("end", 2))
    return subscriber


def waiting(own):
    """All that the client's session has."""
    own.mqtt().publish("end", b"end", 2)
    again = own.mqtt("client", present=True, **durable(5))
    return list(iter(lambda: again.message().payload, b"end"))


def test_connack_of_a_new_session(own):
    with own.killed_behind_a_slow_disk():
        own.mqtt("new", present=False, **durable(4))
    own.mqtt("new", present=True, **durable(4))


def test_connack_with_a_will(own, client):
    with own.killed_behind_a_slow_disk():
        dying = own.mqtt("dying", will=("t", b"gone", 1, False))
    dying.abort()
    assert own.mqtt("client", **durable(5)).payloads(1) == [b"gone"]


def test_connack_of_a_session_that_is_no_longer_kept(own, client):
    with own.killed_behind_a_slow_disk():
        own.mqtt("client", 5, present=True, clean=False)
    own.mqtt("client", present=False, **durable(5))


def test_connack_that_cancels_a_delayed_will(own, client):
    own.mqtt("back", will=("t", b"gone", 1, False, rawmqtt.prop(0x18, 3600, "i")), **durable(5)).disconnect(0x04)
    with own.killed_behind_a_slow_disk():
        own.mqtt("back", present=True, **durable(5))
    own.mqtt("back", clean=True)
    assert waiting(own) == []


def test_unsuback(own, client):
    with own.killed_behind_a_slow_disk():
        client.send(0xA2, b"\0\x09\0" + rawmqtt.text("t"))
        client.expect(rawmqtt.UNSUBACK)
    own.mqtt().publish("t", b"unwanted", 2)
    assert waiting(own) == []


def test_pubrec_of_a_publish_repeated_on_the_next_connection(own, client):
    client.disconnect()
    publisher = own.mqtt("publisher", **durable(4))
    with own.killed_behind_a_slow_disk():
        publisher.publish("t", b"once", 2, packet_id=1, wait=False)
        publisher = own.mqtt("publisher", **durable(4))
        publisher.publish("t", b"once", 2, packet_id=1, dup=True, wait=False)
        publisher.ack(rawmqtt.PUBREC, 1)
    assert waiting(own) == [b"once"]


def test_puback_of_a_retained_message_that_another_just_cleared(own):
    first, second = own.mqtt(), own.mqtt()
    first.publish("r", b"old", 1, retain=True)
    with own.killed_behind_a_slow_disk():
        first.publish("r", b"", 0, retain=True)
        first.ping()
        second.publish("r", b"", 1, retain=True)
    assert own.virtual_host()["retained_topics"] == 0


@pytest.mark.parametrize("way", ["live", "retained", "shared"])
def test_a_delivery_of_qos_2_keeps_its_identifier(own, client, way):
    publisher = own.mqtt()
    if way == "retained":
        publisher.publish("u", b"once", 2, retain=True)
    else:
        client.subscribe(("$share/g/u" if way == "shared" else "u", 2))
    with own.killed_behind_a_slow_disk():
        if way == "retained":
            client.subscribe(("u", 2))
        else:
            publisher.publish("u", b"once", 2, wait=False)
        first = client.message()
    assert own.mqtt("client", **durable(5)).message() == first._replace(dup=True)
    assert waiting(own) == [b"once"]
