"""Measures the costs of the continuous backup beside an earlier release, and downloads from a failing store.

The two binaries alternate in each round. Except in `latency`, the store is a mock in this process's memory.

size     A queue receives 50,000 JSON orders of about 700 bytes, with random identifiers. The bucket is measured.
slow     Each connection to the store carries 2 MB/s, and a queue receives 4 MB/s of random bodies for --seconds.
         A base begins after a quarter of that time. Memory is the peak resident size above a run without a backup.
idle     A standby follows an idle backup. After --idle-seconds, its requests are counted for the same time.
latency  The first load is that of `scripts/bench backup`. In the second, 1,000 messages a second are timed beside
         --json-rate orders a second, which take longer to compress.
faults   A backup has --gigabytes of random bodies. Every 20th request fails, and halfway through the download all
         fail for --outage-seconds. A restore and a standby run once each, with the new binary only.

The figures of `slow` and `latency` are the median and the range of the rounds.
"""

import argparse
import collections
import concurrent.futures
import contextlib
import itertools
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import rawamqp
from cluster import Node
from mock_s3 import MockS3
from orders import orders

from . import argument_parser, backup, page
from .backup import Site, lag_seconds, peak_mib, wait_for_upload
from .runner import build_commit, generate

Figures = dict[str, float]
RANDOM_BYTES, BATCH_MESSAGES = 10_000, 50


def main() -> None:
    parts = {part.__name__: part for part in (size, slow, idle, latency, faults)}
    parser = argument_parser(__doc__, write=False)
    backup.add_load_options(parser)
    add = parser.add_argument
    add("--previous", type=Path, help="the earlier binary (default: a build of 0.3.0)")
    add("--parts", nargs="+", choices=parts, default=list(parts))
    add("--json-rate", type=int, default=10_000, help="(default: %(default)s)")
    add("--gigabytes", type=float, default=2, help="(default: %(default)s)")
    add("--idle-seconds", type=float, default=60, help="(default: %(default)s)")
    add("--outage-seconds", type=float, default=60, help="(default: %(default)s)")
    arguments = parser.parse_args()
    binaries = {"Previous": (arguments.previous or build_commit("58eea932")).resolve(), "New": arguments.binary}
    rows: dict[str, dict[str, list[float]]] = collections.defaultdict(lambda: {name: [] for name in binaries})
    for part in arguments.parts:
        rounds = range(1 if part in ("size", "idle") else arguments.rounds)
        order = [name for number in rounds for name in sorted(binaries, reverse=bool(number % 2))]
        for name in ["New"] if part == "faults" else order:
            arguments.binary = binaries[name]
            for figure, value in parts[part](arguments).items():
                print(f"{name}: {figure}: {value:.2f}", file=sys.stderr)
                rows[figure][name].append(value)
    print(page.markdown(["Figure", *binaries], [[figure, *map(cell, row.values())] for figure, row in rows.items()]))


def cell(values: list[float]) -> str:
    return backup.spread(values) if len(values) > 1 else "".join(f"{value:.2f}" for value in values)


@contextlib.contextmanager
def mock_site(arguments: argparse.Namespace) -> Iterator[tuple[Site, MockS3]]:
    with MockS3() as store, tempfile.TemporaryDirectory() as folder:
        backup.use_endpoint(store.port)
        yield Site(arguments, store, Path(folder)), store


def publish(node: Node, bodies: Iterable[bytes], rate: float = float("inf")) -> float:
    """Returns the rate that was reached, in messages per second."""
    with rawamqp.Conn.open(node.target()) as conn:
        channel, began = conn.channel(), time.monotonic()
        conn.call(channel, "queue.declare", queue="q", durable=True)
        conn.call(channel, "confirm.select")
        method = rawamqp.encode_method("basic.publish", routing_key="q")
        properties = rawamqp.encode_properties({"delivery_mode": 2})
        remaining, sent, confirmed = iter(bodies), 0, 0
        while (batch := list(itertools.islice(remaining, BATCH_MESSAGES))) or confirmed < sent:
            conn.send_bytes(b"".join(rawamqp.encode_frame(kind, channel, data) for body in batch for kind, data in (
                (rawamqp.FRAME_METHOD, method), (rawamqp.FRAME_HEADER, rawamqp.encode_header(len(body), properties)),
                (rawamqp.FRAME_BODY, body))))
            sent += len(batch)
            while sent - confirmed > 20 * len(batch):
                confirmed = max(confirmed, conn.expect(channel, "basic.ack").delivery_tag)
            time.sleep(max(0, began + sent / rate - time.monotonic()))
        return sent / (time.monotonic() - began)


