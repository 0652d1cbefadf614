"""`menzil publish` and `menzil consume` with lines of text."""

import os
import resource
import shutil
import signal
import subprocess

import pytest

from command_line import binary, menzil
from conftest import get_all
from support.line_commands import ending, failures, node, numbered, on_terminal, running, wait_for  # noqa: F401


def test_lines_become_persistent_messages(node, tmp_path):
    (tmp_path / "in").write_bytes(b"\xef\xbb\xbfone\r\n\n \xff\x00\rtwo \nlast")
    assert node.publish(b"", "--key", "q", tmp_path / "in") == (
        "menzil: the input has 1 empty message; --skip-empty leaves out empty lines\nmenzil: 4 lines confirmed\n")
    node.kill9()
    node.start()
    assert get_all(node.amqp(), 1, "q") == [b"one", b"", b" \xff\x00\rtwo ", b"last"]
    assert "iconv" in node.publish("a\nb\n".encode("utf-16"), "--key", "q", code=1)
    assert node.publish(b"", "--key", "q") == "menzil: 0 lines confirmed\n"
    assert node.depth() == 0


def test_cr_ends_a_line_only_if_there_is_no_lf(node):
    assert node.publish(b"a\r\rb\r\r", "--queue", "q", "--skip-empty") == (
        "menzil: skipped 2 empty messages\nmenzil: 2 lines confirmed\n")
    assert list(failures(node.publish(b"c\rtoo long\rd", "--queue", "q", "--line-bytes-max", 3, code=1))) == [2]
    assert list(failures(node.publish(b"too\rlong\ne\rf", "--queue", "q", "--line-bytes-max", 3, code=1))) == [1]
    assert get_all(node.amqp(), 1, "q") == [b"a", b"b", b"c", b"d", b"e\rf"]
    assert "cannot be used with" in node.publish(b"", "--queue", "q", "--exchange", "x", code=2)


@pytest.fixture
def stream(node):
    node.amqp().call(1, "queue.declare", queue="s", durable=True, arguments={"x-queue-type": "stream"})
    node.publish(numbered(0, 2999), "--queue", "s")
    return node


def test_a_stream_is_read_from_an_offset(stream):
    for start, first, count in [("first", 0, 3000), (2990, 2990, 5), ("1h", 0, 2), ("2001-01-01T00:00:00Z", 0, 1),
                                ("last", 2999, 1), ("next", 0, 0)]:
        done = stream.run("consume", "--queue", "s", "--offset", start, "--count", count)
        assert (done.stdout, done.stderr) == (numbered(first, first + count - 1), "")
    assert "12h" in stream.run("consume", "--queue", "s", "--offset", "yesterday", code=2).stderr
    assert "x-stream-offset" in stream.run("consume", "--queue", "q", "--offset", "first", code=1).stderr


def test_a_stream_is_resumed_after_the_last_printed_message(stream):
    with stream.spawn("consume", "--queue", "s", "--offset", "last", "--count", 4) as consumer:
        assert consumer.stdout.readline() == b"2999\n"
        consumer.send_signal(signal.SIGSTOP)
        stream.kill9()
        stream.start()
        stream.publish(numbered(3000, 3009), "--queue", "s")
        consumer.send_signal(signal.SIGCONT)
        assert ending(consumer)[0] == 0 and consumer.stdout.read() == numbered(3000, 3002)


def test_a_stream_is_told_from_a_queue_without_an_offset(stream, until):
    conn = stream.amqp()
    with stream.spawn("consume", "--queue", "s", "--count", 5, "--format", "json") as consumer:
        until(lambda: conn.call(1, "queue.declare", queue="s", passive=True).consumer_count == 1)
        stream.publish(numbered(1, 20), "--queue", "s")
        assert ending(consumer) == (0, "")
        stream.publish(consumer.stdout.read(), "--queue", "q", "--format", "json")
    assert stream.consume(5) == numbered(1, 5) and stream.depth() == 0


def consumer_count(node):
    return node.amqp().call(1, "queue.declare", queue="s", passive=True).consumer_count


def wait_for_consumer(node, until):
    """The later commit shows that `basic.consume-ok` has been sent."""
    until(lambda: consumer_count(node) == 1)
    node.amqp("later").close()


