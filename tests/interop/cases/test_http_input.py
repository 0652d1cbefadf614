"""What the management API does with wrong, large, slow and forged requests, and with missing rights."""

import json
import base64
import select
import socket

import management
import pytest
from management import message, path
from mqtt_node import node  # noqa: F401

QUEUE, PUBLISH = "queues/%2F/wrong", "exchanges/%2F/amq.default/publish"


@pytest.mark.parametrize("method, at, body, named", [
    ("PUT", QUEUE, "{", "not_json"),
    ("PUT", QUEUE, "[true]", "not_json"),
    ("PUT", QUEUE, "{} {}", "not_json"),
    ("PUT", QUEUE, '{"arguments":' * 200, "not_json"),
    ("PUT", QUEUE, {"durable": 3}, "durable"),
    ("PUT", QUEUE, {"durabel": True}, "durabel"),
    ("PUT", QUEUE, {"arguments": "x"}, "arguments"),
    ("PUT", QUEUE, {"arguments": {"x-max-length": "x"}}, "x-max-length"),
    ("PUT", QUEUE + "g" * 251, {}, "255"),
    ("PUT", QUEUE + "%0A", {}, "name"),
    ("PUT", "vhosts/a%1Bb", {}, "name: "),
    ("POST", "definitions", {"vhosts": [{"name": "a\x85"}]}, "control characters"),
    ("PUT", QUEUE + "%FF", {}, "name"),
    ("PUT", "exchanges/%2F/wrong", {"type": "tropic"}, "tropic"),
    ("PUT", "policies/%2F/wrong", {"pattern": "(", "definition": {"max-length": 1}}, "pattern"),
    ("POST", PUBLISH, {"routing_key": ""}, "payload"),
    ("POST", PUBLISH, {"routing_key": "", "payload": "", "payload_encoding": None}, "payload_encoding"),
    ("PUT", "policies/%2F/wrong", {"pattern": "a", "definition": {"max-length": 1}, "priority": 2**64 - 1}, "priority"),
    ("POST", PUBLISH, message("", priority=256), "properties.priority"),
    ("POST", PUBLISH, message("", headers={"a": "x" * 200_000}), "properties"),
    ("POST", PUBLISH, message("", "?") | {"payload_encoding": "base64"}, "payload"),
    ("POST", QUEUE + "/get", {"count": 1, "ackmode": "maybe"}, "ackmode"),
    ("GET", "queues?page=1&use_regex=true&name=(", None, "name"),
    ("GET", "queues?columns=" + "," * 100, None, "columns"),
    ("PUT", "queues/%2F/amq.rabbitmq.reply-to", {}, "name"),
    ("PUT", "global-parameters/deep", '{"value":' + "[" * 99 + "]" * 99 + "}", "nesting is limited"),
    ("POST", "definitions/%2F", {"policies": [{"name": "p", "pattern": "", "definition": {"ha-mode": "most"}}]}, "valid ha-mode"),
    ("GET", "overview?lengths_age=60&lengths_incr=0", None, "lengths_incr"),
], ids=lambda value: str(value)[:20])
def test_the_reason_names_the_field(api, method, at, body, named):
    answer = api.request(method, at, body)
    assert answer.status == 400 and named in answer.json["reason"]
    assert api.request("GET", QUEUE).status == 404


def test_bodies_and_heads_are_bounded(api):
    assert api.request("PUT", QUEUE, headers={"Content-Length": 1 << 40}).status == 413
    assert api.request("PUT", QUEUE, iter([b" " * 65536] * 17)).status == 413
    assert api.request("GET", "whoami", headers={"X-Long": "x" * 200_000}).status == 431


def test_slow_clients_are_dropped_while_others_are_served(node):
    api, slow = node(handshake_timeout_seconds=1, connections_max=2).api(), []
    head = b"POST /api/login HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n"
    for sent in [b"", head[:3], head[:30], head + b"{"] * 25:
        slow.append(socket.create_connection((api.host, api.port), 60))
        slow[-1].sendall(sent)
    assert api.get("whoami")["name"] == "guest"
    last_words = [one.makefile("rb").read()[:12] for one in slow]
    assert last_words == [b"", b"", b"", b"HTTP/1.1 408"] * 25


