"""Measures confirmed publishes of 100 bytes on one connection: `menzil bench amqp`, menzil-client, lapin and amqprs,
interleaved against one broker. It prints a table for docs/internals/benchmarks.md. `make bench-client` runs it.
"""

import argparse
import contextlib
import json
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import broker

from . import ROOT, argument_parser
from .runner import CLIENTS_MANIFEST, build_clients

GENERATOR = "menzil bench amqp"
SLOW = ["lapin", "amqprs"]
LIBRARIES = ["menzil-client", *SLOW]
MODES = {"persistent": 2, "transient": 1}
PROGRAMS = ROOT / "target" / "clients"


def main() -> None:
    parser = argument_parser(__doc__, "quick", write=False)
    parser.add_argument("--messages", type=int, default=2_000_000, help="in each run; a tenth for lapin and amqprs")
    parser.add_argument("--window", type=int, default=8192, help="unconfirmed messages; at most 8192")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--build-times", action="store_true", help="time a cold release build of each library instead")
    arguments = parser.parse_args()
    if arguments.build_times:
        return print_build_times()
    build_clients(PROGRAMS, "-q", "--all-features")
    print("| Messages | Client | Per second | Share of the generator | Client CPU per message |")
    print("| --- | --- | --: | --: | --: |")
    with contextlib.closing(broker.Menzil(arguments.binary)) as node:
        for mode in MODES:
            rounds = [{client: measure(node, client, mode, arguments) for client in [GENERATOR, *LIBRARIES]}
                      for _ in range(arguments.rounds)]
            for client in rounds[0]:
                rate, cpu = (statistics.median(one[client][index] for one in rounds) for index in (0, 1))
                shares = [100 * one[client][0] / one[GENERATOR][0] for one in rounds]
                print(f"| {mode} | {client} | {rate:,.0f} | {statistics.median(shares):.0f} % ({min(shares):.0f} to "
                      f"{max(shares):.0f}) | {cpu * 1e6:.2f} µs |", flush=True)


def measure(node: broker.Menzil, client: str, mode: str, arguments: argparse.Namespace) -> tuple[float, float]:
    """Messages per second, and the client's CPU seconds per message."""
    node.fresh()
    count = arguments.messages // (10 if client in SLOW else 1)
    messages, window = str(count), str(arguments.window)
    if client == GENERATOR:
        command = [str(node.binary), "bench", "amqp", "--uri", node.uri, "--consumers", "0", f"--{mode}", "--confirm",
                   window, "--messages", messages, "--keep", "--json", "--quiet"]
    else:
        node.api().put("queues/%2F/bench", {"durable": True})
        command = [str(PROGRAMS / "release" / client), str(node.port), messages, window, str(MODES[mode])]
    before = children_cpu_seconds()
    result = json.loads(subprocess.check_output(command))
    cpu = children_cpu_seconds() - before
    if (stored := sum(queue["messages"] for queue in node.api().get("queues"))) != count:
        sys.exit(f"{client} published {stored} of {messages} messages")
    return result[0]["per_second"] if client == GENERATOR else result, cpu / count


def children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def print_build_times() -> None:
    print("| Library | Crates | Cold build |\n| --- | --: | --: |")
    for library in LIBRARIES:
        tree = subprocess.check_output(["cargo", "tree", *CLIENTS_MANIFEST, f"--features={library}", "--prefix=none"])
        crates = {tuple(line.split()[:2]) for line in tree.splitlines()}
        with tempfile.TemporaryDirectory() as directory:
            began = time.monotonic()
            build_clients(Path(directory), "-q", "--features", library)
            print(f"| {library} | {len(crates) - 1} | {time.monotonic() - began:.0f} s |", flush=True)
