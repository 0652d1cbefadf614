"""Consumers that share a connection or a channel's prefetch limit take turns."""

import collections

import pytest

from conftest import declare, put

# What may be on its way when the second message is published: the send buffer at Linux's default
# limit, the client's buffers, the connection's outbox, and one more turn of the first queue.
AHEAD_BYTES_MAX = (4 + 1 + 1 + 1) << 20


@pytest.mark.parametrize("delivery_mode", [1, 2], ids=["transient", "persistent"])
def test_a_queue_that_saturates_a_connection_does_not_starve_another(connect, conn, name, delivery_mode):
    size, count, props = 100_000, 250, {"delivery_mode": delivery_mode}
    busy, quiet, channel = name("busy"), name("quiet"), conn.channel()
    for queue in (busy, quiet):
        declare(conn, channel, queue)
    put(conn, busy, *[b"a" * size] * count)
    reader = connect(receive_buffer=65536)
    first, second = reader.channel(), reader.channel()
    reader.call(second, "basic.consume", queue=quiet)
    reader.call(first, "basic.consume", queue=busy)
    for _ in range(10):
        reader.expect(first, "basic.deliver")
    put(conn, quiet, b"b", props=props)
    reader.expect(second, "basic.deliver")
    ahead = sum(event.name == "basic.deliver" for event in reader.inbox)
    assert ahead * size <= AHEAD_BYTES_MAX, f"{ahead} messages of the busy queue came first"
    reader.abort()
    for queue in (busy, quiet):
        conn.call(channel, "queue.delete", queue=queue)


@pytest.mark.parametrize("modes", [(1, 1, 1), (2, 2, 2), (1, 2, 2)], ids=["transient", "persistent", "mixed"])
def test_a_global_prefetch_limit_serves_every_queue(conn, name, modes):
    channel, queues = conn.channel(), [name() for _ in modes]
    for queue, mode in zip(queues, modes, strict=True):
        declare(conn, channel, queue)
        put(conn, queue, *[b"m"] * 300, props={"delivery_mode": mode})
    conn.call(channel, "basic.qos", prefetch_count=10, **{"global": True})
    for queue in queues:
        conn.call(channel, "basic.consume", queue=queue, consumer_tag=queue)
    served = collections.Counter()
    for _ in range(300):
        delivery = conn.expect(channel, "basic.deliver")
        served[delivery.consumer_tag] += 1
        conn.send(channel, "basic.ack", delivery_tag=delivery.delivery_tag)
        # One acknowledgement at a time, so that each turn is one message.
        conn.call(channel, "queue.declare", queue=queues[0], passive=True)
    assert all(served[queue] >= 50 for queue in queues), list(served.values())
    for queue in queues:
        conn.call(channel, "queue.delete", queue=queue)
