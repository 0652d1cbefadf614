"""The lag of stream consumers, resetting their offsets, and searching and following a stream."""

import json
import os
import pty
import signal
import subprocess
import time

import rawamqp
import rawstream
from cluster import Cluster
from conftest import declare, put
from support.streams import STREAM, client, clients, consume, in_place, numbered, stream, take  # noqa: F401


def command(*words):
    return [os.environ["INTEROP_BINARY"], *map(str, words), "--data-dir", os.environ["INTEROP_DATA"]]


def run(*words, stdin=subprocess.DEVNULL):
    return subprocess.run(command(*words), text=True, timeout=60, capture_output=True, stdin=stdin, check=False)


def lags(api, stream, *fields):
    return {one["name"]: tuple(one[field] for field in fields) for one in api.get("stream/offsets/%2F", stream=stream)}


def store(api, stream, **offsets):
    for consumer, offset in offsets.items():
        api.put(f"queues/%2F/{stream}/stream/offsets/{consumer}", {"offset": offset})


def reset(api, stream, consumer, body, **query):
    return api.request("POST", f"queues/%2F/{stream}/stream/offsets/{consumer}/reset", body, **query)


def test_lag_counts_the_messages_of_batches_and_tells_missed_ones_apart(client, api, stream, until):
    client.publish_entries({1: rawstream.sub_batch(numbered(10)), 2: rawstream.sub_batch(numbered(10, 20))})
    for consumer, offset in ("slow", 2), ("fast", 12), ("done", 19), ("beyond", 99):
        client.store_offset(consumer, stream, offset)
    until(lambda: len(lags(api, stream)) == 4)
    api.post(f"queues/%2F/{stream}/stream/truncate", {"before": 8})
    assert lags(api, stream, "resume_offset", "lag", "missed", "connected") == {
        "slow": (8, 12, 5, False), "fast": (13, 7, 0, False), "done": (20, 0, 0, False), "beyond": (20, 0, 0, False)}
    until(lambda: lags(api, stream, "lag_seconds")["slow"] >= (1,))
    assert lags(api, stream, "lag_seconds")["done"] == (0,)
    metrics = api.request("GET", "/metrics/per-object").body.decode()
    labels = f'{{vhost="/",queue="{stream}",consumer="slow"}} '
    for family, value in ("consumer_lag_messages", "12\n"), ("consumer_missed_messages", "5\n"), \
                         ("stored_offset_lag", "17\n"), ("consumer_lag_seconds", ""):
        assert f"menzil_stream_{family}{labels}{value}" in metrics
    rows = json.loads(run("ctl", "list_stream_offsets", stream, "--formatter", "json").stdout)
    assert [(row["name"], row["lag"], row["missed"]) for row in rows][-2:] == [("fast", 7, 0), ("slow", 12, 5)]
    assert "there is no stream" in run("ctl", "list_stream_offsets", "misspelt").stderr


def test_a_consumer_that_stopped_before_its_first_message_has_lag(conn, api, stream, until):
    put(conn, stream, *numbered(5))
    take(conn, consume(conn, stream, "first", consumer_name="audit"), 1, ack=False)
    until(lambda: lags(api, stream, "lag", "connected") == {"audit": (5, True)})
    conn.close()
    until(lambda: lags(api, stream, "lag", "connected") == {"audit": (5, False)})


def test_a_reset_warns_of_a_consumer_that_is_or_may_be_connected(client, api, stream):
    def warnings(consumer):
        return " ".join(reset(api, stream, consumer, {"to": "next"}, dry_run="true").json["warnings"])

    client.publish(numbered(5))
    store(api, stream, named=1, other=1)
    client.subscribe(stream, properties={"name": "named"})
    assert "is connected" in warnings("named")
    assert not warnings("other")
    client.subscribe(stream, subscription=1)
    assert lags(api, stream, "connected") == {"named": (True,), "other": (None,)}
    assert "without a name" in warnings("other")


def test_a_reset_says_what_it_skips_or_repeats_and_survives_a_kill(client, connect, api, stream, restart):
    client.publish(numbered(6))
    client.subscribe(stream)
    later = client.chunk().time_ms + 20
    time.sleep(0.05)
    client.publish(numbered(6, 10))
    store(api, stream, audit=3)
    for body, expected in [({"to": "first"}, [0, 0, 4]), ({"to": "last"}, [6, 2, 0]), ({"to": "next"}, [10, 6, 0]),
                           ({"offset": 3}, [3, 0, 1]), ({"time": later}, [6, 2, 0])]:
        plan = reset(api, stream, "audit", body, dry_run="true").json
        assert [plan[key] for key in ("resume_offset", "skipped", "repeated")] == expected, body
    for body in {}, {"to": "soon"}, {"offset": 11}, {"to": "first", "offset": 1}:
        assert reset(api, stream, "audit", body).status == 400, body
    assert reset(api, stream, "audit", {"to": "next"}, dry_run="ture").status == 400
    assert reset(api, stream, "misspelt", {"to": "first"}).status == 404
    assert lags(api, stream, "resume_offset") == {"audit": (4,)}
    assert "finds no stored offset" in reset(api, stream, "audit", {"to": "first"}).json["warnings"][-1]
    restart()
    conn = connect()
    assert take(conn, consume(conn, stream, "next", consumer_name="audit"), 10) == in_place(10)


def test_the_command_asks_before_a_reset(conn, api, stream):
    put(conn, stream, *numbered(10))
    store(api, stream, audit=3)
    words = "ctl", "reset_offset", "--stream", stream, "--reference", "audit", "--resume-at"
    refused = run(*words, "next")
    assert (refused.returncode, lags(api, stream, "lag")) == (64, {"audit": (6,)})
    assert "skipped: 6, repeated: 0" in refused.stderr
    for answer, lag in (b"n\n", 6), (b"y\n", 2):
        keyboard, terminal = pty.openpty()
        os.write(keyboard, answer)
        run(*words, 8, stdin=terminal)
        os.close(keyboard)
        os.close(terminal)
        assert lags(api, stream, "lag") == {"audit": (lag,)}
    assert "skipped: 0, repeated: 8" in run(*words, "2h", "--yes").stdout


