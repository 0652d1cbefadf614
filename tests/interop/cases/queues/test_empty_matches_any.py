"""The exchange argument `x-empty-matches-any`: an empty string in a binding matches on the header's presence."""

import os
import subprocess

import pytest

from conftest import get_all
from mqtt_node import node  # noqa: F401
from rawamqp import ChannelClosed

ON = {"x-empty-matches-any": True}
MESSAGES = {b"both": {"h": 1, "x-h": "a"}, b"empty": {"h": ""}, b"x": {"x-h": "a"}, b"none": {"other": ""}}
EXPECTED = {"all": [b"both", b"empty"], "any": [b"both", b"empty"], "all-with-x": [b"both"],
            "any-with-x": [b"both", b"empty", b"x"]}


def declare(conn, channel, kind, arguments):
    conn.call(channel, "exchange.declare", exchange="x", type=kind, durable=True, arguments=arguments)


def bind(conn, channel, mode):
    conn.call(channel, "queue.declare", queue=mode, durable=True)
    conn.call(channel, "queue.bind", queue=mode, exchange="x", arguments={"x-match": mode, "h": "", "x-h": ""})


@pytest.mark.parametrize("kind, more", [("headers", {}), ("x-delayed-message", {"x-delayed-type": "headers"})])
def test_it_holds_for_every_mode_and_after_a_restart(node, kind, more):
    server = node()
    conn = server.amqp()
    channel = conn.channel()
    declare(conn, channel, kind, ON | more)
    for mode in EXPECTED:
        bind(conn, channel, mode)
    server.crash()
    conn = server.amqp()
    channel = conn.channel()
    for body, headers in MESSAGES.items():
        conn.publish(channel, "x", "", body, {"headers": headers})
    assert {mode: get_all(conn, channel, mode) for mode in EXPECTED} == EXPECTED

    conn.call(channel, "queue.unbind", queue="any", exchange="x", arguments={"x-match": "any", "h": "", "x-h": ""})
    conn.call(channel, "basic.consume", queue="all", no_ack=True)
    conn.publish(channel, "x", "", b"late", {"headers": {"h": "value", "x-delay": 1}})
    assert conn.expect(channel, "basic.deliver").body == b"late"
    assert get_all(conn, channel, "any") == []

    command = [os.environ["INTEROP_BINARY"], "explain", "route", "--exchange", "x", "--header", "h=1",
               "--data-dir", server.data]
    assert "h present (x-empty-matches-any)" in subprocess.check_output(command, text=True, timeout=60)


def test_it_is_validated_and_compared(node):
    conn = node().amqp()

    def refusal(kind, arguments):
        with pytest.raises(ChannelClosed) as closed:
            declare(conn, conn.channel(), kind, arguments)
        return closed.value.reply_text

    assert "must be true or false" in refusal("headers", {"x-empty-matches-any": "true"})
    assert "requires an exchange that routes by headers" in refusal("topic", ON)
    assert "exchanges accept x-empty-matches-any" in refusal("headers", {"x-empty-match-any": True})
    channel = conn.channel()
    declare(conn, channel, "headers", {"x-empty-matches-any": False})
    declare(conn, channel, "headers", {})
    assert "inequivalent arg 'x-empty-matches-any'" in refusal("headers", ON)
    bind(conn, channel, "all")
    for body, headers in MESSAGES.items():
        conn.publish(channel, "x", "", body, {"headers": headers})
    assert get_all(conn, channel, "all") == [b"empty"]
