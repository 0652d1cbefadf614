"""Many deliveries that are requeued at once go back in slices, in order, and take as little memory as any backlog."""

import pytest

from conftest import ready_count, settled_publish
from support.backlogs import PERSISTENT, TRANSIENT, assert_arrive, consume, deliveries, fill
from watched import node  # noqa: F401

SETTINGS = ["body_cache_bytes=1 MiB"]
COUNT, SIZE = 20_000, 100


def take_all(node, arguments=None, props=PERSISTENT, count=COUNT):  # noqa: F811
    """A connection that holds every message of the queue `q` unacknowledged."""
    conn = node.amqp()
    conn.call(1, "queue.declare", queue="q", durable=True, arguments=arguments or {})
    fill(conn, "q", count, SIZE, props)
    conn.send(1, "basic.consume", queue="q", consumer_tag="c", nowait=True)
    assert_arrive(deliveries(conn, count), range(count), SIZE)
    conn.call(1, "basic.cancel", consumer_tag="c")
    return conn


def queue_memory(node):  # noqa: F811
    return node.api().get("queues/%2F/q")["memory"]


def close_channel(conn):
    conn.call(1, "channel.close", reply_code=200)
    conn.channel(1)


REQUEUE = {
    "close": close_channel,
    "nack": lambda conn: conn.send(1, "basic.nack", delivery_tag=0, multiple=True, requeue=True),
    "recover": lambda conn: conn.call(1, "basic.recover", requeue=True),
}


@pytest.mark.parametrize("how, arguments, props", [
    ("close", {}, PERSISTENT), ("nack", {}, TRANSIENT), ("recover", {"x-queue-type": "quorum"}, PERSISTENT),
], ids=["close", "nack-transient", "recover-quorum"])
def test_requeued_messages_are_counted_at_once_and_packed(node, until, how, arguments, props):  # noqa: F811
    conn = take_all(node, arguments, props)
    REQUEUE[how](conn)
    assert ready_count(conn, 1, "q") == COUNT
    until(lambda: queue_memory(node) < COUNT * 60, "the entries are packed", limit=10)
    assert_arrive(consume(conn, "q", COUNT), range(COUNT), SIZE, redelivered=True)


def test_newer_messages_do_not_overtake_them(node):  # noqa: F811
    conn, waiting = take_all(node), node.amqp()
    fill(conn, "q", 100, SIZE, PERSISTENT)
    conn.send(1, "basic.nack", delivery_tag=0, multiple=True, requeue=True)
    conn.call(1, "basic.qos")
    received = list(consume(waiting, "q", COUNT + 100))
    assert_arrive(received[:COUNT], range(COUNT), SIZE, redelivered=True)
    assert_arrive(received[COUNT:], range(100), SIZE)


def test_a_purge_right_after_them_takes_all(node):  # noqa: F811
    conn = take_all(node)
    REQUEUE["nack"](conn)
    assert conn.call(1, "queue.purge", queue="q").message_count == COUNT
    assert conn.call(1, "basic.get", queue="q").name == "basic.get-empty"


@pytest.mark.parametrize("ending", ["kill9", "stop"])
def test_their_delivery_counts_survive_a_restart(node, until, ending):  # noqa: F811
    conn = take_all(node, {"x-queue-type": "quorum"}, count=5000)
    close_channel(conn)
    until(lambda: node.api().get("queues/%2F/q")["messages_ready"] == 5000)
    conn.call(1, "confirm.select")
    assert settled_publish(conn, 1, "", "q", b"last", PERSISTENT).name == "basic.ack"
    conn.close()
    getattr(node, ending)()
    node.start()
    assert queue_memory(node) < 5000 * 60
    conn = node.amqp()
    conn.call(1, "basic.consume", queue="q", no_ack=True)
    for _ in range(5000):
        assert conn.expect(1, "basic.deliver").props["headers"]["x-delivery-count"] == 1
