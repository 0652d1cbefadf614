"""A seeded fleet of sensors, and what its series must contain."""

import collections
import json
import pathlib
import random
import subprocess
import time

import pytest

import install

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
STEPS = {"5m": 5 * MINUTE, "15m": 15 * MINUTE, "1h": HOUR, "1d": DAY}
# Midnight in UTC, three days ago.
START = (int(time.time()) * 1000 // DAY - 3) * DAY
RULE = {"collection": "readings", "topic": "site/#", "time_field": "ts", "topic_levels": "site/{site}/{device}",
        "series": True}
AT = "series/%2F/readings"

DUCKDB = """
import duckdb, json, sys
file, queries = sys.argv[1], json.loads(sys.argv[2])
duckdb.sql("create table docs as select json from read_ndjson_objects(?)", params=[file])
print(json.dumps([duckdb.sql('''
    select epoch_ms(timezone($2, time_bucket($1::interval, timezone($2, to_timestamp(ms / 1000))))) as start, name,
           count(*), min(value), max(value), avg(value), last(value order by ms, id)
    from (select (json ->> '_time')::bigint as ms, (json ->> '_id')::bigint as id, json ->> $3 as name,
                 (json ->> $4)::double as value
          from docs where json_type(json, $4) in ('BIGINT', 'UBIGINT', 'DOUBLE'))
    group by all order by start, name''', params=[step, zone, by, f"$.{field}"]).fetchall()
    for step, zone, by, field in queries]))
"""


def fleet(seed, count):
    """Messages in no order of time, with repeated times, and with values that are no numbers."""
    dice = random.Random(seed)
    for _ in range(count):
        when = START + dice.randrange(0, 2 * DAY, 4 * MINUTE)
        reading = {"ts": dice.choice([when, when // 1000, when * 1000]), "air": {"rh": dice.randrange(100)},
                   "temp": "error" if dice.random() < 0.05 else round(dice.uniform(-20, 30), 2)}
        yield f"site/s{dice.randrange(2)}/d{dice.randrange(3)}", json.dumps(reading).encode()


def send(node, messages):
    client, messages = node.mqtt(), list(messages)
    for start in range(0, len(messages), 500):
        client.publish_all(messages[start:start + 500])
    client.disconnect()


def documents(api):
    answer = api.request("POST", "collections/%2F/readings/export", {})
    assert answer.status == 200, answer
    return [json.loads(line) for line in answer.body.splitlines()]


def with_times(docs):
    """Adds `_time` to documents of `fleet` whose rule had no `time_field`."""
    return [one | {"_time": int(f"{one['ts']}000"[:13])} for one in docs]


def bucket(start, topic, count, low, high, mean, last, by="topic"):
    return {"time": start, by: topic, "count": count, "min": low, "max": high, "avg": pytest.approx(mean, abs=1e-9),
            "last": last}


def expected(docs, step):
    """The buckets of `temp` by topic."""
    groups = collections.defaultdict(list)
    for one in sorted(docs, key=lambda one: (one["_time"], one["_id"])):
        if isinstance(one.get("temp"), int | float):
            groups[one["_time"] // STEPS[step] * STEPS[step], one["_topic"]].append(one["temp"])
    return [bucket(*key, len(values), min(values), max(values), sum(values) / len(values), values[-1])
            for key, values in sorted(groups.items())]


def check(api, docs=None, steps=tuple(STEPS)):
    """Compares the series with `docs`, by default with the stored documents."""
    docs = documents(api) if docs is None else docs
    assert docs
    for step in steps:
        assert api.get(AT, field="temp", step=step, by="topic") == expected(docs, step), step
    latest = {one["_topic"]: {"topic": one["_topic"], "time": one["_time"], "value": one["temp"]}
              for one in sorted(docs, key=lambda one: (one["_time"], one["_id"]))
              if isinstance(one.get("temp"), int | float)}
    found = [{key: one[key] for key in ("topic", "time", "value")} for one in api.get(f"{AT}/latest", field="temp")]
    assert found == [latest[topic] for topic in sorted(latest)]


def check_arrivals(api, docs=None):
    docs = documents(api) if docs is None else docs
    arrivals = {one["_topic"]: one["_id"] // 1000 for one in docs if isinstance(one.get("temp"), int | float)}
    assert {one["topic"]: one["received_at"] for one in api.get(f"{AT}/latest", field="temp")} == arrivals


def check_with_duckdb(api, folder):
    check_arrivals(api)
    file = folder / "export.ndjson"
    file.write_text("".join(json.dumps(one) + "\n" for one in documents(api)))
    steps = {"1m": "1 minute", "15m": "15 minutes", "1h": "1 hour", "6h": "6 hours", "1d": "1 day", "1w": "1 week"}
    queries = [(step, zone, by, field) for step in steps for zone in ("UTC", "Europe/Istanbul", "Asia/Kathmandu")
               for by in ("topic", "site") for field in ("temp", "air.rh")]
    python = install.python("duckdb", pathlib.Path(__file__).with_name("duckdb.requirements"))
    asked = [(steps[step], zone, by.replace("topic", "_topic"), field) for step, zone, by, field in queries]
    answers = json.loads(subprocess.check_output([python, "-c", DUCKDB, file, json.dumps(asked)]))
    for (step, zone, by, field), rows in zip(queries, answers, strict=True):
        found = api.get(AT, field=field, step=step, timezone=zone, by=by)
        assert rows and found == [bucket(*row, by=by) for row in rows], (step, zone, by, field)
