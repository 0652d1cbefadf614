"""AMQP 0-9-1 and MQTT connections stay open when their leader moves, and on the other nodes when it is lost."""

import contextlib
import signal
import socket

import pytest

import management
import rawamqp
import rawmqtt
from cluster import Cluster
from support.failover import (
    PERSISTENT, STORED, WAIT, Scene, await_confirms, confirmed, delivered, numbered, place, ready,
)
from support.line_commands import running
from support.polling import until
from tls_fixtures import Pki

REPLY_TO = "amq.rabbitmq.reply-to"


@pytest.fixture(scope="module")
def pki(tmp_path_factory):
    return Pki(tmp_path_factory.mktemp("failover") / "tls")


@pytest.fixture(scope="module")
def shared(pki):
    # With the longest timeout, a busy machine causes no election that a test has not planned.
    settings = pki.settings | {"cluster_node_timeout_ms": 5000, "cluster_move_bytes_max": 4 << 20}
    with Cluster(3, [f"{key}={value}" for key, value in settings.items()]) as cluster:
        yield cluster


@pytest.fixture
def scene(shared, pki):
    scene = Scene(shared, pki)
    with scene.cleanup:
        yield scene
    shared.print_logs(25)


def test_a_move_keeps_queues_messages_and_deliveries_on_every_node(scene):
    conns = [scene.amqp(node) for node in scene.nodes]
    conns[0].call(1, "exchange.declare", exchange=scene.name, type="fanout")
    names = []
    for conn, options in zip(conns, ({"exclusive": True}, {"auto_delete": True}, {"durable": True}), strict=True):
        names.append(conn.call(1, "queue.declare", **options).queue)
        conn.call(1, "queue.bind", queue=names[-1], exchange=scene.name)
        conn.call(1, "basic.qos", prefetch_count=2)
        conn.call(1, "basic.consume", queue=names[-1], consumer_tag="c")
    for number, body in enumerate(numbered(8)):
        confirmed(conns[0], scene.name, "", body, delivery_mode=1 + number % 2)
    seen = [delivered(conn, 2) for conn in conns]
    for to in scene.entry, scene.third, scene.leader:
        scene.move(to)
        for conn, events in zip(conns, seen, strict=True):
            conn.send(1, "basic.ack", delivery_tag=events[-1].delivery_tag, multiple=True)
            events += delivered(conn, 2)
    for conn, name, events in zip(conns, names, seen, strict=True):
        assert [(one.delivery_tag, one.body, one.redelivered, one.consumer_tag) for one in events] == [
            (number + 1, body, False, "c") for number, body in enumerate(numbered(8))]
        assert ready(conn, name) == 0
    assert confirmed(conns[0], scene.name, "") == 9
    conns[1].send(1, "queue.declare", queue=names[0], passive=True)
    conns[1].expect_close(1, 405, timeout=WAIT)
    assert len(scene.entry.api("GET", "connections")) == 3


def test_a_cancelled_consumer_returns_everything_without_an_attempt_after_a_crash(scene):
    conn = scene.amqp(scene.entry)
    conn.call(1, "queue.declare", queue=scene.name, durable=True, arguments={"x-delivery-limit": 0}, timeout=WAIT)
    conn.publish(1, "", scene.name, b"kept", PERSISTENT)
    await_confirms(conn, 1)
    conn.call(1, "basic.consume", queue=scene.name, consumer_tag="c", timeout=WAIT)
    conn.expect(1, "basic.deliver", timeout=WAIT)
    scene.kill_leader()
    conn.expect(1, "basic.deliver", timeout=WAIT)
    conn.send(1, "basic.cancel", consumer_tag="c", nowait=True)
    conn.send(1, "basic.nack", delivery_tag=0, multiple=True, requeue=True)
    conn.close()
    assert ready(scene.amqp(scene.third), scene.name) == 1


def stalled_consume(scene, name, *words, **options):
    """`menzil consume` on a queue of 100 messages without a spare attempt. Its first line fills the pipe."""
    conn, entry = scene.amqp(scene.third), scene.entry
    conn.call(1, "queue.declare", queue=name, durable=True, arguments={"x-delivery-limit": 0}, timeout=WAIT, **options)
    for body in [b"x" * 200_000, *numbered(99)]:
        conn.publish(1, "", name, body, PERSISTENT)
    await_confirms(conn, 100)
    url = f"amqp://guest:guest@{entry.host}:{entry.port}"
    process = scene.cleanup.enter_context(running([entry.binary, "consume", "--url", url, "--queue", name, *words]))
    assert process.stdout.read(1) == b"x"
    return process


