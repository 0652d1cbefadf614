"""M07, M10, M12, M19: what is on its way when a connection or a session ends, and how much may be (§4.3.3, §4.4,
5.0 §4.8.2, §4.9)."""

import socket

import pytest
from mqtt_fixtures import BOTH_LEVELS, FOR_EVER, durable, mqtt, mqtt_address  # noqa: F401

from rawmqtt import PUBACK, PUBCOMP, PUBREC, PUBREL, packet, prop

TWO_AT_ONCE = prop(0x21, 2, "h")


def numbered(*bounds):
    return [b"%d" % number for number in range(*bounds)]


def drop(client):
    """Ends the connection without DISCONNECT, and waits until the broker has seen that."""
    client.sock.shutdown(socket.SHUT_WR)
    client.closed()


@BOTH_LEVELS
@pytest.mark.parametrize("retain", [False, True])
def test_m07_a_publish_repeated_after_a_reconnect_comes_once(mqtt, name, level, retain):
    topic, client_id, early = name("t"), name("p"), mqtt(level=level)
    early.subscribe((topic, 2))
    publisher = mqtt(client_id, **durable(level))
    publisher.publish(topic, b"once", 2, retain, packet_id=9, wait=False)
    publisher.ack(PUBREC, 9)
    drop(publisher)
    publisher = mqtt(client_id, present=True, **durable(level))
    publisher.publish(topic, b"once", 2, retain, packet_id=9, dup=True)
    late = mqtt(level=level)
    late.subscribe((topic, 2))
    publisher.publish(topic, b"next", 2, packet_id=9)
    assert early.message(finish=True)[1:5] == (b"once", 2, False, False)
    if retain:
        assert late.message(finish=True)[1:5] == (b"once", 2, False, True)
    assert early.payloads(1) == late.payloads(1) == [b"next"]


@BOTH_LEVELS
@pytest.mark.parametrize("retained", [False, True])
@pytest.mark.parametrize("after", ["PUBLISH", "PUBREC", "PUBREL"])
def test_m07_a_subscriber_that_returns_gets_what_is_owed(mqtt, name, level, retained, after):
    topic, client_id, publisher = name("t"), name("s"), mqtt()
    client = mqtt(client_id, **durable(level))
    if retained:
        publisher.publish(topic, b"once", 2, retain=True)
    client.subscribe((topic, 2))
    if not retained:
        publisher.publish(topic, b"once", 2)
    first = client.message()
    assert first[1:5] == (b"once", 2, False, retained)
    if after != "PUBLISH":
        client.send_ack(PUBREC, first.packet_id)
    if after == "PUBREL":
        client.ack(PUBREL, first.packet_id)
    drop(client)
    client = mqtt(client_id, present=True, **durable(level))
    if after == "PUBLISH":
        assert client.message() == first._replace(dup=True)
        client.send_ack(PUBREC, first.packet_id)
    assert client.ack(PUBREL, first.packet_id).reason == 0
    client.send_ack(PUBCOMP, first.packet_id)
    client.silence()
    drop(client)
    publisher.publish(topic, b"next", 2)
    assert mqtt(client_id, **durable(level)).payloads(1) == [b"next"]


@pytest.mark.parametrize("expiry", [prop(0x11, 0, "i"), b""], ids=["zero", "absent"])
def test_m10_a_session_without_expiry_ends_when_it_is_taken_over(mqtt, name, expiry):
    topic, client_id, watcher = name("t"), name("c"), mqtt()
    watcher.subscribe((f"{topic}/will", 1))
    # The delay is longer than the watcher waits.
    will = (f"{topic}/will", b"gone", 1, False, prop(0x18, 60, "i"))
    old = mqtt(client_id, 5, clean=False, will=will, properties=expiry + TWO_AT_ONCE)
    old.subscribe((f"{topic}/old", 1))
    watcher.publish_all((f"{topic}/old", payload) for payload in numbered(5))
    new = mqtt(client_id, present=False, **durable(5))
    assert old.closed() == 0x8E
    assert watcher.payloads(1) == [b"gone"]
    new.subscribe((f"{topic}/new", 1))
    watcher.publish_all([(f"{topic}/old", b"old"), (f"{topic}/new", b"new")])
    assert new.payloads(1) == [b"new"]
    watcher.silence()


