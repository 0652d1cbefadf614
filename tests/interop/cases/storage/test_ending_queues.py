"""Rejected messages reach their dead-letter queue whatever ends their queue, which takes no messages meanwhile."""

import contextlib
import signal

import pytest

import rawamqp
from cluster import WAIT_SECONDS, Cluster
from conftest import dead_letters_to, get_all, ready_count, settled_publish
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


def test_a_queue_that_is_declared_at_once_after_its_deletion_is_a_new_one(tmp_path):
    with contextlib.closing(Watched(tmp_path / "data", SETTINGS)) as node:
        node.start()
        conn, successor = node.amqp(), node.amqp(confirms=True)
        reject_all(conn)
        conn.send(1, "queue.delete", queue="work", nowait=True)
        conn.close()
        successor.call(1, "queue.declare", queue="work", durable=True)
        settled_publish(successor, 1, "", "work", b"new", PERSISTENT)
        assert_all_are_dead(successor)
        assert get_all(successor, 1, "work") == [b"new"]


def test_an_operator_cannot_move_messages_into_an_ending_queue_but_can_keep_it(tmp_path):
    refuses = {"x-overflow": "reject-publish"}
    with contextlib.closing(Watched(tmp_path / "data")) as node:
        node.start()
        conn = node.amqp("source")
        conn.call(1, "queue.declare", queue="dead", durable=True, arguments={"x-max-length": 0, **refuses})
        conn.call(1, "queue.declare", queue="work", durable=True, auto_delete=True,
                  arguments=dead_letters_to("dead", **refuses))
        for queue in ("source", "work"):
            fill(conn, queue, 1, KIB, PERSISTENT)
        tag = conn.call(1, "basic.consume", queue="work").consumer_tag
        conn.send(1, "basic.reject", delivery_tag=conn.expect(1, "basic.deliver").delivery_tag, requeue=False)
        conn.call(1, "basic.cancel", consumer_tag=tag)
        answer = node.api().request("POST", "/api/queues/%2F/source/move", {"to": "work"})
        assert b"destination_deleted" in answer.body
        assert ready_count(conn, 1, "source") == 1

        node.api().call("POST", "definitions", {"queues": [{
            "name": "work", "vhost": "/", "durable": True, "auto_delete": True,
            "arguments": dead_letters_to("dead", **refuses)}]})
        assert ready_count(conn, 1, "work") == 0


@pytest.mark.parametrize("options", [{"auto_delete": True}, {}], ids=["auto-delete", "expired"])
def test_a_deletion_continues_on_later_leaders(options):
    refuses = {"x-overflow": "reject-publish"}
    expires = {} if options else {"x-expires": 2000}

    def is_routable(node):
        with rawamqp.Conn.open(node.target()) as conn:
            conn.channel(1)
            conn.call(1, "confirm.select")
            conn.publish(1, "", "work", b"", mandatory=True)
            return conn.expect(1, "basic.return", "basic.ack", timeout=WAIT_SECONDS).name == "basic.ack"

    with Cluster(3) as cluster:
        second, third = cluster.followers()
        with rawamqp.Conn.open(cluster.leader().target()) as conn:
            conn.channel(1)
            conn.call(1, "queue.declare", queue="dead", durable=True, arguments={"x-max-length": 1, **refuses})
            fill(conn, "dead", 1, KIB, PERSISTENT)
            conn.send(1, "queue.declare", queue="work", durable=True, nowait=True, **options,
                      arguments=dead_letters_to("dead", **refuses, **expires))
            conn.call(1, "basic.consume", queue="work")
            fill(conn, "work", 1, KIB, PERSISTENT)
            conn.send(1, "basic.reject", delivery_tag=conn.expect(1, "basic.deliver").delivery_tag, requeue=False)
        until(lambda: not is_routable(third), "the deletion to begin")
        move("/", second)
        assert not is_routable(third)
        second.kill()
        cluster.leader()
        assert not is_routable(third)
        with rawamqp.Conn.open(third.target()) as conn:
            conn.channel(1)
            assert_arrive(consume(conn, "dead", 2), [0, 0], KIB)
        until(lambda: [queue["name"] for queue in third.api("GET", "queues")] == ["dead"], "the deletion")


def test_the_leader_reports_a_deletion_with_the_deliveries_of_a_failed_leader():
    with Cluster(3) as cluster, rawamqp.Conn.open(cluster.followers()[0].target()) as conn:
        conn.channel(1)
        conn.call(1, "queue.declare", queue="work", durable=True, arguments=dead_letters_to("dead"))
        fill(conn, "work", 1, KIB, PERSISTENT)
        conn.call(1, "basic.get", queue="work")
        cluster.wait_until_replicated()
        cluster.leader().kill()
        leader = cluster.leader()
        conn.call(1, "queue.delete", queue="work", timeout=WAIT_SECONDS)
        until(lambda: "they were not dead-lettered" in leader.log, "the warning")


def test_an_exclusive_queue_moves_all_deliveries_that_reach_their_limit_when_its_owner_fails(tmp_path):
    with contextlib.closing(Watched(tmp_path / "data")) as node:
        node.start()
        conn = node.amqp("dead")
        arguments = dead_letters_to("dead", **{"x-delivery-limit": 0})
        conn.call(1, "queue.declare", queue="work", exclusive=True, arguments=arguments)
        fill(conn, "work", COUNT, KIB, PERSISTENT)
        assert_arrive(consume(conn, "work", COUNT, no_ack=False), range(COUNT), KIB)
        conn.abort()
        other = node.amqp()
        until(lambda: ready_count(other, 1, "dead") == COUNT, "all dead letters")
