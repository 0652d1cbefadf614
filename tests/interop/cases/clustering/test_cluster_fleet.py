"""Idle MQTT clients, which a new leader starts last and in turns, miss nothing that is published meanwhile."""

from cluster import Cluster
from support.failover import STORED, Scene

LOGIN = {"user": "guest", "password": "guest"}


def test_idle_subscribers_continue_after_a_move_and_a_kill():
    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster:
        scene = Scene(cluster)
        entry, successor = cluster.followers()
        with scene.cleanup:
            readers = [scene.mqtt(entry, f"idle-{number}", **LOGIN, **STORED) for number in range(150)]
            for reader in readers:
                reader.subscribe(("fleet", 1))
            writer = scene.mqtt(entry, **LOGIN)
            scene.move(successor)
            writer.publish("fleet", b"moved", 0)
            for reader in readers:
                assert reader.payloads(1) == [b"moved"]
            successor.kill()
            writer.publish("fleet", b"killed", 1)
            for reader in readers:
                assert reader.payloads(1) == [b"killed"]
