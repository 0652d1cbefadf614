"""Measures what checkpoints cost with many queues and many virtual hosts, with default settings.

  queues   Imports or declares empty queues on a 1 GiB volume. No alarm may be raised.
  stop     Stops a node after an import of virtual hosts, and of a tenth as many. The CPU time and
           the bytes written may each grow 12 times.
  traffic  Publishes to a consumed queue beside idle virtual hosts on a 1 GiB volume. No alarm may
           be raised.

The volume is an ext4 image or a tmpfs, which needs root. The exit status is 1 if a target is missed.
"""

import argparse
import contextlib
import os
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import broker

from . import argument_parser
from .clusters import cpu_seconds, disk_bytes
from .holds import connect

MESSAGE_BYTES = 4096
STOP_RATIO_MAX = 12
STOP_RUNS = 3
# A node shrinks its reserves every ten seconds.
SETTLE_SECONDS = 12


@contextlib.contextmanager
def node_on_volume(arguments: argparse.Namespace) -> Iterator[Any]:
    with tempfile.TemporaryDirectory() as temporary, contextlib.ExitStack() as stack:
        volume, image = Path(temporary, "volume"), Path(temporary, "image")
        volume.mkdir()
        if arguments.tmpfs:
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1g", "tmpfs", volume], check=True)
        else:
            subprocess.run(["mkfs.ext4", "-q", image, "1G"], check=True, capture_output=True)
            subprocess.run(["mount", "-o", "loop", image, volume], check=True)
        stack.callback(lambda: subprocess.run(["umount", "-l", volume], check=False))
        node = stack.enter_context(contextlib.closing(broker.Menzil(arguments.binary)))
        node.data = volume / "data"
        node.start()
        stack.callback(node.kill9)
        yield node


def space_alarms(node: Any) -> int:
    lines = (node.folder / "log").read_text().splitlines()
    return sum("disk alarm raised" in line or "the disk is full" in line for line in lines)


def megabytes(node: Any, pattern: str) -> float:
    return sum(file.stat().st_size for file in node.data.glob(pattern)) / 1e6


def import_queues(node: Any, count: int) -> None:
    node.api().post("definitions/%2F", {"queues": [{"name": f"queue-{n}", "durable": True} for n in range(count)]})


def declare_queues(node: Any, count: int) -> None:
    conn, channel = connect(node)
    for number in range(count):
        conn.send(channel, "queue.declare", queue=f"queue-{number}", durable=True, nowait=True)
    conn.call(channel, "queue.declare", queue="queue-0", durable=True, timeout=120)
    conn.close()


def import_vhosts(node: Any, count: int) -> None:
    names = [f"tenant-{number}" for number in range(count)]
    node.api().post("definitions", {"vhosts": [{"name": name} for name in names],
                                    "queues": [{"vhost": name, "name": "q", "durable": True} for name in names]})


def queues(arguments: argparse.Namespace) -> bool:
    alarms = []
    for how, create in (("imported", import_queues), ("declared", declare_queues)):
        with node_on_volume(arguments) as node:
            create(node, arguments.queues)
            time.sleep(SETTLE_SECONDS)
            node.stop()
            alarms.append(space_alarms(node))
            print(f"{arguments.queues} queues {how}: {alarms[-1]} alarms, "
                  f"checkpoint {megabytes(node, 'checkpoint-*.copy'):.1f} MB, "
                  f"reserves {megabytes(node, 'checkpoint-reserve*'):.0f} MB", flush=True)
    return not any(alarms)


def stop_costs(binary: Path, vhosts: int) -> list[float]:
    """The CPU seconds, the megabytes written and the seconds of one stop."""
    with contextlib.closing(broker.Menzil(binary)) as node:
        def totals() -> tuple[float, ...]:
            return cpu_seconds(node), disk_bytes(node) / 1e6, time.monotonic()

        node.fresh()
        import_vhosts(node, vhosts)
        before = totals()
        node.process.terminate()
        # The process is not reaped, so that its totals can still be read.
        os.waitid(os.P_PID, node.process.pid, os.WEXITED | os.WNOWAIT)
        return [end - start for start, end in zip(before, totals(), strict=True)]


def stop(arguments: argparse.Namespace) -> bool:
    costs = []
    for vhosts in (arguments.vhosts // 10, arguments.vhosts):
        runs = [stop_costs(arguments.binary, vhosts) for _ in range(STOP_RUNS)]
        cpu, written, seconds = map(statistics.median, zip(*runs, strict=True))
        costs.append((cpu, written))
        print(f"stop with {vhosts} virtual hosts: {cpu:.2f} CPU s, {written:.1f} MB, {seconds:.2f} s", flush=True)
    return all(large <= STOP_RATIO_MAX * small for small, large in zip(*costs, strict=True))


def traffic(arguments: argparse.Namespace) -> bool:
    with node_on_volume(arguments) as node:
        import_vhosts(node, arguments.vhosts)
        command = [arguments.binary, "bench", "amqp", f"--uri=amqp://guest:guest@{node.host}:{node.port}/%2f",
                   "--persistent", "--confirm=1000", f"--size={MESSAGE_BYTES}", "--quiet",
                   f"--messages={arguments.megabytes * 10**6 // MESSAGE_BYTES}"]
        peak, began = 0, time.monotonic()
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as load:
            while load.poll() is None:
                peak = max(peak, shutil.disk_usage(node.data).used)
                time.sleep(0.05)
        alarms = space_alarms(node)
        print(f"{arguments.megabytes} MB beside {arguments.vhosts} virtual hosts: {alarms} alarms, "
              f"peak {peak / 1e6:.0f} MB, {time.monotonic() - began:.0f} s", flush=True)
        return load.returncode == 0 and not alarms


def main() -> int:
    parts = {"queues": queues, "stop": stop, "traffic": traffic}
    parser = argument_parser(__doc__, write=False)
    parser.add_argument("--parts", nargs="+", choices=parts, default=list(parts), help="what to measure (default: all)")
    parser.add_argument("--queues", type=int, default=100_000, help="the number of queues (default: 100000)")
    parser.add_argument("--vhosts", type=int, default=2000, help="the number of virtual hosts (default: 2000)")
    parser.add_argument("--megabytes", type=int, default=1600, help="the amount to publish (default: 1600)")
    parser.add_argument("--tmpfs", action="store_true", help="use a tmpfs instead of an ext4 image")
    arguments = parser.parse_args()
    missed = [name for name in arguments.parts if not parts[name](arguments)]
    print(f"missed targets: {', '.join(missed) or 'none'}")
    return int(bool(missed))
