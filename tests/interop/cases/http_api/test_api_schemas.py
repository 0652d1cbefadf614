"""Real responses of the HTTP API match the schemas in /api/openapi.json and have no unlisted fields."""

import re

import jsonschema
import pytest

from cluster import Cluster
from management import message, path
from mqtt_fixtures import durable
from mqtt_node import node  # noqa: F401

ALL = {"configure": ".*", "write": ".*", "read": ".*"}
HISTORY = {f"{series}_{option}": 5 for series in ("lengths", "msg_rates", "data_rates", "node_stats")
           for option in ("age", "incr")}
# Each of these must be checked against at least one real object.
EXPECTED = set("""Overview Node NodeMemory Queue Exchange Binding Connection Channel Consumer MqttSession
    MqttSubscription RetainedMessage User Permission TopicPermission VirtualHost VirtualHostLimits UserLimits Policy
    Parameter GlobalParameter EffectiveSetting Definitions CurrentUser ClusterName Watermarks Maintenance HealthCheck
    AuthAttempts MessageStats Rate Sample Listener Rights""".split())


def closed(schema, is_whole=True):
    """Rejects unlisted fields. A part of an `allOf` or a `oneOf` is left open, because the whole is closed."""
    if not isinstance(schema, dict):
        return schema
    result = dict(schema)
    if "properties" in schema:
        result["properties"] = {name: closed(field) for name, field in schema["properties"].items()}
    for key in {"items", "additionalProperties"} & schema.keys():
        result[key] = closed(schema[key])
    for key in {"allOf", "oneOf", "anyOf"} & schema.keys():
        result[key] = [closed(part, False) for part in schema[key]]
    if is_whole and {"$ref", "properties", "allOf", "oneOf", "anyOf"} & schema.keys():
        result["unevaluatedProperties"] = False
    return result


class Reference:
    def __init__(self, api):
        document = api.get("openapi.json")
        self.paths, self.seen = document["paths"], set()
        self.schemas = {name: closed(one, False) for name, one in document["components"]["schemas"].items()}
        standard = jsonschema.Draft202012Validator

        def follow(validator, reference, instance, schema):
            self.seen.add(reference.rpartition("/")[2])
            return standard.VALIDATORS["$ref"](validator, reference, instance, schema)

        self.validator = jsonschema.validators.extend(standard, {"$ref": follow})

    def schema(self, method, route, status=200):
        responses = self.paths[route].get(method, {}).get("responses", {})
        response = responses.get(str(status)) or responses.get(f"{status // 100}XX", {})
        return response.get("content", {}).get("application/json", {}).get("schema")

    def errors(self, method, route, status, body):
        whole = closed(self.schema(method, route, status)) | {"components": {"schemas": self.schemas}}
        error = jsonschema.exceptions.best_match(self.validator(whole).iter_errors(body))
        return [f"{method} {route} {status} at {error.json_path}: {error.message[-300:]}"] if error else []


def populate(broker):
    """Creates objects of every kind. Returns the clients, which must stay open."""
    api = broker.api()
    api.put("users/ada", {"password": "pw", "tags": "management", "limits": {"max-channels": 9}})
    api.put("users/nobody", {"tags": ""})
    api.put("permissions/%2F/ada", ALL)
    api.put("topic-permissions/%2F/ada", {"exchange": "amq.topic", "write": ".*", "read": ".*"})
    api.put("vhost-limits/%2F/max-queues", {"value": 99})
    api.put("global-parameters/g", {"value": {"a": [1]}})
    api.put("policies/%2F/p", {"pattern": "^q", "definition": {"max-length": 50, "dead-letter-exchange": "amq.topic"}})
    api.put("policies/%2F/x", {"pattern": "^amq.topic", "definition": {"alternate-exchange": "amq.fanout"}})
    api.put("operator-policies/%2F/p", {"pattern": "^q", "apply-to": "queues", "definition": {"message-ttl": 10**8}})
    api.put("queues/%2F/q", {"durable": True, "arguments": {"x-single-active-consumer": True}})
    api.post("bindings/%2F/e/amq.topic/q/q", {"routing_key": "k"})
    api.post("bindings/%2F/e/amq.direct/e/amq.topic", {"arguments": {"a": 1}})
    conn = broker.amqp(user="ada", password="pw", client_properties={"connection_name": "billing"})
    channel = conn.channel()
    conn.call(channel, "queue.declare", queue="own", exclusive=True)
    conn.call(channel, "basic.qos", prefetch_count=1)
    conn.call(channel, "basic.consume", queue="q")
    for key in "k", "k", "k", "unrouted":
        api.post("exchanges/%2F/amq.topic/publish", message(key, "body", headers={"a": 1}))
    away = broker.mqtt("away", **durable(5))
    away.disconnect()
    device = broker.mqtt("device", **durable(5))
    device.subscribe(("t/#", 1))
    device.publish("kept", b"x", 1, retain=True)
    return conn, device


