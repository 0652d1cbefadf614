"""The cases of scripts/bench cluster. Each yields the rows of one table."""

import asyncio
import contextlib
import functools
import math
import os
import signal
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from . import clusters, probes
from .runner import CaseFailed, Result, Runner

SINGLE, LEADER, FOLLOWER, RABBITMQ = "single node", "on the leader", "on a follower", "RabbitMQ"
QUEUE = "kept.0"
FILL_MESSAGES = 100_000


@dataclass(frozen=True)
class Sizes:
    rounds: int
    seconds: int
    queue_counts: tuple[int, ...]
    written_messages: int
    kills: int
    rabbitmq_backlog: int
    pauses: int
    idle_seconds: int
    warmup_messages: int = 600_000  # More than the journal and the log that is kept for followers hold.
    backlog: int = 1_000_000
    storm_clients: int = 5000
    queues: int = 100_000
    vhosts: int = 1000


FULL = Sizes(5, 5, (1, 2, 6, 16, 32), 500_000, kills=9, rabbitmq_backlog=1_000_000, pauses=100, idle_seconds=60)
SHORT = Sizes(2, 2, (1, 6, 32), 100_000, kills=3, rabbitmq_backlog=20_000, pauses=10, idle_seconds=10)


class Row(NamedTuple):
    figure: str
    value: float
    least: float | None = None
    most: float | None = None

    @property
    def met(self) -> bool:
        return (self.least is None or self.value >= self.least) and (self.most is None or self.value <= self.most)


class Comparison(contextlib.ExitStack):
    """Each case has a new Menzil cluster. RabbitMQ starts when it is first needed, and stays."""

    def __init__(self, binary: Path, sizes: Sizes, with_rabbitmq: bool) -> None:
        super().__init__()
        self.binary, self.sizes, self.with_rabbitmq = binary, sizes, with_rabbitmq
        self.runner = Runner(binary, sizes.seconds)

    @functools.cached_property
    def rabbitmq(self) -> clusters.RabbitMqCluster | None:
        return self.enter_context(clusters.RabbitMqCluster()) if self.with_rabbitmq else None

    def menzil(self) -> clusters.MenzilCluster:
        return clusters.MenzilCluster(clusters.SIZE, binary=self.binary)

    @contextlib.contextmanager
    def places(self) -> Iterator[dict[str, tuple[Any, list[Any]]]]:
        """Each place where clients connect: that node, and all nodes that store the messages."""
        places = {RABBITMQ: (self.rabbitmq.nodes[0], self.rabbitmq.nodes)} if self.rabbitmq else {}
        with clusters.MenzilCluster(0, binary=self.binary) as alone, self.menzil() as menzil:
            alone.new_node().start()
            yield {SINGLE: (alone[0], alone.nodes), LEADER: (menzil.leader(), menzil.nodes),
                   FOLLOWER: (menzil.followers()[0], menzil.nodes)} | places

    def load(self, node: Any, arguments: str) -> Result:
        return self.runner.generate(["amqp", "--uri", node.uri, "--queue-type", "quorum", *arguments.split()])[0]

    def medians(self, places: dict[str, tuple[Any, list[Any]]], arguments: str) -> dict[str, dict[str, float]]:
        """Runs a timed load in all places in turn, once per round."""
        results = defaultdict(list)
        for _ in range(self.sizes.rounds):
            for place, (node, _nodes) in places.items():
                results[place].append(self.load(node, f"{arguments} --seconds {self.sizes.seconds}"))
        return {key: {place: median(run[key] for run in runs) for place, runs in results.items()}
                for key in ("per_second", "latency_p50_ns", "latency_p99_ns")}


def ratios(name: str, values: dict[str, float], base: str, **target: float) -> Iterator[Row]:
    if base in values:
        for place in (LEADER, FOLLOWER):
            yield Row(f"{name}, {place} / {base}", values[place] / values[base], **target)


def throughput(run: Comparison) -> Iterator[Row]:
    """Confirmed persistent messages of 100 bytes, up to 1,000 unconfirmed."""
    with run.places() as places:
        for name, topology, factor in ("1 queue", "", 10), ("6 queues", "--exchange fanout --queues 6", 30):
            rates = run.medians(places, f"--scenario confirm {topology}")["per_second"]
            yield from (Row(f"{name}, {place}, messages/s", rate) for place, rate in rates.items())
            yield from ratios(name, rates, RABBITMQ, least=factor)
            yield from ratios(name, rates, SINGLE, least=0.2)


