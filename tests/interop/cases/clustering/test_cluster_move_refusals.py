"""A move loses nothing or does not happen, unless an operator forces it or a signal stops the node."""

import base64
import contextlib
import http.client
import select
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

import rawamqp
import rawamqp1
from cluster import WAIT_SECONDS, Cluster
from conftest import ready_count
from support.backlogs import PERSISTENT, deliveries, fill
from support.cluster_traffic import add_vhost, move
from support.polling import until

LOW_LIMIT = "cluster_move_bytes_max=100000"
REFUSED = 69
COUNT = 20
NAMED = f"{COUNT} transient messages"
# The settings of the leader and of the other nodes. A successor refuses only after a command has begun.
OBSTACLES = {
    "leader": ([LOW_LIMIT], []),
    "successor": ([], [LOW_LIMIT]),
    "disabled": (["cluster_keep_connections=false"], ["cluster_keep_connections=false"]),
}


@contextlib.contextmanager
def blocked_cluster(obstacle):
    """Yields a cluster whose first node has messages that cannot move, and a connection to that node."""
    of_leader, of_others = OBSTACLES[obstacle]
    with Cluster(0, ["cluster_node_timeout_ms=5000"]) as cluster:
        leader = cluster.new_node(of_leader)
        leader.init()
        for _ in range(2):
            cluster.new_node(of_others).join(leader.token())
        cluster.wait_until_replicated()
        move("/", leader)
        conn = rawamqp.Conn.open(leader.target(), timeout=WAIT_SECONDS)
        conn.call(conn.channel(), "queue.declare", queue="q", durable=True, timeout=WAIT_SECONDS)
        for _ in range(COUNT):
            conn.publish(1, "", "q", b"." * 10_000)
        assert ready(conn) == COUNT
        yield cluster, conn


def force(node, *words):
    return subprocess.run([node.binary, "ctl", "--data-dir", node.data, *words, "--force"], check=True,
                          capture_output=True, text=True, timeout=WAIT_SECONDS).stderr


def session_with_message(node, queue):
    """Returns an AMQP 1.0 session, and the address of its exclusive queue, to which it has published once."""
    conn = rawamqp1.Conn.open(node.address("amqp"))
    conn.sock.settimeout(WAIT_SECONDS)
    session = conn.session()
    address = session.declare(queue, durable=False, exclusive=True)
    session.sender(address).publish(b"first")
    return session, address


def ready(conn):
    return conn.call(1, "queue.declare", queue="q", passive=True, timeout=WAIT_SECONDS).message_count


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_commands_name_the_loss_and_leave_the_leader_serving(obstacle):
    with blocked_cluster(obstacle) as (cluster, conn):
        leader, other, _ = cluster
        for node, *command in [(other, "move_leader", other.name), (leader, "drain"), (leader, "stop_app"),
                               (leader, "stop"), (other, "forget_cluster_node", leader.name)]:
            said = node.ctl(*command, code=REFUSED)
            assert NAMED in said and "--force" in said, said
            assert not leader.api("GET", "maintenance")["being_drained"]
            assert cluster.leader() is leader and ready(conn) == COUNT

        other.ctl("forget_cluster_node", leader.name, "--force")
        until(lambda: f"this loses {NAMED}" in leader.log and not leader.alive(), "the removal")


@pytest.mark.parametrize("command", ["move_leader", "drain", "stop"])
def test_a_forced_command_warns_of_its_loss(command):
    with blocked_cluster("leader") as (cluster, conn):
        conn.abort()
        leader, other, _ = cluster
        node, *words = (other, command, other.name) if command == "move_leader" else (leader, command)
        said = force(node, *words)
        assert "warning" in said and f"{NAMED} in vhost '/'" in said, said
        assert cluster.leader() is not leader


def test_an_alarm_moves_the_leader_only_once_nothing_would_be_lost():
    with blocked_cluster("leader") as (cluster, conn):
        leader = cluster[0]
        leader.ctl("set_disk_free_limit", "1000000GB")
        until(lambda: f"{NAMED} would be lost" in leader.log, "the refused move")
        assert cluster.leader() is leader and ready(conn) == COUNT
        conn.call(1, "queue.purge", queue="q", timeout=WAIT_SECONDS)
        until(lambda: cluster.leader() is not leader, "the move")
        assert ready(conn) == 0


@pytest.mark.parametrize("has_successor", [True, False])
def test_a_signal_stops_the_node_and_logs_the_loss(has_successor):
    with blocked_cluster("leader") as (cluster, conn):
        leader, *others = cluster
        conn.abort()
        if not has_successor:
            for other in others:
                other.ctl("drain", "--force")
            until(lambda: sum(one["being_drained"] for one in leader.status()["nodes"]) == 2, "the drains")
        leader.stop()
        assert NAMED in leader.log


