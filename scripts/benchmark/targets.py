"""The performance targets, and the comparison with an earlier Menzil. A ratio is Menzil's median over another."""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from .cases import BEFORE, BOTH, CASES, LIBRARIES, MACHINE, MENZIL
from .page import CPU, EACH, EMPTY, MEASURES, P50, P99, RATE, READY, TABLES, WRITTEN, Figure, Results, number

MEGABYTES = Figure("MB/s", lambda result: result["per_second"] * 16384 / 1e6, higher_is_better=True)
APPENDED = Figure("MB/s", lambda result: result["per_second"] * 2**20 / 1e6, higher_is_better=True)


@dataclass(frozen=True)
class Reference:
    """What a figure is divided by. By default, the case and the figure are the target's own."""

    name: str
    broker: str
    case: str = ""
    figure: Figure | None = None


EARLIER = Reference("before", BEFORE)


@dataclass(frozen=True)
class Target:
    title: str
    case: str
    figure: Figure
    limit: float  # of the ratio; without a reference, of the figure itself
    reference: Reference | None = EARLIER

    def base(self, results: Results) -> float | None:
        if not (reference := self.reference):
            return 1
        return (reference.figure or self.figure).medians(results, reference.case or self.case).get(reference.broker)

    def ratio(self, results: Results) -> float | None:
        now, base = self.figure.medians(results, self.case).get(MENZIL), self.base(results)
        return now / base if now is not None and base else None

    def margin(self, results: Results) -> float:
        """1 or more if the target is met, and 0 if it was not measured."""
        ratio = self.ratio(results)
        return 0 if not ratio else ratio / self.limit if self.figure.higher_is_better else self.limit / ratio

    def line(self, results: Results) -> list[str]:
        medians, ratio = self.figure.medians(results, self.case), self.ratio(results)
        lost = any(result.get("lost") for result in results[self.case][MENZIL])
        met = "–" if ratio is None else "**no** (losses)" if lost else "yes" if self.margin(results) >= 1 else "**no**"
        against = ""
        if self.reference and self.reference != EARLIER:
            against = f"{number(self.base(results))} ({self.reference.name})"
        return [f"{self.title}, {self.figure.name}", number(medians.get(MENZIL)), number(medians.get(BEFORE)), against,
                number(ratio) if self.reference else "",
                f"{'≥' if self.figure.higher_is_better else '≤'} {self.limit:.3g}", met]


TARGETS = [
    Target("16 KiB persistent, no consumer (this or the next)", "confirm-16k", MEGABYTES, 1.7),
    Target("16 KiB persistent, no consumer", "confirm-16k", MEGABYTES, 0.8,
           Reference("disk", MACHINE, "disk", APPENDED)),
    Target("Growing backlog of 2 KiB messages", "written-growing", WRITTEN, 1.2, None),
    Target("SIGKILL with a million queued", "restart", READY, 1 / 5),
    Target("Confirm at window 1,000, 100 B", "confirm", P99, 1 / 3),
    Target("Confirm at window 1,000, 16 KiB", "confirm-16k", P99, 1 / 3),
    Target("Confirm at window 1,000, 16 KiB, with a consumer", "confirm-16k-consumer", P99, 1 / 3),
    Target("Persistent, window 1,000, with a consumer", "confirm-consumer", CPU, 1 / 1.5),
    Target("50 publishers, one confirm at a time", "fifty", CPU, 1 / 1.5),
    Target("50 publishers, one confirm at a time, 50 consumers", "fifty-consumers", CPU, 1 / 1.5),
    Target("1,000 persistent messages/s without confirms", "trickle", CPU, 1 / 2),
    Target("Delivery at 1,000/s", "latency", P50, 1.15, Reference("loopback", MACHINE, "loopback")),
    Target("Delivery at 1,000/s, pinned", "latency-pinned", P50, 1.15,
           Reference("loopback", MACHINE, "loopback-pinned")),
    Target("MQTT QoS 1 to 100 subscribers", "mqtt-fanout1", CPU, 1 / 1.5),
    Target("MQTT QoS 2 to one subscriber", "mqtt-qos2", CPU, 1 / 1.5),
    Target("MQTT QoS 1 to an offline session", "mqtt-offline", RATE, 1.5),
    Target("Idle MQTT connections", "mqtt-connections", EACH, 2.5, None),
    Target("Empty broker", "mqtt-connections", EMPTY, 20, None),
    Target("AMQP with TLS, 1 KiB", "tls", CPU, 1.5, Reference("TCP", MENZIL, "transient-1k")),
    Target("MQTT with TLS, 1 KiB", "mqtt-tls", CPU, 1.5, Reference("TCP", MENZIL, "mqtt-1k")),
]


