"""The options of ingest rules for devices' clocks and payloads, their findings, and the preview."""

import base64
import datetime
import json
import time
import zoneinfo

from command_line import menzil
from mqtt_node import node  # noqa: F401
from support.collection_files import checkpoint, restore
from support.doctor_repairs import clears
from support.ingest import postgres, postgres_server, sink  # noqa: F401
from support.series import AT, START, documents, send

PREVIEW = "previews/ingest-rule/%2F"
PACK = [{"bn": "f1/", "bt": START // 1000, "n": "temp", "v": 4}, {"n": "humidity", "v": 80},
        {"n": "temp", "t": 60, "v": 5}, {"bn": "f2/", "bv": 10, "n": "temp", "v": 2}, {"n": "door", "vb": True}]
SETTINGS = """
[[ingest_rules]]
collection = "readings"
topic = "cold/#"
series = true
time_field = "ts"
timezone = "Europe/Istanbul"
split_path = "readings"
text_numbers = "on"
fields = [{name = "c", min = -40, max = 85.5}]

[[ingest_rules.alerts]]
name = "warm"
field = "c"
above = 8
"""


def set_rule(own, name="cold", **options):
    rule = {"collection": "readings", "topic": f"{name}/#", "series": True}
    own.api().put(f"ingest-rules/%2F/{name}", rule | options)


def encode(payload):
    return payload if isinstance(payload, bytes) else json.dumps(payload).encode()


def publish(own, topic, *payloads):
    """Returns all documents, once these are stored."""
    send(own, [(topic, encode(payload)) for payload in payloads])
    return documents(own.api())


def series(own, field):
    """The count and the maximum by topic, on which rollups and documents must agree."""
    results = []
    for step in "1d", "5m":
        totals = {}
        for one in own.api().get(AT, field=field, step=step, by="topic"):
            count, high = totals.get(one["topic"], (0, one["max"]))
            totals[one["topic"]] = count + one["count"], max(high, one["max"])
        results.append(totals)
    assert results[0] == results[1]
    return results[0]


def finding(own, kind):
    return " ".join(one["text"] + one["fix"] for one in own.api().get("doctor")["findings"] if one["kind"] == kind)


def local(zone, seconds):
    return datetime.datetime.fromtimestamp(seconds, zoneinfo.ZoneInfo(zone)).strftime("%Y-%m-%dT%H:%M:%S")


@clears("device_clock")
def test_local_and_reset_clocks(node, until):
    own, now = node(), int(time.time())
    zones = {"east": "Europe/Istanbul", "west": "America/Bogota"}
    for name in zones:
        set_rule(own, name, time_field="Time")

    def are_both_named():
        for name, zone in zones.items():
            publish(own, f"{name}/a", {"Time": local(zone, time.time()), "c": 4})
        return all(words in finding(own, "device_clock") for words in ("east/a", "ahead", "west/a", "5 h behind"))

    until(are_both_named)
    assert publish(own, "west/a", {"Time": 946684860, "c": 15})[-1]["_time_error"] == "implausible"
    assert own.api().get(f"{AT}/latest", field="c", topic="west/a")[0]["value"] == 15
    for name, zone in zones.items():
        set_rule(own, name, time_field="Time", timezone=zone, max_lateness_seconds=7200)
        assert publish(own, f"{name}/a", {"Time": local(zone, now), "c": 4})[-1]["_time"] == now * 1000
    late = publish(own, "west/a", {"Time": START, "c": 4})[-1]
    assert (late["_time"], late["_time_error"]) == (late["_received_at"], "late")
    until(lambda: not finding(own, "device_clock"))


@clears("skipped_values")
def test_skipped_values_are_named_and_options_read_only_later_ones(node, sink, until):
    own = node(**sink)
    set_rule(own, topic_levels="cold/{room}")
    plain = publish(own, "cold/7", b"+4.2", b"04.2", b"4.2\0", b"nan", {"payload": "0102", "port": "a"})
    assert [one["payload"] for one in plain[:3]] == ["+4.2", "04.2", "NC4yAA=="]
    assert series(own, "payload") == {"cold/7": (3, 4.2)}
    payloads = [{"id": device, "c": c, "sht": "4.21", "open": True, "e": {"power": [10, 20]}}
                for device, c in [(1, 14), (2, -18), (1, 327.67)]]
    publish(own, "cold/7", *payloads, PACK, {"readings": [{"c": 1}]})
    options = "`text_numbers`", "`booleans`", "`arrays`", "`device_field`", "`senml`", "`split_path`", "e.power"
    until(lambda: all(option in finding(own, "skipped_values") for option in options))

    set_rule(own, topic_levels="cold/{room}", text_numbers=True, booleans=True, arrays=True, device_field="id",
             fields=[{"name": "*"}, {"name": "c", "max": 85}])
    publish(own, "cold/7", *payloads[:2])
    until(lambda: not finding(own, "skipped_values"))
    own.crash()
    publish(own, "cold/7", payloads[2])
    assert series(own, "c") == {"cold/7": (3, 327.67), "cold/7/1": (1, 14), "cold/7/2": (1, -18)}
    for field, value in ("sht", 4.21), ("open", 1), ("e.power.1", 20):
        assert series(own, field) == {"cold/7/1": (2, value), "cold/7/2": (1, value)}
    assert {one["room"] for one in own.api().get(AT, field="c", by="room")} == {"7"}


def test_senml_and_nested_arrays_are_split(node, sink, tmp_path):
    own = node(**sink)
    set_rule(own, senml=True)
    set_rule(own, "van", split_path="data.readings", device_field="van", time_field="ts")
    assert [one["_time"] - START for one in publish(own, "cold/g", PACK)] == [0, 0, 60_000, 0, 0]
    batch = {"van": "v1", "ts": 5, "data": {"unit": "C", "readings": [{"ts": START, "temp": n} for n in (1, 2)]}}
    stored = publish(own, "van/up", {"van": "v1", "ts": START, "temp": 3}, batch)
    assert (stored[-1]["_outer"], stored[-1]["data"], stored[-1]["_time"]) == ({"ts": 5}, {"unit": "C"}, START)
    if not sink:
        checkpoint(own)
        menzil("backup", tmp_path / "backup", "--data-dir", own.data)
        restore(own, tmp_path / "backup", "restored")
        assert documents(own.api()) == stored
    assert series(own, "temp") == {"cold/g/f1": (2, 5), "cold/g/f2": (1, 12), "van/up/v1": (3, 3)}
    assert series(own, "door") == {"cold/g/f2": (1, 1)}


def test_a_preview_shows_readings_and_refuses_wrong_rules(node):
    api = node().api()
    for rule, payload, readings, note in [
        ({}, b" -04.50\r\n\0\0", {"7 payload": -4.5}, ""),
        ({}, b"\xef\xbb\xbf+4", {"7 payload": 4}, ""),
        ({}, {"_outer": 1, "_senml": {"a": 2}}, {"7 _outer": 1, "7 _senml.a": 2}, ""),
        ({}, b"007", {"7 payload": 7}, ""),
        ({}, {"payload": "007", "port": "a"}, {}, "`text_numbers`"),
        ({}, {"payload": "01e5"}, {}, "`text_numbers`"),
        ({"alerts": [{"name": "dead", "silent_seconds": 9}]}, b"007", {"7 payload": 7}, ""),
        ({"alerts": [{"name": "warm", "field": "celsius", "above": 8}]}, {"c": 9}, {"7 c": 9}, "gets no reading"),
        ({}, {"c": "4"}, {}, "`text_numbers`"),
        ({"text_numbers": False}, {"c": "4"}, {}, ""),
        ({"text_numbers": True, "topic_levels": "{room}"}, {"c": "+4", "d": "inf", "e": ""}, {"7 c": 4}, ""),
        ({"text_numbers": True}, base64.b64decode("1234"), {}, "not valid JSON"),
        ({"arrays": True}, {"a": [None, 2], "b": [1] * 17}, {"7 a.1": 2}, "more than 16"),
        ({"fields": [{"name": "a"}]}, {"a": {"b": 1}, "ab": 2, "c": True}, {"7 a.b": 1}, ""),
        ({"fields": [{"name": "a", "min": 1}]}, {"a": 0.5}, {}, "valid range"),
        ({"device_field": "id"}, {"id": 2**63 + 1, "c": 1}, {f"7/{2**63 + 1} c": 1}, ""),
        ({"device_field": "id"}, {"c": 1}, {"7 c": 1}, "`device_field`"),
        ({"split_path": "a"}, {"a": [1] * 100, "b": "x" * 100_000}, {}, "too long"),
        ({"senml": True}, [{"bn": "urn:a", "u": "lat", "v": 1, "t": -5}, {"n": ":w", "s": 2}],
         {"7/urn:a lat": 1, "7/urn:a w_sum": 2}, ""),
        ({"senml": True}, [{"bn": "urn:dev:10e2", "n": "temp", "v": 1}, {"bn": "f2.", "n": "temp", "v": 2}],
         {"7/urn:dev:10e2 temp": 1, "7/f2 temp": 2}, ""),
        ({"device_field": "a.id"}, {"a": {"id": 10**20 + 1}, "c": 1}, {f"7/{10**20 + 1} c": 1}, ""),
        ({"split_path": "b"}, {"a": [{"c": 1}]}, {}, "`split_path`"),
        ({"split_path": "b"}, {"a": [{"c": 1}], "b": [{"c": 2}]}, {"7 c": 2}, ""),
        ({}, {"a": ["4.2"]}, {}, "`arrays`"),
        ({"senml": True}, [{"n": "a", "bv": 1, "v": "4"}, {"n": "b", "vs": "2"}], {"7 a": 5}, "`text_numbers`"),
        ({"time_field": "t", "max_lateness_seconds": 4 * 10**9}, {"t": "2000-06-01", "c": 1}, {"7 c": 1}, ""),
        ({"topic": "other"}, {"c": 1}, {}, "does not match"),
        ({"exchange": "amq.topic", "booleans": True}, {"c": False}, {"7 c": 0}, ""),
    ]:
        found = api.post(PREVIEW, {"rule": rule | {"series": True}, "topic": "7", "payload_encoding": "base64",
                                   "payload": base64.b64encode(encode(payload)).decode()})
        assert {f"{one['topic']} {one['field']}": one["value"] for one in found["readings"]} == readings, rule
        assert note in " ".join(found["notes"]) if note else not found["notes"], (rule, found["notes"])
    for rule, words in [
        ({"time_field": "t", "timezone": "Mars"}, "is unknown"), ({"timezone": "UTC"}, "needs time_field"),
        ({"senml": True, "split": False}, "omit split"), ({"senml": True, "time_field": "t"}, "omit time_field"),
        ({"fields": [{"name": "a", "min": 2, "max": 1}]}, "exceeds"), ({"fields": ["a"]}, "with a name"),
        ({"alerts": [{"name": "dead", "silent_seconds": 600}]}, "need series"), ("absent", "no ingest rule"),
        ({"device_field": "_id"}, "_original._id"),
    ]:
        answer = api.request("POST", PREVIEW, {"rule": rule, "topic": "a", "payload": ""})
        assert answer.status == 400 and words in answer.json["reason"], rule
    assert api.get("collections/%2F") == []


def test_a_rule_of_the_settings_can_be_exported_and_previewed(node):
    own, other = node(SETTINGS), node()
    other.api().post("definitions", own.api().get("definitions"))
    assert other.api().get("ingest-rules") == [own.api().get("ingest-rules")[0] | {"from_settings": False}]
    payload = {"readings": [{"ts": local("Europe/Istanbul", START // 1000), "c": c} for c in ("4.5", 86)]}
    for each in own, other:
        assert publish(each, "cold/a", payload)[0]["_time"] == START
        assert series(each, "c") == {"cold/a": (1, 4.5)}
    text = menzil("documents", "preview", "readings", "cold/a", "--data-dir", own.data, input=json.dumps(payload))
    assert "T00:00:00Z" in text and "valid range" in text
