"""A node takes over virtual hosts only as far as it has room for their transient messages."""

import contextlib

import rawamqp
from cluster import WAIT_SECONDS, Cluster
from support.cluster_traffic import add_vhost, move

REFUSED = 69


@contextlib.contextmanager
def unequal_cluster(*watermarks):
    """Yields a cluster and its nodes. The first has ample memory, and no node pages messages out."""
    with Cluster(0, ["paging_bytes_max=0", "cluster_node_timeout_ms=5000"]) as cluster:
        first = cluster.new_node([])
        first.init()
        others = [cluster.new_node([f"memory_high_watermark={watermark}"]) for watermark in watermarks]
        for other in others:
            other.join(first.token())
        cluster.wait_until_replicated()
        yield cluster, first, *others


def count_messages(node, vhost, added_mebibytes=0):
    with rawamqp.Conn.open(node.target(vhost), timeout=WAIT_SECONDS) as conn:
        conn.call(conn.channel(), "queue.declare", queue="q", durable=True, timeout=WAIT_SECONDS)
        for number in range(added_mebibytes):
            conn.publish(1, "", "q", bytes([number]) * (1 << 20))
        return conn.call(1, "queue.declare", queue="q", passive=True, timeout=WAIT_SECONDS).message_count


def test_small_virtual_hosts_count_together():
    vhosts = [f"v{number}" for number in range(40)]
    with unequal_cluster("96MiB", "96MiB") as (cluster, first, *_):
        for vhost in vhosts:
            add_vhost(first, vhost)
        cluster.wait_until_replicated()
        for vhost in vhosts:
            move(vhost, first)
            count_messages(first, vhost, 6)
        assert "too little memory before its alarm" in first.ctl("drain", code=REFUSED)
        assert [count_messages(first, vhost) for vhost in vhosts] == [6] * len(vhosts)


def test_a_removal_does_not_begin_if_no_node_has_room():
    with unequal_cluster("96MiB", "96MiB") as (cluster, first, second, _):
        move("/", first)
        count_messages(first, "/", 100)
        for node in first, second:
            assert "too little memory before its alarm" in node.ctl("forget_cluster_node", first.name, code=REFUSED)
            assert [member["state"] for member in node.status()["nodes"]] == ["member"] * 3
        assert cluster.leader() is first and count_messages(first, "/") == 100


def test_a_refusal_does_not_delay_a_move_to_another_node():
    with unequal_cluster("96MiB", "1GiB") as (cluster, first, small, large):
        move("/", first)
        count_messages(first, "/", 100)
        assert "a forced move would keep them" in small.ctl("move_leader", small.name, code=REFUSED)
        small.ctl("move_leader", large.name)
        assert cluster.leader() is large and count_messages(large, "/") == 100
