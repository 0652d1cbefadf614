"""`menzil publish --outbox`."""

import contextlib
import json
import signal
import sqlite3

import pytest

from command_line import menzil
from conftest import get_all
from support.line_commands import ending, failures, node, numbered, wait_for  # noqa: F401
from test_full_disk import small_disk  # noqa: F401


@pytest.fixture
def outbox(tmp_path):
    return ["--outbox", tmp_path / "outbox.db"]


def kept_ids(outbox):
    with contextlib.closing(sqlite3.connect(outbox[1])) as file:
        return [message_id for (message_id,) in file.execute("SELECT message_id FROM outbox ORDER BY id")]


def test_an_earlier_run_is_sent_first_under_the_same_ids(node, outbox):
    node.kill9()
    errors = node.publish(numbered(1, 12000), "--key", "q", *outbox, "--timeout", "200ms", code=1)
    assert "lines 1-12000: not confirmed; kept in the outbox" in errors and "/dev/null" in errors
    ids = kept_ids(outbox)
    node.start()
    errors = node.publish(b"12001\n", "--key", "q", *outbox)
    assert "12000 lines of an earlier run" in errors and errors.endswith("12001 lines confirmed\n")
    received = [json.loads(line) for line in node.consume(12001, "--format", "json").splitlines()]
    assert [one["payload"] for one in received] == numbered(1, 12001).decode().split()
    assert [one["properties"]["message_id"] for one in received[:-1]] == ids
    assert (node.depth(), kept_ids(outbox)) == (0, [])


def test_failed_lines_are_retried_until_they_are_discarded(node, outbox):
    words = ["--format", "json", *outbox]
    errors = node.publish(b'{"routing_key": "q"}\n{"routing_key": "late"}\n{"routing_key": "never"}\n{', *words, code=1)
    assert sorted(failures(errors)) == [2, 3, 4] and "not in the outbox" in failures(errors)[4]
    assert "keeps 2 lines" in errors and "--discard-failed" in errors
    node.amqp("late")
    errors = node.publish(b'{"routing_key": "never"}', *words, code=1)
    assert (list(failures(errors, after=" of an earlier run")), list(failures(errors))) == ([3], [1])
    assert "discarded 2 failed lines" in node.publish(b"", *words, "--discard-failed")
    assert (node.depth(), node.depth("late"), kept_ids(outbox)) == (1, 1, [])


def test_resuming_as_advised_after_ctrl_c_sends_each_line_once(node, outbox):
    node.kill9()
    with node.spawn("publish", "--key", "q", *outbox) as publisher:
        publisher.stdin.write(numbered(1, 3))
        wait_for(publisher, "retrying")
        publisher.send_signal(signal.SIGINT)
        code, errors = ending(publisher)
    unread = len(kept_ids(outbox)) + 1
    assert code == 130 and f"line {unread} and later" in errors
    node.start()
    node.publish(numbered(unread, 5), "--key", "q", *outbox)
    assert get_all(node.amqp(), 1, "q") == numbered(1, 5).split()


def test_after_kill_9_the_next_run_names_the_last_stored_line(node, outbox, until):
    assert "did not exist" in node.publish(b"", "--key", "q", *outbox)
    with node.spawn("publish", "--key", "q", *outbox) as publisher:
        publisher.stdin.write(numbered(1, 3))
        until(lambda: node.depth() == 3)
    for lines in (b"", b"4\n"):
        assert "only up to line 3; the rest is tail -n +4" in node.publish(lines, "--key", "q", *outbox)
    assert node.publish(b"", "--key", "q", *outbox) == "menzil: 0 lines confirmed\n"


def test_a_full_disk_is_named(node, small_disk):
    words = ["--key", "q", "--outbox", small_disk / "outbox.db", "--timeout", "200ms"]
    node.kill9()
    assert "the disk is full" in node.publish((b"x" * 4000 + b"\n") * 10_000, *words, code=1)


def test_a_full_queue_times_out(node, outbox):
    arguments = {"x-max-length": 0, "x-overflow": "reject-publish"}
    node.amqp().call(1, "queue.declare", queue="full", durable=True, arguments=arguments)
    errors = node.publish(b"a\n", "--key", "full", *outbox, "--timeout", 6, code=1)
    assert "no progress" in errors and list(failures(errors)) == [1] and len(kept_ids(outbox)) == 1


def test_a_file_that_is_not_an_outbox_is_left_alone(node, outbox):
    outbox[1].write_bytes(numbered(1, 1000))
    assert "not a Menzil outbox" in node.publish(b"a\n", "--key", "q", *outbox, code=1)
    assert outbox[1].read_bytes() == numbered(1, 1000)


def test_a_refused_login_fails_while_the_input_is_silent(node, outbox):
    node.password = "wrong"
    with node.spawn("publish", "--key", "q", *outbox) as publisher:
        code, errors = ending(publisher)
    assert code == 1 and "403" in errors
    assert "--outbox" in menzil("publish", "--discard-failed", code=2)
