"""Peeking shows what a consumer would get, and changes nothing."""

import base64

import pytest

from mqtt_node import node  # noqa: F401
from support.messages import PERSISTENT, payloads, send, server, user  # noqa: F401

QUEUE = "queues/%2F/q"
MESSAGES, SCAN = f"{QUEUE}/messages", f"{QUEUE}/scan"


def declare(server, **arguments):
    api = server.api()
    api.put(QUEUE, {"durable": True, "arguments": {f"x-{k.replace('_', '-')}": v for k, v in arguments.items()}})
    return api


def numbered(count):
    """Persistent and transient messages with priorities and groups."""
    return [("q", b"%d" % n, {"delivery_mode": 2 if n % 7 < 4 else 1, "priority": n % 3, "headers": {"g": f"g{n}"}})
            for n in range(count)]


def as_got(messages):
    return [{key: value for key, value in one.items() if key not in ("id", "state", "arrived_at")}
            for one in messages]


@pytest.mark.parametrize(
    "arguments", [{}, {"max_priority": 5}, {"queue_type": "quorum"}, {"group_header": "g"}], ids=str)
def test_peeking_equals_getting_and_changes_nothing(server, arguments):
    api = declare(server, **arguments)
    send(server, "", numbered(600))
    api.post(f"{QUEUE}/get", {"count": 3, "ackmode": "reject_requeue_true"})
    before = api.get("stats/queues/%2F/q")
    peeked = api.get(MESSAGES, count=1000)
    paged, after = [], ""
    while after is not None:
        page = api.get(SCAN, count=37, after=after)
        paged, after = paged + page["messages"], page["next"]
    assert paged == peeked
    assert [api.get(f"{MESSAGES}/{peeked[at]['id']}") for at in (0, 301, 599)] == [peeked[at] for at in (0, 301, 599)]
    assert api.get("stats/queues/%2F/q") == before
    assert [one["redelivered"] for one in peeked] == [True] * 3 + [False] * 597
    assert as_got(peeked) == api.post(f"{QUEUE}/get", {"count": 1000, "ackmode": "ack_requeue_false"})
    assert api.get(MESSAGES) == []
    assert api.request("GET", f"{MESSAGES}/{peeked[0]['id']}").status == 404


def test_after_a_crash_it_shows_the_redelivered_flag_that_a_consumer_gets(server):
    api = declare(server)
    send(server, "", [("q", b"%d" % n, PERSISTENT) for n in range(50)])
    api.post(f"{QUEUE}/get", {"count": 2, "ackmode": "ack_requeue_true"})
    server.crash()
    peeked = api.get(MESSAGES, count=50)
    assert peeked[0]["redelivered"]
    assert as_got(peeked) == api.post(f"{QUEUE}/get", {"count": 50, "ackmode": "ack_requeue_false"})


def test_it_does_not_keep_a_queue_from_expiring(node, until):
    api = declare(node(), expires=500)
    until(lambda: api.request("GET", MESSAGES).status == 404, pause=0.02)


def test_unacknowledged_and_retrying_messages(server, until):
    api = declare(server, delayed_retry_type="failed", delayed_retry_min=600_000)
    send(server, "", numbered(9))
    conn = server.amqp()
    channel = conn.channel()
    conn.call(channel, "basic.get", queue="q")
    conn.call(channel, "basic.qos", prefetch_count=2)
    conn.call(channel, "basic.consume", queue="q", consumer_tag="worker")
    conn.send(channel, "basic.reject", delivery_tag=conn.expect(channel, "basic.deliver").delivery_tag, requeue=True)
    until(lambda: payloads(api, "q", state="unacknowledged") == ["0", "2", "3"])
    held = api.get(MESSAGES, state="unacknowledged")
    assert [one["holder"]["consumer_tag"] for one in held] == [None, "worker", "worker"]
    assert {one["holder"]["channel"] for one in held} == {api.get("channels")[0]["name"]}
    assert api.get(SCAN, state="unacknowledged", count=2)["next"] == held[1]["id"]
    assert api.get(f"{MESSAGES}/{held[1]['id']}") == held[1]
    [waiting] = api.get(MESSAGES, state="retrying")
    assert (waiting["payload"], waiting["properties"]["headers"]["x-delivery-count"]) == ("1", 1)
    assert waiting["retry_at"].endswith("Z")
    assert payloads(api, "q") == ["4", "5", "6", "7", "8"]
    conn.abort()


