"""The budgets of series, and what wrong clocks and repeated readings do to them."""

import contextlib
import datetime
import json
import pathlib
import random
import shutil
import subprocess
import time

import pytest

import install
from cluster import Cluster
from command_line import menzil
from management import message
from mqtt_node import Node, node  # noqa: F401
from support.collection_files import checkpoint, restore
from support.corrections import REBUILD, correct
from support.doctor_repairs import clears
from support.ingest import postgres, postgres_server, sink  # noqa: F401
from support.replicated_documents import ask
from support.series import AT, DAY, HOUR, START, check_arrivals, documents, send
from test_backup import following
from test_full_disk import small_disk  # noqa: F401
from test_series import findings, listed, one_each, set_rule, start


def counts(own, step):
    return [(one["topic"], one["count"]) for one in own.api().get(AT, field="temp", step=step, by="topic")]


@clears("series_paused")
def test_counting_pauses_above_the_disk_limit(small_disk, until):
    limit = 8 << 20
    settings = [f"disk_free_limit={limit}", "segment_bytes=1 MiB", "ingest_wait_seconds=1"]
    with contextlib.closing(Node(small_disk / "data", settings)) as own:
        own.start()
        set_rule(own, series=None)
        fields = {f"f{n}": n + 0.5 for n in range(100)}
        send(own, one_each(*({"ts": START - days * DAY} | fields for days in reversed(range(400)))))
        until(lambda: listed(own)["count"] == 400, limit=60)
        set_rule(own, max_documents=10)
        until(lambda: "series_paused" in findings(own), limit=60)
        assert shutil.disk_usage(small_disk).free > limit
        until(lambda: "would fill the disk" in own.api().request("GET", AT, field="f1").json["reason"], limit=60)
        until(lambda: (listed(own)["series_bytes"] or 0) > 1 << 20, limit=60)

        ages = {f"{name}_max_age_seconds": 10 * 86_400 for name in ("quarter_hour", "hour", "day")}
        set_rule(own, max_documents=10, **ages)
        until(lambda: listed(own)["count"] == 10 and "series_paused" not in findings(own), limit=120)
        until(lambda: own.api().request("GET", AT, field="f1").status == 200, limit=60)
        assert [one["count"] for one in own.api().get(AT, field="f1", step="1d")][-5:] == [1] * 5


def test_paused_series_are_restored_on_a_disk_of_the_same_size(small_disk, tmp_path, until):
    settings = [f"disk_free_limit={8 << 20}", "segment_bytes=1 MiB", "ingest_wait_seconds=1"]
    with contextlib.closing(Node(small_disk / "data", settings)) as own:
        own.start()
        set_rule(own, series=None)
        fields = {f"f{n}": n + 0.5 for n in range(100)}
        send(own, one_each(*({"ts": START - days * DAY} | fields for days in reversed(range(1000)))))
        until(lambda: listed(own)["count"] == 1000, limit=60)
        set_rule(own)
        until(lambda: "series_paused" in findings(own), limit=60)
        menzil("backup", tmp_path / "backup", "--data-dir", own.data)
        own.stop()
        shutil.rmtree(own.data)
        menzil("restore", tmp_path / "backup", "--data-dir", own.data)
        own.start()
        until(lambda: "series_paused" in findings(own), limit=60)
        assert listed(own)["count"] == 1000


def test_rollups_take_only_a_share_near_the_limit_until_waiting_documents_take_more(small_disk, until):
    subprocess.run(["mount", "-o", "remount,size=400m", small_disk], check=True)
    settings = ["disk_free_limit=200 MiB", "segment_bytes=1 MiB", "ingest_wait_seconds=1"]
    with contextlib.closing(Node(small_disk / "data", settings)) as own:
        own.start()
        set_rule(own, series=None)
        fields = {f"f{n}": n + 0.5 for n in range(100)}
        send(own, one_each(*({"ts": START - days * DAY} | fields for days in reversed(range(1200)))))
        until(lambda: listed(own)["count"] == 1200, limit=60)
        set_rule(own, max_documents=10)
        until(lambda: "series_paused" in findings(own), limit=120)
        assert shutil.disk_usage(small_disk).free > 350 << 20
        send(own, one_each(*[{"ts": START, "f1": 1, "note": "x" * 10_000}] * 1000))
        until(lambda: listed(own)["count"] == 10 and "series_paused" not in findings(own), limit=120)


