"""Rules that describe readings, and their series, on one node with each sink."""

import contextlib
import json
import sqlite3
import subprocess
import tarfile
import time

import pika
import pytest

import install
import rawmqtt
from command_line import menzil
from management import message
from mqtt_node import Node, node  # noqa: F401
from support.collection_files import FILE, RELEASE, checkpoint, overwrite, positions, restore
from support.doctor_repairs import clears
from support.ingest import find, postgres, postgres_server, sink  # noqa: F401
from support.readings import add_user
from support.series import (
    AT,
    DAY,
    HOUR,
    RULE,
    START,
    check,
    check_arrivals,
    documents,
    expected,
    fleet,
    send,
    with_times,
)
from test_backup import following
from test_full_disk import small_disk  # noqa: F401


def set_rule(own, **changes):
    rule = {key: value for key, value in (RULE | changes).items() if value is not None}
    own.api().put("ingest-rules/%2F/readings", rule)


def start(node, sink, **changes):
    own = node(**sink)
    set_rule(own, **changes)
    return own


def one_each(*readings, topic="site/a/x"):
    return [(topic, one if isinstance(one, bytes) else json.dumps(one).encode()) for one in readings]


def findings(own):
    return {one["kind"]: one["text"] for one in own.api().get("doctor")["findings"]}


def listed(own):
    return own.api().get("collections/%2F")[0]


def refusal(own, route=AT, **options):
    answer = own.api().request("GET", route, **options)
    assert answer.status == 400, answer
    return answer.json["reason"]


def test_each_reading_counts_once_across_kills(node, sink):
    own = start(node, sink)
    for seed in range(3):
        send(own, fleet(seed, 1500))
        own.crash()
    assert len(documents(own.api())) == 4500
    check(own.api())
    assert own.api().get(f"{AT}/fields")["fields"] == [{"name": "air.rh", "topics": 6}, {"name": "temp", "topics": 6}]


