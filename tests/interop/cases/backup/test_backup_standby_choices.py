"""A standby follows the right history, and its promotion loses nothing without an option."""

import json
import os
import shutil
import time

import pytest

from support.backups import lose, read, save, status, uploaded, write
from support.mock_store import site, store  # noqa: F401
from support.polling import until


def follow(site, store, *flags):
    standby = site.standby(standby_poll_ms_max=100, backup_url=store.url).follow(store.url, *flags)
    standby.catch_up()
    return standby


def state(standby):
    return standby.local.get("standby")


def refusal(standby, **options):
    answer = standby.local.request("POST", "standby/promote", options)
    assert answer.status == 409, answer.json
    return answer.json["reason"]


def moved_to(standby, node):
    backup = status(node)["id"]
    until(lambda: state(standby)["backup"] == backup, "the standby to move")
    standby.catch_up()


@pytest.fixture
def node(site, store):
    started = site.start(store)
    save(started, b"1")
    return started


def test_a_standby_follows_the_original_and_not_an_unused_copy(site, store, node):
    copy = site.restore(store, backup_url=store.url)
    uploaded(copy)
    copy.stop()
    standby = follow(site, store)
    save(node, b"2")
    moved_to(standby, node)
    lose(node)
    assert read(standby.promote()) == [b"1", b"2"]


def test_standby_from_follows_a_moved_data_directory(site, store, node, tmp_path):
    old = status(node)["id"]
    standby = follow(site, store, "--set", f"standby_from={old}")
    node.stop()
    shutil.copytree(node.data, tmp_path / "moved")
    moved = site.start(store, tmp_path / "moved")
    save(moved, b"2")
    moved_to(standby, moved)
    assert not list(standby.data.glob(f".restore/{old}*"))
    lose(moved)
    assert read(standby.promote()) == [b"1", b"2"]


def test_the_old_copy_stays_until_the_new_one_is_complete(site, store, node):
    old, standby = status(node)["id"], follow(site, store)
    lose(node)
    store.fail(f"GET .*(?<!{old})/block/", status=403, code="AccessDenied")
    save(site.restore(store, backup_url=store.url), b"2")
    assert f"menzil ctl promote --allow-lag --from {old}" in refusal(standby, allow_lag=True)
    standby.kill()
    assert read(standby.follow(store.url).promote("--from", old)) == [b"1"]


def test_the_operator_chooses_between_two_histories_with_writes(site, store, node):
    standby = follow(site, store)
    standby.kill()
    rival = site.restore(store, backup_url=store.url)
    save(node, b"original")
    save(rival, b"rival")
    old, new = status(node)["id"], status(rival)["id"]
    lose(node, rival)
    reason = refusal(standby.follow(store.url))
    assert f"menzil ctl promote --from {old}" in reason and f"standby_from={new}" in reason
    assert old in refusal(standby, **{"from": new}) and not state(standby)["is_ready"]
    standby.kill()
    standby.follow(store.url, "--set", f"standby_from={new}").catch_up()
    assert old in str(state(standby)["warnings"])
    save(standby.promote("--from", new), b"3")
    assert read(site.restore(store)) == [b"1", b"rival", b"3"]


def test_a_copy_is_kept_if_the_store_has_lost_its_writes(site, store, node):
    old, standby, earlier = status(node)["id"], follow(site, store), set(store.sizes())
    save(node, b"2")
    standby.catch_up()
    lose(node)
    for key in set(store.sizes()) - earlier:
        store.delete(key)
    successor = site.restore(store, backup_url=store.url)
    save(successor, b"3")
    assert f"--from {old}" in refusal(standby)
    standby.kill()
    standby.follow(store.url, "--set", f"standby_from={status(successor)['id']}")
    assert "writes that the store cannot restore" in refusal(standby)
    assert read(standby.promote("--from", old)) == [b"1", b"2"]


