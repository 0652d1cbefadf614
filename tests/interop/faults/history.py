"""Records the events that checker.py describes."""

import json
import threading
import time
from collections.abc import Callable
from pathlib import Path

WAIT_SECONDS = 120


class Stuck(Exception):
    """The run cannot continue."""


class History:
    def __init__(self, path: Path) -> None:
        self.file, self.lock = path.open("w"), threading.Lock()

    def record(self, kind: str, **fields: object) -> None:
        """`time` is only for comparison with the nodes' logs. The checker uses the order of lines."""
        with self.lock:
            if not self.file.closed:
                self.file.write(json.dumps({"kind": kind, **fields, "time": round(time.time(), 3)}) + "\n")

    def close(self) -> None:
        with self.lock:
            self.file.close()


def wait_for_all(unfinished: Callable[[], list[str]], what: str, seconds: float = WAIT_SECONDS) -> None:
    """Polls until `unfinished` names nobody."""
    deadline = time.monotonic() + seconds
    while names := unfinished():
        if time.monotonic() > deadline:
            raise Stuck(f"waited {seconds:.0f} s for {what}: {', '.join(names)}")
        time.sleep(0.05)
