"""The queue of an MQTT shared subscription needs the permissions of its filter, on every path."""

import pytest

from management import path
from mqtt_fixtures import durable
from mqtt_node import node  # noqa: F401
from support import stomp_clients
from support.amqp1 import session_on
from support.links import ALL, Site
from support.polling import until
from test_auth_backends import needs, service_paths
from test_mqtt_access import ADA, GUEST, OF_GUEST, rule
from test_oauth2 import EVERYTHING, issuer  # noqa: F401
from tls_fixtures import may, pki  # noqa: F401
from web_service import web_service

SECRET, OWN = "mqtt.share/g/cmd/#", "mqtt.share/g/own/#"
HINT = "topic permissions and topic rules"
restrictions = pytest.mark.parametrize("how", ["permissions", "rules"])


def fill(server, prefix):
    """Leaves one message in the queue of a group whose member is offline."""
    member = server.mqtt(f"member-{prefix[:9]}", **GUEST, **durable(5))
    member.subscribe((f"$share/g/{prefix}/#", 1))
    member.disconnect()
    server.mqtt(level=5, **GUEST).publish(f"{prefix}/1", b"private", 1)


@pytest.fixture
def server(node):
    server = node(**stomp_clients.LISTENERS)
    server.api().put("users/ada", {"password": "pw", "tags": "policymaker"})
    server.api().put("permissions/%2F/ada", ALL)
    Site(server).declare("out")
    fill(server, "cmd")
    fill(server, "own")
    return server


def restrict(server, how):
    if how == "rules":
        server.reload(OF_GUEST + rule("readwrite", "own/#"))
    else:
        server.api().put("topic-permissions/%2F/ada", {"exchange": "amq.topic", "write": "^own", "read": "^own"})


@restrictions
def test_no_protocol_reaches_the_backlog_of_a_forbidden_filter(server, how):
    restrict(server, how)
    with server.amqp(**ADA) as conn:
        for method in "basic.get", "basic.consume", "queue.purge", "queue.delete":
            assert not may(conn, method, queue=SECRET), method
        assert conn.call(conn.channel(), "basic.get", queue=OWN).body == b"private"
    with stomp_clients.raw(server).connect(login="ada", passcode="pw") as client:
        client.send("SUBSCRIBE", destination="/amq/queue/" + SECRET.replace("/", "%2F"), id="1")
        assert HINT in client.last_error()[1]
    with pytest.raises(Exception, match=HINT):
        session_on(server, **ADA).receiver("/" + path("queues", SECRET))
    assert Site(server).count(SECRET) == 1


@restrictions
def test_no_route_reaches_the_backlog_of_a_forbidden_filter(server, how):
    restrict(server, how)
    ada, queue = server.api(**ADA), path("queues", "/", SECRET)
    [shown] = server.api().get(f"{queue}/messages")
    reads = ["messages", f"messages/{shown['id']}", f"messages/{shown['id']}/body", "scan", "export", "dead-letters"]
    for method, route, body in [
        *(("GET", route, None) for route in reads),
        ("POST", "get", {"count": 1, "ackmode": "ack_requeue_false", "encoding": "auto"}),
        ("POST", "move", {"to": "out"}),
        ("POST", "copy", {"to": "out"}),
        ("POST", "replay", {}),
        ("POST", "delete-messages", {}),
        ("DELETE", "contents", None),
    ]:
        answer = ada.request(method, f"{queue}/{route}", body)
        assert answer.status in (401, 403), (route, answer)
    assert HINT in ada.request("GET", f"{queue}/export").json["reason"]
    assert [ada.get("rights/%2F", queue=name)["read"] for name in (SECRET, OWN)] == [False, True]
    assert [one["payload"] for one in ada.get(path("queues", "/", OWN, "messages"))] == ["private"]
    assert ada.request("POST", path("queues", "/", OWN, "copy"), {"to": SECRET}).status >= 400
    assert Site(server).count(SECRET) == 1


@restrictions
def test_a_consumer_and_a_shovel_stop_when_the_filter_is_revoked(server, how):
    site = Site(server)
    shovel = {"src-uri": "amqp://", "src-queue": SECRET, "src-predeclared": True, "dest-uri": "amqp://",
              "dest-queue": "out"}
    server.api(**ADA).put("parameters/shovel/%2F/s", {"value": shovel})
    until(lambda: site.count("out") == 1 and site.count(SECRET) == 0)
    with server.amqp(**ADA) as conn:
        conn.call(conn.channel(1), "basic.consume", queue=SECRET, no_ack=True)
        restrict(server, how)
        conn.expect(1, "basic.cancel")
        assert HINT in site.failure()
        server.mqtt(level=5, **GUEST).publish("cmd/2", b"later", 1)
        assert (site.count(SECRET), site.count("out")) == (1, 1)


