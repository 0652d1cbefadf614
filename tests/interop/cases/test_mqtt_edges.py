"""Where retained messages meet limits, and the bridge meets what one side cannot take."""

import pytest
from mqtt_node import node, puback  # noqa: F401

import rawmqtt


def bound_queue(own, **arguments):
    conn = own.amqp()
    channel = conn.channel()
    conn.call(channel, "queue.declare", queue="q", durable=True, arguments=arguments)
    conn.call(channel, "queue.bind", queue="q", exchange="amq.topic", routing_key="#")
    return conn, channel


def test_qos_2_that_a_queue_refuses_before_5_comes_once_when_it_is_repeated(node):
    own = node()
    conn, channel = bound_queue(own, **{"x-max-length": 1, "x-overflow": "reject-publish"})
    own.mqtt().publish("t", b"fills the queue", 1)
    subscriber = own.mqtt()
    subscriber.subscribe(("t", 2))
    with pytest.raises(rawmqtt.Closed):
        own.mqtt("p", clean=False).publish("t", b"once", 2, packet_id=7)
    conn.call(channel, "queue.purge", queue="q")
    own.mqtt("p", clean=False).publish("t", b"once", 2, packet_id=7, dup=True)
    assert subscriber.payloads(1) == [b"once"]
    subscriber.silence()


def test_user_properties_add_no_routing_keys(node):
    own = node()
    conn, channel = bound_queue(own)
    properties = b"".join(rawmqtt.prop(0x26, (name, "admin"), "t") * 2 for name in ("CC", "BCC", "other"))
    own.mqtt(level=5).publish("t", b"x", 1, properties=properties)
    assert list(conn.call(channel, "basic.get", queue="q", no_ack=True).props["headers"].plain()) == ["other"]


def test_amqp_forges_no_sys_and_sends_no_control_characters(node):
    own = node(mqtt_sys_interval_seconds=0)
    conn, channel = bound_queue(own)
    subscriber = own.mqtt(level=5)
    subscriber.subscribe(("$SYS/#", 0), ("#", 0))
    for key in ("$SYS.broker.version", "a\nb", "plain"):
        conn.publish(channel, "amq.topic", key, b"x", props={"headers": {"trace": "a\nb", "k": "v"}})
    message = subscriber.message()
    assert (message.topic, message.properties) == ("plain", rawmqtt.prop(0x26, ("k", "v"), "t"))


def test_retained_copies_leave_bytes_for_what_is_published_meanwhile(node):
    own = node(mqtt_session_bytes_max="100 KiB")
    publisher, subscriber = own.mqtt(), own.mqtt(level=5, properties=rawmqtt.prop(0x21, 2, "h"))
    publisher.publish_all([(f"r/{number}", bytes(5000)) for number in range(100)], retain=True)
    subscriber.subscribe(("r/#", 1))
    publisher.publish("r/live", b"live", 1)
    assert sorted(subscriber.payloads(101)) == [bytes(5000)] * 100 + [b"live"]


def test_a_long_search_among_retained_topics_lets_others_in_and_comes_to_its_end(node):
    own = node()
    client = own.mqtt()
    for part in range(10):
        client.publish_all([(f"r/{part}-{number}/v", b"x") for number in range(500)], retain=True)
    client.publish("r/z/wanted", b"found", 1, retain=True)
    filters = b"".join(rawmqtt.text(f"r/+/{last}") + b"\0" for last in ("none", "wanted"))
    client.sock.sendall(rawmqtt.packet(0x82, b"\0\1" + filters) + rawmqtt.packet(0x30, rawmqtt.text("r/a/none") + b"live"))
    client.expect(rawmqtt.SUBACK)
    assert client.payloads(2) == [b"live", b"found"]


def test_a_retained_message_is_replaced_below_a_lowered_limit(node):
    own = node()
    own.mqtt().publish_all([("a", b"old"), ("b", b"old")], retain=True)
    own.configure("mqtt_retained_max = 1")
    own.crash()
    client = own.mqtt(level=5)
    assert [puback(client, topic, b"new", retain=True) for topic in "ac"] == [0, 0x97]


def test_a_remaining_length_of_five_bytes_is_told_to_be_malformed(node):
    own = node()
    for level, code in ((5, 0x81), (4, None)):
        client = own.mqtt(level=level)
        client.sock.sendall(bytes.fromhex("30 ff ff ff ff 01"))
        assert client.closed() == code
