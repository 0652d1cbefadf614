"""What all clients share: the record of events, the format of bodies, and a thread that reconnects."""

import json
import random
import re
import threading
import traceback
import zlib
from dataclasses import dataclass
from pathlib import Path

from faults.history import History

from .checker import Checker
from .sites import ERRORS, Node, Site
from .topology import Place

RECONNECT_PAUSE_SECONDS = 0.4
NAME_BYTES_MAX = 40


def checksum(data: bytes) -> str:
    return f"{len(data)}:{zlib.crc32(data):08x}"


def reading(value: int, text: str) -> bytes:
    """A body that a collection counts in a series."""
    return json.dumps({"reading": value, "payload": text}).encode()


@dataclass
class Message:
    """The body, or the text of a reading, ends with `<NAME>`."""

    name: str
    number: int
    body: bytes
    persistent: bool
    retain: bool


class Recorder(History):
    """Writes the history, and passes each event to the checker."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.checker, self.order = Checker(), threading.Lock()

    def record(self, kind: str, **fields: object) -> None:
        with self.order:
            super().record(kind, **fields)
            self.checker.feed({"kind": kind, **fields})

    def delivery(self, place: Place, body: bytes, **fields: object) -> None:
        match = re.search(rb'<([\w:-]+)>("})?\Z', body[-NAME_BYTES_MAX:])
        self.record("deliver", place=place.name, message=match[1].decode() if match else repr(body[:60]),
                    checksum=checksum(body), **fields)

    def missing(self) -> int:
        with self.order:
            return len(self.checker.losses())


class Client(threading.Thread):
    """Works on one place, through a random node of its site."""

    def __init__(self, name: str, place: Place, site: Site, recorder: Recorder, seed: int) -> None:
        super().__init__(name=name, daemon=True)
        self.place, self.site, self.recorder = place, site, recorder
        self.random, self.stopping = random.Random(f"{seed} {name}"), threading.Event()
        self.last_error = self.crash = ""

    def __str__(self) -> str:
        return f"{self.name} at {self.place.name} (last error: {self.last_error or 'none'})"

    def run(self) -> None:
        while not self.stopping.is_set():
            try:
                self.session(self.random.choice(self.site.members))
            except ERRORS as error:
                self.last_error = repr(error)
            except Exception:
                self.crash = traceback.format_exc()
                return
            self.stopping.wait(RECONNECT_PAUSE_SECONDS)

    def session(self, node: Node) -> None:
        """Works on one connection."""
        raise NotImplementedError
