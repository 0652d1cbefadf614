"""An import or export that is disturbed says what it has done, and destroys nothing."""

import json
import os
import signal
import struct
import subprocess

import pytest

from command_line import binary
from support.message_actions import QUORUM, numbers, shared, site  # noqa: F401
from support.message_imports import PUBLISH, line, post, restore  # noqa: F401
from test_full_disk import small_disk  # noqa: F401

EXPORTS = [("messages", "export", "q", "--yes", "--output"), ("ctl", "export_definitions")]


def test_an_import_stops_at_a_queue_that_was_declared_again(site):
    site.queue("q")
    position = post(site.api, "q", [line("a")])["import_position"]
    site.api.delete("queues/%2F/q")
    site.queue("q")
    result = post(site.api, "q", [line("b")], import_position=position)
    assert (result["stopped"], result["failed"], site.bodies("q")) == ("destination_deleted", 1, [])


@pytest.mark.parametrize("way", ["socket", "amqp"])
def test_a_restore_fails_at_a_queue_that_was_declared_again(site, until, way):
    site.queue("q")
    url = f"amqp://guest:guest@{site.node.host}:{site.node.port}"
    command = [binary(), *PUBLISH, "q", "--url", url] if way == "amqp" else site.command(*PUBLISH, "q")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, bufsize=0) as run:
        run.stdin.write(line("a") + b"\n")
        until(lambda: site.bodies("q"))
        site.api.delete("queues/%2F/q")
        site.queue("q")
        _, said = run.communicate(line("b"), timeout=120)
    assert (run.returncode, site.bodies("q")) == (1, []) and b"was deleted" in said


@pytest.mark.parametrize("arguments, stop", [({}, "restarted"), (QUORUM, None)])
def test_an_import_stops_after_a_restart_only_if_earlier_lines_were_transient(site, arguments, stop):
    site.queue("q", **arguments)
    transient = line("a", {"durable": False}, properties={"delivery_mode": 1})
    position = post(site.api, "q", [transient])["import_position"]
    site.node.crash()
    assert post(site.node.api(), "q", [line("b")], import_position=position)["stopped"] == stop


@pytest.mark.parametrize("way", ["amqp", "outbox"])
def test_a_restore_over_amqp_warns_once_of_transient_lines(site, restore, way):
    site.queue("q")
    transient = line("a", {"durable": False}, properties={"delivery_mode": 1})
    assert "transient" not in restore(way, "q", [line("a")])
    assert restore(way, "q", [line("a"), transient, transient]).count("transient") == 1


@pytest.mark.parametrize("words", [("messages", "import"), PUBLISH])
def test_an_import_waits_for_room_and_names_the_next_line_at_an_interrupt(site, until, tmp_path, words):
    site.queue("q", **{"x-max-length": 2})
    (tmp_path / "file").write_bytes(b"".join(line(one) + b"\n" for one in numbers(9)))
    with subprocess.Popen(site.command(*words, "q", tmp_path / "file"), stderr=subprocess.PIPE, text=True) as run:
        assert any("retrying" in one for one in run.stderr)
        site.api.delete("queues/%2F/q/contents")
        until(lambda: site.bodies("q") == numbers(4)[2:])
        run.send_signal(signal.SIGINT)
        said = run.stderr.read()
    assert run.returncode and "line 5 and later" in said
    assert "4 messages imported" in said or "4 lines confirmed" in said


@pytest.mark.parametrize("way", ["import", "amqp"])
def test_a_refused_import_leaves_no_audit_record(site, restore, until, way):
    for name, expiration, code in ("refused", "soon", 1), (way, "900000", 0):
        site.queue(name)
        restore(way, name, [line("a", properties={"expiration": expiration})], code=code)
    until(lambda: site.api.get("audit", action="messages.imported", object=way))
    assert site.api.get("audit", action="messages.imported", object="refused") == []


def test_the_longest_mqtt_expiry_is_imported(site):
    site.queue("q")
    site.api.post("bindings/%2F/e/amq.topic/q/q", {"routing_key": "t"})
    site.node.mqtt("device", 5).publish("t", b"new", 1, properties=b"\x02\xff\xff\xff\xff")
    [exported] = site.export("q")
    assert b'"315360000000"' in exported
    assert post(site.api, "q", [exported, line("old", properties={"expiration": "4294967295000"})])["affected"] == 2


@pytest.mark.parametrize("words", EXPORTS)
def test_an_export_keeps_the_owner_mode_and_acl_of_a_file(site, tmp_path, words):
    site.queue("q", "a")
    file = tmp_path / "file"
    file.write_text("earlier" * 10_000)
    file.chmod(0o640)
    owner = os.getuid() or 1234
    os.chown(file, owner, -1)
    entries = [(1, 6, -1), (2, 4, 4321), (4, 0, -1), (16, 4, -1), (32, 0, -1)]  # u::rw,u:4321:r,g::-,m::r,o::-
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    os.setxattr(file, "system.posix_acl_access", acl)
    site.menzil(*words, file)
    assert json.loads(file.read_text()) and os.getxattr(file, "system.posix_acl_access") == acl
    assert (file.read_text()[0], file.stat().st_uid, file.stat().st_mode & 0o777) == ("{", owner, 0o640)


@pytest.mark.parametrize("words", EXPORTS)
def test_an_export_appends_to_a_descriptor(site, tmp_path, words):
    site.queue("q", "a")
    file = tmp_path / "file"
    file.write_text("earlier\n")
    with file.open("a") as output:
        subprocess.run(site.command(*words, "/dev/stdout"), stdout=output, check=True)
    assert file.read_text().startswith("earlier\n{")


def test_later_output_follows_an_export_to_standard_output(site, tmp_path):
    site.queue("q", "a")
    file = tmp_path / "file"
    with file.open("w") as output:
        command = site.command("messages", "export", "q", "--output", "/dev/stdout")
        subprocess.run(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, check=True)
    message, summary = file.read_text().splitlines()
    assert json.loads(message)["payload"] == "a" and "exported" in summary


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_does_not_stop_the_final_copy_of_an_export(site, tmp_path, number):
    site.queue("q", *[b"x" * 100_000] * 30)
    file = tmp_path / "file"
    file.touch()
    with subprocess.Popen(site.command(*EXPORTS[0], file)) as run:
        while run.poll() is None and not file.stat().st_size:
            os.sched_yield()
        run.send_signal(number)
    assert [len(json.loads(one)["payload"]) for one in file.read_text().splitlines()] == [100_000] * 30


def test_an_export_without_room_for_its_copy_keeps_the_earlier_file(site, small_disk):
    room = os.statvfs(small_disk)
    site.queue("q", *[b"x" * 100_000] * (room.f_bavail * room.f_frsize // 150_000))
    file = small_disk / "file"
    file.write_text("earlier")
    result = subprocess.run(site.command(*EXPORTS[0], file), capture_output=True, text=True, check=False)
    assert result.returncode and "No space" in result.stderr and file.read_text() == "earlier"


def test_an_import_knows_that_a_deleted_queue_stored_nothing(site, until):
    site.queue("q")
    with subprocess.Popen(site.command(*PUBLISH, "q"), stdin=subprocess.PIPE, stderr=subprocess.PIPE, bufsize=0) as run:
        run.stdin.write(line("a") + b"\n")
        until(lambda: site.bodies("q"))
        site.api.delete("queues/%2F/q")
        _, said = run.communicate(line("b"), timeout=120)
    assert run.returncode == 1 and b"line 2" in said and b"may have been stored" not in said
