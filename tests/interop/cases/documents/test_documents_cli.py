"""`menzil documents`."""

import contextlib
import csv
import json
import os
import pty
import subprocess

import pytest

from command_line import binary, menzil
from mqtt_node import node  # noqa: F401
from support.readings import READINGS, add_user, broker, fill, publish  # noqa: F401


@pytest.fixture
def documents(broker):
    return lambda *words, **options: menzil("documents", *words, "--data-dir", broker.data, **options)


def lines(text):
    return [json.loads(line) for line in text.splitlines()]


def cells(table):
    return [line.split() for line in table.splitlines()]


def read_csv(file):
    with file.open(newline="") as text:
        return list(csv.DictReader(text))


def on_terminal(broker, stream, *words):
    """What the command writes to that stream, which is a terminal."""
    terminal, device = pty.openpty()
    command, written = [binary(), "documents", *words, "--data-dir", broker.data], b""
    with subprocess.Popen(command, env=os.environ | {"TERM": "xterm"}, **{stream: device}) as process:
        os.close(device)
        with open(terminal, "rb", 0) as reader, contextlib.suppress(OSError):
            while chunk := reader.read(4096):
                written += chunk
    assert process.returncode == 0
    return written.decode()


def test_tables_and_json(broker, documents):
    assert documents("find", "readings") == "0 documents\n"
    publish(broker, READINGS)
    broker.api().put("collections/%2F/readings/indexes/room")
    [listed] = lines(documents("list", "--json"))
    assert cells(documents("list"))[1] == ["readings", "3", str(listed["bytes"]), "0", "0", "0", "room"]
    assert cells(documents("find", "readings"))[0] == "_id _received_at _topic gps.lat gps.lon room temp".split()
    warm = ["readings", '{"temp": {"$gt": 0}}']
    assert cells(documents("find", *warm, "--sort", '{"temp": -1, "room": -1}', "--fields", "temp,gps.lat")) == [
        ["temp", "gps.lat"], ["9"], ["4", "41"], ["2", "documents"]]
    page = ["--skip", 1, "--limit", 1, "--projection", '{"temp": 1, "_id": 0}', "--json"]
    assert lines(documents("find", "readings", *page)) == [{"temp": 4}]
    assert (documents("count", *warm), lines(documents("count", "readings", "--json"))) == ("2\n", [{"count": 3}])
    pipeline = '[{"$group": {"_id": "$room", "n": {"$sum": 1}}}, {"$sort": {"_id": 1}}]'
    assert lines(documents("aggregate", "readings", pipeline, "--json")) == [{"_id": "a", "n": 2}, {"_id": "b", "n": 1}]
    query = "SELECT count(*) AS n FROM readings"
    assert cells(documents("sql", query)) == [["n"], ["3"], ["1", "row"]]
    assert lines(documents("sql", query, "--json")) == [{"columns": ["n"], "rows": [[3]]}]


def test_errors_name_their_cause(broker, documents, tmp_path):
    kept = tmp_path / "kept"
    kept.write_text("earlier export")
    for words, code, named in [
        (["find", "readings", "{"], 2, "JSON object"),
        (["aggregate", "readings", "{}"], 2, "JSON array"),
        (["find", "readings", '{"a": {"$near": 1}}'], 1, "$near"),
        (["count", "absent"], 1, "no collection 'absent'"),
        (["list", "--vhost", "absent"], 1, "no virtual host 'absent'"),
        (["sql", "SELECT 1", "--vhost", "absent"], 1, "no virtual host 'absent'"),
        (["export", "absent", "-o", kept], 1, "no collection 'absent'"),
        (["export", "readings", "--fields", "a"], 1, "--format csv"),
        (["export", "readings", "--bom"], 1, "--format csv"),
        (["export", "readings", "--format", "csv", "--fields", "a", "-o", "/dev/full"], 1, "incomplete"),
    ]:
        assert named in documents(*words, code=code), words
    assert kept.read_text() == "earlier export"
    add_user(broker.api(), "ada", read="^other$")
    url = "http://ada:pw@{}:{}".format(*broker.place("http"))
    assert "read permission" in menzil("documents", "count", "readings", "--url", url, code=1)


def test_csv_has_every_field_and_no_formula(broker, documents, tmp_path):
    formulas = ["=1+1", "+1", "-1+1", "@A1", "\t=1", "\r=1", " =1"]
    last = {"=late": 'a,"b"\nc', "list": [1, {"a": 2}], "big": 2**63 - 1, "none": None}
    publish(broker, [*READINGS, *({"text": one} for one in formulas), *[{}] * 1200, last])
    documents("export", "readings", "-o", tmp_path / "all.csv")
    rows = read_csv(tmp_path / "all.csv")
    assert len(rows) == 1211 and [row["temp"] for row in rows[:4]] == ["-18.5", "4", "9", ""]
    assert [row["text"] for row in rows[3:10]] == ["'=1+1", "'+1", "'-1+1", "'@A1", "'\t'=1", "'\r'=1", "' =1"]
    assert (rows[1]["gps.lat"], rows[-1]["'=late"], rows[-1]["none"]) == ("41", last["=late"], "")
    assert [json.loads(rows[-1][key]) for key in ("list", "big")] == [last["list"], last["big"]]
    selected = documents("export", "readings", '{"room": "b"}', "--format", "csv", "--fields", "temp,gps.lon,absent")
    assert selected == "temp,gps.lon,absent\n4,29,\n"
    marked = documents("export", "readings", '{"room": "b"}', "--format", "csv", "--fields", "temp", "--bom")
    assert marked == "\ufefftemp\n4\n"
    assert lines(documents("export", "readings")) == broker.api().post("collections/%2F/readings/find", {"limit": 2000})


def test_documents_cannot_control_a_terminal(broker):
    text = "\x1b[2J\x9b\u202e"
    publish(broker, [{text: text}])
    for words in (["find", "readings"], ["find", "readings", "--json"], ["export", "readings"],
                  ["export", "readings", "--format", "csv"], ["sql", "SELECT json(doc), char(27) FROM readings"]):
        shown = on_terminal(broker, "stdout", *words)
        assert "[2J" in shown and not set(shown) & set("\x1b\x9b\u202e"), words
    assert json.loads(on_terminal(broker, "stdout", "export", "readings"))[text] == text


def test_progress_is_shown_only_on_a_terminal(broker, tmp_path):
    publish(broker, READINGS)
    export = ["export", "readings", "-o", tmp_path / "all"]
    assert "3/3 documents" in on_terminal(broker, "stderr", *export)
    done = subprocess.run([binary(), "documents", *export, "--data-dir", broker.data], capture_output=True, check=True)
    assert done.stdout == done.stderr == b""


@pytest.mark.parametrize("interrupt", [lambda one: one.kill9(), lambda one: one.process.terminate()],
                         ids=["kill", "stop"])
def test_an_interrupted_export_fails(broker, interrupt):
    count = fill(broker)
    command = [binary(), "documents", "export", "readings", "--data-dir", broker.data]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        first = process.stdout.readline()
        interrupt(broker)
        assert len(lines(first + process.stdout.read())) < count
        assert "the export is incomplete" in process.stderr.read()
    assert process.returncode == 1
