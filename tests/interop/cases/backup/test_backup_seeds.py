"""Seeded sequences of writes, failovers and damage. HISTORY_SEEDS names other seeds, separated by spaces."""

import os

import pytest

from command_line import binary
from support.histories import KNOWN_FAULTS, run, steps_of

SEEDS = [int(seed) for seed in os.environ.get("HISTORY_SEEDS", "1 2 3").split()]
STEPS = int(os.environ.get("HISTORY_STEPS", "20"))


def command():
    return f"tests/interop/run --broker menzil --binary {binary()} --only cases-backup_seeds"


@pytest.mark.parametrize("seed", SEEDS)
def test_each_restore_has_what_a_healthy_status_covered_or_says_why_not(seed):
    run(seed, steps_of(seed, STEPS), f"HISTORY_SEEDS={seed} HISTORY_STEPS={STEPS} {command()}")


@pytest.mark.parametrize("name", KNOWN_FAULTS)
def test_a_known_sequence_of_mishaps_loses_nothing(name):
    run(0, KNOWN_FAULTS[name].split(), f"HISTORY_SEEDS= {command()}")