def test_a_query_selects_by_topic_and_time_and_names_its_limits(node, sink):
    own = start(node, sink)
    send(own, one_each({"ts": START, "temp": 1}, {"ts": START + HOUR, "temp": 2}, {"ts": START + 2 * HOUR, "temp": 4})
         + one_each({"ts": START + 1, "temp": 8}, {"temp": 16}, topic="site/b/x'y"))
    api, iso = own.api(), time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(START // 1000))
    both = {"field": "temp", "from": iso, "to": START + 2 * HOUR}
    assert api.get(AT, step="1h", **both) == [
        {"time": START, "count": 2, "min": 1, "max": 8, "avg": 4.5, "last": 8},
        {"time": START + HOUR, "count": 1, "min": 2, "max": 2, "avg": 2, "last": 2}]
    assert [(one["site"], one["last"]) for one in api.get(AT, step="2h", by="site", **both)] == [("a", 2), ("b", 8)]
    assert [one["last"] for one in api.get(AT, step="1s", topic="site/+/x'y", **both)] == [8]
    assert api.get(AT, step="1h", topic="other/#", **both) == api.get(AT, field="none\0") == []
    assert api.request("GET", AT, **both).headers["Menzil-Step"] == "30s"
    assert api.get(f"{AT}/latest", field="temp", silent="1h") == []
    assert len(api.get(f"{AT}/latest", field="temp", silent="1ms")) == 2
    assert "use step=15m" in refusal(own, field="temp", step="1m", **{"from": "now-1y"})
    for options, words in [({"step": "hourly"}, "such as 15m"), ({"by": "room"}, "topic, site, device"),
                           ({"timezone": "Mars"}, "Europe/Istanbul"), ({"from": "then"}, "ISO 8601"),
                           ({"topic": "a/#/b"}, "topic filter"), ({"from": "now", "to": "now-1h"}, "swap"),
                           ({"field": ""}, "field is missing")]:
        assert words in refusal(own, **({"field": "temp"} | options))
    assert add_user(api, "ada", read="^other$").request("GET", f"{AT}/metrics").status == 401
    assert add_user(api, "ada", read="^readings$").get(AT, step="1h", **both)
    assert api.request("GET", "series/%2F/none", field="temp").status == 404


def test_a_query_without_from_begins_at_the_first_reading(node):
    own = start(node, {})
    send(own, one_each(*({"ts": START + minutes * 60_000, "temp": 1} for minutes in (0, 5, 10))))
    assert len(own.api().get(AT, field="temp", step="1m")) == 3


def test_a_time_from_the_future_hides_no_later_reading(node):
    own, now = start(node, {}), int(time.time())
    own.api().put("ingest-rules/%2F/another", {"collection": "readings", "topic": "#"})
    for offset, value in (3 * 3600, 4), (600, 30), (-3600, 5):
        send(own, one_each({"ts": now + offset, "temp": value}))
        (latest,) = own.api().get(f"{AT}/latest", field="temp")
        time.sleep(0.002)
    assert (latest["time"], latest["value"]) == ((now + 600) * 1000, 30)


@pytest.mark.parametrize("table", ["_rollup_1h_readings", "_series_readings", "_rollups"])
def test_a_dropped_table_is_made_again_from_the_documents(node, postgres, table):
    own = start(node, {"ingest_url": postgres.url})
    send(own, fleet(1, 1000))
    check(own.api())
    postgres.psql(f"drop table menzil.{table}")
    send(own, fleet(2, 100))
    check(own.api())


@clears("unreadable_payloads")
def test_real_devices_are_read_and_their_flaws_are_counted(node, sink, until):
    own, seconds = start(node, sink), START // 1000
    iso = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(seconds + 3 * 3600))
    good = [f"{iso}+03:00", seconds, float(seconds), str(seconds), START, START * 1000]
    bad = {"unreadable": ["yesterday", None], "implausible": [0, 946684800, START + 30 * DAY, 1e300]}
    send(own, one_each(*({"ts": one} for one in good + bad["unreadable"] + bad["implausible"]), {}))
    found = documents(own.api())
    assert [one["_time"] for one in found] == [START] * 6 + [one["_received_at"] for one in found[6:]]
    assert [one.get("_time_error") for one in found] == [
        *[None] * 6, *["unreadable"] * 2, *["implausible"] * 4, "missing"]
    send(own, one_each(b'{"ts":%d,"level":15}\0' % seconds, b'{"ts":%d,"a":nan,"b":-Infinity,"level":16}' % seconds,
                       b'{"ts":%d,"unit":"\xb0C","level":17,"big":1e308,"site":"own"}' % seconds, b'{"level":'))
    nul, nan, latin, broken = documents(own.api())[-4:]
    assert (nul["level"], nan["a"], nan["b"], latin["unit"], broken["payload"]) == (15, None, None, "°C", '{"level":')
    assert (latin["site"], latin["device"], latin["_original"]) == ("a", "x", {"site": "own"})
    assert [(one["count"], one["avg"]) for one in own.api().get(AT, field="level", step="1d")] == [(3, 16)]
    assert (listed(own)["not_json"], listed(own)["bad_times"]) == (1, 8)
    until(lambda: "8 readings" in findings(own).get("unreadable_payloads", ""))
    assert all(words in findings(own)["unreadable_payloads"] for words in ("1 payload", "site/a/x"))
    set_rule(own, topic="site/b/#")
    send(own, one_each({"ts": START}, topic="site/b/x"))
    until(lambda: "unreadable_payloads" not in findings(own))
    assert len(documents(own.api())) == 18


