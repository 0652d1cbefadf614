"""Runs a cluster in network namespaces under faults, with stock clients, and checks the clients' history.

Exits with 1 after a violation or if the run gets stuck, and with 77 if namespaces are unavailable.
"""

import argparse
import faulthandler
import os
import random
import shlex
import shutil
import sys
import tempfile
import traceback
from pathlib import Path

import install

from . import checker, client, network
from .history import History
from .schedule import FAULTS, Schedule
from .workload import Workload


def main() -> int:
    arguments = parse()
    client.PUBLISH_PAUSE_SECONDS = 1 / arguments.rate
    if os.getpid() != 1:
        network.enter_namespaces()
    network.become_router()
    # A stock client waits without limit for a broker that sends heartbeats but no answer.
    faulthandler.dump_traceback_later(2 * arguments.seconds + 1800, exit=True)
    seed = [] if "--seed" in sys.argv else ["--seed", str(arguments.seed)]
    repeat = shlex.join(["tests/interop/faults/run", *sys.argv[1:], *seed])
    print(repeat, flush=True)
    (install.ROOT / "target").mkdir(exist_ok=True)
    out = Path(tempfile.mkdtemp(prefix=f"faults-{arguments.seed}-", dir=install.ROOT / "target"))
    finished = run(arguments, out)
    result = checker.check_file(str(out / "history.jsonl"))
    print(result.report())
    if finished and not result.violations:
        shutil.rmtree(out)
        return 0
    print(f"failed; the history and the nodes' logs are in {out}\nto repeat the faults: {repeat}")
    return 1


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/interop/faults/run", description=__doc__)
    add = parser.add_argument
    add("--binary", type=Path, default=install.TARGET / "debug" / "menzil", help="the Menzil to test")
    add("--seconds", type=int, default=30, help="inject faults for this long, but each at least once (default: 30)")
    add("--seed", type=int, default=random.randrange(10**9), help="chooses the faults (default: random)")
    add("--faults", nargs="+", choices=FAULTS, default=FAULTS, metavar="FAULT",
        help=f"inject only some of these faults: {', '.join(FAULTS)}")
    add("--rate", type=int, default=round(1 / client.PUBLISH_PAUSE_SECONDS), choices=range(1, 1001), metavar="COUNT",
        help="operations per second for each of the 12 clients that write (default: %(default)s)")
    add("--nodes", type=int, default=3, choices=(1, 3), help="a single node is only paused and killed (default: 3)")
    add("--unclustered", action="store_true", help="start independent brokers, to test the checker")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting for all nodes")
    return parser.parse_args()


def run(arguments: argparse.Namespace, out: Path) -> bool:
    """Returns whether the run reached its end."""
    history = History(out / "history.jsonl")
    try:
        with network.Hosts(arguments.nodes, arguments.set, arguments.binary, not arguments.unclustered) as cluster:
            try:
                exercise(cluster, history, arguments.seed, arguments.seconds, arguments.faults)
            finally:
                for host in cluster.hosts:
                    (out / f"{host.label}.log").write_text(host.log)
    except Exception:
        traceback.print_exc(file=sys.stdout)
        return False
    finally:
        history.close()
    return True


def exercise(cluster: network.Hosts, history: History, seed: int, seconds: int, faults: list[str]) -> None:
    ttl_seconds = seconds + 3600  # Longer than the run, and shorter than the skew.
    workload = Workload(cluster.hosts, history, seed)
    workload.start(ttl_seconds)
    schedule = Schedule(cluster, workload, history, seed, 2 * ttl_seconds)
    schedule.run(seconds, faults)
    workload.stop_writing()
    # Killing all nodes also ends abandoned connections, which could still publish or hold deliveries.
    schedule.check_running()
    for host in cluster.hosts:
        host.kill()
    for host in cluster.hosts:
        host.start()
    workload.drain()
    schedule.check_running()


if __name__ == "__main__":
    sys.exit(main())
