"""Runs a random topology under load and faults, and checks that every confirmed message is accounted for.

Exits with 1 if a seed found a violation or got stuck, and with 77 if namespaces are unavailable.
"""

import argparse
import faulthandler
import itertools
import os
import random
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from pathlib import Path

import install
from faults import network

from .client import Recorder
from .definitions import Definitions
from .schedule import FAULTS, Schedule
from .sites import Site
from .topology import LINKS, MAIN, REMOTE, TOOLS, Generator
from .workload import Workload

UNAVAILABLE = 77
SETTINGS = ["password_hashing=sha256", "login_failures_max=0", "stream_frame_max=16 MiB", "stop_seconds=1"]
# A seed takes one value of each. The small ones make paging, checkpoints, reclamation and snapshots frequent.
VARIED_SETTINGS = {"segment_bytes": ["256 KiB", "1 MiB", "4 MiB"], "checkpoint_bytes": ["256 KiB", "4 MiB", "64 MiB"],
                   "body_cache_bytes": ["0", "256 KiB", "64 MiB"], "disk_free_limit": ["0", "8 MiB"],
                   "cluster_log_bytes": ["256 KiB", "1 GiB"]}


def main() -> int:
    arguments = parse()
    if os.getpid() == 1:
        return run_seed(arguments)
    install.debian(("ip", "iproute2"), ("unshare", "util-linux"), ("mount", "mount"))
    if subprocess.run([*network.UNSHARE, "mount", "-t", "tmpfs", "tmpfs", tempfile.gettempdir()]).returncode:
        print("needs user, PID, mount and network namespaces")
        return UNAVAILABLE
    os.nice(max(0, 10 - os.nice(0)))
    began, failed = time.monotonic(), []
    for seed in itertools.count(arguments.seed):
        if not run_in_namespaces(arguments, seed):
            failed.append(seed)
        seconds = time.monotonic() - began
        print(f"seeds {arguments.seed} to {seed} in {seconds:.0f} s; failed: {failed or 'none'}", flush=True)
        if seconds >= arguments.seconds:
            break
    return int(bool(failed))


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/interop/product/run", description=__doc__)
    add = parser.add_argument
    add("--binary", type=Path, default=install.TARGET / "debug" / "menzil", help="the Menzil to test")
    add("--seed", type=int, default=random.randrange(10**9), help="the first seed (default: random)")
    add("--seconds", type=int, default=0, help="run consecutive seeds for this long (default: one seed)")
    add("--nodes", type=int, choices=(1, 3), help="size of the main site (default: 1 for odd seeds, 3 for even ones)")
    add("--steps", type=int, default=len(FAULTS), help="faults for each seed (default: %(default)s, one of each)")
    add("--patience", type=int, default=120, metavar="SECONDS",
        help="how long to wait for a missing message at the end (default: %(default)s)")
    add("--without", action="append", default=[], metavar="NAME",
        choices=[*FAULTS, *TOOLS, *sorted(LINKS), "local", "amqp10"],
        help="leave out a fault, an operator's tool, a kind of link or a shovel's protocol: %(choices)s")
    return parser.parse_args()


def options(arguments: argparse.Namespace, seed: int) -> list[str]:
    """Those that repeat one seed."""
    nodes = arguments.nodes or (1 if seed % 2 else 3)
    words = ["--binary", arguments.binary.resolve(), "--seed", seed, "--nodes", nodes, "--steps", arguments.steps,
             "--patience", arguments.patience]
    return [*map(str, words), *(f"--without={name}" for name in arguments.without)]


def run_in_namespaces(arguments: argparse.Namespace, seed: int) -> bool:
    """The nodes and their disks end with the namespaces."""
    with tempfile.TemporaryDirectory(prefix="menzil-product-") as scratch:
        command = [*network.UNSHARE, sys.executable, "-m", "product.main", *options(arguments, seed)]
        return subprocess.run(command, env=os.environ | {"TMPDIR": scratch}).returncode == 0


def run_seed(arguments: argparse.Namespace) -> int:
    repeat = shlex.join(["tests/interop/product/run", *options(arguments, arguments.seed)])
    print(repeat, flush=True)
    faulthandler.dump_traceback_later(900 + 120 * arguments.steps, exit=True)
    network.ip("link set lo up")
    (install.ROOT / "target").mkdir(exist_ok=True)
    out = Path(tempfile.mkdtemp(prefix=f"product-{arguments.seed}-", dir=install.ROOT / "target"))
    recorder = Recorder(out / "history.jsonl")
    try:
        exercise(arguments, recorder, out)
        stuck = False
    except Exception:
        traceback.print_exc(file=sys.stdout)
        stuck = True
    recorder.order.acquire()  # The clients' threads record nothing more.
    recorder.close()
    print("the run did not reach its end, so messages can still be on their way\n" * stuck + recorder.checker.report())
    if not stuck and not recorder.checker.violations():
        shutil.rmtree(out)
        return 0
    print(f"seed {arguments.seed} FAILED; the history and the nodes' logs are in {out}\nto repeat it: {repeat}")
    return 1


def exercise(arguments: argparse.Namespace, recorder: Recorder, out: Path) -> None:
    seed, chance = arguments.seed, random.Random(f"{arguments.seed} settings")
    varied = [f"{key}={chance.choice(values)}" for key, values in VARIED_SETTINGS.items()]
    topology = Generator(seed, arguments.without).generate()
    print(", ".join(varied), topology.describe(), sep="\n", flush=True)
    sites = {label: Site(label, size, arguments.binary, [*SETTINGS, *varied], out)
             for label, size in ((MAIN, arguments.nodes), (REMOTE, 1))}
    definitions = Definitions(topology, sites)
    definitions.configure()
    for site in sites.values():
        site.form()
    definitions.create()
    workload = Workload(topology, sites, recorder, seed)
    workload.start()
    Schedule(workload, seed).run(arguments.steps, arguments.without)
    workload.drain(arguments.patience)


if __name__ == "__main__":
    sys.exit(main())
