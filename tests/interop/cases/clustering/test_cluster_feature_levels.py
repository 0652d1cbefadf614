"""Keys and routes that a member of the cluster does not have are refused by name."""

import pytest

from cluster import Cluster
from support.cluster_traffic import move
from support.polling import until

POLICY = {"pattern": "x", "apply-to": "exchanges", "definition": {"empty-matches-any": True}}
SHOVEL = {"src-uri": "amqp://", "src-queue": "q", "dest-uri": "amqp://", "dest-exchange": "amq.topic",
          "dest-drop-unroutable": True}
IMPORTED = {"vhost": "/", "name": "imported"}
CHANGES = [
    ("empty-matches-any", "PUT", "policies/%2F/p", POLICY),
    ("empty-matches-any", "POST", "definitions", {"policies": [IMPORTED | POLICY]}),
    ("dest-drop-unroutable", "PUT", "parameters/shovel/%2F/s", {"value": SHOVEL}),
    ("dest-drop-unroutable", "POST", "definitions",
     {"parameters": [IMPORTED | {"component": "shovel", "value": SHOVEL}]}),
]
STATIC_LINKS = """
[[shovels]]
name = "static"
src-uri = "amqp://"
src-queue = "in"
dest-uri = "amqp://"
dest-exchange = "amq.topic"
dest-drop-unroutable = true

[[mqtt_bridges]]
name = "static"
address = "127.0.0.1:PORT"
topic = "unused"
round_robin = true
"""


def test_newer_keys_and_routes_are_refused_until_the_last_member_is_upgraded(monkeypatch, tmp_path):
    with Cluster(0, ["cluster_node_timeout_ms=5000"]) as cluster:
        with monkeypatch.context() as patch:
            patch.setenv("MENZIL_TEST_CLUSTER_PROTOCOL", "1-1")
            old = cluster.new_node()
            old.init()
        if old.status()["feature_level"] != 1:
            pytest.skip("only a debug build can announce an older cluster protocol")
        config = tmp_path / "menzil.toml"
        config.write_text(STATIC_LINKS.replace("PORT", str(old.mqtt_port)))
        new = cluster.new_node()
        new.settings += ["--config", config]
        new.join(old.token())
        cluster.join()
        cluster.wait_until_replicated()

        move("/", old)
        new.api("PUT", "queues/%2F/q", {"durable": True, "arguments": {"x-max-length": 5}})
        for path in "links", "queues/%2F/q/export":
            assert "runs an older release" in new.api().request("GET", path).json["reason"]
        said = new.run("messages", "move", "q", "--to", "other", "--data-dir", new.data, code=1)
        assert "runs an older release" in said, said

        move("/", new)
        for path, body in (("queues/%2F/q/pause", None),
                           ("vhost-limits/%2F/max-bytes", {"value": 1000}),
                           ("queues/%2F/slow", {"durable": True, "arguments": {"x-max-unacked": 1}}),
                           ("policies/%2F/slow", {"pattern": "", "definition": {"delivery-rate": "1/s"}})):
            assert "feature level 3" in new.api().request("PUT", path, body).json["reason"]
        for key in "dest-drop-unroutable", "round_robin":
            until(lambda key=key: f"{key} needs feature level 2" in str(new.api("GET", "links/%2F")), key)
        for key, *request in CHANGES:
            answer = new.api().request(*request)
            assert answer.status == 400 and f"{key} needs feature level 2" in answer.json["reason"]

        old.stop()
        old.start()
        until(lambda: all(node.status()["feature_level"] > 1 for node in cluster), "the feature level")
        for _, *request in CHANGES:
            new.api(*request)
        move("/", new)
        until(lambda: ("static", "running") in [(one["name"], one["state"]) for one in new.api("GET", "shovels")])
