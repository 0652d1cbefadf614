"""A leader whose only live follower needs a snapshot."""

import time

import rawamqp
from cluster import Cluster
from support.failover import WAIT, ready
from support.polling import until


def test_the_leader_keeps_its_messages_through_a_short_pause_of_the_other_follower():
    with Cluster(3) as cluster:
        leader, [behind, absent] = cluster.leader(), cluster.followers()
        conn = rawamqp.Conn.open(leader.target(), timeout=WAIT)
        conn.channel()
        for number in range(100):
            conn.call(1, "queue.declare", queue=str(number), durable=True, timeout=WAIT)
        conn.publish(1, "", "0", b"transient")
        assert ready(conn, "0") == 1

        def delete_queues(numbers):
            for number in numbers:
                conn.send(1, "queue.delete", queue=str(number), nowait=True)
                time.sleep(0.1)

        start = len(leader.log)
        behind.pause()
        until(lambda: f"unreachable node={behind.name}" in leader.log[start:], "the silence")
        # With a disk alarm, the leader keeps no log for a follower. The other alarm keeps it from moving.
        for node in absent, leader:
            node.ctl("set_disk_free_limit", "1000TB")
        delete_queues(range(1, 70))
        absent.pause()
        behind.resume()
        delete_queues(range(70, 100))
        absent.resume()
        assert ready(conn, "0") == 1
        until(lambda: "snapshot sent" in leader.log[start:], "the snapshot")
