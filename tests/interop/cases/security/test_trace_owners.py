"""A message trace ends with its creator's right, and with its queue or exchange."""

import pytest

from cluster import Cluster
from management import message
from mqtt_node import node  # noqa: F401
from support.links import ALL
from support.polling import until
from test_auth_backends import needs, service_paths
from test_mqtt_access import OF_GUEST
from tls_fixtures import pki  # noqa: F401
from web_service import web_service

TRACES = "message-traces/%2F"
NO_TOPICS = {"exchange": "amq.topic", "write": "^$", "read": "^$"}


def monitor(api):
    api.put("users/ada", {"password": "pw", "tags": "monitoring"})
    api.put("permissions/%2F/ada", ALL)
    return api.as_user("ada", "pw")


def trace_queue(api, name):
    api.put(f"queues/%2F/{name}", {"durable": True})
    api.post(TRACES, {"kind": "queue", "name": name})


def running(api):
    return sorted(one["name"] for one in api.get(TRACES)["vhosts"][0]["traces"] if one["running"])


@pytest.mark.parametrize("revocation", [
    ("DELETE", "users/ada"),
    ("DELETE", "permissions/%2F/ada"),
    ("PUT", "users/ada", {"password": "pw", "tags": "management"}),
    ("PUT", "topic-permissions/%2F/ada", NO_TOPICS),
], ids=["user", "permissions", "tag", "topic"])
def test_a_trace_ends_for_good_with_its_creators_right(node, revocation):
    server = node()
    api = server.api()
    monitor(api).post(TRACES, {"kind": "topic", "name": "a/#"})
    trace_queue(api, "other")
    api.call(*revocation)
    api.post("exchanges/%2F/amq.topic/publish", message("a.1"))
    assert running(api) == ["other"] and api.get(TRACES)["vhosts"][0]["messages"] == []
    monitor(api)
    until(lambda: "a message trace was stopped" in server.logged())
    server.crash()
    assert running(server.api()) == ["other"]


def test_a_trace_ends_when_a_reload_forbids_its_filter(node):
    server = node()
    monitor(server.api()).post(TRACES, {"kind": "topic", "name": "a/#"})
    server.reload(OF_GUEST)
    until(lambda: running(server.api()) == [], limit=20)


def test_a_deleted_or_recreated_object_frees_the_place_of_its_trace(node):
    api = node().api()
    for name in "abcdefg":
        trace_queue(api, name)
    api.put("exchanges/%2F/x", {"type": "fanout"})
    api.post(TRACES, {"kind": "exchange", "name": "x"})
    for deleted in "queues/%2F/a", "queues/%2F/b", "exchanges/%2F/x":
        api.delete(deleted)
    api.put("queues/%2F/b", {"durable": True})
    trace_queue(api, "h")
    assert running(api) == list("cdefgh")


def test_a_new_leader_ends_only_the_traces_that_have_lost_their_creator():
    with Cluster() as cluster:
        api = cluster.followers()[0].api()
        trace_queue(monitor(api), "own")
        trace_queue(api, "other")
        api.post(TRACES, {"kind": "exchange", "name": "amq.topic"})
        cluster.wait_until_replicated()
        cluster.leader().kill()
        leader = cluster.leader()
        cluster.leader(None)
        api.delete("users/ada")
        until(lambda: "a message trace was stopped" in leader.log, limit=20)
        assert running(api) == ["amq.topic", "other"]


def test_a_backends_user_cannot_read_its_trace_after_a_revocation(node, pki, tmp_path):
    needs("http", tmp_path)
    verdicts = {"/user": "allow monitoring"}
    with web_service(pki, lambda route, _: verdicts.get(route, "allow")) as url:
        server = node(service_paths(url), auth_backends="internal,http", auth_ca=pki.ca)
        api, ada = server.api(), server.api().as_user("ada", "pw")
        trace_queue(ada, "payroll")
        api.post("exchanges/%2F/amq.default/publish", message("payroll", "x"))
        assert "payroll" in str(ada.get(TRACES))
        verdicts["/resource"] = "deny"
        # Another password starts a login that has no cached answers.
        assert "payroll" not in str(api.as_user("ada", "other").get(TRACES))
        assert running(api) == ["payroll"]


def test_a_monitoring_user_does_not_change_the_trace_of_another(node):
    api = node().api()
    trace_queue(api, "q")
    before = api.get(TRACES)["vhosts"][0]["traces"]
    ada = monitor(api)
    ada.post(TRACES, {"kind": "queue", "name": "q", "seconds": 1})
    assert "another user" in ada.request("POST", TRACES, {"kind": "queue", "name": "q", "seconds": 9000}).json["reason"]
    assert ada.request("DELETE", TRACES, kind="queue", name="q").status == 401
    api.delete("users/ada")
    assert api.get(TRACES)["vhosts"][0]["traces"] == before
