"""The structured explanation of a route, and the topology graph."""

import uuid

import pytest

from management import message
from mqtt_node import node  # noqa: F401


@pytest.fixture
def api(node):
    api = node().api()
    api.put("exchanges/%2F/orders", {"type": "topic", "arguments": {"alternate-exchange": "rest"}})
    for fanout in "rest", "audit", "dlx":
        api.put(f"exchanges/%2F/{fanout}", {"type": "fanout"})
    api.put("policies/%2F/dlx", {"pattern": "^eu$", "definition": {"dead-letter-exchange": "dlx"}})
    for source, queue, key in [("orders", "eu", "order.*.eu"), ("orders", "eu", "refund.#"), ("audit", "log", ""),
                               ("dlx", "dead", "")]:
        api.put(f"queues/%2F/{queue}", {"durable": True})
        api.post(f"bindings/%2F/e/{source}/q/{queue}", {"routing_key": key})
    api.post("bindings/%2F/e/orders/e/audit", {"routing_key": "order.#"})
    return api


def explain(api, key, exchange="orders"):
    return api.post("explain", {"vhost": "/", "exchange": exchange, "key": key})["explanation"]


def words(binding):
    return [(word["pattern"], word["key"], word["matches"]) for word in binding["words"]]


def test_the_path_is_a_tree_with_aligned_keys(api):
    answer = explain(api, "order.created.eu")
    assert (answer["verdict"], [queue["name"] for queue in answer["queues"]]) == ("routed", ["eu", "log"])
    direct, onward = answer["path"]["matched"]
    assert words(direct["binding"]) == [("order", "order", True), ("*", "created", True), ("eu", "eu", True)]
    assert words(onward["binding"]) == [("order", "order", True), ("#", "created.eu", True)]
    assert onward["next"]["matched"][0]["binding"]["destination"] == "log"
    assert answer["path"]["alternate"] == {"exchange": "rest", "exists": True, "used": False, "next": None}


def test_near_misses_and_refusals(api):
    answer = explain(api, "orders.created.eu")
    assert (answer["verdict"], answer["path"]["alternate"]["next"]["exchange"]) == ("unroutable", "rest")
    assert words(answer["path"]["near_misses"][0])[0] == ("order", "orders", False)
    [extra] = [near for near in explain(api, "order.a.eu.b")["path"]["near_misses"] if near["destination"] == "eu"]
    assert words(extra)[3] == (None, "b", False)
    answer = explain(api, "k", "order")
    assert (answer["verdict"], answer["path"], answer["similar_exchanges"]) == ("refused", None, ["orders"])
    api.put("exchanges/%2F/rest/capture")
    assert explain(api, "other")["verdict"] == "captured"


def test_a_cycle_of_exchanges_ends(api):
    api.post("bindings/%2F/e/audit/e/orders")
    audit = explain(api, "order.x")["path"]["matched"][0]["next"]
    assert [(branch["binding"]["destination"], branch["next"]) for branch in audit["matched"]] == [
        ("log", None), ("orders", None)]


def test_a_user_explains_only_what_it_sees(api):
    api.put("vhosts/secret")
    api.put("users/ada", {"password": "pw", "tags": "management"})
    api.put("permissions/%2F/ada", {"configure": "^$", "write": "^$", "read": "^$"})
    ada, question = api.as_user("ada", "pw"), {"vhost": "/", "exchange": "orders", "key": ""}
    assert explain(ada, "refund")["verdict"] == "routed"
    hidden, absent = (ada.request("POST", "explain", question | {"vhost": name}) for name in ("secret", "none"))
    assert (hidden.status, hidden.json["reason"].replace("secret", "none", 1)) == (absent.status, absent.json["reason"])
    assert "secret" not in absent.json["reason"]
    many = question | {"keys": "refund\n" * 1001}
    assert (ada.request("POST", "explain", many).status, api.post("explain", many)["failure"]) == (400, None)
    assert (ada.request("GET", "topology/%2F").status, ada.request("GET", "topology/secret").status) == (200, 401)


def edges(graph):
    return {(edge["source"], edge["destination"], edge["kind"]): edge for edge in graph["edges"]}


def test_edges_are_merged_and_unused_built_in_exchanges_are_left_out(api):
    graph = api.get("topology/%2F")
    assert set(edges(graph)) == {
        ("exchange:orders", "queue:eu", "binding"), ("exchange:orders", "exchange:audit", "binding"),
        ("exchange:orders", "exchange:rest", "alternate"), ("exchange:audit", "queue:log", "binding"),
        ("queue:eu", "exchange:dlx", "dead_letter"), ("exchange:dlx", "queue:dead", "binding")}
    merged = edges(graph)["exchange:orders", "queue:eu", "binding"]
    assert (merged["count"], sorted(merged["keys"])) == (2, ["order.*.eu", "refund.#"])
    assert (len(graph["nodes"]), graph["omitted_exchanges"], graph["omitted_queues"]) == (7, 0, 0)
    focused = api.get("topology/%2F", focus="queue:log")
    assert [one["name"] for one in focused["nodes"]] == ["audit", "log", "orders"]
    assert (focused["omitted_exchanges"], focused["omitted_queues"]) == (2, 2)
    assert [api.request("GET", "topology/%2F", focus=focus).status for focus in ("log", "queue:none")] == [400, 404]


def test_rates_are_on_nodes_and_on_sole_edges(api, until):
    api.post("bindings/%2F/e/dlx/q/log")

    def busy():
        api.post("exchanges/%2F/orders/publish", message("order.a.eu"))
        api.post("queues/%2F/eu/get", {"count": 1, "ackmode": "ack_requeue_false"})
        graph = api.get("topology/%2F")
        nodes = {one["name"]: one for one in graph["nodes"]}
        return all(nodes[name][rate] > 0 for name in ("orders", "eu") for rate in ("rate_in", "rate_out")) and (
            graph, nodes)

    graph, nodes = until(busy)
    assert nodes["log"]["rate_out"] == 0
    assert edges(graph)["exchange:orders", "queue:eu", "binding"]["rate"] == nodes["eu"]["rate_in"]
    assert edges(graph)["exchange:audit", "queue:log", "binding"]["rate"] is None


def test_similar_queues_fold_and_the_rest_is_counted(api):
    workers = [f"worker.{number}" for number in range(500)] + [f"reply-{uuid.uuid4()}" for _ in range(50)]
    unlike = [first + second for first in "ghijklmnop" for second in "qrstuvwxyz"]
    api.post("definitions/%2F", {
        "queues": [{"name": name, "durable": True} for name in workers + unlike],
        "bindings": [{"source": "audit", "destination": name, "destination_type": "queue", "routing_key": ""}
                     for name in workers]})
    graph = api.get("topology/%2F")
    groups = {one["name"]: one["queues"] for one in graph["nodes"] if one["kind"] == "group"}
    assert (groups, len(graph["nodes"])) == ({"worker.#": 500, "reply-#": 50}, 60)
    assert sum(one["queues"] for one in graph["nodes"]) + graph["omitted_queues"] == 653
    assert edges(graph)["exchange:audit", "group:worker.0", "binding"]["count"] == 500
    opened = api.get("topology/%2F", focus="group:worker.0")["nodes"]
    assert {one["name"].split(".")[0] for one in opened} == {"worker", "audit", "orders"}
    assert "group" not in {one["kind"] for one in opened}