def targets(api, route):
    """The route with existing objects in the places of its parameters."""
    names = {kind: [one["name"] for one in api.get(kind, columns="name")]
             for kind in ("queues", "connections", "channels", "nodes") if f"/{kind}/" in route or kind == "nodes"}
    names |= {"exchanges": ["amq.topic", "amq.default"], "policies": ["p"], "operator-policies": ["p"],
              "parameters": ["limits"], "global-parameters": ["g"]}
    values = {"vhost": "/", "user": "ada", "node": names["nodes"][0], "client_id": "device", "queue": "q",
              "exchange": "amq.topic", "source": "amq.topic", "kind": "q", "destination": "q", "properties_key": "k",
              "component": "vhost-limits", "port": "1", "protocols": "amqp", "within": "1", "unit": "days"}
    for name in names.get(route.split("/")[2], ["q"]) if "{name}" in route else [""]:
        known = values | {"name": name}
        yield "/".join(path(known.get(part[1:-1], "x")) if "{" in part else part for part in route.split("/"))


@pytest.fixture
def broker(node):
    one = node()
    one.clients = populate(one)
    return one


def test_every_get_matches_its_schema(broker):
    api = broker.api()
    reference, errors = Reference(api), []
    token = api.post("login", {"username": "ada", "password": "pw"})["token"]["value"]
    restricted = {"Authorization": f"Bearer {token}"}
    for route in [one for one in reference.paths if reference.schema("get", one)]:
        options = {one["name"] for one in reference.paths[route]["get"].get("parameters", [])}
        requests = [({}, {}), (restricted, {})]
        if "page" in options:
            requests.append(({}, {"page": 1, "page_size": 2}))
        if "disable_stats" in options:
            requests += [({}, HISTORY), ({}, {"disable_stats": "true"})]
        for target in targets(api, route):
            for headers, query in requests:
                answer = api.request("GET", target, headers=headers, **query)
                errors += reference.errors("get", route, answer.status, answer.json)
    assert errors == []
    assert EXPECTED - reference.seen == set()


def test_other_responses_match_their_schemas(broker):
    api = broker.api()
    reference = Reference(api)
    api.put("users/outsider", {"password": "pw", "tags": "management"})
    subscription = api.post("mqtt/subscriptions/%2F", {"filters": ["#"]})
    answers = [
        ("post", "/api/mqtt/subscriptions/{vhost}", subscription),
        ("post", "/api/mqtt/publish/{vhost}", api.post("mqtt/publish/%2F", {"topic": "t", "payload": "1"})),
        ("post", "/api/mqtt/subscriptions/{vhost}/{id}/get",
         api.post(f"mqtt/subscriptions/%2F/{subscription['id']}/get")),
        ("get", "/api/overview", api.as_user("outsider", "pw").get("overview")),
        ("post", "/api/login", api.post("login", {"username": "ada", "password": "pw"})),
        ("post", "/api/definitions", api.post("definitions", api.get("definitions") | {"other": [1]}, dry_run="true")),
        ("post", "/api/previews/policy/{vhost}", api.post("previews/policy/%2F", api.get("policies/%2F/p"))),
        ("post", "/api/previews/ingest-rule/{vhost}",
         api.post("previews/ingest-rule/%2F", {"rule": {}, "topic": "t", "payload": "1"})),
        ("post", "/api/previews/permissions/{vhost}", api.post("previews/permissions/%2F", ALL)),
        ("post", "/api/mqtt/retained/{vhost}/page", api.post("mqtt/retained/%2F/page", {"after": ""})),
        ("delete", "/api/mqtt/retained/{vhost}", api.delete("mqtt/retained/%2F", filter="#")),
        ("delete", "/api/mqtt/sessions/{vhost}", api.delete("mqtt/sessions/%2F", away_seconds=0)),
    ]
    assert [error for method, route, body in answers for error in reference.errors(method, route, 200, body)] == []


