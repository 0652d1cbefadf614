"""Restoring an export with `menzil messages import`, its route, and `menzil publish`."""

import contextlib
import json
import subprocess

import pytest

import rawamqp1
import rawmqtt
import rawstream
from cluster import Cluster
from command_line import binary
from conftest import put
from support import links
from support.amqp1 import session_on
from support.message_actions import QUORUM, STREAM, Site, act, numbers, shared, site, started  # noqa: F401
from support.message_imports import PUBLISH, line, notes, post, restore  # noqa: F401
from support.messages import PERSISTENT, user

ways = pytest.mark.parametrize("way", ["import", "publish", "amqp", "outbox"])


@ways
def test_a_restored_message_equals_a_copied_one_and_enters_only_its_queue(site, restore, way):
    for name in "from", "other", "copied", "restored":
        site.queue(name)
    site.api.post("bindings/%2F/e/amq.topic/q/from", {"routing_key": "site.#"})
    session = session_on(site.node)
    sender = session.sender("/queues/from")
    sender.publish(b"data", subject="s", correlation_id=rawamqp1.ULong(7), user_id=b"guest")
    sender.publish({"a": "value"}, annotations={"x-note": 1})
    sender.publish(rawamqp1.Raw(b"\x00\x53\x75\xa0\x01a" * 2))
    site.put("from", "copies", properties=PERSISTENT | {"headers": {"CC": ["other"], "BCC": ["hidden"]}})
    site.put("from", "transient", properties={})
    site.node.mqtt("device", 5).publish("site/7/temp", b"21", 1, properties=rawmqtt.prop(0x09, b"\xff\x00", "t"))
    act(site.api, "copy", "from", to="copied")
    restore(way, "restored", site.export("from"))
    assert site.export("restored") == site.export("copied")
    assert (site.bodies("other"), len(site.bodies("from"))) == (["copies"], 6)
    copied, restored = (session.receiver(f"/queues/{name}", credit=0).drain() for name in ("copied", "restored"))
    assert [(one.bare, one.annotations) for one in restored] == [(one.bare, one.annotations) for one in copied]
    assert (restored[0].properties.subject, restored[-1].annotations["x-routing-key"]) == ("s", "site.7.temp")


def test_what_was_on_disk_stays_on_disk(site, restore):
    site.queue("quorum", "a", properties={"delivery_mode": 1}, **QUORUM)
    site.queue("log", **STREAM)
    site.queue("memory", "c", properties={})
    with contextlib.closing(rawstream.Client.open(site.node.place("stream"))) as client:
        client.declare_publisher("log")
        client.publish([b"b"])
    lines = site.export("quorum") + site.export("log") + site.export("memory")
    for way in "publish", "amqp":
        site.queue(way)
        restore(way, way, lines)
    site.node.crash()
    assert [Site(site.node).bodies(way) for way in ("publish", "amqp")] == [["a", "b"]] * 2


def test_an_unmarked_line_is_imported_to_disk_but_published_as_before(site, restore):
    old = b'{"exchange":"amq.topic","routing_key":"k","properties":{"delivery_mode":null},"payload":"old"}'
    site.queue("q")
    restore("import", "q", [old])
    restore("publish", "q", [line("first"), old, line("last")])
    stored = [(one["payload"], one["routing_key"], one["menzil"]["durable"])
              for one in map(json.loads, site.export("q"))]
    assert stored == [("old", "k", True), ("first", "", True), ("old", "q", False), ("last", "", True)]


@ways
def test_deduplication_drops_no_restored_message(site, restore, way):
    site.queue("q", "a", properties=PERSISTENT | {"message_id": "m"}, **{"x-deduplication": True})
    lines = site.export("q")
    act(site.api, "delete-messages", "q")
    restore(way, "q", lines)
    assert site.bodies("q") == ["a"]


def test_another_users_id_needs_the_socket_or_the_impersonator_tag(site, restore):
    site.queue("q")
    user(site.api, "ada", write=".*")
    with site.node.amqp(user="ada", password="pw") as conn:
        put(conn, "q", b"signed", props={"user_id": "ada"})
    lines = site.export("q")
    restore("publish", "q", lines)
    assert "impersonator" in restore("amqp", "q", lines, code=1)
    assert "impersonator" in post(site.api, "q", lines)["failures"][0]["reason"]
    assert site.export("q") == lines * 2


