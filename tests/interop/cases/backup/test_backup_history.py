"""Which backup a restore takes after promotions, empty starts, copies, clock jumps and changes of the key."""

import contextlib
import json
import re
import shlex
import shutil
import subprocess
import time

from command_line import menzil
from support.backup_status import BackedUp
from support.backups import (  # noqa: F401
    Directory, directory, is_healthy, key_file, lose, read, refused_start, save, status, uploaded, write,
)
from support.doctor_repairs import clears
from support.mock_store import site, store  # noqa: F401
from support.polling import until

WATCHFUL = {"backup_verify_seconds": 1, "backup_interval_ms": 100}


def findings(node, kind):
    return [one for one in node.api().get("doctor")["findings"] if one["kind"] == kind]


def finding(node, kind):
    return until(lambda: findings(node, kind), kind)[0]


def listing(directory):
    return menzil("restore", directory.url, "--list")


def next_second():
    second = int(time.time()) + 1
    until(lambda: time.time() > second, "the next second")
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(second))


@clears("backup_replaced", "backup_conflict")
def test_a_returning_server_counts_only_once_clients_write_to_it(site, directory, tmp_path):
    definitions = tmp_path / "definitions.json"
    definitions.write_text(json.dumps({"users": [{"name": "app", "password": "secret", "tags": []}]}))
    old = site.start(directory, definitions=definitions, **WATCHFUL)
    save(old, b"1")
    write(old, queue="dead")
    expiring = {"x-message-ttl": 1500, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    save(old, b"expires", queue="short", **expiring)
    old.kill()
    new = site.standby(backup_url=directory.url, **WATCHFUL).follow(directory.url)
    new.catch_up()
    save(new.promote(), b"2")

    old.start()
    until(lambda: old.api().get("queues/%2F/dead")["messages"], "the expiry")
    uploaded(old)
    assert not is_healthy(old)
    until(lambda: "this server was replaced" in old.log_tail(50), "the warning")
    assert status(new)["id"] in finding(old, "backup_replaced")["text"]
    until(lambda: is_healthy(new), "a healthy successor")
    assert read(site.restore(directory)) == [b"1", b"2"]

    save(old, b"3", b"4")
    assert not is_healthy(old) and not is_healthy(new)
    refused = site.new(backup_url=directory.url, restore_if_empty="true")
    said = refused_start(refused)
    assert "1 write by clients from 20" in said and "lacks at least 2" in said
    assert all(f"--data-dir {refused.data} --from {status(node)['id']}" in said for node in (old, new))

    assert "`backup_url` of its own" in finding(old, "backup_conflict")["fix"]
    old.stop()
    moved = site.start(Directory(tmp_path / "own"), old.data)
    until(lambda: is_healthy(moved), "a backup of its own")
    assert not findings(moved, "backup_replaced") and not findings(moved, "backup_vanished")
    removal = re.search("`menzil (backup .*?)`", finding(new, "backup_conflict")["fix"])[1]
    menzil(*shlex.split(removal), "--yes", "--idle-seconds", 0)
    until(lambda: is_healthy(new) and not findings(new, "backup_conflict"), "the end of the conflict")


def test_an_unused_copy_loses_and_a_choice_is_remembered(site, directory):
    first = site.start(directory, **WATCHFUL)
    save(first, b"1")
    copy = site.restore(directory, backup_url=directory.url, **WATCHFUL)
    uploaded(copy)
    copy.stop()
    save(first, b"2")
    chosen = status(first)["id"]
    lose(first)
    assert f"The default is {chosen}" in listing(directory)

    without_backup = site.start(None, copy.data)
    write(without_backup, b"3")
    without_backup.stop()
    copy.start()
    uploaded(copy)
    assert "There is no default" in listing(directory)
    lose(copy)
    save(site.restore(directory, "--from", chosen, backup_url=directory.url, **WATCHFUL), b"4")
    assert read(site.restore(directory)) == [b"1", b"2", b"4"]


def test_every_message_is_counted_once_and_a_moved_directory_continues_its_history(site, directory, tmp_path):
    node = site.start(directory, segment_bytes="32 MiB")
    uploaded(node)
    write(node, bytes(9 << 20), *(bytes(size) for size in range(0, 30_000, 300)))
    old = status(node)["id"]
    node.stop()
    subprocess.run(["cp", "-a", node.data, tmp_path / "moved"], check=True)
    moved = site.start(directory, tmp_path / "moved", segment_bytes="32 MiB", **WATCHFUL)
    save(moved, b"last")
    said = listing(directory)
    assert "began as a new server; 102 writes" in said and re.search(rf"from {old} as of \S+; 1 write ", said)
    assert f"The default is {status(moved)['id']}" in said and re.search(r"\d+ bytes in \d+ objects", said)


def test_a_time_before_a_restore_is_taken_from_the_predecessor(site, directory):
    first = site.start(directory, **WATCHFUL)
    save(first, b"1")
    moment = next_second()
    save(first, b"mistake")
    lose(first)
    second = site.restore(directory, backup_url=directory.url, **WATCHFUL)
    save(second, b"later")
    lose(second)
    save(site.restore(directory, "--to-time", moment, backup_url=directory.url, **WATCHFUL), b"2")
    assert read(site.restore(directory)) == [b"1", b"2"]


def test_a_clock_that_was_ahead_decides_nothing(site, directory, tmp_path):
    def queues(node):
        return [queue["name"] for queue in node.api().get("queues")]

    with contextlib.closing(BackedUp(tmp_path, "backup_interval_ms=100")) as server:
        for queue, days in ("a", 0), ("b", 30), ("c", 0), ("d", 0), ("e", 30):
            if queue == "d":
                moment = next_second()
            server.shift_clock(days * 86_400)
            server.start()
            server.write(queue)
            until(server.is_backed_up, "the upload")
            server.stop()
    assert queues(site.restore(directory, "--to-time", moment)) == list("abc")
    restored = site.restore(directory, backup_url=directory.url, **WATCHFUL)
    assert "in the future" in restored.said
    save(restored, queue="f")
    assert queues(site.restore(directory)) == list("abcdef")


def test_neither_an_empty_cluster_nor_a_returning_member_becomes_the_default(site, directory):
    cluster = site.cluster(3, directory, **WATCHFUL)
    write(cluster.leader(), b"1")
    cluster.wait_until_replicated()
    uploaded(*cluster)
    for node in cluster:
        node.kill()
    empty = site.cluster(2, directory, **WATCHFUL)
    uploaded(*empty)
    empty[0].stop()
    empty[0].start()
    finding(empty[0], "started_empty")
    uploaded(*empty)
    lose(*empty)

    restored = site.cluster(0, directory, **WATCHFUL).new_node()
    restored.run("restore", directory.url, "--data-dir", restored.data)
    restored.init()
    until(lambda: restored.api().request("GET", "queues/%2F/q").status == 200, "a leader")
    save(restored, b"2")
    for node in cluster[0], cluster[1]:
        node.start()
    finding(cluster[0], "backup_replaced")
    uploaded(cluster[0], cluster[1])
    assert read(site.restore_cluster(directory)) == [b"1", b"2"]


@clears("backup_vanished")
def test_a_volume_that_is_not_mounted_is_not_taken_for_a_new_store(site, directory, tmp_path):
    node = site.start(directory, **WATCHFUL)
    save(node, b"1")
    node.stop()
    directory.path.rename(tmp_path / "volume")
    node.start()
    assert "mount" in until(lambda: status(node)["error"], "an error") and not directory.path.exists()
    directory.path.mkdir()
    save(node, b"2")
    node.stop()
    shutil.rmtree(directory.path)
    (tmp_path / "volume").rename(directory.path)
    node.start()
    uploaded(node)
    subprocess.run(shlex.split(re.search("`(rm .*?)`", finding(node, "backup_vanished")["fix"])[1]), check=True)
    until(lambda: not findings(node, "backup_vanished"), "the end of the finding")
    assert read(site.restore(directory)) == [b"1", b"2"]


def test_a_new_member_of_an_encrypted_cluster_uploads_no_plain_text(site, directory, key_file, tmp_path):
    cluster, elsewhere = site.cluster(0), Directory(tmp_path / "elsewhere")
    cluster.new_node([f"backup_url={directory.url}", f"backup_key_file={key_file}"]).init()
    uploaded(*cluster)
    keyless = cluster.join([f"backup_url={elsewhere.url}"])
    assert "backup_allow_unencrypted" in until(lambda: status(keyless)["error"], "the refusal")
    cluster.join()
    cluster.wait_until_replicated()
    cluster[0].kill()
    keyless.kill()
    keyless.start()
    cluster.leader()
    assert "backup_allow_unencrypted" in until(lambda: status(keyless)["error"], "the remembered refusal")
    assert not elsewhere.sizes()


def test_encryption_ends_only_with_a_setting(site, directory, key_file, tmp_path):
    node = site.start(directory, backup_key_file=key_file, **WATCHFUL)
    save(node, b"1")
    writer = status(node)["id"]
    node.stop()
    objects, elsewhere = directory.sizes(), Directory(tmp_path / "elsewhere")
    restored = site.restore(directory, "--key-file", key_file, backup_url=elsewhere.url)
    for keyless in site.start(directory, node.data), site.start(directory), restored:
        assert "backup_allow_unencrypted" in until(lambda one=keyless: status(one)["error"], "the refusal")
        keyless.stop()
    assert directory.sizes() == objects and not elsewhere.sizes()
    node.start()
    uploaded(node)
    assert status(node)["id"] == writer
    node.stop()

    save(site.start(directory, node.data, backup_allow_unencrypted="true", **WATCHFUL), b"2")
    assert read(site.restore(directory)) == [b"1", b"2"]
    assert "cannot be read" in menzil("restore", directory.url, "--verify", "--key-file", key_file, code=1)
