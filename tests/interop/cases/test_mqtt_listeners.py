"""Settings of MQTT, and listeners that each have their own."""

import http.client

import pytest
from conftest import declare, get_all, settled_publish
from mqtt_fixtures import durable
from mqtt_node import node, puback  # noqa: F401
from test_mqtt_websocket import Socket, connect_packet, frame

import rawmqtt
from rawmqtt import prop


def listener(*lines):
    return "\n".join(["[mqtt_listeners.own]", 'address = "127.0.0.1:0"', *lines, ""])


def bound_queue(conn, exchange):
    """Its channel; the queue is named after the exchange and gets all of it."""
    channel = conn.channel()
    conn.call(channel, "exchange.declare", exchange=exchange, type="topic", durable=True)
    declare(conn, channel, f"of-{exchange}")
    conn.call(channel, "queue.bind", queue=f"of-{exchange}", exchange=exchange, routing_key="#")
    return channel


def test_what_a_listener_lacks_is_told_and_refused_there_alone(node):
    menzil = node(listener("qos_max = 1", "retain = false", "wildcards = false", "shared_subscriptions = false",
                           "subscription_ids = false", "keep_alive_max = 600", 'packet_bytes_max = "1 KiB"',
                           'versions = ["5.0"]', "assigns_client_ids = false", "topic_levels_max = 3",
                           "checks_payload_format = true", "connect_bytes_max = 256"),
                  mqtt_response_information="replies", mqtt_receive_max=7)
    client = menzil.mqtt("c", 5, at="own", properties=prop(0x19, 1, "b"))
    assert client.told == {0x24: [1], 0x25: [0], 0x28: [0], 0x29: [0], 0x2A: [0], 0x13: [600], 0x27: [1024],
                           0x1A: [b"replies"], 0x21: [7], 0x22: [10]}
    assert client.subscribe(("a", 2), ("+", 0), ("$share/g/a", 0)) == [1, 0xA2, 0x9E]
    assert client.subscribe(("a", 0), properties=prop(0x0B, 1, "v")) == [0xA1]
    usual = menzil.mqtt("usual", 5)
    for options, code in (({"qos": 2}, 0x9B), ({"retain": True}, 0x9A), ({"payload": bytes(1024)}, 0x95),
                          ({"topic": "a/b/c/d"}, 0x90), ({"payload": b"\xff", "properties": prop(1, 1, "b")}, 0x99)):
        client = menzil.mqtt("c", 5, at="own")
        client.publish(**{"topic": "t", **options}, wait=False)
        assert client.closed() == code
        usual.publish(**{"topic": "t", **options})
    usual.silence()
    assert [menzil.knock(level=level, at="own").reason for level in (3, 4)] == [1, 1]
    assert menzil.knock("", at="own").reason == 0x85
    with pytest.raises(rawmqtt.Closed):
        menzil.knock("c" * 256, at="own")


def test_a_listener_has_its_own_virtual_host_and_its_own_guests(node):
    menzil = node(listener('virtual_host = "lab"', 'anonymous = "loopback"', "control_characters = true"),
                  virtual_hosts="/,lab", mqtt_anonymous="never", mqtt_unknown_as_anonymous="true")
    assert (menzil.knock().reason, menzil.knock(user="who").reason) == (0x87, 0x86)
    assert menzil.knock(at="own", user="guest", password="wrong").reason == 0x86
    usual = menzil.mqtt("c", 5, user="guest", password="guest")
    usual.subscribe(("#", 0))
    assert puback(menzil.mqtt("c", 5, at="own", user="who"), "bell\a") == 0x10
    usual.silence()


def test_a_listener_that_is_full_leaves_the_others_open(node, until):
    menzil = node(listener("connections_max = 1"))
    first = menzil.mqtt("first", at="own")
    with pytest.raises((rawmqtt.Closed, ConnectionError)):
        menzil.knock(at="own")
    assert menzil.knock().reason == 0
    first.disconnect()
    until(lambda: menzil.stats()["connections"]["open"] == 0)
    assert menzil.knock(at="own").reason == 0


def test_websocket_is_at_a_further_listener_and_on_the_http_port(node):
    menzil = node(listener('transport = "websocket"'))
    for address in (menzil.address("own"), (menzil.host, menzil.ports["http"])):
        client = Socket(address)
        client.sock.sendall(frame(2, connect_packet("c")))
        assert client.read() == (2, b"\x20\x02\x00\x00")
    for verb in ("GET", "PUT"):
        web = http.client.HTTPConnection(*address, timeout=rawmqtt.PATIENCE_SECONDS)
        web.request(verb, "/api/overview")
        answer = web.getresponse()
        assert answer.status == {"GET": 401, "PUT": 405}[verb], "the API has all other paths"


