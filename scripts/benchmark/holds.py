"""Measures how long deletions, reads of the topology and checkpoints hold a virtual host.

Each row starts a new node on a copy of a prepared data directory and runs one operation. "Hold" is
the node's menzil_vhost_lock_hold_max_seconds. "Wait" is the longest confirm of another client,
whose messages are transient, so that the disk does not count. Both are wall-clock times and need
an idle machine. Under `chrt --fifo 1`, holds do not include preemption, but waits are longer.
"""

import contextlib
import multiprocessing
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import broker
import management
import rawamqp

from . import argument_parser

SETTINGS = ["segment_bytes=4 MiB"]
# The node's doctor examines every virtual host this often.
DOCTOR_SECONDS = 5
# Long enough to free 100,000 bindings, and for one checkpoint.
WATCH_SECONDS = 4

Method = tuple[str, dict[str, Any]]


def exchange(name: str, kind: str) -> Method:
    return "exchange.declare", {"exchange": name, "type": kind, "durable": True}


def queue(name: str) -> Method:
    return "queue.declare", {"queue": name, "durable": True}


def bind(source: str, destination: str, key: str, **arguments: str) -> Method:
    return "queue.bind", {"exchange": source, "queue": destination, "routing_key": key, "arguments": arguments}


def declarations(shape: str, count: int) -> Iterator[Method]:
    """The exchange `x` and the queue `q`, with `count` bindings from `x` or, in "sources", to `q`."""
    kind, _, layout = shape.partition("/")
    yield from (exchange("x", kind), queue("q"))
    for number in range(count):
        key, other = "1" if "hash" in kind else f"orders.{number % 100}.step{number}", f"o{number}"
        if layout == "queues":
            yield from (queue(other), bind("x", other, key))
        elif layout == "exchanges":
            yield exchange(other, "direct")
            yield "exchange.bind", {"source": "x", "destination": other, "routing_key": key}
        elif layout == "sources":
            yield from (exchange(other, "direct"), bind(other, "q", key))
        else:
            yield bind("x", "q", "", kind="order", state=other) if kind == "headers" else bind("x", "q", key)


def connect(node: Any) -> tuple[Any, int]:
    conn = rawamqp.Conn.open(rawamqp.Target(node.host, node.port))
    return conn, conn.channel()


def delete(method: str, **arguments: str) -> Callable[[Any], None]:
    def operation(node: Any) -> None:
        conn, channel = connect(node)
        conn.call(channel, method, **arguments)
        time.sleep(WATCH_SECONDS)

    return operation


def read_lists(node: Any) -> None:
    for target in ("bindings", "exchanges", "queues?page=1", "overview", "topology/%2F", "delayed-exchanges"):
        get(node.api(), target)
    get(management.Api(node.host, node.ports["metrics"]), "/metrics")


def get(api: Any, target: str) -> None:
    """Reads a response without parsing it, which would compete for a core."""
    with contextlib.closing(api.connect()) as connection:
        headers = {"Authorization": "Basic Z3Vlc3Q6Z3Vlc3Q="}
        connection.request("GET", target if target.startswith("/") else f"/api/{target}", headers=headers)
        response = connection.getresponse()
        assert response.status == 200, f"{target}: {response.status}"
        while response.read(1 << 16):
            pass


def export(node: Any) -> None:
    get(node.api(), "definitions")


def explain(node: Any) -> None:
    for question in ({"key": "orders.7.stp7"}, {"key": "", "keys": "orders.7.step7\norders.7.stp7"}):
        node.api().post("explain", {"vhost": "/", "exchange": "x"} | question)


def doctor(node: Any) -> None:
    conn, channel = connect(node)
    conn.publish(channel, "x", "orders.7.stp7", b"")
    time.sleep(DOCTOR_SECONDS + 1)
    assert "stp7" in str(node.api().get("doctor")), "the doctor did not examine the dropped message"


def checkpoint(node: Any) -> None:
    conn, channel = connect(node)
    conn.call(channel, "queue.declare", queue="changed", durable=True)
    time.sleep(WATCH_SECONDS)


