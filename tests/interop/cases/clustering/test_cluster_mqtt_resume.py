"""The new leader applies its own topic rules and login settings to the MQTT clients that it resumes."""

import rawmqtt
from cluster import Cluster
from support.failover import STORED, Scene, delivered
from support.polling import until
from support.system_events import GUEST, PRESENCE, changes, event, subscribed

NOT_AUTHORIZED = 0x87


def test_the_new_leaders_rules_apply_to_moved_clients(tmp_path):
    (tmp_path / "acl").write_text("user guest\ntopic readwrite open/#\n")
    with Cluster(0, ["cluster_node_timeout_ms=5000"]) as cluster:
        lenient, login = cluster.new_node(), {"user": "guest", "password": "guest"}
        lenient.init()
        strict = cluster.join([f"mqtt_acl_file={tmp_path}/acl", "mqtt_anonymous=never"])
        cluster.join()
        scene = Scene(cluster)
        if cluster.leader() is not lenient:
            scene.move(lenient)
        with scene.cleanup:
            one_at_a_time = STORED | {"properties": STORED["properties"] + b"\x21\0\x01"}
            readers = [scene.mqtt(node, node.name, **login, **one_at_a_time) for node in (lenient, strict)]
            writer, anonymous = scene.mqtt(strict, **login), scene.mqtt(lenient)
            wills = [scene.mqtt(lenient, will=(topic, topic.encode(), 1, False), **login)
                     for topic in ("secret/will", "open/will")]
            for reader in readers:
                reader.subscribe(("#", 1))
            for topic in "open/1", "secret", "open/2":
                writer.publish(topic, topic.encode(), 1)
            held = [reader.message() for reader in readers]
            scene.move(strict)
            assert anonymous.closed() == 0x8B
            assert writer.ack(rawmqtt.PUBACK, writer.publish("secret", b"", 1, wait=False)).reason == NOT_AUTHORIZED
            for reader, message in zip(readers, held, strict=True):
                reader.send_ack(rawmqtt.PUBACK, message.packet_id)
                assert reader.payloads(1) == [b"open/2"]
            watcher = scene.amqp(strict)
            watcher.call(1, "queue.declare", exclusive=True)
            watcher.call(1, "queue.bind", exchange="amq.topic", routing_key="*.will")
            watcher.call(1, "basic.consume", no_ack=True)
            for number, client in enumerate(wills):
                client.abort()
                until(lambda: len(strict.api("GET", "connections")) == 5 - number)
            assert delivered(watcher, 1)[0].body == b"open/will"


def test_presence_reports_the_clients_that_a_failover_loses_and_no_others():
    with Cluster(3, ["cluster_node_timeout_ms=5000", "mqtt_presence=true"]) as cluster:
        scene = Scene(cluster)
        with scene.cleanup:
            watcher = subscribed(scene.mqtt(scene.third, **GUEST), PRESENCE)
            staying = scene.mqtt(scene.leader, "staying")
            scene.mqtt(scene.entry, "moved")
            scene.move(scene.entry)
            scene.mqtt(scene.entry, "direct", **STORED)
            assert changes(watcher, "direct", 1) == ["connected"]
            scene.kill_leader()
            lost = {one["clientid"]: one["reason"] for one in (event(watcher), event(watcher))}
            assert lost == {"moved": "server_unavailable", "direct": "server_unavailable"}
            staying.disconnect()
            assert changes(watcher, "staying", 1) == ["normal"]
