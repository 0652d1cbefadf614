"""A Menzil whose wall clock starts at a fixed date, so that stored timers do not depend on the calendar."""

import shlex
import time
from collections.abc import Sequence
from pathlib import Path

import broker
import install

EPOCH = 1_767_225_600  # 2026-01-01T00:00:00Z


class Node(broker.Menzil):
    """Its clock reads EPOCH + `seconds` when the object is made, and runs on through restarts."""

    def __init__(self, binary: str, settings: Sequence[str], seconds: int = 0) -> None:
        install.debian(("faketime", "faketime"))
        super().__init__(binary, settings)
        (library,) = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
        command = ["env", f"LD_PRELOAD={library}", f"FAKETIME={EPOCH + seconds - int(time.time()):+}",
                   "FAKETIME_DONT_FAKE_MONOTONIC=1", str(Path(binary).resolve())]
        self.binary = self.folder / "menzil"
        self.binary.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
        self.binary.chmod(0o755)
        self.data = self.folder / "data"
