"""Streams over AMQP 0-9-1 and the management API."""

import json
import os
import subprocess
import time

import pytest

import management
import rawamqp
from conftest import declare, get_all, policies, put, ready_count  # noqa: F401
from support.streams import STREAM, client, clients, consume, in_place, numbered, status, stream, take  # noqa: F401


def ctl(*words):
    command = [os.environ["INTEROP_BINARY"], "ctl", "--data-dir", os.environ["INTEROP_DATA"], "-q", *map(str, words)]
    return subprocess.check_output(command, text=True, timeout=60)


def test_reading_removes_nothing_and_offsets_survive_a_kill(conn, connect, stream, restart):
    put(conn, stream, *numbered(300))
    for _ in range(2):
        assert take(conn, consume(conn, stream, "first", prefetch=7), 300) == in_place(300)
    restart()
    conn = connect()
    put(conn, stream, b"300")
    assert take(conn, consume(conn, stream, "first"), 301) == in_place(301)
    assert ready_count(conn, conn.channel(), stream) == 301


@pytest.mark.parametrize(("offset", "first"), [
    (None, 5), ("next", 5), ("first", 0), ("last", 4), (2, 2), (6, 6), (-1, 0), ("1h", 0), (rawamqp.V("T", 1), 0),
    (rawamqp.V("T", 2**33), 5)])
def test_a_consumer_starts_where_its_offset_says(conn, stream, offset, first):
    put(conn, stream, *numbered(5))
    channel = consume(conn, stream, offset)
    put(conn, stream, *numbered(5, 8))
    assert take(conn, channel, 8 - first) == in_place(first, 8)


def test_a_filter_selects_by_header(conn, stream):
    for body, value in enumerate(["a", "b", None, "c", "a"]):
        put(conn, stream, b"%d" % body, props={"headers": {"x-stream-filter-value": value}} if value else None)
    for arguments, offsets in [({"filter": "a"}, [0, 4]), ({"filter": ["b", "c"]}, [1, 3]),
                               ({"filter": "c", "match_unfiltered": True}, [2, 3])]:
        assert [offset for offset, _ in take(conn, consume(conn, stream, "first", **arguments), 2)] == offsets


@pytest.mark.parametrize(("method", "arguments", "prefetch", "text"), [
    ("basic.consume", {}, 0, "prefetch count is not set"),
    ("basic.consume", {"no_ack": True}, 1, "automatic acknowledgement"),
    ("basic.consume", {"arguments": {"x-stream-offset": "soon"}}, 1, "first, last, next"),
    ("basic.get", {}, 0, "basic.get not supported"),
    ("queue.purge", {}, 0, "queue.purge not supported"),
    ("queue.declare", {"durable": True, "arguments": {"x-queue-type": "quorum"}}, 0, "x-queue-type")])
def test_what_a_stream_refuses(conn, connect, stream, method, arguments, prefetch, text):
    put(conn, stream, b"0")
    other = connect()
    other.call(other.channel(), "basic.qos", prefetch_count=prefetch)
    with pytest.raises((rawamqp.ChannelClosed, rawamqp.ConnectionClosed), match=text):
        other.call(1, method, queue=stream, **arguments)
    assert take(conn, consume(conn, stream, "first"), 1) == in_place(1)


@pytest.mark.parametrize("options", [
    {"durable": False}, {"exclusive": True}, {"auto_delete": True}, {"arguments": STREAM | {"x-message-ttl": 5}},
    {"arguments": STREAM | {"x-max-age": "7 days"}}, {"arguments": STREAM | {"x-max-length": 5}}])
def test_what_a_stream_cannot_be(clients, conn, name, options):
    with pytest.raises(rawamqp.ChannelClosed) as closed:
        declare(conn, conn.channel(), name(), **{"arguments": STREAM} | options)
    assert closed.value.reply_code == 406


def test_a_named_consumer_resumes_before_its_first_unacknowledged_message(conn, connect, api, stream, restart):
    put(conn, stream, *numbered(10))
    channel = consume(conn, stream, "first", consumer_name="audit")
    assert take(conn, channel, 10, ack=False) == in_place(10)
    for tag in (1, 2, 3, 5, 6):
        conn.send(channel, "basic.ack", delivery_tag=tag)
    conn.close()
    assert status(api, stream)["stored_offsets"] == [{"name": "audit", "offset": 2, "lag": 7}]
    restart()
    conn = connect()
    assert take(conn, consume(conn, stream, "first", consumer_name="audit"), 7) == in_place(3, 10)
    conn.close()
    ctl("reset_offset", "--stream", stream, "--reference", "audit", "--to", 7)
    conn = connect()
    assert take(conn, consume(conn, stream, consumer_name="audit"), 2) == in_place(8, 10)


@pytest.mark.parametrize("before", [0, 3])
def test_a_named_consumer_that_acknowledged_nothing_resumes_at_its_start(conn, connect, api, stream, before):
    put(conn, stream, *numbered(before))
    channel = consume(conn, stream, consumer_name="audit")
    put(conn, stream, *numbered(before, 5))
    take(conn, channel, 1, ack=False)
    conn.close()
    conn = connect()
    assert take(conn, consume(conn, stream, consumer_name="audit"), 5 - before) == in_place(before, 5)
    assert api.request("PUT", f"queues/%2F/{stream}/stream/offsets/audit", {"offset": 5}).status == 400


