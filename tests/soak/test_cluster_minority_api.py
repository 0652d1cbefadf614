"""What the management API still answers on a node that has lost contact with the catalog's leader."""

import time

from cluster import WAIT_SECONDS, Cluster
from management import Api


def test_a_minority_can_be_diagnosed_and_refuses_everything_else():
    with Cluster(3) as cluster:
        node = cluster.leader()
        for other in cluster.followers():
            other.kill()
        api, deadline = node.api(), time.monotonic() + WAIT_SECONDS
        assert api.request("PUT", "policies/%2F/p", {"pattern": "", "definition": {"max-length": 1}}).status == 503
        while (answer := api.request("GET", "users")).status == 200:
            assert time.monotonic() < deadline
            time.sleep(0.1)
        assert answer.status == 503 and "no quorum" in answer.json["reason"]
        for target in "cluster", "nodes", "doctor", "whoami", "/metrics", "/":
            assert api.request("GET", target).status == 200, target
        assert api.request("POST", "login", {"username": "guest", "password": "guest"}).status == 200
        assert api.as_user("guest", "wrong").request("GET", "cluster").status == 401
        owner = Api(str(node.data / "menzil.sock"), user=None)
        assert [user["name"] for user in owner.get("users")] == ["guest"]
        assert owner.request("GET", "queues").headers["Menzil-Missing-Vhosts"] == "%2F"