def test_rollups_do_not_get_their_collection_blocked_on_a_small_volume(small_disk, until):
    subprocess.run(["mount", "-o", "remount,size=130m", small_disk], check=True)
    with contextlib.closing(Node(small_disk / "data", ["ingest_wait_seconds=1"])) as own:
        own.start()
        set_rule(own, series=None)
        fields = {f"f{n}": n for n in range(100)}
        send(own, one_each(*({"ts": START - days * DAY} | fields for days in range(8000))))
        until(lambda: listed(own)["count"] == 8000, limit=60)
        set_rule(own)
        until(lambda: "series_paused" in findings(own), limit=120)
        send(own, one_each({"ts": START, "f1": 1}))
        until(lambda: listed(own)["count"] == 8001, limit=60)
        assert "publishers_blocked" not in findings(own)


def test_a_rebuild_near_the_limit_needs_no_share(small_disk, until):
    subprocess.run(["mount", "-o", "remount,size=400m", small_disk], check=True)
    with contextlib.closing(Node(small_disk / "data", ["segment_bytes=1 MiB", "ingest_wait_seconds=1"])) as own:
        own.start()
        set_rule(own)
        fields = {f"f{n}": n + 0.5 for n in range(100)}
        send(own, one_each(*({"ts": START - days * DAY} | fields for days in reversed(range(1200)))))
        until(lambda: own.api().request("GET", AT, field="f1", step="1d").status == 200, limit=120)
        own.api().put("watermarks", {"disk_free_limit": 200 << 20})
        until(lambda: "low_limit" in findings(own))
        correct(own.api(), REBUILD)
        assert len(own.api().get(AT, field="f1", step="1d")) == 1200


def test_a_rebuild_with_more_fields_gets_only_a_share_beyond_what_it_freed(small_disk, until):
    subprocess.run(["mount", "-o", "remount,size=400m", small_disk], check=True)
    settings = ["disk_free_limit=200 MiB", "segment_bytes=1 MiB", "ingest_wait_seconds=1"]
    with contextlib.closing(Node(small_disk / "data", settings)) as own:
        own.start()
        set_rule(own, fields=[{"name": "f1"}])
        fields = {f"f{n}": n + 0.5 for n in range(100)}
        send(own, one_each(*({"ts": START - days * DAY} | fields for days in reversed(range(1200)))))
        until(lambda: listed(own)["count"] == 1200, limit=60)
        until(lambda: own.api().request("GET", AT, field="f1", step="1d").status == 200, limit=60)
        set_rule(own)
        own.api().request("POST", REBUILD, {})
        until(lambda: "series_paused" in findings(own), limit=120)
        assert shutil.disk_usage(small_disk).free > 350 << 20


def test_counting_pauses_for_the_disk_of_a_majority(small_disk, until):
    with Cluster(1, ["disk_free_limit=9 MiB", "segment_bytes=1 MiB", "ingest_wait_seconds=1"]) as cluster:
        small = cluster.new_node()
        small.data = small_disk / "data"
        small.join(cluster[0].token())
        cluster.wait_until_replicated()
        rule = {"collection": "readings", "exchange": "amq.topic", "time_field": "ts", "split_path": "r",
                "series": True, "device_field": "id"}
        ask(cluster, "PUT", "ingest-rules/%2F/readings", {key: rule[key] for key in rule.keys() - {"series"}})
        readings = [{"ts": START - n * 16 * HOUR, "id": n % 20} for n in range(500)]
        batch = {"r": readings} | {f"f{n}": 0.5 for n in range(100)}
        ask(cluster, "POST", "exchanges/%2F/amq.topic/publish", message("a", json.dumps(batch)))
        until(lambda: listed(small)["count"] == 500, limit=60)
        ask(cluster, "PUT", "ingest-rules/%2F/readings", rule)
        until(lambda: "would fill the disk" in str(small.api().request("GET", AT, field="f1").body), limit=120)
        ask(cluster, "PUT", "ingest-rules/%2F/readings", rule | {"fields": [{"name": "f1"}]})
        assert len(ask(cluster, "GET", f"{AT}?field=f1&step=1h")) == 500


