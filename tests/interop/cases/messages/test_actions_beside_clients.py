"""Moves, replays, exports and imports while clients change the same queues."""

import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.message_actions import QUORUM, STREAM, act, dead_letters_to, hold, numbers, shared, site  # noqa: F401
from support.message_imports import line, restore  # noqa: F401
from support.messages import user
from support.replays import bind, capture, history, replay
from support.transfers import PIPES, deletion

FROM_WORK = history(("work", ""))


def reject(conn, channel, tags):
    for tag in tags:
        conn.send(channel, "basic.reject", delivery_tag=tag, requeue=True)
    conn.call(channel, "queue.declare", queue="q", passive=True)


def test_a_confirmed_deletion_spares_messages_that_begin_to_match(site):
    site.queue("q", *numbers(4), **QUORUM)
    with site.node.amqp() as conn:
        reject(conn, hold(conn, 4), [1, 2, 3, 4])
        reject(conn, hold(conn, 2), [1, 2])
        channel = hold(conn, 4)
        reject(conn, channel, [3, 4])
        for _ in range(2):
            reject(conn, hold(conn, 2), [1, 2])
        reject(conn, channel, [1, 2])
        with deletion(site, "--header", "x-delivery-count=4") as (process, agree):
            reject(conn, hold(conn, 2), [1, 2])
            agree(b"y")
            assert process.communicate()[0] == b"2 messages deleted\n"
    assert site.bodies("q") == numbers(2)


def test_a_filtered_deletion_succeeds_if_consumers_take_other_messages(site):
    site.queue("q", "a", "match")
    with deletion(site, "--contains", "match") as (process, agree):
        site.take("q")
        agree(b"y")
        assert (process.communicate()[0], process.returncode) == (b"1 message deleted\n", 0)


@pytest.mark.parametrize("options", [["--count", 2], ["--size-min", 1]])
def test_a_count_or_a_filter_passes_over_an_expired_message(site, until, options):
    site.queue("q", "a")
    site.put("q", "expired", properties={"expiration": "0"})
    site.put("q", "b")
    until(lambda: len(site.api.request("GET", "queues/%2F/q/export").body.splitlines()) == 2)
    assert "2 messages deleted" in site.menzil("messages", "delete", "q", "--yes", *options)


@pytest.mark.parametrize("is_purged", [True, False])
def test_a_filtered_export_counts_unexamined_messages_and_fails_for_destroyed_ones(site, is_purged):
    site.queue("q", *[b"x" * 200_000] * 80)
    command = site.command("messages", "export", "q", "--size-min", 1)
    with subprocess.Popen(command, **PIPES) as export, site.node.amqp() as conn:
        export.stdout.readline()
        hold(conn, 79)
        if is_purged:
            site.api.delete("queues/%2F/q/contents")
        else:
            site.take("q")
        assert ["payload" in json.loads(one) for one in export.stdout] == [True] * 78
        assert "Not examined: 1 message" in export.stderr.read()
    assert export.returncode == is_purged


def test_an_export_fails_if_the_reader_of_its_named_pipe_ends(site, tmp_path):
    site.queue("q", *[b"x" * 200_000] * 10)
    os.mkfifo(tmp_path / "pipe")
    with subprocess.Popen(site.command("messages", "export", "q", "--output", tmp_path / "pipe"), **PIPES) as export:
        (tmp_path / "pipe").open().close()
        assert "incomplete" in export.stderr.read()
    assert export.returncode


@pytest.mark.parametrize("way", ["move", "copy", "replay", "import", "amqp"])
def test_a_stream_at_its_limit_discards_only_older_messages_for_an_action(site, restore, until, way):
    bodies = [one.ljust(9000) for one in numbers(4)]
    site.queue("work", *["x" * 9000] * 3, **STREAM, **{"x-max-length-bytes": 20_000})
    site.queue("q", *bodies, properties=FROM_WORK)
    if way == "replay":
        assert replay(site.api, "q", to="queue")["refused"] == 2
    elif way in ("move", "copy"):
        first = site.api.post(f"queues/%2F/q/{way}", {"to": "work", "count": 1})
        assert act(site.api, way, "q", to="work", after=first["next"])["stopped"] == "destination_full"
    else:
        restore(way, "work", [line(body) for body in bodies], code=1)
    until(lambda: site.bodies("work") == bodies[:2])


