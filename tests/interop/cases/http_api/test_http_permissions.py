"""Every HTTP route refuses a user who lacks what it needs. A route that the table does not list fails the test."""

import json
import re

import pytest

from management import message, path
from mqtt_node import node  # noqa: F401
from support.links import ALL
from test_access import rabbit_hash

# What each route needs, below /api/. Parameters are replaced with the objects of `site`, or as given after `=`.
NEEDS = {
    "nothing": """
        GET,POST,DELETE login
        GET,POST login/oauth2
        GET health/checks/below-node-connection-limit
        GET health/checks/is-in-service
        GET health/checks/is-leader/{name}
        GET health/checks/reached-target-cluster-size
        GET health/checks/ready-to-serve-clients
    """,
    # These answer every user of the API, without the objects of virtual hosts that are closed to it.
    "management": """
        GET alerts
        GET bindings
        GET channels
        GET cluster-name
        GET connections
        GET connections/username/{user=guest}
        GET consumers
        GET dead-letter-queues
        GET delayed-exchanges
        GET doctor
        GET exchanges
        POST explain
        GET feature-flags
        GET federation-links
        GET federation-links/{vhost}
        GET health/checks/alarms
        GET health/checks/backup
        GET health/checks/certificate-expiration/{within=1}/{unit=days}
        GET health/checks/local-alarms
        GET health/checks/node-is-quorum-critical
        GET health/checks/port-listener/{port=1}
        GET health/checks/protocol-listener/{protocols=amqp}
        GET health/checks/virtual-hosts
        GET ingest-rules
        GET links
        GET live
        GET mqtt/bridges
        GET mqtt/sessions
        GET operator-policies
        GET overview
        GET policies
        GET queues
        GET queues/detailed
        GET queues/quorum/{vhost}/{name}/status
        GET shovels
        GET shovels/{vhost}
        GET shovels/vhost/{vhost}/{name=secret-shovel}
        GET stream/connections
        GET stream/consumers
        GET stream/offsets
        GET stream/publishers
        GET unroutable
        GET version
        GET vhost-limits
        GET vhosts
        GET whoami
    """,
    "the virtual host": """
        GET aliveness-test/{vhost}
        GET bindings/{vhost}
        GET bindings/{vhost}/e/{source}/{kind}/{destination}
        GET bindings/{vhost}/e/{source}/{kind}/{destination}/{properties_key}
        GET collections/{vhost}
        GET consumers/{vhost}
        GET dead-letter-queues/{vhost}
        GET delayed-exchanges/{vhost}
        GET delays/{vhost}
        GET exchanges/{vhost}
        GET exchanges/{vhost}/{name=secret-x}
        GET exchanges/{vhost}/{name=secret-x}/bindings/destination
        GET exchanges/{vhost}/{name=secret-x}/bindings/source
        GET exchanges/{vhost}/{name=secret-x}/effective-settings
        GET exchanges/{vhost}/{name=secret-x}/unroutable
        GET ingest-rules/{vhost}
        GET ingest-rules/{vhost}/{name=secret-rule}
        GET,DELETE mqtt/sessions/{vhost}
        DELETE mqtt/subscriptions/{vhost}/{id}
        POST mqtt/subscriptions/{vhost}/{id}/get
        GET operator-policies/{vhost}
        GET policies/{vhost}
        GET links/{vhost}
        GET links/{vhost}/{id=shovel:secret-shovel}
        GET queues/{vhost}
        GET queues/{vhost}/{name}
        GET queues/{vhost}/{name}/bindings
        GET queues/{vhost}/{name}/effective-settings
        GET queues/{vhost}/{name=secret-stream}/stream
        GET rights/{vhost}
        GET stream/connections/{vhost}
        GET,DELETE stream/connections/{vhost}/{name}
        GET stream/connections/{vhost}/{name}/consumers
        GET stream/connections/{vhost}/{name}/publishers
        GET stream/consumers/{vhost}
        GET stream/offsets/{vhost}
        GET stream/publishers/{vhost}
        GET stream/publishers/{vhost}/{name=secret-stream}
        GET stream/{vhost}/{name=secret-stream}/tracking
        GET topology/{vhost}
        GET unroutable/{vhost}
        GET vhost-limits/{vhost}
        GET vhosts/{vhost}/channels
        GET vhosts/{vhost}/connections
    """,
    "to own it": """
        GET channels/{name=CHANNEL}
        GET,DELETE connections/{name=CONNECTION}
        GET connections/{name=CONNECTION}/channels
        GET connections/{name=CONNECTION}/sessions
        DELETE connections/username/{user=guest}
        GET,DELETE mqtt/sessions/{vhost}/{client_id}
        GET user-limits/{user}
    """,
    "configure": """
        PUT,DELETE alerts/silences/{alert=vhost:%2F:queue:secret-q}
        GET events/{vhost}
        DELETE collections/{vhost}/{name=secret_docs}
        PUT,DELETE collections/{vhost}/{name=secret_docs}/indexes/{path}
        POST collections/{vhost}/{name=secret_docs}/delete
        POST series/{vhost}/{name=secret_docs}/delete
        POST series/{vhost}/{name=secret_docs}/rebuild
        PUT,DELETE exchanges/{vhost}/{name=secret-x}
        PUT,DELETE exchanges/{vhost}/{name=secret-x}/capture
        PUT,DELETE ingest-rules/{vhost}/{name=secret-rule}
        PUT,DELETE queues/{vhost}/{name}
        PUT queues/{vhost}/{name}/pause
        PUT queues/{vhost}/{name}/resume
        POST queues/{vhost}/{name=secret-stream}/stream/truncate
        PUT,DELETE stream/super-streams/{vhost}/{name=secret-super}
    """,
    "write": """
        GET events/{vhost}
        POST bindings/{vhost}/e/{source}/copy
        POST bindings/{vhost}/e/{source}/{kind}/{destination}
        DELETE bindings/{vhost}/e/{source}/{kind}/{destination}/{properties_key}
        POST exchanges/{vhost}/{name=secret-x}/publish
        POST mqtt/publish/{vhost}
        POST queues/{vhost}/{name}/copy
        POST queues/{vhost}/{name}/import
        POST queues/{vhost}/{name}/move
        PUT,DELETE exchanges/{vhost}/{name=secret-x}/capture
    """,
    "configure or write": """
        POST delays/{vhost}/{exchange=secret-delays}/cancel
    """,
    "read": """
        PUT,DELETE alerts/silences/{alert=vhost:%2F:queue:secret-q}
        GET events/{vhost}
        POST mqtt/subscriptions/{vhost}
        POST bindings/{vhost}/e/{source}/copy
        POST bindings/{vhost}/e/{source}/{kind}/{destination}
        DELETE bindings/{vhost}/e/{source}/{kind}/{destination}/{properties_key}
        POST collections/{vhost}/{name=secret_docs}/aggregate
        POST collections/{vhost}/{name=secret_docs}/count
        POST collections/{vhost}/{name=secret_docs}/export
        POST collections/{vhost}/{name=secret_docs}/find
        GET collections/{vhost}/{name=secret_docs}/correction
        POST collections/{vhost}/{name=secret_docs}/delete
        POST series/{vhost}/{name=secret_docs}/delete
        POST series/{vhost}/{name=secret_docs}/rebuild
        GET delays/{vhost}/{exchange=secret-delays}/messages
        GET mqtt/sessions/{vhost}/{client_id}/messages
        GET series/{vhost}/{name=secret_docs}
        GET series/{vhost}/{name=secret_docs}/excursions
        GET series/{vhost}/{name=secret_docs}/fields
        GET series/{vhost}/{name=secret_docs}/latest
        GET series/{vhost}/{name=secret_docs}/metrics
        PUT,DELETE exchanges/{vhost}/{name=secret-x}/capture
        PUT ingest-rules/{vhost}/{name=secret-rule}
        DELETE queues/{vhost}/{name}/contents
        POST queues/{vhost}/{name}/copy
        GET queues/{vhost}/{name}/dead-letters
        POST queues/{vhost}/{name}/delete-messages
        GET queues/{vhost}/{name}/export
        POST queues/{vhost}/{name}/get
        GET queues/{vhost}/{name}/messages
        GET queues/{vhost}/{name}/messages/{id}
        GET queues/{vhost}/{name}/messages/{id}/body
        POST queues/{vhost}/{name}/move
        POST queues/{vhost}/{name}/replay
        GET queues/{vhost}/{name}/scan
        GET queues/{vhost}/{name=secret-stream}/stream/messages
        PUT,DELETE queues/{vhost}/{name=secret-stream}/stream/offsets/{consumer}
        POST queues/{vhost}/{name=secret-stream}/stream/offsets/{consumer}/reset
        POST sql/{vhost}
    """,
    "policymaker": """
        PUT,DELETE exchanges/{vhost}/{name=secret-x}/capture
        DELETE federation-links/vhost/{vhost}/{id}/{node}/restart
        GET global-parameters
        GET,PUT,DELETE global-parameters/{name}
        PUT,DELETE ingest-rules/{vhost}/{name=secret-rule}
        GET parameters
        GET parameters/{component}
        GET parameters/{component}/{vhost}
        GET,PUT,DELETE parameters/{component}/{vhost}/{name=secret-shovel}
        PUT parameters/{component}/{vhost}/{name=secret-shovel}/pause
        PUT parameters/{component}/{vhost}/{name=secret-shovel}/resume
        GET,PUT,DELETE policies/{vhost}/{name=secret-policy}
        PATCH links/{vhost}/{id=shovel:secret-shovel}
        POST previews/ingest-rule/{vhost}
        POST previews/policy/{vhost}
        DELETE shovels/vhost/{vhost}/{name=secret-shovel}
        DELETE shovels/vhost/{vhost}/{name=secret-shovel}/restart
    """,
    "monitoring": """
        GET auth/attempts/{node}
        GET auth/attempts/{node}/source
        GET backup/status
        GET cluster
        GET cluster/removals/{id}
        GET cluster/replicas/{name}
        GET maintenance
        GET message-traces
        GET,POST,DELETE message-traces/{vhost}
        GET /metrics
        GET /metrics/{scope=per-object}
        GET mqtt/retained/{vhost}
        GET mqtt/retained/{vhost}/count
        POST mqtt/retained/{vhost}/page
        GET mqtt/retained/{vhost}/tree
        GET nodes
        GET nodes/{node}
        GET nodes/{node}/maintenance
        GET nodes/{node}/memory
        GET standby
        GET watermarks
    """,
    "administrator": """
        PUT,DELETE alerts/silences/{alert=cluster}
        POST alerts/test
        DELETE auth/attempts/{node}
        PUT auth/attempts/{node}/source
        DELETE auth/cache
        GET auth/hash_password/{password}
        PUT auth/signing-keys/{id}
        POST auth/verify
        GET backup
        PUT cluster-name
        POST cluster/rebalance
        POST cluster/rebalance/leaders
        POST cluster/recoveries
        POST cluster/removals
        POST cluster/tokens
        POST cluster/transfers
        POST collections/{vhost}/{name=_amqp}/find
        POST collections/{vhost}/{name=_mqtt}/export
        PUT collections/{vhost}/_owner
        POST control/{question}
        GET,POST definitions
        GET,POST definitions/{vhost}
        GET environment
        PUT feature-flags/{name}/enable
        PUT,DELETE global-parameters/{name=cluster_name}
        GET log
        PUT log-level
        PUT,DELETE maintenance
        POST maintenance/reset
        POST mqtt/import/{vhost}
        DELETE mqtt/retained/{vhost}
        PUT,DELETE nodes/{node}/maintenance
        GET,PUT,DELETE operator-policies/{vhost}/{name}
        PUT,DELETE parameters/{component=vhost-limits}/{vhost}/{name=limits}
        GET permissions
        GET,PUT,DELETE permissions/{vhost}/{user}
        POST previews/permissions/{vhost}
        POST rebalance/queues
        DELETE reset
        DELETE reset/{node}
        POST backup/base
        POST standby/promote
        GET stats
        GET stats/queues/{vhost}/{name}
        POST reload
        POST stop
        GET topic-permissions
        GET,PUT,DELETE topic-permissions/{vhost}/{user}
        GET,DELETE topic-permissions/{vhost}/{user}/{exchange=secret-x}
        GET audit
        GET audit/status
        GET user-limits
        PUT,DELETE user-limits/{user}/{name=max-connections}
        GET users
        POST users/bulk-delete
        GET users/without-permissions
        GET,PUT,PATCH,DELETE users/{user}
        GET users/{user}/permissions
        GET users/{user}/topic-permissions
        PUT,DELETE vhost-limits/{vhost}/{name=max-queues}
        GET,PUT,PATCH,DELETE vhosts/{vhost}
        POST,DELETE vhosts/{vhost}/deletion/protection
        GET vhosts/{vhost}/permissions
        POST vhosts/{vhost}/start/{node}
        GET vhosts/{vhost}/topic-permissions
        PUT watermarks
    """,
}
PARAMETERS = {"vhost": "%2F", "name": "secret-q", "source": "secret-x", "kind": "q", "destination": "secret-q",
              "properties_key": "k", "user": "guest", "component": "shovel", "client_id": "secret-client", "id": "1"}
