"""Measures the continuous backup, a restore and the promotion of a standby. It prints a table.

The store runs on loopback, so it shares the processors and the disk with the server. SeaweedFS
compresses the generator's bodies, unless --encrypt makes the objects incompressible.

load       One publisher sends persistent messages of 1 KiB at a fixed rate, with confirms, to a
           queue with one consumer. Each round starts a new server without a backup and one with
           it, in alternating order. The lag is the largest value of menzil_backup_lag_seconds,
           read ten times a second; runs without the backup are scraped too. Memory is the peak
           resident size. A run must be long enough for a new base, which follows 512 MiB of log.
restore    A queue is filled with --gigabytes of such messages: all but the last 4 % before the
           backup starts, so that it has one base and a log. Each round times `menzil restore`,
           and a download of the same objects by four threads that sync each file. The page cache
           is not dropped. It needs twice that size in free space. The backup has format 1, because
           compression would leave almost nothing of the generator's bodies.
promotion  A standby follows a server under the load above. The server is killed after --seconds,
           and `menzil ctl promote` is timed at once. It returns when the new server responds.
backlog    The same command is timed on a standby that has caught up with the backup of `restore`.

Times and ratios are medians of the rounds, except where the table says otherwise.
"""

import argparse
import concurrent.futures
import contextlib
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import management
from cluster import Node
from mock_s3 import MockS3
from object_stores import BUCKET, Minio, ObjectStore, SeaweedFs, isolated_environment

from . import argument_parser, page
from .runner import generate

PARTS = ("load", "restore", "promotion", "backlog")
STORES: dict[str, type[ObjectStore]] = {"seaweedfs": SeaweedFs, "minio": Minio}
BODY_BYTES, LOG_SHARE, DOWNLOADS, WAIT_SECONDS = 1024, 0.04, 4, 3600
Figures = dict[str, str]


class Run(NamedTuple):
    rate: float
    p99_ms: float
    peak_mib: float
    lag_seconds: float
    new_bases: int


def main() -> None:
    parser = argument_parser(__doc__, write=False)
    add = parser.add_argument
    add("--parts", nargs="+", choices=PARTS, default=PARTS)
    add_load_options(parser)
    add("--gigabytes", type=float, default=10, help="of bodies in the large backup (default: %(default)s)")
    arguments = parser.parse_args()
    figures: Figures = {}
    if "load" in arguments.parts:
        figures |= load(arguments)
    if "promotion" in arguments.parts:
        times = [promotion_under_load(arguments) for _ in range(arguments.rounds)]
        figures["Promotion under load, s"] = spread(times)
    if {"restore", "backlog"} & set(arguments.parts):
        figures |= large_backup(arguments)
    print(page.markdown(["Figure", "Value"], [list(row) for row in figures.items()]))


def add_load_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--store", choices=STORES, default="seaweedfs", help="(default: %(default)s)")
    add("--store-apart", action="store_true", help="keep the store in memory, and give it only idle processor time")
    add("--encrypt", action="store_true", help="use a key file")
    add("--rate", type=int, default=20_000, help="messages per second (default: %(default)s)")
    add("--seconds", type=float, default=40, help="of each run under load (default: %(default)s)")
    add("--rounds", type=int, default=3, help="(default: %(default)s)")


