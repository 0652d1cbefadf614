"""The generated parts of the benchmark pages and README.md, between `<!-- name -->` and `<!-- /name -->`."""

import contextlib
import datetime
import os
import platform
import re
import statistics
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from . import ROOT
from .cases import BEFORE, BROKERS, CLASSIC, LIBRARIES, MENZIL, MOSQUITTO, QUORUM

PAGES = ("docs/benchmarks.md", "docs/internals/benchmarks.md", "README.md")

# By case key and broker, one result per round.
Results = dict[str, dict[str, list[dict[str, Any]]]]


@dataclass(frozen=True)
class Figure:
    name: str
    of: Callable[[dict[str, Any]], float]
    higher_is_better: bool = False

    def values(self, rounds: list[dict[str, Any]]) -> list[float]:
        """Leaves out rounds without the figure, such as the CPU time of a broker whose process is unknown."""
        values = []
        for result in rounds:
            with contextlib.suppress(KeyError, TypeError):
                values.append(self.of(result))
        return values

    def medians(self, results: Results, case: str) -> dict[str, float]:
        return {broker: statistics.median(values) for broker, rounds in results.get(case, {}).items()
                if (values := self.values(rounds))}


def field(name: str, key: str, unit: float = 1) -> Figure:
    return Figure(name, lambda result: result[key] / unit, higher_is_better=key.endswith("per_second"))


RATE, CPU = field("rate", "per_second"), field("CPU s/M", "broker_cpu_seconds_per_million")
P50, P99, MAX = (field(f"{name} µs", f"latency_{name}_ns", 1e3) for name in ("p50", "p99", "max"))
EACH = field("KiB each", "broker_growth_bytes_per_each", 1024)
EMPTY = field("MiB at startup", "broker_resident_bytes_before", 2**20)
GROWTH = Figure("MiB of growth",
                lambda result: (result["broker_resident_bytes"] - result["broker_resident_bytes_before"]) / 2**20)
READY = field("s until ready", "ready_seconds")
WRITTEN = field("bytes written per byte", "disk_written_bytes_per_published_byte")
FLOW, LATENCY = (RATE, CPU), (P50, P99)


def second(figure: Figure, name: str = "") -> Figure:
    """The same figure in the generator's second row."""
    return Figure(name or figure.name, lambda result: figure.of(result["next"]), figure.higher_is_better)


BULK_RATE, DRAIN_RATE = second(RATE, "bulk rate"), second(RATE)

# What each client library measures.
DELIVERIES, CONFIRMS = field("deliveries/s", "end_to_end_per_second"), field("confirms/s", "durable_1_per_second")
CONFIRM_P50 = field("confirm p50 µs", "confirm_p50_us")
MEASURES = [
    ("Transient, deliveries/s", DELIVERIES),
    ("Transient, pipelined confirms/s", field("transient confirms/s", "pipelined_confirms_per_second")),
    ("Persistent, pipelined confirms/s", CONFIRMS),
    ("Persistent, pipelined confirms/s on 8 connections", field("confirms/s on 8 connections", "durable_8_per_second")),
    ("One transient delivery, p50 µs", field("delivery p50 µs", "end_to_end_p50_us")),
    ("One persistent confirm, p50 µs", CONFIRM_P50),
]

Row = tuple[str, str, tuple[Figure, ...]]  # title, case key, figures

