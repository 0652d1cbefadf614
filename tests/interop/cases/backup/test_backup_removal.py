"""`menzil backup --remove` deletes a replaced history, and never the only copy of a write."""

import re
import shlex
import subprocess

import pytest

from command_line import binary
from support.backups import lose, read, save, status
from support.doctor_repairs import clears
from support.mock_store import site, store  # noqa: F401
from support.polling import until


def run(*words, code=0):
    done = subprocess.run([binary(), *words], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert done.returncode == code, done.stdout
    return done.stdout


def remove(store, backup, *flags, idle_seconds=0, code=0):
    return run("backup", store.url, "--remove", backup, f"--idle-seconds={idle_seconds}", *flags, code=code)


def last_command(text):
    return shlex.split(re.findall("`menzil (backup .*?)`", text)[-1])


def directories(store):
    return {key.split("/")[0] for key in store.sizes()}


def replace(site, store, node, body, **settings):
    """Returns the ID of the node's backup, and the server that has replaced the node."""
    old = status(node)["id"]
    lose(node)
    successor = site.restore(store, backup_url=store.url, **settings)
    save(successor, body)
    until(lambda: any(key.startswith(status(successor)["id"]) for key in store.keys("base")), "a base")
    return old, successor


@pytest.fixture
def node(site, store):
    started = site.start(store)
    save(started, b"1")
    return started


def test_refusals_change_nothing_and_an_interrupted_removal_is_repeated(site, store, node):
    first, node = replace(site, store, node, b"2")
    second, node = replace(site, store, node, b"3")
    third = status(node)["id"]
    lose(node)
    before = set(store.sizes())
    assert "nothing was changed" in remove(store, second, code=2)
    assert "no such backup" in remove(store, "../x", "--yes", code=1)
    assert "that a restore takes" in remove(store, third, "--yes", "--force", code=1)
    assert "still writing" in remove(store, second, "--yes", "--force", idle_seconds=86400, code=1)
    block = next(key for key in store.keys("block") if key.startswith(third))
    content = store.get(block)
    store.put(block, bytes(len(content)))
    assert "cannot be restored without it" in remove(store, second, "--yes", "--force", code=1)
    store.put(block, content)
    assert set(store.sizes()) >= before and "removals" not in directories(store)

    store.locked = ".*/log/"
    again = last_command(remove(store, second, "--yes", code=1))
    assert "no complete backup" in run("restore", store.url, "--verify", "--from", second, code=1)
    assert f"--remove {second}" in run("restore", store.url, "--list")
    restored = site.restore(store)
    assert "warning" not in restored.said and read(restored) == [b"1", b"2", b"3"]
    store.locked = None
    run(*again)
    assert directories(store) == {first, third}
    assert read(site.restore(store)) == [b"1", b"2", b"3"]


def test_writes_that_no_other_history_has_are_removed_only_with_force(site, store, node):
    rival = site.restore(store, backup_url=store.url)
    save(rival, b"rival")
    save(node, b"2")
    backup = status(rival)["id"]
    lose(rival, node)
    said = remove(store, backup, "--yes", code=1)
    assert "writes that no other backup has" in said and backup in directories(store)
    run(*last_command(said))
    assert read(site.restore(store)) == [b"1", b"2"]


@clears("backup_removable")
def test_a_finding_suggests_the_removal_after_the_retention(site, store, node):
    def findings():
        return [one for one in node.api().get("doctor")["findings"] if one["kind"] == "backup_removable"]

    old, node = replace(site, store, node, b"2", backup_retention_seconds=2, backup_verify_seconds=1)
    (finding,) = until(findings, "the finding")
    node.stop()  # Its short retention could delete a base while that is verified.
    run(*last_command(run(*last_command(finding["fix"]), "--idle-seconds=0", code=2)))
    node.start()
    save(node, b"3")
    assert old not in directories(store) and not findings()
