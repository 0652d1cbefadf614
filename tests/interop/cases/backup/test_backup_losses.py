"""Records that a restore, promotion or removal cannot keep are given up only with an option."""

import os
import re

import pytest

from command_line import menzil
from support.backups import SMALL, is_healthy, lose, read, save, status, uploaded, write
from support.bucket_cases import failed_restore
from support.mock_store import site, store  # noqa: F401
from support.polling import until

REFUSED = {"status": 403, "code": "AccessDenied"}


@pytest.fixture(autouse=True)
def uncompressed_frequent_uploads(monkeypatch):
    monkeypatch.setitem(SMALL, "backup_interval_ms", 100)
    monkeypatch.setitem(SMALL, "backup_format", 1)


@pytest.fixture
def node(site, store):
    started = site.start(store)
    uploaded(started)
    save(started, b"1")
    return started


def keys_of(store, backup, kind):
    return [key for key in store.keys(kind) if key.startswith(backup)]


def truncate(store, keys):
    for key in keys:
        store.put(key, store.get(key)[:40])


def write_to_log(store, node, backup):
    """Writes until the backup's newest generation has a message, and a later object that describes it."""
    def objects_with_message():
        write(node, b"the later message")
        return [key for key in keys_of(store, backup, "log") if b"the later message" in store.get(key)]

    until(lambda: len(objects_with_message()) > 1, "the upload of the log")


def begin_generation_without_base(store, node, backup):
    refusal = store.fail("PUT .*/base/", **REFUSED)
    store.delete(keys_of(store, backup, "log")[-1])
    until(lambda: not is_healthy(node) and refusal.hits, "the attempt at a repair")


def remove(store, backup, code=0):
    return menzil("backup", store.url, "--remove", backup, "--idle-seconds=0", "--yes", code=code)


def refused_promotion(standby):
    return menzil("ctl", "--data-dir", standby.data, "promote", code=69)


@pytest.mark.parametrize("tail", ["damaged", "without a base"])
def test_writes_in_a_tail_that_cannot_be_restored_need_a_choice(site, store, node, tail):
    backup, standby = status(node)["id"], site.standby().follow(store.url)
    standby.catch_up()
    standby.kill()
    rival = site.restore(store, backup_url=store.url)
    save(rival, b"rival")
    chosen = status(rival)["id"]
    lose(rival)
    earlier = set(store.keys("log"))
    if tail == "without a base":
        begin_generation_without_base(store, node, backup)
    write_to_log(store, node, backup)
    lose(node)
    store.recover()
    if tail == "damaged":
        truncate(store, set(keys_of(store, backup, "log")) - earlier)
    assert "you must choose" in failed_restore(site, store)
    assert "--force" in remove(store, backup, code=1)
    assert f"\n    `menzil ctl promote --from {backup}`\n" in refused_promotion(standby.follow(store.url))
    save(site.restore(store, "--from", chosen, backup_url=store.url), b"2")
    assert read(site.restore(store)) == [b"1", b"rival", b"2"]


@pytest.mark.parametrize("tail", ["damaged", "without a base", "without a first base"])
def test_older_backups_of_other_members_do_not_replace_a_tail(site, store, tail):
    cluster = site.cluster(1, store)
    uploaded(cluster[0])
    if tail == "without a first base":
        store.fail("PUT .*/base/", **REFUSED)
    cluster.join()
    cluster.wait_until_replicated()
    backup = until(lambda: status(cluster[1])["id"], "the ID of the backup")
    if tail != "without a first base":
        uploaded(cluster[1])
        write(cluster.leader(), b"1")
        uploaded(cluster[1])
    earlier = set(store.keys("log"))
    uploaded(cluster[0])
    store.fail(f"PUT .*{status(cluster[0])['id']}", **REFUSED)
    if tail == "without a base":
        begin_generation_without_base(store, cluster[1], backup)
    write_to_log(store, cluster.leader(), backup)
    lose(*cluster)
    if tail == "damaged":
        truncate(store, set(keys_of(store, backup, "log")) - earlier)
    assert "--partial" in failed_restore(site, store)
    standby = site.standby()
    assert "--allow-lag" in refused_promotion(standby.follow(store.url, "--cluster", standby.cluster_address))
    standby.promote("--allow-lag")


def test_a_cluster_is_removed_with_its_members_that_have_no_base(site, store):
    cluster = site.cluster(2, store)
    uploaded(*cluster)
    store.fail("PUT .*/base/", **REFUSED)
    cluster.join()
    cluster.wait_until_replicated()
    write_to_log(store, cluster.leader(), until(lambda: status(cluster[2])["id"], "the ID of the backup"))
    old, damaged = cluster[0].status()["cluster_id"], status(cluster[1])["id"]
    uploaded(cluster[1])
    lose(*cluster)
    store.recover()
    for key in keys_of(store, damaged, "base"):
        store.delete(key)
    successor = site.cluster(0, store).new_node()
    successor.run("restore", store.url, "--data-dir", successor.data, "--partial")
    successor.init()
    uploaded(successor)
    menzil("backup", store.url, "--remove", old, "--idle-seconds=0", "--yes", "--force")
    assert {key[:16] for key in store.sizes()} == {status(successor)["id"]}


def test_a_standby_with_an_altered_file_needs_partial(site, store, node):
    body = os.urandom(1000)
    save(node, body)
    save(node, b"2")
    lose(node)
    standby = site.standby().follow(store.url)
    standby.catch_up()
    for path in standby.data.glob(".restore/*/segment-*"):
        if (offset := path.read_bytes().find(body)) > 0:
            with path.open("r+b") as file:
                file.seek(offset)
                file.write(bytes(100))
    assert re.search(r"is damaged.*menzil restore.*promote --partial", refused_promotion(standby), re.S)
    assert read(standby.promote("--partial")) == [b"1", b"2"]


def test_a_new_base_replaces_a_truncated_file_of_a_standby(site, store, node):
    standby = site.standby(standby_poll_ms_max=100).follow(store.url)
    standby.catch_up()
    os.truncate(max(standby.data.glob(".restore/*/segment-*")), 10)
    until(lambda: "start_full_backup" in str(standby.local.get("standby")["error"]), "the error")
    save(node, b"2")
    node.ctl("start_full_backup")
    standby.catch_up()
    lose(node)
    assert read(standby.promote()) == [b"1", b"2"]


def test_the_predecessor_replaces_a_damaged_first_base(site, store, node):
    lose(node)
    successor = site.restore(store, backup_url=store.url)
    uploaded(successor)
    save(successor, b"2")
    backup = status(successor)["id"]
    lose(successor)
    truncate(store, keys_of(store, backup, "block"))
    assert read(site.restore(store)) == [b"1", b"2"]

    truncate(store, store.keys("block"))
    assert "--partial" not in failed_restore(site, store)
    assert "nothing can be salvaged" in failed_restore(site, store, "--partial")
