"""Many long sequences of writes, failovers and damage. HISTORY_SEEDS names their seeds, separated by spaces."""

import os
import random

import pytest

from command_line import binary
from support.histories import KNOWN_FAULTS, run, steps_of

FIRST, STEPS = random.SystemRandom().randrange(2**32), 40
SEEDS = [int(seed) for seed in os.environ.get("HISTORY_SEEDS", "").split()] or range(FIRST, FIRST + 100)


@pytest.mark.parametrize("seed", SEEDS)
def test_each_restore_has_what_a_healthy_status_covered_or_says_why_not(seed):
    run(seed, steps_of(seed, STEPS), f"HISTORY_SEEDS={seed} scripts/soak-tests {binary()} backup_seeds")


@pytest.mark.parametrize("bug, sequence, symptom", [
    ("newest_wins", "returning_server", "silent loss"),
    ("ignores_damage", "truncated_only_copy", "a healthy backup cannot be restored"),
    ("ignores_gaps", "missing_log", "a healthy backup cannot be restored"),
])
def test_a_planted_bug_is_found(monkeypatch, bug, sequence, symptom):
    """Only a debug build has these bugs (crates/backup/src/planted.rs)."""
    monkeypatch.setenv("INTEROP_BINARY", os.path.abspath(os.environ.get("DEBUG_BINARY", "target/debug/menzil")))
    with pytest.raises(AssertionError, match=symptom):
        run(0, KNOWN_FAULTS[sequence].split(), "this test", MENZIL_TEST_BACKUP_BUG=bug)
