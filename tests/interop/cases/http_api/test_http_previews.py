"""The API routes that report what is allowed or what would happen, and change nothing."""

import pytest

from management import message, path
from mqtt_node import node  # noqa: F401
from test_oauth2 import bearer, issuer  # noqa: F401


def user(api, name, tags, **permissions):
    api.put(path("users", name), {"password": "pw", "tags": tags})
    if permissions:
        api.put(path("permissions", "/", name), permissions)
    return api.as_user(name, "pw")


def granted(rights):
    return {right for right, is_granted in rights.items() if is_granted}


def test_rights_follow_the_permissions(node):
    api = node().api()
    ada = user(api, "ada", "management", configure="^ada", write=r"^amq\.default$", read="^$")
    assert granted(ada.get("rights/%2F")) == {"configure", "write"}
    for queue, status in ("ada.1", 201), ("other", 401):
        assert ada.get("rights/%2F", queue=queue)["configure"] == (status == 201)
        assert ada.request("PUT", path("queues", "/", queue), {"durable": True}).status == status
    assert [granted(ada.get("rights/%2F", exchange=name)) for name in ("", "amq.default", "amq.topic")] == [
        {"write"}, {"write"}, set()]
    assert ada.get("queues/%2F/ada.1/effective-settings") == {"settings": []}
    assert granted(user(api, "maker", "policymaker", configure="", write="", read="").get("rights/%2F")) == {"policies"}
    assert granted(user(api, "watcher", "monitoring,policymaker").get("rights/%2F", queue="q")) == set()
    assert granted(user(api, "admin", "administrator").get("rights/%2F", queue="q")) == {"policies"}
    outsider = user(api, "outsider", "management")
    for at in "rights/%2F", "queues/%2F/ada.1/effective-settings":
        assert outsider.request("GET", at).status == 401
    assert [ada.request("GET", "rights/%2F", **query).status
            for query in ({"queue": "a", "exchange": "b"}, {"queue": "x" * 256})] == [400, 400]
    assert api.request("GET", "rights/none").status == 404


def test_rights_follow_the_scopes_of_a_token(node, issuer):
    broker = node(issuer.settings)
    token = issuer.token(scope="mq.tag:management mq.read:%2F/orders* mq.write:other/*")
    assert [granted(bearer(broker, token, f"rights/%2F{query}").json)
            for query in ("", "?queue=orders.1", "?queue=billing")] == [{"read"}, {"read"}, set()]


def import_queues(api, *names):
    api.post("definitions/%2F", {"queues": [{"name": name} for name in names]})


@pytest.mark.parametrize("kind", ["policies", "operator-policies"])
def test_a_policy_preview_predicts_the_result(node, kind):
    api, field = node().api(), "policy" if kind == "policies" else "operator_policy"
    import_queues(api, "a.high", "a.low", "a.tie", "old", *(f"a.x{number:02}" for number in range(60)))
    limit = {"apply-to": "queues", "definition": {"max-length": 1}}
    for name, pattern, priority in ("high", "high", 9), ("low", "low", 1), ("b", "tie", 5), ("new", "old|high", 10):
        api.put(path(kind, "/", name), limit | {"pattern": pattern, "priority": priority})
    draft, before = limit | {"pattern": r"^a\.", "priority": 5}, api.get("definitions")
    preview = api.post("previews/policy/%2F", draft | {"name": "new", "operator": kind != "policies"})
    assert api.get("definitions") == before
    queues = preview["queues"]
    items = queues.pop("items")
    assert queues == {"matching": 63, "winning": 61, "released": 2, "displaced": {"low": 1}}
    assert (len(items), preview["exchanges"]["matching"]) == (50, 0)
    assert [(one["name"], one["current_policy"], one["wins"]) for one in items[:4]] == [
        ("a.high", "new", False), ("a.low", "low", True), ("a.tie", "b", False), ("a.x00", None, True)]
    api.put(path(kind, "/", "new"), draft)
    applied = {one["name"]: one.get(field) for one in api.get("queues")}
    assert [one["new_policy"] for one in items] == [applied[one["name"]] for one in items]


def test_a_policy_preview_counts_the_messages_at_risk(node):
    api, names = node().api(), ("a.layered", "a.own", "a.shadowed", "other")
    import_queues(api, *names)
    for name in names * 3:
        api.post("exchanges/%2F/amq.default/publish", message(name, "body"))
    api.put("policies/%2F/l", {"pattern": "layered", "priority": 1, "definition": {"layered": True}})
    api.put("policies/%2F/s", {"pattern": "shadowed", "priority": 1, "definition": {"max-length": 9}})
    draft = {"name": "p", "pattern": r"^a\.", "definition": {"max-length": 1, "max-length-bytes": 7}}
    assert api.post("previews/policy/%2F", draft)["messages"] == {
        "ready": 6, "over_max_length": 4, "over_max_length_bytes": 10, "without_consumers": 6}
    api.put("policies/%2F/p", draft)
    assert [api.get(path("queues", "/", name))["messages"] for name in names] == [1, 1, 3, 3]


