"""PCRE patterns in policies, permissions, topic permissions and list filters."""

import pytest

from management import path
from mqtt_node import node  # noqa: F401
from rawamqp import ChannelClosed, Conn, Target

NAMES = ["<a>", "a-b.c", "amq", "eu.eu", "orders", "orders.dlq", "orders_error"]
EXPONENTIAL, HARD = "^(a|aa)+(?<!a)$|^easy$", "a" * 200
LIMIT = {"max-length": 1}


def with_policy(api):
    return [one["name"] for one in api.get("queues") if "policy" in one]


def log_in(server, **permissions):
    api = server.api()
    api.put("users/ada", {"password": "secret", "tags": ""})
    api.put("permissions/%2F/ada", {"configure": ".*", "write": ".*", "read": ".*"} | permissions)
    return Conn.open(Target(server.host, server.port, "ada", "secret"))


def is_allowed(conn, action):
    channel = conn.channel()
    try:
        action(channel)
        conn.call(channel, "basic.qos")
    except ChannelClosed as closed:
        assert closed.reply_code == 403
        return False
    return True


def may_declare(conn, queue):
    return is_allowed(conn, lambda channel: conn.call(channel, "queue.declare", queue=queue, durable=True))


def test_a_pattern_means_the_same_everywhere_and_after_a_restart(node):
    server = node()
    api = server.api()
    for name in NAMES:
        api.put(path("queues", "/", name), {"durable": True})
    for pattern, expected in [
        (r"^(?!a)(?!.*\.dlq$).*r", ["orders", "orders_error"]),
        (r"^orders.*(?<!\.dlq)$", ["orders", "orders_error"]),
        (r"\<a\>", ["<a>"]),
        (r"^\Qa-b.\E\p{L}\Z", ["a-b.c"]),
        (r"^(\w++)\.\1$", ["eu.eu"]),
    ]:
        page = api.get("queues", page=1, use_regex="true", name=pattern)
        assert [one["name"] for one in page["items"]] == expected
        api.put("policies/%2F/p", {"pattern": pattern, "definition": LIMIT})
        assert with_policy(api) == expected
        conn = log_in(server, configure=pattern)
        assert [name for name in NAMES if may_declare(conn, name)] == expected
        conn.abort()
    server.crash()
    assert with_policy(server.api()) == ["eu.eu"]


@pytest.mark.parametrize("pattern", [r"^{username}\.(?!admin)", r"^\Q{username}.\E(?!admin)"])
def test_topic_permissions_combine_variables_and_look_around(node, pattern):
    server = node()
    conn = log_in(server)
    server.api().put("topic-permissions/%2F/ada", {"exchange": "amq.topic", "write": pattern, "read": ""})
    keys = ["ada.x", "ada.admin", "bob.x"]
    allowed = [is_allowed(conn, lambda at, key=key: conn.publish(at, "amq.topic", key, b"")) for key in keys]
    assert allowed == [True, False, False]


def test_a_pattern_over_its_limit_does_not_match_and_is_logged(node, until):
    server = node()
    api = server.api()
    for name in HARD, "easy":
        api.put(path("queues", "/", name), {"durable": True})
    api.put("policies/%2F/slow", {"pattern": EXPONENTIAL + "|a", "definition": LIMIT})
    assert with_policy(api) == ["easy"]
    until(lambda: "policy not applied: its pattern exceeded the backtracking limit" in server.logged())

    answer = api.request("GET", "queues", page=1, use_regex="true", name=EXPONENTIAL)
    assert answer.status == 400 and "use a simpler one" in answer.json["reason"]

    conn = log_in(server, configure=EXPONENTIAL + "|a")
    assert [may_declare(conn, name) for name in ("easy", HARD, HARD + "a")] == [True, False, False]
    until(lambda: "access denied: a permission's pattern exceeded" in server.logged())
    assert server.logged().count("a permission's pattern exceeded") == 1

    server.crash()
    assert with_policy(server.api()) == ["easy"]