@pytest.mark.parametrize("kind", ["exclusive", "auto_delete"])
def test_messages_that_would_be_deleted_with_a_closed_connection_prevent_a_move(kind):
    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster:
        leader, other = cluster.leader(), cluster.followers()[0]
        conn = rawamqp1.Conn.open(other.address("amqp"))
        conn.sock.settimeout(WAIT_SECONDS)
        session = conn.session()
        address = session.declare("own", durable=False, **{kind: True})
        receiver = session.receiver(address, 0)
        session.sender(address).publish(b"kept")
        leader.ctl("set_disk_free_limit", "1000000GB")
        until(lambda: "queue 'own' would be lost" in leader.log, "the refused move")
        said = leader.ctl("drain", code=REFUSED)
        assert "1 message in queue 'own'" in said and "--force" in said, said
        assert f":{conn.sock.getsockname()[1]} -> " in said, said
        assert cluster.leader() is leader
        receiver.grant(1)
        message = receiver.receive()
        assert message.body == b"kept"
        receiver.settle(message)
        until(lambda: cluster.leader() is not leader, "the move")


@pytest.mark.parametrize("is_local", [True, False])
def test_the_transient_auto_delete_source_of_a_shovel_survives_a_move(is_local):
    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster:
        leader, other = cluster.leader(), cluster.followers()[0]
        leader.api("PUT", "policies/%2F/slow", {"pattern": "^source$", "definition": {"delivery-rate": "1/m"}})
        with rawamqp.Conn.open(other.target()) as conn:
            conn.channel(1)
            conn.call(1, "queue.declare", queue="source", auto_delete=True)
            conn.call(1, "queue.bind", queue="source", exchange="amq.fanout")
            conn.call(1, "queue.declare", queue="target", durable=True)
            for _ in range(COUNT):
                conn.publish(1, "", "source", b"kept")
            uri = "amqp://" if is_local else f"amqp://guest:guest@{other.host}:{other.port}"
            leader.api("PUT", "parameters/shovel/%2F/s", {"value": {
                "src-uri": uri, "src-queue": "source", "dest-uri": "amqp://", "dest-queue": "target"}})
            until(lambda: conn.call(1, "queue.declare", queue="source", passive=True).consumer_count, "the shovel")
            move("/", other)
            conn.publish(1, "amq.fanout", "", b"later")

            other.api("DELETE", "policies/%2F/slow")
            until(lambda: ready_count(conn, 1, "target") > COUNT, "all messages")


def test_a_move_of_a_shovel_keeps_its_transient_source_in_another_virtual_host():
    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster:
        leader = cluster.leader()
        add_vhost(leader, "other")
        cluster.wait_until_replicated()
        leader.api("PUT", "policies/%2F/slow", {"pattern": "^source$", "definition": {"delivery-rate": "1/m"}})
        with rawamqp.Conn.open(leader.target()) as conn:
            conn.channel(1)
            conn.call(1, "queue.declare", queue="source", auto_delete=True)
            for _ in range(COUNT):
                conn.publish(1, "", "source", b"kept")
            leader.api("PUT", "parameters/shovel/other/s", {"value": {
                "src-uri": "amqp:///%2F", "src-queue": "source", "dest-uri": "amqp:///other", "dest-queue": "target"}})
            until(lambda: conn.call(1, "queue.declare", queue="source", passive=True).consumer_count, "the shovel")
            move("other", cluster.followers("other")[0])
        leader.api("DELETE", "policies/%2F/slow")
        with rawamqp.Conn.open(leader.target("other")) as conn:
            conn.channel(1)
            conn.call(1, "queue.declare", queue="target", durable=True)
            until(lambda: ready_count(conn, 1, "target") >= COUNT, "all messages")


def test_a_forced_command_counts_the_messages_of_temporary_queues():
    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster:
        leader, other = cluster.leader(), cluster.followers()[0]
        for node, *words in [(leader, "move_leader", other.name), (other, "drain")]:
            session, _ = session_with_message(node, words[0])
            assert "lost 1 message in vhost '/'" in force(node, *words)
            session.conn.abort()