@pytest.mark.parametrize("delivery_mode", [1, 2])
def test_large_and_binary_bodies(server, delivery_mode):
    api, large = declare(server), bytes(range(256)) * 10_000 + b"needle"
    send(server, "", [("q", body, {"delivery_mode": delivery_mode}) for body in (b"", large, large, b"last")])
    shown = api.get(MESSAGES, truncate=200)
    assert [one["payload_bytes"] for one in shown] == [0, len(large), len(large), 4]
    assert (base64.b64decode(shown[2]["payload"]), shown[2]["payload_encoding"]) == (large[:200], "base64")
    assert payloads(api, "q", encoding="base64", size_max=4) == ["", "bGFzdA=="]
    assert len(payloads(api, "q", contains="needle", truncate=1)) == 2
    answer = api.request("GET", f"{MESSAGES}/{shown[2]['id']}/body")
    assert answer.body == large
    assert answer.headers["Content-Type"] == "application/octet-stream"
    assert answer.headers["Content-Disposition"].startswith("attachment")


def test_filters(node):
    server = node()
    api = declare(server)
    api.post("bindings/%2F/e/amq.topic/q/q", {"routing_key": "#"})
    send(server, "amq.topic", [
        ("order.eu.paid", b"a", {"headers": {"tenant": "acme", "try": 2}, "message_id": "m=1"}),
        ("order.us", b"b timeout", {"headers": {"tenant": "other", "a/b": True}}),
        ("", b"c", None),
    ])
    for options, found in [
        ({"key": "order.*"}, "b"), ({"key": "order.#"}, "ab"), ({"key": "#.paid"}, "a"), ({"key": "#"}, "abc"),
        ({"key": "*.#.us.#"}, "b"), ({"key": "order"}, ""), ({"header": "tenant"}, "ab"), ({"header": "a/b=true"}, "b"),
        ({"header": ["tenant=acme", "try=2"]}, "a"), ({"header": ["tenant=acme", "try=3"]}, ""),
        ({"property": "message_id=m=1"}, "a"), ({"contains": "timeout"}, "b"), ({"size_min": 2}, "b"),
    ]:
        assert "".join(payloads(api, "q", truncate=1, **options)) == found, options
    assert api.get(MESSAGES, count=0) == []
    for option, value in ("count", -1), ("state", "x"), ("encoding", "x"), ("after", "x"), ("cause", "{}"):
        answer = api.request("GET", MESSAGES, **{option: value})
        assert (answer.status, answer.json["reason"].split(":")[0]) == (400, option)


def test_a_scan_stops_at_its_budget_and_continues(node):
    server = node()
    api = declare(server)
    send(server, "", [("q", b"hay", None)] * 10_500 + [("q", b"needle", None)])
    first = api.get(SCAN, contains="needle")
    assert (first["messages"], first["scanned"]) == ([], 10_000)
    rest = api.get(SCAN, contains="needle", after=first["next"])
    assert ([one["payload"] for one in rest["messages"]], rest["scanned"], rest["next"]) == (["needle"], 501, None)


def test_it_needs_read_permission_and_respects_exclusive_queues(node):
    server = node()
    api = declare(server)
    conn = server.amqp()
    conn.call(conn.channel(), "queue.declare", queue="private", exclusive=True)
    send(server, "", [("q", b"a", None), ("private", b"b", None)])
    reader, writer = user(api, "reader", read=".*"), user(api, "writer", write=".*", configure=".*")
    one = f"{MESSAGES}/{api.get(MESSAGES)[0]['id']}"
    for target in MESSAGES, SCAN, one, f"{one}/body", f"{QUEUE}/dead-letters":
        assert (reader.request("GET", target).status, writer.request("GET", target).status) == (200, 401), target
    assert payloads(api, "private") == ["b"]
    assert reader.request("GET", "queues/%2F/private/messages").status == 400
    conn.abort()


def test_delayed_messages_follow_the_permissions_of_their_exchange(node):
    server = node()
    api = server.api()
    for name in "mine", "theirs":
        api.put(f"exchanges/%2F/{name}", {"type": "fanout", "durable": True, "arguments": {"x-delayed": True}})
        send(server, name, [("key", b"x", {"headers": {"x-delay": 600_000}})])
    reader, writer = user(api, "reader", read="^mine$"), user(api, "writer", write="^mine$")
    assert [(one["name"], one["waiting"]) for one in reader.get("delayed-exchanges")] == [("mine", 1), ("theirs", 1)]
    page = reader.get("delays/%2F")
    assert (page["waiting"], [one["exchange"] for one in page["delays"]]) == (1, ["mine"])
    assert reader.request("GET", "delays/%2F", exchange="theirs").status == 401
    assert writer.get("delays/%2F")["delays"] == []
    ids = {"ids": [page["delays"][0]["id"]]}
    assert reader.request("POST", "delays/%2F/mine/cancel", ids).status == 401
    assert writer.request("POST", "delays/%2F/theirs/cancel", ids).status == 401
    assert writer.post("delays/%2F/mine/cancel", ids) == {"cancelled": ids["ids"], "absent": []}