def test_headers_are_kept_and_arrays_are_split(node, sink, until):
    own = start(node, sink, split=True, keep_headers=True)
    own.api().put("ingest-rules/%2F/logs", {"collection": "logs", "exchange": "amq.direct", "binding_key": "log.web",
                                            "keep_headers": True, "topic_levels": "log.{host}"})
    properties = b"\x26" + rawmqtt.text("unit") + rawmqtt.text("C") + b"\x03" + rawmqtt.text("application/json")
    array = [{"ts": START, "temp": 1}, {"ts": START + 1, "temp": 3}, 7]
    own.mqtt(level=5).publish("site/a/x", json.dumps(array).encode(), 1, properties=properties)
    send(own, one_each([], [0] * 10_001))
    *elements, empty, long = documents(own.api())
    assert [(one["_element"], one["_headers"], one["_properties"], one["site"]) for one in elements] == [
        (n, {"unit": "C"}, {"content_type": "application/json"}, "a") for n in range(3)]
    assert (elements[2]["payload"], empty["payload"], len(long["payload"])) == (7, [], 10_001)
    assert [one["avg"] for one in own.api().get(AT, field="temp", step="1d")] == [2]
    until(lambda: "too long to be split" in findings(own).get("unreadable_payloads", ""))
    with pika.BlockingConnection(pika.ConnectionParameters(own.host, own.port)) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.basic_publish("amq.direct", "log.web", b"", pika.BasicProperties(headers={"PID": 7}, app_id="syslog"))
    (line,) = find(own, "logs")
    assert (line["_headers"], line["_properties"], line["host"]) == ({"PID": 7}, {"app_id": "syslog"}, "web")
    other = {"collection": "readings", "topic": "more"}
    for rule, words in [(other, "different values of split"), (RULE | {"topic_levels": "a/{time}"}, "cannot be named"),
                        (RULE | {"time_field": "$ts"}, "without `$`"), (RULE | {"series_max": 10**7}, "1000000"),
                        (RULE | {"topic": "z/#"}, "names no level")]:
        assert words in own.api().request("PUT", "ingest-rules/%2F/other", rule).json["reason"]


def test_many_long_arrays_are_each_stored_once(node, sink):
    own = start(node, sink | {"ingest_wait_seconds": 60}, split=True, time_field=None)
    send(own, one_each(*[[1] * 10_000] * 9))
    own.crash()
    assert own.api().post("collections/%2F/readings/count")["count"] == 90_000
    assert sum(one["count"] for one in own.api().get(AT, field="payload", step="1d")) == 90_000


@clears("series_limit")
def test_beyond_the_limit_documents_are_still_stored(node, sink, until):
    own = start(node, sink, series_max=2)
    messages = [(f"site/a/d{n}", b'{"ts": %d, "temp": 1}' % START) for n in range(3)]
    send(own, messages)
    assert [one["topic"] for one in own.api().get(f"{AT}/latest", field="temp")] == ["site/a/d0", "site/a/d1"]
    assert (listed(own)["count"], listed(own)["series_skipped"]) == (3, 1)
    text = until(lambda: findings(own).get("series_limit"))
    assert "ingest rule" in text and "site/a/d2" in text
    set_rule(own, series_max=3)
    send(own, messages)
    assert len(own.api().get(f"{AT}/latest", field="temp")) == 3
    until(lambda: "series_limit" not in findings(own))


def test_series_are_filled_before_retention_deletes_their_documents(node, sink, until):
    own = start(node, sink, series=None, time_field=None)
    send(own, fleet(1, 12_000))
    assert "set series = true" in refusal(own, field="temp")
    # These documents have no `_time`, so the series must read their time field.
    docs = with_times(documents(own.api()))
    set_rule(own, max_documents=10)
    own.crash()
    check(own.api(), docs, ["15m", "1h", "1d"])
    until(lambda: listed(own)["count"] == 10)
    assert own.api().request("GET", AT, field="temp", step="5m").headers["Menzil-Truncated"] == "true"

    set_rule(own, series=False)
    send(own, fleet(2, 100))
    assert "set series = true in its ingest rule again" in refusal(own, field="temp")
    docs += documents(own.api())[10:]
    set_rule(own, quarter_hour_max_age_seconds=3600)
    check(own.api(), docs, ["1h", "1d"])
    until(lambda: not own.api().get(AT, field="temp", step="15m"))
    assert own.api().request("GET", AT, field="temp", step="15m").headers["Menzil-Truncated"] == "true"
    chosen = own.api().request("GET", AT, field="temp", by="topic")
    assert (chosen.headers["Menzil-Step"], chosen.headers["Menzil-Truncated"]) == ("1h", None)
    own.api().delete("ingest-rules/%2F/readings")
    assert own.api().get(AT, field="temp", step="1d", by="topic") == expected(docs, "1d")
    own.crash()
    assert own.api().request("GET", AT, field="temp", step="15m").headers["Menzil-Truncated"] == "true"
    set_rule(own, quarter_hour_max_age_seconds=1, hour_max_age_seconds=1, day_max_age_seconds=1)
    until(lambda: not own.api().get(f"{AT}/latest", field="temp"))