def test_the_devices_of_one_topic_leave_series_for_others(node, sink):
    own = start(node, sink, series_max=400, device_field="id")
    for ids in range(380), range(380, 420):
        send(own, one_each(*({"ts": START, "id": n, "temp": 1} for n in ids)))
        assert len(counts(own, "1d")) == 360
    send(own, one_each({"ts": START, "id": "new", "temp": 2}, topic="site/a/y"))
    assert ("site/a/y/new", 1) in counts(own, "1d")


def test_silence_is_noticed_after_the_clock_was_ahead(node, sink, monkeypatch, until):
    install.debian(("faketime", "faketime"))
    with monkeypatch.context() as patch:
        patch.setenv("LD_PRELOAD", str(next(pathlib.Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))))
        patch.setenv("FAKETIME", "+1d")
        patch.setenv("FAKETIME_DONT_FAKE_MONOTONIC", "1")
        own = start(node, sink)
    send(own, one_each({"temp": 1}, topic="site/a/before"))
    own.crash()
    send(own, one_each({"temp": 1}, topic="site/a/later"))
    arrivals = [one["received_at"] for one in own.api().get(f"{AT}/latest", field="temp")]
    assert arrivals == [one["_received_at"] for one in documents(own.api())]
    set_rule(own, alerts=[{"name": "dead", "silent_seconds": 1}])
    until(lambda: len(own.api().get(f"{AT}/excursions")["excursions"]) == 2, limit=60)
    send(own, one_each({"temp": 2}, topic="site/a/before"))
    assert [one["value"] for one in own.api().get(f"{AT}/latest", field="temp")] == [2, 1]


def test_one_device_gets_only_its_share(node, sink, until):
    own = start(node, sink, series_max=400, device_field="id")
    for batch in range(3):
        send(own, one_each({"ts": START, "id": "noisy"} | {f"f{batch}_{n}": n for n in range(150)}))
    send(own, one_each({"ts": START, "id": "new", "temp": 2}))
    assert counts(own, "1d") == counts(own, "1m") == [("site/a/x/new", 1)]
    assert len(own.api().get(f"{AT}/fields", topic="site/a/x/noisy")["fields"]) == 200
    assert until(lambda: listed(own)["series_bytes"], limit=60) > 0


def test_a_wrong_clock_affects_only_the_times_of_its_device(node, sink):
    own, early = start(node, sink), START - 7000 * DAY
    send(own, one_each({"ts": START + 5 * HOUR, "temp": 4}, topic="site/a/good"))
    for when in START + DAY, early:
        send(own, one_each({"ts": when, "temp": 15}))
        check_arrivals(own.api())
    good = {"field": "temp", "topic": "site/a/good"}
    assert [one["time"] for one in own.api().get(AT, step="1s", **good)] == [START + 5 * HOUR]
    times = own.api().get(f"{AT}/fields", **good)
    assert times["first_time"] == times["last_time"] == START + 5 * HOUR
    assert own.api().get(f"{AT}/fields")["first_time"] == early
    assert own.api().get(AT, field="temp", step="1h", topic="none") == []


def test_coarser_rollups_replace_deleted_ones(node):
    own = start(node, {}, quarter_hour_max_age_seconds=40 * 86_400, hour_max_age_seconds=200 * 86_400)
    times = [START - n * 6 * HOUR for n in range(1460)]
    send(own, one_each(*({"ts": when, "temp": 1} for when in times)))
    answer = own.api().request("GET", AT, field="temp", step="1mo", timezone="Asia/Kolkata")
    zone = datetime.timezone(datetime.timedelta(hours=5, minutes=30))
    months = [f"{datetime.datetime.fromtimestamp(when / 1000, zone):%Y-%m}" for when in times]
    assert [one["count"] for one in answer.json] == [months.count(month) for month in sorted(set(months))]
    assert answer.json[0]["approximate"] and "approximate" not in answer.json[-1]
    assert answer.headers["Menzil-Truncated"] is None
    assert not any("approximate" in one for one in own.api().get(AT, field="temp", step="1mo"))


