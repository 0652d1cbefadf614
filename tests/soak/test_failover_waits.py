"""Clients that leave, stall or are closed while their leader changes."""

import contextlib
import random
import re
import time

import pytest

import management
import rawamqp
from cluster import Cluster
from support.failover import (
    PERSISTENT, WAIT, Scene, SharedKeyIssuer, await_confirms, configured_cluster, confirmed, delivered, numbered, ready,
)
from support.polling import until


@contextlib.contextmanager
def scene_with(*settings):
    with Cluster(3, ["cluster_node_timeout_ms=2000", *settings]) as cluster:
        scene = Scene(cluster)
        with scene.cleanup:
            yield scene
        cluster.print_logs()


@pytest.fixture
def scene():
    with scene_with() as scene:
        yield scene


def metric(node, name):
    text = management.Api(*node.address("metrics")).request("GET", "/metrics").body.decode()
    return float(re.search(rf"^menzil_cluster_{name}\S* (\S+)", text, re.MULTILINE)[1])


def lose_the_quorum(scene, clients):
    scene.third.kill()
    scene.leader.kill()
    until(lambda: metric(scene.entry, "connections_waiting") == clients)


def test_the_last_input_of_clients_that_leave_during_a_wait_arrives(scene):
    def connect(will, **options):
        return scene.mqtt(scene.entry, will=(f"{scene.name}/will", will, 1, False), **options)

    watcher, conn = scene.mqtt(scene.entry), scene.amqp(scene.entry)
    watcher.subscribe((f"{scene.name}/#", 1))
    conn.call(1, "queue.declare", queue=scene.name, durable=True)
    orderly, aborted, silent = connect(b"orderly"), connect(b"aborted"), connect(b"silent", keep_alive=2)
    lose_the_quorum(scene, 5)
    orderly.publish(f"{scene.name}/a", b"last", 1, wait=False)
    orderly.send(0xE0)
    for body in numbered(100):
        conn.publish(1, "", scene.name, body, PERSISTENT)
    for client in orderly, aborted, conn:
        client.abort()
    assert silent.closed() is None
    assert watcher.ping()
    scene.third.start()
    assert sorted(watcher.payloads(3)) == [b"aborted", b"last", b"silent"]
    other = scene.amqp(scene.entry)
    until(lambda: ready(other, scene.name) == 100)
    watcher.silence()
    assert metric(scene.entry, "connections_waiting") == 0


def test_a_client_that_is_closed_or_gone_during_a_wait_gets_no_messages(scene):
    name = scene.name
    scene.leader.api().put(f"users/{name}", {"password": "secret", "tags": ""})
    scene.leader.api().put(f"permissions/%2F/{name}", {"configure": ".*", "write": ".*", "read": ".*"})
    until(lambda: scene.entry.api("GET", f"users/{name}/permissions"))
    closed = scene.amqp(scene.entry, user=name, password="secret")
    gone, publisher = scene.amqp(scene.entry), scene.amqp(scene.entry)
    gone.call(1, "queue.declare", queue=name, durable=True)
    gone.call(1, "basic.consume", queue=name, no_ack=True)
    lose_the_quorum(scene, 3)
    scene.entry.api("DELETE", f"connections/username/{name}")
    closed.expect_connection_close(320, "Closed via management", timeout=WAIT)
    gone.abort()
    for body in numbered(50):
        publisher.publish(1, "", name, body, PERSISTENT)
    scene.third.start()
    await_confirms(publisher, 50)
    assert ready(publisher, name) == 50


def test_a_token_that_expires_during_a_wait_publishes_nothing(tmp_path):
    issuer = SharedKeyIssuer(tmp_path)
    with configured_cluster(tmp_path, issuer.settings()) as cluster, (scene := Scene(cluster)).cleanup:
        expiry = int(time.time()) + 12
        expiring, other = scene.amqp(scene.entry, password=issuer.token(exp=expiry)), scene.amqp(scene.entry)
        other.call(1, "queue.declare", queue=scene.name, durable=True)
        lose_the_quorum(scene, 2)
        until(lambda: time.time() > expiry + 1)
        for conn in expiring, other:
            conn.publish(1, "", scene.name, b"", PERSISTENT)
        scene.third.start()
        expiring.expect_connection_close(320, "credential expired", timeout=WAIT)
        await_confirms(other, 1)
        assert ready(other, scene.name) == 1


def test_consumers_that_do_not_read_move_with_their_unsent_output(scene):
    conns, clients = [scene.amqp(node) for node in scene.nodes], [scene.mqtt(node) for node in scene.nodes]
    publisher, device = scene.amqp(scene.entry), scene.mqtt(scene.third)
    publisher.call(1, "exchange.declare", exchange=scene.name, type="fanout")
    for conn, client in zip(conns, clients, strict=True):
        client.subscribe((scene.name, 1))
        conn.call(1, "queue.declare", exclusive=True)
        conn.call(1, "queue.bind", exchange=scene.name)
        conn.call(1, "basic.consume", no_ack=True)
    bodies = [b"%06d" % number * 10_000 for number in range(200)]
    for body in bodies:
        confirmed(publisher, scene.name, "", body)
        device.publish(scene.name, body, 1)
    for to in scene.entry, scene.third, scene.leader:
        scene.move(to)
    for conn, client in zip(conns, clients, strict=True):
        assert [(one.body, one.redelivered) for one in delivered(conn, 200)] == [(body, False) for body in bodies]
        assert client.payloads(200) == bodies


def test_a_crash_in_the_middle_of_a_large_message_stores_it_whole(scene):
    conn, body = scene.amqp(scene.entry), random.randbytes(12 << 20)
    conn.call(1, "queue.declare", queue=scene.name, durable=True)
    frames = conn.publish_frames(1, "", scene.name, body, PERSISTENT)
    conn.send_bytes(frames[:9 << 20], timeout=WAIT)
    scene.kill_leader()
    conn.send_bytes(frames[9 << 20:], timeout=WAIT)
    conn.expect(1, "basic.ack", timeout=WAIT)
    assert conn.call(1, "basic.get", queue=scene.name, no_ack=True, timeout=WAIT).body == body
    until(lambda: metric(scene.entry, "relay_bytes") == 0)


def test_the_relays_of_a_node_share_one_limit():
    limits = "assembling_bytes_per_node=8MiB", "assembling_bytes_per_connection=4MiB", "message_bytes_max=2MiB"
    with scene_with(*limits) as scene:
        conns = [scene.amqp(scene.entry) for _ in range(20)]
        lose_the_quorum(scene, 20)
        for conn in conns:
            with pytest.raises(rawamqp.Timeout):
                conn.send_bytes(conn.publish_frames(1, "", "nowhere", b"x" * 50_000) * 400, timeout=0.3)
        assert 1 << 20 < metric(scene.entry, "relay_bytes") < 8 << 20
        scene.entry.process.terminate()
        for conn in conns:
            conn.expect(0, "connection.blocked", timeout=WAIT)
            conn.expect_connection_close(320, "shutdown", timeout=WAIT)
