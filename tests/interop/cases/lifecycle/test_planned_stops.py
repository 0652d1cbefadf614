"""A planned stop destroys nothing that a kill keeps, and a failover shows each queue its own messages."""

import contextlib
import itertools
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import install
import rawamqp
import rawmqtt
from cluster import Cluster, Node
from conftest import declare, get_all, put
from support.cluster_traffic import add_vhost
from support.polling import until
from support.stops import CLOSING, PERSISTENT, WAIT, amqp, begin_drain, begin_stop, binary  # noqa: F401

LARGE = 1_100_000  # Stored in two chunks.
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def three():
    with Cluster(3) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def closing():
    with Cluster(3, CLOSING) as cluster:
        yield cluster


@pytest.fixture
def cluster(request):
    three = request.getfixturevalue(getattr(request, "param", "three"))
    for node in three:
        if node.alive():
            node.api("DELETE", "maintenance")
        else:
            node.start()
    three.wait_until_replicated()
    yield three
    three.print_logs(25)


@pytest.fixture
def single():
    with contextlib.closing(Node(binary())) as node:
        node.start()
        yield node


class Holdings:
    """A client with a delivery that may not fail, an auto-delete queue, and a will of QoS 0."""

    def __init__(self, conn, node):
        self.limited, self.auto, self.wills = (f"{what}-{next(NUMBERS)}" for what in ("limited", "auto", "wills"))
        self.conn = conn
        declare(conn, 1, self.limited, arguments={"x-queue-type": "quorum", "x-delivery-limit": 0})
        declare(conn, 1, self.auto, auto_delete=True)
        declare(conn, 1, self.wills)
        conn.call(1, "queue.bind", queue=self.wills, exchange="amq.topic", routing_key=self.wills)
        for queue in (self.limited, self.auto):
            put(conn, queue, b"kept", props=PERSISTENT)
            conn.call(1, "basic.consume", queue=queue)
            conn.expect(1, "basic.deliver", timeout=WAIT)
        self.device = rawmqtt.Client.connect(*node.address("mqtt"), self.wills, will=(self.wills, b"will", 0, False))

    def answer_close(self):
        self.conn.expect_connection_close(320, timeout=WAIT)
        self.conn.abort()

    def assert_kept(self, conn):
        for queue, body in ((self.limited, b"kept"), (self.auto, b"kept"), (self.wills, b"will")):
            assert until(lambda queue=queue: get_all(conn, 1, queue), f"the message of {queue}") == [body]
        self.device.abort()


@pytest.mark.parametrize("begin", [begin_drain, begin_stop])
def test_a_single_node_keeps_what_its_clients_held(single, amqp, begin):
    holdings = Holdings(amqp(single), single)
    begin(single)
    holdings.answer_close()
    single.stop()
    single.start()
    holdings.assert_kept(amqp(single))


@pytest.mark.parametrize(("cluster", "role"), [("closing", "leader"), ("three", "entry")], indirect=["cluster"])
@pytest.mark.parametrize("begin", [begin_drain, begin_stop])
def test_a_cluster_keeps_what_the_clients_of_another_node_held(cluster, amqp, begin, role):
    leader, (entry, third) = cluster.leader(), cluster.followers()
    holdings = Holdings(amqp(entry), entry)
    node = leader if role == "leader" else entry
    begin(node)
    holdings.answer_close()
    if begin is begin_stop:
        node.process.wait(WAIT)
    until(lambda: cluster.leader() is not node, "another leader")
    holdings.assert_kept(amqp(third))


def test_a_client_that_leaves_by_itself_still_fails_its_deliveries(cluster, amqp):
    entry, third = cluster.followers()
    holdings = Holdings(amqp(entry), entry)
    holdings.conn.abort()
    holdings.device.abort()
    until(lambda: third.api().request("GET", f"queues/%2F/{holdings.auto}").status == 404, "the deletion")
    assert get_all(amqp(third), 1, holdings.limited) == []