def test_message_responses_match_their_schemas(broker):
    api, queue = broker.api(), "/api/queues/{vhost}/{name}"
    reference = Reference(api)
    api.put("exchanges/%2F/later", {"type": "fanout", "arguments": {"x-delayed": True}})
    api.post("bindings/%2F/e/later/q/q")
    api.put("queues/%2F/dead")
    api.post("message-traces/%2F", {"kind": "exchange", "name": "amq.default"})
    api.put("queues/%2F/work", {"arguments": {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}})
    for _ in range(3):
        api.post("exchanges/%2F/amq.default/publish", message("work"))
    delayed = message("k", headers={"x-delay": 10**6})
    answers = [
        ("post", "/api/exchanges/{vhost}/{name}/publish", api.post("exchanges/%2F/later/publish", delayed)),
        ("post", f"{queue}/get", api.post("queues/%2F/work/get", {"count": 3, "ackmode": "reject_requeue_false"})),
        ("get", f"{queue}/dead-letters", api.get("queues/%2F/dead/dead-letters")),
        ("get", f"{queue}/scan", api.get("queues/%2F/q/scan", state="unacknowledged")),
        ("post", f"{queue}/replay", api.post("queues/%2F/dead/replay", {"to": "queue", "count": 1})),
        ("get", "/api/delayed-exchanges", api.get("delayed-exchanges")),
        ("get", "/api/message-traces", api.get("message-traces")),
        ("get", "/api/delays/{vhost}", api.get("delays/%2F")),
        ("post", "/api/delays/{vhost}/{exchange}/cancel", api.post("delays/%2F/later/cancel", {"ids": [1]})),
    ]
    assert [error for method, route, body in answers for error in reference.errors(method, route, 200, body)] == []
    assert {"QueueMessage", "DeadLetterGroup", "MessageHolder", "DelayedMessage"} <= reference.seen


def test_collection_responses_match_their_schemas(node):
    api, at = node().api(), "/api/collections/{vhost}"
    api.put("ingest-rules/%2F/r", {"collection": "c", "topic": "#", "series": True})
    api.post("exchanges/%2F/amq.topic/publish", message("k", '{"a": 1}'))
    answers = [("post", f"{at}/{{name}}/{verb}", api.post(f"collections/%2F/c/{verb}", body))
               for verb, body in [("find", {}), ("count", {}), ("aggregate", {"pipeline": []})]]
    answers += [("get", at, api.get("collections/%2F")),
                ("post", "/api/sql/{vhost}", api.post("sql/%2F", {"query": "SELECT *, NULL, 0.5 FROM c"}))]
    answers += [("get", f"/api/series/{{vhost}}/{{name}}{end}", api.get(f"series/%2F/c{end}", field="a"))
                for end in ("", "/latest", "/fields", "/excursions")]
    reference = Reference(api)
    assert [error for method, route, body in answers for error in reference.errors(method, route, 200, body)] == []
    assert {"Collection", "FieldTable", "SeriesBucket", "SeriesValue", "SeriesField"} <= reference.seen


def test_a_cluster_matches_its_schemas_with_and_without_a_quorum():
    routes = ["/api/cluster", "/api/nodes", "/api/cluster/replicas/{name}", "/api/health/checks/virtual-hosts",
              "/api/health/checks/node-is-quorum-critical"]
    with Cluster(2) as cluster:
        api = cluster[0].api()
        reference = Reference(api)
        answers = [(route, api.request("GET", route.replace("{name}", "%2F"))) for route in routes]
        cluster[1].kill()
        cluster.wait_for(lambda seen: seen[0]["unavailable"] and not seen[0]["vhosts"][0]["leader"], "no quorum")
        answers += [(route, api.request("GET", route.replace("{name}", "%2F"))) for route in routes]
    assert [error for route, one in answers for error in reference.errors("get", route, one.status, one.json)] == []
    assert {"ClusterNode", "ClusterGroup", "Finding", "UnreachableNode", "Replica", "AffectedQueues"} <= reference.seen


def test_unlisted_missing_and_mistyped_fields_are_detected(broker):
    api = broker.api()
    reference, queue = Reference(api), api.get(path("queues", "/", "q"))
    without_name = {key: value for key, value in queue.items() if key != "name"}
    assert reference.errors("get", "/api/queues", 200, [queue]) == []
    for wrong in queue | {"new": 1}, queue | {"message_stats": {"new": 1}}, queue | {"messages": "1"}, without_name:
        assert reference.errors("get", "/api/queues", 200, [wrong])


def test_every_reference_resolves(api):
    answer = api.request("GET", "openapi.json")
    used = set(re.findall(r"#/components/schemas/(\w+)", answer.body.decode()))
    assert used - answer.json["components"]["schemas"].keys() == set()
