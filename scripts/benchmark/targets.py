"""The performance targets, and the comparison with an earlier Menzil. A ratio is Menzil's median over another."""

from dataclasses import dataclass, replace

from .cases import BEFORE, CLASSIC, MENZIL, STREAM
from .page import (BULK_RATE, CPU, DRAIN_RATE, EACH, MAIN_TABLES, MAX, MEASURES, P50, P99, RATE, TABLES, Figure,
                   Results, markdown, number)

NOISE = 0.05  # A figure that is worse by less than this share is not reported as slower.


@dataclass(frozen=True)
class Reference:
    """What a figure is divided by. By default, the case is the target's own."""

    name: str
    broker: str
    case: str = ""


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
        return self.figure.medians(results, reference.case or self.case).get(reference.broker)

    def ratio(self, results: Results) -> float | None:
        now, base = self.figure.medians(results, self.case).get(MENZIL), self.base(results)
        return now / base if now is not None and base else None

    def margin(self, results: Results) -> float:
        """1 or more if the target is met, and 0 if it was not measured."""
        ratio = self.ratio(results)
        return 0 if not ratio else ratio / self.limit if self.figure.higher_is_better else self.limit / ratio

    def line(self, results: Results) -> list[str]:
        medians, ratio = self.figure.medians(results, self.case), self.ratio(results)
        lost = any(result.get("lost") for result in results.get(self.case, {}).get(MENZIL, []))
        met = "–" if ratio is None else "**no** (losses)" if lost else "yes" if self.margin(results) >= 1 else "**no**"
        against = ""
        if self.reference and self.reference != EARLIER:
            against = f"{number(self.base(results))} ({self.reference.name})"
        return [f"{self.title}, {self.figure.name}", number(medians.get(MENZIL)), number(medians.get(BEFORE)), against,
                number(ratio) if self.reference else "",
                f"{'≥' if self.figure.higher_is_better else '≤'} {self.limit:.3g}", met]


TARGETS = [
    Target("Real messages in a real queue", "real", CPU, 1 / 2),
    Target("Real messages in a real queue", "real", RATE, 1.7),
    Target("Identical messages in a real queue", "real-queue", CPU, 1.15,
           Reference("plain queue", MENZIL, "confirm-consumer")),
    Target("Quiet publisher beside 16 KiB bulk", "beside-bulk", P50, 1 / 5),
    Target("Quiet publisher beside 16 KiB bulk", "beside-bulk", BULK_RATE, 0.8),
    *(Target(f"Confirms while a {kind} exchange is deleted", f"delete-{kind}", MAX, 1 / 10)
      for kind in ("topic", "direct", "headers")),
    # The share of the CPU under node-wide locks, which is to stay below 5 %, comes from `scripts/bench locks`.
    Target("Four busy virtual hosts", "vhosts", RATE, 1),
    Target("Draining a backlog of a million", "drain", DRAIN_RATE, 1.5),
    *(Target(f"Cluster, one confirm at a time, {place}", case, figure, 2 / 3)
      for place, case in (("on the leader", "cluster-one"), ("on a follower", "cluster-one-follower"))
      for figure in (P50, P99)),
    Target("Stream replay from disk", "stream-disk", RATE, 1, Reference(STREAM, STREAM)),
    Target("Ten readers of recent stream data", "stream-readers", RATE, 1, Reference(STREAM, STREAM)),
    Target("MQTT QoS 1 to an offline session", "mqtt-offline", RATE, 1.5),
    Target("Idle MQTT connections", "mqtt-connections", EACH, 2.5, None),
    *(Target("pika", "pika", figure, 1, Reference(CLASSIC, CLASSIC)) for _, figure in MEASURES),
]


def needed() -> dict[str, set[str]]:
    """By case, the brokers that --targets runs."""
    brokers: dict[str, set[str]] = {}
    for target in TARGETS:
        brokers.setdefault(target.case, {MENZIL, BEFORE})
        if reference := target.reference:
            brokers.setdefault(reference.case or target.case, {MENZIL, BEFORE}).add(reference.broker)
    return brokers


def target_lines(results: Results) -> list[list[str]]:
    """The heading and the rows."""
    return [["Figure", "Now", "Before", "Compared with", "Ratio", "Target", "Met"],
            *(target.line(results) for target in TARGETS if MENZIL in results.get(target.case, {}))]


def change_lines(results: Results) -> list[list[str]]:
    """The heading, and a row for each figure on the page that no target compares with the earlier Menzil."""
    lines = [["Case", "Now", "Before", "Ratio", "No worse"]]
    covered = {(target.case, target.figure) for target in TARGETS if target.reference == EARLIER}
    for _, case, all_figures in (row for _, rows in MAIN_TABLES.values() for row in rows):
        figures = [figure for figure in all_figures if (case, figure) not in covered]
        if figures and {MENZIL, BEFORE} <= results.get(case, {}).keys():
            cells = zip(*(change(results, Target("", case, figure, 1)) for figure in figures))
            lines.append([f"`{case}`: {' / '.join(figure.name for figure in figures)}", *map(" / ".join, cells)])
    return lines


def change(results: Results, target: Target) -> list[str]:
    """The verdict is ≈ for a worse median if the rounds overlap, or if the difference is within `NOISE`."""
    figure, rounds = target.figure, results[target.case]
    medians = figure.medians(results, target.case)
    verdict = "–"
    if {MENZIL, BEFORE} <= medians.keys():
        if not figure.higher_is_better:
            figure = replace(figure, of=lambda result: -target.figure.of(result))
        scores = figure.medians(results, target.case)
        close = (max(figure.values(rounds[MENZIL])) >= min(figure.values(rounds[BEFORE]))
                 or scores[BEFORE] - scores[MENZIL] < NOISE * abs(scores[BEFORE]))
        verdict = "yes" if scores[MENZIL] >= scores[BEFORE] else "≈" if close else "**no**"
    return [number(medians.get(MENZIL)), number(medians.get(BEFORE)), number(target.ratio(results)), verdict]


def comparison(results: Results) -> list[list[list[str]]]:
    """The table of changes, and that of the targets, whose last row sums up the first."""
    changes, targets = change_lines(results), target_lines(results)
    if len(changes) > 1:
        worse = [line[0].partition(":")[0] for line in changes[1:] if "**no**" in line[-1]]
        verdict = f"**no**: {', '.join(dict.fromkeys(worse))}" if worse else "yes"
        targets.append([f"{len(changes) - 1} other rows of the page", "", "", "", "", "no worse", verdict])
    return [table for table in (changes, targets) if len(table) > 1]


def report(results: Results) -> str:
    """The comparison in Markdown."""
    return "\n\n".join(markdown(heading, lines) for heading, *lines in reversed(comparison(results))) + "\n"


def summary(results: Results) -> str:
    """The figures of a run, for a terminal."""
    lines = [["Case", "Broker", "Figures"]]
    for _, case, figures in (row for _, rows in TABLES.values() for row in rows):
        for broker, rounds in results.get(case, {}).items():
            notes = [f"{figure.name}: {number(figure.medians(results, case).get(broker))}" for figure in figures]
            notes += [word for word in ("void", "lost") if any(result.get(word) for result in rounds)]
            lines.append([case, broker, "; ".join(notes)])
    return "\n\n".join(map(aligned, [lines, *comparison(results)]))


def aligned(lines: list[list[str]]) -> str:
    lines = [[cell.replace("**", "").replace("`", "") for cell in line] for line in lines]
    widths = [max(map(len, column)) for column in zip(*lines)]
    return "\n".join("  ".join(map(str.ljust, line, widths)).rstrip() for line in lines)
