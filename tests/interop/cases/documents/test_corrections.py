"""Deleting readings and series, and rebuilding series."""

import contextlib
import json
import select
import signal
import sqlite3
import subprocess

from cluster import Cluster
from command_line import binary, menzil
from mqtt_node import Node, node  # noqa: F401
from support import replicated_documents
from support.collection_files import FILE, checkpoint, positions, restore
from support.corrections import DELETE, DELETE_SERIES, REBUILD, correct
from support.ingest import postgres, postgres_server, sink  # noqa: F401
from support.polling import until
from support.readings import add_user
from support.replicated_documents import agreed_contents, ask, ready, wait_for_equal_copies
from support.series import AT, DAY, HOUR, MINUTE, RULE, START, check, documents, fleet, send, with_times
from test_backup import following
from test_full_disk import small_disk  # noqa: F401

ROLLUPS = ["15m", "1h", "1d"]
WARM = {"filter": {"temp": {"$gt": 20}}}


def set_rule(own, **changes):
    own.api().put("ingest-rules/%2F/readings", RULE | changes)


def without_warm(docs):
    return [one for one in docs if one["temp"] == "error" or one["temp"] <= 20]


def fields(api):
    return [one["name"] for one in api.get(f"{AT}/fields")["fields"]]


def sql(own, statement):
    with contextlib.closing(sqlite3.connect(own.data / FILE, timeout=60, isolation_level=None)) as db:
        return db.execute(statement).fetchall()


def refuse_inserts(own, table):
    sql(own, "create table if not exists _corrections (collection text primary key, run text not null)")
    sql(own, f"create trigger refuse before insert on {table} begin select raise(abort, 'refused'); end")


def has_correction(own):
    has_table = sql(own, "select 1 from sqlite_schema where name = '_corrections'")
    return has_table and sql(own, "select 1 from _corrections")


def begin(own, route, body):
    """Begins the collection's first correction, and does not wait for its end."""
    def has_begun():
        with contextlib.closing(own.api().connect()) as connection:
            headers = {"Authorization": "Basic Z3Vlc3Q6Z3Vlc3Q=", "Content-Type": "application/json"}
            connection.request("POST", f"/api/{route}", json.dumps(body), headers)
            until(lambda: has_correction(own) or select.select([connection.sock], [], [], 0)[0])
        return has_correction(own)

    until(has_begun)


def test_deleted_readings_and_series_leave_exact_rollups(node, sink):
    own = node(**sink)
    api = own.api()
    set_rule(own)
    send(own, fleet(1, 2100))
    first = documents(api)
    asked = api.post(DELETE, WARM | {"dry_run": True})
    assert asked["documents"] == len(first) - len(without_warm(first))
    send(own, fleet(2, 50))
    docs = without_warm(first) + documents(api)[len(first):]
    assert correct(api, DELETE, WARM | {"last_id": asked["last_id"]})["documents"] == asked["documents"]
    assert documents(api) == docs and api.get("collections/%2F")[0]["count"] == len(docs)
    check(api, docs)

    start, end = START + 75 * MINUTE, START + DAY + 30 * MINUTE
    correct(api, DELETE_SERIES, {"topic": "site/s0/+", "from": start, "to": end})
    docs = [one for one in docs if one["site"] != "s0" or not start <= one["_time"] < end]
    correct(api, DELETE_SERIES, {"field": "air.rh"})
    correct(api, DELETE, {"topic": "site/s1/d1"})
    correct(api, DELETE, {"from": START + DAY + 7 * HOUR + 4 * MINUTE})
    docs = [one for one in docs if one["_topic"] != "site/s1/d1" and one["_time"] <= START + DAY + 7 * HOUR]
    own.crash()
    check(own.api(), docs, ROLLUPS)
    assert fields(own.api()) == ["temp"]


def test_a_rebuild_applies_the_corrected_rule(node, sink):
    own = node(**sink)
    set_rule(own, time_field="Ts")
    send(own, fleet(1, 200))
    docs = with_times(documents(own.api()))
    set_rule(own)
    correct(own.api(), REBUILD)
    check(own.api(), docs)
    assert fields(own.api()) == ["air.rh", "temp"]


