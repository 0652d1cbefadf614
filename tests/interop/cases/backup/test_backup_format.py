"""Compression, parallel uploads, and the choice of a backup's format."""

import os
import re
import time

from orders import orders
from support.backups import Directory, key_file, lose, read, save, uploaded, write  # noqa: F401
from support.mock_store import site, store  # noqa: F401
from support.polling import until

PART = r".*/log/.*-\d$"
LARGE = {"segment_bytes": "16 MiB", "checkpoint_bytes": "64 MiB"}


def test_json_is_compressed_before_it_is_encrypted(site, store, key_file):
    bodies = orders(1500)
    node = site.start(store, backup_key_file=key_file, **LARGE)
    uploaded(node)
    save(node, *bodies)
    lose(node)
    assert sum(store.sizes().values()) < sum(map(len, bodies)) / 2
    assert read(site.restore(store, "--key-file", key_file)) == bodies


def test_a_successor_and_a_single_backup_keep_format_1(site, tmp_path):
    store, body = Directory(tmp_path / "store"), b"plain" * 1000
    node = site.start(store, backup_format=1)
    save(node, body)
    lose(node)
    successor = site.restore(store, backup_url=store.url)
    save(successor, body)
    successor.run("backup", store.url, "--data-dir", successor.data)
    assert len({key[:16] for key in store.keys("base") + store.keys("log") + store.keys("block")
                if body in store.get(key)}) == 3


def test_a_kill_between_the_parts_of_an_object_leaves_no_gap(site, store):
    node, bodies = site.start(store, **LARGE), [os.urandom(700_000), os.urandom(2_500_000)]
    uploaded(node)
    store.bytes_per_second = 2e6
    save(node, bodies[0])
    store.fail(r"PUT .*/log/.*-1$")
    write(node, bodies[1])
    until(lambda: sum(bool(re.match(PART, key)) for key in store.sizes()) >= 2, "the other parts")
    node.kill()
    store.recover()
    store.bytes_per_second = float("inf")
    assert read(site.restore(store, "--trial", **LARGE)) == bodies[:1]

    store.bytes_per_second = 2e6
    node.start()
    uploaded(node)
    parts = store.count(f"PUT {PART}")
    bodies.append(os.urandom(2_500_000))
    save(node, bodies[2])
    assert store.count(f"PUT {PART}") > parts
    store.bytes_per_second = float("inf")
    node.ctl("check_backup")
    assert len(store.keys("base")) == 1

    node.stop()
    assert read(site.restore(store, "--trial", **LARGE)) == bodies
    node.start("--set=backup_retention_seconds=1")
    until(lambda: save(node, b"x") or not any(re.match(PART, key) for key in store.sizes()), "the parts to expire")


def test_blocks_are_uploaded_while_an_earlier_one_is_pending(site, store):
    node, bodies = site.start(), [os.urandom(100_000) for _ in range(12)]
    for body in bodies:
        write(node, body)
    node.stop()
    store.fail("PUT .*/block/")
    node.start(f"--set=backup_url={store.url}")
    until(lambda: len({one.key for one in store.requests if one.matches("PUT .*/block/")}) >= 3, "three uploads")
    assert not store.keys("base")
    store.recover()
    uploaded(node)
    lose(node)
    assert read(site.restore(store)) == bodies


def test_uploads_keep_their_interval(site, store):
    began = time.monotonic()
    node = site.start(store, backup_interval_ms=2500, **LARGE)
    uploaded(node)  # Otherwise the base can have the first message, which then needs no upload.
    for _ in range(3):
        save(node, b"x")
    # A slow machine can only lengthen this time.
    assert time.monotonic() - began >= 2 * 2.5
