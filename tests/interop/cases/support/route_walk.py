"""A broker with messages in every state, and a valid request for each route of its API.

    for route in scene.routes("reads"):
        scene.send(route)       # asserts that the request is valid

A route is sent with the parameters of `PARAMETERS` and no body, unless `REQUESTS` says more. If that is not a valid
request, the tests that walk the table fail. A test module imports the fixture `node` together with `scene`.
"""

import contextlib
import dataclasses
import json
import re
import urllib.parse

import pytest

import rawstream
from conftest import put
from management import Answer, Api, message, path
from support.links import ALL
from test_access import rabbit_hash

PERSISTENT = {"delivery_mode": 2}
POLICY = {"pattern": "^none$", "definition": {"max-length": 1}}
SHOVEL = {"src-uri": "amqp://", "src-queue": "idle", "dest-uri": "amqp://", "dest-queue": "target"}
RULE = {"collection": "docs", "topic": "sensors/#", "series": True}
TOPICS = {"exchange": "amq.topic", "write": ".*", "read": ".*"}
SECRET = "hunter2"
SIGNING_KEY = json.dumps({"kty": "MAC", "alg": "HS256", "value": SECRET * 10})

PARAMETERS = {
    "vhost": "/", "user": "ada", "source": "events", "kind": "q", "destination": "ready", "properties_key": "k",
    "component": "shovel", "client_id": "away", "consumer": "reader", "exchange": "later", "path": "t", "id": "1",
    "password": SECRET, "scope": "per-object", "protocols": "amqp", "within": "1", "unit": "days",
    "alert": "vhost:/:queue:ready",
}
# The object that `{name}` stands for, by the first pattern that the path matches. Capitals are looked up by the scene.
NAMES = {
    "super-streams": "super", "^stream/connections": "STREAM_CONNECTION", "^stream/|/stream": "log",
    "^queues/quorum": "waiting", "queues/": "ready", "^exchanges": "events", "policies": "policy",
    "^(parameters|shovels)": "shovel", "^global-parameters": "note", "^ingest-rules": "rule",
    "^(collections|series)": "docs", "^connections": "CONNECTION", "^channels": "CHANNEL", "-limits": "max-connections",
    "^feature-flags": "quorum_queue", "is-leader|replicas": "/",
}


class Request:
    """`status` is the answer of a route that needs more than this broker has, such as a cluster."""

    def __init__(self, body=None, query=(), status=None, **parameters):
        self.body, self.query, self.status, self.parameters = body, dict(query), status, parameters


