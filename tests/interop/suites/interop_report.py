"""A pytest plugin: runs what the list says, and writes one JSON line per test for `run`.

The list (INTEROP_LIST) has one test id per line; an id without its `[parameters]` stands for all of
them. `- id  # reason` leaves a test out. The longest matching entry wins. A test that the list does not
know fails, and so does an entry that no test answers to: the list stays complete by itself.

INTEROP_SHARED_ONLY marks the second pass, which has other storage settings. It leaves out the cases that only use
brokers of their own, and the TLS variants of the clients' tests (ids that match INTEROP_TLS_TESTS).

SHORT_TESTS keeps one in eight of the TLS variants of the tests that also run without TLS.
"""

import json
import os
import re

import pytest

RANK = {"passed": 0, "skipped": 1, "failed": 2}
SHARED_FIXTURES = {"target", "mqtt_address", "restart"}
SHARED_VARIABLES = re.compile(r"AMQP_(PORT|URL)|(MQTT|MQTT_WS|HTTP)_PORT|INTEROP_DATA|control\.ask")


def uses_shared_broker(item):
    if "cases" not in item.path.parts[-3:-1]:
        return True
    return bool(SHARED_FIXTURES.intersection(item.fixturenames) or SHARED_VARIABLES.search(item.path.read_text()))


def read_list(path):
    """{id: reason, or None if it runs}"""
    entries = {}
    with open(path) as lines:
        for line in lines:
            entry, _, reason = line.partition("#")
            entry = entry.strip()
            if entry.startswith("- "):
                assert reason.strip(), f"{entry}: no reason given"
                entries[entry[2:].strip()] = reason.strip()
            elif entry:
                entries[entry] = None
    return entries


def entry_for(nodeid, entries):
    """The entry that speaks for this test: itself, it without parameters, its class or its file."""
    candidate = nodeid
    if candidate in entries:
        return candidate
    candidate = candidate.partition("[")[0]
    while candidate:
        if candidate in entries:
            return candidate
        candidate = candidate.rpartition("::")[0]
    return None


def repeated_over_tls(items, tls):
    """The tests in `tls` that also run without TLS."""
    plain = {item.originalname for item in items if item not in tls}
    return [item for item in tls if item.originalname in plain]


class Report:
    def __init__(self):
        self.file = open(os.environ["INTEROP_REPORT"], "a")
        self.found = {}
        self.unknown = []
        self.shared = set()

    def write(self, test, outcome, seconds, detail=""):
        self.file.write(json.dumps({"test": test, "outcome": outcome, "seconds": seconds, "detail": detail,
                                    "shared": test in self.shared}) + "\n")
        self.file.flush()

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items):
        path, pattern = os.environ.get("INTEROP_LIST"), os.environ.get("INTEROP_PATTERN", "")
        if path:
            entries = read_list(path) if os.path.exists(path) else {}
            used = set()
            kept = []
            for item in items:
                entry = entry_for(item.nodeid, entries)
                used.add(entry)
                if entry is None:
                    self.write(item.nodeid, "failed", 0.0, "the list does not know this test")
                elif entries[entry] is None:
                    kept.append(item)
            for entry in entries.keys() - used:
                self.write(entry, "failed", 0.0, "the list names a test that does not exist")
            items[:] = kept
        items[:] = [item for item in items if pattern in item.nodeid]
        tls = [item for item in items if re.search(os.environ.get("INTEROP_TLS_TESTS", "^$"), item.nodeid)]
        if os.environ.get("INTEROP_BROKER") != "menzil":
            for item in tls:
                item.add_marker(pytest.mark.skip("this broker was started without a TLS listener"))
        self.shared = {item.nodeid for item in items if item not in tls and uses_shared_broker(item)}
        if "SHORT_TESTS" in os.environ:
            repeated = repeated_over_tls(items, tls)
            omitted = set(repeated) - set(repeated[::8])
            items[:] = [item for item in items if item not in omitted]
        if os.environ.get("INTEROP_SHARED_ONLY"):
            items[:] = [item for item in items if item.nodeid in self.shared]

    def pytest_runtest_logreport(self, report):
        if report.outcome == "rerun":
            return
        seconds, outcome, detail = self.found.get(report.nodeid, (0.0, "passed", ""))
        seconds += report.duration
        if RANK[report.outcome] > RANK[outcome]:
            outcome = report.outcome
            detail = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
            if outcome == "failed":
                detail += "".join(f"\n--- {name}\n{text[-3000:]}" for name, text in report.sections)
        self.found[report.nodeid] = seconds, outcome, detail
        if report.when == "teardown":
            self.write(report.nodeid, outcome, seconds, detail)

    def pytest_collectreport(self, report):
        if report.failed:
            self.write(report.nodeid, "failed", 0.0, str(report.longrepr))
        elif report.skipped:
            self.write(report.nodeid, "skipped", 0.0, report.longrepr[2])


def pytest_configure(config):
    config.pluginmanager.register(Report(), "interop-report-lines")
