"""Measures series on both sinks: queries on a fleet's readings, the ingest rate with and without series, and the
broker's memory. It prints a table.
"""

import contextlib
import os
import statistics
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import broker
import install
import rawmqtt
from postgres import Postgres

from . import argument_parser, page
from .documents import BACKLOG_MAX, backlog, peak_mib

DEVICES, PERIOD_SECONDS, DAY_SECONDS = 1000, 120, 86_400
DOCUMENT = b'{"ts":%%d,"temp":%.2f,"humidity":%d,"battery":%.3f,"pressure":%.1f,"rssi":-%d}'
RULE = {"time_field": "ts", "topic_levels": "+/{site}/{device}"}
VARIANTS = 97  # Of each device's values.
REPEATS = 21
Figures = dict[str, str]


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--sinks", nargs="+", choices=["SQLite", "PostgreSQL"], default=["SQLite", "PostgreSQL"])
    parser.add_argument("--days", type=int, default=14, help="of readings (default: %(default)s)")
    arguments = parser.parse_args()
    if arguments.write and any(vars(arguments)[name] != parser.get_default(name) for name in ("sinks", "days")):
        parser.error("--write needs a full run: no --sinks or --days")
    columns = [measure(arguments.binary, sink, arguments.days) for sink in arguments.sinks]
    table = page.markdown(["Figure", *arguments.sinks],
                          [[figure, *(column[figure] for column in columns)] for figure in columns[0]])
    print(table)
    if arguments.write:
        server = subprocess.check_output([install.postgresql() / "postgres", "--version"], text=True).split()[2]
        page.publish("series", f"with PostgreSQL {server}", table)


def measure(binary: Path, sink: str, days: int) -> Figures:
    start = (int(time.time()) // DAY_SECONDS - days) * DAY_SECONDS
    with started(binary, sink) as node:
        for name in "plain", "fleet", "often":
            rule = RULE | {"collection": name, "topic": f"{name}/#", "series": name != "plain"}
            node.api().put(f"ingest-rules/%2F/{name}", rule)
        pairs: list[tuple[float, float]] = []
        first_day: dict[str, float] = {}
        for day in range(days):
            times = range(start + day * DAY_SECONDS, start + (day + 1) * DAY_SECONDS, PERIOD_SECONDS)
            rate = ingest(node, "fleet", times)
            if day % 5 == 3 or day == days - 1 and not pairs:
                pairs.append((rate, ingest(node, "plain", times)))
            print(f"{sink}: day {day + 1}, {rate:,.0f}/s", file=sys.stderr)
            first_day = first_day or queries(node, "fleet", 1)
        shares = [100 * own / plain for own, plain in pairs]
        figures = {name: f"{ms:.1f} ms" for name, ms in queries(node, "fleet", days).items()} | {
            "Readings stored per second, with series": f"{statistics.median(own for own, _ in pairs):,.0f}",
            "The same without series": f"{statistics.median(plain for _, plain in pairs):,.0f}",
            "Share: median (range)": f"{statistics.median(shares):.0f} % ({min(shares):.0f} to {max(shares):.0f})"}
        ingest(node, "often", range(start, start + DAY_SECONDS, PERIOD_SECONDS // 10))
        return figures | {
            "The three queries on one day": " / ".join(f"{ms:.1f}" for ms in first_day.values()) + " ms",
            "The same with ten times the readings":
                " / ".join(f"{ms:.1f}" for ms in queries(node, "often", 1).values()) + " ms",
            "Broker's peak memory": f"{peak_mib(node):.0f} MiB"}


@contextlib.contextmanager
def started(binary: Path, sink: str, *more_settings: str) -> Iterator[broker.Menzil]:
    with contextlib.ExitStack() as stack:
        settings = ["ingest_wait_seconds=600", *more_settings]
        if sink == "PostgreSQL":
            database = stack.enter_context(contextlib.closing(Postgres()))
            database.start()
            settings.append(f"ingest_url={database.url}")
        node = broker.Menzil(binary, settings)
        stack.callback(node.close)
        node.fresh()
        yield node


def ingest(node: broker.Menzil, name: str, times: range) -> float:
    """Readings per second, from the first publish at QoS 1 until the collection has them all."""
    client = rawmqtt.Client.connect(node.host, node.mqtt_port)
    rounds = [b"".join(publish_template(name, device, variant) for device in range(DEVICES))
              for variant in range(VARIANTS)]
    before, began = count(node, name), time.monotonic()
    for number, second in enumerate(times):
        client.sock.sendall(rounds[number % VARIANTS] % ((second,) * DEVICES))
        client.take(4 * DEVICES)
        while number % 50 == 0 and backlog(node) > BACKLOG_MAX:
            time.sleep(0.1)
    stored = count(node, name) - before
    seconds = time.monotonic() - began
    if stored != len(times) * DEVICES:
        sys.exit(f"collection {name} got {stored} documents instead of {len(times) * DEVICES}")
    client.disconnect()
    os.sync()
    return stored / seconds


def count(node: broker.Menzil, name: str) -> int:
    return next(int(one["count"]) for one in node.api().get("collections/%2F") if one["name"] == name)


def publish_template(name: str, device: int, variant: int) -> bytes:
    """A PUBLISH with `%d` in place of the time."""
    seed = (device * 31 + variant * 17) % 400
    payload = DOCUMENT % (2 + seed / 57, 30 + seed % 60, 3 + seed / 1000, 980 + seed / 9, 40 + seed % 50)
    example = payload % 10**9
    topic = rawmqtt.text(f"{name}/s{device % 20}/d{device}")
    packet: bytes = rawmqtt.packet(0x32, topic + struct.pack(">H", device + 1) + example)
    return packet.removesuffix(example).replace(b"%", b"%%") + payload


def queries(node: broker.Menzil, name: str, days: int) -> dict[str, float]:
    """The median time of each query in milliseconds, up to the last byte of its response."""
    figures = {}
    with contextlib.closing(node.api().connect()) as connection:
        for figure, query, rows in [
            ("The latest value of every device", "/latest?field=temp", DEVICES),
            ("One device by hour", "?field=temp&step=1h&topic={name}/s{n}/d{n}", 24 * days),
            ("Every device by day", "?field=temp&step=1d&by=topic", DEVICES * days),
        ]:
            times = []
            for number in range(REPEATS):
                target, began = f"/api/series/%2F/{name}" + query.format(name=name, n=number % 20), time.perf_counter()
                connection.request("GET", target, headers={"Authorization": "Basic Z3Vlc3Q6Z3Vlc3Q="})
                body = connection.getresponse().read()
                times.append(1000 * (time.perf_counter() - began))
                if body.count(b'"time"') != rows:
                    sys.exit(f"{target} returned {body[:200]!r} instead of {rows} rows")
            figures[figure] = statistics.median(times)
    return figures