def latency(run: Comparison) -> Iterator[Row]:
    """Publish to confirm, one persistent message at a time."""
    with run.places() as places:
        for name, topology in ("1 queue", ""), ("6 queues", "--exchange fanout --queues 6"):
            results = run.medians(places, f"--scenario confirm-one {topology}")
            for percentile in ("p50", "p99"):
                values = results[f"latency_{percentile}_ns"]
                yield from (Row(f"{name}, {percentile}, {place}, ms", value / 1e6) for place, value in values.items())
                yield from ratios(f"{name}, {percentile}", values, RABBITMQ, most=1)


def written(run: Comparison) -> Iterator[Row]:
    """Bytes that all nodes write for each body byte, with consumed messages of 2 KiB."""
    def measure(place: str, queues: int, messages: int) -> list[float]:
        node, nodes = places[place]
        counters: list[Callable[[Any], float]] = [
            clusters.disk_bytes, clusters.journal_bytes, lambda node: clusters.journal_bytes(node, "preparation")]
        counters = counters[:1] if place == RABBITMQ else counters
        before = [sum(map(counter, nodes)) for counter in counters]
        run.load(node, f"--scenario confirm --size 2k --exchange fanout --queues {queues} --consumers {queues} "
                       f"--ack-batch 50 --messages {messages}")
        return [(sum(map(counter, nodes)) - start) / (messages * 2048) for counter, start in zip(counters, before)]

    with run.places() as places:
        for place in (SINGLE, LEADER):
            measure(place, 1, run.sizes.warmup_messages)
        for queues in run.sizes.queue_counts:
            name, journal = f"fan-out to {queues}", {}
            for place in (SINGLE, LEADER, FOLLOWER):
                disk, journal[place], prepared = measure(place, queues, run.sizes.written_messages)
                yield Row(f"{name}, {place}, journal", journal[place])
                if prepared:  # In a steady state, segments are reused.
                    yield Row(f"{name}, {place}, of which new segments", prepared)
                yield Row(f"{name}, {place}, disk / journal", disk / journal[place], least=0.9, most=1.1)
            if RABBITMQ in places and queues in (1, 6):
                yield Row(f"{name}, {RABBITMQ}, disk", measure(RABBITMQ, queues, run.sizes.written_messages // 20)[0])
            yield from ratios(name, journal, SINGLE, most=3.3)


def failover_seconds(system: Any, queue: str, how: signal.Signals, on_leader: bool = False) -> float:
    """Signals the leader, and times the next confirm. Afterwards the node runs again."""
    leader = system.leader_of(queue)
    followers = [node for node in system.nodes if node is not leader]
    with contextlib.closing(probes.Probe([leader, *followers] if on_leader else followers, queue)) as probe:
        probe.confirm()
        before = probe.call("queue.declare", queue=queue, passive=True).message_count
        began = time.monotonic()
        if how == signal.SIGSTOP:
            leader.pause()
        else:
            os.killpg(leader.process.pid, how)
        probe.confirm()
        seconds = time.monotonic() - began
        if (after := probe.call("queue.declare", queue=queue, passive=True).message_count) < before:
            raise CaseFailed(f"{system.label}'s queue had {before} messages before the failover and {after} after it")
    if how == signal.SIGSTOP:
        leader.resume()
    else:
        leader.kill9()
        leader.start()
    return seconds


def fill(run: Comparison, system: Any, messages: int) -> None:
    for done in range(0, messages, FILL_MESSAGES):
        run.load(system.nodes[0], f"--scenario confirm --name kept --keep "
                                  f"--messages {min(FILL_MESSAGES, messages - done)}")


def kills(run: Comparison, backlog: int, rabbitmq_backlog: int) -> Iterator[Row]:
    rabbitmq, seconds = run.rabbitmq, defaultdict(list)
    with run.menzil() as menzil:
        fill(run, menzil, backlog)
        if rabbitmq:
            fill(run, rabbitmq, rabbitmq_backlog)
        for _ in range(run.sizes.kills):
            seconds[LEADER].append(failover_seconds(menzil, QUEUE, signal.SIGKILL, on_leader=True))
            seconds[FOLLOWER].append(failover_seconds(menzil, QUEUE, signal.SIGKILL))
            if rabbitmq:
                seconds[RABBITMQ].append(failover_seconds(rabbitmq, QUEUE, signal.SIGKILL))
    if rabbitmq:
        rabbitmq.leader_of(QUEUE)
        with contextlib.closing(probes.Probe(rabbitmq.nodes, QUEUE)) as probe:
            probe.call("queue.delete", queue=QUEUE)
    for place, values in seconds.items():
        queued = rabbitmq_backlog if place == RABBITMQ else backlog
        yield Row(f"{place}, {queued:,} queued, median of {len(values)}, s", median(values))
        yield Row(f"{place}, longest, s", max(values))
    yield from ratios("median", {place: median(values) for place, values in seconds.items()}, RABBITMQ, most=1)


def kill(run: Comparison) -> Iterator[Row]:
    """From SIGKILL of the leader to the next confirm. RabbitMQ's client is on a follower."""
    return kills(run, 1, 1)


def kill_backlog(run: Comparison) -> Iterator[Row]:
    """From SIGKILL of the leader to the next confirm, with a long queue."""
    return kills(run, run.sizes.backlog, run.sizes.rabbitmq_backlog)


def pause(run: Comparison) -> Iterator[Row]:
    """From SIGSTOP of the leader to the next confirm, for a client on a follower."""
    with run.menzil() as menzil:
        fill(run, menzil, 1)
        seconds = sorted(failover_seconds(menzil, QUEUE, signal.SIGSTOP) for _ in range(run.sizes.pauses))
    yield Row("median, s", median(seconds))
    yield Row(f"p99 of {len(seconds)}, s", seconds[math.ceil(0.99 * len(seconds)) - 1], most=2)


def storm(run: Comparison) -> Iterator[Row]:
    """Clients on all nodes connect, declare and bind at once, while two publishers wait for confirms."""
    clients, stop = run.sizes.storm_clients, threading.Event()
    with run.menzil() as menzil, ThreadPoolExecutor() as pool:
        fill(run, menzil, 1)
        publishers = {LEADER: probes.Probe([menzil.leader()], QUEUE), FOLLOWER: probes.Probe(menzil.followers(), QUEUE)}
        for probe in publishers.values():
            probe.confirm()
        waits = {place: pool.submit(probes.confirm_waits, probe, stop) for place, probe in publishers.items()}
        began = time.monotonic()
        try:
            failures = asyncio.run(probes.storm(menzil.nodes, clients))
        finally:
            stop.set()
        yield Row(f"until all {clients:,} are bound, s", time.monotonic() - began)
        yield Row("failed attempts", failures)
        yield Row("bindings", len(menzil[0].api("GET", "exchanges/%2F/amq.topic/bindings/source")), least=clients)
        for place, future in waits.items():
            yield Row(f"{place}, confirms", len(future.result()))
            yield Row(f"{place}, longest wait for a confirm, s", max(future.result()), most=2)


def queues(run: Comparison) -> Iterator[Row]:
    """Many durable queues, declared through a follower, and a failover with them."""
    count = run.sizes.queues
    with run.menzil() as menzil:
        result = run.load(menzil.followers()[0], f"--scenario idle-queues --queues {count} --name many --keep")
        yield Row("declarations/s", result["per_second"])
        yield Row("SIGKILL to the next confirm, s", failover_seconds(menzil, f"many.{count - 1}", signal.SIGKILL))
        menzil.wait_until_replicated()
        yield Row("queues afterwards", menzil[0].api("GET", "queues", page=1, page_size=1)["total_count"], least=count)


def vhosts(run: Comparison) -> Iterator[Row]:
    """Many idle virtual hosts, and a failover with them."""
    names = [f"idle-{number}" for number in range(run.sizes.vhosts)]
    with run.menzil() as menzil:
        began = time.monotonic()
        for name in names:
            menzil[0].api("PUT", f"vhosts/{name}", {})
        menzil[0].api("PUT", f"permissions/{names[-1]}/guest", {"configure": ".*", "write": ".*", "read": ".*"})
        menzil.wait_until_replicated()
        yield Row(f"until all {len(names):,} are replicated, s", time.monotonic() - began)
        time.sleep(5)
        before = [clusters.cpu_seconds(node) for node in menzil]
        time.sleep(run.sizes.idle_seconds)
        shares = [100 * (clusters.cpu_seconds(node) - start) / run.sizes.idle_seconds
                  for node, start in zip(menzil, before)]
        yield Row("busiest node, % of a core", max(shares), most=5)
        yield Row("all nodes, % of a core", sum(shares))
        with contextlib.closing(probes.Probe(menzil.followers(names[-1]), QUEUE, names[-1])) as probe:
            probe.call("queue.declare", queue=QUEUE, durable=True)
            leader, began = menzil.leader(names[-1]), time.monotonic()
            leader.kill()
            probe.confirm()
            yield Row("SIGKILL to the next confirm, s", time.monotonic() - began)


CASES = {case.__name__.replace("_", "-"): case
         for case in (throughput, latency, written, kill, kill_backlog, pause, storm, queues, vhosts)}