def test_m12_two_are_outstanding_and_qos_0_flows_past_the_rest(mqtt, name):
    topic, client_id, publisher = name("t"), name("c"), mqtt()
    client = mqtt(client_id, **durable(5))
    client.subscribe((topic, 1))
    client.disconnect()
    publisher.publish_all((topic, payload) for payload in numbered(10))
    client = mqtt(client_id, 5, clean=False, properties=FOR_EVER + TWO_AT_ONCE)
    got = [client.message(), client.message()]
    for answered in range(8):
        publisher.publish(topic, b"flows", 0)
        assert client.message().payload == b"flows"
        client.silence()
        client.send_ack(PUBACK, got[answered].packet_id)
        got.append(client.message())
    assert [one.payload for one in got] == numbered(10)


@pytest.mark.parametrize("subscribed", [False, True])
def test_m12_one_more_than_the_servers_receive_maximum(mqtt, name, subscribed):
    topic, client = name("t"), mqtt(level=5)
    if subscribed:
        mqtt().subscribe((topic, 0))
    [limit] = client.told[0x21]
    for packet_id in [client.publish(topic, b"x", 2, wait=False) for _ in range(limit)]:
        assert client.ack(PUBREC, packet_id).reason < 0x80
    client.silence()
    client.publish(topic, b"x", 2, wait=False)
    assert client.closed() == 0x93


def test_m12_a_busy_packet_identifier_is_skipped_while_70_000_pass(mqtt, name, restart):
    topic, client_id, publisher = "m12/busy", name("c"), mqtt()
    client = mqtt(client_id, **durable(5))
    client.subscribe((topic, 1))
    publisher.publish(topic, b"held", 1)
    held = client.message()
    for first in range(0, 70_000, 500):
        sent = numbered(first, first + 500)
        publisher.publish_all((topic, payload) for payload in sent)
        got = [client.message() for _ in sent]
        assert [one.payload for one in got] == sent
        assert len({one.packet_id for one in got} - {0, held.packet_id}) == len(sent), "MQTT-2.2.1-4"
        client.sock.sendall(b"".join(packet(PUBACK << 4, one.packet_id.to_bytes(2, "big")) for one in got))
    client.silence()
    publisher.publish(topic, b"last", 1)
    last = client.message()
    restart()
    client = mqtt(client_id, present=True, **durable(5))
    assert [client.message(), client.message()] == [held._replace(dup=True), last._replace(dup=True)]


def test_m19_a_group_loses_nothing_with_members_that_are_away(mqtt, name):
    topic, a_id, b_id, publisher = name("t"), name("a"), name("b"), mqtt()

    def publish(*bounds):
        publisher.publish_all((topic, payload) for payload in numbered(*bounds))

    publisher.publish(topic, b"retained, and not for groups", 1, retain=True)
    a, b = mqtt(a_id, **durable(5)), mqtt(b_id, **durable(5))
    for member in (a, b):
        assert member.subscribe((f"$share/g/{topic}", 1)) == [1]
    for number in range(6):
        publish(number, number + 1)
    unacked = [a.message().payload for _ in range(3)]
    assert sorted(unacked + b.payloads(3)) == numbered(6)
    drop(a)
    publish(100, 200)
    assert b.payloads(100) == numbered(100, 200), "who is connected is preferred"
    b.disconnect()
    publish(200, 210)
    b = mqtt(b_id, present=True, **durable(5))
    assert b.payloads(10) == numbered(200, 210), "kept while all were away"
    b.silence()
    # A's time begins only now, so that a slow machine cannot end its session too early.
    a = mqtt(a_id, 5, present=True, clean=False, properties=prop(0x11, 1, "i"))
    assert [a.message().payload for _ in unacked] == unacked
    drop(a)
    assert b.payloads(3) == unacked, "what an expired session had moves on"
    publish(300, 301)
    assert b.payloads(1) == [b"300"]
    mqtt(a_id, 5, present=False, clean=False).silence()
