"""Turns on a saturated connection and at a channel limit, and groups behind a long busy one, at full size."""

import collections
import os
import time

import amqp
import pytest

import broker as brokers
import rawamqp
from conftest import declare, put

# The send and receive buffers at Linux's default limits, the outbox, and one turn.
AHEAD_BYTES_MAX = (4 + 6 + 1 + 1) << 20


@pytest.fixture
def node():
    node = brokers.Menzil(os.environ["MENZIL_BINARY"])
    node.fresh()
    yield node
    node.close()


@pytest.fixture
def conn(node):
    conn = rawamqp.Conn.open(f"{node.host}:{node.port}")
    yield conn
    conn.abort()


def resident_mib(node):
    with open(f"/proc/{node.process.pid}/status") as status:
        return next(int(line.split()[1]) >> 10 for line in status if line.startswith("RssAnon"))


@pytest.mark.parametrize("delivery_mode", [1, 2], ids=["transient", "persistent"])
@pytest.mark.parametrize("count, size, prefetch, published_at", [
    (1500, 100_000, 250, 150), (200, 1_000_000, 20, 20), (40_000, 2000, 0, 4000), (10_000, 2000, 250, 1000)])
def test_a_second_queue_on_a_saturated_connection(node, conn, delivery_mode, count, size, prefetch, published_at):
    channel, props = conn.channel(), {"delivery_mode": delivery_mode}
    for queue in "ab":
        declare(conn, channel, queue)
    put(conn, "a", *[b"a" * size] * count, props=props)
    served = collections.Counter()

    def work(message):
        served[message.delivery_info["routing_key"]] += 1
        time.sleep(0.002 if served["a"] < 2 * published_at else 0)
        message.channel.basic_ack(message.delivery_tag)
        if served["a"] == published_at and not served["b"]:
            put(conn, "b", b"b", props=props)

    client = amqp.Connection(f"{node.host}:{node.port}")
    client.connect()
    for queue in "ab":
        one = client.channel()
        one.basic_qos(0, prefetch, False)
        one.basic_consume(queue, callback=work)
    while not served["b"]:
        client.drain_events(timeout=60)
    client.collect()
    print(f"\n{count} x {size} B, prefetch {prefetch}: published at {published_at}, arrived after {served['a']}")
    assert (served["a"] - published_at) * size <= AHEAD_BYTES_MAX


@pytest.mark.parametrize("delivery_mode", [1, 2], ids=["transient", "persistent"])
def test_three_queues_at_a_global_prefetch_limit(conn, delivery_mode):
    channel = conn.channel()
    conn.call(channel, "basic.qos", prefetch_count=10, **{"global": True})
    for queue in "abc":
        declare(conn, channel, queue)
        put(conn, queue, *[b"m"] * 300, props={"delivery_mode": delivery_mode})
    for queue in "abc":
        conn.call(channel, "basic.consume", queue=queue)
    served = collections.Counter(dict.fromkeys("abc", 0))
    for _ in range(300):
        delivery = conn.expect(channel, "basic.deliver")
        served[delivery.routing_key] += 1
        conn.send(channel, "basic.ack", delivery_tag=delivery.delivery_tag)
    print("\nthe first 300 deliveries:", "/".join(map(str, served.values())))
    assert min(served.values()) >= 50


def test_other_groups_behind_a_long_busy_group(node, conn):
    count, channel = int(os.environ.get("SOAK_BUSY_GROUP", "1000000")), conn.channel()
    declare(conn, channel, "q", arguments={"x-group-header": "group"})
    busy = conn.publish_frames(channel, "", "q", b"m" * 100, {"delivery_mode": 2, "headers": {"group": "busy"}})
    for _ in range(count // 1000):
        conn.send_bytes(busy * 1000)
    conn.call(channel, "basic.qos")
    for group in range(100):
        put(conn, "q", b"other", props={"delivery_mode": 2, "headers": {"group": group}})
    before, holder, idle = resident_mib(node), conn.channel(), conn.channel()
    for one in (holder, idle):
        conn.call(one, "basic.qos", prefetch_count=1)
        conn.call(one, "basic.consume", queue="q")
        if one == holder:
            conn.expect(holder, "basic.deliver")
    for _ in range(100):
        delivery = conn.expect(idle, "basic.deliver", timeout=120)
        assert delivery.body == b"other"
        conn.send(idle, "basic.ack", delivery_tag=delivery.delivery_tag)
    after = resident_mib(node)
    print(f"\n100 of 100 delivered behind {count} of one group; memory {before} MiB before, {after} MiB after")
    assert after - before <= 96