SHOVEL = {"src-uri": "amqp://", "src-queue": "secret-a", "dest-uri": "amqp://", "dest-queue": "secret-b"}
RULE = {"collection": "secret_docs", "exchange": "secret-x"}
# Valid bodies, by the end of the path, so that a refusal is not one of the input.
BODIES = {
    "/mqtt/publish/%2F": {"topic": "t", "payload": ""}, "/mqtt/subscriptions/%2F": {"filters": ["t"]},
    "/secret-q/copy": {"to": "secret-stream"}, "/secret-q/move": {"to": "secret-stream"},
    "/copy": {"from": "k", "to": "other"}, "/aggregate": {"pipeline": []}, "/cancel": {"ids": ["1"]},
    "/publish": message("k"), "/explain": {"vhost": "/", "exchange": "secret-x", "key": "k"},
    "/secret-rule": RULE, "/get": {"count": 1, "ackmode": "ack_requeue_false", "encoding": "auto"},
    "/offsets/x": {"offset": 0}, "/truncate": {"before": 1}, "/sql/%2F": {"query": "SELECT * FROM secret_docs"},
    "/previews/ingest-rule/%2F": {"rule": {}, "topic": "t", "payload": "1"},
    "/x/reset": {"to": "first"},
    "/secret-super": {"partitions": 1}, "/secret-x": {"type": "direct"}, "/secret-shovel": {"value": SHOVEL},
    "/cluster_name": {"value": "other"}, "/secret-policy": {"pattern": "x", "definition": {"max-length": 1}},
}