def test_a_deleted_collection_or_virtual_host_takes_its_series(node, sink):
    own, name = node(**sink), "c" * 63
    for value in 1, 2:
        own.api().put("ingest-rules/%2F/r", RULE | {"collection": name})
        send(own, one_each({"ts": START, "temp": value}))
        assert [one["avg"] for one in own.api().get(f"series/%2F/{name}", field="temp", step="1d")] == [value]
        set_rule(own, topic="site/other")
        own.api().delete("ingest-rules/%2F/r")
        own.api().delete(f"collections/%2F/{name}")
    for _ in range(2):
        own.api().put("vhosts/v")
        own.api().put("permissions/v/guest", {"configure": ".*", "write": ".*", "read": ".*"})
        own.api().put("ingest-rules/v/r", {"collection": "c", "exchange": "amq.topic", "series": True})
        own.api().post("exchanges/v/amq.topic/publish", message("a.b", "5"))
        for topic in "a/+", "a.*":
            assert [one["count"] for one in own.api().get("series/v/c", field="payload", topic=topic)] == [1]
        own.api().delete("vhosts/v")


def test_other_tools_read_the_series(node, sink, request):
    own = start(node, sink)
    send(own, one_each({"ts": START, "temp": 1.5}, {"ts": START + 1, "temp": 2.5}, topic='site/a"b/x'))
    page = own.api().request("GET", f"{AT}/metrics")
    labels = 'vhost="/",collection="readings",field="temp",topic="site/a\\"b/x",site="a\\"b",device="x"'
    assert f"menzil_series_value{{{labels}}} 2.5\n".encode() in page.body
    assert f"menzil_series_timestamp_seconds{{{labels}}} {START // 1000}.001\n".encode() in page.body
    subprocess.run([install.promtool(), "check", "metrics"], input=page.body, check=True)
    assert b"menzil_series_value" not in own.api().request("GET", "/metrics").body
    select = "select time, field, sum / count from {0}_rollup_1h_readings join {0}_series_readings using (series)"
    if sink:
        assert request.getfixturevalue("postgres_server").psql(select.format("menzil.")) == [f"{START}|temp|2"]
        return
    own.api().put("collections/%2F/readings/indexes/temp")
    with contextlib.closing(sqlite3.connect(f"file:{own.data / FILE}?mode=ro", uri=True)) as db:
        assert db.execute(select.format("")).fetchall() == [(START, "temp", 2)]
    query = {"query": select.format("")}
    assert own.api().post("sql/%2F", query)["rows"] == [[START, "temp", 2]]
    refused = add_user(own.api(), "ada", read="^other$").request("POST", "sql/%2F", query)
    assert refused.status == 400 and "can read only" in refused.json["reason"]


def test_collections_of_release_0_2_0_get_series(node, sink, request, tmp_path):
    with tarfile.open(RELEASE) as archive:
        archive.extractall(tmp_path)
    if sink:
        server = request.getfixturevalue("postgres_server")
        subprocess.run([server.programs / "psql", "-Xq", "-v", "ON_ERROR_STOP=1", server.url, "-f",
                        tmp_path / "postgres.sql"], check=True, capture_output=True)
    own = node(**sink)
    own.stop()
    own.data = tmp_path / ("postgres" if sink else "sqlite")
    own.start()
    own.api().put("ingest-rules/%2F/kept", {"collection": "kept", "topic": "kept", "series": True})
    own.mqtt().publish("kept", b'{"n": 100}', 1)
    own.crash()
    (found,) = own.api().get("series/%2F/kept", field="n", step="100y")
    assert found == {"time": 0, "count": 101, "min": 0, "max": 100, "avg": 50, "last": 100}
    if sink:
        assert server.psql("select version from menzil._schema") == ["2"]
    else:
        with contextlib.closing(sqlite3.connect(f"file:{own.data / FILE}?mode=ro", uri=True)) as db:
            assert db.execute("pragma user_version").fetchone() == (2,)