def random_bodies(total_bytes: float) -> Iterator[bytes]:
    return (os.urandom(RANDOM_BYTES) for _ in range(int(total_bytes / RANDOM_BYTES)))


def size(arguments: argparse.Namespace) -> Figures:
    with mock_site(arguments) as (site, store), site.server(True) as node:
        publish(node, orders(50_000))
        wait_for_upload(node)
        return {"Bucket with JSON messages, MB": sum(store.sizes().values()) / 1e6}


def slow(arguments: argparse.Namespace) -> Figures:
    peaks, lag = [], 0.0
    with mock_site(arguments) as (site, store), concurrent.futures.ThreadPoolExecutor(1) as pool:
        store.bytes_per_second = 2e6
        site.backup_flags.append(f"--set=backup_retention_seconds={arguments.seconds:.0f}")
        for has_backup in (False, True):
            with site.server(has_backup) as node:
                running = pool.submit(publish, node, random_bodies(4e6 * arguments.seconds), 4e6 / RANDOM_BYTES)
                while not concurrent.futures.wait([running], 0.1).done:
                    lag = max(lag, lag_seconds(node))
                rate = running.result()
                peaks.append(peak_mib(node.process.pid))
    return {"Slow store: published, MB/s": rate * RANDOM_BYTES / 1e6, "Slow store: largest lag, s": lag,
            "Slow store: added memory, MiB": peaks[1] - peaks[0]}


def idle(arguments: argparse.Namespace) -> Figures:
    with mock_site(arguments) as (site, store):
        with site.server(True) as node:
            publish(node, orders(10))
            wait_for_upload(node)
        with site.standby():
            time.sleep(arguments.idle_seconds)
            before = store.count()
            time.sleep(arguments.idle_seconds)
            return {"Idle standby, requests a minute": (store.count() - before) * 60 / arguments.idle_seconds}


def latency(arguments: argparse.Namespace) -> Figures:
    with backup.new_site(arguments) as site:
        plain, backed_up = (backup.run_load(arguments, site, has_backup) for has_backup in (False, True))
    os.sync()
    bodies = itertools.islice(itertools.cycle(orders(20_000)), int(arguments.json_rate * arguments.seconds))
    with (backup.new_site(arguments) as site, site.server(True) as node,
          concurrent.futures.ThreadPoolExecutor(1) as pool):
        running = pool.submit(publish, node, bodies, arguments.json_rate)
        row = generate(site.binary, f"{backup.publisher(node)} --rate=1000 --seconds={arguments.seconds}")[0]
        rate = running.result()
    return {"Confirm p99 without a backup, ms": plain.p99_ms, "Confirm p99, ms": backed_up.p99_ms,
            "Added memory, MiB": backed_up.peak_mib - plain.peak_mib,
            "Confirm p99 beside JSON messages, ms": row["latency_p99_ns"] / 1e6, "JSON messages a second": rate}


def faults(arguments: argparse.Namespace) -> Figures:
    def follow() -> None:
        with site.standby() as data:
            site.promote(data)
            assert backup.messages(data) == stored, "the promoted server lacks messages"

    with mock_site(arguments) as (site, store):
        with site.server(False) as node:
            publish(node, random_bodies(arguments.gigabytes * 1e9 * (1 - backup.LOG_SHARE)))
            node.stop()
            node.start(*site.backup_flags)
            wait_for_upload(node)
            publish(node, random_bodies(arguments.gigabytes * 1e9 * backup.LOG_SHARE))
            wait_for_upload(node)
            stored = backup.messages(node.data)
        return (with_faults(arguments, store, "Restore", lambda: backup.restore(site, stored))
                | with_faults(arguments, store, "Standby", follow))


def with_faults(arguments: argparse.Namespace, store: MockS3, name: str, download: Callable[[], object]) -> Figures:
    sizes, before, began = store.sizes(), store.downloaded, time.monotonic()
    outage = store.fail(after=len(sizes) // 2, seconds=arguments.outage_seconds)
    store.fail(every=20)
    download()
    assert outage.hits, "the download ended before the outage"
    store.recover()
    return {f"{name} with faults, s": time.monotonic() - began,
            f"{name} with faults, downloaded ÷ stored": (store.downloaded - before) / sum(sizes.values())}