def rows(*needs):
    """The method and the path of each row."""
    for line in "".join(NEEDS[need] for need in needs).split("\n"):
        if line.strip():
            methods, at = line.split()
            yield from ((method, at if at.startswith("/") else f"/api/{at}") for method in methods.split(","))


class Site:
    """A node with one object of each kind, all named `secret…`."""

    def __init__(self, server):
        self.server, self.api = server, server.api()
        api = self.api
        api.put("exchanges/%2F/secret-x", {"type": "direct"})
        api.put("exchanges/%2F/secret-delays", {"type": "x-delayed-message", "arguments": {"x-delayed-type": "direct"}})
        api.put("queues/%2F/secret-q", {"durable": True, "arguments": {"x-dead-letter-exchange": "secret-x"}})
        api.put("queues/%2F/secret-stream", {"durable": True, "arguments": {"x-queue-type": "stream"}})
        api.put("stream/super-streams/%2F/secret-super", {"partitions": 1})
        api.post("bindings/%2F/e/secret-x/q/secret-q", {"routing_key": "k"})
        api.put("ingest-rules/%2F/secret-rule", RULE)
        api.put("parameters/shovel/%2F/secret-shovel", {"value": SHOVEL})
        api.put("parameters/shovel/%2F/secret-shovel/pause")
        api.put("policies/%2F/secret-policy", {"pattern": "^none$", "definition": {"max-length": 1}})
        api.put("operator-policies/%2F/secret-policy", {"pattern": "^none$", "definition": {"max-length": 1}})
        for key in "k", "secret-unroutable":
            api.post("exchanges/%2F/secret-x/publish", message(key, "secret"))
        self.clients = server.mqtt("secret-client"), server.amqp()
        self.clients[1].call(self.clients[1].channel(), "basic.consume", queue="secret-q")
        channel = api.get("channels")[0]
        self.names = {"CHANNEL": channel["name"], "CONNECTION": channel["connection_details"]["name"]}

    def user(self, tags, vhost="/", **permissions):
        self.api.put("users/ada", {"password_hash": rabbit_hash("sha256"), "tags": tags})
        self.api.put(path("vhosts", vhost))
        self.api.put(path("permissions", vhost, "ada"), ALL | permissions)
        return self.api.as_user("ada", "pw")

    def call(self, user, method, at):
        def value(match):
            name, _, given = match[1].partition("=")
            return path(self.names[given]) if given in self.names else given or PARAMETERS.get(name, "x")

        target = re.sub(r"{(.*?)}", value, at)
        body = next((body for end, body in BODIES.items() if target.endswith(end)), {})
        return user.request(method, target, json.dumps(body) if method in ("PUT", "POST", "PATCH") else None)

    def admitted(self, user, requests):
        """The requests that are not refused. None of them may change anything."""
        before = self.state()
        answers = {request: self.call(user, *request) for request in requests}
        assert answers
        wrong = {request: answer for request, answer in answers.items() if answer.status != 401}
        assert wrong or self.state() == before
        return wrong

    def state(self):
        return (self.api.get("definitions"), self.api.get("queues", columns="name,messages"),
                self.api.get("connections", columns="name"), self.api.get("collections/%2F"))


