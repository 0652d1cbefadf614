"""Restores and standbys use another copy if it has the same records, and only then."""

import os
import signal
import time

import pytest

from command_line import menzil
from support.backups import SMALL, lose, read, save, status, uploaded, write
from support.bucket_cases import failed_restore
from support.mock_store import site, store  # noqa: F401
from support.polling import until

KMS, ARCHIVED, DENIED = "KMS.DisabledException", "InvalidObjectState", "AccessDenied"


@pytest.fixture(autouse=True)
def uncompressed_frequent_uploads(monkeypatch):
    monkeypatch.setitem(SMALL, "backup_interval_ms", 100)
    monkeypatch.setitem(SMALL, "backup_format", 1)


@pytest.fixture
def node(site, store):
    started = site.start(store)
    uploaded(started)
    save(started, b"first message")
    return started


def refuse(store, code, keys):
    assert keys
    store.fail(f"GET ({'|'.join(keys)})", status=403, code=code)


def truncate(store, keys):
    for key in keys:
        store.put(key, store.get(key)[:40])


def log_from(store, backup, body):
    """The keys of a backup's log, from the object that has this message."""
    keys = [key for key in store.keys("log") if key.startswith(backup)]
    return next((keys[index:] for index, key in enumerate(keys) if body in store.get(key)), [])


def stopped_standby(site, store):
    standby = site.standby(backup_url=store.url).follow(store.url)
    standby.catch_up()
    standby.kill()
    return standby


def remove(store, backup, *options, code=0):
    return menzil("backup", store.url, "--remove", backup, "--idle-seconds=0", "--yes", *options, code=code)


def test_another_base_replaces_refused_objects(site, store, node):
    standby = stopped_standby(site, store)
    save(node, b"2")
    old, bases = set(store.sizes()), store.keys("base")
    node.ctl("start_full_backup")
    until(lambda: store.keys("base") != bases, "a new base")
    save(node, b"3")
    lose(node)
    refuse(store, KMS, set(store.keys("block")) - old)
    assert read(site.restore(store)) == [b"first message", b"2", b"3"]
    store.recover()
    refuse(store, ARCHIVED, old)
    assert "the end of the backup" in menzil("restore", store.url, "--list")
    assert "can still be restored" in menzil("restore", store.url, "--verify", code=1)
    assert read(standby.follow(store.url).promote()) == [b"first message", b"2", b"3"]


def test_a_refused_end_is_given_up_with_an_option(site, store, node):
    backup, standby = status(node)["id"], stopped_standby(site, store)
    save(node, b"later message")
    lose(node)
    refuse(store, KMS, log_from(store, backup, b"later message"))
    assert "--partial" in failed_restore(site, store)
    assert read(site.restore(store, "--partial")) == [b"first message"]
    assert "--allow-lag" in menzil("ctl", "--data-dir", standby.follow(store.url).data, "promote", code=69)
    save(standby.promote("--allow-lag"), b"2")
    assert read(site.restore(store)) == [b"first message", b"2"]


def test_an_unreadable_end_that_began_before_the_fork_needs_one_choice(site, store, node):
    successor = site.restore(store, backup_url=store.url)
    save(successor, b"2")
    old, new, standby = status(node)["id"], status(successor)["id"], stopped_standby(site, store)
    save(node, b"later message")
    lose(node, successor)
    truncate(store, log_from(store, old, b"first message"))
    assert "you must choose" in failed_restore(site, store)
    assert "--force" in remove(store, old, code=1)
    refuse(store, DENIED, [old])
    save(standby.follow(store.url).promote("--from", new), b"3")
    store.put(f"removals/{'a' * 16}", b"marker")
    refuse(store, ARCHIVED, ["removals/a{16}"])
    assert read(site.restore(store)) == [b"first message", b"2", b"3"]
    remove(store, old, "--force")


def test_a_successor_without_a_base_is_restored_up_to_its_damaged_end(site, store, node):
    lose(node)
    store.fail("PUT .*/block/", status=403, code=DENIED)
    successor = site.restore(store, backup_url=store.url)
    backup = until(lambda: status(successor)["id"], "the ID of the backup")
    for body in b"second message", b"third message":
        write(successor, body)
        until(lambda body=body: log_from(store, backup, body), "the upload of the log")
    lose(successor)
    truncate(store, log_from(store, backup, b"third message"))
    assert read(site.restore(store, "--partial")) == [b"first message", b"second message"]


def test_a_restore_of_a_cluster_suggests_only_commands_that_work(site, store, tmp_path):
    cluster = site.cluster(1, store)
    write(cluster.leader(), b"1")
    uploaded(*cluster)
    backup = status(cluster[0])["id"]
    lose(*cluster)
    data = tmp_path / "two words"
    assert f"cluster init --data-dir '{data}' " in menzil("restore", store.url, "--data-dir", data)
    refuse(store, ARCHIVED, [f"{backup}/block/"])
    said = failed_restore(site, store)
    assert "has a complete base" in said and "--partial" not in said, said


def test_a_member_that_was_behind_does_not_replace_the_others(site, store):
    cluster = site.cluster(3, store, backup_interval_ms=500)
    uploaded(*cluster)
    leader = cluster.leader()
    write(leader, b"1")
    cluster.wait_until_replicated()
    uploaded(*cluster)
    late, follower = (one for one in cluster if one is not leader)
    late_id, *others = (status(one)["id"] for one in (late, leader, follower))
    os.kill(late.process.pid, signal.SIGSTOP)
    write(leader, b"second message")
    uploaded(leader, follower)
    # On a slow disk, only the next object's state includes that message.
    write(leader, b"filler", queue="filler")
    uploaded(leader, follower)
    seconds = int(time.time()) + 1
    until(lambda: time.time() > seconds + 0.1, "the restore point")
    point = "--to-time", time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))
    write(leader, b"3")
    uploaded(leader, follower)
    assert "other members have later" in menzil("restore", store.url, "--from", late_id, "--data-dir", site.new().data)
    write(leader, b"4")
    os.kill(late.process.pid, signal.SIGCONT)
    cluster.wait_until_replicated()
    uploaded(*cluster)
    lose(*cluster)
    assert read(site.restore_cluster(store, *point)) == [b"1", b"second message"]

    refuse(store, ARCHIVED, [f"{backup}/block/" for backup in others])
    assert "no intact backup" in failed_restore(site, store, *point)
    store.recover()

    # Two members can commit without the third, however late its backup ends.
    for backup in others:
        truncate(store, [key for key in store.keys("log") if key.startswith(backup)][-1:])
    assert "no intact backup" in failed_restore(site, store)
    standby = site.standby()
    standby.follow(store.url, "--cluster", standby.cluster_address)
    assert "--allow-lag" in menzil("ctl", "--data-dir", standby.data, "promote", code=69)
