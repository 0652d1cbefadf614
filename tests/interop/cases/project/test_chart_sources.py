"""The Helm chart follows the version, the alert rules and the settings. tests/soak/test_helm.py installs it."""

import subprocess
import sys

import install

GENERATE = install.ROOT / "packaging" / "helm" / "generate"


def test_the_generated_parts_of_the_chart_are_current():
    done = subprocess.run([sys.executable, GENERATE, "--check"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
