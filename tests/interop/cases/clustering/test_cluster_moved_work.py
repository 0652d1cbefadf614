"""Links, operators' actions and waiting requests take part in a planned change of leader."""

import json
import subprocess

import pytest

import rawamqp
from cluster import WAIT_SECONDS, Cluster
from support.cluster_traffic import add_vhost, move
from support.links import numbers, settled
from support.polling import until

# With the longest timeout, a busy machine causes no election that a test has not planned.
SETTINGS = ["cluster_node_timeout_ms=5000"]


@pytest.fixture(scope="module")
def shared():
    with Cluster(3, SETTINGS) as cluster:
        add_vhost(cluster.leader(), "other")
        yield cluster


@pytest.fixture
def cluster(shared):
    shared.wait_until_replicated()
    yield shared
    shared.print_logs()


def connect(node, vhost="/"):
    conn = rawamqp.Conn.open(node.target(vhost), timeout=WAIT_SECONDS)
    conn.channel(1)
    return conn


def declare(conn, queue):
    return conn.call(1, "queue.declare", queue=queue, durable=True, timeout=WAIT_SECONDS).message_count


def fill(conn, queue, bodies):
    """Publishes transient messages."""
    declare(conn, queue)
    for body in bodies:
        conn.publish(1, "", queue, body)
    declare(conn, queue)


def take(conn, queue):
    count = declare(conn, queue)
    conn.call(1, "basic.consume", queue=queue, no_ack=True, timeout=WAIT_SECONDS)
    return [conn.expect(1, "basic.deliver", timeout=WAIT_SECONDS).body for _ in range(count)]


def move_on(cluster, vhost="/"):
    nodes = list(cluster)
    move(vhost, nodes[(nodes.index(cluster.leader(vhost)) + 1) % len(nodes)])


@pytest.mark.parametrize(("source", "destination", "moved"),
                         [("/", "/", "/"), ("/", "other", "/"), ("/", "other", "other"), ("other", "/", "other")])
def test_a_shovel_forwards_transient_messages_in_order_and_once(cluster, source, destination, moved):
    entry, count = cluster.leader(), 12_000
    name = "-".join([source, destination, moved]).replace("/", "own")
    uris = {"/": "amqp://", "other": "amqp:///other"}
    with connect(entry, source) as sender, connect(entry, destination) as receiver:
        fill(sender, name, numbers(0, count))
        declare(receiver, f"{name}-out")
        # Without reconnection, a move that the shovel takes for a failure stops it.
        entry.api("PUT", f"parameters/shovel/%2F/{name}", {"value": {
            "src-uri": uris[source], "src-queue": name, "dest-uri": uris[destination], "dest-queue": f"{name}-out",
            "rate-limit": 4000, "reconnect-delay": 0}})
        for step in range(1, 7):
            until(lambda step=step: declare(receiver, f"{name}-out") > 1000 * step, "progress")
            move_on(cluster, moved)
        until(lambda: declare(receiver, f"{name}-out") >= count, "all messages")
        assert take(receiver, f"{name}-out") == numbers(0, count)
    entry.api("DELETE", f"parameters/shovel/%2F/{name}")
    assert not any("link failed" in node.log for node in cluster)


@pytest.mark.parametrize("action", ["move", "copy", "delete-messages"])
def test_an_action_on_transient_messages_continues_after_moves(cluster, action):
    entry = cluster.followers()[0]
    route = f"queues/%2F/{action}/{action}"
    body = {} if action == "delete-messages" else {"to": f"{action}-out"}
    with connect(entry) as conn:
        fill(conn, action, numbers(0, 30))
        declare(conn, f"{action}-out")
        first = entry.api("POST", route, body | {"count": 10})
        move_on(cluster)
        fill(conn, action, [b"later"])
        move_on(cluster)
        rest = entry.api("POST", route, body | {"after": first["next"]})
        assert (rest["skipped"], rest["next"]) == (0, None)
        assert take(conn, f"{action}-out") == (numbers(0, 30) if body else [])
        assert take(conn, action) == (numbers(0, 30) if action == "copy" else []) + [b"later"]


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_an_export_continues_after_a_move(cluster, role):
    entry = cluster.leader() if role == "leader" else cluster.followers()[0]
    queue = f"export-{role}"
    with connect(entry) as conn:
        fill(conn, queue, [body.ljust(100_000) for body in numbers(0, 400)])
        words = [entry.binary, "messages", "export", queue, "--count", "390", "--data-dir", entry.data]
        with subprocess.Popen(words, stdout=subprocess.PIPE) as command:
            lines = [command.stdout.readline()]
            move_on(cluster)
            lines += command.stdout.readlines()
        conn.call(1, "queue.delete", queue=queue, timeout=WAIT_SECONDS)
    assert command.returncode == 0
    assert [int(json.loads(line)["payload"]) for line in lines] == list(range(390))


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_get_that_waits_for_its_client_to_read_is_answered_once(cluster, role):
    entry = cluster.leader() if role == "leader" else cluster.followers()[0]
    queue = f"unread-{role}"
    with connect(entry) as conn, connect(entry) as observer:
        fill(conn, queue, [body.ljust(1_000_000) for body in numbers(0, 30)])
        fill(conn, f"{queue}-get", [b"one", b"two"])
        conn.channel(2)
        conn.send(1, "basic.consume", queue=queue)
        settled(lambda: declare(observer, queue))
        conn.send(2, "basic.get", queue=f"{queue}-get")
        move_on(cluster)
        conn.expect(1, "basic.consume-ok", timeout=WAIT_SECONDS)
        deliveries = [conn.expect(1, "basic.deliver", timeout=WAIT_SECONDS) for _ in range(30)]
        assert [(int(one.body), one.redelivered) for one in deliveries] == [(number, False) for number in range(30)]
        assert conn.expect(2, "basic.get-ok", timeout=WAIT_SECONDS).body == b"one"
        assert declare(conn, f"{queue}-get") == 1
        conn.call(1, "queue.delete", queue=queue, timeout=WAIT_SECONDS)