@pytest.mark.parametrize("auto_delete", [False, True])
def test_consume_returns_unwritten_messages_after_a_crash(scene, auto_delete):
    consumer, conn = stalled_consume(scene, scene.name, auto_delete=auto_delete), scene.amqp(scene.third)
    # A second consumer holds one message, and keeps an auto-delete queue.
    other = scene.amqp(scene.third)
    other.call(1, "basic.qos", prefetch_count=1, timeout=WAIT)
    other.call(1, "basic.consume", queue=scene.name, timeout=WAIT)
    scene.kill_leader()
    until(lambda: ready(conn, scene.name) == 0)
    consumer.send_signal(signal.SIGINT)
    assert consumer.wait(WAIT) == 0
    until(lambda: ready(conn, scene.name) == 99)


def test_a_crash_does_not_cancel_consume_on_a_queue_that_expires(scene):
    policy = {"pattern": f"^{scene.name}$", "definition": {"expires": 600_000}}
    scene.entry.api("PUT", f"policies/%2F/{scene.name}", policy)
    consumer, conn = stalled_consume(scene, scene.name), scene.amqp(scene.third)
    consumer.send_signal(signal.SIGSTOP)
    scene.kill_leader()
    until(lambda: conn.call(1, "queue.declare", queue=scene.name, passive=True, timeout=WAIT).consumer_count == 1)


def test_consume_with_a_count_fails_after_a_crash_but_not_after_a_move(scene):
    moved, crashed = (stalled_consume(scene, scene.name + end, "--count", "100") for end in "ab")
    scene.move(scene.third)
    assert moved.communicate(timeout=WAIT)[1] == b"" and moved.returncode == 0
    scene.kill_leader()
    assert b"acknowledgements" in crashed.communicate(timeout=WAIT)[1] and crashed.returncode == 1


def test_a_move_keeps_a_partial_message_a_transaction_and_a_reply_address(scene):
    for node, to in (scene.leader, scene.entry), (scene.third, scene.leader):
        conn, name = scene.amqp(node), f"{scene.name}-{node.port}"
        conn.call(1, "queue.declare", queue=name, durable=True)
        conn.call(1, "basic.consume", queue=REPLY_TO, no_ack=True)
        confirmed(conn, "", name, reply_to=REPLY_TO)
        address = conn.call(1, "basic.get", queue=name, no_ack=True).props["reply_to"]
        conn.call(conn.channel(2), "tx.select")
        conn.publish(2, "", name, b"in a transaction", PERSISTENT)
        frames = conn.publish_frames(1, "", name, b"x" * 200_000, PERSISTENT)
        conn.send_bytes(frames[:150_000])
        scene.move(to)
        conn.send_bytes(frames[150_000:])
        assert conn.expect(1, "basic.ack", timeout=WAIT).delivery_tag == 2
        conn.call(2, "tx.commit", timeout=WAIT)
        bodies = [conn.call(1, "basic.get", queue=name, no_ack=True).body for _ in range(2)]
        assert bodies == [b"x" * 200_000, b"in a transaction"]
        confirmed(scene.amqp(to), "", address, b"reply")
        assert delivered(conn, 1)[0].body == b"reply"


def test_a_move_keeps_mqtt_sessions_and_publishes_no_will(scene):
    clients = [scene.mqtt(node, will=(f"{scene.name}/will", b"will", 1, False)) for node in scene.nodes]
    for client in clients:
        client.subscribe((f"{scene.name}/#", 2))
    clients[0].ack(rawmqtt.PUBREC, clients[0].publish(f"{scene.name}/a", b"before", 2, packet_id=7, wait=False))
    scene.move(scene.entry)
    clients[0].send_ack(rawmqtt.PUBREL, 7)
    assert clients[0].ack(rawmqtt.PUBCOMP, 7).reason == 0
    for client in clients:
        assert client.payloads(1) == [b"before"]
    clients[1].publish(f"{scene.name}/a", b"after", 1)
    for client in clients:
        assert client.payloads(1) == [b"after"]
        client.silence()
    clients[0].abort()
    assert clients[2].payloads(1) == [b"will"]


