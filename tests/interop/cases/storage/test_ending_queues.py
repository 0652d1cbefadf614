"""The messages that were rejected from an exclusive queue reach their dead-letter queue, whatever ends that queue."""

import contextlib
import signal

import pytest

import rawamqp
from cluster import WAIT_SECONDS, Cluster
from conftest import dead_letters_to, ready_count
from support.backlogs import KIB, PERSISTENT, assert_arrive, consume, fill
from support.cluster_traffic import move
from support.polling import until
from watched import Watched

COUNT = 20_000
SETTINGS = ["body_cache_bytes=1 MiB"]


def reject_all(conn):
    conn.call(1, "queue.declare", queue="dead", durable=True)
    conn.call(1, "queue.declare", queue="work", exclusive=True, arguments=dead_letters_to("dead"))
    fill(conn, "work", COUNT, KIB, PERSISTENT)
    assert_arrive(consume(conn, "work", COUNT, no_ack=False), range(COUNT), KIB)
    conn.send(1, "basic.nack", delivery_tag=COUNT, multiple=True, requeue=False)
    conn.call(1, "basic.qos")


def assert_all_are_dead(conn):
    until(lambda: ready_count(conn, 1, "dead") == COUNT, "all dead letters")
    assert_arrive(consume(conn, "dead", COUNT), range(COUNT), KIB)


@pytest.mark.parametrize("has_owner_left", [True, False])
def test_a_stop_waits_for_them(tmp_path, has_owner_left):
    with contextlib.closing(Watched(tmp_path / "data", SETTINGS)) as node:
        node.start()
        conn = node.amqp()
        reject_all(conn)
        if has_owner_left:
            conn.close()
        node.process.send_signal(signal.SIGTERM)
        if not has_owner_left:
            conn.expect_connection_close(320)
        node.process.wait(WAIT_SECONDS)
        node.start()
        assert_all_are_dead(node.amqp())


def test_a_move_waits_for_them():
    with Cluster(3, [*SETTINGS, "cluster_node_timeout_ms=5000"]) as cluster:
        successor = cluster.followers()[0]
        with rawamqp.Conn.open(cluster.leader().target()) as conn:
            conn.channel(1)
            reject_all(conn)
        move("/", successor)
        with rawamqp.Conn.open(successor.target()) as conn:
            conn.channel(1)
            assert_all_are_dead(conn)
