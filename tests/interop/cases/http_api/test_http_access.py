"""Who gets into the HTTP ports, in which order requests are checked, and changes that are made at once."""

import concurrent.futures
import contextlib
import http.client
import re
import resource
import socket

import pytest

import rawmqtt
from command_line import Ctl
from mqtt_node import node  # noqa: F401
from test_access import rabbit_hash
from test_mqtt_websocket import Socket, frame

ALL = {"configure": ".*", "write": ".*", "read": ".*"}
OPEN = ("/api/login", "/api/login/oauth2", "is-in-service", "ready-to-serve-clients", "below-node-connection-limit",
        "reached-target-cluster-size", "is-leader/{name}")


@pytest.mark.parametrize("listener", ["http", "mqtt-ws"])
def test_a_reverse_proxy_does_not_lend_its_loopback_to_mqtt(node, listener):
    broker = node()
    broker.api().put("users/ada", {"password_hash": rabbit_hash("sha256"), "tags": ""})
    broker.api().put("permissions/%2F/ada", ALL)

    def code(header, *login):
        client = Socket(broker.place(listener), more=header)
        head = rawmqtt.text("MQTT") + bytes([4, 0xC2 if login else 2, 0, 0])
        with client.sock:
            client.sock.sendall(frame(2, rawmqtt.packet(0x10, head + b"".join(map(rawmqtt.text, ["c", *login])))))
            return client.read()[1][3]

    logins = [(), ("guest", "guest"), ("ada", "pw")]
    assert [code("", *login) for login in logins] == [0, 0, 0]
    for header in ("Forwarded: for=192.0.2.1", "x-forwarded-for: 127.0.0.1", "X-Real-IP: 192.0.2.1"):
        assert [code(f"{header}\r\n", *login) for login in logins] == [5, 5, 0], header


@pytest.mark.parametrize("listener", ["http", "metrics"])
def test_idle_strangers_do_not_keep_others_out(node, listener):
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    broker = node(handshake_timeout_seconds=3600)
    api = broker.api()

    def ask(connection):
        connection.request("GET", "/api/whoami", headers={"Authorization": "Basic Z3Vlc3Q6Z3Vlc3Q="})
        with connection.getresponse() as answer:
            return answer.read() and answer.status

    with contextlib.ExitStack() as stack:
        user = stack.enter_context(contextlib.closing(api.connect()))
        assert ask(user) == 200
        api.port, idle = broker.place(listener)[1], []
        for number in range(1100):
            idle.append(stack.enter_context(socket.create_connection(broker.place(listener), 60)))
            idle[-1].sendall(b"GET /api/whoami HT"[:number % 19])
            if number % 100 == 99:
                assert api.request("GET", "/metrics").status == 200
        assert idle[0].recv(1) == b"", "the oldest made room"
        assert ask(user) == 200, "a connection that has logged in is kept"


def is_complete(answer):
    try:
        return bool(answer.read())
    except (http.client.IncompleteRead, ConnectionResetError):
        return False


@pytest.mark.parametrize("listener, patience", [("metrics", 3600), ("http", 15)])
def test_unread_scrapes_give_way(node, listener, patience):
    broker = node(handshake_timeout_seconds=patience)
    api = broker.api()
    api.post("definitions/%2F", {"queues": [{"name": f"{n:0250}", "durable": False} for n in range(1200)]})
    api.port = broker.place(listener)[1]
    with contextlib.ExitStack() as stack:
        unread = []
        for _ in range(16):
            connection = stack.enter_context(contextlib.closing(api.connect()))
            connection.sock = socket.socket()
            connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
            connection.sock.connect(broker.place(listener))
            connection.request("GET", "/metrics/per-object", headers={"Authorization": "Basic Z3Vlc3Q6Z3Vlc3Q="})
            unread.append(connection.getresponse())
        answer = api.request("GET", "/metrics/per-object")
        assert answer.status == 200 and len(answer.body) > 5 << 20, "longer than the socket buffers"
        kept = [is_complete(one) for one in unread]
        assert not kept[0] and kept.count(True) >= 12, "the others were not waited out"


def operations(api):
    for at, methods in api.get("openapi.json")["paths"].items():
        if not at.endswith(OPEN):
            yield from ((method.upper(), at) for method in methods)


def filled(at, value, vhost="%2F"):
    return re.sub(r"{\w+}", value, at.replace("{vhost}", vhost))


def bad_requests(at):
    """Targets and bodies: a body that is no JSON, one of the wrong shape, a bad query and bad paths."""
    yield filled(at, "x"), "{"
    yield filled(at, "x") + "?page=x&if-empty=x&page_size=x&lengths_age=x", '{"unknown": 1, "value": "x", "tags": 1}'
    if "{" in at:
        yield filled(at, "%FF", "%FF"), "{"
        yield filled(at, "x" * 300), "{"


@pytest.mark.parametrize("user, password", [(None, None), ("guest", "wrong"), ("untagged", "pw")])
def test_every_route_checks_the_login_before_the_input(node, user, password):
    api = node().api()
    api.put("users/untagged", {"password_hash": rabbit_hash("sha256"), "tags": ""})
    stranger = api.as_user(user, password)
    statuses = {(method, target): stranger.request(method, target, body).status
                for method, at in operations(api) for target, body in bad_requests(at)}
    assert len(statuses) > 400
    assert {request: status for request, status in statuses.items() if status != 401} == {}


