"""A quorum queue stores every message, whatever its delivery mode and however it arrives."""

import pytest

from conftest import dead_letters_to, get_all, ready_count, settled_publish
from management import message, path
from watched import node  # noqa: F401

QUORUM = {"x-queue-type": "quorum"}
BODIES = [b"first", b"L" * 3_000_000, b"last"]


def declare(conn, queue, arguments):
    conn.call(1, "queue.declare", queue=queue, durable=True, arguments=arguments)


def exchange(conn, kind, arguments=None):
    conn.call(1, "exchange.declare", exchange="x", type=kind, durable=True, arguments=arguments or {})


def publish(conn, exchange, key, props=None):
    for body in BODIES:
        assert settled_publish(conn, 1, exchange, key, body, props).name == "basic.ack"


def by_default(node, conn):
    publish(conn, "", "q")


def marked_transient(node, conn):
    publish(conn, "", "q", {"delivery_mode": 1, "headers": {"a": 1}, "expiration": "600000"})


def with_cached_routes(node, conn):
    declare(conn, "classic", {})
    for body in BODIES:
        settled_publish(conn, 1, "", "classic", b"other")
        settled_publish(conn, 1, "", "q", body)


def in_a_transaction(node, conn):
    conn.channel(2)
    conn.call(2, "tx.select")
    for body in BODIES:
        conn.publish(2, "", "q", body)
    conn.call(2, "tx.commit")


def as_dead_letters(node, conn):
    declare(conn, "source", dead_letters_to("q", **{"x-message-ttl": 0}))
    publish(conn, "", "source")


def after_a_delay(node, conn):
    exchange(conn, "x-delayed-message", {"x-delayed-type": "fanout"})
    conn.call(1, "queue.bind", queue="q", exchange="x")
    publish(conn, "x", "", {"headers": {"x-delay": 1}})


def replayed_to_a_new_binding(node, conn):
    exchange(conn, "x-recent-history")
    publish(conn, "x", "")
    conn.call(1, "queue.bind", queue="q", exchange="x")


def over_mqtt_at_qos_0(node, conn):
    conn.call(1, "queue.bind", queue="q", exchange="amq.topic", routing_key="t")
    client = node.mqtt("c")
    for body in BODIES:
        client.publish("t", body)


def over_http(node, conn):
    for body in BODIES:
        assert node.api().post(path("exchanges", "/", "amq.default", "publish"), message("q", body.decode()))["routed"]


@pytest.mark.parametrize("arguments", [QUORUM, QUORUM | {"x-max-length": 10}], ids=["plain", "limited"])
@pytest.mark.parametrize("arrive", [by_default, marked_transient, with_cached_routes, in_a_transaction, as_dead_letters,
                                    after_a_delay, replayed_to_a_new_binding, over_mqtt_at_qos_0, over_http])
def test_transient_messages_survive_a_crash(node, until, arrive, arguments):
    conn = node.amqp(confirms=True)
    declare(conn, "q", arguments)
    arrive(node, conn)
    until(lambda: ready_count(conn, 1, "q") == len(BODIES))
    # The reply waits for everything written before it.
    declare(conn, "barrier", {})
    node.kill9()
    node.start()
    assert get_all(node.amqp(), 1, "q") == BODIES


def test_the_confirm_of_a_delivered_message_waits_for_the_disk(node):
    conn = node.amqp(confirms=True)
    declare(conn, "q", QUORUM)
    conn.call(1, "basic.consume", queue="q")
    bodies = [b"%d" % number for number in range(100)]
    for body in bodies:
        settled_publish(conn, 1, "", "q", body)
    node.kill9()
    node.start()
    assert get_all(node.amqp(), 1, "q") == bodies


def test_all_durable_queues_of_a_fan_out_keep_it_and_a_classic_queue_alone_does_not(node):
    node.api().put(path("vhosts", "/"), {"default_queue_type": "quorum"})
    conn = node.amqp("q", confirms=True)
    declare(conn, "classic", {"x-queue-type": "classic"})
    for queue in ("q", "classic"):
        conn.call(1, "queue.bind", queue=queue, exchange="amq.fanout")
    settled_publish(conn, 1, "", "classic", b"alone")
    publish(conn, "amq.fanout", "")
    node.kill9()
    node.start()
    conn = node.amqp()
    assert get_all(conn, 1, "q") == get_all(conn, 1, "classic") == BODIES