def test_a_large_message_needs_no_option(site, restore):
    body = b"\0" * (6 << 20)
    site.queue("q")
    restore("publish", "q", [line(body.decode())])
    assert site.take("q").body == body


def test_every_exchange_and_key_of_a_line_needs_its_permission(site, restore):
    site.queue("q")
    bob = user(site.api, "bob", write=r"^amq\.(?!direct)")
    site.api.put("topic-permissions/%2F/bob", {"exchange": "amq.topic", "write": "^open", "read": ""})
    allowed = {"exchange": "amq.topic", "routing_key": "open"}
    death = {"queue": "q", "reason": "rejected", "exchange": "amq.direct", "routing-keys": ["k"]}
    lines = [
        line("allowed", **allowed),
        line("exchange", exchange="amq.direct"),
        line("key", exchange="amq.topic", routing_key="secret"),
        line("CC", properties={"headers": {"CC": ["secret"]}}, **allowed),
        line("BCC", notes(b"\0\0\0\0\x06secret"), **allowed),
        line("topic", notes(b"\x81\x06secret"), **allowed),
        line("history", notes(b"\x01"), properties={"headers": {"x-death": [death]}}),
    ]
    assert [one["line"] for one in post(bob, "q", lines)["failures"]] == [2, 3, 4, 5, 6, 7]
    assert "1 line confirmed, 6 failed" in restore("amqp", "q", lines, code=1, login="bob:pw")
    assert site.bodies("q") == ["allowed"] * 2


def test_an_invalid_line_fails_alone_and_is_named(site, restore):
    site.queue("from")
    site.queue("log", **STREAM)
    session_on(site.node).sender("/queues/from").publish(b"short", user_id=b"guest")
    signed = json.loads(site.export("from")[0])
    lines = [
        line("not a batch of 9 messages", notes(b"\x7f\x09\x09\x00")),
        line("", signed["menzil"]),
        line("x" * 300, signed["menzil"], properties=signed["properties"]),
        line("", {"amqp1": "AAAA"}),
        line("", notes(b"\x81\x01#")),
        line("", notes(b"\x81\x01t\x23\x00\x01")),
        line("", notes(bytes(3 << 20))),
        line("", {"later": 1}),
        line("", exchange="amq.menzil.import"),
        line("", routing_key="k" * 256),
        line("", properties={"expiration": "soon"}),
        line("", properties={"headers": {"large": "x" * 200_000}}),
        b'{"payload": "cut',
        b"",
        line("last"),
    ]
    said = restore("import", "log", lines, code=1)
    assert "2 messages imported into queue 'log', 12 failed" in said
    assert "lines 2-3: cannot import" in said and "line 13: invalid JSON" in said
    assert site.bodies("log") == ["not a batch of 9 messages", "last"]


def test_a_line_beyond_a_limit_names_the_setting(tmp_path):
    with started(tmp_path, message_bytes_max="64 KiB", http_body_bytes_max="1 MiB") as node:
        Site(node).queue("q")
        result = post(node.api(), "q", [line("x" * 70_000), line("x" * (2 << 20)), line("fits")])
    settings = [one["reason"].split()[-1] for one in result["failures"]]
    assert (settings, result["affected"]) == (["message_bytes_max", "http_body_bytes_max"], 1)


@pytest.mark.parametrize("way", ["import", "publish", "amqp"])
def test_what_the_queue_would_discard_is_named_and_fails(site, restore, way):
    site.queue("from", *numbers(5))
    site.queue("short", **{"x-max-length": 2})
    site.queue("expiring", **{"x-message-ttl": 0})
    lines = site.export("from")
    said = restore(way, "short", lines, code=1)
    assert "lines 3-5" in said and "full" in said and site.bodies("short") == numbers(2)
    said = restore(way, "expiring", lines, code=1)
    assert "5 failed" in said and "x-message-ttl" in said
    assert "no queue 'absent'" in restore(way, "absent", lines, code=1)


def test_a_long_export_keeps_its_order(site, restore):
    site.queue("q")
    lines = [line(one) for one in numbers(1200)]
    assert "1200 messages imported" in restore("import", "q", lines)
    assert post(site.api, "q", lines)["affected"] == 1200
    assert site.bodies("q") == numbers(1200) * 2


