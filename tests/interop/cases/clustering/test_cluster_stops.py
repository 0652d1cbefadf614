"""A leader that is stopping keeps its transient messages when its move is disturbed."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import rawamqp
import rawamqp1
from cluster import WAIT_SECONDS, Cluster
from support.cluster_traffic import move
from support.polling import until

COUNT = 20
REFUSED = 69


def publish_and_count(node, count=0):
    conn = rawamqp.Conn.open(node.target(), timeout=WAIT_SECONDS)
    conn.call(conn.channel(), "queue.declare", queue="q", durable=True, timeout=WAIT_SECONDS)
    for _ in range(count):
        conn.publish(1, "", "q", b"." * 10_000)
    ready = conn.call(1, "queue.declare", queue="q", passive=True, timeout=WAIT_SECONDS).message_count
    conn.abort()
    return ready


@contextlib.contextmanager
def paused(nodes):
    for node in nodes:
        node.pause()
    try:
        yield
    finally:
        for node in nodes:
            node.resume()


def test_a_stopping_leader_waits_for_its_majority_to_return():
    with Cluster(3) as cluster:
        leader = cluster.leader()
        assert publish_and_count(leader, COUNT) == COUNT
        start = len(leader.log)
        with paused(cluster.followers()):
            until(lambda: "lost the majority" in leader.log[start:], "the loss of the majority")
            leader.process.terminate()
            until(lambda: "SIGTERM" in leader.log[start:], "the signal")
        leader.process.wait(WAIT_SECONDS)
        assert publish_and_count(cluster.leader()) == COUNT


def test_revive_cancels_a_requested_stop():
    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster, ThreadPoolExecutor() as pool:
        leader = cluster.leader()
        assert publish_and_count(leader, COUNT) == COUNT
        # The move waits for this queue to become empty, because its connection cannot move.
        conn = rawamqp1.Conn.open(leader.address("amqp"))
        conn.sock.settimeout(WAIT_SECONDS)
        session = conn.session()
        session.sender(session.declare("own", durable=False, exclusive=True)).publish(b"kept")
        stop = pool.submit(leader.ctl, "stop", code=REFUSED)
        until(lambda: leader.api("DELETE", "maintenance") or stop.done(), "the end of the command")
        assert "revived" in stop.result()
        assert leader.alive() and publish_and_count(cluster.leader()) == COUNT


def test_another_node_takes_over_if_the_preferred_one_refuses():
    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster:
        leader = cluster.leader()
        leader.ctl("drain")
        preferred = cluster.leader()
        leader.ctl("revive")
        move("/", leader)
        preferred.stop()
        preferred.start("--set", "cluster_move_bytes_max=100000")
        cluster.wait_until_replicated()
        assert publish_and_count(leader, COUNT) == COUNT
        leader.stop()
        assert cluster.leader() is not preferred and publish_and_count(cluster.leader()) == COUNT
