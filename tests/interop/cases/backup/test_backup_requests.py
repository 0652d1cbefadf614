"""Retries, checksums and deletions in the backup's store, and a store on the data disk."""

import os
import subprocess

from support.backups import WAIT_SECONDS, Directory, lose, read, save, status, uploaded, write
from support.bucket_cases import findings
from support.doctor_repairs import clears
from support.mock_store import site, store  # noqa: F401
from support.polling import until
from test_full_disk import small_disk  # noqa: F401

MIB = 1 << 20


def test_a_stop_retries_its_last_upload(site, store):
    store.requires_checksum = True
    node = site.start(store, backup_interval_ms=30_000)
    until(lambda: store.keys("base"), "the first base")
    fault = store.fail("PUT .*/log/", times=3)
    write(node, b"1")
    node.stop()
    assert fault.hits == 3 and read(site.restore(store)) == [b"1"]


def test_an_outage_is_shown_while_it_is_retried(site, store):
    store.fail("PUT .*/base/", message="Closed for maintenance.")
    node = site.start(store)
    until(lambda: "Closed for maintenance" in (status(node)["error"] or ""), "the error")
    store.recover()
    save(node, b"1")
    lose(node)

    fault, restored = store.fail("GET .*/block/", status=200, code="InternalError"), site.new()
    command = [restored.binary, "restore", store.url, "--data-dir", restored.data]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as restore:
        try:
            assert any("Waiting for the store" in line and "InternalError" in line for line in restore.stderr)
            until(lambda: fault.hits > 6, "more attempts")
            store.recover()
            assert restore.wait(WAIT_SECONDS) == 0
        finally:
            restore.kill()
    restored.start()
    assert read(restored) == [b"1"]


def test_retention_continues_after_errors_and_keeps_what_a_locked_base_needs(site, store):
    def write_until(condition, what):
        until(lambda: store.take_bases(node, 1) or condition(), what)

    store.locked = "/base/"
    store.fail("DELETE|BATCH", every=2)
    node = site.start(store, backup_retention_seconds=1, backup_interval_ms=100)
    save(node, b"1")
    write_until(lambda: "locks its objects" in (status(node)["retention_error"] or ""), "the refusal")
    assert not store.count("BATCH|DELETE .*/block/")

    store.take_bases(node, 2)
    store.locked, logs = "/block/", set(store.keys("log"))
    write_until(lambda: not logs & set(store.keys("log")), "the log to expire")
    assert store.count("BATCH")
    store.locked = None
    write_until(lambda: not status(node)["retention_error"], "a complete run")
    node.stop()
    assert read(site.restore(store)) == [b"1"]


@clears("backup_on_data_disk")
def test_a_directory_on_the_data_disk_gives_way(small_disk, site):
    def free_bytes():
        disk = os.statvfs(small_disk)
        return disk.f_bavail * disk.f_frsize

    directory = Directory(small_disk / "store")
    node = site.start(directory, small_disk / "data", disk_free_limit="2 MiB", backup_interval_ms=100,
                      journal_pending_bytes_max="256 KiB")
    for _ in range(30):
        save(node, *(os.urandom(100_000) for _ in range(9)), queue="churn", **{"x-max-length": 1})
        assert free_bytes() > 4 * MIB

    def is_paused():
        with filler.open("ab") as file:
            file.write(bytes(max(0, free_bytes() - 7 * MIB)))
        write(node, b"", queue="churn", **{"x-max-length": 1})
        return "uploads are paused" in (status(node)["error"] or "") and "backup_on_data_disk" in findings(node)

    filler = small_disk / "filler"
    until(is_paused, "the pause and its finding")
    write(node, b"1")
    subprocess.run(["mount", "-o", "remount,size=96m", small_disk], check=True)
    uploaded(node)
    until(lambda: "backup_on_data_disk" not in findings(node), "the finding to end")
    node.stop()
    assert read(site.restore(directory)) == [b"1"]