@pytest.fixture
def site(node):
    return Site(node())


def test_the_table_has_every_route(api):
    served = {(method.upper(), at) for at, methods in api.get("openapi.json")["paths"].items() for method in methods}
    assert {(method, re.sub(r"=[^}]*", "", at)) for method, at in rows(*NEEDS)} == served


def test_a_route_refuses_a_user_without_its_tag(site):
    assert site.admitted(site.user("impersonator"), rows(*NEEDS.keys() - {"nothing"})) == {}
    assert site.admitted(site.user("monitoring"), rows("policymaker")) == {}
    assert site.admitted(site.user("policymaker"), rows("monitoring")) == {}
    assert site.admitted(site.user("monitoring,policymaker"), rows("administrator")) == {}


@pytest.mark.parametrize("right", ALL)
def test_a_route_refuses_a_user_without_its_permission(site, right):
    assert site.admitted(site.user("monitoring,policymaker", **{right: "^$"}), rows(right)) == {}
    assert site.admitted(site.user("administrator", **{right: "^$"}), rows(right)) == {}


def test_a_route_refuses_a_user_without_either_permission(site):
    ada = site.user("monitoring,policymaker", configure="^$", write="^$")
    assert site.admitted(ada, rows("configure or write")) == {}


def test_a_route_refuses_the_objects_of_another_user(site):
    admitted = site.admitted(site.user("policymaker"), rows("to own it"))
    # The session of another user looks like one that does not exist.
    assert {(at, answer.status) for (_, at), answer in admitted.items()} <= {
        ("/api/mqtt/sessions/{vhost}/{client_id}", 404)}
    assert site.api.get("mqtt/sessions/%2F/secret-client")


def test_a_closed_virtual_host_is_refused_and_not_listed(site):
    ada = site.user("policymaker", "elsewhere")
    changes = rows(*ALL, "configure or write", "policymaker")
    closed = [request for request in changes if "{vhost}" in request[1]]
    assert site.admitted(ada, [*closed, *rows("the virtual host")]) == {}
    lists = [*rows("management"), *(one for one in rows("policymaker") if one[0] == "GET" and one not in closed)]
    assert [request for request in lists if b"secret" in site.call(ada, *request).body] == []
    assert sum(b"secret" in site.call(site.api, *request).body for request in lists) >= 15
