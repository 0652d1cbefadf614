"""Measures STOMP's throughput, CPU time per message and memory per idle connection, beside RabbitMQ's."""

import contextlib
import resource
import socket
import statistics
import time
from pathlib import Path
from typing import Any

import broker
import rawstomp

from . import argument_parser, page
from .runner import Menzil, discard, generate, peers, serving_process

SCENARIOS = {"transient": "`ack:auto`", "manual-ack": "Each acknowledged", "confirm": "Persistent, with receipts"}
# The messages of one round for Menzil and for RabbitMQ.
MESSAGES = (3_000_000, 100_000)
CONNECTIONS = 5000


def resident_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * resource.getpagesize()


def idle_kib(pid: int, port: int, count: int) -> float:
    """The growth for each connection that has logged in. Earlier connections take the one-time costs."""
    with contextlib.ExitStack() as clients:
        def connect(number: int) -> int:
            for _ in range(number):
                client = clients.enter_context(rawstomp.Client(socket.create_connection(("127.0.0.1", port))))
                client.connect(login="guest", passcode="guest")
            time.sleep(2)
            return resident_bytes(pid)

        before = connect(100)
        return (connect(count) - before) / count / 1024


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="rounds of each scenario (default: %(default)s)")
    parser.add_argument("--scale", type=float, default=1, help="a factor for the numbers of messages and connections")
    arguments = parser.parse_args()
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    ports, rows = (broker.free_port(), broker.free_port()), []
    with contextlib.ExitStack() as stack:
        ours, theirs = Menzil(arguments.binary, (f"stomp=127.0.0.1:{ports[0]}",), None), peers.serve.RabbitMq4()
        stack.callback(discard, ours)
        stack.callback(theirs.close)
        theirs.enable_stomp(ports[1])
        nodes: list[Any] = [ours, theirs]
        for node in nodes:
            node.start()
        sides = list(zip([serving_process(node.process.pid) for node in nodes], ports, MESSAGES, strict=True))
        own_kib, peer_kib = (idle_kib(pid, port, int(CONNECTIONS * arguments.scale)) for pid, port, _ in sides)
        for scenario, title in SCENARIOS.items():
            loads = [f"stomp --scenario={scenario} --connect=127.0.0.1:{port} --pid={pid} "
                     f"--messages={int(messages * arguments.scale)}" for pid, port, messages in sides]
            rounds = [[generate(arguments.binary, words)[0] for words in loads] for _ in range(arguments.rounds)]
            own, peer, own_cpu, peer_cpu = (statistics.median(results[side][figure] for results in rounds)
                                            for figure in ("per_second", "broker_cpu_seconds_per_million")
                                            for side in (0, 1))
            is_limited = any(result["void"] for results in rounds for result in results)
            rows.append([title + " (limited by the generator)" * is_limited,
                         *map(page.number, (own, peer, own / peer, own_cpu, peer_cpu))])
    table = page.markdown(["Messages per second", "Menzil", "RabbitMQ", "Menzil ÷ RabbitMQ",
                           "Menzil, CPU seconds per million", "RabbitMQ, the same"], rows)
    table += f"\n\nAn idle connection takes {page.number(own_kib)} KiB, and {page.number(peer_kib)} KiB in RabbitMQ."
    print(table)
    if arguments.write:
        conditions = f"with RabbitMQ {peers.RABBITMQ_VERSION}: medians of {arguments.rounds} alternating rounds"
        page.publish("stomp", conditions, table)
