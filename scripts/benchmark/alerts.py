"""Measures alerts on readings on both sinks: their share of the ingest rate, the delay until `alert_url` gets one,
and the requests when all devices fall silent together. It prints a table.
"""

import contextlib
import http.server
import json
import os
import statistics
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

import broker
import rawmqtt

from . import argument_parser, page
from .documents import BACKLOG_MAX, backlog
from .series import RULE, Figures, count, publish_template, started

WARM = {"name": "warm", "field": "temp", "above": 20, "for_seconds": 300}
DEAD = {"name": "dead", "silent_seconds": 600}
PERIOD_SECONDS = 60
SILENT_SECONDS = 5
# A receiver's requests are paced, so each probe waits this long for its turn.
PROBE_SECONDS = 11
WAIT_SECONDS = 600


class Receiver(http.server.HTTPServer):
    """Records when each request arrived, and when each alert on readings first did."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.requests: list[float] = []
        self.alerts: dict[str, float] = {}
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Handler(http.server.BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.requests.append(time.monotonic())
        for alert in body["alerts"]:
            if alert["kind"] == "reading":
                self.server.alerts.setdefault(f"{alert['name']} {alert['topic']}", time.monotonic())
        self.send_response_only(204)
        self.end_headers()


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--sinks", nargs="+", choices=["SQLite", "PostgreSQL"], default=["SQLite", "PostgreSQL"])
    parser.add_argument("--devices", type=int, default=10_000, help="(default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=30, help="of readings in each run (default: %(default)s)")
    parser.add_argument("--runs", type=int, default=6, help="of each measurement (default: %(default)s)")
    arguments = parser.parse_args()
    if arguments.write:
        parser.error("this table has no page to write")
    columns = [measure(arguments.binary, sink, arguments.devices, arguments.rounds, arguments.runs)
               for sink in arguments.sinks]
    print(page.markdown(["Figure", *arguments.sinks],
                        [[figure, *(column[figure] for column in columns)] for figure in columns[0]]))


def measure(binary: Path, sink: str, devices: int, rounds: int, runs: int) -> Figures:
    with contextlib.ExitStack() as stack:
        receiver = stack.enter_context(Receiver())
        stack.callback(receiver.shutdown)
        node = stack.enter_context(started(binary, sink, f"alert_url=http://127.0.0.1:{receiver.server_port}/"))
        plain, fleet = Fleet(node, "plain", devices), Fleet(node, "fleet", devices)
        plain.set_alerts()
        fleet.set_alerts(WARM, DEAD)
        length = rounds * PERIOD_SECONDS
        first = int(time.time()) - (runs + 1) * length
        rates: dict[Fleet, list[float]] = {plain: [], fleet: []}
        for run in range(runs):
            for one in (plain, fleet) if run % 2 else (fleet, plain):
                rates[one].append(one.ingest(range(first + run * length, first + (run + 1) * length, PERIOD_SECONDS)))
                print(f"{sink}: run {run + 1}, {one.name}, {rates[one][-1]:,.0f}/s", file=sys.stderr)
        shares = [100 * own / other for own, other in zip(rates[fleet], rates[plain], strict=True)]
        delays = [delay(fleet, receiver, f"fleet/probe/{run}") for run in range(runs)]
        return {
            "Documents stored per second, with alerts": f"{statistics.median(rates[fleet]):,.0f}",
            "The same without alerts": f"{statistics.median(rates[plain]):,.0f}",
            "Share: median (range)": f"{statistics.median(shares):.0f} % ({min(shares):.0f} to {max(shares):.0f})",
            "From a warm reading to its request: median (longest)":
                f"{statistics.median(delays):.2f} s ({max(delays):.2f})",
        } | storm(plain, receiver)


class Fleet:
    """Healthy devices with five fields each, and their collection."""

    def __init__(self, node: broker.Menzil, name: str, devices: int) -> None:
        self.node, self.name, self.devices = node, name, devices
        self.client = rawmqtt.Client.connect(node.host, node.mqtt_port)
        self.template = b"".join(publish_template(name, device, 0) for device in range(devices))

    def set_alerts(self, *alerts: object) -> None:
        rule = RULE | {"collection": self.name, "topic": f"{self.name}/#", "series": True, "alerts": alerts}
        self.node.api().put(f"ingest-rules/%2F/{self.name}", rule)

    def report(self, second: int) -> None:
        self.client.sock.sendall(self.template % ((second,) * self.devices))
        self.client.take(4 * self.devices)

    def wait_until_counted(self) -> None:
        self.node.api().get(f"series/%2F/{self.name}/latest", field="temp", topic="none")

    def ingest(self, times: range) -> float:
        """Documents per second, from the first publish until the series have them all."""
        before, began = count(self.node, self.name), time.monotonic()
        for second in times:
            self.report(second)
            while backlog(self.node) > BACKLOG_MAX:
                time.sleep(0.1)
        self.wait_until_counted()
        seconds = time.monotonic() - began
        os.sync()
        return (count(self.node, self.name) - before) / seconds


def delay(fleet: Fleet, receiver: Receiver, topic: str) -> float:
    """The time until the alert on a reading that directly follows one of every device."""
    time.sleep(PROBE_SECONDS)
    now = int(time.time())
    fleet.report(now)
    began = time.monotonic()
    fleet.client.publish_all([(topic, b'{"ts":%d,"temp":25}' % second) for second in (now - 300, now)])
    wait(lambda: f"warm {topic}" in receiver.alerts)
    return receiver.alerts[f"warm {topic}"] - began


def storm(fleet: Fleet, receiver: Receiver) -> Figures:
    time.sleep(PROBE_SECONDS)
    receiver.alerts.clear()
    receiver.requests.clear()
    due = time.monotonic() + SILENT_SECONDS
    fleet.report(int(time.time()))
    fleet.wait_until_counted()
    fleet.set_alerts(DEAD | {"silent_seconds": SILENT_SECONDS})
    wait(lambda: len(receiver.alerts) >= fleet.devices)
    times, requests = receiver.alerts.values(), receiver.requests
    return {
        "All fall silent: first (last) alert": f"{min(times) - due:.2f} s ({max(times) - due:.0f})",
        "Most requests in a minute": str(max(sum(0 <= other - one < 60 for other in requests) for one in requests)),
    }


def wait(is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not is_done():
        if time.monotonic() > deadline:
            sys.exit(f"an alert did not arrive within {WAIT_SECONDS} seconds")
        time.sleep(0.05)
