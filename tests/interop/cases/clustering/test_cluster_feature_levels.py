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


def test_newer_keys_and_routes_are_refused_until_the_last_member_is_upgraded(monkeypatch):
    with Cluster(0, ["cluster_node_timeout_ms=5000"]) as cluster:
        with monkeypatch.context() as patch:
            patch.setenv("MENZIL_TEST_CLUSTER_PROTOCOL", "1-1")
            old = cluster.new_node()
            old.init()
        if old.status()["feature_level"] != 1:
            pytest.skip("only a debug build can announce an older cluster protocol")
        cluster.join()
        cluster.join()
        cluster.wait_until_replicated()
        new = cluster[1]

        move("/", old)
        new.api("PUT", "queues/%2F/q", {"durable": True, "arguments": {"x-max-length": 5}})
        for path in "links", "queues/%2F/q/export":
            assert "runs an older release" in new.api().request("GET", path).json["reason"]
        said = new.run("messages", "move", "q", "--to", "other", "--data-dir", new.data, code=1)
        assert "runs an older release" in said, said

        move("/", new)
        assert new.api("GET", "links/%2F") == []
        for key, *request in CHANGES:
            assert f"{key} needs feature level 2" in new.api().request(*request).json["reason"]

        old.stop()
        old.start()
        until(lambda: all(node.status()["feature_level"] > 1 for node in cluster), "the feature level")
        for _, *request in CHANGES:
            new.api(*request)