# By marker: the heading of the first column, and the rows. A title also stands alone, in the list of peers' wins.
TABLES: dict[str, tuple[str, list[Row]]] = {
    "real": ("Messages per second / CPU seconds per million", [
        ("Real messages, real queue", "real", FLOW),
        ("Real messages, plain queue", "real-messages", FLOW),
        ("Identical messages, real queue", "real-queue", FLOW),
        ("Identical messages, plain queue", "confirm-consumer", FLOW),
        ("Real messages and queues in four virtual hosts at once", "vhosts", FLOW),
    ]),
    "neighbours": ("Quiet p50 / p99 in µs / bulk messages per second", [
        ("Beside a bulk publisher of 100 bytes", "beside-small", (*LATENCY, BULK_RATE)),
        ("Beside a bulk publisher of 16 KiB", "beside-bulk", (*LATENCY, BULK_RATE)),
    ]),
    "deletion": ("p99 / longest confirm in µs", [
        (f"While a {kind} exchange is deleted", f"delete-{kind}", (P99, MAX)) for kind in ("topic", "direct", "headers")
    ]),
    "amqp-throughput": ("Messages per second / CPU seconds per million", [
        ("Transient, automatic acknowledgement", "transient", FLOW),
        ("Transient, 1 KiB bodies", "transient-1k", FLOW),
        ("Transient, 1 KiB bodies, TLS", "tls", FLOW),
        ("Transient, each acknowledged, prefetch 200", "manual-ack", FLOW),
        ("Persistent, up to 1,000 unconfirmed, no consumer", "confirm", FLOW),
        ("Persistent, 16 KiB, up to 1,000 unconfirmed, no consumer", "confirm-16k", FLOW),
        ("Persistent, 16 KiB, with a consumer that acknowledges each", "confirm-16k-consumer", FLOW),
        ("Persistent, 1 KiB, 50 publishers and queues, one confirm at a time", "fifty", FLOW),
        ("50 such publishers, with 50 consumers that acknowledge each", "fifty-consumers", FLOW),
        ("Persistent, 1,000/s, no confirms (CPU only)", "trickle", (CPU,)),
        ("Draining 1,000,000 messages (RabbitMQ: 100,000), each acknowledged", "drain", (DRAIN_RATE, second(CPU))),
    ]),
    "amqp-latency": ("p50 / p99 in µs", [
        ("Publish to confirm, persistent, one at a time", "confirm-one", LATENCY),
        ("Publish to confirm, persistent, up to 1,000 unconfirmed", "confirm", LATENCY),
        ("Publish to confirm, 16 KiB, up to 1,000 unconfirmed", "confirm-16k", LATENCY),
        ("Publish to confirm, 16 KiB, with a consumer", "confirm-16k-consumer", LATENCY),
        ("Publish to confirm, persistent, to 6 queues, 1,000/s, pinned", "confirm-latency-pinned", LATENCY),
        ("Publish to delivery, transient, 1,000/s", "latency", LATENCY),
        ("Publish to delivery, transient, 1,000/s, pinned", "latency-pinned", LATENCY),
    ]),
    "routing": ("Published messages per second / CPU seconds per million", [
        ("Fanout to 10 queues with one consumer each", "fanout", FLOW),
        ("Topic, 10,000 mixed bindings, one matches", "topic", FLOW),
        ("Headers, 1,000 mixed bindings, one matches", "headers", FLOW),
    ]),
    "amqp-resources": ("Lower is better", [
        ("Memory after startup, MiB", "backlog", (EMPTY,)),
        ("Memory for 1,000,000 queued persistent messages (RabbitMQ: 200,000), MiB", "backlog", (GROWTH,)),
        ("Restart after SIGKILL with those messages, s", "backlog", (READY,)),
        ("Memory per idle connection, of 10,000 (RabbitMQ: 1,000), KiB", "idle-connections", (EACH,)),
        ("Memory per idle durable queue, of 100,000 (RabbitMQ: 2,000), KiB", "idle-queues", (EACH,)),
        ("Disk bytes written per body byte, 2 KiB to 1 queue", "written-1", (WRITTEN,)),
        ("Disk bytes written per body byte, 2 KiB to 6 queues", "written-6", (WRITTEN,)),
    ]),
    **{key: (heading, [(title, key, (figure,)) for title, figure in MEASURES]) for library in LIBRARIES
       for key, heading in ((library, f"With {library}"), (f"{library}-pinned", f"With {library}, pinned"))},
    "mqtt-throughput": ("Deliveries per second / CPU seconds per million", [
        ("QoS 0", "mqtt-qos0", FLOW),
        ("QoS 1, up to 100 in flight", "mqtt-qos1", FLOW),
        ("QoS 1, 1 KiB payloads", "mqtt-1k", FLOW),
        ("QoS 1, 1 KiB payloads, TLS", "mqtt-tls", FLOW),
        ("QoS 2, up to 20 in flight", "mqtt-qos2", FLOW),
        ("QoS 0 to 100 subscribers", "mqtt-fanout", FLOW),
        ("QoS 1 to 100 subscribers, up to 20 in flight", "mqtt-fanout1", FLOW),
        ("QoS 1 publishes into an offline session, up to 100 in flight", "mqtt-offline", FLOW),
    ]),
    "mqtt-latency": ("p50 / p99 in µs", [
        ("Publish to delivery, QoS 1, 1,000/s", "mqtt-latency", LATENCY),
        ("Publish to PUBACK, one at a time, no subscriber", "mqtt-puback", LATENCY),
        ("Publish to PUBACK, one at a time, into an offline session", "mqtt-puback", (second(P50), second(P99))),
        ("Connect to CONNACK, 5,000 persistent sessions return in 10 s", "mqtt-storm", LATENCY),
    ]),
    "mqtt-memory": ("KiB each", [
        ("10,000 idle connections", "mqtt-connections", (EACH,)),
        ("10,000 idle connections with a QoS 1 subscription", "mqtt-subscribers", (EACH,)),
        ("100,000 offline sessions with a subscription", "mqtt-sessions", (EACH,)),
    ]),
    "streams": ("Messages per second", [
        ("Publish, 100 messages per frame / CPU seconds per million", "stream-publish", FLOW),
        ("First replay of 2 million messages, just after they were published", "stream-publish", (second(RATE),)),
        ("Replay of 5 million messages from disk", "stream-disk", (RATE,)),
        ("Repeated replay of 5 million messages", "stream-again", (RATE,)),
        ("Ten readers of 500,000 messages that were just published, together", "stream-readers", (RATE,)),
        ("Replay of a stream written one confirm at a time", "stream-slow", (RATE,)),
        *((f"One of 101 streams, {batch} per frame, from disk / bytes read per body byte", f"stream-mixed-{batch}",
           (RATE, field("bytes read per byte", "read_per_body_byte"))) for batch in (100, 10, 1)),
    ]),
    "streams-retained": ("SIGKILL until ready, s / seek by offset, ms / by time, ms / peak MiB through a replay", [
        (f"{millions} million messages retained", f"stream-retained-{millions}",
         (READY, field("ms to an offset", "seek_offset_ms"), field("ms to a time", "seek_time_ms"),
          field("peak MiB", "peak_kib", 1024))) for millions in (5, 50)
    ]),
    "cluster": ("Three nodes", [
        *((title.format(place), key + suffix, figures) for title, key, figures in (
            ("Confirms/s, up to 1,000 unconfirmed, {}", "cluster-confirm", (RATE,)),
            ("Confirms/s with a fan-out to 6 queues, {}", "cluster-confirm-6", (RATE,)),
            ("One confirm at a time, {}, p50 / p99 in µs", "cluster-one", LATENCY),
            ("One confirm at a time to 6 queues, {}, p50 / p99 in µs", "cluster-one-6", LATENCY),
        ) for place, suffix in (("on the leader", ""), ("on a follower", "-follower"))),
        ("SIGKILL of the leader to the next confirm on a follower, s", "cluster-kill",
         (field("s", "failover_seconds"),)),
    ]),
}
# The tables of docs/benchmarks.md.
MAIN_TABLES = {name: table for name, table in TABLES.items() if not name.endswith("-pinned")}

