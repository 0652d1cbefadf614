"""Runs loads in turn on Menzil, on an earlier Menzil and on a peer, and prints the medians of the rounds."""

import contextlib
import resource
import statistics
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import broker

from . import argument_parser

Figures = dict[str, float]
Load = Callable[[], Figures]
# Prepares a started broker, and returns one round of the load.
Part = Callable[[Any, contextlib.ExitStack], Load]


def measure(name: str, part: Part, nodes: dict[str, Any], round_count: int) -> None:
    with contextlib.ExitStack() as stack:
        for node in nodes.values():
            stack.callback(node.close)
            start = getattr(node, "fresh", node.start)
            start()
        loads = {label: part(node, stack) for label, node in nodes.items()}
        rounds = [{label: load() for label, load in loads.items()} for _ in range(round_count)]
    for label in nodes:
        medians = {key: statistics.median(one[label][key] for one in rounds) for key in rounds[0][label]}
        print(f"{name}, {label}: " + "; ".join(f"{value:,.2f} {key}" for key, value in medians.items()), flush=True)


def main(description: str, parts: Mapping[str, Part], peer: str, new_peer: Callable[[], Any]) -> int:
    parser = argument_parser(description, write=False)
    parser.add_argument("--parts", nargs="+", choices=parts, default=list(parts), help="what to measure (default: all)")
    parser.add_argument("--before", type=Path, help="an earlier Menzil to compare with")
    parser.add_argument("--no-peer", action="store_true", help=f"leave out {peer}")
    parser.add_argument("--rounds", type=int, default=5, help="the rounds of each measurement (default: 5)")
    arguments = parser.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    for name in arguments.parts:
        nodes = {"Menzil": broker.Menzil(arguments.binary)}
        if arguments.before:
            nodes["before"] = broker.Menzil(arguments.before.resolve())
        if not arguments.no_peer:
            nodes[peer] = new_peer()
        measure(name, parts[name], nodes, arguments.rounds)
    return 0
