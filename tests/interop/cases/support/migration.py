"""Runs `menzil migrate`, and reads its report."""

import json
import os
import subprocess

from command_line import binary

BLOCKED = 3


def migrate(*words, code=0, **variables):
    done = subprocess.run([binary(), "migrate", *map(str, words)], capture_output=True, text=True, timeout=300,
                          env=os.environ | variables)
    assert done.returncode == code, (done.stdout, done.stderr)
    return done


def report(*words, **options):
    return json.loads(migrate("--json", *words, **options).stdout)


def names(findings):
    """The names of the objects of each finding."""
    return {finding["id"]: sorted(one["name"] for one in finding["objects"]) for finding in findings}
