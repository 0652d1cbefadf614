"""Restores and promotions if a log ends before its base, or if some backups lack the restore point."""

import json
import time

import pytest

from command_line import menzil
from support.backups import SMALL, lose, read, save, status, uploaded, write
from support.bucket_cases import failed_restore
from support.mock_store import site, store  # noqa: F401
from support.polling import until

FIRST, SECOND, THIRD = b"first message", b"second message", b"third message"
TRAILER_BYTES = 12


@pytest.fixture(autouse=True)
def uncompressed_frequent_uploads(monkeypatch):
    monkeypatch.setitem(SMALL, "backup_interval_ms", 100)
    monkeypatch.setitem(SMALL, "backup_format", 1)


@pytest.fixture
def node(site, store):
    started = site.start(store)
    uploaded(started)
    save(started, FIRST)
    return started


def keys_of(store, backup, kind):
    return [key for key in store.keys(kind) if key.startswith(backup)]


def take_base(store, node):
    backup = status(node)["id"]
    old = keys_of(store, backup, "base")
    node.ctl("start_full_backup")
    until(lambda: keys_of(store, backup, "base") != old, "a new base")
    return backup


def delete_log_from(store, backup, body):
    """Deletes the log from the object that has this message, and returns that object's number."""
    keys = keys_of(store, backup, "log")
    start = next(index for index, key in enumerate(keys) if body in store.get(key))
    for key in keys[start:]:
        store.delete(key)
    return int(keys[start].split("/")[-1].split("-")[0])


def trailer(content):
    crc = mask = (1 << 64) - 1
    for byte in content:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ (0x9A6C9329AC4BC9B5 if crc & 1 else 0)
    return (crc ^ mask).to_bytes(8) + b"mOp1"


def leave_only_in_base(store, backup, body, overlap):
    """Makes the log end before this message, and the newest base begin `overlap` objects earlier. Returns its key."""
    first_log = delete_log_from(store, backup, body) - overlap
    entry = store.get(keys_of(store, backup, "log")[-1])[:-TRAILER_BYTES]
    state = json.loads(entry[-4 - int.from_bytes(entry[-4:]):-4])["state"]
    key = keys_of(store, backup, "base")[-1]
    manifest = json.loads(store.objects.pop(key)[:-TRAILER_BYTES])
    manifest["state"] |= {"history": state["history"], "cluster": state["cluster"]}
    fields = key.split("-")
    fields[2] = f"{first_log:012}"
    key, content = "-".join(fields), json.dumps(manifest).encode()
    store.put(key, content + trailer(key.encode() + content))
    return key


def next_second():
    seconds = int(time.time()) + 1
    until(lambda: time.time() > seconds + 0.1, "the restore point")
    return "--to-time", time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))


def refused_promotion(standby):
    return menzil("ctl", "--data-dir", standby.data, "promote", code=69)


@pytest.mark.parametrize("overlap", [0, 1])
def test_a_base_that_is_ahead_of_its_log_is_needed(site, store, node, overlap):
    standby = site.standby().follow(store.url)
    standby.catch_up()
    standby.kill()
    save(node, SECOND)
    backup = take_base(store, node)
    lose(node)
    manifest = leave_only_in_base(store, backup, SECOND, overlap)
    for key in manifest, store.keys("block")[-1]:
        content = store.get(key)
        store.put(key, content[:40])
        assert "--partial" in failed_restore(site, store)
        if not standby.alive():
            standby.follow(store.url)
        assert "--allow-lag" in refused_promotion(standby)
        store.put(key, content)
    assert read(standby.promote()) == [FIRST, SECOND]


def test_a_write_that_only_a_base_has_needs_a_choice(site, store, node):
    uploaded(successor := site.restore(store, backup_url=store.url))
    save(successor, SECOND)
    save(node, THIRD)
    backup = take_base(store, node)
    lose(node, successor)
    manifest = leave_only_in_base(store, backup, THIRD, overlap=1)
    for content in store.get(manifest), b"damaged":
        store.put(manifest, content)
        assert f"--from {backup}" in failed_restore(site, store)
        assert "--force" in menzil("backup", store.url, "--remove", backup, "--idle-seconds=0", "--yes", code=1)


def test_a_predecessor_and_its_successor_replace_each_other(site, store, node):
    old = status(node)["id"]
    save(node, SECOND)
    early = next_second()
    save(node, b"filler", queue="filler")
    lose(node)
    store.fail("PUT .*/base/")
    successor = site.restore(store, backup_url=store.url)
    new = until(lambda: status(successor)["id"], "the ID of the backup")
    write(successor, THIRD)
    until(lambda: keys_of(store, new, "log"), "the upload of the log")
    store.recover()
    uploaded(successor)
    late = next_second()
    save(successor, b"too late")
    lose(successor)
    objects = dict(store.objects)
    for key in keys_of(store, new, "base"):
        store.put(key, b"damaged")
    assert read(site.restore(store, *late)) == [FIRST, SECOND, THIRD]

    store.objects.update(objects)
    delete_log_from(store, old, SECOND)
    assert read(site.restore(store, *early)) == [FIRST, SECOND]


def test_standby_from_does_not_ignore_an_unreadable_successor(site, store, node):
    old = status(node)["id"]
    lose(node)
    save(successor := site.restore(store, backup_url=store.url), SECOND)
    store.fail(f"GET {status(successor)['id']}", status=403, code="KMS.DisabledException")
    lose(successor)
    standby = site.standby(standby_from=old).follow(store.url)
    standby.catch_up()
    assert f"menzil ctl promote --from {old}" in refused_promotion(standby)
    assert read(standby.promote("--from", old)) == [FIRST]


def test_a_salvage_is_not_suggested_without_a_manifest(site, store, node):
    lose(node)
    for key in store.keys("base"):
        store.put(key, b"damaged")
    assert "--partial" not in failed_restore(site, store)


def test_a_second_whose_last_writes_are_missing_is_not_restored_without_them(site, store):
    next_second()
    uploaded(node := site.start(store))
    save(node, FIRST)
    point = next_second()
    backup = take_base(store, node)
    lose(node)
    delete_log_from(store, backup, FIRST)
    assert read(site.restore(store, *point)) == [FIRST]


def test_a_time_that_most_members_lack_needs_partial(site, store):
    cluster = site.cluster(3, store)
    uploaded(*cluster)
    write(cluster.leader(), FIRST)
    cluster.wait_until_replicated()
    uploaded(*cluster)
    point = next_second()
    write(cluster.leader(), SECOND)
    cluster.wait_until_replicated()
    uploaded(*cluster)
    backups = [take_base(store, cluster[index]) for index in (0, 1)]
    lose(*cluster)
    for key in keys_of(store, backups[0], "base")[:-1]:
        store.delete(key)
    menzil("restore", store.url, "--data-dir", site.new().data, *point)
    for key in keys_of(store, backups[1], "log"):
        store.delete(key)
    assert "--partial" in failed_restore(site, store, *point)
    said = menzil("restore", store.url, "--data-dir", site.new().data, *point, "--partial")
    assert "may have been behind" in said
