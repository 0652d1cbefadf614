"""Planned changes of leader: many virtual hosts at once, the size limit, and the report of a possible loss."""

import pytest

import rawamqp
from cluster import WAIT_SECONDS, Cluster
from management import Refused
from support.cluster_traffic import add_vhost, metric, move
from support.polling import until

LIMIT = 1 << 20
# With the longest timeout, a busy machine causes no election that a test has not planned.
SETTINGS = ["cluster_node_timeout_ms=5000", f"cluster_move_bytes_max={LIMIT}", "event_virtual_host=events"]


@pytest.fixture(scope="module")
def shared():
    with Cluster(3, SETTINGS) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared):
    shared.wait_until_replicated()
    yield shared
    shared.print_logs()


def connect(node, vhost):
    until(lambda: any(one["vhost"] == vhost for one in node.api("GET", "permissions")), "the permissions")
    conn = rawamqp.Conn.open(node.target(vhost), timeout=WAIT_SECONDS)
    conn.channel(1)
    return conn


def fill(conn, count, size):
    """An exclusive queue with transient messages."""
    name = conn.call(1, "queue.declare", exclusive=True, timeout=WAIT_SECONDS).queue
    for _ in range(count):
        conn.publish(1, "", name, b"." * size)
    assert ready(conn, name) == count
    return name


def ready(conn, name):
    return conn.call(1, "queue.declare", queue=name, passive=True, timeout=WAIT_SECONDS).message_count


def drain(cluster, node, *flags):
    node.ctl("drain", *flags)
    node.ctl("revive")
    cluster.wait_for(lambda all_: not any(one["being_drained"] for status in all_ for one in status["nodes"]),
                     "the revival to be known")


def test_a_drain_moves_virtual_hosts_that_exceed_the_limit_only_together(cluster):
    drained, entry, _ = cluster
    names = ["a", "b", "c"]
    for name in names:
        add_vhost(entry, name)
    cluster.wait_until_replicated()
    for name in names:
        move(name, drained)
    conns = [connect(entry, name) for name in names]
    queues = [fill(conn, 5, LIMIT // 10) for conn in conns]
    before = metric([drained], "menzil_cluster_moved_connections_total")
    drain(cluster, drained)
    assert [ready(conn, name) for conn, name in zip(conns, queues, strict=True)] == [5, 5, 5]
    assert all(cluster.leader(name) is not drained for name in names)
    assert metric([drained], "menzil_cluster_moved_connections_total") == before + 3
    assert metric(cluster, "menzil_cluster_transient_losses_total") == 0


def test_above_the_limit_a_rebalance_leaves_the_leader_and_a_forced_drain_reports_the_loss(cluster):
    leader, entry, _ = cluster
    names = ["large", "larger"]
    for name in "events", *names:
        add_vhost(entry, name)
    cluster.wait_until_replicated()
    for name in names:
        move(name, leader)
    move("events", entry)
    listener, conns = connect(entry, "events"), [connect(entry, name) for name in names]
    events = listener.call(1, "queue.declare", exclusive=True, timeout=WAIT_SECONDS).queue
    listener.call(1, "queue.bind", queue=events, exchange="amq.rabbitmq.event", routing_key="vhost.transient_loss")
    listener.call(1, "basic.consume", queue=events, no_ack=True)
    queues = [fill(conn, 11, LIMIT // 10) for conn in conns]

    with pytest.raises(Refused) as refusal:
        move("large", entry)
    assert refusal.value.status == 409 and "cluster_move_bytes_max" in refusal.value.reason
    step = entry.api("POST", "cluster/rebalance/leaders", {"vhosts": names})
    assert step["balanced"] and step["leaders"][leader.name] == 2 and sorted(step["not_moved"]) == names
    assert ready(conns[0], queues[0]) == 11

    drain(cluster, leader, "--force")
    assert [ready(conn, name) for conn, name in zip(conns, queues, strict=True)] == [0, 0]
    heard = [listener.expect(1, "basic.deliver", timeout=WAIT_SECONDS).props["headers"].plain() for _ in names]
    assert sorted(one["name"] for one in heard) == names
    assert metric(cluster, 'menzil_cluster_transient_losses_total{vhost="large"}', "/per-object") == 1
    until(lambda: "without its transient messages" in leader.log
          and "transient messages may have been lost" in cluster.leader("large").log, "the log lines")