def library_targets(results: Results) -> Iterator[Target]:
    """For each library case, the measure and the queue type in which RabbitMQ does best against Menzil."""
    for key in (case.key for case in CASES if case.tool in LIBRARIES):
        targets = [Target(f"`{key}`, weakest of six", key, figure, 1, Reference(peer, peer))
                   for _, figure in MEASURES for peer in BOTH if peer in results.get(key, {})]
        if targets:
            yield min(targets, key=lambda target: target.margin(results))


def target_lines(results: Results) -> list[list[str]]:
    """The heading and the rows."""
    targets = [target for target in (*TARGETS, *library_targets(results)) if MENZIL in results.get(target.case, {})]
    return [["Figure", "Now", "Before", "Compared with", "Ratio", "Target", "Met"],
            *(target.line(results) for target in targets)]


def change_lines(results: Results) -> list[list[str]]:
    """The heading, and a row for each figure on the page that no target compares with the earlier Menzil."""
    lines = [["Case", "Now", "Before", "Ratio", "No worse"]]
    covered = {(target.case, target.figure) for target in TARGETS if target.reference == EARLIER}
    for _, case, all_figures in (row for _, rows in TABLES.values() for row in rows):
        figures = [figure for figure in all_figures if (case, figure) not in covered]
        if figures and {MENZIL, BEFORE} <= results.get(case, {}).keys():
            cells = zip(*(change(results, Target("", case, figure, 1)) for figure in figures))
            lines.append([f"`{case}`: {' / '.join(figure.name for figure in figures)}", *map(" / ".join, cells)])
    return lines


def change(results: Results, target: Target) -> list[str]:
    figure, rounds = target.figure, results[target.case]
    medians = figure.medians(results, target.case)
    verdict = "–"
    if {MENZIL, BEFORE} <= medians.keys():
        if not figure.higher_is_better:
            figure = replace(figure, of=lambda result: -target.figure.of(result))
        scores = figure.medians(results, target.case)
        overlap = max(figure.values(rounds[MENZIL])) >= min(figure.values(rounds[BEFORE]))
        verdict = "yes" if scores[MENZIL] >= scores[BEFORE] else "≈" if overlap else "**no**"
    return [number(medians.get(MENZIL)), number(medians.get(BEFORE)), number(target.ratio(results)), verdict]


def summary(results: Results) -> str:
    """The figures of a run, for a terminal."""
    columns = (RATE, CPU, P50, P99)
    lines = [["Case", "Broker", *(figure.name for figure in columns), ""]]
    shown = [(case, figure) for _, rows in TABLES.values() for _, case, figures in rows for figure in figures]
    shown += [("disk", APPENDED), *((target.case, target.figure) for target in TARGETS)]
    for case, brokers in results.items():
        own = dict.fromkeys(figure for key, figure in shown if key == case and figure not in columns)
        for broker, rounds in brokers.items():
            notes = [f"{figure.name}: {number(figure.medians(results, case).get(broker))}" for figure in own]
            notes += [word for word in ("void", "lost") if any(result.get(word) for result in rounds)]
            lines.append([case, broker, *(number(figure.medians(results, case).get(broker)) for figure in columns),
                          "; ".join(notes)])
    tables = (lines, change_lines(results), target_lines(results))
    return "\n\n".join(aligned(table) for table in tables if len(table) > 1)


def aligned(lines: list[list[str]]) -> str:
    lines = [[cell.replace("**", "").replace("`", "") for cell in line] for line in lines]
    widths = [max(map(len, column)) for column in zip(*lines)]
    return "\n".join("  ".join(map(str.ljust, line, widths)).rstrip() for line in lines)