def replace(conn, api, stream, count):
    api.delete(f"queues/%2F/{stream}")
    api.put(f"queues/%2F/{stream}", {"durable": True, "arguments": STREAM})
    put(conn, stream, *numbered(count))


def test_a_confirmed_reset_does_not_apply_to_another_stream(conn, api, stream):
    put(conn, stream, *numbered(3))
    store(api, stream, audit=1)
    words = command("ctl", "reset_offset", "--stream", stream, "--reference", "audit", "--resume-at", "next")
    keyboard, terminal = pty.openpty()
    with subprocess.Popen(words, stdin=terminal, stderr=subprocess.PIPE) as asking:
        try:
            assert asking.stderr.read(7) == b"Resumes"
            replace(conn, api, stream, 10)
            store(api, stream, audit=0)
            os.write(keyboard, b"y\n")
            assert asking.wait(60) != 0 and b"has been replaced" in asking.stderr.read()
        finally:
            os.close(keyboard)
            os.close(terminal)
    assert lags(api, stream, "lag") == {"audit": (9,)}


def test_the_tail_does_not_keep_its_offset_in_another_stream(conn, api, stream):
    put(conn, stream, b"old")
    words = command("ctl", "tail_stream", stream)
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as tail:
        try:
            assert "from offset 1" in tail.stdout.readline()
            put(conn, stream, b"last")
            assert "last" in tail.stdout.readline()
            tail.send_signal(signal.SIGSTOP)
            replace(conn, api, stream, 5)
            tail.send_signal(signal.SIGCONT)
            assert "recreated" in tail.stdout.readline() and tail.stdout.readline().startswith("0\t")
        finally:
            tail.kill()


def test_a_search_is_bounded_and_continues(client, conn, api, stream):
    for start in range(0, 25_000, 5000):
        client.publish_entries({start: rawstream.sub_batch(numbered(start, start + 5000))})
    put(conn, stream, b"paid", props={"headers": {"order": "42"}})
    route = f"queues/%2F/{stream}/stream/messages"
    page = api.get(route, contains="9999")
    assert [one["offset"] for one in page["messages"]] == [9999]
    assert [page[key] for key in ("scanned", "next_offset", "end_offset")] == [10_000, 10_000, 25_001]
    assert api.get(route, contains="99", count=2)["next_offset"] == 200
    assert api.request("GET", route, offset="soon").status == 400

    def search(*words):
        found = run("ctl", "search_stream", stream, "--formatter", "json", *words)
        return [one["offset"] for one in json.loads(found.stdout)], found.stderr

    assert search("--contains", 9999) == ([9999, 19999], "")
    assert search("--header", "order=42") == ([25_000], "")
    offsets, hint = search("--from", 20_000, "--count", 2)
    assert offsets == [20_000, 20_001] and "--from 20002" in hint


def test_the_tail_prints_new_matches_as_text_until_the_stream_is_deleted(conn, api, stream):
    put(conn, stream, b"old match")
    with subprocess.Popen(command("ctl", "tail_stream", stream, "--contains", "match"), stdout=subprocess.PIPE,
                          text=True) as tail:
        try:
            assert "from offset 1" in tail.stdout.readline()
            put(conn, stream, b"other", b"match \x1b[2J")
            cells = tail.stdout.readline().rstrip().split("\t")
            assert (cells[0], cells[-1]) == ("2", r"match \u{1b}[2J")
            api.delete(f"queues/%2F/{stream}")
            assert tail.wait(20) != 0
        finally:
            tail.kill()


def test_a_stream_does_not_count_as_queued(conn, api, stream, name):
    def listed(**query):
        return {one["name"] for one in api.get("queues", **query)} & {stream, queue}

    def totals():
        found = api.get("overview")["queue_totals"]
        return found["messages_ready"], found["messages_in_streams"]

    queue, before = name(), totals()
    declare(conn, conn.channel(), queue)
    put(conn, stream, *numbered(50))
    put(conn, queue, *numbered(3))
    ready, in_streams = totals()
    assert (ready - before[0], in_streams - before[1]) == (53, 50)
    assert [listed(), listed(streams="only"), listed(streams="exclude")] == [{stream, queue}, {stream}, {queue}]
    assert api.request("GET", "queues", streams="no").status == 400
    top = run("top", "--once").stdout
    assert f"Messages  {ready - in_streams} ready" in top and "without streams" in top
    assert queue in top and stream not in top
    assert stream in run("top", "--once", "--filter", stream).stdout


def test_a_reset_through_a_follower_survives_a_failover():
    with Cluster() as cluster:
        leader, (follower, _) = cluster.leader(), cluster.followers()
        conn, api = rawamqp.Conn.open(leader.target()), follower.api()
        declare(conn, conn.channel(), "events", arguments=STREAM)
        put(conn, "events", *numbered(10))
        conn.close()
        store(api, "events", audit=6)
        done = reset(api, "events", "audit", {"to": "first"}).json
        assert done["repeated"] == 7
        leader.kill()
        cluster.leader()
        assert api.get("queues/%2F/events/stream/messages")["stream_id"] == done["stream_id"]
        [row] = api.get("stream/offsets")
        assert (row["name"], row["lag"], row["connected"]) == ("audit", 10, False) and row["lag_seconds"] is not None
        assert api.get("overview")["queue_totals"]["messages_in_streams"] == 10