# The routes that are not listed come first. The others are sent in this order, in which each finds its object.
REQUESTS = {
    "POST login": Request({"username": "guest", "password": "guest"}),
    "GET login/oauth2": Request(query={"redirect_uri": "http://localhost/"}, status=400),
    "POST login/oauth2": Request({"refresh_token": "none"}, status=400),
    "POST auth/verify": Request({"username": "ada", "password": "pw"}),
    "GET topic-permissions/{vhost}/{user}/{exchange}": Request(exchange="amq.topic"),
    "POST previews/policy/{vhost}": Request({"name": "new", **POLICY}),
    "POST previews/ingest-rule/{vhost}": Request({"rule": {}, "topic": "t", "payload": "1"}),
    "POST previews/permissions/{vhost}": Request(ALL),
    "GET links/{vhost}/{id}": Request(id="shovel:shovel"),
    "GET queues/{vhost}/{name}/messages/{id}": Request(id="MESSAGE"),
    "GET queues/{vhost}/{name}/messages/{id}/body": Request(id="MESSAGE"),
    "GET queues/{vhost}/{name}/dead-letters": Request(name="dead"),
    "POST mqtt/retained/{vhost}/page": Request({"after": ""}),
    "POST mqtt/subscriptions/{vhost}": Request({"filters": ["#"]}),
    "POST mqtt/subscriptions/{vhost}/{id}/get": Request(id="SUBSCRIPTION"),
    "DELETE mqtt/subscriptions/{vhost}/{id}": Request(id="SUBSCRIPTION"),
    "POST collections/{vhost}/{name}/aggregate": Request({"pipeline": []}),
    "GET series/{vhost}/{name}": Request(query={"field": "t"}),
    "GET series/{vhost}/{name}/latest": Request(query={"field": "t"}),
    "POST sql/{vhost}": Request({"query": "SELECT * FROM docs"}),
    "GET live": Request(query={"watch": "/api/queues"}),
    "POST explain": Request({"vhost": "/", "exchange": "amq.topic", "key": "nowhere"}),
    "GET standby": Request(status=409),
    "GET health/checks/backup": Request(status=503),
    "GET connections/{name}/sessions": Request(status=400),
    "GET queues/quorum/{vhost}/{name}/status": Request(status=404),
    "GET cluster/replicas/{name}": Request(status=404),
    "GET cluster/removals/{id}": Request(status=404),

    "PUT auth/attempts/{node}/source": Request({"enabled": True}),
    "PUT auth/signing-keys/{id}": Request({"key": SIGNING_KEY}),
    "PUT users/{user}": Request({"password": SECRET, "tags": ""}, user="new"),
    "PATCH users/{user}": Request({"tags": "monitoring"}),
    "PUT permissions/{vhost}/{user}": Request(ALL | {"configure": "^own"}),
    "PUT topic-permissions/{vhost}/{user}": Request(TOPICS | {"exchange": "events"}),
    "PUT vhost-limits/{vhost}/{name}": Request({"value": 200}),
    "PUT user-limits/{user}/{name}": Request({"value": 200}),
    "PUT vhosts/{vhost}": Request(vhost="new"),
    "PATCH vhosts/{vhost}": Request({"description": "changed"}),
    "POST vhosts/{vhost}/deletion/protection": Request(),
    "DELETE vhosts/{vhost}/deletion/protection": Request(),
    "PUT exchanges/{vhost}/{name}": Request({"type": "direct"}, name="new"),
    "PUT queues/{vhost}/{name}": Request({"durable": True}, name="new"),
    "POST bindings/{vhost}/e/{source}/{kind}/{destination}": Request({"routing_key": "new"}),
    "POST bindings/{vhost}/e/{source}/copy": Request({"from": "k", "to": "copied"}),
    "PUT queues/{vhost}/{name}/stream/offsets/{consumer}": Request({"offset": 2}),
    "POST queues/{vhost}/{name}/stream/offsets/{consumer}/reset": Request({"to": "first"}),
    "PUT stream/super-streams/{vhost}/{name}": Request({"partitions": 1}, name="new-super"),
    "PUT policies/{vhost}/{name}": Request(POLICY | {"priority": 1}),
    "PUT operator-policies/{vhost}/{name}": Request(POLICY | {"priority": 1}),
    "DELETE federation-links/vhost/{vhost}/{id}/{node}/restart": Request(id="FEDERATION"),
    "PUT parameters/{component}/{vhost}/{name}": Request({"value": SHOVEL}, name="new"),
    "PATCH links/{vhost}/{id}": Request({"value": SHOVEL | {"src-prefetch-count": 7}}, id="shovel:shovel"),
    "PUT parameters/{component}/{vhost}/{name}/pause": Request(),
    "PUT parameters/{component}/{vhost}/{name}/resume": Request(),
    "PUT global-parameters/{name}": Request({"value": SECRET}),
    "PUT cluster-name": Request({"name": "changed"}),
    "POST definitions": Request({"vhosts": [{"name": "imported"}]}),
    "POST definitions/{vhost}": Request({"queues": [{"name": "imported", "durable": True}]}),
    "POST control/{question}": Request({"name": "new", **POLICY}, question="set-policy"),
    "POST exchanges/{vhost}/{name}/publish": Request(message("k", SECRET)),
    "PUT queues/{vhost}/{name}/pause": Request(),
    "PUT queues/{vhost}/{name}/resume": Request(),
    "POST queues/{vhost}/{name}/copy": Request({"to": "target"}),
    "PUT exchanges/{vhost}/{name}/capture": Request(name="amq.direct"),
    "POST mqtt/import/{vhost}": Request({"retained": [{"topic": "imported", "payload": "MQ==", "qos": 1}]}),
    "POST mqtt/publish/{vhost}": Request({"topic": "sensors/2", "payload": SECRET, "qos": 1}),
    "PUT ingest-rules/{vhost}/{name}": Request(RULE | {"max_documents": 1}),
    "PUT collections/{vhost}/{name}/indexes/{path}": Request(path="new"),
    "PUT collections/{vhost}/_owner": Request(status=400),
    "PUT alerts/silences/{alert}": Request({"seconds": 3600}),
    "DELETE alerts/silences/{alert}": Request(),
    "POST alerts/test": Request(status=400),
    "PUT watermarks": Request({"disk_free_limit": 1000}),
    "PUT log-level": Request({"level": "warn"}),
    "POST reload": Request(),
    "POST message-traces/{vhost}": Request({"kind": "queue", "name": "target"}),
    "DELETE message-traces/{vhost}": Request(query={"kind": "queue", "name": "ready"}),
    "POST backup/base": Request(status=409),
    "POST standby/promote": Request(status=409),
    "POST cluster/tokens": Request(status=400),
    "POST cluster/rebalance/leaders": Request({"vhosts": ["/"]}),
    "POST cluster/transfers": Request({"vhost": "/", "node": "other"}, status=400),
    "POST cluster/recoveries": Request({"vhost": "/"}, status=400),
    "POST cluster/removals": Request({"node": "other"}, status=400),

    "POST queues/{vhost}/{name}/get": Request({"count": 1, "ackmode": "ack_requeue_false"}),
    "POST queues/{vhost}/{name}/import": Request({"payload": SECRET}, name="target"),
    "POST queues/{vhost}/{name}/move": Request({"to": "target", "count": 1}),
    "POST queues/{vhost}/{name}/delete-messages": Request({"count": 1, "filter": {"contains": SECRET}}),
    "POST queues/{vhost}/{name}/replay": Request({"to": "queue"}, name="dead"),
    "POST queues/{vhost}/{name}/stream/truncate": Request({"before": 1}),
    "POST delays/{vhost}/{exchange}/cancel": Request(lambda scene: {"ids": [scene.look_up("DELAYED")]}),
    "DELETE mqtt/retained/{vhost}": Request(query={"filter": "#"}),
    "DELETE mqtt/sessions/{vhost}/{client_id}": Request(),
    "DELETE mqtt/sessions/{vhost}": Request(query={"away_seconds": 0}),
    "DELETE queues/{vhost}/{name}/stream/offsets/{consumer}": Request(),
    "DELETE queues/{vhost}/{name}/contents": Request(),
    "DELETE bindings/{vhost}/e/{source}/{kind}/{destination}/{properties_key}": Request(),
    "DELETE queues/{vhost}/{name}": Request(),
    "DELETE exchanges/{vhost}/{name}": Request(),
    "POST series/{vhost}/{name}/rebuild": Request({}),
    "POST series/{vhost}/{name}/delete": Request({"topic": "#"}),
    "POST collections/{vhost}/{name}/delete": Request({"topic": "#"}),
    "DELETE ingest-rules/{vhost}/{name}": Request(),
    "DELETE collections/{vhost}/{name}": Request(),
    "DELETE parameters/{component}/{vhost}/{name}": Request(),
    "DELETE shovels/vhost/{vhost}/{name}": Request(name="stuck"),
    "DELETE topic-permissions/{vhost}/{user}/{exchange}": Request(exchange="amq.topic"),
    "DELETE topic-permissions/{vhost}/{user}": Request(),
    "DELETE connections/username/{user}": Request(user="guest"),
    "DELETE users/{user}": Request(),
    "POST users/bulk-delete": Request({"users": ["bob"]}),
    "DELETE vhosts/{vhost}": Request(vhost="other"),
    "PUT nodes/{node}/maintenance": Request(),
    "PUT maintenance": Request({"stop_app": True}),
    "POST maintenance/reset": Request(),
    "POST stop": Request(),
}