@pytest.mark.parametrize("headers", [{"Origin": "https://evil.example"}, {"Origin": "null"}, {"Sec-Fetch-Site": "same-site"}])
def test_a_page_of_another_site_changes_nothing(api, headers):
    assert api.request("POST", PUBLISH, message(""), headers).status == 403
    assert api.request("POST", PUBLISH, message(""), {"Origin": f"http://{api.host}:{api.port}"}).status == 200


@pytest.mark.parametrize("headers", [{"Host": "rebound.example"}, {"X-Forwarded-For": "192.0.2.1"}])
def test_guest_is_not_reached_by_a_borrowed_loopback(api, headers):
    assert api.request("GET", "whoami", headers=headers).status == 401


@pytest.mark.parametrize("at, kind", [("docs", "text/html"), ("whoami", "application/json"), (path("<b>"), "application/json")])
def test_every_answer_protects_the_browser(api, at, kind):
    headers = api.request("GET", at).headers
    assert (headers.get_content_type(), headers["X-Frame-Options"], headers["X-Content-Type-Options"]) == (kind, "DENY", "nosniff")
    assert "default-src 'self'" in headers["Content-Security-Policy"]


def test_all_that_is_described_wants_a_login(api):
    nobody, without = api.as_user(None), set()
    for at, methods in nobody.get("openapi.json")["paths"].items():
        for method, operation in methods.items():
            assert operation["summary"]
            if nobody.request(method.upper(), at.replace("{", "").replace("}", "")).status != 401:
                without.add(at)
    probes = "is-in-service ready-to-serve-clients below-node-connection-limit reached-target-cluster-size".split()
    probes.append("is-leader/{name}")
    assert without == {"/api/login", "/api/login/oauth2", *(f"/api/health/checks/{probe}" for probe in probes)}
    assert nobody.request("GET", "overview").headers["WWW-Authenticate"].startswith("Basic")


def test_the_socket_needs_none_and_mqtt_shares_the_port(node):
    one = node()
    assert "administrator" in management.Api(one.data / "menzil.sock", user=None).get("whoami")["tags"]
    upgrade = {"Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Version": 13,
               "Sec-WebSocket-Key": "A" * 22 + "==", "Sec-WebSocket-Protocol": "mqtt"}
    assert one.api().request("GET", "/mqtt", headers=upgrade).status == 101


def session(api):
    token = api.as_user(None).post("login", f"username={api.user}&password={api.password}")["token"]["value"]
    return lambda method="GET", at="whoami": api.request(method, at, headers={"Authorization": f"Bearer {token}"}).status


def user(api, called, tags, **permissions):
    api.put(path("users", called), {"password": "pw", "tags": tags})
    if permissions:
        api.put(path("permissions", "/", called), permissions)
    return api.as_user(called, "pw")


def test_sessions_end(api, node, until):
    assert api.request("POST", "login", {"username": "guest", "password": "no"}).status == 401
    somebody = user(api, "somebody", "management")
    first, second = session(somebody), session(somebody)
    assert (first(), first("DELETE", "login"), first(), second()) == (200, 204, 401, 200)
    api.put("users/somebody", {"password": "other", "tags": "management"})
    assert second() == 401
    short = session(node(http_session_seconds=1).api())
    until(lambda: short() == 401)