SHAPES = ("topic", "direct", "headers", "fanout/queues", "x-modulus-hash/queues", "x-consistent-hash/queues",
          "topic/exchanges")
ROWS: list[tuple[str, str, Callable[[Any], None]]] = [
    *(("delete-exchange", shape, delete("exchange.delete", exchange="x")) for shape in SHAPES),
    *(("delete-queue", shape, delete("queue.delete", queue="q")) for shape in ("topic", "headers", "direct/sources")),
    *((name, shape, operation)
      for name, operation in (("lists", read_lists), ("export", export), ("explain", explain),
                              ("checkpoint", checkpoint))
      for shape in ("topic", "fanout/queues", "topic/exchanges")),
    ("doctor", "topic", doctor),
]


def prepare(binary: Path, methods: Iterable[Method], data: Path) -> None:
    with contextlib.closing(broker.Menzil(binary, SETTINGS)) as node:
        node.fresh()
        conn, channel = connect(node)
        for name, arguments in methods:
            conn.send(channel, name, nowait=True, **arguments)
        conn.call(channel, "queue.declare", queue="q", durable=True, timeout=60)
        node.stop()
        shutil.copytree(node.data, data, ignore=shutil.ignore_patterns("*.sock"))


def confirm_until_told(node: Any, pipe: Connection) -> None:
    """The other client. It is a process, so that this script's own work does not count as waiting."""
    conn, channel = connect(node)
    conn.call(channel, "queue.declare", queue="bystander")
    conn.call(channel, "confirm.select")
    pipe.send(None)
    longest = 0.0
    while not pipe.poll(0.001):
        began = time.monotonic()
        conn.publish(channel, "", "bystander", b"x")
        conn.expect(channel, "basic.ack", timeout=10)
        longest = max(longest, time.monotonic() - began)
    pipe.send(longest)


def measure(binary: Path, prepared: Path, operation: Callable[[Any], None]) -> tuple[str, str]:
    """The longest hold, which releases before 0.3.0 do not report, and the longest wait."""
    settings = SETTINGS + ["checkpoint_seconds=1"] * (operation is checkpoint)
    with contextlib.closing(broker.Menzil(binary, settings)) as node, contextlib.ExitStack() as stack:
        node.data = shutil.copytree(prepared, node.folder / "data")
        node.start()
        stack.callback(node.kill9)
        pipe, other_end = multiprocessing.Pipe()
        client = multiprocessing.get_context("fork").Process(target=confirm_until_told, args=(node, other_end))
        client.start()
        stack.callback(client.kill)
        other_end.close()
        pipe.recv()
        operation(node)
        pipe.send(None)
        wait = pipe.recv()
        with contextlib.closing(management.Api(node.host, node.ports["metrics"]).connect()) as connection:
            connection.request("GET", "/metrics")
            page = connection.getresponse().read().decode()
        hold = re.search(r"lock_hold_max_seconds\{.*\} (\S+)", page)
        return f"{float(hold[1]) * 1000:.1f} ms" if hold else "", f"{wait * 1000:.1f} ms"


def main() -> None:
    parser = argument_parser(__doc__, write=False)
    parser.add_argument("--bindings", type=int, default=100_000, help="the number of bindings (default: 100000)")
    parser.add_argument("--only", type=re.compile, default="", help="run the rows whose 'OPERATION SHAPE' matches")
    parser.add_argument("--prepared", type=Path, help="keep the prepared data directories here, and reuse them")
    arguments = parser.parse_args()
    print("| Operation | Shape | Hold | Wait |\n|---|---|--:|--:|")
    with tempfile.TemporaryDirectory() as temporary:
        for name, shape, operation in ROWS:
            if not arguments.only.search(f"{name} {shape}"):
                continue
            data = (arguments.prepared or Path(temporary)) / f"{shape.replace('/', '-')}-{arguments.bindings}"
            if not data.exists():
                prepare(arguments.binary, declarations(shape, arguments.bindings), data)
            hold, wait = measure(arguments.binary, data, operation)
            print(f"| {name} | {shape} | {hold} | {wait} |", flush=True)