def test_a_move_into_a_stream_keeps_its_earlier_messages_after_a_restart(site):
    site.queue("to", *["o" * 900] * 2, **STREAM, **{"x-max-length-bytes": 2000})
    site.queue("q", *["x" * 900] * 3)
    first = site.api.post("queues/%2F/q/move", {"to": "to", "count": 1})
    site.node.crash()
    assert act(site.api, "move", "q", to="to", after=first["next"])["affected"] == 1


def test_no_line_of_a_restore_over_amqp_overtakes_one_that_did_not_fit(site, restore):
    site.queue("q", **{"x-max-length-bytes": 4})
    assert "lines 2-4" in restore("amqp", "q", [line(body) for body in ("a", "long", "b", "c")], code=1)
    assert site.bodies("q") == ["a"]


def test_a_target_that_was_full_refuses_the_rest_of_a_replay(site):
    site.queue("work", **{"x-max-length": 1})
    site.queue("q", *"abc", properties=FROM_WORK, **QUORUM)
    first = replay(site.api, "q", to="queue", count=2)
    site.node.crash()
    site.take("work")
    assert [one["option"] for one in replay(site.api, "q", after=first["next"])["refusals"]] == [None]
    replay(site.api, "q", to="queue")
    assert (site.bodies("work"), site.bodies("q")) == (["b"], ["c"])


def test_a_replay_covers_only_the_messages_that_were_ready_at_its_start(site):
    site.queue("work")
    site.queue("q", *"abc", properties=FROM_WORK, **{"x-max-priority": 3})
    with site.node.amqp() as conn:
        channel = hold(conn, 1)
        start = replay(site.api, "q", to="queue", count=0)
        site.take("q")
        reject(conn, channel, [1])
    site.put("q", "new", properties=FROM_WORK | {"priority": 2})
    done = replay(site.api, "q", after=start["next"])
    assert (done["missing"], done["skipped"], site.bodies("work")) == (1, 0, ["c"])


def test_captured_messages_that_cannot_be_replayed_stay_ready(site):
    site.queue("q", *"ab", **QUORUM, **{"x-delayed-retry-type": "all", "x-delayed-retry-min": 600_000})
    done = replay(site.api, "q")
    assert (done["unroutable"], done["remaining"]) == (2, 2)


def test_a_move_through_a_ttl_of_0_uses_the_room_of_the_dead_letter_queue(site, until):
    site.queue("q", *numbers(5))
    site.queue("dead", **{"x-max-length": 3})
    site.queue("to", **dead_letters_to("dead", ttl=0))
    assert "dead-letter queue" in site.menzil("messages", "move", "q", "--to", "to", code=1)
    until(lambda: site.bodies("dead") == numbers(3))
    assert site.bodies("q") == numbers(3, 5)


def consume(conn, queue):
    conn.channel(1)
    conn.call(1, "basic.consume", queue=queue)


def acknowledge(conn):
    delivery = conn.expect(1, "basic.deliver")
    conn.send(1, "basic.ack", delivery_tag=delivery.delivery_tag)
    return delivery.body.decode()


def test_a_destination_keeps_room_for_retries_but_not_for_unacknowledged_messages(site):
    retries = {"x-delayed-retry-type": "all", "x-delayed-retry-min": 600_000, "x-max-length": 2}
    site.queue("q", *"ab", **QUORUM, **retries)
    site.queue("from", *"cd")
    with site.node.amqp() as conn:
        reject(conn, hold(conn, 2), [1])
        assert act(site.api, "move", "from", to="q")["stopped"] == "destination_full"
    assert site.bodies("from") == ["d"]