@pytest.mark.parametrize(("kind", "length"), [("stream", 5), ("stream", 3000), ("classic", 5)])
def test_a_replaced_stream_is_read_from_its_start_and_fails(stream, until, kind, length):
    # The longer stream has an equal message at the same offset.
    same = b'{"payload": "old", "properties": {"message_id": "same"}}'
    conn = stream.amqp()
    with stream.spawn("consume", "--queue", "s", "--count", 6) as consumer:
        until(lambda: consumer_count(stream) == 1)
        stream.publish(same, "--queue", "s", "--format", "json")
        assert consumer.stdout.readline() == b"old\n"
        consumer.send_signal(signal.SIGSTOP)
        conn.call(1, "queue.delete", queue="s")
        conn.call(1, "queue.declare", queue="s", durable=True, arguments={"x-queue-type": kind})
        stream.publish(numbered(1, length), "--queue", "s")
        stream.publish(same, "--queue", "s", "--format", "json")
        consumer.send_signal(signal.SIGCONT)
        code, errors = ending(consumer)
        assert code == errors.count("skipped") == 1 and "was replaced" in errors
        assert consumer.stdout.read() == numbered(1, 5)


def test_a_virtual_host_that_is_replaced_before_the_first_message_is_noticed(node, until):
    api = node.api()
    words = "--url", f"amqp://guest:guest@{node.host}:{node.port}/v", "--queue", "s"

    def create(last):
        api.put("vhosts/v")
        api.put("queues/v/s", {"durable": True, "arguments": {"x-queue-type": "stream"}})
        subprocess.run([binary(), "publish", *words], input=numbered(0, last), check=True, timeout=120)

    create(9)
    with running([binary(), "consume", *words, "--offset", "10", "--count", "5"]) as consumer:
        until(lambda: api.get("consumers/v"))
        # This commit follows the one that `basic.consume-ok` waits for.
        api.put("queues/v/later", {"durable": True})
        consumer.send_signal(signal.SIGSTOP)
        api.delete("vhosts/v")
        create(29)
        consumer.send_signal(signal.SIGCONT)
        code, errors = ending(consumer)
        assert code == 1 and "was replaced" in errors and consumer.stdout.read() == numbered(0, 4)


@pytest.mark.parametrize("added", [1, 9])
def test_a_restored_stream_is_read_from_its_start_and_fails(stream, tmp_path, added):
    with stream.spawn("consume", "--queue", "s", "--offset", "last", "--count", 5) as consumer:
        assert consumer.stdout.readline() == b"2999\n"
        menzil("backup", "--data-dir", stream.data, tmp_path / "backup")
        stream.publish(b"lost\n" * 2, "--queue", "s")
        assert consumer.stdout.readline() == consumer.stdout.readline() == b"lost\n"
        consumer.send_signal(signal.SIGSTOP)
        stream.stop()
        shutil.rmtree(stream.data)
        menzil("restore", "--data-dir", stream.data, tmp_path / "backup")
        stream.start()
        stream.publish(b"new\n" * added, "--queue", "s")
        consumer.send_signal(signal.SIGCONT)
        code, errors = ending(consumer)
        assert code == 1 and "or restored" in errors and consumer.stdout.read() == numbered(0, 1)


def test_a_reconnect_before_the_first_message_skips_nothing(stream, until):
    with stream.spawn("consume", "--queue", "s", "--count", 1) as consumer:
        wait_for_consumer(stream, until)
        consumer.send_signal(signal.SIGSTOP)
        stream.kill9()
        stream.start()
        stream.publish(b"new\n", "--queue", "s")
        consumer.send_signal(signal.SIGCONT)
        assert ending(consumer)[0] == 0 and consumer.stdout.read() == b"new\n"


def test_a_stream_is_counted_and_resumed_with_one_connection(stream, until):
    api = stream.api()
    api.put("users/one", {"password": "secret", "tags": ""})
    api.put("permissions/%2F/one", {"configure": "", "write": "", "read": ".*"})
    api.put("user-limits/one/max-connections", {"value": 1})
    url = f"amqp://one:secret@{stream.host}:{stream.port}"
    with running([binary(), "consume", "--url", url, "--queue", "s", "--count", "6"]) as consumer:
        until(lambda: consumer_count(stream) == 1)
        stream.publish(b"0\n", "--queue", "s")
        assert consumer.stdout.readline() == b"0\n"
        api.delete("connections/username/one")
        stream.publish(numbered(1, 20), "--queue", "s")
        assert ending(consumer)[0] == 0 and consumer.stdout.read() == numbered(1, 5)


