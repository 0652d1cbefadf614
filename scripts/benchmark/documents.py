"""Measures collections on both sinks: the ingest rate beside a bare insert loop, an indexed lookup, a full export,
and the broker's memory. It prints a table. `make bench-documents` builds it and runs it with --write.
"""

import contextlib
import json
import os
import random
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import broker
import install
import rawmqtt
from postgres import Postgres

from . import TARGET, argument_parser, page

FIRST_SERIAL = 100_000_000  # All serial numbers have the same length.
DOCUMENT = (b'{"serial":%d,"device":"probe-17","temperature":4.25,"humidity":61,"battery":3.61,"door":"closed",'
            b'"position":{"lat":41.0151,"lon":28.9795},"note":"%b"}')
PADDING = 200 - len(DOCUMENT % (FIRST_SERIAL, b""))
WINDOW = 500
BACKLOG_MAX = 300_000  # The publisher is faster than either sink, and pauses here instead of being refused.
LOOKUPS = 1000
COLLECTION = "collections/%2F/readings"


def main() -> None:
    parser = argument_parser(__doc__, build="")
    parser.add_argument("--build", choices=["quick", "release", "lto"], default="quick", help="the cargo profile")
    parser.add_argument("--sinks", nargs="+", choices=["SQLite", "PostgreSQL"], default=["SQLite", "PostgreSQL"])
    parser.add_argument("--documents", type=int, default=10_000_000, help="in the collection at the end")
    parser.add_argument("--rounds", type=int, default=5, help="of a tenth of the documents each, for the rates")
    arguments = parser.parse_args()
    if arguments.write and any(vars(arguments)[name] != parser.get_default(name)
                               for name in ("sinks", "documents", "rounds")):
        parser.error("--write needs a full run: no --sinks, --documents or --rounds")
    build = TARGET / arguments.build
    columns = [measure(build, sink, arguments.documents, arguments.rounds) for sink in arguments.sinks]
    table = page.markdown(["Figure", *arguments.sinks],
                          [[figure, *(column[figure] for column in columns)] for figure in columns[0]])
    print(table)
    if arguments.write:
        server = subprocess.check_output([install.postgresql() / "postgres", "--version"], text=True).split()[2]
        page.publish("collections", f"with the `{arguments.build}` build and PostgreSQL {server}", table)


def measure(build: Path, sink: str, documents: int, rounds: int) -> dict[str, str]:
    with started(build, sink) as (node, url):
        step, rates = documents // 10, []
        for number in range(rounds):
            bare = bare_rate(build, url, step)
            rates.append((ingest(node, range(number * step, (number + 1) * step)), bare))
            print(f"{sink}: broker {rates[-1][0]:,.0f}/s, bare {bare:,.0f}/s", file=sys.stderr)
        ingest(node, range(rounds * step, documents))
        ingest_peak = peak_mib(node)
        began = time.monotonic()
        if (answer := node.api().request("PUT", f"{COLLECTION}/indexes/serial")).status != 201:
            sys.exit(f"no index: {answer}")
        index_seconds = time.monotonic() - began
        lookups = statistics.quantiles(lookup_seconds(node, documents), n=100)
        export_seconds = export(node, documents)
        shares = [100 * own / bare for own, bare in rates]
        return {
            "Documents stored per second": f"{statistics.median(own for own, _ in rates):,.0f}",
            "Rows per second of the bare loop": f"{statistics.median(bare for _, bare in rates):,.0f}",
            "Share of the bare loop: median (range)":
                f"{statistics.median(shares):.0f} % ({min(shares):.0f} to {max(shares):.0f})",
            f"Creating an index on {documents:,} documents": f"{index_seconds:.0f} s",
            "Indexed lookup over HTTP, p50 / p99": f"{1000 * lookups[49]:.2f} / {1000 * lookups[98]:.2f} ms",
            "Exporting all of them": f"{export_seconds:.0f} s",
            "Broker's peak memory after ingesting": f"{ingest_peak:.0f} MiB",
            "The same after the index, the lookups and the export": f"{peak_mib(node):.0f} MiB",
        }