def test_a_subscriber_with_steady_traffic_does_not_prevent_a_drain():
    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster, ThreadPoolExecutor() as pool:
        leader, other = cluster.leader(), cluster.followers()[0]
        session, address = session_with_message(leader, "own")
        receiver = session.receiver(address, 1_000_000)
        publisher = rawamqp.Conn.open(other.target(), timeout=WAIT_SECONDS)
        publisher.call(publisher.channel(), "queue.declare", queue="q", durable=True, timeout=WAIT_SECONDS)
        publisher.publish(1, "", "q", b"kept")
        assert ready(publisher) == 1
        held = receiver.receive()
        drain = pool.submit(leader.ctl, "drain")
        with contextlib.suppress(rawamqp1.Closed):
            while not drain.done():
                # The subscriber holds each message until the next one arrives or the traffic stops.
                publisher.publish(1, "", "own", b"next")
                if select.select([session.conn.sock], [], [], 0.5)[0]:
                    previous, held = held, receiver.receive()
                    receiver.settle(previous)
                else:
                    receiver.settle(held)
                    held = receiver.receive()
        drain.result()
        assert cluster.leader() is not leader and ready(publisher) == 1


def test_an_unfinished_http_request_prevents_a_move():
    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster:
        leader = cluster.leader()
        conn = rawamqp.Conn.open(leader.target(), timeout=WAIT_SECONDS)
        conn.call(conn.channel(), "queue.declare", queue="q", durable=True, timeout=WAIT_SECONDS)

        def lines():
            yield b'{"payload": "m"}\n' * 1000
            until(lambda: ready(conn), "the first batch")
            assert "HTTP request" in leader.ctl("drain", code=REFUSED)

        upload = http.client.HTTPConnection(*leader.address("http"), timeout=WAIT_SECONDS)
        upload.request("POST", "/api/queues/%2F/q/import", lines(), {
            "Authorization": f"Basic {base64.b64encode(b'guest:guest').decode()}",
            "Content-Type": "application/x-ndjson"})
        assert upload.getresponse().status == 200
        assert cluster.leader() is leader and ready(conn) == 1000


@pytest.mark.parametrize("memory", ["160MiB", "1GiB"])
def test_a_move_raises_no_memory_alarm_and_is_refused_if_its_copy_does_not_fit(memory):
    with Cluster(3, [f"memory_bytes={memory}", "memory_high_watermark=128MiB"]) as cluster:
        leader, other, _ = cluster
        move("/", leader)
        conn = rawamqp.Conn.open(leader.target(), timeout=WAIT_SECONDS)
        conn.call(conn.channel(), "queue.declare", queue="q", durable=True, timeout=WAIT_SECONDS)
        for number in range(140):
            conn.publish(1, "", "q", bytes([number]) * (1 << 20))
            assert ready(conn) == number + 1
        if memory == "1GiB":
            move("/", other)
        else:
            assert "lacks the memory" in other.ctl("move_leader", other.name, code=REFUSED)
        assert ready(conn) == 140
        assert not any("alarm raised" in node.log for node in cluster)


@contextlib.contextmanager
def unequal_cluster(settings, watermark):
    """Yields a cluster, its follower with a low watermark, and a connection to the leader, which has the queue `q`."""
    with Cluster(0, settings) as cluster:
        leader = cluster.new_node([])
        leader.init()
        other = cluster.new_node([f"memory_high_watermark={watermark}"])
        other.join(leader.token())
        cluster.wait_until_replicated()
        move("/", leader)
        conn = rawamqp.Conn.open(leader.target(), timeout=WAIT_SECONDS)
        conn.call(conn.channel(), "queue.declare", queue="q", durable=True, timeout=WAIT_SECONDS)
        yield cluster, other, conn


def test_only_a_forced_move_takes_messages_beyond_the_watermark_of_the_next_leader():
    with unequal_cluster(["paging_bytes_max=0"], "128MiB") as (cluster, other, conn):
        for number in range(100):
            conn.publish(1, "", "q", bytes([number]) * (1 << 20))
            assert ready(conn) == number + 1
        refusal = other.ctl("move_leader", other.name, code=REFUSED)
        assert "too little memory before its alarm" in refusal and "would be lost" not in refusal
        assert cluster.leader() is not other
        other.ctl("move_leader", other.name, "--force")
        assert cluster.leader() is other and ready(conn) == 100


def test_a_move_is_refused_while_the_next_leader_lacks_memory_for_the_unacknowledged_deliveries():
    count = 320_000
    with unequal_cluster([], "64MiB") as (cluster, other, conn):
        fill(conn, "q", count, 8, PERSISTENT)
        conn.send(1, "basic.consume", queue="q", nowait=True)
        assert len(list(deliveries(conn, count))) == count
        assert "too little memory before its alarm" in other.ctl("move_leader", other.name, code=REFUSED)
        assert cluster.leader() is not other