def test_every_transport_survives_a_move_and_then_a_crash(scene):
    echoes = [scene.paho(node, listener) for node in (scene.leader, scene.third)
              for listener in ("mqtt", "mqtt-tls", "mqtt-ws", "mqtt-wss")]
    sock = socket.create_connection(place(scene.leader, "amqp-tls"), WAIT)
    secure = scene.pki.context(scene.pki.guest).wrap_socket(sock, server_hostname="localhost")
    conn = scene.amqp(scene.leader, sock=secure)
    name = conn.call(1, "queue.declare", exclusive=True).queue
    conn.call(1, "basic.consume", queue=name, no_ack=True)
    for step, change in enumerate((lambda: None, lambda: scene.move(scene.entry), scene.kill_leader)):
        change()
        scene.cluster.leader()
        for echo in echoes:
            echo(b"%d" % step * 70_000)
        assert confirmed(conn, "", name, b"%d" % step) == step + 1
        assert delivered(conn, 1)[0].body == b"%d" % step


def test_a_crash_keeps_amqp_connections_and_stores_each_publish_once(scene):
    name, (direct, publisher, consumer) = scene.name, [scene.amqp(node) for node in scene.nodes]
    publisher.call(1, "exchange.declare", exchange=name, type="fanout")
    for suffix in "stored", "held":
        publisher.call(1, "queue.declare", queue=f"{name}-{suffix}", durable=True)
    publisher.call(1, "queue.bind", queue=f"{name}-stored", exchange=name)
    exclusive = consumer.call(1, "queue.declare", exclusive=True).queue
    consumer.call(1, "queue.bind", queue=exclusive, exchange=name)
    for body in numbered(3):
        confirmed(direct, "", f"{name}-held", body, **PERSISTENT)
    confirmed(direct, "", exclusive, b"transient")
    consumer.call(1, "basic.qos", prefetch_count=2)
    consumer.call(1, "basic.consume", queue=f"{name}-held", consumer_tag="c")
    assert [one.body for one in delivered(consumer, 2)] == numbered(2)
    consumer.call(consumer.channel(2), "basic.consume", queue=REPLY_TO, no_ack=True)
    consumer.publish(2, "", f"{name}-stored", b"", {"reply_to": REPLY_TO})
    until(lambda: ready(direct, f"{name}-stored"))
    address = direct.call(1, "basic.get", queue=f"{name}-stored", no_ack=True).props["reply_to"]

    plain, bodies = publisher.channel(2), numbered(3000)
    publisher.call(1, "queue.declare", queue=f"{name}-plain", durable=True)
    frames = b"".join(publisher.publish_frames(1, name, "", body, PERSISTENT)
                      + publisher.publish_frames(plain, "", f"{name}-plain", body, PERSISTENT) for body in bodies)
    publisher.send_bytes(frames[:len(frames) // 2], timeout=WAIT)
    scene.kill_leader()
    publisher.send_bytes(frames[len(frames) // 2:], timeout=WAIT)
    await_confirms(publisher, len(bodies))
    publisher.call(plain, "basic.qos", timeout=WAIT)
    for suffix in "stored", "plain":
        assert ready(publisher, f"{name}-{suffix}") == len(bodies)
        publisher.call(1, "basic.consume", queue=f"{name}-{suffix}", no_ack=True)
        assert [one.body for one in delivered(publisher, len(bodies))] == bodies

    again = delivered(consumer, 2)
    assert [(one.delivery_tag, one.body, one.redelivered, one.consumer_tag) for one in again] == [
        (3, b"0", True, "c"), (4, b"1", True, "c")]
    consumer.send(1, "basic.ack", delivery_tag=2, multiple=True)
    assert ready(consumer, f"{name}-held") == 1
    consumer.send(1, "basic.ack", delivery_tag=3)
    assert delivered(consumer, 1)[0].body == b"2"
    assert ready(consumer, exclusive) >= frames[len(frames) // 2:].count(b"%s-plain" % name.encode()) - 1
    confirmed(publisher, "", address, b"reply")
    assert delivered(consumer, 1, channel=2)[0].body == b"reply"
    leader = scene.cluster.leader()
    metrics = management.Api(*leader.address("metrics")).request("GET", "/metrics").body.decode()
    assert "transient" in leader.log and "transient_loss" in metrics


def test_a_crash_keeps_mqtt_connections_and_publishes_only_the_dead_nodes_wills(scene):
    def connect(node, client_id, **options):
        will = (f"{scene.name}/will", client_id.encode(), 1, False)
        return scene.mqtt(node, f"{scene.name}-{client_id}", will=will, **options)

    connect(scene.leader, "direct")
    publisher, stored, clean = (connect(scene.entry, "publisher"), connect(scene.third, "stored", **STORED),
                                connect(scene.third, "clean"))
    stored.subscribe((f"{scene.name}/#", 2))
    clean.subscribe((f"{scene.name}/last", 1))
    publisher.publish(f"{scene.name}/a", b"in flight", 1)
    held = stored.message()
    publisher.ack(rawmqtt.PUBREC, publisher.publish(f"{scene.name}/a", b"two", 2, packet_id=999, wait=False))
    assert stored.payloads(1) == [b"two"]
    ids = [publisher.publish(f"{scene.name}/a", body, 1, wait=False) for body in numbered(10)]
    scene.kill_leader()
    ids += [publisher.publish(f"{scene.name}/a", body, 1, wait=False) for body in numbered(10, 10)]
    assert [publisher.ack(rawmqtt.PUBACK, one).reason for one in ids] == [0] * 20
    publisher.send_ack(rawmqtt.PUBREL, 999)
    assert publisher.ack(rawmqtt.PUBCOMP, 999).reason == 0
    stored.send_ack(rawmqtt.PUBACK, held.packet_id)
    payloads = stored.payloads(21)
    payloads.remove(b"direct")
    assert payloads == numbered(20)
    publisher.publish(f"{scene.name}/last", b"last", 1)
    assert clean.payloads(1) == stored.payloads(1) == [b"last"]
    stored.silence()


def test_a_user_who_lost_access_is_not_resumed(scene):
    scene.leader.api().put(f"users/{scene.name}", {"password": "secret", "tags": ""})
    scene.leader.api().put(f"permissions/%2F/{scene.name}", {"configure": ".*", "write": ".*", "read": ".*"})
    until(lambda: scene.entry.api("GET", f"users/{scene.name}/permissions"))
    conn = scene.amqp(scene.entry, user=scene.name, password="secret")
    conn.call(1, "queue.declare", queue=scene.name, durable=True)
    conn.call(1, "basic.consume", queue=scene.name)
    scene.move(scene.third)
    scene.kill_leader()
    scene.cluster.leader(None)
    assert confirmed(conn, "", "nowhere") == 1
    scene.entry.api().put(f"permissions/%2F/{scene.name}", {"configure": ".*", "write": ".*", "read": "^$"})
    conn.expect(1, "basic.cancel", "channel.close", timeout=WAIT)
    scene.entry.api("DELETE", f"users/{scene.name}")
    conn.expect_connection_close(320, "is deleted", timeout=WAIT)


def test_a_rolling_restart_closes_each_client_only_with_its_own_node(scene):
    conns = {node: scene.amqp(node) for node in scene.nodes}
    clients = {node: scene.mqtt(node) for node in scene.nodes}
    for _ in range(2):
        node = scene.cluster.leader()
        node.process.terminate()
        if node in conns:
            conns[node].expect_connection_close(320, "shutdown", timeout=WAIT)
            conns.pop(node).abort()
            assert clients.pop(node).closed() is not None
        node.stop()
        node.start()
        scene.cluster.wait_until_replicated()
        for other, conn in conns.items():
            confirmed(conn, "", "nowhere")
            clients[other].silence()
    assert conns


def test_without_a_leader_a_flood_is_blocked_and_connections_close_in_the_end():
    with Cluster(3, ["cluster_leader_wait_seconds=3"]) as cluster:
        scene = Scene(cluster)
        with scene.cleanup:
            conn, client = scene.amqp(scene.entry, heartbeat=1), scene.mqtt(scene.entry)
            scene.third.kill()
            scene.leader.kill()
            assert client.ping()
            with contextlib.suppress(rawamqp.Timeout, rawamqp.Closed):
                for _ in range(500):
                    conn.send_bytes(conn.publish_frames(1, "", "nowhere", b"x" * (1 << 20)), timeout=0.5)
                pytest.fail("the node read 500 MiB without a leader")
            conn.expect(0, "connection.blocked", timeout=WAIT)
            conn.expect_connection_close(320, "has lost its leader", timeout=WAIT)
            assert client.closed() == 0x8B
