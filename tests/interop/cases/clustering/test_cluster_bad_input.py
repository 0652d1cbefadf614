"""Nodes and bytes that a cluster must refuse. The tests share one cluster, with a publisher that keeps running."""

import base64
import contextlib
import hashlib
import json
import random
import shutil
import socket
import ssl
import struct
import threading

import pytest

import rawamqp
from cluster import WAIT_SECONDS, Cluster
from conftest import declare, settled_publish
from support.node_starts import refused

SMALL = ["segment_bytes=1048576"]
FUTURE = {"release": "9.0.0", "protocol_min": 8, "protocol_max": 9}


class Publisher(threading.Thread):
    """Reconnects, because a busy machine can cause an election at any time."""

    def __init__(self, cluster):
        super().__init__(daemon=True)
        self.cluster, self.confirms, self.nacks, self.stopping = cluster, 0, 0, threading.Event()

    def run(self):
        while not self.stopping.wait(0.01):
            with contextlib.suppress(OSError, rawamqp.Closed, rawamqp.ConnectionClosed, rawamqp.Timeout):
                self.publish(rawamqp.Conn.open(self.cluster.leader().target()))

    def publish(self, conn):
        with conn.sock:
            channel = conn.channel()
            declare(conn, channel, "orders")
            conn.call(channel, "confirm.select")
            while not self.stopping.wait(0.01):
                verdict = settled_publish(conn, channel, "", "orders", b"x", {"delivery_mode": 2})
                self.confirms += verdict.name == "basic.ack"
                self.nacks += verdict.name == "basic.nack"

    def progresses(self, until):
        before = self.confirms
        until(lambda: self.confirms > before + 1, "confirms", limit=WAIT_SECONDS, pause=0.01)


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3, SMALL) as formed:
        yield formed


@pytest.fixture(scope="module")
def publisher(cluster):
    running = Publisher(cluster)
    running.start()
    yield running
    running.stopping.set()
    running.join()


@pytest.fixture(autouse=True)
def undisturbed(cluster, publisher, until):
    """Afterwards the members still run and confirm, and no refused node is among them."""
    publisher.progresses(until)
    yield
    cluster.print_logs()
    assert all(node.running for node in cluster.nodes[:3])
    publisher.progresses(until)
    assert publisher.nacks == 0
    assert sorted(member_names(cluster[0])) == sorted(node.name for node in cluster if node.name)
    assert not any("menzil1_" in node.log for node in cluster)


def member_names(node):
    return [member["name"] for member in node.status()["nodes"]]


def refused_join(node, token, *flags):
    error = refused(node, "--cluster", node.cluster_address, "--join", token, *flags)
    assert token not in error
    return error


def token_parts(token):
    """The CA's fingerprint, the secret and the address."""
    text = token.removeprefix("menzil1_")
    raw = base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))
    return raw[4:36], raw[36:68], raw[68:]


def token_of(*parts):
    body = b"".join(parts)
    return "menzil1_" + base64.urlsafe_b64encode(hashlib.sha256(body).digest()[:4] + body).decode().rstrip("=")


def cluster_port(node):
    host, port = node.cluster_address.split(":")
    return socket.create_connection((host, int(port)), WAIT_SECONDS)


def tls_to(node, certificate=None):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if certificate:
        context.load_cert_chain(certificate)
    return context.wrap_socket(cluster_port(node))


def credentials(node):
    return json.loads((node.data / "cluster" / "credentials.json").read_text())


def certificate_of(node):
    stored, path = credentials(node), node.folder / "certificate.pem"
    path.write_text(stored["certificate"] + stored["key"])
    return path


def send_json(stream, value):
    body = json.dumps(value).encode()
    stream.sendall(struct.pack(">I", len(body)) + body)


def read_json(reader):
    return json.loads(reader.read(*struct.unpack(">I", reader.read(4))))


def wait_until_closed(sock):
    with sock, contextlib.suppress(ConnectionError, ssl.SSLError):
        while sock.recv(4096):
            pass


def test_wrong_tokens_are_refused_and_the_directory_stays_usable(cluster):
    node, token = cluster.new_node(), cluster[1].token()
    fingerprint, secret, address = token_parts(token)
    assert "incomplete or mistyped" in refused_join(node, token[:-5])
    assert "not valid or has expired" in refused_join(node, token_of(fingerprint, bytes(32), address))
    assert "another cluster" in refused_join(node, token_of(bytes(32), secret, address))
    node.start()
    node.stop()
    assert "has the data of a single node" in refused_join(node, token)


