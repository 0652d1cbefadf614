"""The test runners fail when a permission or a data set is missing."""

import os
import subprocess
import sys

import install
from command_line import binary


def run(script, *words, **variables):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("INTEROP_")} | variables
    return subprocess.run([sys.executable, install.ROOT / "tests" / script, "--binary", binary(), *words],
                          env=environment, capture_output=True, text=True, timeout=240)


def test_a_skip_that_is_not_listed_fails_the_run(tmp_path):
    (tmp_path / "mount").write_text("#!/bin/sh\necho 'permission denied' >&2\nexit 1\n")
    (tmp_path / "mount").chmod(0o755)
    words = ["--only", "cases-a01", "cases-mqtt_full_disk"]
    path = f"{tmp_path}:{os.environ['PATH']}"
    strict = run("interop/run", *words, PATH=path)
    assert strict.returncode == 1 and "permission denied" in strict.stdout, strict.stdout
    lenient = run("interop/run", *words, "--skips", "any", PATH=path)
    assert lenient.returncode == 0, lenient.stdout


def test_a_run_in_which_nothing_passed_fails():
    assert run("interop/run", "--only", "cases-a01", "--test", "no such test").returncode == 1


def test_the_packet_sequences_fail_without_their_data(tmp_path):
    done = run("conformance/sequences", MENZIL_TEST_SEQUENCES=str(tmp_path))
    assert done.returncode == 1 and "0 sequences" in done.stdout