class Site:
    """A new store, and the servers that use it."""

    def __init__(self, arguments: argparse.Namespace, store: ObjectStore | MockS3, folder: Path) -> None:
        self.binary, self._store, self.url = arguments.binary, store, f"s3://{BUCKET}/bench"
        self.key_settings, self.key_options = [], []
        if arguments.encrypt:
            (key := folder / "key").write_text(os.urandom(32).hex())
            self.key_settings, self.key_options = [f"backup_key_file={key}"], ["--key-file", str(key)]
        self.backup_flags = [f"--set={setting}" for setting in (f"backup_url={self.url}", *self.key_settings)]

    @property
    def store(self) -> ObjectStore:
        assert isinstance(self._store, ObjectStore), "this measurement needs a real store"
        return self._store

    @contextlib.contextmanager
    def server(self, has_backup: bool) -> Iterator[Node]:
        with contextlib.closing(Node(self.binary)) as node:
            try:
                node.start(*self.backup_flags * has_backup)
                if has_backup:
                    wait_for_upload(node)
                yield node
            finally:
                node.kill()

    @contextlib.contextmanager
    def standby(self) -> Iterator[Path]:
        """The data directory of a standby that has caught up."""
        def has_caught_up() -> bool:
            assert process.poll() is None, "the standby has exited"
            with contextlib.suppress(OSError):
                state = management.Api(data / "menzil.sock", user=None).get("standby")
                return bool(state["is_ready"] and state["lag_seconds"] < 1)
            return False

        with tempfile.TemporaryDirectory() as folder:
            data = Path(folder, "data")
            command = [self.binary, "server", "--standby", self.url, "--data-dir", data, "--log-level=error",
                       *(f"--{name}=127.0.0.1:0" for name in ("amqp", "mqtt", "stream", "http", "metrics")),
                       *(f"--set={setting}" for setting in self.key_settings)]
            with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
                try:
                    wait(has_caught_up)
                    yield data
                finally:
                    process.kill()

    def promote(self, data: Path) -> float:
        began = time.monotonic()
        subprocess.run([self.binary, "ctl", "--data-dir", data, "--timeout", str(WAIT_SECONDS), "promote"], check=True,
                       stdout=subprocess.DEVNULL)
        return time.monotonic() - began

    def bases(self) -> int:
        return sum("/base/" in key for key in self.store.sizes("bench/"))


@contextlib.contextmanager
def new_site(arguments: argparse.Namespace) -> Iterator[Site]:
    with STORES[arguments.store](arguments.store_apart) as store:
        use_endpoint(store.port)
        store.wait_until_ready()
        yield Site(arguments, store, store.folder)


def use_endpoint(port: int) -> None:
    environment = isolated_environment(port)
    os.environ.clear()
    os.environ.update(environment)


def wait(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"no progress in {WAIT_SECONDS} s")
        time.sleep(0.1)


def lag_seconds(node: Node) -> float:
    """0 without a backup."""
    text = management.Api(*node.address("metrics")).request("GET", "/metrics").body.decode()
    found = re.search(r"^menzil_backup_lag_seconds\S* (\S+)", text, re.M)
    return float(found[1]) if found else 0


def wait_for_upload(node: Node) -> None:
    wait(lambda: lag_seconds(node) == 0 and node.api().get("backup/status")["state"] == "current")


def peak_mib(pid: int) -> float:
    """0 for a process that has exited."""
    found = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(found[1]) / 1024 if found else 0


