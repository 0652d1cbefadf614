"""The saved measurements. Commands that measure the same build in the same way add to one file."""

import datetime
import hashlib
import json
from pathlib import Path
from typing import Any

from . import page
from .cases import BEFORE, CASES, MENZIL, Case
from .runner import OUT, Result


def digest(binary: Path) -> str:
    with binary.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


class Store:
    """`run` is the content of the file, from which the pages are written."""

    def __init__(self, binaries: list[Path], seconds: float, before: Path | None) -> None:
        identity = repr([*map(digest, binaries), page.machine(), seconds]).encode()
        self.path = OUT / f"results-{hashlib.sha256(identity).hexdigest()[:12]}.json"
        self.run: dict[str, Any] = json.loads(self.path.read_text()) if self.path.exists() else {
            "date": datetime.date.today().isoformat(), "machine": page.machine(), "seconds": seconds,
            "commit": page.commit(), "peers": [], "results": {}}
        self.results: page.Results = self.run["results"]
        if before and self.run.get("before") != (earlier := digest(before)):
            self.run["before"] = earlier
            for brokers in self.results.values():
                brokers.pop(BEFORE, None)

    def missing(self, case: Case, brokers: list[str]) -> list[str]:
        """Those that lack rounds. The two Menzils are only ever measured together."""
        saved = self.results.get(case.key, {})
        short = {name for name in brokers if len(saved.get(name, [])) < case.rounds_of(name)}
        return [name for name in brokers if name in short or name in (MENZIL, BEFORE) and short & {MENZIL, BEFORE}]

    def is_complete(self) -> bool:
        return not any(self.missing(case, [MENZIL, *case.peers]) for case in CASES)

    def replace(self, case: Case, measured: dict[str, list[Result]]) -> None:
        """A broker without rounds failed, and loses its earlier ones."""
        saved = self.results.get(case.key, {})
        if measured.keys() & {MENZIL, BEFORE}:
            saved = {name: rounds for name, rounds in saved.items() if name not in (MENZIL, BEFORE)}
        self.results[case.key] = {name: rounds for name, rounds in (saved | measured).items() if rounds}
        for path in (self.path, OUT / "results.json"):
            path.write_text(json.dumps(self.run, indent=1) + "\n")
