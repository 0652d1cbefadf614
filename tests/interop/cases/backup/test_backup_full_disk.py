"""The continuous backup when the disk of the server, of the store or of a standby is full."""

import os
import subprocess

import pytest

from support.backups import (  # noqa: F401
    Directory, bucket, directory, is_empty, is_healthy, lose, object_store, proxy, read, refused_start, save, site,
    status, uploaded, write,
)
from support.polling import until
from test_full_disk import Publisher, drain, numbers, ready, small_disk, take_all_space  # noqa: F401

TO_THE_END = {"disk_free_limit": 0, "segment_bytes": "1 MiB", "journal_pending_bytes_max": "1 MiB",
              "checkpoint_bytes": "4 MiB"}
NO_SPACE = "No space left on device"


def fill(node):
    """Returns the publisher, which is blocked."""
    write(node)
    publisher = Publisher(node)
    publisher.fill()
    return publisher


def has_room_again(node):
    until(lambda: node.api().request("GET", "health/checks/local-alarms").status == 200, "the alarm to end")


def test_the_backup_of_a_full_disk_has_everything_that_was_confirmed(small_disk, site, directory):
    node = site.start(directory, small_disk / "data", **TO_THE_END)
    publisher = fill(node)
    uploaded(node)
    assert is_healthy(node)
    lose(node)
    restored = numbers(read(site.restore(directory)))
    assert restored == sorted(set(restored)) and set(restored) >= publisher.confirmed() and len(restored) > 100


def test_a_backup_resumes_on_a_full_disk(small_disk, site, directory):
    node = site.start(directory, small_disk / "data", **TO_THE_END)
    save(node, b"1")
    writer = status(node)["id"]
    write(node, b"2")
    node.kill()
    take_all_space(small_disk)
    node.start()
    uploaded(node)
    assert status(node)["id"] == writer and is_healthy(node)
    lose(node)
    assert read(site.restore(directory)) == [b"1", b"2"]


def test_a_full_store_raises_the_alert_until_it_has_room(small_disk, site):
    store = Directory(small_disk / "store")
    node = site.start(store)
    save(node, b"1")
    filler = take_all_space(small_disk)
    write(node, b"2")
    until(lambda: NO_SPACE in (status(node)["error"] or ""), "the error")
    assert not is_healthy(node)
    write(node, b"3")
    filler.unlink()
    uploaded(node)
    assert is_healthy(node)
    lose(node)
    assert read(site.restore(store)) == [b"1", b"2", b"3"]


def test_no_server_starts_on_a_restore_that_filled_its_disk(small_disk, site, directory):
    bodies, node = [os.urandom(200_000) for _ in range(20)], site.start(directory)
    save(node, *bodies)
    lose(node)
    filler, restored = take_all_space(small_disk), site.new()
    os.truncate(filler, filler.stat().st_size - (1 << 20))
    restored.data = small_disk / "data"
    command = ["restore", directory.url, "--data-dir", restored.data]
    failed = subprocess.run([restored.binary, *command], capture_output=True, text=True)
    assert failed.returncode == 1 and NO_SPACE in failed.stderr and str(restored.data) in failed.stderr
    filler.unlink()
    assert "restore" in refused_start(restored)
    restored.run(*command)
    restored.start()
    assert read(restored) == bodies


def test_a_standby_reports_its_full_disk_and_continues(small_disk, site, directory):
    bodies, node = [os.urandom(200_000) for _ in range(20)], site.start(directory)
    save(node, bodies[0])
    standby = site.standby()
    standby.data = small_disk / "data"
    standby.follow(directory.url).catch_up()
    filler = take_all_space(small_disk)
    os.truncate(filler, filler.stat().st_size - (1 << 20))
    save(node, *bodies[1:])
    lose(node)
    until(lambda: NO_SPACE in (standby.local.get("standby")["error"] or ""), "the error")
    filler.unlink()
    standby.catch_up()
    assert read(standby.promote()) == bodies


@pytest.mark.parametrize("fault", ["down", "held"])
def test_consumers_free_a_full_disk_during_an_outage_of_the_store(small_disk, site, bucket, proxy, fault):
    node = site.start(bucket, small_disk / "data", **TO_THE_END)
    save(node)
    proxy.inject(fault)
    fill(node).conn.sock.close()
    until(lambda: not is_healthy(node), "the health check to fail")
    drain(node, ready(node))
    has_room_again(node)
    write(node, b"after", queue="other")
    proxy.inject(None)
    proxy.release()
    uploaded(node)
    lose(node)
    assert read(site.restore(bucket), "other") == [b"after"]