SUBJECTS = {"mqtt": "MQTT", "streams": "Streams", "cluster": "Cluster"}  # by the first word of a marker

# Title, unit, case key, figure, and the peer to compare with.
HEADLINES = [
    ("menzil bench: real messages in a real queue", "messages/s", "real", RATE, QUORUM),
    ("menzil bench: the broker's CPU time for those", "seconds per million", "real", CPU, QUORUM),
    ("menzil bench: one confirm beside 16 KiB bulk", "µs, median", "beside-bulk", P50, QUORUM),
    ("amqplib (Node.js): persistent, pipelined confirms", "messages/s", "amqplib", CONFIRMS, QUORUM),
    ("pika (Python): one persistent confirm", "µs, median", "pika", CONFIRM_P50, QUORUM),
    ("pika (Python): transient deliveries", "messages/s", "pika", DELIVERIES, CLASSIC),
    ("menzil bench: MQTT QoS 1, 100 in flight", "messages/s", "mqtt-qos1", RATE, MOSQUITTO),
    ("menzil bench: 10,000 idle MQTT connections", "KiB each", "mqtt-connections", EACH, MOSQUITTO),
]


def number(value: float | None) -> str:
    """Three significant digits."""
    if value is None:
        return "–"
    rounded = float(f"{value:.3g}")
    decimals = 0 if abs(rounded) >= 100 else 1 if abs(rounded) >= 10 else 2 if abs(rounded) >= 1 else 3
    return f"{rounded:,.{decimals}f}"


def cell(results: Results, row: Row, broker: str) -> str:
    _, case, figures = row
    rounds = results[case].get(broker)
    if not rounds:
        return "–"
    parts = []
    for figure in figures:
        medians = figure.medians(results, case)
        medians.pop(BEFORE, None)
        best = (max if figure.higher_is_better else min)(medians.values(), default=None)
        text = number(medians.get(broker))
        parts.append(f"**{text}**" if broker in medians and text == number(best) else text)
    limited = RATE in figures and any(result.get("void") for result in rounds)
    lost = sum(result.get("lost") or 0 for result in rounds)
    return " / ".join(parts) + " ¹" * (len(rounds) == 1) + " †" * limited + f" ({lost:,} lost)" * bool(lost)


def markdown(heading: list[str], lines: list[list[str]]) -> str:
    rule = ["---"] + ["--:"] * (len(heading) - 1)
    return "\n".join(f"| {' | '.join(line)} |" for line in [heading, rule, *lines])


def table(results: Results, heading: str, rows: list[Row]) -> str:
    rows = [row for row in rows if results.get(row[1], {}).keys() - {BEFORE}]
    present = {broker for _, case, _ in rows for broker in results[case]} - {BEFORE}
    brokers = [broker for broker in BROKERS if broker in present] + sorted(present - set(BROKERS))
    lines = [[row[0], *(cell(results, row, broker) for broker in brokers)] for row in rows]
    return markdown([heading, *brokers], lines) if rows else "Not measured."