def test_the_lag_survives_a_restart_and_a_promotion_retries(site, store, node):
    standby = follow(site, store)
    standby.kill()
    stopped = time.time()
    save(node, b"2")
    lose(node)
    store.fail(status=403, code="AccessDenied")
    standby.follow(store.url)
    assert time.time() - stopped <= state(standby)["lag_seconds"] and not state(standby)["is_ready"]
    assert "`menzil ctl promote --allow-lag`" in refusal(standby)
    standby.kill()
    store.recover()
    store.fail(times=3)
    assert read(standby.follow(store.url).promote()) == [b"1", b"2"]


def test_a_standby_passes_a_gap_once_the_server_has_repaired_it(site, store, node):
    standby = follow(site, store)
    standby.kill()
    save(node, b"2")
    lost = store.keys("log")[-1]
    save(node, b"3")
    node.kill()
    store.delete(lost)
    assert "is missing" in refusal(standby.follow(store.url))
    node.start()
    standby.catch_up()
    lose(node)
    assert read(standby.promote()) == [b"1", b"2", b"3"]


def test_a_standby_keeps_the_blocks_that_have_arrived(site, store):
    node = site.start()
    for _ in range(8):
        write(node, os.urandom(200_000))
    node.stop()
    node.start("--set", f"backup_url={store.url}")
    uploaded(node)
    node.stop()
    before = store.count("GET .*/block/")
    rule = store.fail("GET .*/block/", every=3, status=403, code="AccessDenied")
    follow(site, store)
    assert rule.hits and store.count("GET .*/block/") - before - rule.hits < 1.2 * len(store.keys("block"))


def test_an_idle_standby_backs_off_and_makes_two_requests_a_round(site, store, node):
    for _ in range(2):
        lose(node)
        node = site.restore(store, backup_url=store.url)
        save(node, b"next")
    polls = f"LIST .*{status(node)['id']}/log/"
    lose(node)
    standby = site.standby().follow(store.url)
    standby.catch_up()
    rounds, requests = store.count(polls), store.count("")
    until(lambda: state(standby)["lag_seconds"] > 1.5, "a longer wait between two rounds")
    assert store.count("") - requests <= 2 * (store.count(polls) - rounds + 1)


def test_one_damaged_member_does_not_stop_the_standby_of_a_cluster(site, store):
    cluster = site.cluster(3, store)
    cluster.wait_until_replicated()
    uploaded(*cluster)
    write(cluster.leader(), b"1")
    cluster.wait_until_replicated()
    damaged = cluster.followers()[0]
    uploaded(*cluster)
    backup = status(damaged)["id"]
    lose(damaged)
    write(cluster.leader(), b"2")
    uploaded(*cluster.running())
    lose(*cluster.running())
    for key in store.keys("block"):
        if key.startswith(backup):
            store.delete(key)
    standby = site.standby()
    standby.follow(store.url, "--cluster", standby.cluster_address).catch_up()
    assert backup in str(state(standby)["warnings"])

    for key in store.keys("base"):
        if key.startswith(backup):
            store.delete(key)
    # Let the copy of a second standby list a virtual host of which no member has a replica.
    lacking = site.standby()
    lacking.follow(store.url, "--cluster", lacking.cluster_address).catch_up()
    lacking.kill()
    stored = json.loads((lacking.data / ".restore/mirrors").read_text())
    for mirror in stored["mirrors"].values():
        mirror["state"]["cluster"]["groups"]["999"] = "absent"
    (lacking.data / ".restore/mirrors").write_text(json.dumps(stored))
    assert "`menzil ctl promote --partial`" in refusal(lacking.follow(store.url, "--cluster", lacking.cluster_address))
    assert "absent" in str(lacking.local.post("standby/promote", {"partial": True})["warnings"])

    promoted = site.cluster(0)
    promoted.nodes.append(standby.promote())
    standby.name = standby._own_name()
    promoted.wait_until_replicated()
    assert read(standby) == [b"1", b"2"]
