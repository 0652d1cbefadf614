"""Transient objects survive the loss of their leader, but not a restart of all nodes."""

import contextlib

import rawamqp
from cluster import Cluster

WAIT = 60


@contextlib.contextmanager
def connected(node):
    conn = rawamqp.Conn.open(node.target(), timeout=WAIT)
    try:
        conn.channel(1)
        yield conn
    finally:
        conn.abort()


def test_transient_objects_survive_a_crash_but_not_a_restart_of_all_nodes():
    # With the longest timeout, a busy machine causes no election that the test has not planned.
    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster:
        cluster.wait_until_replicated()
        leader = cluster.leader()
        others = [node for node in cluster if node is not leader]
        with connected(leader) as conn:
            conn.call(1, "exchange.declare", exchange="x", type="fanout", timeout=WAIT)
            conn.call(1, "queue.declare", queue="q", timeout=WAIT)
            conn.call(1, "queue.bind", queue="q", exchange="x", timeout=WAIT)
        leader.kill()
        with connected(others[0]) as conn:
            conn.publish(1, "x", "", b"routed")
            assert conn.call(1, "basic.get", queue="q", no_ack=True, timeout=WAIT).body == b"routed"

        for node in others:
            node.kill()
        for node in others:
            node.start()
        with connected(others[0]) as conn:
            conn.send(1, "queue.declare", queue="q", passive=True)
            assert conn.expect(1, "channel.close", timeout=WAIT).reply_code == 404
