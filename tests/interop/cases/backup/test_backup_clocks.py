"""Retention, the lag and restores to a time while a server's clock is wrong."""

import re
import time

from support.backups import directory, lose, read, save, status, uploaded, write  # noqa: F401
from support.bucket_cases import failed_restore
from support.histories import clock_library
from support.mock_store import site, store  # noqa: F401
from support.polling import until

QUICK = {"backup_interval_ms": 100, "backup_verify_seconds": 1}
DAY = 86_400


def shift_clock(node, seconds):
    (node.folder / "offset.new").write_text(f"{seconds:+}\n")
    (node.folder / "offset.new").rename(node.folder / "offset")


def start_with_clock(node, seconds):
    shift_clock(node, seconds)
    script = node.folder / "with-clock"
    script.write_text(f"#!/bin/sh\nexec env LD_PRELOAD={clock_library()} FAKETIME_NO_CACHE=1 NO_FAKE_STAT=1 "
                      f"FAKETIME_TIMESTAMP_FILE={node.folder}/offset FAKETIME_DONT_FAKE_MONOTONIC=1 "
                      f'{node.binary} "$@"\n')
    script.chmod(0o755)
    node.binary = str(script)
    node.start()
    return node


def restore_point(pause_seconds):
    seconds = int(time.time()) + 1
    until(lambda: time.time() > seconds + pause_seconds, "the restore point")
    return "--to-time", time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))


def test_a_jump_expires_nothing_and_retention_continues_across_restarts(site, directory):
    def take_base(day):
        old = set(directory.keys("base"))
        shift_clock(node, day * DAY)
        save(node, b"x")
        until(lambda: set(directory.keys("base")) - old, "a new base")
        now_ms = (time.time() + day * DAY) * 1000
        until(lambda: (status(node)["read_back_until"] or 0) > now_ms, "the read-back")

    node = start_with_clock(site.new(backup_url=directory.url, **QUICK), 0)
    save(node, b"1")
    first = directory.keys("base")[0]
    for day in 2, 12, 14:
        take_base(day)
    assert first in directory.keys("base")
    for day in 16, 18, 20:
        node.stop()
        node.start()
        take_base(day)
    until(lambda: first not in directory.keys("base"), "the base to expire")


def test_the_lag_grows_after_the_clock_is_set_back(site, store):
    node = start_with_clock(site.new(backup_url=store.url, **QUICK), 0)
    save(node, b"1")
    store.fail("PUT")
    write(node, b"2")
    until(lambda: status(node)["error"], "the failure")
    lag = status(node)["lag_seconds"]
    shift_clock(node, -DAY)
    until(lambda: status(node)["lag_seconds"] > lag + 0.5, "the lag to grow")
    store.recover()
    until(lambda: status(node)["lag_seconds"] == 0, "the upload")


def test_a_restore_stops_before_the_clock_went_back_and_reports_the_jump(site, directory):
    node = start_with_clock(site.new(backup_url=directory.url, **QUICK), 0)
    save(node, b"1")
    point = restore_point(0.1)
    save(node, b"2")
    node.stop()
    assert "jumped" not in site.restore(directory, *point).said
    shift_clock(node, -3600)
    node.start()
    save(node, b"3")
    lose(node)
    restored = site.restore(directory, *point)
    assert read(restored) == [b"1"]
    assert "clock jumped back" in restored.said and "nothing from after the jump" in restored.said


def test_a_restore_warns_that_it_may_include_the_writes_of_a_slow_clock(site, directory):
    node = start_with_clock(site.new(backup_url=directory.url, **QUICK), 0)
    save(node, b"0")  # This message may be only in the base.
    save(node, b"1")
    shift_clock(node, -3600)
    point = restore_point(0.1)
    save(node, b"2")
    shift_clock(node, 0)
    save(node, b"3")
    lose(node)
    said = site.restore(directory, *point).said
    assert "clock jumped back" in said and "may include writes and deletions" in said


def test_a_time_that_a_slow_successor_also_has_needs_a_choice(site, directory):
    node = site.start(directory, **QUICK)
    save(node, b"1")
    point = restore_point(0.1)
    save(node, b"2")
    old = status(node)["id"]
    lose(node)
    node = start_with_clock(site.new(backup_url=directory.url, restore_if_empty="true", **QUICK), -DAY)
    save(node, b"3")
    new = status(node)["id"]
    lose(node)
    refusal = failed_restore(site, directory, *point)
    for backup, bodies in (old, [b"1"]), (new, [b"1", b"2", b"3"]):
        assert f"--from {backup}" in refusal
        assert read(site.restore(directory, *point, "--from", backup)) == bodies


def test_a_restore_warns_of_a_slow_member(site, directory):
    def save_everywhere(body):
        cluster.wait_until_replicated()
        write(cluster.leader(), body)
        cluster.wait_until_replicated()
        uploaded(*cluster)

    cluster = site.cluster(3, directory, **QUICK)
    slow = cluster.followers()[0]
    slow.stop()
    start_with_clock(slow, -3600)
    save_everywhere(b"1")
    point = restore_point(2.5)
    save_everywhere(b"2")
    lose(*cluster)
    node = site.new()
    said = node.run("restore", directory.url, "--data-dir", node.data, *point)
    advice = re.search(r"clocks differed.*`--from (\w+)`", said)
    assert advice, said
    assert read(site.restore_cluster(directory, *point, "--from", advice[1])) == [b"1"]
