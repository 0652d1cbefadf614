"""A leader that loses its majority for a short time, and is elected again, keeps its clients and messages."""

import select
import time

import pytest

from cluster import Cluster
from support.cluster_traffic import metric
from support.failover import PERSISTENT, WAIT, Scene, await_confirms, confirmed, delivered, numbered, ready
from support.polling import until


@pytest.fixture
def scene():
    with Cluster(3, ["cluster_node_timeout_ms=2000"]) as cluster:
        scene = Scene(cluster)
        with scene.cleanup:
            yield scene
        cluster.print_logs()


def pause_majority(scene, *followers):
    def suspensions():
        return scene.leader.log.count("lost the majority of a virtual host")

    before = suspensions()
    for node in followers:
        node.pause()
    until(lambda: suspensions() > before, "the leader to miss its majority")


def with_transient_message(scene, node):
    conn = scene.amqp(node)
    name = conn.call(1, "queue.declare", exclusive=True, timeout=WAIT).queue
    confirmed(conn, "", name, b"transient")
    return conn, name


@pytest.mark.parametrize("further_seconds", [0, 2.5])
def test_clients_and_transient_messages_survive_a_pause_of_both_followers(scene, further_seconds):
    owners = [with_transient_message(scene, node) for node in scene.nodes]
    watcher, device = scene.mqtt(scene.leader), scene.mqtt(scene.leader, will=("state", b"gone", 1, False))
    watcher.subscribe(("state", 0))
    pause_majority(scene, scene.entry, scene.third)
    time.sleep(further_seconds)
    scene.entry.resume()
    scene.third.resume()

    assert [ready(conn, name) for conn, name in owners] == [1, 1, 1]
    device.publish("state", b"present", 1)
    assert watcher.payloads(1) == [b"present"]
    assert scene.cluster.leader() is scene.leader

    # The log now ends in a later term than the one in which the leadership began.
    scene.cluster.wait_until_replicated()
    scene.move(scene.entry)
    assert [ready(conn, name) for conn, name in owners] == [1, 1, 1]
    assert metric(scene.cluster, "menzil_cluster_transient_losses_total") == 0


def test_the_clients_of_followers_stay_if_the_majority_returns_at_the_end_of_a_suspension(scene):
    owners = [with_transient_message(scene, node) for node in (scene.entry, scene.third)]
    pause_majority(scene, scene.entry, scene.third)
    time.sleep(7.1)
    scene.entry.resume()
    scene.third.resume()
    assert [confirmed(conn, "", name) for conn, name in owners] == [2, 2]
    assert all(ready(conn, name) for conn, name in owners)


def test_nothing_is_confirmed_or_delivered_until_the_majority_returns(scene):
    publisher, consumer, subscriber = scene.amqp(scene.leader), scene.amqp(scene.leader), scene.mqtt(scene.leader)
    publisher.call(1, "queue.declare", queue="stored", durable=True, timeout=WAIT)
    consumer.call(1, "queue.declare", exclusive=True, timeout=WAIT)
    consumer.call(1, "queue.bind", exchange="amq.topic", routing_key="news", timeout=WAIT)
    consumer.call(1, "basic.consume", no_ack=True, timeout=WAIT)
    subscriber.subscribe(("news", 0))
    scene.third.kill()

    bodies = [number.ljust(20_000) for number in numbered(200)]
    for gap, sent in enumerate([bodies[:100], bodies[100:]]):
        pause_majority(scene, scene.entry)
        publisher.publish(1, "amq.topic", "news", b"live")
        for body in sent:
            publisher.publish(1, "", "stored", body, PERSISTENT)
        sockets = [client.sock for client in (publisher, consumer, subscriber)]
        assert not select.select(sockets, [], [], 0.5)[0]
        scene.entry.resume()
        await_confirms(publisher, 101 * (gap + 1), 101 * gap)
        assert delivered(consumer, 1)[0].body == b"live" and subscriber.payloads(1) == [b"live"]
        scene.cluster.wait_until_replicated()

    scene.leader.kill()
    scene.third.start()
    scene.cluster.wait_until_replicated()
    reader = scene.amqp(scene.entry)
    assert ready(reader, "stored") == len(bodies)
    reader.call(1, "basic.consume", queue="stored", no_ack=True, timeout=WAIT)
    assert [message.body for message in delivered(reader, len(bodies))] == bodies


def test_a_leader_closes_its_clients_if_another_node_has_led_meanwhile(scene):
    conn = scene.amqp(scene.leader)
    conn.call(1, "queue.declare", queue="stored", durable=True, timeout=WAIT)
    pause_majority(scene, scene.entry, scene.third)
    conn.publish(1, "", "stored", b"unconfirmed", PERSISTENT)
    scene.leader.pause()
    scene.entry.resume()
    scene.third.resume()
    other = scene.amqp(scene.cluster.leader())
    confirmed(other, "", "stored", b"confirmed", **PERSISTENT)

    scene.leader.resume()
    conn.expect_connection_close(320, timeout=WAIT)
    assert not conn.inbox and ready(other, "stored") == 1