@restrictions
def test_a_restricted_user_cannot_dead_letter_a_backlog(server, how):
    def put(pattern, apply_to="queues"):
        policy = {"pattern": pattern, "apply-to": apply_to, "definition": {"dead-letter-exchange": "amq.fanout"}}
        return server.api(**ADA).request("PUT", "policies/%2F/p", policy)

    assert put(".*").status == 201
    restrict(server, how)
    for pattern in ".*", "cmd", r"^mqtt\.share/later/", "^(out|m)":
        answer = put(pattern)
        assert answer.status == 401 and "shared subscription" in answer.json["reason"], (pattern, answer)
    for pattern in "^out", "^mqtt$", r"^mqtt\.shared", r"^(orders|mail)\..*$":
        assert put(pattern).status == 204, pattern
    assert put(".*", "quorum_queues").status == 204


def test_a_truncated_name_needs_every_topic_below_its_complete_levels(server):
    long = "x" * 300
    fill(server, f"own/a/{long}")
    fill(server, f"own/b/{long}")
    server.reload(OF_GUEST + rule("read", "own/#") + rule("deny", f"own/b/{long}/1"))
    names = sorted(one["name"] for one in server.api().get("queues") if "~" in one["name"])
    with server.amqp(**ADA) as conn:
        assert [may(conn, "basic.get", queue=name) for name in names] == [True, False]


def test_an_http_backend_is_asked_for_the_filter(node, pki, tmp_path):
    needs("http", tmp_path)

    def answer(route, form):
        if route == "/user":
            return "allow management"
        return "deny" if form.get("routing_key") == "cmd.#" else "allow"

    with web_service(pki, answer) as url:
        server = node(service_paths(url) + f'topic_path = "{url}/topic"', auth_backends="internal,http", auth_ca=pki.ca)
        fill(server, "cmd")
        fill(server, "own")
        for queue, status in (SECRET, 401), (OWN, 200):
            assert server.api(**ADA).request("GET", path("queues", "/", queue, "messages")).status == status
        with server.amqp(**ADA) as conn:
            assert [may(conn, "basic.get", queue=name) for name in (SECRET, OWN)] == [False, True]


DEAD_LETTERS = {"dead-letter-exchange": "", "dead-letter-routing-key": "out"}


def set_policy(api, name, definition, pattern="^mqtt", priority=0):
    """Returns the status."""
    policy = {"pattern": pattern, "apply-to": "queues", "definition": definition, "priority": priority}
    return api.request("PUT", f"policies/%2F/{name}", policy).status


@restrictions
def test_no_policy_change_shortens_a_forbidden_backlog(server, how):
    restrict(server, how)
    ada = server.api(**ADA)
    assert set_policy(ada, "own", {"max-length": 0}, "/own/") == 201
    assert set_policy(ada, "low", {"max-length": 0}) == 401
    assert set_policy(ada, "high", {"max-length": 1000}, priority=1) == 401
    assert set_policy(server.api(), "high", {"max-length": 1}, priority=1) == 201
    assert set_policy(ada, "high", {"max-length": 2, "message-ttl": 0, "expires": 1}, priority=1) == 204
    assert set_policy(ada, "low", {"max-length": 0}) == 201
    assert ada.request("DELETE", "policies/%2F/high").status == 401
    assert (Site(server).count(SECRET), Site(server).count(OWN)) == (1, 0)


@restrictions
def test_empty_permissions_do_not_exempt_a_policymaker_with_forbidden_topics(server, how):
    server.api().put("permissions/%2F/ada", {"configure": "", "write": "", "read": ""})
    assert set_policy(server.api(**ADA), "before", DEAD_LETTERS) == 201
    restrict(server, how)
    assert set_policy(server.api(**ADA), "after", DEAD_LETTERS) == 401


@pytest.mark.parametrize("how", ["permissions", "cleared", "deleted"])
@pytest.mark.parametrize("is_layered", [True, False])
def test_a_backlog_keeps_dead_lettering_when_a_policymaker_loses_a_right(server, how, is_layered):
    api, ada = server.api(), server.api(**ADA)
    assert set_policy(api if is_layered else ada, "base", DEAD_LETTERS | {"max-length": 1}) == 201
    if is_layered:
        assert set_policy(ada, "top", {"message-ttl": 9_999_999, "layered": True}, priority=1) == 201
    if how == "permissions":
        restrict(server, how)
    else:
        api.delete("users/ada" if how == "deleted" else "permissions/%2F/ada")
    server.mqtt(level=5, **GUEST).publish("cmd/2", b"later", 1)
    until(lambda: Site(server).count("out") == 1)


def test_the_policy_of_a_token_holder_applies_to_backlogs(node, issuer):
    server = node(issuer.settings)
    Site(server).declare("out")
    fill(server, "cmd")
    api = server.api(user="alice", password=issuer.token(scope=f"{EVERYTHING} mq.tag:policymaker"))
    assert set_policy(api, "p", DEAD_LETTERS | {"max-length": 0}) == 201
    until(lambda: Site(server).count("out") == 1)


def test_the_deletion_of_a_last_member_counts_the_backlog(server):
    api, session = server.api(), "mqtt/sessions/%2F/member-cmd"
    assert api.get(session)["shared_queued"] == 1
    assert api.request("DELETE", session + "?if-messages-at-most=0").status == 409
    server.mqtt("second", **GUEST, **durable(5)).subscribe(("$share/g/cmd/#", 1))
    api.delete(session + "?if-messages-at-most=0")
