"""Objects that cannot be read neither stop a backup nor let it pass for a restorable one."""

import json
import os

import pytest

from support.backups import Directory, is_healthy, lose, read, save, status, uploaded, write
from support.mock_store import site, store  # noqa: F401
from support.polling import until

QUICK = {"backup_interval_ms": 100, "backup_verify_seconds": 1, "backup_verify_bytes_per_second": 1 << 30}
BODIES = [os.urandom(100_000) for _ in range(6)]
KMS = "KMS.DisabledException"


def start_verified(site, store):
    """Starts a server that has recorded the verification of its base. The last of BODIES is in the log."""
    node = site.start()
    write(node, *BODIES[:-1])
    node.stop()
    node = site.start(store, node.data, **QUICK)
    record = node.data / "backup-verified"
    until(lambda: record.exists() and json.loads(record.read_text())["read"]["base"], "the base to be read back")
    save(node, BODIES[-1])
    return node


def refuse(store, keys, code):
    store.fail(f"GET ({'|'.join(keys)})", status=403, code=code)


def restored(site, store, node):
    until(lambda: is_healthy(node), "a healthy backup")
    uploaded(node)
    lose(node)
    return read(site.restore(store))


@pytest.mark.parametrize("code", [KMS, "InvalidObjectState", "AccessDenied"])
def test_a_full_base_follows_a_refused_end_of_the_log(site, store, code):
    node = start_verified(site, store)
    node.stop()
    refuse(store, store.keys("log") + store.keys("block"), code)
    node.start()
    if code == "AccessDenied":
        node.ctl("start_full_backup")
    assert restored(site, store, node) == BODIES


def test_a_refused_predecessor_does_not_prevent_a_restore(site, store):
    start_verified(site, store).stop()
    old = list(store.sizes())
    node = site.restore(store, backup_url=store.url, **QUICK)
    save(node, b"1")
    node.stop()
    refuse(store, old, KMS)
    node.start()
    assert restored(site, store, node) == [*BODIES, b"1"]


def test_a_copy_of_the_store_is_read_back(site, store, tmp_path):
    node = start_verified(site, store)
    node.stop()
    copy = Directory(tmp_path / "copy")
    for key, size in store.sizes().items():
        copy.put(key, bytes(size) if "/block/" in key else store.get(key))
    node = site.start(copy, node.data, **QUICK)
    until(lambda: status(node)["read_back_until"], "the backup to be read back")
    assert restored(site, copy, node) == BODIES


@pytest.mark.parametrize("harm", ["gap", "truncated", "refused"])
def test_a_rolled_back_directory_does_not_take_over_an_unreadable_log(site, store, harm):
    node = site.start(store, segment_bytes="4 MiB", checkpoint_bytes="4 MiB", backup_interval_ms=100)
    save(node, b"1")
    old_id = status(node)["id"]
    node.kill()
    writer = node.data / "backup-writer"
    begun = json.loads(writer.read_text())["begun"]
    # A snapshot of a running server knows the process that wrote the later objects.
    snapshot = {path: path.read_bytes() for path in node.data.rglob("*")
                if path.is_file() and path.name != "backup-writer"}
    node.start()
    for body in BODIES[:3]:
        save(node, body)
    node.kill()
    for path in node.data.rglob("*"):
        if path.is_file() and path.name != "backup-writer" and path not in snapshot:
            path.unlink()
    for path, content in snapshot.items():
        path.write_bytes(content)

    logs = store.keys("log")
    if harm == "gap":
        store.delete(logs[-2])
    elif harm == "truncated":
        store.put(logs[-1], store.get(logs[-1])[:-1])
    else:
        refuse(store, store.sizes(), KMS)
        writer.write_text(json.dumps(json.loads(writer.read_text()) | {"begun": begun}))
    node.start()
    assert until(lambda: status(node)["id"], "the backup to start") != old_id
