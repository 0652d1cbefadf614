"""Decides whether a skipped test is acceptable. Any other skip counts as a failure."""

from fnmatch import fnmatchcase
from pathlib import Path

LIST = Path(__file__).resolve().parent / "suites" / "allowed-skips"
ADVICE = {
    "listed": "This skip is not in tests/interop/suites/allowed-skips. Supply what the test needs, or list the skip "
              "with its reason. On a machine that cannot run the test, pass --skips any.",
    "none": "No test may be skipped with --skips none.",
}


def allowed(policy: str, suite: str, message: str) -> bool:
    if policy != "listed":
        return policy == "any"
    return any(fnmatchcase(f"{suite}: {message.removeprefix('Skipped: ')}", entry) for entry in _entries())


def _entries() -> list[str]:
    entries = []
    for line in LIST.read_text().splitlines():
        entry, _, reason = line.partition("#")
        if entry.strip():
            if not reason.strip():
                raise ValueError(f"{LIST}: no reason given for {entry!r}")
            entries.append(entry.strip())
    return entries
