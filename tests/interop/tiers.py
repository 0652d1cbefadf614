"""Divides the suites into the ordinary ones of `make test` and the system suites of `make test-all`."""

import os
import sys
from pathlib import Path

LIST = Path(__file__).resolve().parent / "suites" / "ordinary"


def select(tier: str, names: list[str]) -> set[str]:
    """The suites of a tier. Each of `names` is in exactly one."""
    ordinary = {name for line in LIST.read_text().splitlines() for name in line.partition("#")[0].split()}
    if unknown := ordinary.difference(names):
        sys.exit(f"{LIST} names suites that do not exist: {', '.join(sorted(unknown))}")
    return ordinary if tier == "ordinary" else set(names) - ordinary


def cpu_seconds(pid: int) -> float:
    """The processor time of a process and of the children that it has waited for. It decides a suite's tier."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return 0.0
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
