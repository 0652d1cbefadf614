"""Power cuts under load lose no acknowledged message. See tests/power_cut/README.md; POWER_CUTS sets their number."""

import json
import os
import pathlib
import subprocess

import pytest

RUN = pathlib.Path(__file__).resolve().parent.parent / "power_cut" / "run"
CUTS = os.environ.get("POWER_CUTS", "50")
# Most cuts then fall into a change of segment, a checkpoint or space reclamation.
SMALL_FILES = ["--set", "segment_bytes=65536", "--set", "checkpoint_bytes=65536"]


def run(tmp_path, *options):
    totals = tmp_path / "totals.json"
    code = subprocess.call([RUN, "--binary", os.environ["MENZIL_BINARY"], "--json", totals, *options])
    return code, json.loads(totals.read_text())


@pytest.mark.parametrize("options", [["--data", "ordered"], ["--data", "journal"], ["--data", "journal", *SMALL_FILES]],
                         ids=["direct", "buffered", "small_files"])
def test_nothing_acknowledged_is_lost(tmp_path, options):
    code, totals = run(tmp_path, "--cuts", CUTS, *options)
    assert (code, totals["failed_recoveries"]) == (0, 0)
    assert [stream["lost"] for stream in totals["streams"].values()] == [0] * 4


def test_skipped_syncs_are_detected(tmp_path):
    code, totals = run(tmp_path, "--cuts", "3", "--data", "journal", "--skip-sync")
    assert code == 1
    assert [stream["lost"] > 0 for stream in totals["streams"].values()] == [True] * 4
