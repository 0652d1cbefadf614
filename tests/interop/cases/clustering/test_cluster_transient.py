"""A cluster journals transient objects for its next leader, but they do not survive a restart of all nodes."""

import rawamqp
from cluster import Cluster

WAIT = 60


def test_transient_objects_do_not_survive_a_restart_of_all_nodes():
    with Cluster(1) as cluster:
        node = cluster.leader()
        for _ in range(2):
            conn = rawamqp.Conn.open(node.target(), timeout=WAIT)
            conn.send(conn.channel(1), "queue.declare", queue="transient", passive=True)
            assert conn.expect(1, "channel.close", timeout=WAIT).reply_code == 404
            conn.call(conn.channel(2), "queue.declare", queue="transient", timeout=WAIT)
            conn.abort()
            node.kill()
            node.start()
