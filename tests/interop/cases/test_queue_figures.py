"""Bytes, memory and consumer capacity of a queue."""

import pytest
from conftest import put
from watched import node  # noqa: F401

BODY = 50_000


def figures(node, *names):
    queue = node.api().get("queues/%2F/q")
    return [queue[name] for name in names]


@pytest.mark.parametrize("mode, in_memory", [(1, range(10, 11)), (2, range(2))])
def test_bytes_follow_their_messages(node, mode, in_memory):
    conn, names = node.amqp("q"), ["message_bytes", "message_bytes_ready", "message_bytes_unacknowledged"]
    put(conn, "q", *[bytes(BODY)] * 10, props={"delivery_mode": mode})
    assert figures(node, "memory")[0] // BODY in in_memory
    conn.call(1, "basic.get", queue="q")
    assert figures(node, *names) == [10 * BODY, 9 * BODY, BODY]
    sums = node.metrics()
    assert [sums[f"rabbitmq_queue_messages_{end}"] for end in ("bytes", "unacked_bytes")] == [10 * BODY, BODY]
    conn.close()
    assert figures(node, *names) == [10 * BODY, 10 * BODY, 0]
    node.api().delete("queues/%2F/q/contents")
    assert figures(node, *names) == [0, 0, 0] and 0 < figures(node, "memory")[0] < BODY


def test_capacity_falls_while_messages_wait_for_a_consumer(node, until):
    def capacity():
        return node.metrics("/per-object")['rabbitmq_queue_consumer_capacity{vhost="/",queue="q"}']

    conn = node.amqp("q")
    assert capacity() == 0
    conn.call(1, "basic.qos", prefetch_count=1)
    conn.call(1, "basic.consume", queue="q")
    assert figures(node, "consumer_capacity", "consumer_utilisation") == [1, 1]
    put(node.amqp(), "q", b"out", b"waits")
    until(lambda: capacity() < 0.97)
    node.api().delete("queues/%2F/q/contents")
    lowest = capacity()
    until(lambda: capacity() > lowest)


@pytest.mark.parametrize("mode", [1, 2])
def test_the_head_timestamp_is_that_of_the_first_message(node, mode):
    def timestamp():
        [listed] = node.api().get("queues?columns=head_message_timestamp")
        metric = node.metrics("/per-object").get('rabbitmq_queue_head_message_timestamp{vhost="/",queue="q"}')
        assert figures(node, "head_message_timestamp") == [listed["head_message_timestamp"]] == [metric]
        return metric

    conn = node.amqp("q")
    assert timestamp() is None
    for second in 1_700_000_000, 1_700_000_001:
        put(conn, "q", bytes(BODY), props={"delivery_mode": mode, "timestamp": second})
    assert timestamp() == 1_700_000_000
    conn.call(1, "basic.get", queue="q")
    assert timestamp() == 1_700_000_000
    conn.send(1, "basic.ack", delivery_tag=1)
    conn.call(1, "basic.qos", prefetch_count=1)
    assert timestamp() == 1_700_000_001


@pytest.mark.parametrize("kind", ["quorum", "stream"])
def test_a_single_node_is_the_only_member_of_a_replicated_queue(node, kind):
    node.api().put("queues/%2F/q", {"durable": True, "arguments": {"x-queue-type": kind}})
    [name] = figures(node, "node")
    assert figures(node, "leader", "members", "online") == [name, [name], [name]]