def test_a_line_whose_confirm_was_lost_is_stored_once(site, until):
    site.queue("q")
    with contextlib.closing(links.Wire(links.Site(site.node))) as wire, subprocess.Popen(
            [binary(), *PUBLISH, "q", "--url", wire.uri], stdin=subprocess.PIPE, bufsize=0) as command:
        command.stdin.write(line("a") + b"\n")
        until(lambda: site.bodies("q") == ["a"])
        wire.drops = "answers"
        command.stdin.write(line("b") + b"\n")
        until(lambda: site.bodies("q") == ["a", "b"])
        wire.cut()
        command.communicate(line("b"), timeout=120)
    assert (command.returncode, site.bodies("q")) == (0, ["a", "b", "b"])


def test_an_import_continues_after_a_crash(site, until):
    site.queue("q")
    lines = [line(one) + b"\n" for one in numbers(1100)]
    with subprocess.Popen(site.command("messages", "import", "q", "-"), stdin=subprocess.PIPE, bufsize=0) as command:
        command.stdin.write(b"".join(lines))
        until(lambda: site.api.get("queues/%2F/q")["messages"] > 512, pause=0.001)
        site.node.kill9()
        command.stdin.close()
        site.node.start()
    assert (command.returncode, Site(site.node).bodies("q")) == (0, numbers(1100))


@ways
@pytest.mark.parametrize("count, code", [(4, 0), (7, 1)])
def test_a_restore_into_a_full_stream_keeps_its_lines_after_a_restart(site, until, tmp_path, way, count, code):
    # The stream has room for five lines, and two lines fill a request.
    size = 600_000
    site.queue("log", *["old".ljust(size)] * 6, **STREAM, **{"x-max-length-bytes": 5 * size + 10_000})
    lines = [line(one.ljust(size)) + b"\n" for one in numbers(count)]
    amqp = [binary(), *PUBLISH, "log", "--url", f"amqp://guest:guest@{site.node.host}:{site.node.port}"]
    command = {
        "import": site.command("messages", "import", "log", "-"),
        "publish": site.command(*PUBLISH, "log"),
        "amqp": amqp,
        "outbox": [*amqp, "--outbox", tmp_path / "outbox"],
    }[way]

    def restored():
        return [body.strip() for body in site.bodies("log") if not body.startswith("old")]

    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as run:
        run.stdin.write(b"".join(lines[:3]))
        run.stdin.flush()
        # An export would fail if a restored line displaced an old message meanwhile.
        until(lambda: site.api.get("queues/%2F/log")["next_offset"] >= 6 + 2)
        site.node.stop()
        site.node.start()
        _, said = run.communicate(b"".join(lines[3:]), timeout=120)
    assert (run.returncode, restored()) == (code, numbers(min(count, 5))), said


@pytest.mark.parametrize("way", ["import", "amqp"])
def test_a_restore_that_waits_for_room_writes_one_audit_record(site, restore, until, way):
    site.queue(f"waiting-{way}", **{"x-max-length": 1})
    restore(way, f"waiting-{way}", [line("a"), line("b")], code=1)
    assert len(until(lambda: site.api.get("audit", action="messages.imported", object=f"waiting-{way}"))) == 1


def test_a_repeated_request_stores_nothing_twice_on_the_next_leader(until):
    with Cluster() as cluster:
        leader = cluster.leader()
        follower = cluster.followers()[0]
        api = follower.api()
        api.put("queues/%2F/q", {"durable": True})
        lines = [line(one) for one in numbers(6)]
        post(api, "q", lines[:3], import_id=7)
        leader.kill()
        until(lambda: api.request("GET", "queues/%2F/q/messages").status == 200)
        assert post(api, "q", lines[1:5], import_id=7, first_line=2)["affected"] == 4
        target = follower.target()
        url = f"amqp://guest:guest@{target.host}:{target.port}"
        subprocess.run([binary(), *PUBLISH, "q", "--url", url], input=lines[5], check=True, timeout=120)
        assert Site(follower).bodies("q") == numbers(6)


def test_an_import_accepts_byte_order_marks(site, tmp_path):
    site.queue("q")
    (tmp_path / "file").write_bytes(b"".join(b"\xef\xbb\xbf" + one + b"\r\n" for one in (line("a"), b"", line("b"))))
    site.menzil("messages", "import", "q", tmp_path / "file")
    assert site.bodies("q") == ["a", "b"]