def test_received_messages_are_printed_although_retention_has_removed_them(node, until):
    limits = {"x-queue-type": "stream", "x-max-length-bytes": 2000}
    node.amqp().call(1, "queue.declare", queue="s", durable=True, arguments=limits)
    with node.spawn("consume", "--queue", "s", "--count", 1) as consumer:
        until(lambda: consumer_count(node) == 1)
        consumer.send_signal(signal.SIGSTOP)
        node.publish(b"0\n", "--queue", "s")
        node.publish(numbered(1, 2000), "--queue", "s")
        until(lambda: int(node.run("consume", "--queue", "s", "--offset", 0, "--count", 1).stdout) > 0)
        consumer.send_signal(signal.SIGCONT)
        assert ending(consumer) == (0, "") and consumer.stdout.read() == b"0\n"


def test_a_gap_in_a_stream_is_named_and_fails(node, until):
    limits = {"x-max-length-bytes": 20_000, "x-stream-max-segment-size-bytes": 2000}
    node.amqp().call(1, "queue.declare", queue="s", durable=True, arguments={"x-queue-type": "stream"} | limits)
    node.publish(b"0\n", "--queue", "s")
    words = "consume", "--queue", "s", "--offset", 0
    with node.spawn(*words) as consumer:
        assert consumer.stdout.readline() == b"0\n"
        consumer.send_signal(signal.SIGSTOP)
        node.publish(numbered(1, 4999).replace(b"\n", b" " * 1000 + b"\n"), "--queue", "s")
        until(lambda: int(node.run(*words, "--count", 1).stdout) > 4000)
        consumer.send_signal(signal.SIGCONT)
        previous = 0
        while (offset := int(consumer.stdout.readline())) == previous + 1 and offset < 4999:
            previous = offset
        consumer.send_signal(signal.SIGINT)
        code, errors = ending(consumer)
    assert code == 1 and f"skipped offsets {previous + 1} to {offset - 1}," in errors


def test_count_takes_exactly_that_many(node):
    node.publish(numbered(1, 20000), "--key", "q")
    assert node.consume(0) == b""
    assert node.consume(3) == numbered(1, 3)
    assert node.consume(19990) == numbered(4, 19993)
    following = node.amqp().call(1, "basic.get", queue="q")
    assert (following.body, following.redelivered, following.message_count) == (b"19994", False, 6)


def test_amq_default_names_the_default_exchange(node):
    node.publish(b"a\n", "--exchange", "amq.default", "--key", "q")
    assert node.consume(1) == b"a\n"


def test_bad_lines_fail_alone(node):
    lines = [b"a", b"x" * 1_100_000, b"b", b"y" * 3_000_000, b"z" * 2_000_001, b"c"]
    errors = node.publish(b"\n".join(lines), "--key", "q", "--line-bytes-max", 2_000_000, code=1)
    failed = failures(errors)
    assert sorted(failed) == [2, 4, 5] and "refused" in failed[2] and "--line-bytes-max" in failed[4]
    assert "lines 4-5:" in errors and errors.endswith("3 lines confirmed, 3 failed\n")
    # A line before a refused one is sent again if its confirm was outstanding.
    assert list(dict.fromkeys(get_all(node.amqp(), 1, "q"))) == [b"a", b"b", b"c"]


@pytest.mark.parametrize("words, named", [(["--key", "none"], "NO_ROUTE"), (["--exchange=no", "--key=q"], "404")])
def test_a_missing_destination_fails_every_line(node, words, named):
    failed = failures(node.publish(numbered(1, 50), *words, code=1))
    assert sorted(failed) == list(range(1, 51)) and all(named in reason for reason in failed.values())
    assert not any("may have been stored" in reason for reason in failed.values())


def test_both_commands_ride_out_a_restart(node):
    with node.spawn("publish", "--key", "q") as publisher, node.spawn("consume", "--queue", "q") as consumer:
        publisher.stdin.write(b"before\nhalf")
        assert consumer.stdout.readline() == b"before\n"
        node.kill9()
        wait_for(publisher, "connection lost")
        publisher.stdin.write(b" a line\n")
        publisher.stdin.close()
        node.start()
        code, errors = ending(publisher)
        assert code == 0 and errors.endswith("2 lines confirmed\n")
        assert set(iter(consumer.stdout.readline, b"half a line\n")) <= {b"before\n"}
        wait_for(consumer, "connected to")
        consumer.send_signal(signal.SIGINT)
        assert ending(consumer)[0] == 0