def as_arrays(seed, count):
    return [(topic, b"[%b,%b]" % (payload, payload)) for topic, payload in fleet(seed, count)]


def test_each_restore_point_has_exactly_the_earlier_readings(node, tmp_path):
    own, backup = start(node, {}, split=True), tmp_path / "backup"
    send(own, as_arrays(1, 200))
    documents(own.api())
    checkpoint(own)
    send(own, as_arrays(2, 200))
    documents(own.api())
    with following(own, backup) as follower:
        send(own, as_arrays(3, 200))
        original = documents(own.api())
        own.stop()
        assert follower.wait(60) == 0
    published = positions(backup, r"entries=backlog-\d+:\d+\(received-at=\d{13}\)")
    for count in 300, 500, 600:
        restore(own, backup, str(count), *(["--before", published[count - 600]] if count < 600 else []))
        assert documents(own.api()) == original[:2 * count]
        check_arrivals(own.api())
        check(own.api())
        send(own, as_arrays(4, 50))
        own.crash()
        check(own.api())


def test_a_backup_has_the_rollups_of_deleted_documents(node, tmp_path, until):
    own = start(node, {})
    send(own, fleet(1, 6000))
    docs = documents(own.api())
    set_rule(own, max_documents=1)
    until(lambda: listed(own)["count"] == 1)
    checkpoint(own)
    menzil("backup", tmp_path / "backup", "--data-dir", own.data)
    restore(own, tmp_path / "backup", "restored")
    check_arrivals(own.api(), docs)
    check(own.api(), docs, ["15m", "1h", "1d"])


@pytest.mark.parametrize("table", ["readings", "_rollup_15m_readings"])
def test_a_repair_keeps_the_series(node, table):
    own = start(node, {})
    send(own, fleet(1, 3000))
    own.api().put("collections/%2F/readings/indexes/_topic")
    docs = documents(own.api())
    own.stop()
    with contextlib.closing(sqlite3.connect(own.data / FILE)) as db:
        db.execute("pragma wal_checkpoint(truncate)")
        (root,) = db.execute("select rootpage from sqlite_schema where name = ?", [table]).fetchone()
    # Bytes 8 to 11 of an interior page are the number of its last child.
    child = int.from_bytes((own.data / FILE).read_bytes()[(root - 1) * 4096 + 8:][:4], "big")
    overwrite(own.data / FILE, (child - 1) * 4096, b"\xff" * 4096)
    report = menzil("journal", "repair", own.data)
    assert ("its series were kept" if table == "readings" else "some rollups are lost") in report
    with contextlib.closing(sqlite3.connect(own.data / FILE)) as db:
        assert "USING" in str(db.execute("explain query plan select id from readings where topic = 'a'").fetchall())
    own.start()
    check_arrivals(own.api(), docs)
    check(own.api(), docs, ["15m", "1h", "1d"])


def test_on_a_full_disk_series_are_filled_as_retention_makes_room(small_disk, until):
    with contextlib.closing(Node(small_disk / "data", ["disk_free_limit=0", "segment_bytes=1 MiB"])) as own:
        own.start()
        set_rule(own, series=None)
        for seed in range(10):
            send(own, [(topic, b'{"note": "%b", %b' % (b"x" * 1800, rest[1:])) for topic, rest in fleet(seed, 200)])
            docs = documents(own.api())
        with contextlib.suppress(OSError), (small_disk / "filler").open("wb", buffering=0) as filler:
            while filler.write(bytes(4096)):
                pass
        set_rule(own, max_documents=10)
        until(lambda: listed(own)["count"] == 10, limit=60)
        check(own.api(), docs, ["15m", "1h", "1d"])
