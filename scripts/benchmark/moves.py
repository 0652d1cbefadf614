"""Measures how long another client waits for its confirms while a queue's messages are moved.

The other client publishes one persistent message at a time in the same virtual host. Its waits are
measured on the idle server and during a move, a copy, an export and a deletion of all messages. They
are wall-clock times and need an idle machine. The exit code is 1 if the longest wait during the move
exceeds the longest idle one by more than the limit.
"""

import contextlib
import multiprocessing
import subprocess
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

import broker
import rawamqp

from . import argument_parser

IDLE_SECONDS = 5
DELAY_MS_MAX = 20


def confirm_until_told(host: str, port: int, pipe: Connection) -> None:
    """The other client. It is a process, so that this script's own work does not count as waiting."""
    conn = rawamqp.Conn.open(rawamqp.Target(host, port))
    channel, waits = conn.channel(), []
    conn.call(channel, "confirm.select")
    pipe.send("ready")
    while not pipe.poll(0.001):
        began = time.perf_counter()
        conn.publish(channel, "", "other", b"x", {"delivery_mode": 2})
        conn.expect(channel, "basic.ack")
        waits.append((time.perf_counter() - began) * 1000)
    pipe.send(sorted(waits))


def measure(node: Any, name: str, operation: Callable[[], object]) -> float:
    """Prints a row, and returns the longest wait in milliseconds."""
    ours, theirs = multiprocessing.Pipe()
    client = multiprocessing.Process(target=confirm_until_told, args=(node.host, node.port, theirs), daemon=True)
    client.start()
    ours.recv()
    began = time.perf_counter()
    operation()
    seconds = time.perf_counter() - began
    ours.send("stop")
    waits: list[float] = ours.recv()
    client.join()
    median, high = waits[len(waits) // 2], waits[len(waits) * 99 // 100]
    print(f"{name:8}{seconds:9.1f}{len(waits):10}{median:11.2f}{high:9.2f}{waits[-1]:12.2f}", flush=True)
    return waits[-1]


def main() -> int:
    parser = argument_parser(__doc__, write=False)
    parser.add_argument("--messages", type=int, default=1_000_000)
    parser.add_argument("--bytes", type=int, default=200, help="of each body")
    options = parser.parse_args()
    with contextlib.closing(broker.Menzil(options.binary, [])) as node:
        node.fresh()
        api = node.api()

        def menzil(*words: str, lines: bytes = b"") -> None:
            command = [options.binary, *words, "--data-dir", node.data]
            subprocess.run(command, input=lines, check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

        for queue in ("source", "moved", "copied", "other"):
            api.put(f"queues/%2F/{queue}", {"durable": True})
        menzil("publish", "--queue", "source", lines=(b"x" * options.bytes + b"\n") * options.messages)
        print("          seconds  confirms  median ms   p99 ms  longest ms")
        idle = measure(node, "idle", lambda: time.sleep(IDLE_SECONDS))
        moving = measure(node, "move", lambda: menzil("messages", "move", "source", "--to", "moved"))
        assert api.get("queues/%2F/moved")["messages"] == options.messages, "not every message was moved"
        measure(node, "copy", lambda: menzil("messages", "copy", "moved", "--to", "copied"))
        measure(node, "export", lambda: menzil("messages", "export", "moved"))
        measure(node, "delete", lambda: menzil("messages", "delete", "moved", "--yes"))
    return moving - idle > DELAY_MS_MAX