def test_count_fails_if_a_printed_message_is_delivered_again(node):
    node.publish(b"1\n", "--key", "q")
    with node.spawn("consume", "--queue", "q", "--count", 3) as consumer:
        assert consumer.stdout.readline() == b"1\n"
        node.kill9()
        node.start()
        node.publish(b"2\n3\n", "--key", "q")
        code, errors = ending(consumer)
        # The acknowledgement is written a little later, so the kill nearly always undoes it.
        is_repeated = b"1\n" in consumer.stdout.readlines()
    assert code == 1 and "expect duplicates" in errors or not is_repeated


def test_a_dead_broker_costs_one_timeout_and_every_line_is_named(node):
    node.kill9()
    errors = node.publish(numbered(1, 100_000), "--key", "q", "--timeout", "500ms", code=1)
    failed = failures(errors)
    assert set(failed.values()) == {"not delivered"} and sorted(failed) == list(range(1, len(failed) + 1))
    assert f"line {len(failed) + 1} and later: not read" in errors
    assert "no progress for 500ms" in errors and errors.count("\n") <= 4


def test_a_timeout_blames_a_full_queue(node):
    arguments = {"x-max-length": 0, "x-overflow": "reject-publish"}
    node.amqp().call(1, "queue.declare", queue="full", durable=True, arguments=arguments)
    assert "a queue may be full" in node.publish(b"a\n", "--key", "full", "--timeout", "2500ms", code=1)


def test_idle_input_does_not_time_out(node):
    node.kill9()
    with node.spawn("publish", "--key", "q", "--timeout", "100ms") as publisher:
        wait_for(publisher, "retrying")
        with pytest.raises(subprocess.TimeoutExpired):
            publisher.wait(1)


@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_publisher_names_unconfirmed_lines(node, until, how):
    with node.spawn("publish", "--key", "q") as publisher:
        publisher.stdin.write(b"1\n")
        until(node.depth)
        node.watermarks(memory_high_watermark=0)
        publisher.stdin.write(b"2\n")
        wait_for(publisher, "blocks publishers: low on memory")
        publisher.send_signal(how)
        code, errors = ending(publisher)
    # The block may also have come before line 2 was read.
    assert code == 130 and (2 in failures(errors) and "line 3 and later" in errors or "line 2 and later" in errors)


def test_the_progress_bar_is_drawn_on_a_terminal(node, tmp_path):
    (tmp_path / "in").write_bytes(numbered(1, 10))
    node.kill9()
    shown = on_terminal(node.command("publish", "--key", "q", tmp_path / "in"), b"0% 0 confirmed", node.start)
    assert shown.endswith("menzil: 10 lines confirmed\r\n")


def test_failover_and_the_variable(node):
    node.kill9()
    dead = node.uri
    node.ports["amqp"] = 0
    node.start()
    environment = os.environ | {"MENZIL_AMQP_URL": f"{dead} {node.uri}"}
    menzil("publish", "--key", "q", input="a\n", env=environment)
    assert menzil("consume", "--url", dead, "--url", node.uri, "--queue", "q", "--count", 1) == "a\n"
    menzil("server", "--print-config", env=environment)


def test_tls(node, tmp_path):
    menzil("tls", "dev", "--dir", tmp_path / "tls")
    node.kill9()
    node.settings = ["--set=amqp_tls=127.0.0.1:0", f"--set=tls_certificate={tmp_path}/tls/server.pem",
                     f"--set=tls_key={tmp_path}/tls/server.key"]
    node.start()
    url = f"amqps://{node.listening['amqp-tls']}?server_name_indication=localhost&cacertfile={tmp_path}/tls/ca.pem"
    menzil("publish", "--url", url, "--key", "q", input="a\n")
    assert menzil("consume", "--url", url, "--queue", "q", "--count", 1) == "a\n"


