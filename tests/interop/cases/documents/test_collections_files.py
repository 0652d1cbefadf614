"""The SQLite files of collections when they are missing, damaged or on a full disk."""

import contextlib
import json
import re
import shutil
import sqlite3
import tarfile
from unittest import mock

import pytest

import broker
from cluster import Cluster
from command_line import menzil
from mqtt_node import Node, node  # noqa: F401
from support.collection_files import FILE, RELEASE, overwrite
from support.data_directory import journal
from support.doctor_repairs import clears
from support.ingest import find, put_rule, values
from support.polling import until
from support.replicated_documents import add_rule, agreed_contents, numbers, store
from test_full_disk import small_disk  # noqa: F401

PAGE = 4096


def publish(own, topic, span, padding=200):
    own.mqtt().publish_all([(topic, json.dumps({"n": n, "id": f"<{n:06}>", "padding": "x" * padding}).encode())
                            for n in span])


def filled(node):
    own = node(ingest="a:a,b:b", ingest_wait_seconds=30)
    publish(own, "a", range(1000))
    publish(own, "b", range(10))
    own.api().put("collections/%2F/a/indexes/n")
    assert (len(values(own, "a", "n")), len(values(own, "b", "n"))) == (1000, 10)
    return own


def contents(data):
    return {path: path.read_bytes() for path in data.rglob("*") if path.is_file()}


def refusal(own):
    """Asserts that the start and `verify` fail, name the file and change no collection. Returns the report."""
    before = contents(own.data / "collections")
    code, said = journal("verify", own.data)
    assert code == 1 and FILE in said and "no damage" not in said, said
    with mock.patch.object(broker, "RETRY_SECONDS", 0), pytest.raises(broker.BrokerFailed) as failure:
        own.start()
    assert FILE in str(failure.value) and f"`menzil journal repair {own.data}`" in str(failure.value)
    assert contents(own.data / "collections") == before
    return said


def repair(own):
    said = menzil("journal", "repair", own.data)
    assert FILE in said and "nothing to repair" not in said, said
    assert "no damage was found" in menzil("journal", "verify", own.data)
    own.start()
    return said


def findings(own):
    return [one for one in own.api().get("doctor")["findings"] if one["kind"] == "collection_damage"]


def change_digit(data):
    overwrite(data / FILE, (data / FILE).read_bytes().rindex(b"<000500>") + 1, b"9")


