"""A running server verifies its backup, and repairs it with new objects."""

import concurrent.futures
import os
import re

import pytest

from command_line import Ctl
from support.backups import is_healthy, lose, metric, read, save, status, uploaded, write
from support.bucket_cases import findings
from support.doctor_repairs import clears
from support.mock_store import site, store  # noqa: F401
from support.polling import until

ON_REQUEST = {"backup_interval_ms": 100, "backup_verify_seconds": 86400, "backup_verify_bytes_per_second": 1 << 30}
PERIODIC = ON_REQUEST | {"backup_verify_seconds": 1}
BODIES = [os.urandom(100_000) for _ in range(6)]


def start_with_data(site, store, **settings):
    """Starts a server whose first base has BODIES."""
    node = site.start()
    write(node, *BODIES)
    node.stop()
    return site.start(store, node.data, **settings)


def largest_block(store):
    return max(store.keys("block"), key=store.sizes().get)


def alter(store, key):
    store.put(key, bytes([store.get(key)[0] ^ 1]) + store.get(key)[1:])


def refuse(store, pattern):
    return store.fail(pattern, status=403, code="AccessDenied")


def wait_until_read_back(node):
    uploaded(node)
    until(lambda: status(node)["read_back_until"], "the backup to be read back")


def restored(site, store, node):
    until(lambda: is_healthy(node), "a healthy backup")
    uploaded(node)
    lose(node)
    return read(site.restore(store))


@pytest.mark.parametrize("kind", ["base", "block", "log"])
@pytest.mark.parametrize("harm", ["missing", "truncated"])
def test_a_check_finds_damage_and_fails_until_the_repair(site, store, kind, harm):
    node = start_with_data(site, store, **ON_REQUEST)
    uploaded(node)
    for body in b"1", b"2":
        save(node, body)
    wait_until_read_back(node)
    key = {"base": store.keys("base")[-1], "block": largest_block(store), "log": store.keys("log")[-2]}[kind]
    refuse(store, "PUT .*/base/")
    store.delete(key) if harm == "missing" else store.put(key, store.get(key)[:-1])
    assert not is_healthy(node)
    assert f"/{kind}/" in until(lambda: status(node)["damage"], "the damage")
    assert status(node)["restorable_until"] is None and metric(node, "menzil_backup_damaged") == 1
    assert metric(node, "menzil_backup_lag_seconds") > 0
    store.recover()
    assert restored(site, store, node) == [*BODIES, b"1", b"2"]
    assert store.count(f"PUT .*{key}$") == 1


def test_an_idle_server_fills_an_emptied_bucket_again(site, store):
    node = start_with_data(site, store, **PERIODIC)
    wait_until_read_back(node)
    store.objects.clear()
    until(lambda: store.keys("base"), "a new base")
    assert restored(site, store, node) == BODIES


@clears("backup_damaged")
def test_an_altered_block_is_not_reused_after_a_restart(site, store):
    refuse(store, "GET .*/block/")
    node = start_with_data(site, store, **PERIODIC)
    uploaded(node)
    alter(store, key := largest_block(store))
    node.stop()
    store.recover()
    refuse(store, "PUT .*/base/")
    node.start()
    record = node.data / "backup-verified"
    until(lambda: record.exists() and key in record.read_text(), "the damage to be recorded")
    node.kill()
    store.recover()
    node = site.start(store, node.data, backup_verify_bytes_per_second=0)
    assert key in until(lambda: status(node)["older_damage"], "the repair")
    until(lambda: "backup_damaged" in findings(node), "the finding")
    node.stop()
    node = site.start(store, node.data, backup_retention_seconds=1, **PERIODIC)
    until(lambda: key not in store.sizes() and "backup_damaged" not in findings(node), "the damaged base to expire")
    assert restored(site, store, node) == BODIES


def test_a_backup_is_unhealthy_without_a_base_and_reuses_no_damaged_leftover(site, store):
    store.bytes_per_second = 1000
    node = start_with_data(site, store, backup_verify_bytes_per_second=0)
    until(lambda: status(node)["id"], "the store's answer")
    assert not is_healthy(node) and status(node)["state"] != "current"
    node.kill()
    store.bytes_per_second = 1e9
    refuse(store, "GET .*/block/")
    manifest = refuse(store, "PUT .*/base/")
    node.start()
    until(lambda: manifest.hits or store.count("GET .*/block/"), "an interrupted base")
    node.kill()
    for key in store.keys("block"):
        alter(store, key)
    store.recover()
    node.start()
    assert restored(site, store, node) == BODIES


def test_a_standby_gets_past_an_altered_log_object_and_a_lost_end(site, store):
    node = site.start(store, **ON_REQUEST)
    wait_until_read_back(node)
    save(node, b"1")
    alter(store, store.keys("log")[-1])
    standby = site.standby(standby_poll_ms_max=100).follow(store.url)
    until(lambda: is_healthy(node) and status(node)["repairs"], "the repair")
    for body in b"2", b"3":
        save(node, body)
    standby.catch_up()
    store.delete(store.keys("log")[-1])
    until(lambda: is_healthy(node) and status(node)["repairs"] == 2, "the second repair")
    save(node, b"4")
    lose(node)
    standby.catch_up()
    assert read(standby.promote()) == [b"1", b"2", b"3", b"4"]


def test_checks_share_their_requests_and_need_an_answer(site, store):
    node = site.start(store, **ON_REQUEST)
    wait_until_read_back(node)
    before = store.count("LIST .*/block/")
    with concurrent.futures.ThreadPoolExecutor(30) as pool:
        assert all(pool.map(is_healthy, [node] * 30))
    assert 0 < store.count("LIST .*/block/") - before < 30
    refuse(store, "LIST")
    Ctl(node)("check_backup", code=69)
    store.recover()
    until(lambda: is_healthy(node), "a healthy backup")


def test_a_full_base_needs_no_earlier_block(site, store):
    node = start_with_data(site, store, **ON_REQUEST)
    wait_until_read_back(node)
    assert re.search(r"^Restorable until: 20.*Z\nVerified at: 20", node.ctl("backup_status"), re.M)
    for key in store.keys("block"):
        alter(store, key)
    node.ctl("start_full_backup")
    until(lambda: not status(node)["full_base_pending"], "the full base")
    assert restored(site, store, node) == BODIES