def spread(values: list[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def publisher(node: Node) -> str:
    return f"amqp --uri={node.uri} --persistent --confirm=1000 --size={BODY_BYTES}"


def steady_load(arguments: argparse.Namespace, node: Node, seconds: float) -> str:
    return f"{publisher(node)} --rate={arguments.rate} --ack-batch=100 --prefetch=1000 --seconds={seconds}"


def run_load(arguments: argparse.Namespace, site: Site, has_backup: bool) -> Run:
    with site.server(has_backup) as node, concurrent.futures.ThreadPoolExecutor(1) as pool:
        bases, lag = site.bases(), 0.0
        running = pool.submit(generate, site.binary, steady_load(arguments, node, arguments.seconds), WAIT_SECONDS)
        while not concurrent.futures.wait([running], 0.1).done:
            lag = max(lag, lag_seconds(node))
        row = running.result()[0]
        run = Run(row["per_second"], row["latency_p99_ns"] / 1e6, peak_mib(node.process.pid), lag, site.bases() - bases)
    print(f"{'with' if has_backup else 'without'} a backup: {run}", file=sys.stderr)
    return run


def load(arguments: argparse.Namespace) -> Figures:
    runs: dict[bool, list[Run]] = {False: [], True: []}
    for number in range(arguments.rounds):
        with new_site(arguments) as site:
            for has_backup in sorted(runs, reverse=bool(number % 2)):
                runs[has_backup].append(run_load(arguments, site, has_backup))
                os.sync()
    plain, backed_up = runs.values()
    pairs = list(zip(plain, backed_up, strict=True))
    return {"Lowest rate with the backup, messages/s": f"{min(run.rate for run in backed_up):,.0f}",
            "Fewest new bases in a run": str(min(run.new_bases for run in backed_up)),
            "Largest lag, s": f"{max(run.lag_seconds for run in backed_up):.2f}",
            "Confirm p99 without the backup, ms": spread([run.p99_ms for run in plain]),
            "Confirm p99 with the backup, ms": spread([run.p99_ms for run in backed_up]),
            "Confirm p99, with ÷ without": spread([one.p99_ms / base.p99_ms for base, one in pairs]),
            "Added resident memory, MiB": spread([one.peak_mib - base.peak_mib for base, one in pairs])}


def promotion_under_load(arguments: argparse.Namespace) -> float:
    with new_site(arguments) as site, site.server(True) as node, site.standby() as data:
        words = steady_load(arguments, node, WAIT_SECONDS).split()
        with subprocess.Popen([site.binary, "bench", *words, "--quiet"], stdout=subprocess.DEVNULL) as generator:
            try:
                time.sleep(arguments.seconds)
                assert generator.poll() is None, "the generator has exited"
            finally:
                generator.kill()
        node.kill()
        return site.promote(data)


def large_backup(arguments: argparse.Namespace) -> Figures:
    count = int(arguments.gigabytes * 1e9 / BODY_BYTES)
    in_log, figures = int(count * LOG_SHARE), {}
    with new_site(arguments) as site:
        site.backup_flags.append("--set=backup_format=1")
        with site.server(False) as node:
            fill = f"{publisher(node)} --consumers=0 --keep"
            generate(site.binary, f"{fill} --name=base --messages={count - in_log}", WAIT_SECONDS)
            node.stop()
            node.start(*site.backup_flags)
            wait_for_upload(node)
            generate(site.binary, f"{fill} --name=log --messages={in_log}", WAIT_SECONDS)
            wait_for_upload(node)
            stored = messages(node.data)
        sizes = site.store.sizes("bench/")
        figures["Large backup"] = f"{stored:,} messages, {sum(sizes.values()) / 1e9:.2f} GB, {len(sizes):,} objects"
        if "restore" in arguments.parts:
            rounds = [(download(site, list(sizes)), *restore(site, stored)) for _ in range(arguments.rounds)]
            downloads, restores, peaks, starts = map(list, zip(*rounds, strict=True))
            figures |= {"Download, s": spread(downloads), "Restore, s": spread(restores),
                        "Restore ÷ download": spread([one / base for base, one, *_ in rounds]),
                        "Largest peak memory of a restore, MiB": f"{max(peaks):.0f}",
                        "First start after the restore, s": spread(starts)}
        if "backlog" in arguments.parts:
            times = []
            for _ in range(arguments.rounds):
                with site.standby() as data:
                    times.append(site.promote(data))
                    assert messages(data) == stored, "the promoted server lacks messages"
            figures["Promotion with the large backlog, s"] = spread(times)
    return figures


def messages(data: Path) -> int:
    return sum(queue["messages"] for queue in management.Api(data / "menzil.sock", user=None).get("queues"))


def download(site: Site, keys: list[str]) -> float:
    def fetch(key: str) -> None:
        with site.store.request("GET", key) as response, Path(folder, key.replace("/", "-")).open("wb") as file:
            shutil.copyfileobj(response, file, 1 << 20)
            file.flush()
            os.fsync(file.fileno())

    os.sync()
    with tempfile.TemporaryDirectory() as folder, concurrent.futures.ThreadPoolExecutor(DOWNLOADS) as pool:
        began = time.monotonic()
        list(pool.map(fetch, keys))
        return time.monotonic() - began


def restore(site: Site, stored: int) -> tuple[float, float, float]:
    """The seconds and the peak memory of a restore, and the seconds of the start after it."""
    os.sync()
    with contextlib.closing(Node(site.binary)) as node:
        began, peak = time.monotonic(), 0.0
        command = [site.binary, "restore", site.url, "--data-dir", node.data, *site.key_options]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            while process.poll() is None:
                peak = max(peak, peak_mib(process.pid))
                time.sleep(0.02)
        assert process.returncode == 0, "the restore failed"
        restored = time.monotonic()
        node.start()
        started = time.monotonic()
        assert messages(node.data) == stored, "the restored server lacks messages"
        node.kill()
    return restored - began, peak, started - restored
