"""`menzil documents series` and `latest`."""

import contextlib
import datetime
import json
import os
import pty
import re
import subprocess
import termios
import unicodedata

import pytest

from command_line import binary, menzil
from mqtt_node import node  # noqa: F401
from support.series import AT, DAY, HOUR, RULE, START, fleet, send

DATE = datetime.datetime.fromtimestamp(START / 1000, datetime.UTC).date()


@pytest.fixture
def own(node):
    own = node(mqtt_control_characters="true")
    own.api().put("ingest-rules/%2F/readings", RULE)
    return own


def run(own, command, *words, columns=80, code=0):
    done = subprocess.run([binary(), "documents", command, "readings", *map(str, words), "--data-dir", own.data],
                          capture_output=True, text=True, timeout=120, env=os.environ | {"COLUMNS": str(columns)})
    assert done.returncode == code, done.stderr
    return done


def hourly(own, topic, values, field="temp"):
    send(own, [(topic, json.dumps({"ts": START + hour * HOUR, field: value}).encode())
               for hour, value in enumerate(values) if value is not None])


def cells(done):
    return [line.split() for line in done.stdout.splitlines()]


def width(line):
    return sum(1 + (unicodedata.east_asian_width(character) == "W") for character in line)


def test_json_is_the_result_of_the_api(own):
    send(own, fleet(1, 300))
    for command, route, options in [
        ("series", AT, {}),
        ("series", AT, {"step": "1d", "by": "site", "timezone": "-03:00", "topic": "site/+/d1"}),
        ("series", AT, {"step": "1h", "from": f"{DATE}T06:00+03:00", "to": START + DAY, "topic": "site/s1/#"}),
        ("latest", f"{AT}/latest", {"topic": "site/s0/+", "silent": "1ms"}),
    ]:
        flags = [word for name, value in options.items() for word in (f"--{name}", value)]
        expected = own.api().get(route, field="air.rh", **options)
        for field in ["air.rh"], ["--field", "air.rh"]:
            printed = run(own, command, *field, "--json", *flags).stdout
            assert expected and [json.loads(line) for line in printed.splitlines()] == expected
    assert json.loads(run(own, "latest", "--json").stdout) == own.api().get(f"{AT}/fields")
    assert run(own, "latest", "temp", "--silent", "1w", "--json").stdout == ""


def test_a_pipe_gets_tables(own):
    hourly(own, "site/a/x", [1, 2, 2])
    hourly(own, "site/b/y", [-0.25])
    assert cells(run(own, "series", "temp", "--step", "6h", "--by", "site", "--timezone", "+06:00")) == [
        ["time", "site", "count", "min", "max", "avg", "last"],
        [f"{DATE}T06:00:00+06:00", "a", "3", "1", "2", "1.667", "2"],
        [f"{DATE}T06:00:00+06:00", "b", "1", "-0.25", "-0.25", "-0.25", "-0.25"], ["2", "buckets"]]
    titles, first, second, total = cells(run(own, "latest", "temp"))
    assert (titles, total) == (["topic", "value", "time", "age"], ["2", "topics"])
    assert first[:3] == ["site/a/x", "2", f"{DATE}T02:00:00Z"]
    assert second[:3] == ["site/b/y", "-0.25", f"{DATE}T00:00:00Z"]
    assert re.fullmatch(r"[\dms]+", first[3]), "the age is measured by arrival"
    listed = run(own, "series")
    assert cells(listed)[:2] == [["field", "topics"], ["temp", "2"]]
    assert f"Topic levels: site, device\nReadings from {DATE}T00:00:00Z to {DATE}T02:00:00Z\n" in listed.stdout


def test_the_chart_has_each_value_at_its_height_and_time(own):
    hourly(own, "site/a/x", [0, 10, None, 4])
    hourly(own, "site/a/y", [None, None, None, 8])
    lines = run(own, "series", "temp", "--step", "1h", "--chart", columns=64).stdout.splitlines()
    assert lines[0] == f"temp per 1h, {DATE} to {DATE} 04:00 (UTC)"
    rows = {int(line[:2]): line[4:].ljust(60) for line in lines if "┤" in line}
    assert rows == {value: "".join(mark * 15 for mark in marks) for value, marks in
                    {10: " ━  ", 8: "   ░", 6: "   ━", 4: "   ░", 2: "    ", 0: "━   "}.items()}
    assert lines[-3] == "   └" + ("┬" + "─" * 14) * 4
    assert lines[-2].index("03:00") == 4 + 45
    assert lines[-1] == "━ mean 5.5  ░ min 0, max 10  last 8  count 4"


