"""Missing, damaged and foreign files in the data directory."""

import base64
import contextlib
import json
import shutil

import pytest

from command_line import NO_PORTS, Ctl, menzil
from conftest import declare, get_all, put
from mqtt_node import Node
from support.data_directory import (
    HARMS, PERSISTENT, SETTINGS, Image, connect, harm, journal, label_of, lost, refusal, start, sweep,
)


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    return Image(tmp_path_factory.mktemp("image"))


@pytest.fixture
def data(image, tmp_path):
    return shutil.copytree(image.stopped, tmp_path / "data")


@pytest.fixture
def expected(image):
    return image.expected[image.stopped]


def harm_all(data, pattern, how="delete"):
    paths = sorted(data.glob(pattern))
    assert paths, pattern
    for path in paths:
        harm(path, how)
    return [path.name for path in paths]


def repair(data):
    code, said = journal("repair", data)
    assert code == 0, said
    return said


def as_written_by_0_1_0(data):
    for path in [*data.glob("inventory*"), *data.glob("*.copy")]:
        path.unlink(missing_ok=True)
    (data / "format").write_text("menzil journal 2\n")


def test_each_file_deleted_or_damaged_in_turn(image, tmp_path):
    sweep(image, tmp_path, [image.killed], lambda rng: ["delete", rng.choice(list(HARMS)[1:])])


@pytest.mark.parametrize("pattern", ["checkpoint-0-*", "checkpoint-2-*", "checkpoint-3-*", "cold-*"])
def test_a_missing_file_stops_the_start_and_fails_verify(data, pattern):
    (data / "lock").unlink()
    (data / "segment-0000009999.tmp").write_text("unfinished")
    assert f"`menzil journal repair {data}`" in refusal(data, *harm_all(data, pattern))


@pytest.mark.parametrize("shard", range(4))
def test_a_damaged_checkpoint_is_replaced_by_its_copy(data, expected, shard):
    (name,) = harm_all(data, f"checkpoint-{shard}-*[0-9]", "flip a bit")
    code, said = journal("verify", data)
    assert code == 1 and f"{name} is damaged" in said
    found, log = start(data)
    assert found == expected and f"{name} is damaged" in log
    (data / "menzil.sock").unlink()
    assert journal("verify", data)[0] == 0


@pytest.mark.parametrize("how", ["delete", "flip a bit"])
def test_repair_keeps_the_other_virtual_hosts_and_exports_the_messages(data, expected, how):
    refusal(data, harm_all(data, "checkpoint-2-*", how)[0])
    said = repair(data)
    (export,) = data.glob("quarantine-messages-*")
    assert str(export) in said and export.stat().st_mode & 0o077 == 0
    lines = [json.loads(line) for line in export.read_text().splitlines()]
    assert [base64.b64decode(line["message"]["payload"]) for line in lines] == expected["shop"]
    assert not any(line["settled"] for line in lines)
    assert journal("verify", data)[0] == 0
    with contextlib.closing(Node(data, SETTINGS)) as node:
        node.start()
        Ctl(node)("set_user_tags", "alice", "administrator")
        assert node.api("alice", "secret").get("queues/shop") == []
        declare(connect(node, "shop"), 1, "q")
        for line in lines:
            node.api("alice", "secret").post("exchanges/shop/amq.default/publish", line["message"])
        node.kill9()
    assert start(data)[0] == expected


@pytest.mark.parametrize("length", [700, 9000])
def test_repair_of_a_truncated_segment_with_records_of_two_virtual_hosts(image, tmp_path, length):
    for path in sorted(image.killed.glob("segment-*")):
        if b"-tail-" in (whole := path.read_bytes()):
            data = shutil.copytree(image.killed, tmp_path / path.name[-4:])
            (data / path.name).write_bytes(whole[:length])
            refusal(data, path.name)
            repair(data)
            gone = lost(image.expected[image.killed], start(data)[0])
            assert all(label_of(message) in whole for message in gone)


def test_the_export_marks_settled_messages(data, expected):
    with contextlib.closing(Node(data, SETTINGS)) as node:
        node.start()
        conn = connect(node, "shop")
        declare(conn, 1, "other")
        put(conn, "other", b"taken", b"left", props=PERSISTENT)
        assert conn.call(1, "basic.get", queue="other", no_ack=True).body == b"taken"
        conn.close()
    harm_all(data, "checkpoint-2-*")
    repair(data)
    (export,) = data.glob("quarantine-messages-*")
    lines = [json.loads(line) for line in export.read_text().splitlines()]
    assert [(line["settled"], line["queues"]) for line in lines[-2:]] == [(True, []), (False, ["other"])]


