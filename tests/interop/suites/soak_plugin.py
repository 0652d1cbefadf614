"""The pytest plugin of scripts/soak-tests."""

import os

import pytest


def pytest_runtest_setup() -> None:
    """Hides MENZIL_BINARY from child processes, since a server refuses it as an unknown setting.

    Tests still find it in os.environ, which os.unsetenv leaves alone."""
    os.unsetenv("MENZIL_BINARY")


def pytest_sessionfinish(session: pytest.Session) -> None:
    """A skipped test fails the run."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if reporter is not None and reporter.stats.get("skipped"):
        reporter.write_line("\nA test was skipped, which fails this run.", red=True)
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