def test_tags_and_permissions_bound_what_is_seen_and_done(node):
    one = node()
    api, conn = one.api(), one.amqp()
    conn.channel()
    for at in "vhosts/other", "queues/other/q", "queues/%2F/theirs":
        api.put(at)
    plain = user(api, "plain", "management", configure="^mine", write="^mine", read="^mine")
    watcher, untagged = user(api, "watcher", "monitoring,policymaker"), user(api, "untagged", "")
    connection = path("connections", watcher.get("connections")[0]["name"])
    policy = {"pattern": "", "definition": {"max-length": 1}}
    for who, *request in [
        (untagged, "GET", "overview"), (plain, "GET", "nodes"), (plain, "GET", "queues/other"),
        (plain, "GET", connection), (watcher, "DELETE", connection), (watcher, "DELETE", "connections/username/guest"),
        (plain, "PUT", "policies/%2F/p", policy), (watcher, "PUT", "policies/%2F/p", policy),
        (watcher, "PUT", "queues/%2F/mine"), (plain, "PUT", "queues/%2F/yours"), (plain, "DELETE", "queues/%2F/theirs"),
        (plain, "DELETE", "queues/%2F/theirs/contents"), (plain, "POST", PUBLISH, message("theirs")),
        (plain, "POST", "queues/%2F/theirs/get", {"count": 1, "ackmode": "ack_requeue_true"}),
        (plain, "POST", "bindings/%2F/e/amq.topic/q/theirs"),
        (plain, "PUT", "queues/%2F/mine", {"arguments": {"x-dead-letter-exchange": "amq.topic"}}),
    ]:
        assert who.request(*request).status == 401, (who.user, request)
    plain.put("queues/%2F/mine")
    assert (len(plain.get("queues")), len(watcher.get("queues"))) == (2, 3)
    assert plain.get("connections") == plain.get("channels") == []
    api.post(PUBLISH, message("mine"))
    assert plain.post("queues/%2F/mine/replay")["denied"] == 1
    conn.abort()


@pytest.mark.parametrize("change", [("DELETE", "users/adm"), ("PUT", "users/adm", {"password": "pw", "tags": "management"})])
def test_requests_under_way_end_with_the_rights_of_their_user(node, change):
    api, held = node().api(), []
    user(api, "adm", "administrator")
    login = {"Authorization": "Basic " + base64.b64encode(b"adm:pw").decode()}
    follower = api.connect()
    follower.request("GET", "/api/backup?follow=true", headers=login)
    backup = follower.getresponse()
    for method, at in ("PUT", "users/back"), ("POST", "definitions"), ("POST", "control/import"):
        held.append(api.connect())
        held[-1].request(method, f"/api/{at}", headers=login | {"Content-Length": 11, "Expect": "100-continue"})
        assert held[-1].sock.recv(99).startswith(b"HTTP/1.1 100")
    assert api.request(*change).status == 204
    api.put("queues/%2F/afterwards", {"durable": True})
    for one in held:
        one.send(b'{"tags":""}')
        assert one.getresponse().status == 401
    assert backup.status == 200 and b"afterwards" not in backup.read()


def test_parameters_are_bounded_together(node):
    api, large = node().api(), {"value": [{"": 0}] * 10_000}
    assert [api.request("PUT", f"global-parameters/{name}", large).status for name in "aab"] == [201, 204, 400]


def test_what_other_tools_send_is_taken(node):
    api, queue = node().api(), "queues/%2F/q"
    api.put(queue, dict.fromkeys("disk_reads disk_writes memory message_bytes_ram messages_ram consumers".split(), -1))
    api.post(PUBLISH, message("q") | {"delivery_mode": "1", "headers": {}, "props": {}, "mandatory": True})
    assert api.post(queue + "/get", {"count": 1, "ackmode": "ack_requeue_true", "requeue": True})
    for at in queue, "vhosts/%2F":
        api.put(at, api.get(at))
    api.put("users/z", {"password": "a&username=b", "tags": "management", "hashing_algorithm": ""})
    api.post("login", {"username": "z", "password": "a&username=b"})


def test_patterns_say_not(node):
    api = node().api()
    for name in "a", "a.dlq", "dlq.a":
        api.put(path("queues", "/", name))
    for pattern, names in ("^(?!dlq).*", ["a", "a.dlq"]), ("^((?!dlq).)*$", ["a"]), (r".*(?<!\.dlq)$", ["a", "dlq.a"]):
        page = api.request("GET", "queues", page=1, use_regex="true", name=pattern.upper()).json
        api.put("policies/%2F/p", {"pattern": pattern, "definition": {"max-length": 1}})
        assert [one["name"] for one in page["items"]] == [one["name"] for one in api.get("queues") if "policy" in one] == names