def test_repeats_are_stored_and_not_counted(node, sink):
    own = start(node, sink, drop_repeats=True, split=True)
    backlog = [{"ts": START + n, "temp": 4, "a": 0} for n in range(3)]
    send(own, one_each(backlog, backlog[0], backlog[0] | {"temp": 5}))
    documents(own.api())
    own.crash()
    send(own, one_each(backlog) + one_each(backlog[0], topic="site/a/y"))
    assert [int(one.get("_repeat", 0)) for one in documents(own.api())] == [0, 0, 0, 1, 0, 1, 1, 1, 0]
    assert counts(own, "1d") == counts(own, "1m") == [("site/a/x", 4), ("site/a/y", 1)]
    send(own, one_each([{"untimed": 1}] * 2, {"untimed": 2, "_repeat": True}))
    assert sum(one["count"] for one in own.api().get(AT, field="untimed", step="1d")) == 3


def test_a_restore_finds_the_same_repeats(node, tmp_path):
    own = start(node, {}, drop_repeats=True)
    first, late = {"ts": START + HOUR, "temp": 1}, {"ts": START, "temp": 2}
    send(own, one_each(first, first))
    documents(own.api())
    checkpoint(own)
    with following(own, tmp_path / "backup") as follower:
        send(own, one_each(first, late, late))
        original = documents(own.api()), own.api().get(f"{AT}/latest", field="temp")
        own.stop()
        assert follower.wait(60) == 0
    restore(own, tmp_path / "backup", "restored")
    assert (documents(own.api()), own.api().get(f"{AT}/latest", field="temp")) == original
    assert counts(own, "1d") == [("site/a/x", 2)]


def scattered(count, **fields):
    dates = random.Random(count)
    return [{"ts": START - dates.randrange(8000 * DAY)} | fields for _ in range(count)]


@pytest.fixture
def short_of_space(small_disk, until):
    subprocess.run(["mount", "-o", "remount,size=400m", small_disk], check=True)
    settings = ["disk_free_limit=200 MiB", "segment_bytes=1 MiB", "ingest_wait_seconds=1"]
    with contextlib.closing(Node(small_disk / "data", settings)) as own:
        own.start()
        until(lambda: "low_limit" in findings(own))
        yield own


def counted(own, **options):
    answer = own.api().request("GET", AT, step="1y", **options)
    return answer.status == 200 and sum(one["count"] for one in answer.json)


def add_space(own, until):
    own.api().put("watermarks", {"disk_free_limit": 1 << 20})
    until(lambda: "low_limit" not in findings(own))


def test_scattered_times_of_one_device_do_not_pause_the_others(short_of_space, until):
    own = short_of_space
    set_rule(own)
    send(own, one_each(*scattered(2000, **{f"f{n}": n + 0.5 for n in range(100)}), topic="site/a/broken"))
    now = int(time.time() * 1000)
    send(own, one_each({"ts": now, "temp": 4}, topic="site/a/good"))
    send(own, one_each({"ts": now, "temp": 5}, topic="site/a/broken"))
    until(lambda: counted(own, field="temp") == 2, limit=120)
    before = counted(own, field="f1")
    assert 0 < before < 30 and listed(own)["count"] == 2002
    own.crash()
    until(lambda: "'site/a/broken'" in findings(own).get("series_limit", ""), limit=60)
    assert counted(own, field="f1") == before

    add_space(own, until)
    correct(own.api(), REBUILD)
    until(lambda: counted(own, field="f1") == 2000 and "series_limit" not in findings(own), limit=120)


