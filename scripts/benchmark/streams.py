"""Runs the stream cases, with `menzil bench stream` and 100-byte messages."""

import contextlib
import random
import statistics
import time
from pathlib import Path
from typing import Any

import rawstream

from .cases import Case
from .runner import CaseFailed, Result, Runner, evict, serving_process

REPLAYED_MESSAGES, RECENT_MESSAGES = "5M", "500k"


def run(runner: Runner, case: Case, name: str) -> Result:
    _, method, *numbers = case.arguments.split()
    with runner.node(case, name) as node:
        return dict(getattr(Streams(runner, node), method)(*map(int, numbers)))


class Streams:
    """Each public method is a case. Streams are never deleted, because that would disturb the next case."""

    def __init__(self, runner: Runner, node: Any) -> None:
        self.runner, self.node = runner, node

    def publish(self) -> Result:
        published, replayed = self._load(f"--name new{time.monotonic_ns()} --messages 2M")
        return published | {"next": replayed}

    def from_disk(self) -> Result:
        replay = self._stored("replayed", REPLAYED_MESSAGES)
        self._evict()
        return self._load(replay)[0]

    def again(self) -> Result:
        replay = self._stored("replayed", REPLAYED_MESSAGES)
        self._load(replay)
        return self._load(replay)[0]

    def readers(self) -> Result:
        return self._load(f"--name recent{time.monotonic_ns()} --messages {RECENT_MESSAGES} --readers 10")[1]

    def slow(self) -> Result:
        return self._load(self._stored("slow", "20k", "--batch 1 --window 1"))[0]

    def mixed(self, batch: int, messages: int) -> Result:
        replay = self._stored(f"mixed{batch}", str(messages), f"--streams 101 --batch {batch}")
        self._evict()
        before = self._counter("io", "read_bytes")
        result = self._load(replay)[0]
        return result | {"read_per_body_byte": (self._counter("io", "read_bytes") - before) / messages / 100}

    def retained(self, millions: int) -> Result:
        began = time.time()
        replay = self._stored("large", f"{millions}M")
        ended = time.time()
        self.node.kill9()
        killed = time.monotonic()
        self.node.start()
        result = {"ready_seconds": time.monotonic() - killed}
        with contextlib.closing(rawstream.Client.open((self.node.host, self.node.stream_port))) as client:
            if (kept := client.resolve("large.0", rawstream.NEXT)) != millions * 10**6:
                raise CaseFailed(f"the stream has {kept:,} of {millions} million messages after the restart")
            offsets = [rawstream.at_offset(random.randrange(kept)) for _ in range(50)]
            times = [rawstream.at_time(int(1000 * random.uniform(began, ended - 0.3))) for _ in range(50)]
            for kind, starts in ("offset", offsets), ("time", times):
                self._evict()
                result[f"seek_{kind}_ms"] = statistics.median(seek(client, start) for start in starts)
        self._load(replay)
        return result | {"peak_kib": self._counter("status", "VmHWM")}

    def _stored(self, name: str, messages: str, options: str = "") -> str:
        """Publishes the stream unless the broker has it, and returns the arguments that replay it."""
        words = f"--name {name} --messages {messages} --only"
        if name not in self.node.streams:
            self._load(f"{options} {words} publish")
            self.node.streams.add(name)
        return f"{words} replay"

    def _load(self, arguments: str) -> list[Result]:
        return self.runner.generate(["stream", f"--connect={self.node.host}:{self.node.stream_port}",
                                     f"--pid={self._pid()}", *arguments.split()])

    def _pid(self) -> int:
        return serving_process(self.node.process.pid)

    def _counter(self, file: str, name: str) -> int:
        return int(Path(f"/proc/{self._pid()}/{file}").read_text().split(f"\n{name}:")[1].split()[0])

    def _evict(self) -> None:
        for path in self.node.data.rglob("*"):
            with contextlib.suppress(OSError):
                if path.is_file():
                    evict(path)


def seek(client: rawstream.Client, start: bytes) -> float:
    """Milliseconds from Subscribe to the end of the first chunk."""
    began = time.monotonic()
    client.subscribe("large.0", start, credit=1)
    client.expect(rawstream.DELIVER)
    seconds = time.monotonic() - began
    client.call(rawstream.UNSUBSCRIBE, b"\0")
    return seconds * 1000
