"""Promotions, restores and removals beside backups that have another key or that a standby cannot follow."""

import shutil

from command_line import menzil
from support.backups import key_file, lose, read, refused_start, save, status, uploaded, write  # noqa: F401
from support.mock_store import site, store  # noqa: F401
from support.polling import until

QUICK = {"backup_interval_ms": 100, "standby_poll_ms_max": 200}
REFUSED = 69


def stopped_server(site, store, **settings):
    """Returns a server that has saved one message, and the ID of its backup."""
    node = site.start(store, **QUICK, **settings)
    save(node, b"1")
    backup = status(node)["id"]
    node.stop()
    return node, backup


def ready_standby(site, store, **settings):
    standby = site.standby(**QUICK, **settings).follow(store.url)
    standby.catch_up()
    return standby


def remove(store, backup, *options, code=0):
    return menzil("backup", store.url, "--remove", backup, "--idle-seconds=0", "--yes", "--force", *options, code=code)


def test_a_standby_that_has_lost_its_key_uploads_no_plain_text(site, store, key_file):
    stopped_server(site, store, backup_key_file=key_file)
    standby = ready_standby(site, store, backup_key_file=key_file)
    standby.kill()
    objects = store.sizes()
    keyless = site.standby(backup_url=store.url, **QUICK)
    keyless.data = standby.data
    keyless.follow(store.url).promote("--allow-lag")
    until(lambda: status(keyless)["error"] or status(keyless)["id"], "the start of the backup")
    assert "backup_allow_unencrypted" in status(keyless)["error"]
    assert store.sizes() == objects


def test_a_promotion_needs_a_choice_if_a_single_backup_is_ahead(site, store):
    node, backup = stopped_server(site, store)
    standby = ready_standby(site, store)
    node = site.start(None, node.data)
    write(node, b"2")
    node.run("backup", store.url, "--data-dir", node.data)
    assert "a single backup may have writes" in standby.ctl("promote", code=REFUSED)
    assert "lacks at least" not in refused_start(site.new(backup_url=store.url, restore_if_empty="true"))
    assert read(standby.promote("--from", backup)) == [b"1"]


def test_a_promotion_needs_a_choice_if_a_related_backup_without_a_base_has_writes(site, store, tmp_path):
    node, _ = stopped_server(site, store)
    uploaded(site.restore(store, backup_url=store.url, **QUICK))
    standby = ready_standby(site, store)
    store.fail("PUT .*/base/")
    copy = shutil.copytree(node.data, tmp_path / "copy", ignore=shutil.ignore_patterns("*.sock"))
    moved = site.start(store, copy, backup_format=1, **QUICK)
    backup = until(lambda: status(moved)["id"], "the start of the backup")
    write(moved, bytes(50_000))
    until(lambda: any(key.startswith(f"{backup}/log/") and size > 50_000 for key, size in store.sizes().items()),
          "the log")
    lose(moved)
    assert backup in standby.ctl("promote", code=REFUSED)


def test_the_current_backup_is_not_removed_without_its_key(site, store, key_file):
    node, old = stopped_server(site, store)
    _, current = stopped_server(site, store, data=node.data, backup_key_file=key_file)
    assert "may be the current backup" in remove(store, current, code=1)
    remove(store, old, "--key-file", key_file)
    assert read(site.restore(store, "--key-file", key_file)) == [b"1", b"1"]


def test_an_old_single_backup_prevents_neither_a_promotion_nor_a_restore_with_a_new_key(site, store, key_file):
    node = site.start(store, **QUICK)
    save(node, b"1")
    node.run("backup", store.url, "--data-dir", node.data)
    save(node, b"2")
    node.stop()
    assert read(ready_standby(site, store).promote()) == [b"1", b"2"]
    save(site.restore(store, backup_url=store.url, backup_key_file=key_file, **QUICK), b"3")
    assert read(site.restore(store, "--key-file", key_file)) == [b"1", b"2", b"3"]


def test_a_conflict_explains_inherited_writes(site, store):
    stopped_server(site, store)
    uploaded(site.restore(store, backup_url=store.url, **QUICK))
    stopped_server(site, store)
    said = refused_start(site.new(backup_url=store.url, restore_if_empty="true"))
    assert "of the writes that it inherited" in said and "of its writes" in said