def test_only_the_drained_node_refuses_during_the_grace_period(cluster, amqp):
    leader, entry = cluster.leader(), cluster.followers()[0]
    leader.api("PUT", "maintenance", {"close_connections": False})
    with pytest.raises(rawamqp.ConnectionClosed, match="maintenance"):
        amqp(leader)
    conn = amqp(entry)
    declare(conn, 1, "grace")
    put(conn, "grace", b"amqp", props=PERSISTENT)
    rawmqtt.Client.connect(*entry.address("mqtt"), "grace").disconnect()
    entry.api("POST", "exchanges/%2F/amq.default/publish",
              {"routing_key": "grace", "payload": "http", "payload_encoding": "string", "properties": {}})
    assert get_all(conn, 1, "grace") == [b"amqp", b"http"]


def redelivered_count(conn, queue, total):
    conn.call(1, "basic.consume", queue=queue, no_ack=True)
    return sum(conn.expect(1, "basic.deliver", timeout=WAIT).redelivered for _ in range(total))


@pytest.mark.parametrize(("end", "taken"), [(Node.kill, 1), (begin_drain, 20)])
def test_only_what_may_have_been_delivered_is_flagged(cluster, amqp, end, taken):
    leader, queue = cluster.leader(), f"flags-{taken}"
    conn = amqp(leader)
    declare(conn, 1, queue)
    put(conn, queue, *[b"m"] * 300, props=PERSISTENT)
    for _ in range(taken):
        conn.call(1, "basic.get", queue=queue)
    end(leader)
    until(lambda: cluster.leader() is not leader, "another leader")
    assert redelivered_count(amqp(cluster.leader()), queue, 300) == taken


def test_a_rebalance_flags_only_what_was_delivered(amqp):
    with Cluster(3, CLOSING) as cluster:
        first, vhosts = cluster.leader(), ["a", "b", "c"]
        for vhost in vhosts:
            add_vhost(first, vhost)
        cluster.wait_until_replicated()
        others = [node for node in cluster if node is not first]
        for node in others:
            node.ctl("drain", "--force")
        until(lambda: all(cluster.leader(vhost) is first for vhost in vhosts), "one leader of all")
        for node in others:
            node.ctl("revive")
        for vhost in vhosts:
            conn = amqp(first, vhost=vhost)
            declare(conn, 1, "q")
            put(conn, "q", *[b"m"] * 300, props=PERSISTENT)
            for _ in range(20):
                conn.call(1, "basic.get", queue="q")
        moved = until(lambda: first.ctl("rebalance") and [one for one in vhosts if cluster.leader(one) is not first],
                      "a move")
        for vhost in moved:
            assert redelivered_count(amqp(cluster.leader(vhost), vhost=vhost), "q", 300) == 20


def test_a_crash_deletes_an_auto_delete_exchange_that_lost_its_last_binding(single, amqp):
    conn = amqp(single)
    declare(conn, 1, "exclusive", durable=False, exclusive=True)
    declare(conn, 1, "durable")
    bound = {"lost": ["exclusive"], "both": ["exclusive", "durable"], "never": []}
    for exchange, queues in bound.items():
        conn.call(1, "exchange.declare", exchange=exchange, type="fanout", durable=True, auto_delete=True)
        for queue in queues:
            conn.call(1, "queue.bind", queue=queue, exchange=exchange)
    for end in (single.kill, single.stop):
        end()
        single.start()
        assert {one["name"] for one in single.api("GET", "exchanges")} & set(bound) == {"both", "never"}


def change_leader(cluster):
    leader = cluster.leader()
    # A drain is refused until the node has heard that the others are in service again.
    drain = [leader.binary, "ctl", "--data-dir", leader.data, "drain"]
    until(lambda: subprocess.run(drain, capture_output=True, check=False).returncode == 0, "the drain")
    leader.ctl("revive")
    cluster.wait_until_replicated()


