"""A backup stays complete and bounded after late requests, unreadable objects, locks and changes to its disk."""

import os
import shutil
import subprocess

import pytest

from support.backups import Directory, is_healthy, lose, read, save, status, uploaded, write
from support.mock_store import site, store  # noqa: F401
from support.polling import until
from test_full_disk import small_disk  # noqa: F401

MIB = 1 << 20
QUICK = {"backup_interval_ms": 100, "backup_verify_seconds": 1}


def restored(site, store, node):
    until(lambda: is_healthy(node), "a healthy backup")
    uploaded(node)
    lose(node)
    return read(site.restore(store))


def test_a_late_request_of_the_previous_process_hides_no_data(site, store):
    node = site.start(store, backup_format=1)
    save(node, b"1")
    known = set(store.keys("log"))
    save(node, body := b"2" * 50_000)
    store.fail(status=403, code="AccessDenied")
    write(node, b"3")
    node.kill()
    # The next process finds what it would if the request were still on its way.
    newest = {key: store.objects.pop(key) for key in store.keys("log") if key not in known}
    (node.data / "backup-verified").unlink(missing_ok=True)
    store.recover()
    node = site.start(store, node.data, backup_format=2)
    uploaded(node)
    lose(node)
    store.put(*min(newest.items()))
    assert read(site.restore(store)) == [b"1", body, b"3"]


def restart_with_refused_object(site, store, kind, code):
    node = site.start(store, backup_verify_bytes_per_second=0, **QUICK)
    uploaded(node)
    save(node, b"1")
    node.stop()
    store.fail(f"GET {store.keys(kind)[-1]}", status=403, code=code)
    return site.start(store, node.data, **QUICK)


@pytest.mark.parametrize("kind", ["base", "block", "log"])
def test_an_archived_object_is_replaced(site, store, kind):
    node = restart_with_refused_object(site, store, kind, "InvalidObjectState")
    until(lambda: len(store.keys("base")) > 1, "a new base")
    assert restored(site, store, node) == [b"1"]


@pytest.mark.parametrize("kind", ["base", "block"])
def test_a_full_base_replaces_a_refused_object(site, store, kind):
    node = restart_with_refused_object(site, store, kind, "KMS.DisabledException")
    until(lambda: status(node)["error"], "the refusal")
    node.ctl("start_full_backup")
    until(lambda: status(node)["read_back_until"], "the new base to be read back")
    assert restored(site, store, node) == [b"1"]


def test_retention_keeps_up_with_traffic_above_the_rate_of_reading(site, store):
    node = site.start(store, backup_retention_seconds=1, backup_verify_bytes_per_second=1, **QUICK)
    store.take_bases(node, 2, size=50_000)
    old = set(store.keys("base"))
    until(lambda: store.take_bases(node, 1, size=200_000) or not old & set(store.keys("base")), "the bases to expire")


def test_an_idle_server_repeats_a_refused_deletion(site, store):
    store.locked = "/base/"
    node = site.start(store, backup_retention_seconds=1, **QUICK)
    until(lambda: store.take_bases(node, 1) or status(node)["retention_error"], "the refusal")
    store.locked = None
    until(lambda: not status(node)["retention_error"], "a complete run")


def test_a_paused_backup_frees_the_space_of_purged_messages(small_disk, site):
    settings = {"disk_free_limit": "2 MiB", "journal_pending_bytes_max": "256 KiB"}
    node = site.start(None, small_disk / "data", **settings)
    write(node, *(os.urandom(100_000) for _ in range(50)))
    node.stop()
    directory = Directory(small_disk / "store")
    node = site.start(directory, node.data, backup_verify_bytes_per_second=1, **settings, **QUICK)
    uploaded(node)
    # Uploads pause at 13 MiB, so the purge alone does not free enough.
    (small_disk / "filler").write_bytes(bytes(shutil.disk_usage(small_disk).free - 6 * MIB))
    node.ctl("purge_queue", "q")
    save(node, b"1")
    assert restored(site, directory, node) == [b"1"]


def test_nothing_is_backed_up_below_a_mount_point(small_disk, site):
    directory = Directory(small_disk)
    node = site.start(directory, **QUICK)
    save(node, b"1")
    subprocess.run(["umount", "-l", small_disk], check=True)
    for _ in range(2):
        until(lambda: "no longer mounted" in (status(node)["error"] or ""), "the error")
        assert not is_healthy(node) and not directory.keys("base")
        node.kill()
        node.start()
    (node.data / "backup-mount").unlink()
    assert restored(site, directory, node) == [b"1"]
