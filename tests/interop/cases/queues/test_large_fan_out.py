"""Many clients receive one large message at once, and share its body."""

import contextlib
import random

import pytest

import rawamqp1
from mqtt_node import node  # noqa: F401

CLIENTS = 150
BODY = random.Random(1).randbytes(900_000)
# The copies would take 135 MB.
GROWTH_BYTES_MAX = 40 << 20


@contextlib.contextmanager
def little_growth(server):
    before = server.resident_bytes("VmHWM")
    yield
    assert server.resident_bytes("VmHWM") - before < GROWTH_BYTES_MAX


def bound_queues(conn):
    names = [f"q{number}" for number in range(CLIENTS)]
    for name in names:
        conn.call(1, "queue.declare", queue=name, durable=True)
        conn.call(1, "queue.bind", queue=name, exchange="amq.fanout")
    return names


@pytest.mark.parametrize("qos", [0, 1])
def test_mqtt_subscribers(node, qos):
    server = node()
    subscribers = [server.mqtt(f"device-{number}", clean=False) for number in range(CLIENTS)]
    for subscriber in subscribers:
        subscriber.subscribe(("firmware", qos))
    with little_growth(server):
        server.mqtt().publish("firmware", BODY, qos)
        for subscriber in subscribers:
            assert subscriber.payloads(1) == [BODY]


@pytest.mark.parametrize("mode", [1, 2], ids=["transient", "persistent"])
def test_amqp_consumers(node, mode):
    server = node()
    publisher = server.amqp()
    publisher.channel()
    consumers = []
    for name in bound_queues(publisher):
        consumers.append(server.amqp())
        consumers[-1].call(consumers[-1].channel(), "basic.consume", queue=name)
    # A queue's first delivery waits for a journal record, and the next one is direct.
    publisher.publish(1, "amq.fanout", "", b"first", {"delivery_mode": mode})
    assert all(consumer.expect(1, "basic.deliver").body == b"first" for consumer in consumers)
    with little_growth(server):
        publisher.publish(1, "amq.fanout", "", BODY, {"delivery_mode": mode})
        for consumer in consumers:
            assert consumer.expect(1, "basic.deliver").body == BODY


@pytest.mark.parametrize("mode", [1, 2], ids=["transient", "persistent"])
def test_amqp_1_receivers(node, mode):
    server = node()
    publisher = server.amqp()
    publisher.channel()
    receivers = []
    for name in bound_queues(publisher):
        session = rawamqp1.Conn.open((server.host, server.port)).session()
        receivers.append(session.receiver(f"/queues/{name}"))
        session.sync()
    with little_growth(server):
        for body in BODY, b"last":
            publisher.publish(1, "amq.fanout", "", body, {"delivery_mode": mode})
        for receiver in receivers:
            assert [receiver.receive().body for _ in range(2)] == [BODY, b"last"]