def test_peek_and_retained_payloads_show_their_own_messages_after_failovers(cluster, amqp):
    change_leader(cluster)
    for turn in range(2):
        leader, queue = cluster.leader(), f"own-{turn}"
        conn = amqp(leader)
        for name in (queue, "secret"):
            declare(conn, 1, name, arguments={"x-queue-mode": "lazy"})
        for number in range(2):
            put(conn, "secret", b"secret".ljust(LARGE), props=PERSISTENT)
            put(conn, queue, (b"own %d" % number).ljust(LARGE), props=PERSISTENT)
        device = rawmqtt.Client.connect(*leader.address("mqtt"))
        device.publish("large", (b"turn%d" % turn).ljust(LARGE), 1, retain=True)
        device.disconnect()
        change_leader(cluster)
        leader = cluster.leader()
        shown = leader.api("GET", f"queues/%2F/{queue}/messages", truncate=5, count=9)
        assert [(one["routing_key"], one["payload"]) for one in shown] == [(queue, f"own {n}") for n in range(2)]
        assert f"turn{turn}" in str(leader.api("GET", "mqtt/retained/%2F", truncate=5))


def test_delayed_messages_are_listed_with_their_own_keys(cluster, amqp):
    change_leader(cluster)
    conn = amqp(cluster.leader())
    conn.call(1, "exchange.declare", exchange="later", type="fanout", durable=True, arguments={"x-delayed": True})
    keys, props = [f"k{number}" for number in range(30)], PERSISTENT | {"headers": {"x-delay": 3_600_000}}
    conn.send_bytes(b"".join(conn.publish_frames(1, "later", key, b"", props) for key in keys))
    conn.call(1, "exchange.declare", exchange="later", passive=True)
    listed = cluster.leader().api("GET", "delays/%2F", exchange="later")["delays"]
    assert [one["routing_key"] for one in listed] == keys


@contextlib.contextmanager
def process_one(*words, prepare="true"):
    """The server as process 1 of its own namespaces. Yields `unshare` and the server's process id."""
    unshare = ["unshare", "--pid", "--mount", "--net", "--mount-proc", "--kill-child"]
    install.debian(("ip", "iproute2"), ("unshare", "util-linux"))
    if subprocess.run([*unshare, "true"], capture_output=True).returncode:
        pytest.skip("needs namespaces")
    script = f'ip link set lo up; {prepare}; exec "$@"'
    command = [*unshare, "sh", "-ec", script, "sh", binary(), "server", *map(str, words)]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as parent:
        try:
            children = Path(f"/proc/{parent.pid}/task/{parent.pid}/children")
            yield parent, int(until(children.read_text, "the server's process"))
        finally:
            parent.kill()


def hang_reader(fifo):
    """Waits until the FIFO has a reader. That waits for input while the returned file is open."""
    def writer():
        with contextlib.suppress(OSError):
            return os.fdopen(os.open(fifo, os.O_WRONLY | os.O_NONBLOCK), "wb")
    return until(writer, f"a reader of {fifo}")


def test_process_one_exits_on_sigterm_before_it_is_ready(tmp_path):
    os.mkfifo(secret := tmp_path / "secret")
    words = ["--cluster", "127.0.0.1:25672", "--set", "cluster_peers=127.0.0.1:25672",
             "--set", f"cluster_secret_file={secret}"]
    with process_one("--data-dir", tmp_path / "data", *words) as (parent, server), hang_reader(secret):
        os.kill(server, signal.SIGTERM)
        assert parent.wait(30) == 0


SILENT_NAME_SERVER = """
import pathlib, socket, sys
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("127.0.0.1", 53))
while server.recv(512):
    pathlib.Path(sys.argv[1]).touch()
"""


def test_the_exit_does_not_wait_for_a_name_lookup(tmp_path):
    (resolver := tmp_path / "resolv.conf").write_text("nameserver 127.0.0.1\noptions timeout:30 attempts:5\n")
    (script := tmp_path / "name_server.py").write_text(SILENT_NAME_SERVER)
    asked = tmp_path / "asked"
    words = ["--cluster", "127.0.0.1:25672", "--set", "cluster_peers=127.0.0.1:25672,peer.example:25672",
             "--set", f"cluster_secret={'s' * 40}"]
    prepare = f"mount --bind {resolver} /etc/resolv.conf; ({sys.executable} {script} {asked} &)"
    with process_one("--data-dir", tmp_path / "data", *words, prepare=prepare) as (parent, server):
        until(asked.exists, "a name lookup")
        os.kill(server, signal.SIGTERM)
        assert parent.wait(30) == 0
