"""The generated parts of docs/benchmarks.md and README.md: what stands between `<!-- name -->` and `<!-- /name -->`."""

import re
import statistics
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from .cases import BROKERS, CLASSIC, MENZIL, MOSQUITTO, QUORUM

# By case key and broker, one result per round.
Results = dict[str, dict[str, list[dict[str, Any]]]]


@dataclass(frozen=True)
class Figure:
    of: Callable[[dict[str, Any]], float]
    higher_is_better: bool = False

    def medians(self, results: Results, case: str) -> dict[str, float]:
        return {broker: statistics.median(map(self.of, rounds)) for broker, rounds in results.get(case, {}).items()}


def field(name: str, unit: float = 1) -> Figure:
    return Figure(lambda result: result[name] / unit, higher_is_better=name.endswith("per_second"))


RATE, CPU = field("per_second"), field("broker_cpu_seconds_per_million")
P50, P99, MAX = field("latency_p50_ns", 1e3), field("latency_p99_ns", 1e3), field("latency_max_ns", 1e3)
EACH = field("broker_growth_bytes_per_each", 1024)
GROWTH = Figure(lambda result: (result["broker_resident_bytes"] - result["broker_resident_bytes_before"]) / 2**20)
WRITTEN = field("disk_written_bytes_per_published_byte")
FLOW, LATENCY = (RATE, CPU), (P50, P99)

Row = tuple[str, str, tuple[Figure, ...]]  # title, case key, figures

# By marker: the heading of the first column, and the rows.
TABLES: dict[str, tuple[str, list[Row]]] = {
    "amqp-throughput": ("Messages per second / CPU seconds per million", [
        ("Transient, automatic acknowledgement", "transient", FLOW),
        ("Transient, 1 KiB bodies", "transient-1k", FLOW),
        ("Transient, each acknowledged, prefetch 200", "manual-ack", FLOW),
        ("Persistent, up to 1,000 unconfirmed, no consumer", "confirm", FLOW),
    ]),
    "amqp-latency": ("p50 / p99 in µs", [
        ("Publish to confirm, persistent, one at a time", "confirm-one", LATENCY),
        ("Publish to confirm, persistent, to 6 queues, 1,000/s, pinned", "confirm-latency-pinned", LATENCY),
        ("Publish to delivery, transient, 1,000/s", "latency", LATENCY),
        ("Publish to delivery, transient, 1,000/s, pinned", "latency-pinned", LATENCY),
    ]),
    "routing": ("Published messages per second / CPU seconds per million", [
        ("Fanout to 10 queues with one consumer each", "fanout", FLOW),
        ("Topic, 10,000 mixed bindings, one matches ¹", "topic", FLOW),
        ("Headers, 1,000 mixed bindings, one matches ¹", "headers", FLOW),
    ]),
    "deletion": ("p99 / longest confirm in µs ¹", [
        (f"{kind.title()} exchange", f"delete-{kind}", (P99, MAX)) for kind in ("topic", "direct", "headers")
    ]),
    "amqp-resources": ("Lower is better ¹", [
        ("Memory after startup, MiB", "backlog", (field("broker_resident_bytes_before", 2**20),)),
        ("Memory for 1,000,000 queued persistent messages (RabbitMQ: 200,000), MiB", "backlog", (GROWTH,)),
        ("Restart after SIGKILL with those messages, s", "backlog", (field("ready_seconds"),)),
        ("Memory per idle connection, of 10,000 (RabbitMQ: 1,000), KiB", "idle-connections", (EACH,)),
        ("Memory per idle durable queue, of 100,000 (RabbitMQ: 2,000), KiB", "idle-queues", (EACH,)),
        ("Disk bytes written per body byte, 2 KiB to 1 queue", "written-1", (WRITTEN,)),
        ("Disk bytes written per body byte, 2 KiB to 6 queues", "written-6", (WRITTEN,)),
    ]),
    "lapin": ("With lapin ¹", [
        (title, "lapin", (field(name),)) for title, name in [
            ("Transient, publish to delivery, messages/s", "end_to_end_per_second"),
            ("Transient, pipelined confirms, messages/s", "pipelined_confirms_per_second"),
            ("Persistent, pipelined confirms, messages/s", "durable_1_per_second"),
            ("Persistent, pipelined confirms, 8 connections, messages/s", "durable_8_per_second"),
            ("Transient, publish to delivery, one at a time, p50 in µs", "end_to_end_p50_us"),
            ("Persistent, publish to confirm, one at a time, p50 in µs", "confirm_p50_us"),
        ]
    ]),
    "mqtt-throughput": ("Deliveries per second / CPU seconds per million", [
        ("QoS 0", "mqtt-qos0", FLOW),
        ("QoS 1, up to 100 in flight", "mqtt-qos1", FLOW),
        ("QoS 2, up to 20 in flight", "mqtt-qos2", FLOW),
        ("QoS 0 to 100 subscribers", "mqtt-fanout", FLOW),
        ("QoS 1 publishes into an offline session, up to 100 in flight ¹", "mqtt-offline", FLOW),
    ]),
    "mqtt-latency": ("p50 / p99 in µs", [
        ("Publish to delivery, QoS 1, 1,000/s", "mqtt-latency", LATENCY),
        ("Publish to PUBACK, one at a time, no subscriber", "mqtt-puback", LATENCY),
        ("Publish to PUBACK, one at a time, into an offline session", "mqtt-puback-stored", LATENCY),
        ("Connect to CONNACK, 5,000 persistent sessions return in 10 s ¹", "mqtt-storm", LATENCY),
    ]),
    "mqtt-memory": ("KiB each ¹", [
        ("10,000 idle connections", "mqtt-connections", (EACH,)),
        ("10,000 idle connections with a QoS 1 subscription", "mqtt-subscribers", (EACH,)),
        ("100,000 offline sessions with a subscription", "mqtt-sessions", (EACH,)),
    ]),
}