def test_a_rebuild_keeps_the_times_from_before_the_time_field_was_renamed(node, sink):
    own = node(**sink)
    set_rule(own)
    send(own, [("site/a/x", b'{"ts": %d, "temp": 1}' % START)])
    documents(own.api())
    set_rule(own, time_field="t")
    correct(own.api(), REBUILD)
    assert [one["time"] for one in own.api().get(AT, field="temp", step="15m")] == [START]


def test_a_rebuild_applies_a_corrected_time_zone(node, sink):
    own = node(**sink)
    set_rule(own)
    send(own, [("site/a/x", b'{"ts": "2026-01-02T%02d:00:00", "temp": %d}' % (n, n)) for n in range(6)])
    docs = documents(own.api())
    set_rule(own, timezone="Europe/Istanbul")
    correct(own.api(), REBUILD)
    check(own.api(), [one | {"_time": one["_time"] - 3 * HOUR} for one in docs])


def test_rollups_that_are_older_than_the_documents_are_kept(node):
    own = node()
    api, at = own.api(), ["readings", "--data-dir", own.data]
    set_rule(own)
    send(own, [("site/a/x", b'{"ts": %d, "temp": %d}' % (START + n * 5 * MINUTE, n)) for n in range(30)])
    docs = documents(api)
    set_rule(own, max_documents=14)
    until(lambda: len(documents(api)) == 14)
    assert correct(api, REBUILD)["kept_rollups"] == 3
    check(api, docs, ROLLUPS)

    assert "Delete 1 document of" in menzil("documents", "delete-readings", *at, '{"temp": 29}', code=1)
    assert "Deleted 1 document of" in menzil("documents", "delete-readings", *at, '{"temp": 29}', "--yes")
    assert "remain in 1 rollup," in menzil("documents", "delete-readings", *at, '{"temp": 16}', "--yes", code=1)
    check(api, docs[:29], ROLLUPS)
    menzil("documents", "delete-series", *at, "--from", docs[15]["ts"], "--to", docs[18]["ts"], "--yes")
    check(api, docs[:15] + docs[18:29], ROLLUPS)


def test_the_bounds_of_a_dry_run_keep_their_meaning_in_1970(node):
    own = node()
    api = own.api()
    set_rule(own)
    send(own, [("site/a/x", b'{"ts": %d, "temp": 1}' % START)])
    asked = api.post(DELETE, {"from": "1969-12-31", "to": "1971-01-01T00:00:00.001Z", "dry_run": True})
    assert (asked["from"], asked["to"]) == ("1969-12-31T00:00:00Z", "1971-01-01T00:00:00.001Z")
    assert api.post(DELETE, {key: asked[key] for key in ("from", "to", "last_id")})["documents"] == 0
    assert len(documents(api)) == 1


def test_a_time_without_a_zone_is_refused_if_the_devices_have_one(node):
    own = node()
    set_rule(own, timezone="Europe/Istanbul")
    send(own, [("site/a/x", b'{"ts": "2026-01-03T%d:30:00", "temp": 1}' % hour) for hour in (12, 15)])
    command = ["documents", "delete-readings", "readings", "--data-dir", own.data, "--yes", "--to"]
    rule = {"collection": "readings", "topic": "west/+", "time_field": "ts", "timezone": "America/New_York"}
    own.api().put("ingest-rules/%2F/west", rule)
    advice = menzil(*command, "2026-01-03T13:00", code=1)
    assert "2026-01-03T18:00:00Z for America/New_York, 2026-01-03T10:00:00Z for Europe/Istanbul" in advice
    for doubtful in [{"$or": [{"_time": {"$lt": "2026-01-03T13:00"}}]}, {"_time": {"$gte": 1_767_440_000}},
                     {"_time": {"$lt": "2026-01-03T13:00[Europe/Istanbul]"}}, {"_received_at": {"$gt": 20260103}},
                     {"$expr": {"$lt": ["$_time", "2026-01-03T13:00"]}}]:
        assert own.api().request("POST", DELETE, {"filter": doubtful}).status == 400, doubtful
    exact = {"_time": {"$lt": "2026-01-03T13:00+03:00"}}
    assert own.api().post(DELETE, {"filter": exact, "dry_run": True})["documents"] == 1
    assert "1 document of collection 'readings' with times before 2026-01-03T10:00:00Z" in menzil(
        *command, "2026-01-03T13:00[Europe/Istanbul]")
    assert [one["ts"] for one in documents(own.api())] == ["2026-01-03T15:30:00"]