@pytest.mark.parametrize("how", ["delete", "flip a bit"])
def test_guest_stays_deleted_when_the_users_are_lost(data, expected, how):
    refusal(data, harm_all(data, "checkpoint-0-*", how)[0])
    assert "guest and anonymous are disabled" in repair(data)
    with contextlib.closing(Node(data, SETTINGS)) as node:
        node.start()
        node.crash()
        assert node.api().request("GET", "whoami").status == 401
        assert node.knock().reason != 0
        Ctl(node)("add_user", "alice", "secret")
        Ctl(node)("set_permissions", "-p", "shop", "alice", ".*", ".*", ".*")
        assert get_all(connect(node, "shop"), 1, "q") == expected["shop"]


@pytest.mark.parametrize("how", ["delete", "flip a bit", "empty"])
def test_a_lost_inventory_stops_the_start_until_it_is_rebuilt(data, expected, how):
    refusal(data, *harm_all(data, "inventory*", how))
    repair(data)
    assert start(data)[0] == expected


def test_a_directory_of_0_1_0_gets_its_inventory_at_the_first_start(data, expected, tmp_path):
    as_written_by_0_1_0(data)
    assert journal("verify", data)[0] == 0
    with contextlib.closing(Node(data, SETTINGS)) as node:
        node.start()
        node.kill9()
    (data / "menzil.sock").unlink(missing_ok=True)
    whole = shutil.copytree(data, tmp_path / "whole")
    refusal(data, *harm_all(data, "checkpoint-0-*"))
    harm_all(whole, "checkpoint-*-*[0-9]", "flip a bit")
    assert start(whole)[0] == expected


@pytest.mark.parametrize("pattern", ["checkpoint-1-*", "checkpoint-2-*", "checkpoint-3-*", "cold-*"])
def test_a_file_that_a_directory_of_0_1_0_already_lacks_is_noticed(data, pattern):
    as_written_by_0_1_0(data)
    names = harm_all(data, pattern)
    refusal(data, names[0] if pattern == "cold-*" else pattern)
    repair(data)
    assert start(data)[0]["users"] == ["alice"]


def test_a_directory_of_0_1_0_without_the_end_of_its_log_is_noticed(image, tmp_path):
    data = shutil.copytree(image.killed, tmp_path / "data")
    as_written_by_0_1_0(data)
    *_, before, last = (path for path in sorted(data.glob("segment-*")) if b"-tail-" in path.read_bytes())
    last.unlink()
    refusal(data, before.name)
    repair(data)
    assert start(data)[0]["users"] == ["alice", "bob"]


def test_a_directory_of_0_1_0_without_users_is_pointed_out(data):
    as_written_by_0_1_0(data)
    harm_all(data, "checkpoint-0-*")
    assert "guest is enabled again" in start(data)[1]


def test_a_backup_takes_the_intact_copy_and_its_restore_is_protected(data, expected, tmp_path):
    with contextlib.closing(Node(data, SETTINGS)) as node:
        node.start()
        harm_all(data, "checkpoint-2-*[0-9]", "flip a bit")
        menzil("backup", tmp_path / "backup", "--data-dir", data)
    assert (tmp_path / "backup" / "format").read_text() == "menzil journal 2\n"
    menzil("restore", tmp_path / "backup", "--data-dir", tmp_path / "restored")
    lacking = shutil.copytree(tmp_path / "restored", tmp_path / "lacking")
    refusal(lacking, *harm_all(lacking, "checkpoint-0-*"))
    assert start(tmp_path / "restored")[0] == expected


def test_a_directory_with_only_a_foreign_temporary_file_is_refused(tmp_path):
    (tmp_path / "notes.tmp").write_text("mine")
    assert "notes.tmp" in menzil("server", "--data-dir", tmp_path, *NO_PORTS, code=1, input="")
    assert [path.name for path in tmp_path.iterdir()] == ["notes.tmp"]


@pytest.mark.parametrize("socket_name", ["menzil.sock", "menzil.tmp"])
def test_foreign_files_survive(data, socket_name):
    names = ["notes.tmp", ".tmp", "segment-7.tmp", "quarantine-notes.tmp", "index.scratch"]
    for name in [*names, socket_name]:
        (data / name).write_text("mine")
    with contextlib.closing(Node(data, [*SETTINGS, "index_page_entries=4", "index_bytes_max=0"])) as node:
        node.start()
        put(connect(node, "/"), "q", *[b"paged"] * 200, props=PERSISTENT)
        log = node.logged()
    (data / "inventory").unlink(missing_ok=True)
    repair(data)
    assert [(data / name).read_text() for name in [*names, socket_name]] == ["mine"] * 6
    assert f"{socket_name} is not a socket" in log


def test_hidden_files_in_the_targets_of_backup_and_restore_survive(data, tmp_path):
    targets = [tmp_path / "backup", tmp_path / "restored"]
    for target in targets:
        target.mkdir()
        (target / ".notes.tmp").write_text("mine")
    with contextlib.closing(Node(data, SETTINGS)) as node:
        node.start()
        menzil("backup", targets[0], "--data-dir", data)
    menzil("restore", targets[0], "--data-dir", targets[1])
    assert start(targets[1])[0]
    assert [(target / ".notes.tmp").read_text() for target in targets] == ["mine"] * 2
