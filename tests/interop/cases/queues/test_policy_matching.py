"""Policies that turn on ApsaraMQ's rules for matching bindings."""

import pytest

from conftest import declare, get_all, ready_count, settled_publish
from test_policies import exactly


@pytest.fixture
def channel(conn, broker):
    if not broker.menzil:
        pytest.skip("about Menzil's own policy keys")
    channel = conn.channel()
    conn.call(channel, "confirm.select")
    return channel


def bound_queue(conn, channel, queue, exchange, **binding):
    declare(conn, channel, queue, exclusive=True)
    conn.call(channel, "queue.bind", queue=queue, exchange=exchange, **binding)
    return queue


@pytest.mark.parametrize("own", [{}, {"x-empty-matches-any": False}])
def test_a_policy_makes_an_empty_binding_value_match_any(conn, channel, policies, name, own):
    exchange = name("x")
    conn.call(channel, "exchange.declare", exchange=exchange, type="headers", auto_delete=True, arguments=own)
    queue = bound_queue(conn, channel, name(), exchange, arguments={"region": ""})

    def routed():
        for region in "emea", "":
            settled_publish(conn, channel, exchange, "", region.encode(), {"headers": {"region": region}})
        return get_all(conn, channel, queue)

    assert routed() == [b""]
    policies.set(exchange, exactly(exchange), {"empty-matches-any": True}, apply_to="exchanges")
    assert routed() == ([b""] if own else [b"emea", b""])
    policies.clear(exchange)
    assert routed() == [b""]
    policies.set(exchange, exactly(exchange), {"empty-matches-any": True}, apply_to="exchanges")
    bound_queue(conn, channel, name(), exchange, arguments={"other": ""})
    conn.call(channel, "queue.unbind", queue=queue, exchange=exchange, arguments={"region": ""})
    assert routed() == []


def test_a_policy_caps_binding_weights(conn, channel, policies, name):
    exchange = name("x")
    conn.call(channel, "exchange.declare", exchange=exchange, type="x-consistent-hash", auto_delete=True)
    light, _ = (bound_queue(conn, channel, name(), exchange, routing_key=weight) for weight in ("20", "10000"))

    def light_share():
        conn.call(channel, "queue.purge", queue=light)
        for key in range(200):
            settled_publish(conn, channel, exchange, str(key))
        return ready_count(conn, channel, light)

    assert light_share() < 15
    policies.set(exchange, exactly(exchange), {"max-weight": 20}, apply_to="exchanges")
    assert 50 < light_share() < 150
