"""Every case of scripts/bench cluster meets its targets. This needs an otherwise idle machine."""

import subprocess

import install
from command_line import binary


def test_a_cluster_meets_its_targets():
    assert subprocess.run([install.ROOT / "scripts" / "bench", "cluster", "--binary", binary()]).returncode == 0
