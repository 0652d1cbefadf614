"""Every case of scripts/bench cluster meets its targets. This needs an otherwise idle machine.

The targets apply to the `lto` build, which `make soak` names in BENCH_BINARY.
"""

import os
import subprocess

import install
from command_line import binary


def test_a_cluster_meets_its_targets():
    measured = os.environ.get("BENCH_BINARY") or binary()
    assert subprocess.run([install.ROOT / "scripts" / "bench", "cluster", "--binary", measured]).returncode == 0