def test_json_is_weighed_before_it_is_parsed(node):
    server, dense = node(), ",".join(['{"":0}'] * 149_000)
    api, before = server.api(), server.resident_bytes()
    for method, target in ("PUT", "queues/%2F/q"), ("POST", PUBLISH), ("POST", "definitions"):
        answer = api.request(method, target, '{"arguments":{"\\"":[%s]}}' % dense)
        assert answer.status == 413 and "too many objects" in answer.json["reason"]
    assert server.resident_bytes() - before < 32 << 20
    api.post(PUBLISH, message("q", dense))


def test_large_bodies_are_bounded_together_and_keep_no_small_one_and_no_other_user_out(node, until):
    api, body = node().api(), json.dumps({"value": [{"": 0}] * 11_000}).encode()
    headers = {"Authorization": "Basic Z3Vlc3Q6Z3Vlc3Q=", "Content-Length": str(len(body))}
    unfinished = []
    while api.request("PUT", "global-parameters/a", body + b"?").status != 503:
        assert len(unfinished) < 100
        unfinished.append(api.connect())
        unfinished[-1].request("PUT", "/api/global-parameters/a", body[:-1], headers)
    api.put("queues/%2F/q", {"durable": True})
    user(api, "other", "policymaker").put("global-parameters/b", body)
    api.delete("global-parameters/b")
    for connection in unfinished:
        connection.close()
    until(lambda: api.request("PUT", "global-parameters/a", body).status == 201)


def test_unfinished_logins_keep_no_large_body_out(node):
    api = node().api()
    unfinished = [api.connect() for _ in range(100)]
    for connection in unfinished:
        connection.request("POST", "/api/login", b"{" * 4000, {"Content-Length": "4001"})
    api.put("global-parameters/a", {"value": [{"": 0}] * 11_000})
    for connection in unfinished:
        connection.close()


def test_answers_that_a_user_leaves_unread_are_few_and_hold_up_nobody_else(node, until):
    server = node(handshake_timeout_seconds=3600)
    api, owner = server.api(), management.Api(server.data / "menzil.sock", user=None)
    user(api, "idle", "policymaker")
    api.put("global-parameters/long", {"value": "x" * 400_000})
    login, unread = base64.b64encode(b"idle:pw"), [socket.socket() for _ in range(17)]

    def ask(one):
        # Or the system's buffers would take the whole answer.
        one.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 536)
        one.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
        one.connect((api.host, api.port))
        one.sendall(b"GET /api/global-parameters HTTP/1.1\r\nAuthorization: Basic %s\r\n\r\n" % login)

    def logins():
        return owner.get("auth/attempts/" + owner.get("nodes")[0]["name"])[0]["auth_attempts"]

    before = logins()
    for one in unread[:-1]:
        ask(one)
        assert one.recv(12) == b"HTTP/1.1 200"
    ask(unread[-1])
    until(lambda: logins() == before + len(unread))
    assert len(api.get("global-parameters/long")["value"]) == 400_000
    assert not select.select(unread[-1:], [], [], 0.1)[0]
    api.delete("users/idle")
    unread[0].close()
    assert unread[-1].recv(12) == b"HTTP/1.1 401", "its rights are those of when its turn comes"
    for one in unread:
        one.close()


@pytest.mark.parametrize("kind, condition", [("queues", "if-empty=1"), ("queues", "if-unused"), ("exchanges", "if-unused=yes")])
def test_a_condition_that_is_not_understood_deletes_nothing(api, kind, condition):
    at = path(kind, "/", "guarded")
    api.put(at)
    assert api.request("DELETE", f"{at}?{condition}").status == 400
    api.delete(at)