@pytest.mark.parametrize("way", ["move", "expiry", "replay", "import", "amqp", "outbox"])
def test_an_action_delivers_in_order_to_the_consumer_of_a_short_queue(site, restore, way):
    site.queue("work", **{"x-max-length": 3})
    site.queue("q", *numbers(9), properties=FROM_WORK)
    with site.node.amqp() as conn, ThreadPoolExecutor() as pool:
        consume(conn, "work")
        received = pool.submit(lambda: [acknowledge(conn) for _ in range(9)])
        if way == "move":
            act(site.api, "move", "q", to="work")
        elif way == "expiry":
            site.queue("to", **dead_letters_to("work", ttl=0))
            act(site.api, "move", "q", to="to")
        elif way == "replay":
            replay(site.api, "q", to="queue")
        else:
            restore(way, "work", site.export("q"))
        assert received.result() == numbers(9)


@pytest.mark.parametrize("way", ["move", "replay", "import", "amqp"])
def test_a_message_that_can_never_fit_blocks_no_other(site, restore, way):
    site.queue("work", **{"x-max-length-bytes": 3})
    site.queue("q", "long", "a", properties=FROM_WORK)
    if way == "move":
        assert "larger than" in site.menzil("messages", "move", "q", "--to", "work", code=1)
    elif way == "replay":
        assert replay(site.api, "q", to="queue")["refused"] == 1
    else:
        restore(way, "work", site.export("q"), code=1)
    assert site.bodies("work") == ["a"]


def test_an_idle_consumer_does_not_admit_a_message_that_can_never_fit(site):
    site.queue("work", **{"x-max-length-bytes": 3})
    site.queue("q", "long", properties=FROM_WORK)
    with site.node.amqp() as conn:
        consume(conn, "work")
        assert "larger than" in site.menzil("messages", "move", "q", "--to", "work", code=1)
        assert replay(site.api, "q", to="queue", allow_full=True)["refused"] == 1
    assert site.bodies("q") == ["long"]


def test_allow_full_does_not_leave_out_a_queue_with_a_busy_consumer(site):
    bind(site, "archive")
    bind(site, "work", **{"x-max-length": 1})
    capture(site, "abc")
    with site.node.amqp() as conn:
        consume(conn, "work")
        assert replay(site.api, "captured", allow_full=True)["replayed"] == 3
        assert [acknowledge(conn) for _ in range(3)] == list("abc")


def test_allow_full_leaves_out_a_queue_only_while_it_is_full(site):
    bind(site, "work", "old", **{"x-max-length": 1})
    site.queue("captured", *"abc", properties=history(("work", "amq.topic")))
    first = replay(site.api, "captured", to="exchange", allow_full=True, count=1)
    bind(site, "archive")
    second = replay(site.api, "captured", to="exchange", allow_full=True, count=1, after=first["next"])
    site.take("work")
    assert replay(site.api, "captured", to="exchange", allow_full=True, after=second["next"])["refused"] == 1
    assert (site.bodies("archive"), site.bodies("captured")) == (["b"], ["a", "c"])


def test_each_run_of_an_outbox_may_fill_a_stream(site, restore):
    site.queue("log", **STREAM, **{"x-max-length-bytes": 20_000})
    said = restore("outbox", "log", [line("x" * 9000)] * 4, code=1)
    assert "another run would discard" in said and "--timeout" not in said
    assert "2 lines confirmed" in restore("outbox", "log", [])


def test_a_shovel_that_imports_obeys_only_the_retention_of_a_stream(site, until):
    site.queue("log", **STREAM, **{"x-max-length-bytes": 2000})
    site.queue("q", *["x" * 900] * 4, "last")
    ends = {"src-uri": "amqp://", "src-queue": "q", "dest-uri": "amqp://", "dest-queue": "log"}
    site.api.put("parameters/shovel/%2F/s", {"value": ends | {"dest-predeclared": True, "dest-import": True}})
    until(lambda: site.api.get("queues/%2F/q")["messages"] == 0)
    site.api.delete("parameters/shovel/%2F/s")
    assert site.bodies("log")[-1] == "last"