def test_a_dry_run_is_outdated_by_a_rebuild(node):
    own = node()
    api = own.api()
    set_rule(own)
    for times in (START + DAY, START), (START, START + DAY):
        send(own, [("site/a/x", b'{"ts": %d, "at": %d, "temp": 1}' % times)])

    def count():
        asked = api.post(DELETE, {"to": START + HOUR, "dry_run": True})
        assert asked["documents"] == 1
        return {key: asked[key] for key in ("to", "last_id", "basis")}

    outdated = count()
    set_rule(own, time_field="at")
    correct(api, REBUILD)
    assert api.request("POST", DELETE, outdated).status == 409 and len(documents(api)) == 2
    correct(api, DELETE, count())
    assert [one["ts"] for one in documents(api)] == [START]


def test_a_request_affects_no_more_than_was_asked(node):
    own = node()
    api = own.api()
    set_rule(own)
    send(own, [("site/a/x", b'{"ts": %d, "temp": 1}' % START)])
    for route, body in [(DELETE, {}), (DELETE, {"topic": None}), (DELETE, {"field": "temp"}), (DELETE, {"topic": ""}),
                        (DELETE, {"topic": "#", "form": 1}), (DELETE, {"filter": []}), (DELETE, {"to": "soon"}),
                        (DELETE, {"filter": {}}), (DELETE, {"from": "20270103"}), (DELETE, {"from": 2027}),
                        (DELETE, {"to": "20270103120000"}), (DELETE, {"from": " 20270103"}),
                        (DELETE, {"to": 365 * DAY}), (DELETE, {"filter": {"$and": [{}]}}),
                        (DELETE, {"filter": {"$or": [{"temp": 2}, {}]}}),
                        (DELETE, {"filter": {"_time": {"$lt": START * 1000}}}),
                        (DELETE, {"filter": {"_time": {"$gt": 202701031200}}}),
                        (DELETE, {"from": START, "to": START}), (DELETE_SERIES, WARM),
                        (DELETE_SERIES, {"from": START + 1}), (REBUILD, {"topic": "a"}),
                        (DELETE, {"filter": {"_scattered_time": {"$exists": False}}})]:
        assert api.request("POST", route, body).status == 400, (route, body)
    for user in add_user(api, "reader", ".*"), add_user(api, "owner", "", ".*"):
        assert user.request("POST", DELETE, {"topic": "#", "dry_run": True}).status == 401

    asked = api.post(DELETE_SERIES, {"topic": "#", "dry_run": True})
    send(own, [(topic, b'{"ts": %d, "temp": 2}' % (START + HOUR)) for topic in ("site/a/x", "site/a/y")])
    confirmed = {"topic": "#", "last_id": asked["last_id"], "basis": asked["basis"]}
    assert correct(api, DELETE_SERIES, confirmed)["series"] == 1
    check(api, documents(api)[1:], ROLLUPS)


def test_a_restore_repeats_the_corrections_before_its_restore_point(node, tmp_path):
    own, backup = node(), tmp_path / "backup"
    set_rule(own, time_field="Ts")
    send(own, fleet(1, 100))
    correct(own.api(), DELETE, {"topic": "site/s0/d0"})
    checkpoint(own)
    with following(own, backup) as follower:
        set_rule(own)
        correct(own.api(), REBUILD)
        send(own, fleet(2, 100))
        earlier = documents(own.api())
        own.api().put("queues/%2F/marker", {"durable": True})
        correct(own.api(), DELETE, WARM)
        send(own, fleet(3, 100))
        correct(own.api(), DELETE_SERIES, {"field": "air.rh"})
        latest = documents(own.api())
        own.stop()
        assert follower.wait(60) == 0
    for docs, point in (earlier, ["--before", positions(backup, "marker")[0]]), (latest, []):
        restore(own, backup, f"restored-{len(point)}", *point)
        assert documents(own.api()) == docs
        check(own.api(), with_times(docs))
        assert ("air.rh" in fields(own.api())) == bool(point)