@pytest.mark.parametrize("harm", ["file", "directory", "file and inventory", "emptied", "wal", "damaged wal"])
def test_a_lost_file_stops_the_start_until_the_loss_is_accepted(node, harm):
    own = filled(node)
    own.kill9() if "wal" in harm else own.stop()
    file, wal = own.data / FILE, own.data / f"{FILE}-wal"
    if harm == "directory":
        shutil.rmtree(file.parent)
    elif harm == "emptied":
        file.write_bytes(b"")
    elif harm == "damaged wal":
        overwrite(wal, wal.stat().st_size // 2, b"damage")
    else:
        (wal if harm == "wal" else file).unlink()
    if "inventory" in harm:
        (own.data / "collections-inventory").unlink(missing_ok=True)
    refusal(own)
    repair(own)
    publish(own, "a", [5000])
    own.crash()
    assert values(own, "a", "n")[-1] == 5000


def test_a_file_that_is_put_back_and_a_lost_inventory_cost_nothing(node, tmp_path):
    own = filled(node)
    own.stop()
    (own.data / FILE).rename(tmp_path / "file")
    refusal(own)
    (tmp_path / "file").rename(own.data / FILE)
    overwrite(own.data / "collections-inventory", 6, b"damage")
    own.start()
    assert values(own, "a", "n") == list(range(1000))
    own.stop()
    (own.data / FILE).unlink()
    refusal(own)


@pytest.mark.parametrize("harm", ["digit", "pages", "truncated"])
def test_damage_is_named_and_the_other_documents_are_kept(node, harm):
    own = filled(node)
    own.stop()
    file = own.data / FILE
    if harm == "digit":
        change_digit(own.data)
    elif harm == "pages":
        overwrite(file, file.read_bytes().rindex(b"<000500>") // PAGE * PAGE, bytes(10 * PAGE))
    else:
        file.write_bytes(file.read_bytes()[:file.read_bytes().rindex(b"<000900>") // PAGE * PAGE])
    damaged = file.read_bytes()
    assert "is damaged" in refusal(own)
    kept = int(re.search(r"collection a: (\d+) of 1000 documents were kept", repair(own))[1])
    assert kept == 999 if harm == "digit" else 800 < kept < 1000
    found = find(own, "a", limit=0)
    assert len(found) == kept and all(one["id"] == f"<{one['n']:06}>" for one in found)
    assert own.api().get("collections/%2F")[0]["indexes"] == ["n"]
    assert find(own, "a", filter={"n": found[7]["n"]}) == [found[7]]
    assert harm == "truncated" or values(own, "b", "n") == list(range(10))
    assert (own.data / f"{FILE}.damaged-1").read_bytes() == damaged


@clears("collection_damage")
@pytest.mark.parametrize("harm", ["directory", "digit"])
def test_damage_while_it_runs_fails_the_backup_and_is_a_finding(node, until, tmp_path, harm):
    own = filled(node)
    own.stop()
    own.start()
    if harm == "digit":
        change_digit(own.data)
    else:
        (own.data / "collections").rename(tmp_path / "removed")
    assert FILE in menzil("backup", tmp_path / "backup", "--data-dir", own.data, code=1)
    (finding,) = until(lambda: findings(own))
    assert finding["severity"] == "serious" and "`menzil journal repair`" in finding["fix"]
    (alert,) = until(lambda: [one for one in own.api().get("alerts")["alerts"] if one["kind"] == finding["kind"]])
    assert alert["key"].startswith("node:"), "a follower could not report an alert of the virtual host"
    publish(own, "b", [10])
    own.stop()
    refusal(own)
    repair(own)
    assert values(own, "b", "n") == (list(range(11)) if harm == "digit" else [10]), "it waited in the journal"
    assert len(find(own, "a", limit=0)) == (999 if harm == "digit" else 0)
    assert not findings(own)
    menzil("backup", tmp_path / "second", "--data-dir", own.data)
    menzil("restore", tmp_path / "backup", "--data-dir", tmp_path / "restored")


def test_a_damaged_collection_can_be_deleted(node, until):
    own = node()
    put_rule(own, "a", topic="a")
    publish(own, "a", range(1000))
    assert len(values(own, "a", "n")) == 1000
    own.stop()
    own.start()
    overwrite(own.data / FILE, 30 * PAGE, bytes(10 * PAGE))
    assert own.api().request("POST", "collections/%2F/a/find", {"filter": {"n": -1}}).status == 503
    until(lambda: findings(own))
    own.api().delete("ingest-rules/%2F/a")
    own.api().delete("collections/%2F/a")
    until(lambda: not findings(own))
    own.crash()


def test_no_file_outlives_its_virtual_host(node, until):
    own = node()
    own.api().put("vhosts/shop")
    put_rule(own, "c", "shop", exchange="amq.direct")
    assert find(own, "c", "shop") == []
    for route in ("ingest-rules/shop/c", "collections/shop/c", "vhosts/shop"):
        own.api().delete(route)
    until(lambda: not list(own.data.glob("collections/*")))
    own.crash()


@pytest.mark.parametrize(("how", "restarts"), [("retention", False), ("deletion", True)])
def test_retention_and_deletion_work_on_a_full_disk_and_return_the_space(small_disk, until, how, restarts):
    def size():
        return sum(path.stat().st_size for path in own.data.glob("collections/*"))

    with contextlib.closing(Node(small_disk / "data", ["disk_free_limit=0", "segment_bytes=1 MiB"])) as own:
        own.start()
        for name in ("big", "small"):
            put_rule(own, name, topic=name)
        for start in range(0, 2000, 200):
            publish(own, "big", range(start, start + 200), 1800)
        until(lambda: own.api().get("collections/%2F")[0]["count"] == 2000)
        publish(own, "small", range(3))
        assert values(own, "small", "n") == [0, 1, 2]
        if restarts:
            own.stop()
            own.start()
        with contextlib.suppress(OSError), (small_disk / "filler").open("wb", buffering=0) as filler:
            while filler.write(bytes(PAGE)):
                pass
        if how == "retention":
            publish(own, "big", [2000], 100_000)
            put_rule(own, "big", topic="big", max_documents=10)
        else:
            own.api().delete("ingest-rules/%2F/big")
            own.api().delete("collections/%2F/big")
        until(lambda: size() < 1_000_000, limit=60)
        publish(own, "small", [3])
        until(lambda: own.api().request("POST", "collections/%2F/small/count", {}).json == {"count": 4})
        assert how == "deletion" or values(own, "big", "n") == list(range(1991, 2001))
        own.stop()
        assert "no damage" in menzil("journal", "verify", own.data)


def test_files_of_release_0_2_0_open_whole_and_are_protected(node, until, tmp_path):
    with tarfile.open(RELEASE) as archive:
        archive.extractall(tmp_path)
    own, data = node(), tmp_path / "sqlite"
    before = contents(data)
    assert "no damage" in menzil("journal", "verify", data) and contents(data) == before
    own.stop()
    own.data = data
    own.start()
    assert not list(data.glob("collections/menzil_gone*")), "a file outlived its virtual host"
    own.mqtt().publish("kept", b'{"n": 100}', 1)
    assert (values(own, "kept", "n"), values(own, "bulk", "n")) == (list(range(101)), list(range(300)))
    assert own.api().post("sql/%2F", {"query": "select * from kept limit 1"})["columns"] == [
        "id", "topic", "received_at", "doc"]
    own.api().delete("ingest-rules/%2F/bulk")
    own.api().delete("collections/%2F/bulk")
    until(lambda: (data / FILE).stat().st_size < 200_000)
    own.crash()
    assert values(own, "kept", "n") == list(range(101))
    assert own.api().get("collections/%2F")[0]["indexes"] == ["n"]
    own.stop()
    with contextlib.closing(sqlite3.connect(data / FILE)) as db:
        assert db.execute("pragma user_version").fetchone() == (1,)
    (data / FILE).unlink()
    refusal(own)


def test_a_member_fetches_a_damaged_or_missing_file(tmp_path):
    with Cluster(3) as cluster:
        add_rule(cluster, "c")
        store(cluster, "c", range(5), padding=20)
        expected, intact = numbers(cluster, "c"), agreed_contents(cluster)
        follower = cluster.followers()[0]
        follower.stop()
        overwrite(follower.data / FILE, (follower.data / FILE).read_bytes().rindex(b"x" * 20), b"y")
        assert "fetches them" in follower.run("journal", "verify", follower.data, code=1)
        follower.start()
        assert agreed_contents(cluster) == intact
        until(lambda: not list(follower.data.glob("collections/*damaged*")))

        leader = cluster.leader()
        (leader.data / "collections").rename(tmp_path / "removed")
        until(lambda: "fetching its documents" in leader.log)
        assert numbers(cluster, "c") == expected
        assert agreed_contents(cluster) == intact
        until(lambda: not findings(leader))


def test_documents_that_no_member_has_are_given_up_only_by_a_repair():
    with Cluster(1, ["ingest_wait_seconds=1"]) as cluster:
        (only,) = cluster
        add_rule(cluster, "c")
        store(cluster, "c", range(5), padding=20)
        expected = numbers(cluster, "c")
        only.stop()
        overwrite(only.data / FILE, (only.data / FILE).read_bytes().rindex(b"x" * 20), b"y")
        only.start()
        until(lambda: b"a majority has lost" in only.api().request("POST", "collections/%2F/c/find", {}).body)
        assert "`menzil journal repair`" in until(lambda: findings(only))[0]["fix"]
        only.stop()
        assert "4 of 5 documents were kept" in only.run("journal", "repair", only.data)
        only.start()
        assert set(numbers(cluster, "c")) < set(expected) and len(numbers(cluster, "c")) == 4
        assert not findings(only)