# Title, unit, case key, figure, and the peer to compare with.
HEADLINES = [
    ("AMQP, transient", "messages/s", "transient", RATE, CLASSIC),
    ("AMQP, persistent and confirmed", "messages/s", "confirm", RATE, QUORUM),
    ("AMQP, topic exchange with 10,000 bindings", "messages/s", "topic", RATE, CLASSIC),
    ("MQTT, QoS 1", "messages/s", "mqtt-qos1", RATE, MOSQUITTO),
    ("AMQP, one persistent confirm", "µs, median", "confirm-one", P50, QUORUM),
    ("MQTT, memory per idle connection", "KiB", "mqtt-connections", EACH, MOSQUITTO),
]


def number(value: float) -> str:
    """Three significant digits."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.{0 if abs(rounded) >= 100 else 1 if abs(rounded) >= 10 else 2}f}"


def cell(results: Results, row: Row, broker: str) -> str:
    _, case, figures = row
    rounds = results[case].get(broker)
    if not rounds:
        return "–"
    parts = []
    for figure in figures:
        medians = figure.medians(results, case)
        best = (max if figure.higher_is_better else min)(medians.values())
        text = number(medians[broker])
        parts.append(f"**{text}**" if text == number(best) else text)
    limited = RATE in figures and any(result.get("void") for result in rounds)
    lost = sum(result.get("lost") or 0 for result in rounds)
    return " / ".join(parts) + " †" * limited + f" ({lost:,} lost)" * bool(lost)


def markdown(heading: list[str], lines: list[list[str]]) -> str:
    rule = ["---"] + ["--:"] * (len(heading) - 1)
    return "\n".join(f"| {' | '.join(line)} |" for line in [heading, rule, *lines])


def table(results: Results, heading: str, rows: list[Row]) -> str:
    rows = [row for row in rows if row[1] in results]
    brokers = [broker for broker in BROKERS if any(broker in results[case] for _, case, _ in rows)]
    lines = [[row[0], *(cell(results, row, broker) for broker in brokers)] for row in rows]
    return markdown([heading, *brokers], lines) if rows else "Not measured."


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
    for title, unit, _, values in headlines(results):
        (_, ours), (peer, theirs) = values.items()
        lines.append([f"{title} ({unit})", number(ours), f"{number(theirs)} ({peer})"])
    return markdown(["100-byte messages", MENZIL, "Peer"], lines)


def description(run: dict[str, Any]) -> str:
    return (f"Measured on {run['date']} at commit {run['commit']}, with {run['peers']}. Figures are medians of "
            f"{run['rounds']} rounds of {run['seconds']:g} s, except those marked ¹. The machine: {run['machine']}. "
            f"Its disk completed {number(run['disk']['per_second'])} syncs of 4 KiB per second. A bare loopback echo "
            f"took {number(P50.of(run['loopback']))} µs (p50) and {number(P99.of(run['loopback']))} µs (p99).")


def rewrite(text: str, run: dict[str, Any]) -> str:
    """Replaces every marked block that the text has."""
    blocks = {name: table(run["results"], *spec) for name, spec in TABLES.items()}
    blocks |= {"run": description(run), "headline": headline_table(run["results"])}
    return re.sub(rf"(?ms)^(<!-- ({'|'.join(blocks)}) -->)$.*?^(<!-- /\2 -->)$",
                  lambda match: f"{match[1]}\n\n{blocks[match[2]]}\n\n{match[3]}", text)
