"""Restores that are interrupted, or whose backup is damaged or unfinished."""

import contextlib
import json
import os
import re
import subprocess
import time

import pytest

import rawstream
from command_line import binary, menzil
from support.backups import SMALL, lose, read, save, status, uploaded, write
from support.bucket_cases import failed_restore, send
from support.mock_store import site, store  # noqa: F401
from support.polling import until
from support.readings import add_rule
from support.series import documents

STREAM = {"queue": "stream", "x-queue-type": "stream"}
BODIES = [os.urandom(50_000) for _ in range(40)]
REFUSED = {"status": 403, "code": "AccessDenied"}


@pytest.fixture(autouse=True)
def frequent_uploads(monkeypatch):
    monkeypatch.setitem(SMALL, "backup_interval_ms", 100)


def with_base(site, store, fill, **settings):
    """A server whose first base has what `fill` writes."""
    node = site.start()
    fill(node)
    node.stop()
    node = site.start(store, node.data, **settings)
    uploaded(node)
    return node


def fill_stream(node):
    for body in BODIES:
        write(node, body, **STREAM)


def stream_of(node, lost=0):
    with contextlib.closing(rawstream.Client.open(node.address("stream"))) as client:
        client.subscribe("stream", subscription=1)
        return [body for _, body in client.receive(len(BODIES) - lost)]


def take_base(node, store):
    old = store.keys("base")
    node.ctl("start_full_backup")
    until(lambda: store.keys("base") != old, "a new base")


def moment(seconds):
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))


def interrupt(store, target, key):
    """Runs a restore that fails at this object."""
    store.fail(f"GET .*{key}", **REFUSED)
    assert key in target.run("restore", store.url, "--data-dir", target.data, code=1)
    store.recover()


@pytest.mark.parametrize("mishap", ["none", "newer base", "altered files"])
def test_a_restore_resumes(site, store, mishap):
    node, target = with_base(site, store, lambda node: write(node, *BODIES[:20], **STREAM)), site.new()
    save(node, *BODIES[20:], **STREAM)
    for body in b"1", b"2":
        save(node, body)
    node.kill()
    interrupt(store, target, store.keys("log")[-2])
    if mishap == "newer base":
        node.start()
        take_base(node, store)
        node.kill()
    elif mishap == "altered files":
        for path in target.data.glob(".restore/*/segment-*"):
            with path.open("r+b") as file:
                file.seek(20_000)
                file.write(bytes(4096))
        path.with_name("segment-0000099999").write_bytes(path.read_bytes())
        path.with_name("checkpoint-1-99999").write_text("foreign")
    before = store.downloaded
    target.run("restore", store.url, "--data-dir", target.data)
    assert mishap == "altered files" or store.downloaded - before < 600_000, "the backup has 2 MB"
    assert "no damage" in menzil("journal", "verify", target.data)
    target.start()
    assert stream_of(target) == BODIES and read(target) == [b"1", b"2"]


def test_restore_if_empty_resumes_a_killed_restore(site, store):
    node = with_base(site, store, fill_stream)
    for body in b"1", b"2":
        save(node, body)
    lose(node)
    outage = store.fail(f"GET .*{store.keys('log')[-2]}")
    with subprocess.Popen([binary(), "restore", store.url, "--data-dir", node.data]) as process:
        try:
            until(lambda: outage.hits, "the download of the log")
        finally:
            process.kill()
    store.recover()
    store.fail("GET .*/block/", **REFUSED)
    node.start("--set", "restore_if_empty=true")
    assert stream_of(node) == BODIES


