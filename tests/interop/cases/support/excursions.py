"""Readings that cause alerts, and the excursions that a collection must have."""

import contextlib
import json
import pathlib
import sqlite3
import subprocess

import install
from support.series import AT, MINUTE, START, documents

WARM = {"name": "warm", "field": "celsius", "above": 8, "for_seconds": 300}
RULE = {"collection": "readings", "topic": "cold/#", "time_field": "ts", "series": True, "alerts": [WARM]}

DUCKDB = """
import duckdb, json, sys
print(json.dumps(duckdb.sql('''
    with readings as (
        select _topic as topic, _time as ms, _id as id, celsius, celsius > 8 as is_warm,
               count(*) filter (celsius <= 8) over device as run, lead(_time) over device as next_ms
        from read_ndjson(?) window device as (partition by _topic order by _time, _id))
    select topic, min(ms), last(next_ms order by ms, id), max(celsius) from readings where is_warm
    group by topic, run having max(ms) - min(ms) >= 300000 order by 1, 2''', params=[sys.argv[1]]).fetchall()))
"""


def reading(device, time, celsius):
    return f"cold/{device}", json.dumps({"ts": time, "celsius": celsius}).encode()


def at(minute):
    return START + minute * MINUTE


def by_minute(device, values, first=0):
    """One reading every five minutes."""
    return [reading(device, at(first + 5 * number), value) for number, value in enumerate(values)]


def excursions(api, alert="warm", **query):
    """The topic, start, end and peak of each, sorted."""
    found = api.get(f"{AT}/excursions", **query)["excursions"]
    assert not any(one.get("approximate") for one in found), found
    rows = [[one["topic"], one["start"], one["end"], one.get("peak")] for one in found if one["alert"] == alert]
    return sorted(rows, key=lambda row: (*row[:2], row[2] is None, *row[2:]))


def excursions_by_duckdb(api, folder):
    file = folder / "export.ndjson"
    file.write_text("".join(json.dumps(one) + "\n" for one in documents(api)))
    python = install.python("duckdb", pathlib.Path(__file__).with_name("duckdb.requirements"))
    return json.loads(subprocess.check_output([python, "-c", DUCKDB, file]))


def have_equal_alerts(nodes):
    def rows(node):
        url = f"file:{node.data}/collections/menzil.sqlite?mode=ro"
        with contextlib.suppress(sqlite3.OperationalError), contextlib.closing(sqlite3.connect(url, uri=True)) as db:
            return db.execute("select * from _alerts_readings order by id").fetchall()
        return None

    first, *others = map(rows, nodes)
    return first and all(other == first for other in others)