# What only an administrator may change, and what needs another tag than `management`.
ADMINISTRATORS = re.compile(
    r"(PUT|PATCH|POST|DELETE) /api/(users|vhosts|(topic-)?permissions|(user|vhost)-limits|operator-policies"
    r"|cluster-name|definitions|maintenance|watermarks|log-level|auth|control|stop|reload|reset|rebalance|previews/permissions)"
    r"|GET /api/(users|(topic-)?permissions|definitions|backup$|auth/hash)|DELETE /api/mqtt/retained"
    r"|\w+ /api/stats|PUT /api/feature-flags|POST /api/(backup|cluster|standby)/")
MONITORS = re.compile(r"GET /(metrics|api/(nodes|watermarks|maintenance|auth/attempts|mqtt/retained))"
                      r"|GET /api/(backup/status|standby)|POST /api/mqtt/retained")
POLICYMAKERS = re.compile(r"(PUT|DELETE) /api/(policies|exchanges/.*/capture)|POST /api/previews/(policy|ingest-rule)"
                          r"|\w+ /api/(global-)?parameters")


@pytest.mark.parametrize("tag, forbidden", [
    ("management", [ADMINISTRATORS, MONITORS, POLICYMAKERS]),
    ("policymaker", [ADMINISTRATORS, MONITORS]),
    ("monitoring", [ADMINISTRATORS, POLICYMAKERS]),
])
def test_every_route_checks_the_tag_before_the_input(node, tag, forbidden):
    api = node().api()
    api.put("users/ada", {"password_hash": rabbit_hash("sha256"), "tags": tag})
    api.put("permissions/%2F/ada", ALL)
    ada = api.as_user("ada", "pw")
    requests = [(method, *request) for method, at in operations(api) for request in bad_requests(at)
                if any(one.match(f"{method} {at}") for one in forbidden)]
    requests.append(("PUT", "/api/parameters/vhost-limits/%2F/limits", "{"))
    assert len(requests) > 150
    assert [request[:2] for request in requests if ada.request(*request).status != 401] == []


def at_once(broker, *commands):
    """Runs them while commits are slow, so that each reads before the other's change is in force."""
    ctl = Ctl(broker)
    with broker.fault("fdatasync", "delay_enter=500ms"), concurrent.futures.ThreadPoolExecutor() as pool:
        runs = [pool.submit(ctl, *words) for words in commands]
        return [run.exception() is None for run in runs]


def test_two_changes_of_a_user_at_once_both_hold(node):
    broker = node()
    api = broker.api()
    api.put("users/ada", {"password": "old", "tags": ""})
    assert all(at_once(broker, ["change_password", "ada", "new"], ["set_user_tags", "ada", "monitoring"],
                       ["set_user_limits", "ada", '{"max-channels": 1}'],
                       ["set_user_limits", "ada", '{"max-connections": 2}']))
    assert api.as_user("ada", "new").get("whoami")["tags"] == ["monitoring"]
    assert api.get("user-limits/ada")[0]["value"] == {"max-channels": 1, "max-connections": 2}


def test_a_change_does_not_bring_a_deleted_user_back(node):
    broker = node()
    broker.api().put("users/ada", {"password": "old", "tags": "administrator"})
    assert at_once(broker, ["delete_user", "ada"], ["change_password", "ada", "new"])[0]
    assert broker.api().request("GET", "users/ada").status == 404


def test_only_one_of_two_adds_a_user(node):
    broker, passwords = node(), ["one", "two"]
    added = at_once(broker, *(["add_user", "ada", password] for password in passwords))
    verdicts = [broker.api().post("auth/verify", {"username": "ada", "password": one}) for one in passwords]
    assert sorted(added) == [False, True] and [one["authenticated"] for one in verdicts] == added


def test_two_changes_of_a_virtual_host_at_once_both_hold(node):
    broker, limits = node(), [{"max-queues": 1}, {"max-connections": 2}]
    api = broker.api()
    api.put("vhosts/v")
    assert all(at_once(broker, ["update_vhost_metadata", "v", "--description", "shop"], ["trace_on", "-p", "v"],
                       *(["set_vhost_limits", "-p", "v", str(one).replace("'", '"')] for one in limits)))
    assert api.get("vhosts/v", columns="description,tracing") == {"description": "shop", "tracing": True}
    assert api.get("vhost-limits/v")[0]["value"] in limits


def test_patch_changes_only_what_it_names_and_creates_nothing(node):
    api = node().api()
    assert [api.request("PATCH", f"{kind}/x", {"tags": "a"}).status for kind in ("users", "vhosts")] == [404, 404]
    api.put("users/ada", {"password": "pw", "tags": "management"})
    api.call("PATCH", "users/ada", {"tags": "monitoring"})
    assert api.as_user("ada", "pw").get("whoami")["tags"] == ["monitoring"]
    assert api.request("PUT", "users/ada", {"tags": ""}, {"If-None-Match": "*"}).status == 412
    api.call("PATCH", "users/ada", {"password_hash": ""})
    assert api.get("users/ada", columns="tags,password_hash") == {"tags": ["monitoring"], "password_hash": ""}


@pytest.mark.parametrize("reason, told", [("bakım için", "bakım için"), ("two\nlines", "two lines")])
def test_connections_are_closed_with_any_reason(node, reason, told):
    broker = node()
    conn = broker.amqp()
    Ctl(broker)("close_all_connections", reason)
    assert told in conn.expect_connection_close(320).reply_text
