"""A pytest plugin: a skipped test fails the run."""

import pytest


def pytest_sessionfinish(session: pytest.Session) -> None:
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if reporter is not None and reporter.stats.get("skipped"):
        reporter.write_line("\nA test was skipped, which fails this run.", red=True)
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
