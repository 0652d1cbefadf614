"""Descent where a backup cannot be compared directly: single backups, other keys, repairs and unfinished bases."""

import json
import os
import subprocess

import pytest

import rawmqtt
from command_line import menzil
from support.backups import (  # noqa: F401
    is_healthy, key_file, lose, read, refused_start, save, status, uploaded, write,
)
from support.mock_store import site, store  # noqa: F401
from support.polling import until
from support.series import RULE

QUICK = {"backup_interval_ms": 100}


def listing(store, *options):
    return menzil("restore", store.url, "--list", *options)


def copy_of(node, path):
    subprocess.run(["cp", "-a", node.data, path], check=True)
    return path


def take_single(node, store, *options, code=0):
    return node.run("backup", store.url, "--data-dir", node.data, *options, code=code)


def write_without_a_base(site, store, data=None, **settings):
    store.fail("PUT .*/base/")
    node = site.start(store, data, backup_format=1, **QUICK, **settings)
    writer = until(lambda: status(node)["id"], "the start of the backup")
    write(node, bytes(50_000))
    until(lambda: any(key.startswith(f"{writer}/log/") and size > 50_000 for key, size in store.sizes().items()),
          "the log")
    lose(node)
    return writer


def test_an_empty_start_does_not_outlast_a_single_backup(site, store):
    node = site.start()
    write(node, b"1")
    take_single(node, store)
    save(site.start(store, **QUICK), b"other")
    assert "There is no default" in listing(store)


def test_the_single_backup_of_an_empty_start_is_no_rival(site, store):
    first = site.start(store, **QUICK)
    save(first, b"1")
    empty = site.start(store, **QUICK)
    uploaded(empty)
    take_single(empty, store)
    empty.stop()
    assert f"The default is {status(first)['id']}" in listing(store)


def test_a_new_key_needs_no_choice_between_backups_that_were_replaced(site, store, key_file, tmp_path):
    other_key = tmp_path / "other"
    other_key.write_text(os.urandom(32).hex())
    node = site.start(store, backup_key_file=key_file, **QUICK)
    save(node, b"1")
    assert "plain text" in take_single(node, store, code=1)
    assert "same key" in take_single(node, store, "--key-file", other_key, code=1)
    take_single(node, store, "--key-file", key_file)
    until(lambda: is_healthy(node), "a survey")
    node.stop()
    save(site.start(store, node.data, backup_key_file=other_key, **QUICK), b"2")
    assert read(site.restore(store, "--key-file", other_key)) == [b"1", b"2"]


@pytest.mark.parametrize("kind", ["copy", "restore"])
def test_a_new_key_does_not_hide_the_later_writes_of_the_original(site, store, key_file, tmp_path, kind):
    node = site.start(store, **QUICK)
    save(node, b"1")
    node.stop()
    if kind == "copy":
        outdated = copy_of(node, tmp_path / "copy")
    else:
        restored = site.restore(store, backup_url=store.url, **QUICK)
        uploaded(restored)
        restored.stop()
        outdated = restored.data
    node.start()
    save(node, b"2")
    lose(node)
    uploaded(site.start(store, outdated, backup_key_file=key_file, **QUICK))
    assert "There is no default" in listing(store, "--key-file", key_file)


def test_the_repair_of_an_outdated_copy_does_not_give_up_later_writes(site, store, tmp_path):
    node = site.start(store, **QUICK)
    save(node, b"DAMAGED")
    save(node, b"1")
    node.kill()
    outdated = copy_of(node, tmp_path / "copy")
    node.start()
    save(node, b"2")
    lose(node)
    for path in outdated.rglob("*"):
        if path.is_file() and b"DAMAGED" in (content := path.read_bytes()):
            path.write_bytes(content.replace(b"DAMAGED", b"damaged"))
    menzil("journal", "repair", outdated)
    uploaded(site.start(store, outdated, **QUICK))
    assert "There is no default" in listing(store)


def test_a_backup_without_a_base_prevents_an_empty_start_and_plain_text(site, store, key_file):
    writer = write_without_a_base(site, store, backup_key_file=key_file)
    said = refused_start(site.new(backup_url=store.url, backup_key_file=key_file, restore_if_empty="true"))
    assert writer in said and "restore_if_empty=false" in said
    keyless = site.start(store)
    assert "backup_allow_unencrypted" in until(lambda: status(keyless)["error"], "the refusal")


def test_an_unused_restore_does_not_hide_the_writes_of_a_backup_without_a_base(site, store, tmp_path):
    node = site.start(store, **QUICK)
    save(node, b"1")
    node.stop()
    uploaded(site.restore(store, backup_url=store.url, **QUICK))
    writer = write_without_a_base(site, store, copy_of(node, tmp_path / "moved"))
    assert writer in refused_start(site.new(backup_url=store.url, restore_if_empty="true"))
    assert read(site.restore(store, "--partial")) == [b"1"]


def test_a_replaced_server_that_started_during_an_outage_is_no_rival(site, store, tmp_path):
    definitions = tmp_path / "definitions.json"
    definitions.write_text(json.dumps({"users": [{"name": "app", "password": "secret", "tags": []}]}))
    old = site.start(store, definitions=definitions, **QUICK)
    save(old, b"1")
    old.kill()
    new = site.restore(store, backup_url=store.url, **QUICK)
    save(new, b"2")
    store.fail()
    old.start()
    old.kill()
    store.recover()
    old.start()
    uploaded(old)
    assert f"The default is {status(new)['id']}" in listing(store)
    (finding,) = until(lambda: [one for one in old.api().get("doctor")["findings"] if one["kind"] == "backup_replaced"],
                       "the finding")
    assert "--remove" not in finding["fix"]


def test_a_log_that_has_only_changes_of_collections_is_resumed(site, store):
    first = site.start()
    first.api().put("ingest-rules/%2F/readings", RULE | {"collection": "readings"})
    first.stop()
    store.fail()
    node = site.start(store, first.data, **QUICK)
    write(node, b"1")
    store.recover()
    uploaded(node)
    writer = status(node)["id"]
    store.fail("PUT")
    write(node, b"2")
    node.kill()
    store.recover()
    node.start()
    uploaded(node)
    assert status(node)["id"] == writer


@pytest.mark.parametrize("is_subscribed", [False, True])
def test_the_wills_that_a_replaced_server_publishes_are_not_writes(site, store, is_subscribed):
    old = site.start(store, **QUICK)
    device = rawmqtt.Client.connect(*old.address("mqtt"), "device", 4, clean=not is_subscribed,
                                    will=("state", b"offline", 1, True))
    if is_subscribed:
        device.subscribe(("state", 1))
    save(old, b"1")
    old.kill()
    device.abort()
    new = site.restore(store, backup_url=store.url, **QUICK)
    save(new, b"2")
    old.start()
    watcher = rawmqtt.Client.connect(*old.address("mqtt"), "watcher", 4)
    watcher.subscribe(("state", 0))
    assert watcher.message().payload == b"offline"
    watcher.abort()
    old.stop()
    assert f"The default is {status(new)['id']}" in listing(store)
