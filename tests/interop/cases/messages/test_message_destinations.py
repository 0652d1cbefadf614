"""What becomes of a message that an operator moves, copies, replays or migrates."""

import pytest

from mqtt_node import node  # noqa: F401
from support import links
from support.message_actions import QUORUM, STREAM, act, dead_letters_to, numbers, shared, site  # noqa: F401
from support.messages import PERSISTENT, send, user
from support.migration import migrate


def fail_deliveries(site, queue, count):
    with site.node.amqp() as conn:
        channel = conn.channel()
        for _ in range(count):
            conn.call(channel, "basic.get", queue=queue)


@pytest.mark.parametrize("action", ["move", "copy", "restore"])
def test_an_operators_action_ends_a_dead_letter_cycle(site, until, action, tmp_path):
    site.queue("failed")
    site.queue("retry", **dead_letters_to("jobs", ttl=20))
    site.queue("jobs", *numbers(3), **QUORUM, **dead_letters_to("failed"), **{"x-delivery-limit": 0})
    for _ in range(2):
        fail_deliveries(site, "jobs", 3)
        until(lambda: site.bodies("failed") == numbers(3))
        if action == "restore":
            site.menzil("messages", "export", "failed", "-y", "-o", tmp_path / "file")
            site.menzil("publish", "--format", "json", "--queue", "retry", tmp_path / "file")
        else:
            site.menzil("messages", action, "failed", "--to", "retry")
        site.api.delete("queues/%2F/failed/contents")
        until(lambda: site.api.get("queues/%2F/retry")["messages"] == 0)
        assert site.bodies("jobs") == numbers(3)
    deaths = site.take("jobs").props["headers"]["x-death"]
    assert [(one["queue"], one["count"]) for one in deaths] == [("retry", 2), ("jobs", 2)]


def test_a_cycle_that_begins_after_a_move_still_ends(site, until):
    site.queue("seen")
    site.api.post("bindings/%2F/e/amq.fanout/q/seen")
    site.queue("loop", "a", **{"x-message-ttl": 1, "x-dead-letter-exchange": "amq.fanout"})
    until(lambda: site.bodies("seen") == ["a"])
    site.api.post("bindings/%2F/e/amq.fanout/q/loop")
    act(site.api, "move", "seen", to="loop")
    until(lambda: site.api.get("queues/%2F/loop")["messages"] == 0)
    assert site.bodies("seen") == ["a"]


def test_a_move_stops_before_a_stream_discards_messages(site):
    bodies = [one.ljust(900) for one in numbers(5)]
    site.queue("from", *bodies)
    site.queue("to", **STREAM, **{"x-max-length-bytes": 2000})
    assert "after 2 messages moved to queue 'to': stream 'to' is full" in site.menzil(
        "messages", "move", "from", "--to", "to", code=1)
    assert site.bodies("to") + site.bodies("from") == bodies


@pytest.mark.parametrize("arguments", [{}, dead_letters_to("absent"), dead_letters_to("to")])
def test_a_move_stops_before_a_message_expires_at_once(site, arguments):
    site.queue("from", "a", "b")
    site.queue("to", **{"x-message-ttl": 0}, **arguments)
    assert "x-message-ttl" in site.menzil("messages", "move", "from", "--to", "to", code=1)
    assert site.bodies("from") == ["a", "b"]
    with site.node.amqp() as conn:
        channel = conn.channel()
        conn.call(channel, "basic.qos", prefetch_count=1)
        conn.call(channel, "basic.consume", queue="to")
        assert act(site.api, "move", "from", to="to")["stopped"] == "destination_discards"
        assert (conn.expect(channel, "basic.deliver").body, site.bodies("from")) == (b"a", ["b"])


def test_a_moved_message_may_expire_at_once_into_a_queue_that_keeps_it(site, until):
    site.queue("from", "a", "b")
    site.queue("kept")
    site.queue("to", **dead_letters_to("kept", ttl=0))
    site.menzil("messages", "move", "from", "--to", "to")
    until(lambda: site.bodies("kept") == ["a", "b"])


@pytest.mark.parametrize("arguments", [{"x-message-ttl": 0}, {"x-max-length": 0}])
def test_a_replay_leaves_a_message_that_its_queue_would_discard(site, arguments):
    site.queue("captured")
    site.api.put("exchanges/%2F/orders", {"type": "direct", "arguments": {"alternate-exchange": "amq.fanout"}})
    site.api.post("bindings/%2F/e/amq.fanout/q/captured")
    send(site.node, "orders", [("key", b"a", PERSISTENT)])
    site.queue("to", **arguments)
    site.api.post("bindings/%2F/e/orders/q/to", {"routing_key": "key"})
    assert (site.api.post("queues/%2F/captured/replay")["refused"], site.bodies("captured")) == (1, ["a"])


def test_a_moved_message_keeps_its_exchange_only_with_the_right_to_publish_there(site):
    site.queue("q", "plain")
    site.queue("to")
    site.api.post("bindings/%2F/e/amq.topic/q/q", {"routing_key": "#"})
    send(site.node, "amq.topic", [("open", b"open", {}), ("secret", b"secret", {})])
    result = act(user(site.api, "eve", read=".*", write="^amq.default$"), "move", "q", to="to")
    assert (result["affected"], result["stopped"]) == (1, "denied") and "amq.topic" in result["reason"]
    eve = user(site.api, "eve", read=".*", write=".*")
    site.api.put("topic-permissions/%2F/eve", {"exchange": "amq.topic", "write": "^open", "read": ".*"})
    assert "secret" in act(eve, "copy", "q", to="to")["reason"]
    assert site.bodies("to") == ["plain", "open"]


def test_a_replay_takes_no_foreign_exchange_from_a_clients_header(site):
    death = {"queue": "to", "reason": "rejected", "exchange": "amq.direct", "routing-keys": ["pay"]}
    site.queue("q", "a", properties={"headers": {"x-death": [death]}})
    site.queue("to")
    ada = user(site.api, "ada", read=".*", write="^amq.default$")
    assert (ada.post("queues/%2F/q/replay", {"to": "queue"})["denied"], site.bodies("to")) == (1, [])


def test_a_migrated_message_keeps_its_route_and_enters_only_its_queue(node):
    here, there = links.Site(node()), links.Site(node())
    there.declare("billing", {"x-dead-letter-exchange": "amq.direct"}, "amq.topic", "order.*")
    there.declare("audit", QUORUM, "amq.topic", "copy")
    there.declare("dead", None, "amq.direct", "order.paid")
    there.publish("order.paid", [b"m"], "amq.topic", headers={"CC": ["copy"]}, user_id="guest", delivery_mode=1)
    words = ["--from", f"http://guest:guest@127.0.0.1:{there.server.ports['http']}", "--data-dir", here.server.data]
    migrate(*words, "--apply")
    migrate(*words, "--messages")
    here.server.crash()
    with here.open() as conn:
        got = conn.call(1, "basic.get", queue="billing")
        conn.send(1, "basic.reject", delivery_tag=got.delivery_tag)
        conn.close()
    assert (got.exchange, got.routing_key, got.message_count) == ("amq.topic", "order.paid", 0)
    assert (got.props["headers"]["CC"], got.props["user_id"], got.props["delivery_mode"]) == (["copy"], "guest", 1)
    assert (here.bodies("dead", 1), here.bodies("audit")) == ([b"m"], [b"m"])
    there.declare("log", STREAM)
    there.publish("log", [b"a", b"b"])
    done = migrate(*words, "--messages", code=3)
    assert 'Not moved: queue "log"' in done.stdout and "not moved: 2" in done.stderr