@dataclasses.dataclass(frozen=True)
class Route:
    method: str
    path: str
    operation: dict = dataclasses.field(compare=False)

    def __repr__(self):
        return f"{self.method} {self.path}"

    @property
    def request(self):
        return REQUESTS.get(repr(self), Request())


class Scene:
    """The messages of `waiting` and `outgoing` wait for a route from `amq.topic`, with the key `nowhere`."""

    def __init__(self, server, until):
        self.server, self.until = server, until
        self.api = Api(server.data / "menzil.sock", user=None)
        self.conn = server.amqp()
        self.stream_client = rawstream.Client.open(server.place("stream"))
        self._add_catalog()
        self._add_topology()
        self._add_messages()
        self._add_mqtt()
        self._add_links()

    def _add_catalog(self):
        for user in "ada", "bob":
            self.api.put(f"users/{user}", {"password_hash": rabbit_hash("sha256"), "tags": "management"})
        for target, body in {
            "vhosts/other": {}, "permissions/%2F/ada": ALL, "topic-permissions/%2F/ada": TOPICS,
            "vhost-limits/%2F/max-connections": {"value": 100}, "user-limits/ada/max-connections": {"value": 100},
            "global-parameters/note": {"value": 1}, "ingest-rules/%2F/rule": RULE,
            "policies/%2F/policy": POLICY, "operator-policies/%2F/policy": POLICY,
            "alerts/silences/vhost:%2F:queue:ready": {"seconds": 7200},
        }.items():
            self.api.put(target, body)

    def _add_topology(self):
        api = self.api
        for name, arguments in {
            "ready": {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"},
            "dead": {}, "target": {}, "idle": {}, "outgoing": {}, "log": {"x-queue-type": "stream"},
            "waiting": {"x-queue-type": "quorum", "x-message-ttl": 0, "x-overflow": "reject-publish",
                        "x-dead-letter-strategy": "at-least-once", "x-dead-letter-exchange": "amq.topic",
                        "x-dead-letter-routing-key": "nowhere"},
        }.items():
            api.put(f"queues/%2F/{name}", {"durable": True, "arguments": arguments})
        api.put("exchanges/%2F/events", {"type": "topic", "durable": True})
        api.put("exchanges/%2F/later",
                {"type": "x-delayed-message", "durable": True, "arguments": {"x-delayed-type": "direct"}})
        for exchange in "events", "later":
            api.post(f"bindings/%2F/e/{exchange}/q/ready", {"routing_key": "k"})
        api.put("exchanges/%2F/events/capture")
        api.put("stream/super-streams/%2F/super", {"partitions": 1})
        api.post("message-traces/%2F", {"kind": "queue", "name": "ready", "seconds": 3600})

    def _add_messages(self):
        api, conn = self.api, self.conn
        for queue in "ready", "log", "waiting", "outgoing":
            put(conn, queue, *(f"{SECRET} {number}".encode() for number in range(10)), props=PERSISTENT)
        api.put("queues/%2F/log/stream/offsets/reader", {"offset": 1})
        api.post("exchanges/%2F/later/publish", message("k", "delayed", headers={"x-delay": 86_400_000}, **PERSISTENT))
        for exchange in "events", "amq.direct":
            api.post(f"exchanges/%2F/{exchange}/publish", message("nowhere", "unroutable", **PERSISTENT))
        api.post("queues/%2F/ready/get", {"count": 1, "ackmode": "reject_requeue_false"})
        self.channel = conn.channel()
        conn.call(self.channel, "basic.qos", prefetch_count=2)
        conn.call(self.channel, "basic.consume", queue="ready")
        self.unacknowledged = [conn.expect(self.channel, "basic.deliver") for _ in range(2)]

    def _add_mqtt(self):
        away = self.server.mqtt("away", clean=False)
        away.subscribe(("sensors/#", 1))
        away.disconnect()
        self.until(lambda: not self.api.get("mqtt/sessions/%2F/away")["connected"], "the disconnection")
        self.api.post("mqtt/publish/%2F", {"topic": "sensors/1", "payload": '{"t": 1}', "qos": 1, "retain": True})
        assert self.api.post("collections/%2F/docs/count") == {"count": 1}
        self.api.put("collections/%2F/docs/indexes/t")
        self.api.post("series/%2F/docs/rebuild")
        self.until(lambda: self.api.request("GET", "collections/%2F/docs/correction").json.get("state") == "done",
                   "the rebuild")

    def _add_links(self):
        api = self.api
        api.put("parameters/shovel/%2F/shovel", {"value": SHOVEL})
        api.put("parameters/shovel/%2F/stuck", {"value": {
            "src-uri": "amqp://", "src-queue": "outgoing",
            "dest-uri": "amqp://", "dest-exchange": "amq.topic", "dest-exchange-key": "nowhere"}})
        api.put("parameters/federation-upstream/%2F/up", {"value": {"uri": "amqp:///other"}})
        api.put("policies/%2F/federate", {"pattern": r"^amq\.fanout$", "definition": {"federation-upstream": "up"}})
        self.until(lambda: [one["status"] for one in api.get("federation-links")] == ["running"], "the federation link")

    def routes(self, *effects):
        """The routes that have one of these effects, in an order in which all of their requests are valid."""
        found = [Route(method.upper(), at.removeprefix("/api/"), operation)
                 for at, operations in self.api.get("openapi.json")["paths"].items()
                 for method, operation in operations.items() if operation["x-menzil-effect"] in effects]
        order = {name: place for place, name in enumerate(REQUESTS)}
        return sorted(found, key=lambda route: order.get(repr(route), -1))

    def look_up(self, name):
        """The value that a name in capitals stands for. Any other name stands for itself."""
        api = self.api
        amqp = "{}:{} -> {}:{}".format(*self.conn.sock.getsockname(), self.server.host, self.server.port)
        return {
            "NODE": lambda: api.get("overview")["node"],
            "CONNECTION": lambda: amqp,
            "CHANNEL": lambda: f"{amqp} ({self.channel})",
            "STREAM_CONNECTION": lambda: api.get("stream/connections")[0]["name"],
            "MESSAGE": lambda: api.get("queues/%2F/ready/messages")[0]["id"],
            "DELAYED": lambda: api.get("delays/%2F")["delays"][0]["id"],
            "FEDERATION": lambda: api.get("federation-links")[0]["id"],
            "SUBSCRIPTION": lambda: api.post("mqtt/subscriptions/%2F", {"filters": ["#"]})["id"],
        }.get(name, lambda: name)()

    def target(self, route):
        name = next((name for pattern, name in NAMES.items() if re.search(pattern, route.path)), "unknown")
        values = PARAMETERS | {"name": name, "node": "NODE", "port": self.server.port} | route.request.parameters
        return re.sub(r"{(.*?)}", lambda match: path(str(self.look_up(values[match[1]]))), route.path)

    def request(self, route, query=(), body=()):
        """Sends the route's request with further options, and returns the answer."""
        own = route.request.body(self) if callable(route.request.body) else route.request.body
        query = route.request.query | dict(query)
        if route.path == "live":
            return self._first_event(query)
        return self.api.request(route.method, self.target(route), (own or {}) | dict(body) or None, **query)

    def send(self, route):
        answer = self.request(route)
        is_valid = answer.status == route.request.status if route.request.status else answer.status < 300
        assert is_valid, f"{route} needs a valid request in route_walk.REQUESTS: {answer}"
        return answer

    def _first_event(self, query):
        with contextlib.closing(self.api.connect()) as connection:
            connection.request("GET", f"/api/live?{urllib.parse.urlencode(query)}")
            response = connection.getresponse()
            response.read = response.fp.readline
            return Answer(response)

    def state(self):
        """Where the messages are, and what else a route can change. Reading it leaves no audit record."""
        whole = ("users permissions topic-permissions vhost-limits user-limits bindings policies operator-policies "
                 "parameters global-parameters ingest-rules maintenance mqtt/retained/%2F "
                 "stream/%2F/log/tracking mqtt/sessions/%2F/away/messages")
        columns = {
            "queues": "vhost,name,messages", "exchanges": "vhost,name,arguments,policy", "connections": "name",
            "vhosts": "name,description,protected_from_deletion", "mqtt/sessions": "client_id",
            "delayed-exchanges": "name,waiting", "collections/%2F": "name,count,indexes",
        }
        return ({target: self.api.get(target) for target in whole.split()}
                | {"silences": self.api.get("alerts")["silences"]}
                | {"watermarks": self.api.get("watermarks")["disk_free_limit"]}
                | {target: self.api.get(target, columns=names) for target, names in columns.items()})


@pytest.fixture
def scene(node, until, tmp_path):
    key = tmp_path / "signing-key"
    key.write_text(SIGNING_KEY)
    settings = f'auth_backends = ["internal", "oauth2"]\n[oauth2]\nresource_server_id = "mq"\nsigning_keys.a = "{key}"'
    return Scene(node(settings, stream="127.0.0.1:0"), until)