def test_groups_share_one_scale(own):
    hourly(own, "site/a/x", [0, 8])
    hourly(own, "site/a/y", [None, 4.5])
    chart = run(own, "series", "temp", "--step", "1h", "--by", "device", "--chart")
    titles, first, second = chart.stdout.splitlines()[1:4]
    assert titles.split() == ["device", "min", "max", "last"]
    assert re.fullmatch(r"x +▁{29}█{29} +0 +8 +8", first), first
    assert re.fullmatch(r"y {35}▅{29} +4.5 +4.5 +4.5", second), second


def test_any_values_and_names_fit_any_width(own):
    fields = {"flat": [5, 5], "zero": [0], "huge": [-1e100, 1e100], "tiny": [1e-300, 5e-324], "close": [1e15, 1e15 + 1]}
    for field, values in fields.items():
        hourly(own, f"site/a/{'冷蔵庫' * 30}", values, field)
        for columns in 30, 81:
            for words, mark in ([], "━"), (["--by", "topic"], "▁"):
                lines = run(own, "series", field, "--chart", *words, columns=columns).stdout.splitlines()
                assert max(map(width, lines)) <= columns and len(lines) < 30, lines
                assert any(mark in line and "mean" not in line for line in lines), lines


def test_a_terminal_gets_a_chart_of_its_width(own):
    hourly(own, "site/a/x", [1, 2, 3])

    def on_terminal(*words):
        terminal, device = pty.openpty()
        termios.tcsetwinsize(device, (24, 57))
        command, written = [binary(), "documents", "series", "readings", "temp", *words, "--data-dir", own.data], b""
        with subprocess.Popen(command, stdout=device, env={}) as process:
            os.close(device)
            with open(terminal, "rb", 0) as reader, contextlib.suppress(OSError):
                while chunk := reader.read(4096):
                    written += chunk
        assert process.returncode == 0
        return written.decode().splitlines()

    assert [len(line) for line in on_terminal() if "└" in line] == [57]
    assert on_terminal("--table")[-1] == "3 buckets"


def test_names_cannot_control_the_terminal(own):
    name = "\x1b[2J\x9b\u202e\n"
    hourly(own, f"site/a/{name}", [1, 2], f"t{name}")
    field = own.api().get(f"{AT}/fields")["fields"][0]["name"]
    for words in (["series"], ["series", field, "--by", "device"], ["series", field, "--by", "topic", "--chart"],
                  ["latest", field], ["latest", f"x{name}"]):
        for more in [[]] if "--chart" in words else [[], ["--json"]]:
            done = run(own, *words, *more, columns=200)
            text = done.stdout + done.stderr
            assert "[2J" in text and not re.search("[\x1b\x9b\u202e]", text), text


def test_notes_and_errors_name_the_fix(own, until):
    hourly(own, "site/a/x", [1, 2])
    assert run(own, "series", "temp", "--from", "now-1h").stderr == ""
    assert "no series has the field 'tmp'" in run(own, "series", "tmp", "--chart").stderr
    assert "no series matches --topic" in run(own, "latest", "temp", "--topic", "other/#").stderr
    assert "use topic, site, device" in run(own, "series", "temp", "--by", "room", code=1).stderr
    assert "Europe/Istanbul" in run(own, "latest", "temp", "--timezone", "Mars", code=2).stderr
    assert "no virtual host 'other'" in run(own, "latest", "temp", "--vhost", "other", code=1).stderr
    url = f"http://guest:guest@{own.host}:{own.api().port}"
    assert "site/a/x" in menzil("documents", "latest", "readings", "temp", "--url", url)
    own.api().put("ingest-rules/%2F/readings", RULE | {"max_documents": 1})
    until(lambda: "retention has deleted" in run(own, "series", "temp", "--step", "1m").stderr)
    assert run(own, "series", "temp", "--step", "1h").stderr == ""