def test_a_restore_counts_readings_that_were_deleted_and_sent_again(node, tmp_path):
    own = node()
    set_rule(own, drop_repeats=True)
    with following(own, tmp_path / "backup") as follower:
        send(own, fleet(1, 30))
        correct(own.api(), DELETE, WARM)
        send(own, fleet(1, 30))
        docs = documents(own.api())
        own.stop()
        assert follower.wait(60) == 0
    restore(own, tmp_path / "backup", "restored")
    assert documents(own.api()) == docs


def test_a_backup_copies_a_collection_again_after_a_correction(node, tmp_path):
    own, backup = node(ingest_wait_seconds=60), tmp_path / "backup"
    set_rule(own)
    send(own, [*fleet(1, 30), *[("site/large/x", b'{"note": "%b"}' % (b"x" * 100_000))] * 120])
    copy = backup / "collections" / "documents"
    docs = documents(own.api())[:30]
    with subprocess.Popen([binary(), "backup", backup, "--data-dir", own.data]) as command:
        until(lambda: copy.exists() and copy.stat().st_size)
        command.send_signal(signal.SIGSTOP)
        try:
            correct(own.api(), DELETE, {"topic": "site/large/x"})
        finally:
            command.send_signal(signal.SIGCONT)
    assert command.returncode == 0
    restore(own, backup, "restored")
    # The server may have sent the whole backup before the command was stopped.
    assert len(documents(own.api())) in (30, 150)
    check(own.api(), docs)


def test_series_are_not_deleted_during_a_rebuild(node):
    own = node()
    set_rule(own)
    send(own, fleet(1, 30))
    check(own.api())
    refuse_inserts(own, "_series_readings")
    begin(own, REBUILD, {})
    until(lambda: not sql(own, "select 1 from _series_readings"))
    assert own.api().request("POST", DELETE_SERIES, {"field": "temp"}).status == 503
    sql(own, "drop trigger refuse")
    until(lambda: own.api().request("POST", DELETE_SERIES, {"field": "temp"}).status < 400)


def test_all_members_follow_also_one_that_was_down(tmp_path):
    with Cluster(3) as cluster:
        ask(cluster, "PUT", "ingest-rules/%2F/readings", RULE | {"time_field": "Ts"})
        replicated_documents.send(cluster.leader(), fleet(1, 100))
        wait_for_equal_copies(cluster)
        absent = cluster.followers()[0]
        absent.kill()
        ask(cluster, "PUT", "ingest-rules/%2F/readings", RULE)
        docs = without_warm(documents(ready(cluster)))
        for route, body in (REBUILD, {}), (DELETE, WARM), (DELETE_SERIES, {"field": "air.rh"}):
            until(lambda route=route, body=body: ask(cluster, "POST", route, body)["state"] == "done")
        leader = cluster.leader()
        leader.kill()
        absent.start()
        assert documents(ready(cluster)) == docs and fields(ready(cluster)) == ["temp"]
        check(ready(cluster), with_times(docs))
        leader.start()
        assert len(agreed_contents(cluster)["readings"]) == len(docs)
        wait_for_equal_copies(cluster)

        until(lambda: ask(cluster, "POST", DELETE, {"topic": "site/s0/#"})["state"] == "done")
        wait_for_equal_copies(cluster)
        absent.run("backup", tmp_path / "backup", "--data-dir", absent.data)
        for member in cluster:
            member.kill()
        restored = cluster.new_node()
        restored.run("restore", tmp_path / "backup", "--data-dir", restored.data)
        restored.init()
        check(ready(cluster), with_times(one for one in docs if one["site"] == "s1"))


def test_readings_and_series_are_deleted_on_a_full_disk(small_disk):
    with contextlib.closing(Node(small_disk / "data", ["disk_free_limit=0", "segment_bytes=1 MiB"])) as own:
        own.start()
        set_rule(own)
        send(own, [(topic, b'{"note": "%b", %b' % (b"x" * 1800, rest[1:])) for topic, rest in fleet(1, 500)])
        docs = without_warm(documents(own.api()))
        checkpoint(own)
        with contextlib.suppress(OSError), (small_disk / "filler").open("wb", buffering=0) as filler:
            while filler.write(bytes(4096)):
                pass
        assert "nearly full" in own.api().request("POST", REBUILD, {}).json["reason"]
        correct(own.api(), DELETE_SERIES, {"field": "air.rh"})
        correct(own.api(), DELETE, WARM)
        check(own.api(), docs, ROLLUPS)
