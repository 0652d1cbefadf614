"""An AMQP 0-9-1 consumer that survives its leader's crash continues correctly, or is told that it cannot."""

import pytest

from cluster import Cluster
from support.failover import PERSISTENT, WAIT, Scene, confirmed, delivered, numbered, ready
from support.polling import until


@pytest.fixture(scope="module")
def shared():
    # With the longest timeout, a busy machine causes no election that a test has not planned.
    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster:
        yield cluster


@pytest.fixture
def scene(shared):
    scene = Scene(shared)
    with scene.cleanup:
        yield scene
    shared.print_logs(25)


def fill(conn, name, bodies, arguments):
    conn.call(1, "queue.declare", queue=name, durable=True, arguments=arguments, timeout=WAIT)
    for body in bodies:
        confirmed(conn, "", name, body, headers={"group": "a"}, **PERSISTENT)


def consume(conn, channel, name, prefetch, **options):
    conn.call(conn.channel(channel), "basic.qos", prefetch_count=prefetch, timeout=WAIT)
    conn.call(channel, "basic.consume", queue=name, timeout=WAIT, **options)


def crash_with_holders(scene, arguments):
    """Each of two connections holds a message of one queue, and waits on the other queue."""
    first, second = scene.amqp(scene.entry), scene.amqp(scene.third)
    cases = [(2, first, second), (3, second, first)]
    for channel, holder, other in cases:
        name = f"{scene.name}-{channel}"
        fill(holder, name, numbered(3), arguments)
        consume(holder, channel, name, 1)
        delivered(holder, 1, channel)
        consume(other, channel, name, 1)
    scene.kill_leader()
    for conn in first, second:
        confirmed(conn, "", "nowhere")
    for channel, _, other in cases:
        other.quiet(channel)
    return cases


def test_the_single_active_consumer_stays_active(scene):
    for channel, holder, _ in crash_with_holders(scene, {"x-single-active-consumer": True}):
        for tag, body in enumerate(numbered(3), 1):
            holder.send(channel, "basic.ack", delivery_tag=tag)
            assert delivered(holder, 1, channel)[0].body == body


def test_a_group_continues_when_its_holder_has_acknowledged(scene):
    for channel, holder, _ in crash_with_holders(scene, {"x-group-header": "group"}):
        name = f"{scene.name}-{channel}"
        assert ready(holder, name) == 3
        holder.send(channel, "basic.ack", delivery_tag=1)
        until(lambda holder=holder, name=name: ready(holder, name) == 2)
        assert holder.call(1, "queue.declare", queue=name, passive=True, timeout=WAIT).consumer_count == 2


def test_a_group_does_not_wait_for_a_consumer_that_has_settled_its_deliveries(scene):
    conn, other = scene.amqp(scene.entry), scene.amqp(scene.third)
    # Tags 1 to 3 are from the queue with groups, and tag 4 is from another queue.
    cases = [(2, True, [(3, True)]), (3, False, [(4, False), (3, True)]),
             (4, False, [(2, False), (3, False), (1, False)])]
    for channel, no_ack, acks in cases:
        name = f"{scene.name}-{channel}"
        fill(conn, name, numbered(3), {"x-group-header": "group"})
        fill(conn, f"{name}-plain", numbered(1), {})
        consume(conn, channel, name, 3)
        delivered(conn, 3, channel)
        conn.call(channel, "basic.consume", queue=f"{name}-plain", no_ack=no_ack, timeout=WAIT)
        delivered(conn, 1, channel)
        for tag, multiple in acks:
            conn.send(channel, "basic.ack", delivery_tag=tag, multiple=multiple)
        consume(other, channel, name, 3)
    confirmed(conn, "", f"{scene.name}-2-plain", b"commits the acknowledgements", **PERSISTENT)
    scene.kill_leader()
    for channel, _, _ in cases:
        name = f"{scene.name}-{channel}"
        confirmed(conn, "", name, b"later", headers={"group": "a"}, **PERSISTENT)
        until(lambda name=name: ready(conn, name) == 0)
        assert conn.call(1, "queue.declare", queue=name, passive=True, timeout=WAIT).consumer_count == 2


def test_acknowledging_everything_continues_or_closes_the_channel_without_loss(scene):
    conn, twice, once = scene.amqp(scene.entry), 2, 3
    for channel in twice, once:
        fill(conn, f"{scene.name}-{channel}", numbered(4), {"x-delivery-limit": 0})
        consume(conn, channel, f"{scene.name}-{channel}", 2)
        delivered(conn, 2, channel)
    scene.kill_leader()
    for channel in twice, once:
        delivered(conn, 2, channel)
    for channel in twice, twice, once:
        conn.send(channel, "basic.ack", delivery_tag=0, multiple=True)
    assert [one.body for one in delivered(conn, 2, twice)] == numbered(2, 2)
    conn.expect_close(once, 406, "whether tag 0 includes the redeliveries", timeout=WAIT)
    assert ready(conn, f"{scene.name}-{once}") == 4
    conn.quiet(twice)


def test_a_consumer_that_acknowledges_everything_after_each_full_batch_continues(scene):
    conn = scene.amqp(scene.entry)
    # At the crash, channel 2 holds two messages of its second batch, and channel 3 holds all three.
    for held in 2, 3:
        fill(conn, f"{scene.name}-{held}", numbered(3 + held), {})
        consume(conn, held, f"{scene.name}-{held}", 3)
        delivered(conn, 3, held)
        conn.send(held, "basic.ack", delivery_tag=0, multiple=True)
        delivered(conn, held, held)
    fill(conn, scene.name, [b"commits the acknowledgements"], {})
    scene.kill_leader()
    fill(conn, f"{scene.name}-2", numbered(2, 5), {})
    assert delivered(conn, 1, 2)[0].body == numbered(1, 3)[0]
    for channel, first in (2, 4), (3, 3):
        assert ready(conn, f"{scene.name}-{channel}") == 3
        conn.send(channel, "basic.ack", delivery_tag=0, multiple=True)
        assert [one.body for one in delivered(conn, 3, channel)] == numbered(3, first)


def test_a_stream_consumer_continues_at_its_offset(scene):
    conn = scene.amqp(scene.entry)
    fill(conn, scene.name, [b"0", b"x" * 200_000, *numbered(4, 2)], {"x-queue-type": "stream"})
    for count in 2, 3:
        consume(conn, count, scene.name, count, arguments={"x-stream-offset": "first"})
        delivered(conn, count, count)
    scene.kill_leader()
    for count in 2, 3:
        assert [one.body for one in delivered(conn, count, count)] == numbered(count, count)


def test_a_transactional_channel_that_held_a_delivery_in_a_move_survives_a_later_crash(scene):
    conn = scene.amqp(scene.leader)
    fill(conn, scene.name, numbered(2), {})
    consume(conn, 2, scene.name, 2)
    delivered(conn, 2, 2)
    conn.call(2, "tx.select", timeout=WAIT)
    for tag, change in (1, lambda: scene.move(scene.entry)), (2, scene.kill_leader):
        conn.send(2, "basic.ack", delivery_tag=tag)
        conn.call(2, "tx.commit", timeout=WAIT)
        change()
    confirmed(conn, "", scene.name, b"later", **PERSISTENT)
    assert delivered(conn, 1, 2)[0].body == b"later"
