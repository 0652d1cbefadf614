"""One message from each protocol, as each protocol receives it.

A row is what is sent, and what AMQP 1.0, AMQP 0-9-1 and MQTT 5.0 then receive. The stream protocol has the message
format of AMQP 1.0, so it sends and receives the same as that.
"""

import uuid

import pytest

import rawmqtt
import rawstream
from mqtt_fixtures import mqtt, mqtt_address  # noqa: F401
from mqtt_node import node  # noqa: F401
from rawamqp1 import ACCEPTED, Int, Message, Raw, Timestamp, UByte, ULong, message
from support.amqp1 import STREAM, opened, session, session_on, start_at  # noqa: F401
from support.ingest import put_rule, values
from support.streams import clients, consume  # noqa: F401

ID = uuid.UUID("550e8400-e29b-41d4-a716-446655440000")
CONTENT_TYPE, RESPONSE_TOPIC, CORRELATION, USER = 0x03, 0x08, 0x09, 0x26
TEXT = b"\x00\x53\x77\xA1\x02hi"

FROM_AMQP1 = {
    "all fields": (
        {"body": b"b", "header": {"durable": True, "priority": 7}, "annotations": {"x-trace": "t"},
         "application": {"text": "é", "n": Int(-2), "yes": True, "at": Timestamp(5000)}, "message_id": "m",
         "user_id": b"guest", "subject": "s", "reply_to": "/queues/a%2Fb", "correlation_id": "c",
         "content_type": "text/plain", "content_encoding": "gzip", "creation_time": 7500, "group_id": "g"},
        {"body": b"b", "delivery_mode": 2, "priority": 7, "message_id": "m", "user_id": "guest", "reply_to": "a/b",
         "correlation_id": "c", "content_type": "text/plain", "content_encoding": "gzip", "timestamp": 7,
         "app_id": "g", "headers": {"x-trace": "t", "text": "é", "n": -2, "yes": True, "at": 5}},
        {"body": b"b", CONTENT_TYPE: [b"text/plain"], CORRELATION: [b"c"],
         USER: [(b"x-trace", b"t"), (b"text", "é".encode()), (b"n", b"-2"), (b"yes", b"true"), (b"at", b"5")]}),
    "typed identifiers": (
        {"body": b"b", "message_id": ULong(9), "correlation_id": ID, "reply_to": "/exchanges/amq.topic/re.ply"},
        {"body": b"b", "delivery_mode": 2, "message_id": "9", "correlation_id": ID.urn,
         "reply_to": "/exchanges/amq.topic/re.ply"},
        {"body": b"b", RESPONSE_TOPIC: [b"re/ply"], CORRELATION: [ID.urn.encode()]}),
    "binary correlation": (
        {"body": b"b", "correlation_id": b"\xFF\0"},
        {"body": b"b", "delivery_mode": 2, "headers": {"x-correlation-id": b"\xFF\0"}},
        {"body": b"b", CORRELATION: [b"\xFF\0"]}),
    "value body": (
        {"body": "hi"}, {"body": TEXT, "delivery_mode": 2, "type": "amqp-1.0"},
        {"body": TEXT, CONTENT_TYPE: [b"message/vnd.rabbitmq.amqp"]}),
    "two data sections": (
        {"body": Raw(b"\x00\x53\x75\xA0\x01a\x00\x53\x75\xA0\x01b")}, {"body": b"ab", "delivery_mode": 2},
        {"body": b"ab"}),
}

FROM_AMQP = {
    "all fields": (
        {"body": b"b", "delivery_mode": 2, "priority": 7, "message_id": ID.urn, "correlation_id": "c",
         "user_id": "guest", "reply_to": "a/b", "content_type": "text/plain", "content_encoding": "gzip",
         "timestamp": 7, "app_id": "g", "type": "order", "headers": {"x-trace": "t", "text": "a", "table": {"k": "v"}}},
        {"body": b"b", "priority": UByte(7), "message_id": ID, "correlation_id": "c", "user_id": b"guest",
         "reply_to": "/queues/a%2Fb", "content_type": "text/plain", "content_encoding": "gzip", "creation_time": 7000,
         "group_id": "g", "annotations": {"x-trace": "t", "x-basic-type": "order"}, "application": {"text": "a"}},
        {"body": b"b", CONTENT_TYPE: [b"text/plain"], CORRELATION: [b"c"],
         USER: [(b"x-trace", b"t"), (b"text", b"a")]}),
    "encoded body": (
        {"body": TEXT, "delivery_mode": 2, "type": "amqp-1.0"},
        {"body": "hi", "annotations": {"x-basic-type": "amqp-1.0"}},
        {"body": TEXT, CONTENT_TYPE: [b"message/vnd.rabbitmq.amqp"]}),
}

FROM_MQTT = {
    "all fields": (
        {"body": b"b", CONTENT_TYPE: [b"text/plain"], RESPONSE_TOPIC: [b"re/ply"], CORRELATION: [b"\xFF\0"],
         USER: [(b"text", b"a"), (b"x-trace", b"t")]},
        {"body": b"b", "content_type": "text/plain", "reply_to": "/exchanges/amq.topic/re.ply",
         "correlation_id": b"\xFF\0", "annotations": {"x-trace": "t"}, "application": {"text": "a"}},
        {"body": b"b", "delivery_mode": 2, "content_type": "text/plain",
         "headers": {"text": "a", "x-trace": "t", "x-reply-to-topic": "re.ply", "x-correlation-id": "\udcff\0"}}),
}


