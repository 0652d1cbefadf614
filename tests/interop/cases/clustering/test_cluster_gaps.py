"""What the clients of a follower see when a node is silent for a short time, or the leader crashes."""

import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import rawamqp
import rawmqtt
import rawresp
from cluster import Cluster
from support.failover import WAIT, Scene, confirmed, place, ready
from support.polling import until

RECEIVE_ONE = b"\x21\0\x01"
RECEIVE_FIVE = b"\x21\0\x05"
NO_LOCAL = 0x04
NO_RETAINED_MESSAGES = 0x20
CONNECTIONS_MAX = 8


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3, ["cluster_node_timeout_ms=3000", "resp=127.0.0.1:0",
                     f"connections_max={CONNECTIONS_MAX}"]) as cluster:
        yield cluster


@pytest.fixture
def scene(cluster):
    scene = Scene(cluster)
    until(lambda: not any(node.api("GET", "stats")["connections"]["open"] for node in cluster))
    with scene.cleanup:
        yield scene


def test_a_client_counts_against_the_limit_of_its_own_node_only(scene):
    for node in scene.entry, scene.leader, scene.third:
        node.api("GET", "health/checks/below-node-connection-limit")
        for _ in range(CONNECTIONS_MAX):
            scene.mqtt(node).ping()
        with pytest.raises((rawamqp.Closed, ConnectionError)):
            scene.amqp(node)


def test_a_short_pause_of_a_follower_closes_none_of_its_clients(scene):
    amqp, watcher = scene.amqp(scene.entry), scene.mqtt(scene.leader)
    amqp.call(1, "queue.declare", queue=scene.name, exclusive=True)
    confirmed(amqp, "", scene.name)
    watcher.subscribe((scene.name, 1))
    resp = scene.cleanup.enter_context(contextlib.closing(rawresp.Client(place(scene.entry, "resp"))))
    assert resp.call("PUBLISH", "nobody", "x") == 0
    outages = scene.leader.log.count("node is unreachable")
    mqtt = scene.mqtt(scene.entry, keep_alive=4, will=(scene.name, b"will", 1, False))
    scene.entry.pause()
    until(lambda: scene.leader.log.count("node is unreachable") > outages)
    packet_id = mqtt.publish(scene.name, b"during", 1, wait=False)
    time.sleep(3.5)  # The pause outlasts the keep-alive timeout.
    scene.entry.resume()
    mqtt.ack(rawmqtt.PUBACK, packet_id)
    assert watcher.payloads(1) == [b"during"]
    assert ready(amqp, scene.name) == 1
    assert resp.call("PUBLISH", "nobody", "x") == 0


def test_a_clean_session_ends_with_the_retained_values_after_a_crash(scene):
    publisher, declining = scene.mqtt(scene.third), scene.mqtt(scene.entry)
    values = {b"%d" % number for number in range(300)}
    for value in values:
        publisher.publish(f"{scene.name}/{value.decode()}", value, 1, retain=True)
    declining.subscribe((f"{scene.name}/#", 1 | NO_RETAINED_MESSAGES))
    current = scene.mqtt(scene.entry)
    current.subscribe((f"state-{scene.name}", 1))
    for payload in b"retained", b"newer":
        publisher.publish(f"state-{scene.name}", payload, 1, retain=payload == b"retained")
        assert current.payloads(1) == [payload]
    no_local = scene.mqtt(scene.entry)
    no_local.subscribe((f"own-{scene.name}", 1 | NO_LOCAL))
    no_local.publish(f"own-{scene.name}", b"own", 1, retain=True)
    subscriber = scene.mqtt(scene.entry, properties=RECEIVE_FIVE)
    subscriber.subscribe((f"{scene.name}/#", 1))
    held = [subscriber.message() for _ in range(5)]
    scene.kill_leader()
    for message in held:
        subscriber.send_ack(rawmqtt.PUBACK, message.packet_id)
    assert set(subscriber.payloads(len(values))) == values
    publisher.publish(f"{scene.name}/live", b"live", 1)
    assert declining.payloads(1) == [b"live"]
    publisher.publish(f"own-{scene.name}", b"live", 1)
    assert no_local.payloads(1) == [b"live"]
    current.subscribe(("resumed", 1))
    publisher.publish(f"state-{scene.name}", b"live", 1)
    assert current.payloads(1) == [b"live"]


def test_a_client_of_a_former_leader_gets_no_retained_value_again_after_a_crash(scene):
    client = scene.mqtt(scene.leader)
    client.publish(scene.name, b"retained", 1, retain=True)
    client.subscribe((scene.name, 1))
    assert client.payloads(1) == [b"retained"]
    scene.move(scene.entry)
    client.publish("resumed", b"", 1)
    scene.kill_leader()
    client.publish("resumed", b"", 1)
    scene.mqtt(scene.third).publish(scene.name, b"live", 1)
    assert client.payloads(1) == [b"live"]


def test_a_revoked_subscription_gets_no_retained_value_after_a_crash(scene):
    scene.leader.ctl("add_user", scene.name, "secret")
    scene.leader.ctl("set_permissions", scene.name, ".*", ".*", ".*")
    subscriber = scene.mqtt(scene.entry, user=scene.name, password="secret", properties=RECEIVE_ONE)
    subscriber.subscribe(("closed", 1), ("open", 1))
    scene.leader.ctl("set_topic_permissions", scene.name, "amq.topic", ".*", "^open$")
    publisher = scene.mqtt(scene.third)
    subscriber.ping()
    publisher.publish("open", b"held", 1)
    held = subscriber.message()
    for topic in "closed", "open":
        publisher.publish(topic, topic.encode(), 1, retain=True)
    scene.kill_leader()
    subscriber.send_ack(rawmqtt.PUBACK, held.packet_id)
    assert subscriber.payloads(1) == [b"open"]
    subscriber.silence()


def test_a_publisher_that_is_no_longer_read_gets_ping_responses_without_a_leader(scene):
    client = scene.mqtt(scene.entry, keep_alive=6)

    def publish():
        for _ in range(20):
            client.publish(scene.name, bytes(250_000), 1, wait=False)
        client.send(rawmqtt.PINGREQ << 4)

    scene.third.pause()
    scene.leader.pause()
    sender = threading.Thread(target=publish, daemon=True)
    sender.start()
    client.expect(rawmqtt.PINGRESP)
    scene.leader.resume()
    scene.third.resume()
    sender.join(WAIT)
    acknowledged = 0
    while acknowledged < 20:
        kind = client.read()[0] >> 4
        assert kind in (rawmqtt.PUBACK, rawmqtt.PINGRESP)
        acknowledged += kind == rawmqtt.PUBACK


def test_a_move_waits_for_a_silent_entry_node(scene):
    conn = scene.amqp(scene.entry)
    conn.call(1, "queue.declare", queue=scene.name, exclusive=True)
    confirmed(conn, "", scene.name)
    scene.entry.pause()
    with ThreadPoolExecutor() as pool:
        move = pool.submit(scene.move, scene.third)
        time.sleep(9)  # A new leader would have abandoned the client by now.
        scene.entry.resume()
        move.result()
    assert ready(conn, scene.name) == 1


def test_a_revival_during_the_grace_period_cancels_a_drain(scene):
    conn = scene.amqp(scene.entry)
    with ThreadPoolExecutor() as pool:
        drain = pool.submit(scene.entry.ctl, "drain", "--grace", WAIT, code=69)
        until(lambda: scene.entry.api("GET", "maintenance")["being_drained"])
        scene.entry.ctl("revive")
        conn.close()
        assert "revived during the drain" in drain.result()
    scene.amqp(scene.entry)