def wins(results: Results) -> str:
    """Every figure of the main page in which a peer is better, with the best peer."""
    lines = []
    for name, (_, rows) in MAIN_TABLES.items():
        subject = name.partition("-")[0]
        subject = SUBJECTS.get(subject, subject if subject in LIBRARIES else "AMQP")
        for title, case, figures in rows:
            ours, theirs, names = [], [], []
            for figure in figures:
                medians = figure.medians(results, case)
                medians.pop(BEFORE, None)
                if MENZIL not in medians:
                    continue
                best = (max if figure.higher_is_better else min)(medians, key=medians.__getitem__)
                if number(medians[best]) != number(medians[MENZIL]):
                    names.append(figure.name)
                    ours.append(number(medians[MENZIL]))
                    theirs.append(f"{number(medians[best])} ({best})")
            if names:
                which = f": {' / '.join(names)}" if len(figures) > 1 or subject == "MQTT" else ""
                lines.append([f"{subject}: {title}{which}", " / ".join(ours), " / ".join(theirs)])
    return markdown(["Figure", MENZIL, "Best peer"], lines) if lines else "In none of the figures that were measured."


def headlines(results: Results) -> list[tuple[str, str, bool, dict[str, float]]]:
    """Title, unit, whether higher is better, and the values of Menzil and its peer."""
    found = []
    for title, unit, case, figure, peer in HEADLINES:
        medians = figure.medians(results, case)
        if MENZIL in medians and peer in medians:
            found.append((title, unit, figure.higher_is_better, {MENZIL: medians[MENZIL], peer: medians[peer]}))
    return found


def headline_table(results: Results) -> str:
    lines = []
    for title, unit, higher_is_better, values in headlines(results):
        best = (max if higher_is_better else min)(values.values())
        ours, theirs = (f"**{number(value)}**" if value == best else number(value) for value in values.values())
        lines.append([f"{title} ({unit})", ours, f"{theirs} ({list(values)[1]})"])
    return markdown(["Client and load", MENZIL, "Peer"], lines) if lines else "Not measured."


def commit(revision: str = "HEAD") -> str:
    return subprocess.check_output(["git", "-C", ROOT, "rev-parse", "--short", revision], text=True).strip()


def machine() -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    return (f"{os.cpu_count()} cores ({model[1] if model else platform.machine()}), {memory:.0f} GiB, "
            f"Linux {platform.release().partition('-')[0]}")


def description(run: dict[str, Any]) -> str:
    measured = [(broker, len(rounds)) for brokers in run["results"].values() for broker, rounds in brokers.items()]
    peers = [peer for peer in run["peers"] if any(broker.split()[0] == peer.split()[0] for broker, _ in measured)]
    counts = [count for _, count in measured if count > 1]
    rounds = " to ".join(map(str, sorted({min(counts), max(counts)}))) if counts else ""
    text = (f"Measured on {run['date']} at commit {run['commit']}, with {' and '.join(peers) or 'no peers'}. "
            + (f"Figures are medians of {rounds} rounds, except that " if rounds else "The sign ")
            + f"¹ marks a single round. A timed round lasts {run['seconds']:g} or {2 * run['seconds']:g} s. "
            f"The machine: {run['machine']}.")
    if "disk" in run:
        text += (f" Its disk completed {number(run['disk']['per_second'])} syncs of 4 KiB per second. A bare loopback "
                 f"echo took {number(P50.of(run['loopback']))} µs (p50) and "
                 f"{number(P99.of(run['loopback']))} µs (p99).")
    return text


def blocks(run: dict[str, Any]) -> dict[str, str]:
    tables = {name: table(run["results"], *spec) for name, spec in TABLES.items()}
    return tables | {"run": description(run), "headline": headline_table(run["results"]), "wins": wins(run["results"])}


def rewrite(text: str, blocks: dict[str, str]) -> str:
    """Replaces each of the blocks that the text has."""
    return re.sub(rf"(?ms)^(<!-- ({'|'.join(blocks)}) -->)$.*?^(<!-- /\2 -->)$",
                  lambda match: f"{match[1]}\n\n{blocks[match[2]]}\n\n{match[3]}", text)


def write(blocks: dict[str, str], root: Path) -> None:
    """Writes the pages, with these blocks replaced, under `root`."""
    for name in PAGES:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(rewrite((ROOT / name).read_text(), blocks))


def publish(name: str, conditions: str, table: str) -> None:
    """Rewrites one block, for a run that has just ended."""
    measured = f"Measured on {datetime.date.today()} at commit {commit()}, {conditions}. The machine: {machine()}."
    write({name: f"{measured}\n\n{table}"}, ROOT)
    print(f"wrote the {name} table of the benchmark pages")
