"""Measures the broker's CPU time per message of AMQP 1.0, beside Menzil's AMQP 0-9-1 and RabbitMQ's AMQP 1.0."""

import contextlib
import statistics
from pathlib import Path
from typing import Any

from . import argument_parser, page
from .runner import Menzil, discard, generate, peers, serving_process

SCENARIOS = {"transient": "Settled", "manual-ack": "Each accepted by the consumer", "confirm": "Durable, with outcomes"}
ROUNDS = 5


def cost(binary: Path, node: Any, words: str) -> float:
    rows = generate(binary, f"{words} --pid={serving_process(node.process.pid)}")
    return float(rows[0]["broker_cpu_seconds_per_million"])


def main() -> None:
    arguments = argument_parser(__doc__).parse_args()
    binary, rows = arguments.binary, []
    with contextlib.ExitStack() as stack:
        ours, theirs = Menzil(binary, (), None), peers.serve.RabbitMq4()
        stack.callback(discard, ours)
        stack.callback(theirs.close)
        ours.start()
        theirs.start()
        for scenario, title in SCENARIOS.items():
            loads = [(ours, f"amqp1 --connect={ours.host}:{ours.port} --messages=4M"),
                     (ours, f"amqp --uri=amqp://{ours.host}:{ours.port} --seconds=2 --warmup=0"),
                     (theirs, f"amqp1 --connect={theirs.host}:{theirs.port} --messages=100k")]
            rounds = [[cost(binary, node, f"{words} --scenario={scenario}") for node, words in loads]
                      for _ in range(ROUNDS)]
            own, older, peer = map(statistics.median, zip(*rounds, strict=True))
            rows.append([title, *map(page.number, (own, older, peer, own / older, peer / own))])
    table = page.markdown(["CPU seconds per million", "AMQP 1.0", "AMQP 0-9-1", "RabbitMQ, AMQP 1.0", "1.0 ÷ 0-9-1",
                           "RabbitMQ ÷ Menzil"], rows)
    print(table)
    if arguments.write:
        page.publish("amqp1", f"with RabbitMQ {peers.RABBITMQ_VERSION}: medians of {ROUNDS} alternating rounds", table)
