"""M01, M02, M04: which retained messages a subscription gets, when, and in what form (3.1.1 §3.3.1.3, 5.0 §3.8.3.1)."""

import time

import pytest
from mqtt_fixtures import BOTH_LEVELS, durable, mqtt, mqtt_address  # noqa: F401

import rawmqtt

RETAIN_AS_PUBLISHED = 0x08


@BOTH_LEVELS
def test_m01_wildcards_get_retained_messages_at_the_lower_qos(mqtt, name, level):
    topic, publisher = name("a"), mqtt(level=level)
    stored = {f"{topic}/1": 2, f"{topic}/2": 1}
    for where, qos in stored.items():
        publisher.publish(where, b"kept", qos, retain=True)
    subscribers = []
    for wanted, granted in ((f"{topic}/+", 0), ("#", 1), (f"{topic}/#", 2)):
        subscriber = mqtt(level=level)
        subscriber.subscribe((wanted, granted))
        got = sorted(own_message(subscriber, topic)[:5] for _ in stored)
        assert got == [(where, b"kept", min(qos, granted), False, True) for where, qos in stored.items()]
        subscribers.append(subscriber)
    for where in stored:
        publisher.publish(where, b"", 1, retain=True)
        for subscriber in subscribers:
            assert own_message(subscriber, topic)[:2] == (where, b""), "MQTT-3.3.1-10"
    late = mqtt(level=level)
    late.subscribe((f"{topic}/#", 1))
    publisher.publish(topic, b"live", 1)
    assert late.payloads(1) == [b"live"], "MQTT-3.3.1-11"
    late.silence()


def own_message(subscriber, topic):
    """The next one below that topic: a filter for everything brings what other tests retained too."""
    while not (message := subscriber.message(finish=True)).topic.startswith(topic):
        assert not message.topic.startswith("$")
    return message


def test_m01_a_slow_reader_gets_all_of_20_000(mqtt, name):
    stem, publisher = name("many"), mqtt()
    # More bytes than sockets and the outbox hold, so that the broker has to wait for the reader.
    stored = [(f"{stem}/{number}", b"%300d" % number) for number in range(20_000)]
    for at in range(0, len(stored), 1000):
        publisher.publish_all(stored[at:at + 1000], retain=True)
    for level in (4, 5):
        reader, got = mqtt(level=level), []
        reader.subscribe((f"{stem}/+", 0))
        for _ in range(4):
            time.sleep(0.1)
            got += [reader.message() for _ in range(5000)]
        assert {message[:2] for message in got} == set(stored)
        assert {(message.qos, message.retain) for message in got} == {(0, True)}
        reader.silence()


@pytest.mark.parametrize("level, handling, copies", [
    (4, 0, [1, 1, 1]), (5, 0, [1, 1, 1]), (5, 1, [1, 0, 0]), (5, 2, [0, 0, 0])])
def test_m02_retain_handling_on_a_new_a_repeated_and_a_resumed_subscription(mqtt, name, level, handling, copies):
    topic, client_id, publisher = name("t"), name("c"), mqtt()
    publisher.publish(topic, b"kept", 1, retain=True)
    client = mqtt(client_id, **durable(level))
    for resumes, count in zip((False, False, True), copies):
        if resumes:
            client.disconnect()
            client = mqtt(client_id, present=True, **durable(level))
        client.subscribe((topic, 1 | handling << 4))
        publisher.publish(topic, b"live", 1)
        got = [client.message(finish=True) for _ in range(count + 1)]
        assert [(one.payload, one.retain) for one in got] == [(b"kept", True)] * count + [(b"live", False)]
        client.silence()


@BOTH_LEVELS
def test_m02_subscribing_again_leaves_no_gap_in_live_messages(mqtt, name, level):
    topic, publisher, client = name("t"), mqtt(), mqtt(name("c"), **durable(level))
    client.subscribe((topic, 1))
    sent = [b"%d" % number for number in range(200)]
    for packet_id, payload in enumerate(sent, 1):
        client.send(0x82, packet_id.to_bytes(2, "big") + client.properties() + rawmqtt.text(topic) + b"\x01")
        publisher.publish(topic, payload, 1, wait=False)
    packets = [client.read() for _ in range(2 * len(sent))]
    assert [client.message_of(*one).payload for one in packets if one[0] >> 4 != rawmqtt.SUBACK] == sent


@pytest.mark.parametrize("level, option", [(4, 0), (5, 0), (5, RETAIN_AS_PUBLISHED)])
def test_m02_retain_as_published_is_about_live_messages(mqtt, name, level, option):
    topic, publisher, client = name("t"), mqtt(), mqtt(level=level)
    publisher.publish(topic, b"stored", 1, retain=True)
    client.subscribe((topic, 1 | option))
    assert client.message(finish=True).retain
    for qos in (0, 1):
        for retain in (True, False):
            publisher.publish(topic, b"live", qos, retain=retain)
            assert client.message(finish=True).retain == (retain and bool(option))


def test_m04_a_retained_copy_has_the_identifier_of_its_subscription(mqtt, name, restart):
    topic, client_id = name("t"), name("c")
    mqtt().publish(topic, b"kept", 1, retain=True)
    client = mqtt(client_id, **durable(5))
    for wanted, identifier in ((topic, 42), (f"{topic}/#", 43)):
        client.subscribe((wanted, 1), properties=rawmqtt.prop(0x0B, identifier, "v"))
        assert identified(client) == (b"kept", [identifier])
    for crashes in (False, True):
        client.disconnect()
        mqtt().publish(topic, b"waited", 1)
        if crashes:
            restart()
        client = mqtt(client_id, present=True, **durable(5))
        mqtt().publish(topic, b"live", 1)
        assert [identified(client), identified(client)] == [(b"waited", [42, 43]), (b"live", [42, 43])]


def test_m04_the_same_identifier_comes_once_for_each_subscription(mqtt, name):
    topic, client = name("t"), mqtt(level=5)
    client.subscribe((topic, 1), (f"{topic}/#", 1), properties=rawmqtt.prop(0x0B, 7, "v"))
    mqtt().publish(topic, b"live", 1)
    assert identified(client) == (b"live", [7, 7]), "MQTT-3.3.4-4"


def identified(client):
    message = client.message(finish=True)
    return message.payload, sorted(rawmqtt.properties_of(message.properties).get(0x0B, []))
