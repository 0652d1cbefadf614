"""No command, flag, setting, HTTP route or metric name of an earlier release disappears."""

import contextlib
import pathlib

import pytest

import install
from command_line import binary
from interface import Interface

LISTS = sorted((install.HERE / "releases").glob("*/interface.txt"))


@pytest.fixture(scope="module")
def interface():
    with contextlib.closing(Interface(pathlib.Path(binary()))) as one:
        yield one


@pytest.mark.parametrize("kind", ["command", "setting", "route", "page", "control", "metric"])
def test_nothing_is_missing(interface, kind):
    entries = {line for path in LISTS for line in path.read_text().splitlines() if line.startswith(f"{kind} ")}
    assert entries
    assert list(interface.missing(sorted(entries))) == []


@pytest.mark.parametrize("entry", [
    "command menzil gone", "command menzil ctl gone", "command menzil bench gone", "command menzil server: --gone",
    "command menzil ctl list_queues: --gone", "command menzil ctl ping: -Z", "command menzil bench amqp: --gone",
    "command menzil ctl declare: gone", "setting gone", "setting ldap.gone", "setting oauth2.gone",
    "setting auth_http.gone", "setting users.gone", "setting mqtt_listeners.gone", "setting mqtt_topics.gone",
    "setting mqtt_session_message_max", "route GET /api/gone", "route DELETE /api/overview", "page /api/gone",
    "control gone", "metric menzil_gone",
])
def test_a_missing_entry_is_noticed(interface, entry):
    assert list(interface.missing([entry])) == [entry]
