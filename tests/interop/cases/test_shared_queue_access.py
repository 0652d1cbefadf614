"""The queue of an MQTT shared subscription needs the permissions of its filter, on every path."""

import pytest
import stomp_fixtures
from amqp1_fixtures import session_on
from link_fixtures import ALL, Site, until
from mqtt_fixtures import durable
from mqtt_node import node  # noqa: F401
from test_auth_backends import needs, service_paths
from test_mqtt_access import ADA, GUEST, OF_GUEST, rule
from tls_fixtures import may, pki  # noqa: F401
from web_service import web_service

from management import path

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
    server = node(**stomp_fixtures.LISTENERS)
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
    with stomp_fixtures.raw(server).connect(login="ada", passcode="pw") as client:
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


DIVERTING = {"max-length": 0, "dead-letter-exchange": "", "dead-letter-routing-key": "out"}


def set_policy(server, definition):
    Site(server).declare("mail")
    server.api(**ADA).put("policies/%2F/p", {"pattern": "^m", "apply-to": "queues", "definition": definition})


def assert_policy_skips_only_backlogs(server, definition):
    api = server.api()
    assert api.get("policies/%2F/p")["definition"] == definition
    assert api.get("queues/%2F/mail")["effective_policy_definition"] == definition
    before = Site(server).count(SECRET)
    server.mqtt(level=5, **GUEST).publish("cmd/2", b"later", 1)
    assert Site(server).count(SECRET) == before + 1
    assert api.get("policies/%2F", usage="true")[0]["skips_shared_subscriptions"]


@restrictions
def test_the_limit_of_a_restricted_user_skips_backlogs_also_after_an_import(server, how):
    restrict(server, how)
    set_policy(server, {"max-length": 0})
    exported = server.api().get("definitions/%2F")["policies"]
    server.api().delete("policies/%2F/p")
    server.api().post("definitions/%2F", {"policies": exported})
    assert Site(server).count(SECRET) == 1
    assert_policy_skips_only_backlogs(server, {"max-length": 0})


def test_the_policy_of_a_user_without_permissions_skips_backlogs(server):
    server.api().put("permissions/%2F/ada", {"configure": "", "write": "", "read": ""})
    set_policy(server, DIVERTING)
    assert Site(server).count("out") == 0
    assert_policy_skips_only_backlogs(server, DIVERTING)


@pytest.mark.parametrize("how", ["permissions", "rules", "deletion"])
def test_a_policy_leaves_backlogs_when_its_creator_loses_a_topic(server, how):
    set_policy(server, DIVERTING)
    until(lambda: Site(server).count("out") == 2)
    assert server.api().get("definitions")["policies"][0]["definition"] == DIVERTING
    server.crash()
    if how == "deletion":
        server.api().delete("users/ada")
    else:
        restrict(server, how)
    until(lambda: not server.api().get(path("queues", "/", SECRET))["effective_policy_definition"])
    assert_policy_skips_only_backlogs(server, DIVERTING)
    server.crash()
    assert Site(server).count(SECRET) == 1
