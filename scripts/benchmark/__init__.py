"""The code of scripts/bench. Importing it puts the test harness on the module path."""

import argparse
import os
import signal
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = ROOT / (os.environ.get("CARGO_TARGET_DIR") or "target")
sys.path[:0] = [str(ROOT / "tests" / "interop"), str(ROOT / "tests" / "power_cut")]


def argument_parser(description: str, build: str = "lto", write: bool = True) -> argparse.ArgumentParser:
    """A parser with --binary, unless `build` is empty, and with --write."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    if build:
        parser.add_argument("--binary", type=lambda text: Path(text).resolve(), help="the Menzil to measure",
                            default=str(TARGET / build / "menzil"))
    if write:
        parser.add_argument("--write", action="store_true", help="rewrite the table in the benchmark pages")
    return parser


def exit_on(*signals: signal.Signals) -> None:
    """Makes these signals raise SystemExit, so that the brokers are stopped."""
    for number in signals:
        signal.signal(number, lambda number, _: sys.exit(128 + number))