def test_a_cluster_is_restored_from_its_last_intact_member(site, store):
    def copy_with_equal_replicas():
        objects = dict(store.objects)
        newest = {key[:16]: objects[key] for key in sorted(objects) if "/log/" in key}
        replicas = {re.findall(rb'"replicas":{.*?}', content)[-1] for content in newest.values()}
        return len(replicas) == 1 and objects

    cluster = site.cluster(3, store, backup_format=1)
    uploaded(*cluster)
    for body in b"1", b"2", b"3":
        write(cluster.leader(), body)
        cluster.wait_until_replicated()
        uploaded(*cluster)
    objects = until(copy_with_equal_replicas, "equal backups")
    lose(*cluster)
    for key in set(store.sizes()) - set(objects):
        store.delete(key)
    # The loss of all its manifests does not make a member a separate history.
    store.delete(manifest := store.keys("base")[0])
    menzil("restore", store.url, "--data-dir", site.new().data)
    store.put(manifest, objects[manifest])
    gaps = []
    for _ in range(3):
        said = menzil("restore", store.url, "--data-dir", site.new().data)
        assert all(f"{key[:16]}/log/" in said for key in gaps)
        if len(gaps) == 2:
            assert read(site.restore_cluster(store)) == [b"1", b"2", b"3"]
            assert "all members" in failed_restore(site, store, "--from", gaps[0][:16])
        writer = re.findall(r"^using backup (\w+)", said, re.M)[-1]
        gaps.append([key for key in store.keys("log") if key.startswith(writer)][-2])
        store.delete(gaps[-1])
    assert 'virtual host "/"' in failed_restore(site, store)
    assert read(site.restore_cluster(store, "--partial"))[:1] == [b"1"]


def test_records_that_only_a_member_without_a_base_has_need_partial(site, store):
    store.fail("PUT .*/base/", after=1, **REFUSED)
    cluster = site.cluster(3, store)
    [manifest] = until(lambda: store.keys("base"), "the base of one member")
    store.fail(f"PUT .*{manifest[:16]}", **REFUSED)
    write(cluster.leader(), b"1")

    def is_refused():
        command = [binary(), "restore", store.url, "--data-dir", site.new().data]
        return re.search(rb"has no base.*--partial", subprocess.run(command, capture_output=True, check=False).stderr)

    until(is_refused, "the refusal of a restore")


def test_a_gap_before_the_newest_base_is_found_and_not_offered(site, store):
    node = site.start(store)
    uploaded(node)
    for body in b"1", b"2", b"3", b"4":
        save(node, body)
    gap = store.keys("log")[-2]
    take_base(node, store)
    save(node, b"5")
    lose(node)
    assert "bases: 2" in menzil("restore", store.url, "--verify")
    store.delete(gap)
    name = gap.rsplit("-", 2)[0]
    said = menzil("restore", store.url, "--verify", code=1)
    assert name in said and "can still be restored" in said and "start_full_backup" in said
    listing = menzil("restore", store.url, "--list")
    ranges = re.findall(r"--to-time (\S+) to (\S+Z)", listing)
    assert name in listing and ranges
    for point in {point for ends in ranges for point in ends}:
        menzil("restore", store.url, "--to-time", point, "--data-dir", site.new().data)


def damage_block(store, prefix, index):
    """Truncates one of the blocks that hold files with this prefix. The backup must have format 1."""
    blocks = json.loads(store.get(store.keys("base")[-1])[:-12])["blocks"]
    names = [one["name"] for one in blocks if any(piece["file"].startswith(prefix) for piece in one["pieces"])]
    [key] = [key for key in store.keys("block") if key.endswith(names[index])]
    store.put(key, store.get(key)[:100])
    return key


def test_a_partial_restore_salvages_a_damaged_base(site, store):
    node = with_base(site, store, fill_stream, backup_format=1)
    save(node, b"1", b"2")
    lose(node)
    key = damage_block(store, "segment", 3)
    assert re.search(r"menzil restore \S+ --data-dir \S+ --partial", failed_restore(site, store))
    restored = site.restore(store, "--partial")
    first, last = re.search(r"records \d+:(\d+) to \d+:(\d+) of virtual host", restored.said).groups()
    assert key in restored.said and read(restored) == [b"1", b"2"]
    kept = stream_of(restored, lost=int(last) - int(first) + 1)
    assert kept == [body for body in BODIES if body in kept] and kept[-1] == BODIES[-1]


