"""A leader that is stopping keeps its transient messages when its move is disturbed."""

import base64
import contextlib
import http.client
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import rawamqp
import rawamqp1
from cluster import WAIT_SECONDS, Cluster
from support.cluster_traffic import move
from support.failover import ready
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


@pytest.mark.parametrize("obstacle", ["limit", "drain"])
def test_a_stopping_leader_waits_for_a_silent_voter_if_the_other_cannot_take_over(obstacle):
    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster:
        leader, silent, other = cluster
        if obstacle == "limit":
            other.stop()
            other.start("--set", "cluster_move_bytes_max=100000")
        else:
            other.ctl("drain", "--force")
        cluster.wait_until_replicated()
        move("/", leader)
        assert publish_and_count(leader, COUNT) == COUNT
        start = len(leader.log)
        with paused([silent]):
            until(lambda: f"unreachable node={silent.name}" in leader.log[start:], "the silence")
            leader.process.terminate()
            until(lambda: "SIGTERM" in leader.log[start:], "the signal")
            time.sleep(0.5)
        leader.process.wait(WAIT_SECONDS)
        assert publish_and_count(silent) == COUNT
        assert "Tokio" not in leader.log


def test_messages_that_outgrow_the_limit_while_a_signal_waits_for_a_voter_are_kept():
    with Cluster(3, ["cluster_node_timeout_ms=5000", "cluster_move_bytes_max=300000"]) as cluster:
        leader, silent, other = cluster
        other.ctl("drain", "--force")
        cluster.wait_until_replicated()
        move("/", leader)
        assert publish_and_count(leader, COUNT) == COUNT
        conn = rawamqp.Conn.open(leader.target(), timeout=WAIT_SECONDS)
        conn.channel()
        start = len(leader.log)
        with paused([silent]):
            until(lambda: f"unreachable node={silent.name}" in leader.log[start:], "the silence")
            leader.process.terminate()
            until(lambda: "SIGTERM" in leader.log[start:], "the signal")
            time.sleep(2)
            conn.publish(1, "", "q", b"." * 200_000)
            assert ready(conn, "q") == COUNT + 1
        leader.process.wait(WAIT_SECONDS)
        assert publish_and_count(silent) == COUNT + 1


def test_a_stop_keeps_the_messages_while_the_followers_have_disk_alarms():
    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster:
        leader, followers = cluster.leader(), cluster.followers()
        assert publish_and_count(leader, COUNT) == COUNT
        local = rawamqp.Conn.open(leader.target(), timeout=WAIT_SECONDS)
        for node in followers:
            node.ctl("set_disk_free_limit", "1000TB")
        until(lambda: [one["state"] for one in leader.api("GET", "connections")] == ["blocking"], "the alarm")
        remote = rawamqp.Conn.open(followers[0].target(), timeout=WAIT_SECONDS)
        remote.channel()
        leader.process.terminate()
        leader.process.wait(WAIT_SECONDS)
        local.abort()
        assert ready(remote, "q") == COUNT


def test_a_stopping_node_keeps_voting_until_a_silent_voter_has_caught_up():
    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster:
        leader, [silent, successor] = cluster.leader(), cluster.followers()
        assert publish_and_count(leader, COUNT) == COUNT
        start = len(leader.log)
        with paused([silent]):
            until(lambda: f"unreachable node={silent.name}" in leader.log[start:], "the silence")
            leader.process.terminate()
            until(lambda: "waiting for another voter to catch up" in leader.log, "the wait")
            assert publish_and_count(successor) == COUNT
        leader.process.wait(WAIT_SECONDS)
        assert publish_and_count(silent) == COUNT


def test_a_burst_during_the_move_of_a_signal_is_paused_and_kept():
    with Cluster(3, ["cluster_node_timeout_ms=5000", "cluster_move_bytes_max=1000000"]) as cluster:
        leader, other = cluster.leader(), cluster.followers()[0]
        conn = rawamqp.Conn.open(other.target(), timeout=WAIT_SECONDS)
        conn.call(conn.channel(), "queue.declare", queue="q", durable=True, timeout=WAIT_SECONDS)
        # An unfinished upload delays the pause of the move.
        upload = http.client.HTTPConnection(*leader.address("http"), timeout=WAIT_SECONDS)
        upload.request("POST", "/api/queues/%2F/q/import", b'{"payload": "m"}\n' * 1000, {
            "Authorization": f"Basic {base64.b64encode(b'guest:guest').decode()}",
            "Content-Type": "application/x-ndjson", "Content-Length": "1000000"})
        until(lambda: ready(conn, "q"), "the first batch")
        queue = conn.call(1, "queue.declare", exclusive=True, timeout=WAIT_SECONDS).queue
        conn.publish(1, "", queue, b"copied")
        assert ready(conn, queue) == 1
        followers = cluster.followers()

        def progress():
            return [node.api("GET", "maintenance")["progress"] for node in followers]

        before = progress()
        leader.process.terminate()
        until(lambda: progress() != before, "the copy")
        # A handoff may exceed its limit by 64 MiB.
        for count in range(2, 75):
            conn.publish(1, "", queue, b"." * 1_000_000)
            assert ready(conn, queue) == count
            time.sleep(0.02)
        upload.close()
        leader.process.wait(WAIT_SECONDS)
        assert ready(conn, queue) == count


def test_revive_does_not_wait_for_a_quorum():
    with Cluster(3) as cluster:
        node = cluster[0]
        node.ctl("drain")
        start = len(node.log)
        with paused([cluster[1], cluster[2]]):
            node.ctl("revive")
        until(lambda: "node.revived" in str(node.api().request("GET", "/api/audit").body), "the audit record")
        assert not [line for line in node.log[start:].splitlines() if "not committed" in line and "revived" in line]
