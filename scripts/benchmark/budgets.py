"""Sends a node inputs that ask for much work or memory, and measures what another client notices.

Each row has a new node whose data segment is limited to 1 GiB. It misses if the node stops, or if a confirm of the
other client takes 100 ms or more. The exit status is 1 if a row missed.
"""

import contextlib
import multiprocessing
import resource
import subprocess
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import broker
import costly_inputs as costly
import postgres
import rawamqp1
import rawmqtt
import rawresp

from . import argument_parser

MEMORY_BYTES_MAX = 1 << 30
CONFIRM_SECONDS_MAX = 0.1
SETTINGS = ["memory_high_watermark=500 MiB", "resp=127.0.0.1:0"]
# For work that goes on after the input was sent.
WATCH_SECONDS = 2


class Run:
    """One row's node. `scale` is 1 for the full inputs."""

    def __init__(self, binary: Path, scale: float, stack: contextlib.ExitStack) -> None:
        self.binary, self.scale, self.stack = binary, scale, stack
        self.node: Any = None

    def start(self, *settings: str) -> Any:
        self.node = broker.Menzil(self.binary, [*SETTINGS, *settings])
        self.stack.callback(self.node.close)
        self.stack.callback(self.node.kill9)
        self.node.fresh()
        resource.prlimit(self.node.process.pid, resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
        return self.node

    def scaled(self, count: int) -> int:
        return max(1, round(count * self.scale))

    def begin(self, api: Any, target: str, body: dict[str, Any], count: int = 1) -> list[Any]:
        return [self.stack.enter_context(contextlib.closing(costly.begin(api, target, body))) for _ in range(count)]

    def ask(self, apis: list[Any], target: str, body: dict[str, Any], count: int = 1) -> None:
        """Sends the requests of all users at once, and waits for the responses."""
        for connection in [one for api in apis for one in self.begin(api, target, body, count)]:
            connection.getresponse().read()


# A row prepares its node, yields, and then sends the input that is measured.
Row = Callable[[Run], Iterator[None]]


def shared_batch(run: Run) -> Iterator[None]:
    costly.fill_stream(run.start(), "s", [costly.large_gzip_batch()])
    conn, count = costly.amqp(run.node), run.scaled(200)
    yield
    channel = costly.start_consumers(conn, "s", count)
    for _ in range(count):
        conn.expect(channel, "basic.deliver")


def understated_batches(run: Run) -> Iterator[None]:
    count = run.scaled(200)
    costly.fill_stream(run.start(), "s", [costly.understated_zstd_batch()] * count)
    conn = costly.amqp(run.node)
    yield
    channel = costly.start_consumers(conn, "s", 1, prefetch=count)
    for _ in range(count):
        conn.expect(channel, "basic.deliver")


def statement(body: dict[str, Any]) -> Row:
    def row(run: Run) -> Iterator[None]:
        api = costly.add_user(run.start(), "nobody")
        yield
        run.ask([api], costly.SQL, body)

    return row


def regex(run: Run) -> Iterator[None]:
    costly.store(run.start(), costly.text_document(run.scaled(8_000_000)))
    yield
    run.ask([run.node.api()], f"{costly.COLLECTION}/count", costly.COSTLY_REGEX)


def abandoned_export(run: Run) -> Iterator[None]:
    costly.store(run.start(), *[costly.LONG_ARRAY] * run.scaled(5))
    api = costly.add_user(run.node, "reader", ".*")
    yield
    export, = run.begin(api, f"{costly.COLLECTION}/export", costly.COSTLY_FILTER)
    time.sleep(WATCH_SECONDS)
    export.close()
    run.node.api().delete("users/reader")
    time.sleep(WATCH_SECONDS)
    before = costly.cpu_seconds(run.node)
    time.sleep(1)
    assert costly.cpu_seconds(run.node) - before < 0.6, "the export is still running"


def patterns(run: Run) -> Iterator[None]:
    address = costly.resp_address(run.start())
    for number in range(run.scaled(100)):
        run.stack.callback(costly.subscribe_to_patterns(address, number).close)
    publisher = rawresp.Client(address)
    yield
    publisher.call("PUBLISH", "a" * 60_000, "")
    publisher.sock.sendall(b"".join(rawresp.request("PUBLISH", "a" * (50 + n % 2), "") for n in range(run.scaled(500))))
    publisher.until_pong()


def filters(run: Run) -> Iterator[None]:
    node = run.start()
    session = rawamqp1.Conn.open((node.host, node.port)).session()
    address = session.declare("s", {"x-queue-type": "stream"})
    costly.attach_filters(session, address, run.scaled(250))
    sender = session.sender(address)
    yield
    for _ in range(3):
        sender.publish(application=costly.COSTLY_PROPERTIES)
    time.sleep(WATCH_SECONDS)


def many_consumers(run: Run) -> Iterator[None]:
    costly.fill_stream(run.start(), "s", [])
    conn = costly.amqp(run.node)
    yield
    channel = costly.start_consumers(conn, "s", run.scaled(10_000))
    conn.call(channel, "basic.qos", prefetch_count=1)
    conn.close()


def unwinds(run: Run) -> Iterator[None]:
    costly.store(run.start(), costly.text_document(run.scaled(11_000_000)))
    apis = [costly.add_user(run.node, name, ".*") for name in ("one", "other")]
    yield
    run.ask(apis, f"{costly.COLLECTION}/aggregate", costly.UNWINDS, 4)


def endless_statements(run: Run) -> Iterator[None]:
    costly.store(run.start(), {})
    api = costly.add_user(run.node, "nobody")
    yield
    run.begin(api, costly.SQL, costly.ENDLESS_SQL, 4)
    time.sleep(WATCH_SECONDS)
    began = time.monotonic()
    run.node.api().post(f"{costly.COLLECTION}/count")
    assert time.monotonic() - began < 2, "another user's count waited"


def rules_and_shovels(run: Run) -> Iterator[None]:
    api = run.start().api()
    yield
    for number in range(run.scaled(1000)):
        api.put(f"ingest-rules/%2F/r{number}", {"collection": f"c{number}", "topic": f"t/{number}"})
    for number in range(run.scaled(1000)):
        api.put(f"parameters/shovel/%2F/s{number}", {"value": {
            "src-uri": "amqp://", "src-queue": f"from{number}", "dest-uri": "amqp://", "dest-queue": f"to{number}"}})


def locked_table(run: Run) -> Iterator[None]:
    server = postgres.Postgres("fsync=off")
    run.stack.callback(server.close)
    server.start()
    node = run.start(f"ingest_url={server.url}")
    node.api().put("ingest-rules/%2F/other", {"collection": "other", "topic": "other"})
    costly.store(node, {})
    node.api().post("collections/%2F/other/count")
    psql = run.stack.enter_context(subprocess.Popen([server.programs / "psql", "-XAtq", server.url], text=True,
                                                    stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    assert psql.stdin and psql.stdout
    print("BEGIN; LOCK menzil.costly; SELECT 1;", file=psql.stdin, flush=True)
    psql.stdout.readline()
    yield
    client = rawmqtt.Client.connect(node.host, node.mqtt_port)
    for topic in "costly", "other":
        client.publish_all([(topic, b"{}")])
        time.sleep(0.5)
    assert node.api().request("POST", "collections/%2F/other/count", {}).json == {"count": 1}, "the other one waited"


ROWS: dict[str, tuple[str, Row]] = {
    "N5": ("200 consumers of one 16 MB gzip batch", shared_batch),
    "N6": ("200 Zstandard batches that understate their size", understated_batches),
    "N11": ("SQL with one quadratic function call", statement(costly.QUADRATIC_SQL)),
    "N21": ("A large regex on an 8 MB document", regex),
    "N22": ("A costly export whose client leaves", abandoned_export),
    "N23": ("25,600 Redis patterns", patterns),
    "N24": ("250 links with costly filter expressions", filters),
    "N25": ("10,000 consumers of a stream", many_consumers),
    "N26": ("8 queries with 31 $unwind stages on 11 MB", unwinds),
    "N27": ("4 endless SQL statements", endless_statements),
    "N28": ("SQL that fills temporary files", statement(costly.SPILLING_SQL)),
    "N31": ("1,000 ingest rules and 1,000 shovels", rules_and_shovels),
    "N35": ("A locked PostgreSQL table", locked_table),
}


def confirm_until_told(node: Any, pipe: Connection) -> None:
    """The other client. It is a process, so that this script's own work does not count as waiting."""
    conn = costly.amqp(node)
    channel = conn.channel()
    conn.call(channel, "queue.declare", queue="bystander", durable=True)
    conn.call(channel, "confirm.select")
    pipe.send(None)
    longest = 0.0
    while True:
        began = time.monotonic()
        conn.publish(channel, "", "bystander", b"x", {"delivery_mode": 2})
        conn.expect(channel, "basic.ack", timeout=10)
        longest = max(longest, time.monotonic() - began)
        if pipe.poll(0.002):
            return pipe.send(longest)


def measure(row: Row, binary: Path, scale: float) -> tuple[str, str, str]:
    """The peak memory, the longest confirm, and why the row missed."""
    with contextlib.ExitStack() as stack:
        run = Run(binary, scale, stack)
        steps = row(run)
        next(steps)
        pipe, other_end = multiprocessing.Pipe()
        client = multiprocessing.get_context("fork").Process(target=confirm_until_told, args=(run.node, other_end))
        client.start()
        stack.callback(client.kill)
        other_end.close()
        pipe.recv()
        miss, longest = "", float("inf")
        try:
            next(steps, None)
        except Exception as error:
            miss = repr(error)
        with contextlib.suppress(EOFError, OSError):
            pipe.send(None)
            longest = pipe.recv()
        if not run.node.alive():
            return "", "", "the node stopped"
        if longest >= CONFIRM_SECONDS_MAX:
            miss = miss or "a confirm was too slow"
        return f"{costly.peak_bytes(run.node) >> 20} MiB", f"{longest * 1000:.0f} ms", miss


def report(description: str, rows: dict[str, tuple[str, Row]]) -> int:
    """Measures the rows that the command line selects, prints their table, and returns the exit status."""
    parser = argument_parser(description, write=False)
    parser.add_argument("--only", nargs="+", choices=rows, default=list(rows), help="the rows to run")
    parser.add_argument("--scale", type=float, default=1, help="shrink the inputs by this factor, to try the script")
    arguments = parser.parse_args()
    has_missed = False
    print("| Row | Input | Peak memory | Longest confirm | Result |\n|---|---|---|---|---|")
    for name in arguments.only:
        title, row = rows[name]
        if row is locked_table and not any(Path("/usr/lib/postgresql").glob("*/bin/initdb")):
            print(f"| {name} | {title} | | | not run: PostgreSQL is not installed |")
            continue
        memory, confirm, miss = measure(row, arguments.binary, arguments.scale)
        print(f"| {name} | {title} | {memory} | {confirm} | {f'missed: {miss}' if miss else 'met'} |", flush=True)
        has_missed |= bool(miss)
    return int(has_missed)


def main() -> int:
    return report(__doc__, ROWS)
