"""Runs tests/interop/faults/run and tests/interop/product/run from a test."""

import os
import subprocess
import sys

import pytest

import install
from command_line import binary

UNAVAILABLE = 77


def fault_run(*options, seconds, seed=None):
    """Returns the exit status and the output. FAULTS_SECONDS and FAULTS_SEED override the arguments."""
    seconds, seed = os.environ.get("FAULTS_SECONDS", seconds), os.environ.get("FAULTS_SEED", seed)
    return run("faults", "--seconds", seconds, *([] if seed is None else ["--seed", seed]), *options)


def run(harness, *options):
    """Returns the exit status and the output."""
    command = [install.HERE / harness / "run", "--binary", os.path.abspath(binary()), *map(str, options)]
    lines = []
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            for line in process.stdout:
                sys.stdout.write(line)
                lines.append(line)
        except BaseException:
            process.kill()
            raise
    if process.returncode == UNAVAILABLE:
        pytest.skip("needs user, PID and network namespaces")
    return process.returncode, "".join(lines)