def test_bad_arguments_fail_at_once_and_hide_the_password(node):
    wrong = f"amqp://guest:s3cret@127.0.0.1:{node.port}"
    for name, *needed in [("publish", "--key", "q"), ("consume", "--queue", "q")]:
        for words, code, named in [
            (["--url", wrong], 1, "403"),
            (["--url", "amqp://guest:s3cret@host:port"], 2, "port"),
            (["--url", "guest:s3cret@host"], 2, "amqp://"),
            (["--url", wrong, "--queue", ""], 2, "--queue"),
            ([wrong, wrong], 2, "unexpected argument"),
            (["--format", wrong], 2, "json"),
        ]:
            with running([binary(), name, *needed, *words]) as process:  # Standard input stays open.
                found, errors = ending(process)
            assert found == code and named in errors and "s3cret" not in errors, errors
        assert "can lose messages" in menzil(name, "--help")
    errors = node.publish(b"", "--key", "q", wrong, code=2)
    assert "--url" in errors and "s3cret" not in errors
    assert "403" in menzil("publish", "--url", wrong, "--key", "q", input="", code=1)
    assert "--key" in node.publish(b"", code=2)
    assert "404" in node.run("consume", "--queue", "none", code=1).stderr


def test_nothing_unwritten_is_acknowledged(node, tmp_path, until):
    node.publish(b"123456789\n" * 20, "--key", "q")
    reader, writer = os.pipe()
    os.close(reader)
    for sink in [open(writer, "wb"), open("/dev/full", "wb")]:
        with sink:
            assert "stay in the queue" in node.run("consume", "--queue", "q", stdout=sink, code=1).stderr
        until(lambda: node.depth() == 20)

    def limit_file_size():
        resource.setrlimit(resource.RLIMIT_FSIZE, (75, 75))

    with open(tmp_path / "out", "wb") as sink:
        node.run("consume", "--queue", "q", stdout=sink, preexec_fn=limit_file_size, code=1)
        until(lambda: node.depth() == 13)
        node.run("consume", "--queue", "q", "--count", 13, stdout=sink)
    assert (tmp_path / "out").read_bytes() == b"123456789\n" * 20


def test_ctrl_c_ends_a_consumer_whose_reader_is_stuck(node, until):
    node.publish((b"x" * 999 + b"\n") * 1000, "--key", "q")
    with node.spawn("consume", "--queue", "q") as consumer:
        first = consumer.stdout.read(1)
        consumer.send_signal(signal.SIGINT)
        assert ending(consumer) == (0, "")
        printed = (first + consumer.stdout.read()).count(b"\n")
    until(lambda: node.depth() >= 1000 - printed)


@pytest.mark.parametrize("end", ["write error", "SIGINT", "SIGKILL"])
def test_unwritten_messages_use_no_delivery_attempt(node, until, end):
    arguments = {"x-queue-type": "quorum", "x-delivery-limit": 0}
    conn = node.amqp()
    conn.call(1, "queue.declare", queue="once", durable=True, arguments=arguments)
    node.publish((b"x" * 1999 + b"\n") * 1100, "--queue", "once")
    printed = 0
    if end == "write error":
        with open("/dev/full", "wb") as sink:
            node.run("consume", "--queue", "once", stdout=sink, code=1)
    else:
        with node.spawn("consume", "--queue", "once") as consumer:
            until(lambda: node.depth("once") < 100)
            consumer.send_signal(getattr(signal, end))
            ending(consumer)
            printed = consumer.stdout.read().count(b"\n")
    until(lambda: conn.call(1, "queue.declare", queue="once", passive=True).consumer_count == 0)
    assert node.depth("once") >= 1100 - printed


def test_a_newline_in_a_body_is_reported_once(node):
    node.publish(b'{"payload": "a\\nb"}\n' * 2, "--format", "json", "--key", "q")
    done = node.run("consume", "--queue", "q", "--count", 2)
    assert done.stdout == b"a\nb\n" * 2 and done.stderr.count("--format json") == 1


def test_empty_input_does_not_hide_a_missing_queue(node, tmp_path):
    for words in [], ["--outbox", tmp_path / "outbox"]:
        assert "no queue 'missing'" in node.publish(b"", "--queue", "missing", *words, code=1)
        assert "0 lines confirmed" in node.publish(b"", "--queue", "q", *words)
    node.api().put("permissions/%2F/guest", {"configure": "", "write": "^amq.default$", "read": ""})
    assert "0 lines confirmed" in node.publish(b"", "--queue", "q")