@pytest.mark.parametrize("times", [
    [one["ts"] + second * 1000 for one in scattered(1000) for second in (0, 1)],
    [START - days * DAY for days in range(2400, 400, -1)],
    [START - (n * n * 7919 % 360) * DAY - third * HOUR // 3 for n in range(1000) for third in range(3)],
], ids=["pairs", "advancing", "bursts"])
def test_other_patterns_of_a_broken_clock_do_not_pause_the_series(short_of_space, until, times):
    own = short_of_space
    set_rule(own)
    fields = {f"f{n}": n + 0.5 for n in range(100)}
    send(own, one_each(*({"ts": ts} | fields for ts in times), topic="site/a/broken"))
    send(own, one_each({"ts": START, "temp": 4, "_scattered_time": True}, topic="site/a/good"))
    send(own, one_each({"ts": START + 1, "temp": 5, "_scattered_time": True}, topic="site/a/good"))
    until(lambda: counted(own, field="temp") == 2, limit=120)
    assert 0 < counted(own, field="f1") < 600


@pytest.mark.parametrize("headroom_mib, width, count", [(38, 200, 400), (38, 600, 95), (38, 8, 8000)])
def test_one_backlog_takes_only_its_share_if_there_is_no_spare_space(small_disk, until, headroom_mib, width, count):
    subprocess.run(["mount", "-o", "remount,size=400m", small_disk], check=True)
    with contextlib.closing(Node(small_disk / "data", ["segment_bytes=32 MiB", "ingest_wait_seconds=1"])) as own:
        own.start()
        set_rule(own)
        own.api().put("watermarks", {"disk_free_limit": shutil.disk_usage(small_disk).free - (headroom_mib << 20)})
        fields = {f"f{n}": n + 0.5 for n in range(width)}
        now = int(time.time() * 1000)
        backlog = [{"ts": now - n * HOUR // 4} | fields for n in reversed(range(count))]
        send(own, one_each(*backlog, topic="site/a/gateway"))
        send(own, one_each({"ts": now, "temp": 4}, topic="site/a/good"))
        until(lambda: counted(own, field="temp") == 1, limit=60)
        assert 0 < counted(own, field="f1") < count == listed(own)["count"] - 1
        until(lambda: "'site/a/gateway'" in findings(own).get("series_limit", ""), limit=60)
        assert own.api().get("watermarks")["alarms"] == []


@pytest.mark.parametrize("devices, count, step", [(40, 400, HOUR), (200, 80, HOUR // 4)], ids=["weeks", "hours"])
def test_backlogs_that_do_not_fit_together_stop_no_current_reading(small_disk, until, devices, count, step):
    subprocess.run(["mount", "-o", "remount,size=400m", small_disk], check=True)
    with contextlib.closing(Node(small_disk / "data", ["segment_bytes=32 MiB", "ingest_wait_seconds=1"])) as own:
        own.start()
        set_rule(own)
        own.api().put("watermarks", {"disk_free_limit": shutil.disk_usage(small_disk).free - (38 << 20)})
        fields = {f"f{n}": n + 0.5 for n in range(8)}
        end = int(time.time() * 1000) - 2 * HOUR
        backlog = [{"ts": end - n * step} | fields for n in reversed(range(count))]
        for device in range(devices):
            send(own, one_each(*backlog, topic=f"site/a/{device}"))
        send(own, one_each({"ts": int(time.time() * 1000), "temp": 4}, topic="site/a/good"))
        until(lambda: counted(own, field="temp") == 1 and "series_limit" in findings(own), limit=60)
        assert 0 < counted(own, field="f1") < 16_000 == listed(own)["count"] - 1
        assert own.api().get("watermarks")["alarms"] == []
        add_space(own, until)
        correct(own.api(), REBUILD)
        until(lambda: counted(own, field="f1") == 16_000, limit=120)


def test_a_restore_leaves_out_the_readings_that_the_server_has_marked(short_of_space, tmp_path, until):
    own = short_of_space
    set_rule(own)
    with following(own, tmp_path / "backup") as follower:
        send(own, one_each(*scattered(2000, **{f"f{n}": n + 0.5 for n in range(100)}), topic="site/a/broken"))
        send(own, one_each({"ts": START, "temp": 4}, topic="site/a/good"))
        until(lambda: counted(own, field="temp") == 1, limit=120)
        original = documents(own.api()), counted(own, field="f1")
        own.stop()
        assert follower.wait(60) == 0
    assert 0 < original[1] < 30
    shutil.rmtree(own.data)
    menzil("restore", tmp_path / "backup", "--data-dir", own.data)
    own.start()
    until(lambda: counted(own, field="temp") == 1, limit=60)
    assert (documents(own.api()), counted(own, field="f1")) == original


def test_a_restore_leaves_out_no_reading_that_the_server_has_counted(small_disk, tmp_path, until):
    subprocess.run(["mount", "-o", "remount,size=400m", small_disk], check=True)
    with contextlib.closing(Node(small_disk / "data", ["segment_bytes=1 MiB", "ingest_wait_seconds=1"])) as own:
        own.start()
        set_rule(own, max_documents=100)
        fields = {f"f{n}": n + 0.5 for n in range(20)}
        with following(own, tmp_path / "backup") as follower:
            send(own, one_each(*({"ts": START - n * HOUR // 4} | fields for n in reversed(range(6000)))))
            until(lambda: counted(own, field="f1") == 6000, limit=120)
            own.stop()
            assert follower.wait(60) == 0
        shutil.rmtree(own.data)
        menzil("restore", tmp_path / "backup", "--data-dir", own.data)
        own.start()
        until(lambda: counted(own, field="f1") == 6000, limit=60)


def test_small_transactions_keep_to_the_budget_too(small_disk, until):
    limit = 8 << 20
    with contextlib.closing(Node(small_disk / "data", [f"disk_free_limit={limit}", "segment_bytes=1 MiB"])) as own:
        own.start()
        set_rule(own)
        fields = {f"f{n}": n + 0.5 for n in range(500)}
        for number in range(2000):
            # Each device stays within its own share.
            send(own, one_each({"ts": START - number * 4 * HOUR} | fields, topic=f"site/a/{number // 8}"))
            until(lambda: listed(own)["count"] == number + 1, limit=60, pause=0.001)  # noqa: B023
            assert shutil.disk_usage(small_disk).free > limit
            # The doctor's findings lag, and the collection is blocked if it keeps growing after the pause.
            if "would fill the disk" in str(own.api().request("GET", f"{AT}/latest", field="f1").body):
                until(lambda: "series_paused" in findings(own), limit=60)
                return
        pytest.fail("the series did not pause")


def test_backlogs_within_their_shares_wait_for_space_and_lose_no_reading(short_of_space, until):
    own = short_of_space
    set_rule(own, max_age_seconds=1)
    fields = {f"f{n}": n + 0.5 for n in range(100)}
    for van in range(10):
        send(own, one_each(*({"ts": START - days * DAY} | fields for days in range(200)), topic=f"site/a/van{van}"))
    send(own, one_each({"ts": int(time.time() * 1000), "temp": 4}, topic="site/a/good"))
    until(lambda: "series_paused" in findings(own), limit=120)
    add_space(own, until)
    until(lambda: counted(own, field="f1") == 2000, limit=120)
    assert "series_limit" not in findings(own)


def test_an_excursion_ends_at_a_reading_that_the_series_have_left_out(small_disk, until):
    subprocess.run(["mount", "-o", "remount,size=400m", small_disk], check=True)
    with contextlib.closing(Node(small_disk / "data", ["segment_bytes=32 MiB", "ingest_wait_seconds=1"])) as own:
        own.start()
        set_rule(own, alerts=[{"name": "warm", "field": "temp", "above": 8}])
        own.api().put("watermarks", {"disk_free_limit": shutil.disk_usage(small_disk).free - (38 << 20)})
        fields = {f"f{n}": n + 0.5 for n in range(100)}
        end = int(time.time() * 1000) - 2 * HOUR
        send(own, one_each(*({"ts": end - n * HOUR // 4, "temp": 4} | fields for n in reversed(range(200)))))
        until(lambda: "series_limit" in findings(own), limit=60)
        assert documents(own.api())[-2]["_scattered_time"]
        send(own, one_each({"ts": end - HOUR // 3, "temp": 12}))
        [excursion] = until(lambda: own.api().get(f"{AT}/excursions")["excursions"], limit=60)
        assert excursion["end"] == end - HOUR // 4


def test_a_fleet_with_scattered_times_spares_a_backlog_on_its_topic_and_still_raises_alerts(short_of_space, until):
    own = short_of_space
    set_rule(own, device_field="id", alerts=[{"name": "warm", "field": "temp", "above": 8}])
    fields = {f"f{n}": n for n in range(20)}
    send(own, one_each(*(one | {"id": n % 300} for n, one in enumerate(scattered(15_000, **fields)))))
    send(own, one_each(*({"ts": START + n * HOUR // 4, "id": "van", "load": n} for n in range(300))))
    until(lambda: counted(own, field="load") == 300, limit=120)
    until(lambda: "'site/a/x/" in findings(own).get("series_limit", ""), limit=60)
    assert "series_paused" not in findings(own)

    send(own, one_each({"ts": START - 9000 * DAY, "id": 1, "temp": 15}))
    excursions = until(lambda: own.api().get(f"{AT}/excursions")["excursions"], limit=60)
    assert [one["topic"] for one in excursions] == ["site/a/x/1"]