def of_amqp1(found):
    assert found.header.durable
    routing = {"x-exchange", "x-routing-key", "x-stream-offset"}
    parts = {"annotations": {key: value for key, value in found.annotations.items() if key not in routing},
             "application": found.application, "priority": found.header.priority}
    return {"body": found.body, **found.properties.fields} | {key: value for key, value in parts.items() if value}


class Receivers:
    """A stream and an MQTT subscription that get what is published with one key."""

    def __init__(self, session, conn, clients, mqtt, key):
        self.session, self.conn, self.key = session, conn, key
        self.address = session.declare(key, STREAM)
        session.manage("POST", "/bindings", {"source": "amq.topic", "destination_queue": key, "binding_key": key})
        self.client, self.subscriber = clients(), mqtt(level=5)
        self.subscriber.subscribe((key, 1))

    def amqp1(self):
        """Those of AMQP 1.0 and of the stream protocol."""
        self.client.subscribe(self.key)
        return [self.session.receiver(self.address, 1, start_at("first")).receive(),
                Message(self.client.chunk().messages[0][1])]

    def amqp(self):
        event = self.conn.expect(consume(self.conn, self.key, "first"), "basic.deliver")
        headers = event.props.pop("headers").plain()
        assert headers.pop("x-stream-offset") == 0
        return {"body": event.body, **event.props} | ({"headers": headers} if headers else {})

    def mqtt(self):
        found = self.subscriber.message()
        assert (found.topic, found.qos) == (self.key, 1)
        return {"body": found.payload, **rawmqtt.properties_of(found.properties)}


@pytest.fixture
def receivers(session, conn, clients, mqtt, name):
    return Receivers(session, conn, clients, mqtt, name("key"))


@pytest.mark.parametrize("row", FROM_AMQP1)
def test_from_amqp1(receivers, row):
    sent, amqp, mqtt = FROM_AMQP1[row]
    assert receivers.session.sender(f"/exchanges/amq.topic/{receivers.key}").publish(**sent) == ACCEPTED
    original = Message(message(**sent))
    assert [(one.bare, of_amqp1(one)) for one in receivers.amqp1()] == [(original.bare, of_amqp1(original))] * 2
    assert (receivers.amqp(), receivers.mqtt()) == (amqp, mqtt)


@pytest.mark.parametrize("row", FROM_AMQP1)
def test_from_the_stream_protocol(receivers, row):
    """It publishes to a stream and not to an exchange, so nothing reaches MQTT."""
    sent, amqp, _ = FROM_AMQP1[row]
    receivers.client.declare_publisher(receivers.key)
    assert receivers.client.publish_entries({1: rawstream.sized(message(**sent))}) == {rawstream.OK}
    original = Message(message(**sent))
    assert [(one.bare, of_amqp1(one)) for one in receivers.amqp1()] == [(original.bare, of_amqp1(original))] * 2
    assert receivers.amqp() == amqp


@pytest.mark.parametrize("row", FROM_AMQP)
def test_from_amqp(receivers, conn, row):
    sent, amqp1, mqtt = FROM_AMQP[row]
    properties = {key: sent[key] for key in sent if key != "body"}
    conn.publish(conn.channel(), "amq.topic", receivers.key, sent["body"], properties)
    assert (receivers.mqtt(), receivers.amqp()) == (mqtt, sent)
    assert [of_amqp1(one) for one in receivers.amqp1()] == [amqp1] * 2


@pytest.mark.parametrize("row", FROM_MQTT)
def test_from_mqtt(receivers, mqtt, row):
    sent, amqp1, amqp = FROM_MQTT[row]
    properties = b"".join(rawmqtt.prop(number, value, "t") for number in sent if number != "body"
                          for value in sent[number])
    mqtt(level=5).publish(receivers.key, sent["body"], 1, properties=properties)
    assert (receivers.mqtt(), receivers.amqp()) == (sent, amqp)
    assert [of_amqp1(one) for one in receivers.amqp1()] == [amqp1] * 2


def test_ingest_and_the_management_api_read_messages_of_amqp1(node):
    own = node()
    put_rule(own, "readings", topic="sensors/#")
    session = session_on(own)
    sender = session.sender("/exchanges/amq.topic/sensors.a")
    for body in b'{"t": 1}', '{"t": 2}':
        assert sender.publish(body) == ACCEPTED
    assert values(own, "readings", "t") == [1, 2]
    session.sender(session.declare("q")).publish(b"text", message_id="m", application={"k": "v"})
    [got] = own.api().post("queues/%2F/q/get", {"count": 1, "ackmode": "ack_requeue_true", "encoding": "auto"})
    assert (got["payload"], got["properties"]) == (
        "text", {"delivery_mode": 2, "message_id": "m", "headers": {"k": "v"}})