def test_a_partial_restore_keeps_the_documents_that_are_whole(site, store):
    def fill(node):
        for name in "ab":
            add_rule(node.api(), name, f"{name}/#")
            send(node, [(f"{name}/1", b'{"text": "%s"}' % body[:2000].hex().encode()) for body in BODIES])
        until(lambda: counts(node) == {"a": 40, "b": 40}, "the documents")

    def counts(node):
        return {name: node.api().post("sql/%2F", {"query": f"SELECT count(*) FROM {name}"})["rows"][0][0]
                for name in "ab"}

    lose(with_base(site, store, fill, backup_format=1))
    damage_block(store, "collections", 0)
    restored = site.restore(store, "--partial")
    name, lost = re.search(r'collection "(.)" .* has lost (\d+) of its 40', restored.said).groups()
    assert counts(restored) == {"a": 40, "b": 40, name: 40 - int(lost)}


def test_a_time_after_the_last_write_restores_the_end(site, store):
    node = site.start(store)
    save(node, b"1")
    lose(node)
    second = int(time.time()) + 2
    until(lambda: time.time() > second, "a later second")
    restored = site.restore(store, "--to-time", moment(second))
    assert "its end is used" in restored.said and read(restored) == [b"1"]


def test_a_log_without_its_base_needs_partial(site, store):
    node = site.start(store)
    save(node, b"1")
    node.stop()
    # The journal discards what the backup would need to continue.
    other = site.start(data=node.data)
    for body in BODIES:
        write(other, body, queue="filler", **{"x-max-length": 1})
    other.stop()
    store.fail("PUT .*/base/", **REFUSED)
    node.start()
    until(lambda: write(node, b"2") or "/log/00000002" in str(store.keys("log")), "a new generation")
    lose(node)
    assert "base was not finished" in failed_restore(site, store)
    assert "the end of the backup" not in menzil("restore", store.url, "--list")
    assert read(site.restore(store, "--partial")) == [b"1"]


def stop_without_base(node):
    """A stop uploads the rest of the log, and does not wait for a base that was refused."""
    until(lambda: status(node)["error"], "the refusal of the base")
    node.stop()


def test_successors_are_restored_before_their_first_base(site, store):
    first, standby = with_base(site, store, fill_stream), site.standby(backup_url=store.url)
    add_rule(first.api(), "readings", "sensors/#")
    send(first, [("sensors/a", b'{"n": 0}')])
    save(first, b"first")
    standby.follow(store.url).catch_up()
    first.kill()
    store.fail("PUT .*/block/", **REFUSED)
    node, expected = standby.promote(), [b"first"]
    for bodies in BODIES[:10], BODIES[10:20]:
        write(node, *bodies)
        send(node, [("sensors/a", b'{"n": %d}' % len(expected))])
        expected += bodies
        original = documents(node.api())
        stop_without_base(node)
        # The replaced server extends its log beyond the point that its successor continues.
        first.start()
        first.stop()
        node = site.start(store, restore_if_empty="true")
        assert documents(node.api()) == original
    assert "no damage" in menzil("restore", store.url, "--verify")
    store.recover()
    uploaded(node)
    node.stop()
    assert "no damage" in menzil("journal", "verify", node.data)
    restored = site.restore(store)
    assert read(restored) == expected and stream_of(restored) == BODIES


def test_a_successor_that_cannot_be_joined_to_its_predecessor_needs_partial(site, store):
    node = site.start(store)
    uploaded(node)
    for body in b"1", b"2":
        save(node, body)
    lose(node)
    last = store.keys("log")[-1]
    store.fail("PUT .*/block/", **REFUSED)
    node = site.start(store, restore_if_empty="true")
    write(node, b"3")
    stop_without_base(node)
    store.delete(last)
    assert "1 write by clients" in failed_restore(site, store)
    assert read(site.restore(store, "--partial")) == [b"1"]
