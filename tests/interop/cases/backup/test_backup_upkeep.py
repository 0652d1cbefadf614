"""A running backup meets a rolled-back volume, an unreadable neighbour, a locked base or a block that changes later."""

import json
import os

import pytest

from command_line import menzil
from support.backups import directory, is_healthy, key_file, lose, read, save, status, write  # noqa: F401
from support.mock_store import site, store  # noqa: F401
from support.polling import until
from support.volume_snapshots import files_of, roll_back, take_snapshot

QUICK = {"backup_interval_ms": 100, "backup_verify_seconds": 1, "backup_verify_bytes_per_second": 1 << 30}
KMS = "KMS.DisabledException"


def start_read_back(site, store):
    node = site.start()
    write(node, b"1")
    node.stop()
    node = site.start(store, node.data, **QUICK)
    record = node.data / "backup-verified"
    until(lambda: record.exists() and json.loads(record.read_text())["read"]["base"], "the base to be read back")
    return node


def restored(site, store, node):
    until(lambda: status(node)["state"] == "current", "the end of the error")
    lose(node)
    return read(site.restore(store))


@pytest.mark.parametrize("is_rolled_back", [True, False])
@pytest.mark.parametrize("mishap", ["refused", "key", "repair"])
def test_only_an_outdated_snapshot_loses_the_backup_of_its_server(site, store, key_file, mishap, is_rolled_back):
    node = site.start(store, **QUICK)
    save(node, b"DAMAGED")
    save(node, b"1")
    old_id, shared, snapshot = status(node)["id"], store.keys("log"), take_snapshot(node)
    save(node, b"2")
    node.kill()
    if is_rolled_back:
        roll_back(node, snapshot)

    settings, options = QUICK, []
    if mishap == "refused":
        store.fail(f"GET ({'|'.join(set(store.keys('log')) - set(shared))})", status=403, code=KMS)
    elif mishap == "key":
        settings, options = QUICK | {"backup_key_file": key_file}, ["--key-file", key_file]
    else:
        roll_back(node, {path: content.replace(b"DAMAGED", b"damaged") for path, content in files_of(node).items()})
        menzil("journal", "repair", node.data)
    node = site.start(store, node.data, **settings)
    save(node, b"3")
    store.recover()
    assert (status(node)["id"] == old_id) == (mishap == "refused" and not is_rolled_back)
    assert ("There is no default" in menzil("restore", store.url, "--list", *options)) == is_rolled_back


@pytest.mark.parametrize("fault", [{"status": 403, "code": "AccessDenied"}, {"status": 503}])
def test_an_error_in_another_backup_is_reported_separately(site, store, fault):
    node = site.start(store, **QUICK)
    save(node, b"1")
    own, other = status(node)["id"], "a" * 16
    store.fail(f"(GET|LIST) {other}", **fault)
    store.put(store.keys("base")[0].replace(own, other), b"unknown")
    until(lambda: is_healthy(node), "a healthy backup")
    assert other in status(node)["history_error"] and not status(node)["failures"]
    if fault["status"] == 403:
        copy = site.restore(store, "--from", own)
        assert other in copy.said and read(copy) == [b"1"]
    store.recover()
    until(lambda: not status(node)["history_error"], "a complete survey")


def test_the_bases_after_a_locked_one_expire(site, store):
    node = site.start(store, backup_format=1, **QUICK)
    save(node, b"1")
    node.stop()
    (store.locked,), blocks = store.keys("base"), set(store.keys("block"))
    node = site.start(store, node.data, backup_retention_seconds=1, **QUICK)
    store.take_bases(node, 2)
    later = {*store.keys("base"), *store.keys("log")} - {store.locked}
    until(lambda: store.take_bases(node, 1) or not later & store.sizes().keys(), "the later objects to expire")
    until(lambda: status(node)["retention_error"], "the refusal")
    node.stop()
    assert blocks and blocks <= store.sizes().keys()
    assert "no damage" in menzil("restore", store.url, "--verify")
    assert read(site.restore(store)) == [b"1"]


@pytest.mark.parametrize("code", [KMS, "InvalidObjectState"])
def test_a_block_that_is_refused_after_its_read_back_is_noticed(site, store, code):
    node = start_read_back(site, store)
    store.fail(f"GET {store.keys('block')[-1]}", status=403, code=code)
    if code == KMS:
        until(lambda: KMS in (status(node)["error"] or ""), "the error")
        assert not is_healthy(node)
        node.ctl("start_full_backup")
    else:
        until(lambda: status(node)["repairs"], "the repair")
    assert any(request.headers.get("range") == "bytes=0-0" for request in store.requests)
    assert restored(site, store, node) == [b"1"]


@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_block_that_is_overwritten_after_its_read_back_is_repaired(site, directory, is_stopped):
    node = start_read_back(site, directory)
    if is_stopped:
        node.stop()
    path = directory.path / directory.keys("block")[0]
    with path.open("r+b") as file:
        file.write(os.urandom(8))
    if is_stopped:
        node.start()
    until(lambda: status(node)["repairs"], "the repair")
    until(lambda: status(node)["read_back_since"], "the repair to be read back")
    assert restored(site, directory, node) == [b"1"]
