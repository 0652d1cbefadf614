"""Release 0.3.0 can follow the backup of an upgraded server, until the operator sets `backup_format` to 2.

PREVIOUS_BINARY names a build of 0.3.0. Otherwise it is built from the git history.
"""

import os
import sys

import pytest

import install
from cluster import Cluster, Node
from command_line import binary
from support.backups import Standby, key_file, lose, read, save, settings_of, uploaded, write  # noqa: F401
from support.mock_store import site, store  # noqa: F401
from support.polling import until
from support.replicated_documents import send
from support.series import RULE, check, documents, fleet

sys.path.insert(0, str(install.ROOT / "scripts"))
from benchmark.runner import build_commit

AT = "ingest-rules/%2F/readings"


@pytest.fixture(scope="module")
def previous():
    return os.environ.get("PREVIOUS_BINARY") or build_commit("58eea932")


def start_previous(site, store, previous, **settings):
    node = site.add(Node(previous, settings_of(backup_url=store.url, **settings)))
    node.start()
    save(node, b"old")
    return node


def upgrade(node, *flags):
    node.stop()
    node.binary = type(node.binary)(binary())
    node.start(*flags)


@pytest.mark.parametrize("bases", [0, 2])
def test_a_standby_of_0_3_0_follows_an_upgraded_server(site, store, previous, key_file, bases):
    node = start_previous(site, store, previous, backup_key_file=key_file,
                          backup_retention_seconds=4 if bases else 86400)
    node.api("PUT", AT, RULE)
    send(node, fleet(0, 500))
    standby = site.add(Standby(previous, settings_of(backup_key_file=key_file))).follow(store.url)
    standby.catch_up()

    upgrade(node)
    node.api("PUT", AT, RULE | {"max_documents": 100_000})
    node.api("PUT", "ingest-rules/%2F/more", RULE | {"collection": "more"})
    send(node, fleet(1, 500))
    store.take_bases(node, bases)
    send(node, fleet(2, 500))
    until(lambda: len(documents(node.api())) == 1500)
    stored = documents(node.api())
    save(node, b"new")
    lose(node)

    standby.catch_up()
    assert read(standby.promote()) == [b"old", b"new"]
    until(lambda: documents(standby.api()) == stored)
    check(standby.api(), stored)


def test_a_standby_of_0_3_0_follows_a_restored_successor(site, store, previous):
    lose(start_previous(site, store, previous))
    node = site.start(store, restore_if_empty="true")
    save(node, b"new")
    until(lambda: len(store.keys("base")) >= 2, "the successor's base")
    standby = site.add(Standby(previous, settings_of())).follow(store.url)
    standby.catch_up()
    lose(node)
    assert read(standby.promote()) == [b"old", b"new"]


def test_an_upgraded_cluster_and_its_new_member_keep_format_1(site, store, previous):
    with Cluster(2, settings_of(backup_url=store.url), binary=previous) as cluster:
        uploaded(*cluster)
        for node in cluster:
            upgrade(node)
            cluster.wait_until_replicated()
        cluster.binary = binary()
        cluster.join()
        cluster.wait_until_replicated()
        cluster.leader().api("PUT", AT, RULE)
        send(cluster.leader(), fleet(0, 100))
        write(cluster.leader(), b"new")
        uploaded(*cluster)
    with Cluster(0, settings_of(), binary=previous) as cluster:
        node = cluster.new_node()
        assert "cannot read" not in node.run("restore", store.url, "--data-dir", node.data)
        # The cluster has raised its feature level, so only this release can start the copy.
        node.binary = type(node.binary)(binary())
        node.init()
        cluster.wait_until_replicated()
        assert read(node) == [b"new"]
        until(lambda: len(documents(node.api())) == 100)


def test_0_3_0_reports_format_2_instead_of_restoring_an_older_state(site, store, previous):
    node = start_previous(site, store, previous)
    standby = site.add(Standby(previous, settings_of())).follow(store.url)
    standby.catch_up()
    upgrade(node, "--set=backup_format=2")
    bodies = [b"old", b"new" * 50_000]
    save(node, bodies[1])
    until(lambda: "this release cannot read" in str(standby.local.get("standby")))
    old = site.add(Node(previous, settings_of()))
    for options in ([], ["--partial"]):
        assert "this release cannot read" in old.run("restore", store.url, "--data-dir", old.data, *options, code=1)
    assert read(site.restore(store, "--trial")) == bodies

    for setting in (2, 1):
        upgrade(node, f"--set=backup_format={setting}")
        uploaded(node)
        bases = set(store.keys("base"))
        node.ctl("start_full_backup")
        until(lambda bases=bases: set(store.keys("base")) - bases, "a new base")
        old.run("restore", store.url, "--data-dir", old.data, code=int(setting == 2))
    old.start()
    assert read(old) == bodies
