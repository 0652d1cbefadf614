"""Measures streams beside RabbitMQ's, with `menzil bench stream` and 100-byte messages. Needs 15 GB of disk."""

import contextlib
import random
import statistics
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import rawstream

from . import argument_parser, page
from .runner import Menzil, Result, broker, discard, evict, generate, peers, serving_process

MENZIL, RABBITMQ = "Menzil", "RabbitMQ"
Figures = Iterator[tuple[str, float]]


class Bench:
    def __init__(self, binary: Path, label: str) -> None:
        self.binary = binary
        if label == MENZIL:
            self.node: Any = Menzil(binary, (), None)
            self.node.start()
            self.port = self.node.ports["stream"]
        else:
            self.node, self.port = peers.serve.RabbitMq4(), broker.free_port()
            self.node.data = self.node.folder / "mnesia"
            self.node.enable_streams(self.port)
            self.node.start()

    def close(self) -> None:
        discard(self.node)

    def load(self, arguments: str) -> list[Result]:
        return generate(self.binary, f"stream --connect=127.0.0.1:{self.port} --pid={self.pid()} {arguments}")

    def pid(self) -> int:
        return serving_process(self.node.process.pid)

    def counter(self, file: str, name: str) -> int:
        return int(Path(f"/proc/{self.pid()}/{file}").read_text().split(f"\n{name}:")[1].split()[0])

    def evict(self) -> None:
        for path in self.node.data.rglob("*"):
            with contextlib.suppress(OSError):
                if path.is_file():
                    evict(path)

    def bursts(self) -> Figures:
        words = f"--name burst{time.monotonic_ns()} --messages 10M --only"
        published = self.load(f"{words} publish")[0]
        yield "Publish, 100 messages per frame, messages/s", published["per_second"]
        yield "Publish, broker CPU seconds per million", published["broker_cpu_seconds_per_million"]
        rates = [self.load(f"{words} replay")[0]["per_second"] for _ in range(3)]
        yield "First replay, messages/s", rates[0]
        yield "Third replay, messages/s", rates[2]
        self.evict()
        yield "Replay from disk, messages/s", self.load(f"{words} replay")[0]["per_second"]

    def slow(self) -> Figures:
        self.load("--name slow --messages 50k --batch 1 --window 1 --only publish")
        rates = [self.load("--name slow --messages 50k --only replay")[0]["per_second"] for _ in range(9)]
        yield "Replay of a stream written one confirm at a time, messages/s", statistics.median(rates)

    def interleaved(self) -> Figures:
        for batch, messages in (100, 200_000), (10, 50_000), (1, 30_000):
            words = f"--name mixed{batch} --messages {messages} --streams 101 --batch {batch} --only"
            self.load(f"{words} publish")
            self.evict()
            before, title = self.counter("io", "read_bytes"), f"One of 101 streams, {batch} per frame, from disk"
            yield f"{title}, messages/s", self.load(f"{words} replay")[0]["per_second"]
            yield f"{title}, bytes read per body byte", (self.counter("io", "read_bytes") - before) / messages / 100

    def scale(self, millions: int) -> Figures:
        began, title = time.time(), f"{millions} million retained"
        self.load(f"--name large --messages {millions}M --only publish")
        ended = time.time()
        self.node.kill9()
        killed = time.monotonic()
        self.node.start()
        yield f"{title}, ms from SIGKILL until ready", (time.monotonic() - killed) * 1000
        with contextlib.closing(rawstream.Client.open((self.node.host, self.port))) as client:
            assert client.resolve("large.0", rawstream.NEXT) == millions * 10**6
            offsets = [rawstream.at_offset(random.randrange(millions * 10**6)) for _ in range(50)]
            times = [rawstream.at_time(int(1000 * random.uniform(began, ended - 0.3))) for _ in range(50)]
            for kind, starts in ("offset", offsets), ("time", times):
                self.evict()
                yield f"{title}, ms to seek by {kind}", statistics.median(seek(client, start) for start in starts)
        self.load(f"--name large --messages {millions}M --only replay")
        yield f"{title}, peak MiB from the restart through a replay", self.counter("status", "VmHWM") / 1024


def seek(client: rawstream.Client, start: bytes) -> float:
    """Milliseconds from Subscribe to the end of the first chunk."""
    began = time.monotonic()
    client.subscribe("large.0", start, credit=1)
    client.expect(rawstream.DELIVER)
    seconds = time.monotonic() - began
    client.call(rawstream.UNSUBSCRIBE, b"\0")
    return seconds * 1000


def main() -> None:
    arguments = argument_parser(__doc__).parse_args()
    binary, results = arguments.binary, defaultdict[str, dict[str, list[float]]](lambda: defaultdict(list))

    def note(label: str, figures: Figures) -> None:
        for title, value in figures:
            results[title][label].append(value)
            print(f"{label}: {title}: {page.number(value)}", flush=True)

    with contextlib.ExitStack() as stack:
        both = {label: stack.enter_context(contextlib.closing(Bench(binary, label))) for label in (MENZIL, RABBITMQ)}
        for case in [Bench.bursts] * 3 + [Bench.slow, Bench.interleaved]:
            for label, bench in both.items():
                note(label, case(bench))
    for millions in 10, 100:
        with contextlib.closing(Bench(binary, MENZIL)) as bench:
            note(MENZIL, bench.scale(millions))
    table = page.markdown(["100-byte messages", MENZIL, RABBITMQ], [
        [title, *(page.number(statistics.median(row[one]) if row[one] else None) for one in (MENZIL, RABBITMQ))]
        for title, row in results.items()])
    print(table)
    if arguments.write:
        page.publish("streams", f"with RabbitMQ {peers.RABBITMQ_VERSION}. The first five rows are medians of three "
                                "alternating rounds of 10 million messages", table)
