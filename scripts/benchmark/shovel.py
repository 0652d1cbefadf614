"""Measures a shovel between two Menzils, beside one between two RabbitMQs and a direct publisher."""

import contextlib
import statistics
import subprocess
import time
from pathlib import Path
from typing import Any

from . import argument_parser, page
from .runner import Menzil, discard, generate, peers

ROUNDS = 3
BODY = b"x" * 100 + b"\n"
PARAMETER = "parameters/shovel/%2F/bench"


def uri(node: Any) -> str:
    return f"amqp://guest:guest@{node.host}:{node.port}"


def shovel_rate(binary: Path, source: Any, destination: Any, count: int) -> float:
    """Fills a queue, and times a shovel on the source from its definition until it deletes itself."""
    for node in source, destination:
        node.api().put("queues/%2F/bench", {"durable": True})
    subprocess.run([binary, "publish", "--url", uri(source), "--key", "bench"], input=BODY * count, check=True,
                   capture_output=True)
    began = time.monotonic()
    source.api().put(PARAMETER, {"value": {"src-uri": "amqp://", "src-queue": "bench", "src-delete-after": count,
                                           "dest-uri": uri(destination), "dest-queue": "bench"}})
    while source.api().request("GET", PARAMETER).status == 200:
        time.sleep(0.05)
    seconds = time.monotonic() - began
    for node in source, destination:
        node.api().delete("queues/%2F/bench")
    return count / seconds


def direct_rate(binary: Path, node: Any) -> float:
    return float(generate(binary, f"amqp --uri={uri(node)} --scenario=confirm", 300)[0]["per_second"])


def main() -> None:
    arguments = argument_parser(__doc__).parse_args()
    binary = arguments.binary
    with contextlib.ExitStack() as stack:
        ours, theirs = [Menzil(binary, (), None) for _ in "ab"], [peers.serve.RabbitMq4() for _ in "ab"]
        for node in ours:
            stack.callback(discard, node)
            node.start()
        for peer in theirs:
            stack.callback(peer.close)
            (peer.folder / "plugins").write_text("[rabbitmq_shovel_management].\n")
            peer.start()
        rounds = [(shovel_rate(binary, ours[0], ours[1], 2_000_000), shovel_rate(binary, theirs[0], theirs[1], 100_000),
                   direct_rate(binary, ours[1])) for _ in range(ROUNDS)]
    own, other, direct = map(statistics.median, zip(*rounds, strict=True))
    figures = map(page.number, (own, other, direct, own / other, own / direct))
    table = page.markdown(["Messages per second", "Menzil's shovel", "RabbitMQ's shovel", "Direct publisher",
                           "Menzil ÷ RabbitMQ", "Shovel ÷ publisher"], [["Persistent, confirmed", *figures]])
    print(table)
    if arguments.write:
        page.publish("shovel", f"with RabbitMQ {peers.RABBITMQ_VERSION}: medians of {ROUNDS} alternating rounds", table)
