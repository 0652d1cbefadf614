"""The guards of the route table: dry runs, selections and audit records, on every route."""

import json

import pytest

from cluster import Cluster
from command_line import Ctl
from management import message
from mqtt_node import node  # noqa: F401
from support.route_walk import SECRET, scene  # noqa: F401

ACTING = "changes", "destroys", "exports"
PURGE = "queues/%2F/ready/contents"
# The query options that select nothing. Every other one must be refused by a route that does not take it.
HARMLESS = set("""
    age buckets by columns consumer_details default_vhost describe disable_stats encoding focus force progress
    first_line import_id redirect_uri report_missing resource_server sort sort_reverse step timezone truncate usage
    allow_discard import_position resumable use_regex watch
""".split())


def query_options(route):
    return {one["name"] for one in route.operation.get("parameters", []) if one["in"] == "query"}


def test_no_route_changes_anything_under_a_dry_run(scene):
    before, obeyed = (scene.state(), scene.api.get("audit")), []
    for route in scene.routes(*ACTING):
        for name in "dry_run", "dry-run", "dryRun":
            for option in {"query": {name: "true"}}, {"query": {name: ""}}, {"body": {name: True}}, {"body": {name: 1}}:
                answer = scene.request(route, **option)
                if answer.status == 200:
                    obeyed.append(route)
                else:
                    assert answer.status == 400 and name in answer.json["reason"], (route, option, answer)
        if route in obeyed:
            assert (scene.state(), scene.api.get("audit")) == before, route
    assert (scene.state(), scene.api.get("audit")) == before
    assert len(obeyed) == len(set(obeyed)) >= 7


def test_every_route_that_changes_destroys_or_exports_leaves_a_record(scene):
    seen = {one["id"] for one in scene.api.get("audit")}
    for route in scene.routes(*ACTING):
        scene.send(route)
        if route.path == "stop":
            scene.server.process.wait(60)
            scene.server.start()
        new = [one for one in scene.api.get("audit") if one["id"] not in seen]
        seen |= {one["id"] for one in new}
        own = [one for one in new if one["action"].startswith(route.operation["x-menzil-audit"])]
        assert bool(own) == (route.request.status is None), (route, new)
        assert all("system_user" in one["details"] and "outcome" not in one["details"] for one in own), own
        assert SECRET not in json.dumps(new), route


def test_a_route_that_is_declared_as_reading_records_nothing(scene):
    before = scene.api.get("audit")
    for route in scene.routes("reads"):
        scene.send(route)
    assert scene.api.get("audit") == before


def test_a_route_that_destroys_refuses_the_selections_of_all_other_routes(scene):
    before = scene.state()
    options = {name for route in scene.routes("reads", *ACTING) for name in query_options(route)}
    selections = {name for name in options - HARMLESS if not name.endswith(("_age", "_incr"))}
    for route in scene.routes("destroys"):
        own = query_options(route) | ({"vhost"} if route.path.startswith("control") else set())
        for name in selections - own:
            if f"{{{name}}}" not in route.path:
                answer = scene.request(route, query={name: "3"})
                assert answer.status == 400 and answer.json["reason"].startswith(name), (route, name, answer)
    assert scene.state() == before


def test_an_option_in_the_wrong_spelling_or_place_is_refused_by_name(scene):
    before = scene.state()
    form = '--b\r\nContent-Disposition: form-data; name="{}"\r\n\r\n{}\r\n'
    upload = form.format("dry_run", "true") + form.format("file", '{"vhosts": [{"name": "new"}]}') + "--b--\r\n"
    for method, target, body, reason in [
        ("POST", "queues/%2F/log/stream/truncate?dry_run=true", {"before": 5}, "dry_run"),
        ("POST", "queues/%2F/log/stream/offsets/reader/reset?dry-run=true", {"to": "first"}, "`dry_run` in the URL"),
        ("DELETE", "mqtt/retained/%2F?filter=%23&dry_run=true", None, "dry_run"),
        ("DELETE", "queues/%2F/ready?if_empty=true", None, "`if-empty` in the URL"),
        ("DELETE", "queues/%2F/ready", {"if-unused": True}, "`if-unused` in the URL"),
        ("DELETE", f"{PURGE}?filter[contains]=3", None, "filter[contains]"),
        ("DELETE", f"{PURGE}?dry_run=false&dry_run=true", None, "dry_run"),
        ("DELETE", PURGE, {"ids": []}, "ids"),
        ("DELETE", PURGE, "dry_run=true", "dry_run"),
        ("DELETE", PURGE, "{count: 1}", "count"),
        ("POST", "definitions", upload, "`dry_run` in the URL"),
        ("POST", "all-configuration", {"vhosts": [{"name": "new"}], "dry_run": True}, "`dry_run` in the URL"),
    ]:
        answer = scene.api.request(method, target, body)
        assert answer.status == 400 and reason in answer.json["reason"], (target, body, answer)
    assert scene.state() == before

    body = {"vhost": "/", "name": "ready", "queue": "ready", "mode": "purge", "filter": None}
    scene.api.call("DELETE", PURGE, body, dry_run="false", columns="name", disable_stats="true", _="1700000000")
    assert scene.api.get("queues/%2F/ready")["messages_ready"] == 0


@pytest.mark.parametrize("words", [["reset"], ["force_reset"], ["drain"], ["close_all_user_connections", "guest", "x"]])
def test_a_command_for_the_whole_node_refuses_a_virtual_host(node, words):
    server = node()
    ctl = Ctl(server)
    server.api().put("queues/%2F/q", {"durable": True})
    ctl("stop_app")
    assert "--vhost" in ctl(*words, "-p", "test", code=64)
    ctl(*words, "--dry-run")
    assert server.api().get("queues/%2F/q")


def test_the_guards_apply_to_forwarded_requests_and_cluster_operations():
    with Cluster() as cluster:
        cluster.wait_until_replicated()
        entry, other = cluster.followers()
        api = entry.api()
        api.put("queues/%2F/ready", {"durable": True})
        api.post("exchanges/%2F/amq.default/publish", message("ready", "x" * 2_000_000, delivery_mode=2))
        for target in PURGE, "connections/username/guest":
            assert api.request("DELETE", target, {"dry_run": True}).status == 400
        entry.ctl("purge_queue", "ready")
        api.post("cluster/tokens")
        api.post("cluster/transfers", {"vhost": "/", "node": cluster.leader().name})
        api.post("cluster/removals", {"node": other.name})
        details = {one["action"]: one["details"] for one in reversed(api.get("audit"))}
        assert details["queue.purged"]["messages"] == 1 and details["queue.purged"]["system_user"]
        assert details["cluster.token.created"] == {"on_node": entry.name}
        assert details["cluster.transfer.requested"]["moved"]
        assert details["cluster.node.removed"] == {"on_node": entry.name, "node": other.name}