def test_a_listener_is_drained_by_a_reload_and_all_are_by_a_stop(node):
    menzil = node(listener())
    usual, there = menzil.mqtt("usual", 5), prop(0x1C, "next:1883", "t")
    reference = 'mqtt_server_reference = "next:1883"\n'
    for how, code in (("temporary", 0x9C), ("permanent", 0x9D)):
        client, older = menzil.mqtt("c", 5, at="own"), menzil.mqtt("older", at="own")
        assert "restart" not in menzil.reload(reference + listener(f'redirect = "{how}"'))
        assert client.expect(rawmqtt.DISCONNECT) == bytes([code]) + client.properties(there)
        assert older.closed() is None
        assert menzil.knock(at="own")[1:] == (code, client.properties(there))
        assert menzil.knock(level=4, at="own").reason == 3
        menzil.reload(reference + listener())
    usual.silence()
    menzil.process.terminate()
    assert usual.expect(rawmqtt.DISCONNECT) == b"\x9c" + usual.properties(there)


def test_a_publish_without_room_is_told_closes_or_is_not_answered(node):
    menzil = node(listener('refused_before_5 = "silent"'), mqtt_retained_max=1, mqtt_retained_bytes_max=1000,
                  mqtt_subscriptions_max=1)
    client = menzil.mqtt("c", 5)
    assert puback(client, "a", bytes(2000), retain=True) == 0x97
    assert [puback(client, topic, retain=True) for topic in "aab"] == [0, 0, 0x97]
    assert client.subscribe(("x", 0), ("y", 0)) == [0, 0x97]
    with pytest.raises(rawmqtt.Closed):
        menzil.mqtt("c").publish("b", b"x", 1, retain=True)
    client = menzil.mqtt("c", at="own")
    client.publish("b", b"x", 1, retain=True, wait=False)
    client.publish("b", b"the next PUBACK is this one's", 1)


def test_a_listener_has_its_own_exchange_both_ways_and_through_a_crash(node):
    menzil = node(listener('exchange = "plant"'))
    conn, exchanges = menzil.amqp(), {None: "amq.topic", "own": "plant"}
    for at, exchange in exchanges.items():
        bound_queue(conn, exchange)
        client = menzil.mqtt(exchange, at=at, **durable(5))
        client.subscribe(("down", 1), (f"$share/{exchange}/jobs", 1))
        client.publish("up", exchange.encode(), 1)
        client.disconnect()
    menzil.crash()
    conn = menzil.amqp()
    channel = conn.channel()
    conn.call(channel, "confirm.select")

    def command(*keys):
        for exchange in exchanges.values():
            for key in keys:
                settled_publish(conn, channel, exchange, key, exchange.encode(), {"delivery_mode": 2})

    for exchange in exchanges.values():
        got = conn.call(channel, "basic.get", queue=f"of-{exchange}", no_ack=True)
        assert (got.exchange, got.body, get_all(conn, channel, f"of-{exchange}")) == (exchange, exchange.encode(), [])
    command("jobs", "down")
    for at, exchange in exchanges.items():
        client = menzil.mqtt(exchange, at=at, **durable(5))
        assert client.payloads(2) == [exchange.encode()] * 2
        client.silence()
    moved = menzil.mqtt("amq.topic", at="own", present=True, **durable(5))
    command("down")
    assert moved.payloads(1) == [b"plant"], "a session has the exchange of its last listener"


@pytest.mark.parametrize("settings, key, headers", [
    ({}, "a.b%2Ec", {}),
    ({"mqtt_sender_headers": "true", "mqtt_translation": "plain"}, "a.b/c",
     {"x-mqtt-client-id": "c", "x-mqtt-user": "guest", "x-mqtt-topic": "a/b.c", "x-mqtt-qos": 2}),
])
def test_headers_tell_who_published_and_cannot_be_forged(node, settings, key, headers):
    menzil = node(**settings)
    conn = menzil.amqp()
    channel = bound_queue(conn, "amq.topic")
    said = prop(0x26, ("x-mqtt-client-id", "boss"), "t") + prop(0x26, ("unit", "K"), "t")
    client = menzil.mqtt("c", 5, user="guest", password="guest", will=("a/b.c", "gone", 2, False, said))
    client.publish("a/b.c", b"here", 2, properties=said)
    client.disconnect(0x04)
    for body in (b"here", b"gone"):
        got = conn.call(channel, "basic.get", queue="of-amq.topic", no_ack=True)
        assert (got.body, got.routing_key, got.props["headers"].plain()) == (body, key, {"unit": "K", **headers})