@contextlib.contextmanager
def started(build: Path, sink: str) -> Iterator[tuple[broker.Menzil, str]]:
    with contextlib.ExitStack() as stack:
        url = ""
        if sink == "PostgreSQL":
            database = stack.enter_context(contextlib.closing(Postgres()))
            database.start()
            url = database.url
        settings = ["ingest=bench/#:readings", "ingest_wait_seconds=600", f"ingest_url={url}"]
        node = broker.Menzil(build / "menzil", settings)
        stack.callback(node.close)
        node.fresh()
        yield node, url


def bare_rate(build: Path, url: str, count: int) -> float:
    with tempfile.TemporaryDirectory() as folder:
        command = [str(build / "examples" / "bare_insert"), url or f"{folder}/bare.db", str(count), str(PADDING)]
        seconds = float(subprocess.check_output(command))
    os.sync()
    return count / seconds


def ingest(node: broker.Menzil, numbers: range) -> float:
    """Documents per second, from the first publish at QoS 1 until a query counts them all."""
    client = rawmqtt.Client.connect(node.host, node.mqtt_port)
    payload = DOCUMENT.replace(b"%b", b"x" * PADDING)
    window = b"".join(publish_template(packet_id, payload) for packet_id in range(1, WINDOW + 1))
    began = time.monotonic()
    for first in numbers[::WINDOW]:
        client.sock.sendall(window % tuple(range(FIRST_SERIAL + first, FIRST_SERIAL + first + WINDOW)))
        client.take(4 * WINDOW)
        while first % (100 * WINDOW) == 0 and backlog(node) > BACKLOG_MAX:
            time.sleep(0.1)
    count = node.api().post(f"{COLLECTION}/count")["count"]
    seconds = time.monotonic() - began
    if count != numbers.stop:
        sys.exit(f"the collection has {count} documents instead of {numbers.stop}")
    client.disconnect()
    os.sync()
    return len(numbers) / seconds


def publish_template(packet_id: int, payload: bytes) -> bytes:
    """A PUBLISH with `%d` in place of the serial number."""
    example = payload % FIRST_SERIAL
    packet: bytes = rawmqtt.packet(0x32, rawmqtt.text("bench/probe") + struct.pack(">H", packet_id) + example)
    return packet.removesuffix(example).replace(b"%", b"%%") + payload


def backlog(node: broker.Menzil) -> int:
    metrics = node.api().request("GET", "/metrics").body
    return int(metrics.split(b"\nmenzil_ingest_backlog_messages ")[1].split()[0])


def lookup_seconds(node: broker.Menzil, documents: int) -> Iterator[float]:
    headers = {"Authorization": "Basic Z3Vlc3Q6Z3Vlc3Q="}
    with contextlib.closing(node.api().connect()) as connection:
        for number in random.Random(1).sample(range(documents), LOOKUPS):
            query = json.dumps({"filter": {"serial": FIRST_SERIAL + number}}).encode()
            began = time.perf_counter()
            connection.request("POST", f"/api/{COLLECTION}/find", query, headers)
            body = connection.getresponse().read()
            yield time.perf_counter() - began
            if [found["serial"] for found in json.loads(body)] != [FIRST_SERIAL + number]:
                sys.exit(f"a lookup returned {body!r}")


def export(node: broker.Menzil, documents: int) -> float:
    began = time.monotonic()
    command = [str(node.binary), "documents", "export", "readings", "--data-dir", str(node.data)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        lines = int(subprocess.check_output(["wc", "-l"], stdin=process.stdout))
    if process.returncode or lines != documents:
        sys.exit(f"the export has {lines} lines instead of {documents}")
    return time.monotonic() - began


def peak_mib(node: broker.Menzil) -> float:
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    return int(status.split("VmHWM:")[1].split()[0]) / 1024
