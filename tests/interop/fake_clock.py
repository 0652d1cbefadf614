"""A Menzil whose wall clock starts at a fixed date, so that stored timers do not depend on the calendar."""

import shlex
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

import broker

EPOCH = 1_767_225_600  # 2026-01-01T00:00:00Z


class Node(broker.Menzil):
    """Its clock reads EPOCH + `seconds` when the object is made, and runs on through restarts."""

    def __init__(self, binary: str, settings: Sequence[str], seconds: int = 0) -> None:
        super().__init__(binary, settings)
        # Unlike libfaketime, this needs no package, so `make test` can open the data of every release.
        library = self.folder / "fake_clock.so"
        source = Path(__file__).with_suffix(".c")
        subprocess.run(["cc", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-o", library, source], check=True)
        command = ["env", f"LD_PRELOAD={library}", f"CLOCK_SHIFT_SECONDS={EPOCH + seconds - int(time.time()):+}",
                   str(Path(binary).resolve())]
        self.binary = self.folder / "menzil"
        self.binary.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
        self.binary.chmod(0o755)
        self.data = self.folder / "data"