@pytest.mark.parametrize("is_purged", [True, False])
def test_an_action_tells_destroyed_messages_from_consumed_ones_and_its_own(site, is_purged):
    site.queue("q", *"ab")
    first = site.api.post("queues/%2F/q/delete-messages", {"count": 1})
    if is_purged:
        site.api.delete("queues/%2F/q/contents")
    else:
        site.take("q")
    done = site.api.post("queues/%2F/q/delete-messages", {"after": first["next"]})
    assert (done["missing"], len(done["skipped_details"])) == (1, is_purged)


def test_a_replay_stops_when_its_user_is_deleted(site):
    retries = {"x-delayed-retry-type": "all", "x-delayed-retry-min": 600_000, "x-max-length": 2}
    site.queue("work", "retry", **QUORUM, **retries)
    site.queue("q", *numbers(6), properties=FROM_WORK)
    api = user(site.api, "leaver", read=".*", write=".*")
    with site.node.amqp() as conn, ThreadPoolExecutor() as pool:
        conn.channel(1)
        conn.call(1, "basic.qos", prefetch_count=1)
        conn.call(1, "basic.consume", queue="work")
        reject(conn, 1, [conn.expect(1, "basic.deliver").delivery_tag])
        done = pool.submit(replay, api, "q", to="queue")
        conn.expect(1, "basic.deliver")
        site.api.delete("users/leaver")
        assert done.result()["replayed"] in (1, 2) and done.result()["denied"] >= 3


def test_a_move_into_a_stream_continues_after_a_restart_although_a_consumer_took_a_message(site):
    site.queue("to", *["o" * 900] * 4, **STREAM, **{"x-max-length-bytes": 4000})
    site.queue("q", *["x" * 900] * 4)
    first = site.api.post("queues/%2F/q/move", {"to": "to", "count": 1})
    site.api.post("queues/%2F/q/get", {"count": 1, "ackmode": "ack_requeue_false"})
    site.node.crash()
    assert act(site.api, "move", "q", to="to", after=first["next"])["affected"] == 2


def test_a_move_into_a_stream_counts_the_work_of_a_lost_response_after_a_restart(site):
    site.queue("to", **STREAM, **{"x-max-length-bytes": 2000})
    site.queue("q", *["x" * 900] * 3)
    first = site.api.post("queues/%2F/q/move", {"to": "to", "count": 1})
    site.api.post("queues/%2F/q/move", {"to": "to", "count": 1, "after": first["next"]})
    site.put("q", "new")
    site.node.crash()
    done = act(site.api, "move", "q", to="to", after=first["next"])
    assert (done["affected"], done["stopped"]) == (0, "destination_full")


def test_a_dry_run_counts_the_waiting_retries_of_a_queue_with_a_consumer(site):
    retries = {"x-delayed-retry-type": "all", "x-delayed-retry-min": 600_000, "x-max-length": 1}
    site.queue("q", "a", **QUORUM, **retries)
    site.queue("from", "b")
    with site.node.amqp() as conn:
        reject(conn, hold(conn, 1), [1])
        conn.call(conn.channel(), "basic.consume", queue="q")
        assert act(site.api, "move", "from", to="q", dry_run=True)["stopped"] == "destination_full"


@pytest.mark.parametrize("is_dry_run", [True, False])
def test_a_move_waits_for_retries_that_are_due_soon(site, is_dry_run):
    retries = {"x-delayed-retry-type": "all", "x-delayed-retry-min": 300, "x-max-length": 1}
    site.queue("q", "a" * 500_000, **retries)
    site.queue("from", "b")
    with site.node.amqp() as conn:
        channel = hold(conn, 1)
        conn.call(conn.channel(), "basic.consume", queue="q")
        reject(conn, channel, [1])
        assert act(site.api, "move", "from", to="q", dry_run=is_dry_run)["affected"] == 1
