"""Measures the share of the broker's CPU time under each node-wide lock, with four busy virtual hosts.

A share is that of the `perf` samples whose stack has a function that holds the lock. It is an upper bound, because
those functions also wait for the lock. The binary needs its symbols.
"""

import contextlib
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import install

from . import argument_parser
from .cases import CASES, MENZIL
from .runner import Runner

# This is never inlined. A publishing virtual host runs nothing else under any of these locks.
HAND_OVER = r"ShardBatch>?::hand_over"
LOCKS = {
    "The journal's pending buffer": f"{HAND_OVER}|take_pending_records|wait_for_work|request_commit|read_uncommitted",
    "The buffer that is being written": r"BatchBuilder>?::write_checksums",
    "The index of record locations": "add_committed_batch|apply_reference_changes",
}
WARM_UP_SECONDS, SAMPLED_SECONDS = 1, 3


def main() -> None:
    binary = argument_parser(__doc__, write=False).parse_args().binary
    install.debian(("perf", "linux-perf"))
    stacks = sample(binary)
    if not any(re.search(HAND_OVER, stack) for stack in stacks):
        sys.exit(f"none of {len(stacks)} samples is in ShardBatch::hand_over; use a binary with symbols")
    for lock, functions in LOCKS.items():
        held = sum(bool(re.search(functions, stack)) for stack in stacks)
        print(f"{100 * held / len(stacks):4.1f} % of {len(stacks)} samples  {lock}")


def sample(binary: Path) -> list[str]:
    """One call stack for each sample."""
    case = next(case for case in CASES if case.vhosts)
    with contextlib.closing(Runner(binary, WARM_UP_SECONDS + SAMPLED_SECONDS)) as runner:
        runner.menzils[MENZIL] = binary
        with runner.node(case, MENZIL) as node, ThreadPoolExecutor(1) as pool:
            pid, samples = node.process.pid, node.folder / "perf.data"
            load = pool.submit(runner.load_vhosts, case, MENZIL, node, pid)
            time.sleep(WARM_UP_SECONDS)
            subprocess.run(["perf", "record", "-q", "-e", "cpu-clock", "-F", "1999", "--call-graph", "dwarf,4096",
                            "-o", samples, "-p", str(pid), "--", "sleep", str(SAMPLED_SECONDS)], check=True)
            load.result()
            text = subprocess.check_output(["perf", "script", "--no-inline", "-i", samples, "-F", "ip,sym"], text=True)
    return [stack for stack in text.split("\n\n") if stack.strip()]
