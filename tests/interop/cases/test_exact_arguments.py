"""Arguments that JSON has no type for come back from an export as they were."""

import decimal

from conftest import declare
from management import message
from mqtt_node import node  # noqa: F401

from rawamqp import V

MATCHED = {"bytes": V("x", b"\xff\x00a"), "legible": V("x", b"abc"), "no-text": b"\xfe", "whole": 5, "a": "text",
           "price": decimal.Decimal("1.10"), "list": [1, V("x", b"b")], "table": {"z": 1, "a": V("f", 0.1)}}
ALL = MATCHED | {"x-since": V("T", 7)}


def test_the_round_trip_is_exact_and_an_edit_counts(node):
    old, new = node(), node()
    conn = old.amqp()
    channel = conn.channel()
    declare(conn, channel, "q", arguments=ALL)
    conn.call(channel, "exchange.declare", exchange="x", type="headers", durable=True, arguments=ALL)
    conn.call(channel, "queue.bind", queue="q", exchange="x", arguments=ALL)
    exported = old.api().get("definitions/%2F")
    for server in old, new:
        server.api().post("definitions/%2F", exported)
        assert server.api().get("definitions/%2F") == exported
    conn = new.amqp()
    conn.publish(conn.channel(), "x", "", b"x", {"headers": MATCHED})
    conn.close()
    assert new.api().get("queues/%2F/q")["messages"] == 1

    (queue,) = exported["queues"]
    queue["name"], queue["arguments"]["bytes"] = "other", "edited"
    new.api().post("definitions/%2F", exported)
    assert new.api().get("queues/%2F/other")["arguments"] == queue["arguments"]
    queue["menzil_arguments"] = "AAAA"
    assert "menzil_arguments" in new.api().request("POST", "definitions/%2F", exported).json["reason"]


def test_a_repeated_key_comes_back_with_all_its_values(node):
    old, new = node(), node()
    conn = old.amqp()
    channel = conn.channel()
    declare(conn, channel, "q")
    for colours in ["red", "blue"], ["blue", "blue"], ["blue"]:
        arguments = [("x-match", "any"), *(("colour", one) for one in colours)]
        conn.call(channel, "queue.bind", queue="q", exchange="amq.match", arguments=arguments)
    exported = old.api().get("definitions/%2F")
    assert [one["arguments"]["colour"] for one in exported["bindings"]] == ["blue"] * 3
    for server in old, new:
        server.api().post("definitions/%2F", exported)
        assert server.api().get("definitions/%2F") == exported
        assert server.api().post("exchanges/%2F/amq.match/publish", message("", headers={"colour": "red"}))["routed"]