def test_a_node_with_a_taken_port_or_name_is_not_admitted(cluster):
    node, token = cluster.new_node(), cluster[0].token()
    assert "already has the name" in refused_join(node, token, "--set", f"node_name={cluster[1].name}")
    node.cluster_address = cluster[1].cluster_address
    assert "cannot listen on the cluster address" in refused_join(node, token)


def test_a_member_of_another_cluster_is_refused(cluster, until):
    with Cluster(0) as other:
        stranger = other.new_node()
        stranger.run("cluster", "init", "--data-dir", stranger.data, "--cluster", stranger.cluster_address)
        with pytest.raises((ssl.SSLError, ConnectionError)), tls_to(cluster[0], certificate_of(stranger)) as stream:
            stream.recv(1)
        stranger.start("--join", cluster[0].token())
        until(lambda: "the join token is ignored" in stranger.log, "the warning about the token")
    until(lambda: "it has a certificate of another cluster" in cluster[0].log, "the reason in the log")


def test_an_incompatible_version_can_neither_join_nor_return(cluster, until):
    """The test plays the future release, since the binary under test has only its own version."""
    member, upgraded = cluster[0], cluster[1]
    with tls_to(member) as stream, stream.makefile("rb") as reader:
        stream.sendall(b"\1" + token_parts(member.token())[1])
        assert read_json(reader) == {"Ok": None}
        address = cluster.new_node().cluster_address
        send_json(stream, {"seed": [7] * 32, "name": "future", "address": address, "version": FUTURE})
        assert read_json(reader)["Refused"]["Incompatible"]["node"] == FUTURE
    with tls_to(member, certificate_of(upgraded)) as stream, stream.makefile("rb") as reader:
        hello = {"peer": credentials(upgraded)["peer"], "version": FUTURE, "boot": {"id": 1, "starts": 99},
                 "uptime_ms": 0}
        send_json(stream, [hello, {"Lane": "Control"}])
        assert read_json(reader)["Refused"]["refusal"]["Incompatible"]["node"] == FUTURE
    until(lambda: member.log.count("version 9.0.0 (cluster protocol 8 to 9) is incompatible") >= 2, "both reasons")


def test_a_copied_data_directory_is_refused(cluster):
    original, copy = cluster[2], cluster.new_node()
    original.stop()
    shutil.copytree(original.data, copy.data, ignore=shutil.ignore_patterns("*.sock"))
    original.start()
    cluster.wait_until_replicated()
    assert "a copy of a member's data directory" in refused(copy)
    assert "a copy of its directory" in refused(copy, "--cluster", copy.cluster_address)

    # On another host, the copy could bind its address.
    moved = credentials(copy)
    moved["peer"]["address"] = copy.cluster_address
    (copy.data / "cluster" / "credentials.json").write_text(json.dumps(moved))
    error = refused(copy)
    assert "the cluster has refused this node" in error and " copy" in error
    assert "refused-as-copy" in refused(copy)


def test_garbage_and_idle_connections_do_not_stop_replication(cluster, publisher, until):
    noise = random.Random(21)
    for node in cluster.nodes[:3]:
        for garbage in b"GET / HTTP/1.1\r\n\r\n", b"\x16\3\1\xff\xff" + bytes(70_000), noise.randbytes(1 << 20):
            for connect in cluster_port, tls_to:
                sock = connect(node)
                with contextlib.suppress(ConnectionError, ssl.SSLError):
                    sock.sendall(garbage.ljust(33))
                wait_until_closed(sock)
    leader = cluster.leader()
    with contextlib.ExitStack() as stack:
        idle = [stack.enter_context(cluster_port(leader)) for _ in range(700)]
        publisher.progresses(until)
        wait_until_closed(idle[0])
        # A follower needs a new connection to the catalog's leader for this.
        assert cluster.followers(None)[0].token()
    assert leader.log.count("refused a connection to the cluster port") < 100


def test_a_token_admits_one_node(cluster):
    node, token = cluster.new_node(), cluster[0].token()
    node.join(token)
    assert node.token().startswith("menzil1_")
    assert "already used" in refused_join(cluster.new_node(), token)


def test_a_removed_node_that_returns_is_refused(cluster, until):
    node = cluster.join()
    node.stop()
    name, node.name = node.name, ""
    cluster[0].ctl("forget_cluster_node", name)
    until(lambda: not any(name in member_names(member) for member in cluster.running()), "the removal",
          limit=WAIT_SECONDS)
    assert "the node was removed from the cluster" in refused(node)
