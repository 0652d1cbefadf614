"""Measures the CPU time that idle objects cost, with default settings.

  queues    Idling, a scrape and a page of the list, with many queues that each have a binding and a message.
  vhosts    One confirm at a time, alone and beside many idle virtual hosts, and their idling.
  policies  One more policy that matches nothing, with many queues and policies.

With --before, both binaries run at once and are measured in turn. The figures are medians.
"""

import contextlib
import http.client
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import Any

import broker

from . import argument_parser
from .checkpoints import import_queues, import_vhosts
from .holds import connect

QUEUES = 100_000
VHOSTS = 2000
CONFIRMS = 3000
POLICY_QUEUES = 20_000
POLICIES = 200
# The history takes a sample every five seconds, and the doctor runs with every second one.
IDLE_SECONDS = 10
SETTLE_SECONDS = 12


def cpu_ms(node: Any) -> float:
    """Reads the process's CPU clock, which is finer than /proc."""
    return time.clock_gettime(~node.process.pid << 3 | 2) * 1000


@contextlib.contextmanager
def nodes(binaries: list[Path], prepare: Callable[[Any], None]) -> Iterator[list[Any]]:
    with contextlib.ExitStack() as stack:
        started = [stack.enter_context(contextlib.closing(broker.Menzil(binary))) for binary in binaries]
        for node in started:
            node.fresh()
            prepare(node)
        time.sleep(SETTLE_SECONDS)
        yield started


def measure(name: str, started: list[Any], rounds: int, action: Callable[[Any], object], divisor: int = 1) -> None:
    def once(node: Any) -> float:
        before = cpu_ms(node)
        action(node)
        return (cpu_ms(node) - before) / divisor

    runs = [[once(node) for node in started] for _ in range(rounds)]
    now, *before = map(statistics.median, zip(*runs, strict=True))
    comparison = "".join(f", before {figure:.3f} (ratio {now / figure:.2f})" for figure in before)
    print(f"{name}: {now:.3f} CPU ms{comparison}", flush=True)


def measure_idling(name: str, started: list[Any], rounds: int) -> None:
    measure(f"{name}, each second", started, rounds, lambda _: time.sleep(IDLE_SECONDS), IDLE_SECONDS)


def scrape(node: Any) -> None:
    with contextlib.closing(http.client.HTTPConnection(node.host, node.ports["metrics"])) as connection:
        connection.request("GET", "/metrics")
        connection.getresponse().read()


def queues(binaries: list[Path], rounds: int) -> None:
    def prepare(node: Any) -> None:
        import_queues(node, QUEUES)
        conn, channel = connect(node)
        for number in range(QUEUES):
            conn.send(channel, "queue.bind", queue=f"queue-{number}", exchange="amq.fanout", nowait=True)
        conn.publish(channel, "amq.fanout", "", b"x")
        conn.call(channel, "queue.declare", queue="queue-0", durable=True, timeout=120)
        conn.close()

    with nodes(binaries, prepare) as started:
        measure_idling(f"{QUEUES} idle queues", started, rounds)
        measure("a scrape", started, rounds, scrape)
        measure("a page of 100", started, rounds, lambda node: node.api().get("queues?page=1&page_size=100"))


def vhosts(binaries: list[Path], rounds: int) -> None:
    def confirm(node: Any) -> None:
        command = [str(binaries[0]), "bench", "amqp", f"--uri=amqp://guest:guest@{node.host}:{node.port}/%2f",
                   "--persistent", "--confirm=1", "--quiet", f"--messages={CONFIRMS}"]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)

    with nodes(binaries, lambda _: None) as started:
        measure("a confirm alone", started, rounds, confirm, CONFIRMS)
    with nodes(binaries, lambda node: import_vhosts(node, VHOSTS)) as started:
        measure(f"a confirm beside {VHOSTS} virtual hosts", started, rounds, confirm, CONFIRMS)
        measure_idling(f"{VHOSTS} idle virtual hosts", started, rounds)


def policies(binaries: list[Path], rounds: int) -> None:
    numbers = count()

    def add_policy(node: Any) -> None:
        number = next(numbers)
        node.api().put(f"policies/%2F/p{number}", {"pattern": f"^other-{number}\\.", "definition": {"max-length": 9}})

    def prepare(node: Any) -> None:
        for _ in range(POLICIES):
            add_policy(node)
        import_queues(node, POLICY_QUEUES)

    def add_and_wait(node: Any) -> None:
        add_policy(node)
        time.sleep(2)

    with nodes(binaries, prepare) as started:
        measure("one more policy, and the next two seconds", started, rounds, add_and_wait)


def main() -> int:
    parts = {"queues": queues, "vhosts": vhosts, "policies": policies}
    parser = argument_parser(__doc__, write=False)
    parser.add_argument("--parts", nargs="+", choices=parts, default=list(parts), help="what to measure (default: all)")
    parser.add_argument("--before", type=Path, help="an earlier Menzil to compare with")
    parser.add_argument("--rounds", type=int, default=3, help="the rounds of each measurement (default: 3)")
    arguments = parser.parse_args()
    binaries = [arguments.binary, *([arguments.before.resolve()] if arguments.before else [])]
    for name in arguments.parts:
        parts[name](binaries, arguments.rounds)
    return 0
