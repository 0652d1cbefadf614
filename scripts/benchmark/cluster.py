"""Measures three Menzil nodes beside one Menzil node and three RabbitMQ nodes with quorum queues, all on loopback.

Prints a table for each case, and exits with 1 if a case fails or misses a target.
--write rewrites the table of docs/internals/benchmarks.md, unless a case fails to run. The rates, latencies and
failover time of the main page, and their comparison with an earlier Menzil, come from scripts/bench --cases ^cluster.
"""

import argparse
import signal
import sys
import time
import traceback

from . import argument_parser, exit_on, page
from .cluster_cases import CASES, FOLLOWER, FULL, LEADER, RABBITMQ, SHORT, SINGLE, Comparison, Row
from .runner import peers

PLACES = (LEADER, FOLLOWER, RABBITMQ, SINGLE)
ON_MAIN_PAGE = ("throughput", "latency", "kill")


def main() -> None:
    arguments = parse()
    exit_on(signal.SIGHUP)
    sizes = SHORT if arguments.short else FULL
    with Comparison(arguments.binary, sizes, not arguments.without_rabbitmq) as comparison:
        results = {name: run(name, comparison) for name in arguments.cases or CASES}
    if arguments.write and all(results.values()):
        further = {name: rows for name, rows in results.items() if name not in ON_MAIN_PAGE}
        page.publish("cluster-further", f"with RabbitMQ {peers.RABBITMQ_VERSION}", table(further))
    if failed := [name for name, rows in results.items() if not passed(rows)]:
        sys.exit(f"\nfailed or missed a target: {', '.join(failed)}")


def parse() -> argparse.Namespace:
    cases = "\n".join(f"  {name:<14}{case.__doc__}" for name, case in CASES.items())
    parser = argument_parser(__doc__)
    parser.epilog = f"cases:\n{cases}"
    add = parser.add_argument
    add("cases", nargs="*", metavar="CASE", help="the cases to run (default: all)")
    add("--short", action="store_true", help="fewer and shorter rounds, and a shorter queue for RabbitMQ")
    add("--without-rabbitmq", action="store_true", help="leave out RabbitMQ and the targets that refer to it")
    arguments = parser.parse_args()
    if arguments.write and (arguments.cases or arguments.short or arguments.without_rabbitmq):
        parser.error("--write needs a full run: no CASE, --short or --without-rabbitmq")
    if unknown := set(arguments.cases) - set(CASES):
        parser.error(f"no such case: {', '.join(sorted(unknown))}; --help lists them")
    if not arguments.binary.is_file():
        parser.error(f"no binary at {arguments.binary}; run make lto, or pass --binary")
    return arguments


def run(name: str, comparison: Comparison) -> list[Row]:
    """The rows of a case, or none if it did not finish."""
    print(f"\n{name}: {CASES[name].__doc__}", flush=True)
    began, rows = time.monotonic(), []
    try:
        for row in CASES[name](comparison):
            verdict = f"  {'met' if row.met else 'MISSED'}: {target(row)}" if target(row) else ""
            print(f"  {row.figure:<54}{value(row):>10}{verdict}", flush=True)
            rows.append(row)
    except Exception:
        traceback.print_exc(file=sys.stdout)
        rows = []
    print(f"  {'passed' if passed(rows) else 'FAILED'} in {time.monotonic() - began:.0f} s", flush=True)
    return rows


def passed(rows: list[Row]) -> bool:
    return bool(rows) and all(row.met for row in rows)


def value(row: Row) -> str:
    return f"{row.value:,.0f}" if row.value >= 100 else f"{row.value:.3g}"


def target(row: Row) -> str:
    return ", ".join(f"{word} {limit:,}" for word, limit in (("at least", row.least), ("at most", row.most))
                     if limit is not None)


def table(results: dict[str, list[Row]]) -> str:
    """Rows that differ only in the place that they name become one line, with a column for each place."""
    lines: dict[tuple[str, str], dict[str, str]] = {}
    for name, rows in results.items():
        for row in rows:
            place = next((place for place in PLACES if place in row.figure), "")
            figure = row.figure.replace(f", {place}", "", 1).removeprefix(f"{place}, ") if place else row.figure
            lines.setdefault((name, figure), {})[place] = value(row)
    heading = ["Case and figure", *(place[0].upper() + place[1:] for place in PLACES), "Whole cluster"]
    return page.markdown(heading, [[f"`{name}`: {figure}", *(cells.get(place, "") for place in (*PLACES, ""))]
                                   for (name, figure), cells in lines.items()])