def test_a_policy_preview_checks_input_and_rights(node):
    api = node().api()
    maker = user(api, "maker", "policymaker", configure="", write="", read="")
    draft = {"name": "p", "pattern": ".*", "definition": {"alternate-exchange": "x"}}
    named = [one["name"] for one in api.get("exchanges/%2F") if one["name"]]
    assert [one["name"] for one in maker.post("previews/policy/%2F", draft)["exchanges"]["items"]] == named
    for wrong in {"pattern": "("}, {"definition": {"max-lenght": 1}}, {"apply-to": "x"}, {"unknown": 1}:
        refused = maker.request("POST", "previews/policy/%2F", draft | wrong)
        put = maker.request("PUT", "policies/%2F/p", draft | wrong, describe="true")
        assert refused.status == 400
        assert refused.json["reason"].split(" at line")[0] == put.json["reason"].split(" at line")[0]
    assert maker.request("POST", "previews/policy/%2F", draft | {"operator": True}).status == 401
    assert user(api, "watcher", "monitoring,policymaker").request("POST", "previews/policy/%2F", draft).status == 401


def test_a_permission_preview_lists_matching_names(node):
    api, names = node().api(), [f"orders.{number:02}" for number in range(25)]
    import_queues(api, "billing", *names)
    patterns = {"configure": "", "write": r"^amq\.(default|topic)$", "read": "^orders"}
    preview = api.post("previews/permissions/%2F", patterns)
    assert preview["read"]["queues"] == {"total": 26, "matching": 25, "names": names[:20]}
    assert preview["write"]["exchanges"]["names"] == ["amq.default", "amq.topic"]
    assert [one["matching"] for one in preview["configure"].values()] == [0, 0]
    refused = api.request("POST", "previews/permissions/%2F", patterns | {"write": "("})
    assert refused.status == 400 and refused.json["reason"].startswith("write: invalid_regexp")


def summary(preview):
    return {(one["kind"], status): [item["name"] for item in one[status]["items"]]
            for one in preview["kinds"] for status in ("created", "changed", "unchanged") if one[status]["count"]}


def test_a_dry_run_reports_an_import_and_changes_nothing(node):
    api = node().api()
    user(api, "ada", "management", configure="", write="", read="")
    import_queues(api, "old")
    policy = {"vhost": "/", "pattern": "x", "definition": {"max-length": 1}}
    api.put("policies/%2F/p", policy)
    file = {
        "vhosts": [{"name": "shop"}],
        "users": [api.get("users/ada") | {"tags": ["monitoring"]}, {"name": "bob", "password_hash": ""}],
        "permissions": [api.get("permissions/%2F/ada"), api.get("permissions/%2F/ada") | {"vhost": "shop"}],
        "policies": [policy | {"name": "p", "priority": 1}, policy | {"name": "p", "vhost": "shop"}],
        "queues": [{"vhost": "/", "name": "old"}, {"vhost": "shop", "name": "new"}],
        "bindings": [{"vhost": "/", "source": "amq.topic", "destination": "old", "destination_type": "queue",
                      "routing_key": "k"}],
        "shovels": [{}],
    }
    before = api.get("definitions")
    preview = api.post("definitions", file, dry_run="true")
    assert summary(preview) == {
        ("vhosts", "created"): ["shop"], ("users", "changed"): ["ada"], ("users", "created"): ["bob"],
        ("permissions", "unchanged"): ["ada"], ("permissions", "created"): ["ada"],
        ("policies", "changed"): ["p"], ("policies", "created"): ["p"], ("queues", "unchanged"): ["old"],
        ("queues", "created"): ["new"], ("bindings", "created"): ["amq.topic -> old"]}
    assert [one["what"] for one in preview["ignored"]] == ["shovels"]
    into_one = api.post("definitions/%2F", {"queues": [{"name": "q"}]}, dry_run="true")
    assert summary(into_one) == {("queues", "created"): ["q"]}
    assert api.request("POST", "definitions", file, dry_run="yes").status == 400
    conflict = {"queues": [{"vhost": "/", "name": "old", "auto_delete": True}]}
    assert "inequivalent" in api.request("POST", "definitions", conflict, dry_run="true").json["reason"]
    assert api.get("definitions") == before
    api.post("definitions", file)
    assert {status for _, status in summary(api.post("definitions", file, dry_run="true"))} == {"unchanged"}


def test_the_policy_list_gives_precedence_and_usage_on_request(node):
    api = node().api()
    for name in "jobs.a", "jobs.b":
        api.put(path("queues", "/", name), {"durable": True})
    for name, pattern, priority, layered in [("top", "a$", 5, True), ("first", "^jobs", 0, False),
                                             ("second", "^jobs", 0, False), ("topic", "topic$", -1, False)]:
        policy = {"pattern": pattern, "priority": priority, "definition": {"layered": layered}}
        api.put(path("policies", "/", name), policy)
    api.put("operator-policies/%2F/cap", {"pattern": "b$", "definition": {"max-length": 1}})
    listed = api.get("policies/%2F", usage="true")
    assert [(one["precedence"], one["name"], one["usage"]["queues"], one["usage"]["exchanges"]) for one in listed] == [
        (1, "top", 1, 0), (2, "first", 2, 0), (3, "second", 0, 0), (4, "topic", 0, 1)]
    assert [one["usage"] for one in api.get("operator-policies", usage="true")] == [{"queues": 1, "exchanges": 0}]
    assert not any({"usage", "precedence"} & one.keys() for one in api.get("policies"))
