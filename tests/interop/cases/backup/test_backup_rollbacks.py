"""No restore silently drops the writes from before or after the rollback of a volume."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from command_line import menzil
from support.backups import directory, is_healthy, key_file, read, save, status, uploaded, write  # noqa: F401
from support.mock_store import site, store  # noqa: F401
from support.polling import until
from support.volume_snapshots import roll_back, take_snapshot

QUICK = {"backup_interval_ms": 100, "backup_verify_seconds": 1}


@pytest.mark.parametrize("is_rolled_back", [True, False])
@pytest.mark.parametrize("has_new_key", [True, False])
def test_a_server_returns_from_another_store(site, store, directory, key_file, has_new_key, is_rolled_back):
    node = site.start(store, **QUICK)
    save(node, b"1")
    snapshot = take_snapshot(node)
    save(node, b"2")
    node.kill()
    if is_rolled_back:
        roll_back(node, snapshot)
    node = site.start(None, node.data)
    for _ in range(5):
        write(node, b"3")

    settings, options = ({"backup_key_file": key_file}, ["--key-file", key_file]) if has_new_key else ({}, [])
    for target in directory, store:
        node.stop()
        node = site.start(target, node.data, **QUICK, **settings)
        uploaded(node)
    assert ("There is no default" in menzil("restore", store.url, "--list", *options)) == is_rolled_back


def test_a_snapshot_with_a_new_key_is_related_to_its_original(site, store, key_file):
    node = site.start(store, **QUICK)
    save(node, b"1")
    snapshot = take_snapshot(node)
    save(node, b"2")
    node.kill()
    roll_back(node, snapshot)
    node = site.start(store, node.data, backup_key_file=key_file, **QUICK)
    save(node, b"3")
    assert "written both" in until(lambda: status(node).get("history_problem"), "the conflict")


@pytest.mark.parametrize("is_rolled_back", [True, False])
def test_a_cluster_returns_from_another_store(site, store, directory, is_rolled_back):
    cluster = site.cluster(1, store, **QUICK)
    node = cluster.leader()
    save(node, b"1")
    snapshot = take_snapshot(node)
    save(node, b"2")
    node.kill()
    if is_rolled_back:
        roll_back(node, snapshot)
    for target in directory, store:
        node.settings += ["--set", f"backup_url={target.url}"]
        node.start()
        save(cluster.leader(), b"3")
        node.kill()
    assert ("must choose one member's backup" in menzil("restore", store.url, "--list")) == is_rolled_back


def test_a_rolled_back_cluster_needs_a_choice(site, store):
    cluster = site.cluster(3, store, **QUICK)

    def save_and_kill(body):
        leader = cluster.leader()
        write(leader, body)
        cluster.wait_until_replicated()
        uploaded(*cluster)
        backup = status(leader)["id"]
        for node in cluster:
            node.kill()
        return backup

    def start_all():
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(lambda node: node.start(), cluster))

    save_and_kill(b"shared")
    snapshots = [take_snapshot(node) for node in cluster]
    start_all()
    before = save_and_kill(b"before")
    assert "The default is" in menzil("restore", store.url, "--list")
    for node, snapshot in zip(cluster, snapshots, strict=True):
        roll_back(node, snapshot)
    start_all()
    until(lambda: "rolled back" in str(status(cluster[0]).get("history_problem")), "the conflict")
    assert not is_healthy(cluster[0])
    after = save_and_kill(b"after")

    refusal = menzil("restore", store.url, "--data-dir", site.new().data, code=1)
    for backup, body in (before, b"before"), (after, b"after"):
        assert f"--from {backup}" in refusal
        assert read(site.restore_cluster(store, "--from", backup)) == [b"shared", body]
    standby = site.standby()
    standby.follow(store.url, "--cluster", standby.cluster_address)
    until(lambda: "rolled back" in str(standby.local.get("standby")), "the warning")
    assert "rolled back" in menzil("ctl", "--data-dir", standby.data, "promote", code=69)