def test_truncation_also_removes_what_a_consumer_has_read_ahead(client, conn, api, stream):
    client.publish(numbered(10))
    client.publish(numbered(10, 20))
    channel = consume(conn, stream, "first", prefetch=1)
    take(conn, channel, 1, ack=False)
    api.post(f"queues/%2F/{stream}/stream/truncate", {"before": 15})
    conn.send(channel, "basic.ack", delivery_tag=1)
    assert take(conn, channel, 5) == in_place(15, 20)


def test_a_message_for_streams_and_queues_is_written_once(conn, api, clients, name):
    def written():
        command = [os.environ["INTEROP_BINARY"], "stats", "--json", "--data-dir", os.environ["INTEROP_DATA"]]
        return json.loads(subprocess.check_output(command, timeout=60))["journal"]["bytes"]

    channel, exchange, queues = conn.channel(), name("x"), [name() for _ in range(4)]
    conn.call(channel, "exchange.declare", exchange=exchange, type="fanout")
    for queue in queues:
        declare(conn, channel, queue, arguments=STREAM if queue != queues[0] else {})
        conn.call(channel, "queue.bind", queue=queue, exchange=exchange)
    conn.call(channel, "confirm.select")
    before, body = written(), os.urandom(50_000)
    conn.publish(channel, exchange, "", body, {"delivery_mode": 2})
    conn.expect(channel, "basic.ack")
    assert 50_000 < written() - before < 100_000
    assert get_all(conn, channel, queues[0]) == [body]
    for queue in queues[1:]:
        assert take(conn, consume(conn, queue, "first"), 1) == [(0, body)]


def test_retention_by_size_keeps_the_newest(conn, clients, api, name, until):
    queue = name()
    declare(conn, conn.channel(), queue, arguments=STREAM | {"x-max-length-bytes": 10_500})
    put(conn, queue, *[b"x" * 1000] * 50)
    first = until(lambda: (found := status(api, queue))["bytes"] <= 10_500 and found["first_offset"])
    assert first in (40, 41)
    assert take(conn, consume(conn, queue, 3), 1)[0][0] == first


def test_a_policy_empties_an_idle_stream_by_age(conn, connect, api, stream, policies, until, restart):
    put(conn, stream, *numbered(5))
    policies.set("age", f"^{stream}$", {"max-age": "1s"}, apply_to="streams")
    until(lambda: status(api, stream)["first_offset"] == 5)
    policies.clear("age")
    restart()
    conn = connect()
    put(conn, stream, b"5")
    assert take(conn, consume(conn, stream, "first"), 1) == in_place(5, 6)


def test_truncation_is_exact_inside_a_batch(client, connect, api, stream, restart):
    client.publish(numbered(20))
    assert "Removed: 7" in ctl("truncate_stream", stream, "--before", 7)
    assert client.read_all(stream) == in_place(7, 20)
    restart()
    conn = connect()
    assert take(conn, consume(conn, stream, "first"), 13) == in_place(7, 20)
    assert api.post(f"queues/%2F/{stream}/stream/truncate", {"before": 20}) == {"removed": 13}
    assert api.request("POST", f"queues/%2F/{stream}/stream/truncate", {"before": 21}).status == 400
    assert [status(api, stream)[key] for key in ("first_offset", "next_offset", "bytes")] == [20, 20, 0]


def test_the_api_browses_by_offset_and_time(client, api, stream):
    def page(**query):
        found = api.get(f"queues/%2F/{stream}/stream/messages", **query)
        return [(one["offset"], one["payload"].encode()) for one in found["messages"]], found["next_offset"]

    client.publish(numbered(5))
    client.subscribe(stream)
    later = client.chunk().time_ms + 20
    time.sleep(0.05)
    client.publish(numbered(5, 8))
    assert page(offset=3, count=4) == (in_place(3, 7), 7)
    assert page(time=later) == (in_place(5, 8), 8)
    assert page(offset=8) == ([], 8)


def test_lag_is_reported(conn, client, api, stream):
    client.publish(numbered(10))
    take(conn, consume(conn, stream, "first", prefetch=3), 3, ack=False)
    client.store_offset("slow", stream, 1)
    client.publish([b"10"])
    assert [(one["next_offset"], one["lag"]) for one in status(api, stream)["readers"]] == [(3, 8)]
    queue = api.get(f"queues/%2F/{stream}")
    assert [queue[key] for key in ("type", "messages", "consumers", "offset_lag")] == ["stream", 11, 1, 8]
    assert ctl("list_stream_readers", stream).split()[-2:] == ["3", "8"]
    assert "slow" in ctl("list_stream_tracking", stream)


def test_definitions_carry_streams(clients, api, name):
    vhost = name("v")
    queue = {"name": "orders", "vhost": vhost, "durable": True, "auto_delete": False, "arguments": STREAM}
    api.post("definitions", {"vhosts": [{"name": vhost}], "queues": [queue]})
    assert api.get(management.path("queues", vhost, "orders"))["type"] == "stream"
    assert api.get(management.path("definitions", vhost))["queues"][0]["arguments"] == STREAM
    assert {one["name"]: one["state"] for one in api.get("feature-flags")}["stream_queue"] == "enabled"
