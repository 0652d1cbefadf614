"""Alerts on readings, on one node with each sink."""

import contextlib
import datetime
import json
import signal
import sqlite3
import time
import zoneinfo

import pytest

from command_line import menzil
from management import message, path
from mqtt_node import Node, node  # noqa: F401
from support.alert_receiver import COLLECTION, listed, receiver  # noqa: F401
from support.collection_files import FILE, checkpoint, overwrite, positions, restore
from support.corrections import DELETE, DELETE_SERIES, REBUILD, correct
from support.doctor_repairs import clears
from support.excursions import RULE, WARM, at, by_minute, excursions, reading
from support.ingest import postgres, postgres_server, sink  # noqa: F401
from support.polling import until
from support.series import AT, HOUR, MINUTE, documents, send
from test_backup import following
from test_full_disk import small_disk  # noqa: F401
from test_series import findings

DEAD = {"name": "dead", "silent_seconds": 3}


def start(node, settings=None, **changes):
    own = node(**settings or {})
    own.api().put("ingest-rules/%2F/readings", RULE | changes)
    return own


def now():
    return int(time.time()) * 1000


def local_time(zone):
    return datetime.datetime.now(zoneinfo.ZoneInfo(zone)).strftime("%Y-%m-%dT%H:%M:%S")


def test_each_of_eight_fridges_gets_the_right_alert_or_none(node, sink, receiver):
    own = start(node, sink | {"alert_url": receiver.url}, text_numbers=True, alerts=[WARM | {"for_seconds": 1}, DEAD])
    left = now() - 15 * HOUR
    trip = [4, *[9] * 80, 14.9, *[9] * 80, 5]
    send(own, [reading("dead", now(), 4), reading("istanbul", local_time("Europe/Istanbul"), 4),
               reading("reset", now(), 4), reading("van", now(), 4),
               *(reading("van", left + 5 * MINUTE * number, value) for number, value in enumerate(trip))])
    firing = {f"{COLLECTION}:{key}" for key in
              ("warm:cold/warm", "warm:cold/text", "warm:cold/reset", "dead:cold/dead", "dead:cold/istanbul")}
    van = f"{COLLECTION}:warm:cold/van"

    def is_everything_reported():
        send(own, [reading("healthy", now(), 4), reading("warm", now(), 12), reading("van", now(), 4),
                   reading("text", now(), "14.2"), reading("reset", 946684860, 15),
                   reading("new-york", local_time("America/New_York"), 4)])
        on_readings = {key for key, alert in listed(own.api()).items() if alert["kind"] == "reading"}
        told = {alert["key"] for alert in receiver.alerts(COLLECTION, "firing")}
        ends = [alert["ended"] for alert in receiver.alerts(van, "resolved")]
        return on_readings == firing and told >= firing | {van} and left + 810 * MINUTE in ends

    until(is_everything_reported, pause=0.3)
    warm = excursions(own.api())
    assert [(topic, peak) for topic, _, _, peak in warm] == [
        ("cold/reset", 15), ("cold/text", 14.2), ("cold/van", 14.9), ("cold/warm", 12)]
    assert warm[2][1:3] == [left + 5 * MINUTE, left + 810 * MINUTE]
    # An overloaded machine can really silence the other fridges.
    assert all(end is None or end - begin >= 3000 for _, begin, end, _ in excursions(own.api(), "dead"))


def report_until(own, receiver, celsius, *changes):
    """Device `a`, whose clock has stopped, reports until the receiver has each alert and status."""
    def are_delivered():
        send(own, [reading("a", at(0), celsius)])
        return all(receiver.alerts(f"{COLLECTION}:{key}", status) for key, status in changes)

    until(are_delivered, pause=0.3)


def test_repeats_from_a_stopped_clock_start_and_end_alerts(node, sink, receiver):
    own = start(node, sink | {"alert_url": receiver.url}, drop_repeats=True,
                alerts=[WARM | {"for_seconds": 1}, DEAD | {"silent_seconds": 1}])
    send(own, [reading("a", at(0), 4), reading("a", at(0), 12)])
    receiver.wait(f"{COLLECTION}:dead:cold/a")
    report_until(own, receiver, 12, ("warm:cold/a", "firing"), ("dead:cold/a", "resolved"))
    report_until(own, receiver, 4, ("warm:cold/a", "resolved"))
    assert [one["count"] for one in own.api().get(AT, field="celsius", step="1d")] == [2]
    [warm] = [one for one in own.api().get(f"{AT}/excursions")["excursions"] if one["alert"] == "warm"]
    assert warm["approximate"] and warm["end"] - warm["start"] >= 1000


def test_a_repeat_brings_back_a_deleted_series_and_its_alert(node, sink):
    own = start(node, sink, drop_repeats=True, alerts=[WARM | {"for_seconds": 0}])
    send(own, by_minute("a", [12]))
    assert excursions(own.api())
    correct(own.api(), DELETE_SERIES, {"topic": "cold/a"})
    until(lambda: excursions(own.api())[0][2])
    send(own, by_minute("a", [12]))
    assert own.api().get(f"{AT}/excursions")["excursions"][0]["end"] is None


@pytest.mark.parametrize("change", [
    {"device_field": "id"}, {"senml": True, "time_field": None}, {"split_path": "r"}, {"text_numbers": False},
    {"fields": [{"name": "celsius", "max": 10}]}, {"topic_levels": "cold/{celsius}"}, {"topic": "other"},
    {"series": False, "alerts": []},
], ids=lambda change: next(iter(change)))
def test_a_rule_that_no_longer_reads_a_series_ends_its_alert(node, receiver, change):
    own = start(node, {"alert_url": receiver.url}, text_numbers=True)
    send(own, by_minute("a", ["12", "12"]))
    receiver.wait(f"{COLLECTION}:warm:cold/a")
    own.api().put("ingest-rules/%2F/readings", RULE | {"text_numbers": True} | change)
    receiver.wait(f"{COLLECTION}:warm:cold/a", "resolved")


def firing_topics(api, alert):
    return [topic for topic, _, end, _ in excursions(api, alert) if end is None]


def test_a_renamed_device_is_silent_until_it_reports_under_its_new_name(node, sink):
    def report(topic, number):
        send(own, [(topic, json.dumps({"id": number, "name": f"n{number}", "celsius": 4}).encode())])
        documents(api)

    alerts = [DEAD | {"silent_seconds": 1}]
    own = start(node, sink, alerts=alerts)
    api = own.api()
    report("cold/a", 7)
    until(lambda: excursions(api, "dead"))
    report("cold/b", 9)
    api.put("ingest-rules/%2F/readings", RULE | {"alerts": alerts, "device_field": "id"})
    report("cold/a", 7)
    report("cold/a", 8)
    until(lambda: firing_topics(api, "dead") == ["cold/a/7", "cold/a/8", "cold/b"])
    api.put("ingest-rules/%2F/readings", RULE | {"alerts": alerts, "device_field": "name"})
    report("cold/a", 7)
    until(lambda: firing_topics(api, "dead") == ["cold/a/8", "cold/a/n7", "cold/b"])
    assert len(excursions(api, "dead")) == 5


def report_until_silent(own, topic, name, /, **fields):
    send(own, [(topic, json.dumps({"celsius": 4} | fields).encode())])
    until(lambda: name in firing_topics(own.api(), "dead"))


def test_another_device_on_its_topic_does_not_hide_a_dead_device(node):
    alerts = [DEAD | {"silent_seconds": 1}]
    own = start(node, alerts=alerts, device_field="id")
    report_until_silent(own, "cold/g", "cold/g/1", id=1, name="f1")
    report_until_silent(own, "cold/g", "cold/g/2", id=2)
    report_until_silent(own, "cold/g", "cold/g/3", id=3, name="f1.door")
    own.api().put("ingest-rules/%2F/readings", RULE | {"alerts": alerts, "device_field": "name"})
    report_until_silent(own, "cold/g", "cold/g/f1/door", id=4, name="f1/door")
    assert firing_topics(own.api(), "dead") == ["cold/g/1", "cold/g/2", "cold/g/3", "cold/g/f1/door"]


def test_a_completed_rename_outlasts_another_change_and_the_new_series(node, sink):
    alerts = [DEAD | {"silent_seconds": 1}]
    own = start(node, sink, alerts=alerts)
    api = own.api()
    report_until_silent(own, "cold/a", "cold/a")
    api.put("ingest-rules/%2F/readings", RULE | {"alerts": alerts, "device_field": "id"})
    report_until_silent(own, "cold/a", "cold/a/7", id=7)
    api.put("ingest-rules/%2F/readings", RULE | {"alerts": alerts, "device_field": "name"})
    correct(api, DELETE_SERIES, {"topic": "cold/a/7"})
    report_until_silent(own, "cold/b", "cold/b")
    assert firing_topics(api, "dead") == ["cold/b"]
    report_until_silent(own, "cold/a", "cold/a")


def test_a_rebuild_with_senml_keeps_the_readings_and_times_of_earlier_documents(node, sink):
    own = start(node, sink)
    api = own.api()
    send(own, [("cold/a", json.dumps({"ts": at(0), "v": 4}).encode())])
    before = until(lambda: api.get(AT, field="v", step="1h"))
    api.put("ingest-rules/%2F/readings", RULE | {"senml": True, "time_field": None})
    correct(api, REBUILD)
    until(lambda: api.request("GET", AT, field="v", step="1h").json == before)


def test_two_quick_renames_leave_only_the_last_name(node):
    rule = RULE | {"alerts": [DEAD | {"silent_seconds": 1}]}
    own = start(node, **rule)
    report_until_silent(own, "cold/a", "cold/a", id=7, name="n")
    own.api().put("ingest-rules/%2F/readings", rule | {"device_field": "id"})
    send(own, [("cold/a", b'{"id": 7, "name": "n", "celsius": 4}')])
    documents(own.api())
    own.api().put("ingest-rules/%2F/readings", rule | {"device_field": "name"})
    until(lambda: firing_topics(own.api(), "dead") == ["cold/a/7"])


def test_a_name_that_a_rebuild_keeps_is_silent_until_its_device_reports(node):
    rule = RULE | {"alerts": [DEAD | {"silent_seconds": 1}]}
    own = start(node, **rule)
    report_until_silent(own, "cold/a", "cold/a")
    own.api().put("ingest-rules/%2F/readings", rule | {"device_field": "id"})
    correct(own.api(), REBUILD)
    report_until_silent(own, "cold/a", "cold/a/7", id=7)
    assert firing_topics(own.api(), "dead") == ["cold/a/7"]


SENML = {"senml": True, "time_field": None}
BY_ID = {"device_field": "id"}
BY_KEY = {"topic": None, "exchange": "amq.topic", "binding_key": "cold.*"}


@pytest.mark.parametrize(("before", "after", "rebuilds", "name"), [
    (BY_ID, SENML, True, "cold/g/7"), (BY_ID, {"device_field": "serial"}, True, "cold/g/7"),
    (SENML, {}, True, "cold/g/f"), ({}, BY_ID, True, "cold/g/7"), (BY_ID, {}, False, "cold/g/7"),
    (BY_KEY | BY_ID, BY_ID, False, "cold.g/7"), (BY_KEY | BY_ID, BY_ID, True, "cold.g/7"),
])
def test_a_dead_device_stays_silent_when_its_rule_changes(node, before, after, rebuilds, name):
    rule = RULE | {"topic": "cold/+", "alerts": [DEAD | {"silent_seconds": 1}]}
    own = start(node, **rule | before)
    api = own.api()
    send(own, [("cold/g", b'{"id": 7, "n": "f/celsius", "v": 4}')])
    until(lambda: firing_topics(api, "dead"))
    api.put("ingest-rules/%2F/readings", rule | after)
    if rebuilds:
        correct(api, REBUILD)
    report_until_silent(own, "cold/g", "cold/g")
    until(lambda: firing_topics(api, "dead") == sorted(["cold/g", name]))


@pytest.mark.parametrize(("option", "payload"), [
    (SENML, [{"n": "f/celsius", "v": 4, "t": at(0) / 1000}]),
    ({"split_path": "r"}, {"celsius": 9, "r": [{"ts": at(0), "celsius": 4}]}),
])
def test_a_rebuild_without_an_option_keeps_the_series_of_its_documents(node, sink, option, payload):
    def series():
        return api.get(f"{AT}/fields"), api.get(AT, field="celsius", step="1h", by="topic")

    own = start(node, sink, **option)
    api = own.api()
    send(own, [("cold/a", json.dumps(payload).encode())])
    before = series()
    api.put("ingest-rules/%2F/readings", RULE)
    for _ in range(2):
        correct(api, REBUILD)
        assert series() == before and all(before)


@pytest.mark.parametrize(("before", "name"), [(BY_ID, "cold/g/7"), (BY_KEY, "cold.g")])
def test_a_dead_device_stays_silent_under_a_rule_with_another_name(node, before, name):
    rule = RULE | {"topic": "cold/+", "alerts": [DEAD | {"silent_seconds": 1}]}
    own = start(node, **rule | before)
    report_until_silent(own, "cold/g", name, id=7)
    own.api().delete("ingest-rules/%2F/readings")
    own.api().put("ingest-rules/%2F/other", rule | {"collection": "readings"})
    report_until_silent(own, "cold/h", "cold/h")
    until(lambda: firing_topics(own.api(), "dead") == sorted(["cold/h", name]))


def test_a_narrower_filter_withdraws_the_silence_of_a_deeper_topic(node):
    rule = RULE | {"topic": "cold/#", "alerts": [DEAD | {"silent_seconds": 1}]}
    own = start(node, **rule)
    report_until_silent(own, "cold/g/7", "cold/g/7")
    own.api().put("ingest-rules/%2F/readings", rule | {"topic": "cold/+"})
    report_until_silent(own, "cold/h", "cold/h")
    until(lambda: firing_topics(own.api(), "dead") == ["cold/h"])


def test_a_binding_key_that_the_exchange_ignores_withdraws_no_silence(node):
    rule = RULE | {"topic": None, "exchange": "amq.fanout", "alerts": [DEAD | {"silent_seconds": 1}]}
    own = start(node, **rule)
    own.api().post("bindings/%2F/e/amq.topic/e/amq.fanout", {"routing_key": "#"})
    report_until_silent(own, "van/a", "van.a")
    own.api().put("ingest-rules/%2F/readings", rule | {"binding_key": "cold.*"})
    report_until_silent(own, "cold/h", "cold.h")
    assert firing_topics(own.api(), "dead") == ["cold.h", "van.a"]


def test_a_new_binding_key_withdraws_only_the_devices_that_it_excludes(node):
    rule = {"topic": None, "exchange": "amq.topic", "alerts": [WARM, DEAD | {"silent_seconds": 1}]}
    own = start(node, **rule, binding_key="cold.*")
    api = own.api()
    send(own, by_minute("a", [12, 12]) + by_minute("b", [12, 12]))
    until(lambda: len(excursions(api, "dead")) == 2)
    api.put("ingest-rules/%2F/readings", RULE | rule | {"binding_key": "*.b"})
    until(lambda: firing_topics(api, "dead") == firing_topics(api, "warm") == ["cold.b"])


def test_an_overlapping_rule_withdraws_only_the_devices_that_it_renames(node):
    own = start(node, time_field=None, alerts=[WARM | {"for_seconds": 0}])
    api = own.api()
    send(own, by_minute("a", [12]) + by_minute("b", [12]))
    assert len(excursions(api)) == 2
    api.put("ingest-rules/%2F/other", RULE | {"topic": "+/a", "device_field": "id", "alerts": []})
    until(lambda: firing_topics(api, "warm") == ["cold/b"])


def test_alerts_follow_devices_between_an_exchange_rule_and_an_mqtt_rule(node):
    def report(number, name):
        send(own, [("cold/a", json.dumps({"id": number, "name": f"n{number}", "celsius": 12}).encode())])
        until(lambda: name in firing_topics(api, "dead"))

    alerts = [WARM | {"for_seconds": 0}, DEAD | {"silent_seconds": 1}]
    own = start(node, topic=None, exchange="amq.topic", binding_key="cold.*", device_field="id", alerts=alerts)
    api = own.api()
    report(7, "cold.a/7")
    api.put("ingest-rules/%2F/other", RULE | {"device_field": "name", "alerts": []})
    report(7, "cold/a/n7")
    report(8, "cold/a/n8")
    assert firing_topics(api, "dead") == firing_topics(api, "warm") == ["cold/a/n7", "cold/a/n8"]
    api.delete("ingest-rules/%2F/other")
    report(7, "cold.a/7")
    assert firing_topics(api, "dead") == ["cold.a/7", "cold/a/n8"]
    assert firing_topics(api, "warm") == ["cold.a/7"]


@pytest.mark.parametrize("earlier_alerts", [[], [DEAD]])
def test_a_new_rule_does_not_report_the_old_name_of_a_device(node, earlier_alerts):
    payload = b'{"id": 7, "celsius": 4}'
    own = start(node, alerts=earlier_alerts)
    api = own.api()
    send(own, [("cold/a", payload), ("cold/b", b'{"celsius": 4}')])
    until(lambda: sum(one["count"] for one in api.get(AT, field="celsius", step="1d")) == 2)
    api.delete("ingest-rules/%2F/readings")
    api.put("ingest-rules/%2F/readings", RULE | {"device_field": "id", "alerts": [DEAD | {"silent_seconds": 1}]})
    send(own, [("cold/a", payload), ("cold/b/door", payload)])
    until(lambda: firing_topics(api, "dead") == ["cold/a/7", "cold/b", "cold/b/door/7"])


def test_a_restore_has_a_deleted_series_that_a_repeat_brought_back(node, tmp_path):
    own = start(node, drop_repeats=True)
    send(own, by_minute("a", [4]))
    documents(own.api())
    with following(own, tmp_path / "backup") as backup:
        correct(own.api(), DELETE_SERIES, {"topic": "cold/a", "from": 0})
        send(own, by_minute("a", [4]) * 2)
        documents(own.api())
        own.stop()
        backup.wait(120)
    restore(own, tmp_path / "backup", "restored")
    assert [one["count"] for one in own.api().get(AT, field="celsius", step="1d")] == [1]


def test_a_late_reading_does_not_erase_an_excursion_whose_rollups_were_deleted(node):
    own = start(node, alerts=[WARM | {"for_seconds": 1800}])
    send(own, by_minute("a", [12] * 60 + [4]))
    until(lambda: excursions(own.api()))
    correct(own.api(), DELETE_SERIES, {"from": at(15), "to": at(285)})
    send(own, by_minute("a", [4], first=152))
    documents(own.api())
    assert excursions(own.api()) == [["cold/a", at(0), at(152), 12], ["cold/a", at(155), at(300), 12]]


def test_a_deletion_corrects_an_excursion_whose_rollups_were_deleted(node):
    own = start(node, alerts=[WARM | {"for_seconds": 1800}])
    send(own, by_minute("a", [327.67] + [12] * 58 + [4], first=5))
    until(lambda: excursions(own.api()))
    correct(own.api(), DELETE_SERIES, {"from": at(0), "to": at(285)})
    correct(own.api(), DELETE, {"filter": {"celsius": 327.67}})
    until(lambda: excursions(own.api()) == [["cold/a", at(10), at(300), 12]])


def test_a_late_reading_finds_its_successor_after_the_rollups_were_deleted(node):
    own = start(node)
    send(own, by_minute("a", [4] * 21 + [9, 4], first=15))
    documents(own.api())
    correct(own.api(), DELETE_SERIES, {"from": at(15), "to": at(120)})
    send(own, by_minute("a", [9], first=10) + by_minute("b", [9, 9, 4]))
    assert until(lambda: excursions(own.api())) == [["cold/b", at(0), at(10), 9]]


def test_a_deletion_joins_two_runs_after_the_rollups_of_one_were_deleted(node):
    own = start(node, alerts=[WARM | {"for_seconds": 600}])
    send(own, by_minute("a", [12, 12, -127], first=15) + by_minute("a", [4], first=45))
    send(own, by_minute("a", [12, 12], first=30))
    documents(own.api())
    correct(own.api(), DELETE_SERIES, {"from": at(15), "to": at(30)})
    correct(own.api(), DELETE, {"filter": {"celsius": -127}})
    assert until(lambda: excursions(own.api())) == [["cold/a", at(15), at(45), 12]]


@pytest.mark.parametrize("first", [0, 11])
def test_a_deletion_joins_two_runs_in_doubt_if_earlier_documents_have_expired(node, first):
    own = start(node, max_documents=4, alerts=[WARM | {"for_seconds": 240}])
    send(own, [reading("a", at(minute), value) for minute, value in enumerate([4, 12, 12, -127, 12, 12, 4], first)])
    until(lambda: own.api().get("collections/%2F")[0]["count"] == 4)
    correct(own.api(), DELETE, {"filter": {"celsius": -127}})
    [found] = until(lambda: own.api().get(f"{AT}/excursions")["excursions"])
    assert (found["start"], found["end"], found["approximate"]) == (at(first + 1), at(first + 6), True)


@pytest.mark.parametrize("errors", [[327.67, -127], [-127, 327.67]])
def test_two_deletions_correct_the_runs_of_a_rollup_with_an_expired_document(node, errors):
    own = start(node, max_documents=13, alerts=[WARM | {"for_seconds": 300}, WARM | {"name": "any", "for_seconds": 0}])
    values = [4, 4, 10, 327.67, 10, 10, -127, 10, 10, 10, 10, 4, 4, 327.67]
    send(own, [reading("a", at(minute), value) for minute, value in enumerate(values)])
    until(lambda: own.api().get("collections/%2F")[0]["count"] == 13)
    for error in errors:
        correct(own.api(), DELETE, {"filter": {"celsius": error}})

    def spans():
        found = own.api().get(f"{AT}/excursions")["excursions"]
        return sorted((one["alert"], one["start"], one["end"], one["peak"]) for one in found)

    until(lambda: spans() == [(name, at(2), at(11), 10) for name in ("any", "warm")], "one excursion for each alert")


def test_a_run_continues_after_its_end_is_deleted_beside_an_expired_document(node):
    own = start(node, max_documents=6)
    send(own, [reading("a", at(minute), value) for minute, value in enumerate([4, 4, 10, 10, 10, 10, -127])])
    until(lambda: own.api().get("collections/%2F")[0]["count"] == 6)
    correct(own.api(), DELETE, {"filter": {"celsius": -127}})
    send(own, [reading("a", at(minute), value) for minute, value in enumerate([10, 10, 10, 10, 4], 7)])

    def spans():
        return [(one["start"], one["end"]) for one in own.api().get(f"{AT}/excursions")["excursions"]]

    until(lambda: spans() == [(at(2), at(11))], "the excursion")


def test_a_deletion_beside_an_expired_document_joins_no_runs_across_a_late_reading(node):
    own = start(node, max_documents=10)
    values = dict(enumerate([4, 4, 10, 10, 10, -127])) | dict(enumerate([10, 10, 10, 4], 7)) | {6: 4}
    send(own, [reading("a", at(minute), value) for minute, value in values.items()])
    until(lambda: own.api().get("collections/%2F")[0]["count"] == 10)
    correct(own.api(), DELETE, {"filter": {"celsius": -127}})
    send(own, [reading("b", at(minute), 10) for minute in range(6)])

    def topics():
        return [one["topic"] for one in own.api().get(f"{AT}/excursions")["excursions"]]

    assert len(until(topics, "the other device's excursion")) == 1


@pytest.mark.parametrize(("documents_max", "before", "after", "expected"), [
    # A late reading does not bring back the deleted end.
    (8, {0: 4, 1: 4, 3: 4, 4: 4, 5: 4, 6: 12, 7: 12, 8: 12, 9: -127}, {2: 4, 10: 12, 11: 12, 12: 12, 13: 4}, [(6, 13)]),
    # A run of one late reading is not joined with the run that arrived before it.
    (8, {0: 4, 1: 4, 2: 4, 4: -127, 5: 4, 6: 4, 7: 4, 8: 4, 9: 9, 3: 14}, {14: 12, 15: 4}, [(9, 15)]),
    # The start of the second part has expired.
    (6, {0: 12, 2: 12, 3: 12, 4: 12, 5: 12, 6: 4, 7: 4, 1: -127}, {}, [(0, 6)])])
def test_late_readings_and_a_deletion_beside_expired_documents(node, documents_max, before, after, expected):
    own = start(node, max_documents=documents_max)

    def send_each(values):
        for minute, value in values.items():
            send(own, [reading("a", at(minute), value)])
            until(lambda: own.api().get("collections/%2F")[0]["count"] <= documents_max)

    send_each(before)
    correct(own.api(), DELETE, {"filter": {"celsius": -127}})
    send_each(after)

    def spans():
        return [(one["start"], one["end"]) for one in own.api().get(f"{AT}/excursions")["excursions"]]

    until(lambda: spans() == [(at(first), at(last)) for first, last in expected], "the excursion")


def test_a_deleted_reading_that_stays_in_a_coarse_rollup_ends_no_excursion(node):
    own = start(node, max_documents=30, quarter_hour_max_age_seconds=1800, hour_max_age_seconds=1800)
    values = [4] * 150 + [10] * 19 + [-127]
    first = now() - len(values) * 60_000
    send(own, [reading("a", first + minute * 60_000, value) for minute, value in enumerate(values)])
    until(lambda: own.api().get("collections/%2F")[0]["count"] == 30)
    correct(own.api(), DELETE, {"filter": {"celsius": -127}})
    until(lambda: [one["end"] for one in own.api().get(f"{AT}/excursions")["excursions"]] == [None], "the open end")


def test_alerts_follow_times_that_a_rebuild_moves_back(node, receiver):
    alerts = [WARM | {"for_seconds": 0}]
    own = start(node, {"alert_url": receiver.url}, time_field="misspelt", alerts=alerts)
    send(own, by_minute("a", [12]))
    receiver.wait(f"{COLLECTION}:warm:cold/a")
    own.api().put("ingest-rules/%2F/readings", RULE | {"alerts": alerts})
    correct(own.api(), REBUILD)
    report_until(own, receiver, 4, ("warm:cold/a", "resolved"))


def test_an_alarm_that_is_raised_at_the_start_makes_no_device_silent(node, receiver):
    own = start(node, {"alert_url": receiver.url}, alerts=[DEAD | {"silent_seconds": 8}])
    send(own, [reading("a", now(), 4)])
    documents(own.api())
    own.stop()
    own.settings += ["--set", "disk_free_limit=1000000GB"]
    own.start()
    time.sleep(10)
    resumed = time.time() * 1000
    own.api().put("watermarks", {"disk_free_limit": 0})
    receiver.wait(f"{COLLECTION}:dead:cold/a")
    assert time.time() * 1000 - resumed >= 4000, "the time of the alarm has counted as silence"


def test_alerts_start_and_end_while_the_series_are_paused(small_disk, receiver):
    settings = ["disk_free_limit=8 MiB", "segment_bytes=1 MiB", f"alert_url={receiver.url}"]
    with contextlib.closing(Node(small_disk / "data", settings)) as own:
        own.start()
        alerts = [WARM | {"for_seconds": 1}, DEAD | {"field": "celsius", "silent_seconds": 1}]
        own.api().put("ingest-rules/%2F/readings", RULE | {"alerts": alerts, "split": True})
        days = [{"ts": at(-1440 * day)} | {f"f{n}": n + 0.5 for n in range(100)} for day in range(400)]
        send(own, [("cold/large", json.dumps(days).encode())])
        until(lambda: "series_paused" in findings(own), limit=60)
        send(own, by_minute("van", [4], first=60) + by_minute("a", [4]))
        receiver.wait(f"{COLLECTION}:dead:cold/a")
        send(own, by_minute("van", [9, 9]))
        report_until(own, receiver, 12, ("warm:cold/a", "firing"), ("dead:cold/a", "resolved"))
        assert receiver.wait(f"{COLLECTION}:warm:cold/van", "resolved")["ended"] == at(60)
        assert "series_paused" in findings(own)


def test_downtime_is_no_silence_and_a_silence_survives_it(node):
    own = start(node, alerts=[DEAD | {"silent_seconds": 2}])
    send(own, by_minute("dead", [4]))
    (silence,) = until(lambda: excursions(own.api(), "dead"))
    sent = time.monotonic()
    send(own, by_minute("alive", [4]))
    own.kill9()
    was_silent = time.monotonic() - sent >= 2
    time.sleep(2)
    started = time.monotonic()
    own.start()
    until(lambda: excursions(own.api(), "dead", topic="cold/alive"))
    assert was_silent or time.monotonic() - started >= 2
    assert excursions(own.api(), "dead", topic="cold/dead") == [silence]
    send(own, by_minute("dead", [4], first=-60))
    until(lambda: excursions(own.api(), "dead", topic="cold/dead")[0][2])


def test_a_pause_of_the_broker_is_no_silence(node):
    own = start(node, alerts=[DEAD | {"silent_seconds": 2}])
    sent = time.monotonic()
    send(own, by_minute("a", [4]))
    excursions(own.api())
    own.process.send_signal(signal.SIGSTOP)
    was_silent = time.monotonic() - sent >= 1
    time.sleep(3)
    resumed = time.monotonic()
    own.process.send_signal(signal.SIGCONT)
    until(lambda: excursions(own.api(), "dead"))
    assert was_silent or time.monotonic() - resumed >= 1


def test_readings_that_wait_for_the_database_are_no_silence(node, postgres):
    own = start(node, {"ingest_url": postgres.url}, alerts=[DEAD | {"silent_seconds": 2}])
    send(own, by_minute("dead", [4]) + by_minute("alive", [4]))
    excursions(own.api())
    postgres.kill9()
    for minute in range(10):
        time.sleep(0.3)
        send(own, by_minute("alive", [4], first=minute))
    postgres.start()
    until(lambda: excursions(own.api(), "dead", topic="cold/dead"))
    arrivals = [one["_received_at"] for one in documents(own.api()) if one["_topic"] == "cold/alive"]
    for _, begin, _, _ in excursions(own.api(), "dead", topic="cold/alive"):
        assert not any(begin < arrival < begin + 1000 for arrival in arrivals)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_silence_that_ends_while_the_database_is_down_is_reported(node, postgres, restarts):
    own = start(node, {"ingest_url": postgres.url}, alerts=[DEAD])
    send(own, by_minute("other", [4]))
    until(lambda: excursions(own.api(), "dead"))
    postgres.kill9()
    send(own, by_minute("a", [4]))
    time.sleep(10)
    send(own, by_minute("a", [4], first=5))
    if restarts:
        own.crash()
    postgres.start()
    until(lambda: any(end for _, _, end, _ in excursions(own.api(), "dead", topic="cold/a")))


@pytest.mark.parametrize("first", [0, 946_684_800_000, at(0)], ids=["1970", "2000", "late"])
def test_a_backlog_with_replaced_times_keeps_its_excursion(node, first):
    own = start(node, max_lateness_seconds=60)
    for minute, celsius in enumerate([4, 14, 4, *[14] * 8, 15, 4]):
        send(own, [reading("van", first // 1000 + minute * 60, celsius)])
    [one] = own.api().get(f"{AT}/excursions")["excursions"]
    assert (one["start"] - first, one["end"] - first, one["peak"]) == (3 * MINUTE, 12 * MINUTE, 15)


def approximate_spans(own):
    found = own.api().get(f"{AT}/excursions")["excursions"]
    assert all(one["approximate"] for one in found), found
    return sorted((one["start"], one["end"], one["peak"]) for one in found)


def test_a_second_trip_that_is_warm_sooner_than_the_first_is_reported(node):
    own = start(node)
    times = [946_684_800_000 + 5 * MINUTE * number for number in range(48)]
    for warm, peak in (times[30:36], 15), (times[2:20], 14):
        send(own, [reading("van", one, peak if one in warm else 4) for one in times])
    assert approximate_spans(own) == [(times[2], times[20], 14), (times[30], times[36], 15)]


def test_an_excursion_across_the_limit_on_lateness_is_reported(node):
    own = start(node, max_lateness_seconds=86400)
    first = now() - 24 * HOUR - 15 * MINUTE
    send(own, [reading("van", first + 30 * MINUTE * step, 14 if step in (0, 1) else 4) for step in range(-5, 9)])
    assert approximate_spans(own) == [(first, first + HOUR, 14)]


def test_two_trips_with_a_reset_clock_are_reported_although_the_door_is_open(node):
    own = start(node)
    for minute, celsius in [*enumerate([20] * 7 + [4])] * 2:
        send(own, [reading("van", 946_684_800 + minute * 60, celsius), reading("van", now() + 1000, 9)])
    assert [one["peak"] for one in own.api().get(f"{AT}/excursions")["excursions"]] == [20, 20]


def test_replaced_times_may_be_uneven_and_local(node):
    own = start(node, max_lateness_seconds=60, timezone="+03:00")
    for clock, celsius in [("03:00", 14), ("03:01", 14), ("03:02", 14), ("04:00", 14), ("04:02", 4)]:
        send(own, [reading("van", f"2000-01-01T{clock}:00", celsius)])
    [one] = own.api().get(f"{AT}/excursions")["excursions"]
    assert (one["start"], one["end"] - one["start"]) == (946_684_800_000, 62 * MINUTE)


@pytest.mark.parametrize("place", ["_senml", "_headers.ts", "_time"])
def test_a_replaced_time_is_found_wherever_the_rule_reads_it(node, place):
    options = {"senml": True, "time_field": None} if place == "_senml" else {"time_field": place, "keep_headers": True}
    own = start(node, **options)
    conn = own.amqp()
    conn.channel(1)
    for minute, celsius in enumerate([4, *[14] * 7, 4]):
        ts = 946_684_800 + minute * 60
        body = [{"n": "celsius", "t": ts, "v": celsius}] if place == "_senml" else {"celsius": celsius, "_time": ts}
        conn.publish(1, "amq.topic", "cold.van", json.dumps(body).encode(), {"headers": {"ts": ts}})
    until(lambda: [(one["start"], one["end"]) for one in own.api().get(f"{AT}/excursions")["excursions"]]
          == [(946_684_860_000, 946_685_280_000)])


def test_a_short_excursion_in_the_repeated_hour_of_a_backlog_is_reported(node):
    own = start(node, timezone="Europe/Berlin")
    values = [*[4] * 80, *[14] * 7, *[4] * 33]
    send(own, [reading("van", f"2025-10-26T02:{minute % 60:02}:00", value) for minute, value in enumerate(values)])
    [one] = own.api().get(f"{AT}/excursions")["excursions"]
    assert one["end"] - one["start"] == 7 * MINUTE


@pytest.mark.parametrize("first_minute", [0, 6], ids=["before the start", "while firing"])
def test_a_backlog_with_replaced_times_does_not_hide_current_readings(node, first_minute):
    own = start(node, alerts=[WARM | {"for_seconds": 5}])

    def ends():
        return [one["end"] for one in own.api().get(f"{AT}/excursions")["excursions"]]

    for minute in range(9):
        send(own, [reading("van", int(time.time() * 1000), 12)])
        ends()
        if minute >= first_minute:
            send(own, [reading("van", 946_684_800 + minute * 60, 4)])
        time.sleep(1)
    assert ends().count(None) == 1
    send(own, [reading("van", int(time.time() * 1000), 4)])
    assert None not in ends()


@pytest.mark.parametrize("step", [3602, 300_000], ids=["hourly", "milliseconds"])
def test_a_backlog_with_times_since_a_boot_is_reported(node, step):
    own = start(node)
    send(own, [reading("van", number * step, value) for number, value in enumerate([4, 12, 14, 12, 4])])
    assert [one["peak"] for one in own.api().get(f"{AT}/excursions")["excursions"]] == [14]


def test_a_rule_that_leaves_out_the_field_of_another_rules_alert_is_a_finding(node):
    own = start(node)
    send(own, by_minute("a", [4] * 100))
    assert excursions(own.api()) == []
    own.api().put("ingest-rules/%2F/battery", RULE | {"alerts": [], "fields": [{"name": "volts"}]})
    until(lambda: any("leave out" in one["text"] for one in own.api().get("doctor")["findings"]))


def test_an_alert_applies_to_the_devices_of_its_rule_until_it_changes(node, sink):
    own = start(node, sink, alerts=[WARM | {"below": 2}])
    api = own.api()
    api.put("ingest-rules/%2F/ice", RULE | {"topic": "ice", "device_field": "id", "alerts": [WARM | {"above": -15}]})
    until(lambda: len(api.get(f"{AT}/excursions")["alerts"]) == 3)

    def ice(*readings):
        return [("ice", json.dumps({"id": device, "ts": at(minute), "celsius": value}).encode())
                for device, minute, value in readings]

    send(own, by_minute("a", [8, 8, 2, 2, 9, 4, 1, 0]) + ice((1, 7, -18), (1, 8, -18), (2, 6, -18)))
    assert excursions(api) == [["cold/a", at(30), None, 0]]
    send(own, ice((1, 0, -3), (1, 5, -9)))
    assert excursions(api, to=at(30)) == [["ice/1", at(0), at(7), -3]]
    assert excursions(api, **{"from": at(8)}) == excursions(api, limit=1) == [["cold/a", at(30), None, 0]]
    assert excursions(api, field="other") == []
    api.put("ingest-rules/%2F/readings", RULE)
    until(lambda: api.get(f"{AT}/excursions", topic="cold/a")["excursions"][0].get("withdrawn"))


@pytest.mark.parametrize("has_gateway", [False, True])
def test_a_limit_applies_only_to_the_messages_of_its_rule(node, has_gateway):
    own = node()
    api = own.api()
    sources = {"fridge": {"exchange": "amq.topic", "binding_key": "site.#.fridge.*"},
               "freezer": {"exchange": "amq.topic", "binding_key": "site.#.freezer.*"},
               "fanout": {"exchange": "amq.fanout", "binding_key": ""},
               "gateway": {"topic": "gw", "device_field": "id"}, "probe": {"topic": "gw/probe"}}
    if not has_gateway:
        del sources["gateway"]
    for name, source in sources.items():
        alerts = [WARM | {"name": name, "for_seconds": 0}]
        api.put(f"ingest-rules/%2F/{name}", {"collection": "readings", "series": True, "alerts": alerts} | source)
    until(lambda: len(api.get(f"{AT}/excursions")["alerts"]) == len(sources))
    payload = json.dumps({"id": "a", "celsius": 9})
    for exchange, key in ("amq.topic", "site.a.b.fridge.1/2"), ("amq.fanout", "van"):
        api.post(path("exchanges", "/", exchange, "publish"), message(key, payload))
    send(own, [("gw", payload.encode()), ("gw/probe", payload.encode())])
    assert sorted((one["alert"], one["topic"]) for one in api.get(f"{AT}/excursions")["excursions"]) == [
        ("fanout", "van"), ("fridge", "site.a.b.fridge.1/2"), *[("gateway", "gw/a")] * has_gateway,
        ("probe", "gw/probe")]


def test_limits_and_silences_follow_the_routing_of_several_rules(node, sink, tmp_path):
    own = node(**sink)
    api = own.api()
    api.post("bindings/%2F/e/amq.direct/e/amq.fanout", {"routing_key": "bound"})
    sources = {"door": {"exchange": "amq.topic", "binding_key": "site.#.door", "fields": [{"name": "open"}]},
               "fridge": {"exchange": "amq.topic", "binding_key": "site.#.fridge"},
               "fanout": {"exchange": "amq.fanout", "binding_key": "ignored"},
               "star": {"exchange": "amq.direct", "binding_key": "a*b"},
               "empty": {"exchange": "amq.direct", "binding_key": ""},
               "gateway": {"topic": "gw", "device_field": "id"}, "plain": {"topic": "gw"},
               "probe": {"topic": "gw/+"}, "dot": {"exchange": "amq.topic", "binding_key": "gw.*"}}
    for name, source in sources.items():
        alerts = [WARM | {"name": f"warm {name}", "for_seconds": 0}, {"name": f"dead {name}", "silent_seconds": 1}]
        api.put(f"ingest-rules/%2F/{name}", {"collection": "readings", "series": True, "alerts": alerts} | source)
    until(lambda: len(api.get(f"{AT}/excursions")["alerts"]) == 2 * len(sources))
    payload = json.dumps({"id": "a", "celsius": 9})
    for kind, key in ("topic", "site.a.fridge"), ("fanout", "van"), ("direct", "bound"), ("direct", "a*b"):
        api.post(path("exchanges", "/", f"amq.{kind}", "publish"), message(key, payload))
    send(own, [("gw", payload.encode()), ("gw/1.2", payload.encode())])
    expected = {f"{kind} {device}" for kind in ("warm", "dead") for device in (
        "fridge site.a.fridge", "fanout van", "fanout bound", "star a*b", "gateway gw/a", "plain gw/a",
        "probe gw/1.2", "dot gw/1.2")}

    def raised():
        return {f"{one['alert']} {one['topic']}" for one in api.get(f"{AT}/excursions")["excursions"]}

    until(lambda: raised() >= expected)
    assert raised() == expected
    if not sink:
        menzil("backup", tmp_path / "backup", "--data-dir", own.data)
        restore(own, tmp_path / "backup", "restored")
        api = own.api()
        until(lambda: raised() >= expected)
        assert raised() == expected
        assert not any(one.get("withdrawn") for one in api.get(f"{AT}/excursions")["excursions"])


def test_an_alert_ends_if_its_collection_is_deleted_and_created_again(node, receiver):
    own = start(node, {"alert_url": receiver.url})
    api = own.api()
    for device in "a", "b":
        send(own, by_minute(device, [9, 9]))
        receiver.wait(f"{COLLECTION}:warm:cold/{device}")
    receiver.status = lambda _: 503
    api.delete("ingest-rules/%2F/readings")
    api.delete("collections/%2F/readings")
    api.put("ingest-rules/%2F/readings", RULE)
    until(lambda: api.get(f"{AT}/excursions")["alerts"])
    # The new collection's feed replaces the old one within a second.
    time.sleep(1)
    receiver.status = lambda _: 200
    receiver.wait(f"{COLLECTION}:warm:cold/a", "resolved")


def test_many_changes_of_one_device_do_not_delay_another(node, receiver):
    own = start(node, {"alert_url": receiver.url}, split=True, device_field="id", alerts=[WARM | {"for_seconds": 0}])
    batch = [{"id": "door" if number < 300 else "van", "ts": at(5 * number), "celsius": 4 if number % 2 else 9}
             for number in range(302)]
    send(own, [("cold", json.dumps(batch).encode())])
    until(lambda: len(receiver.alerts(f"{COLLECTION}:warm")) >= 302, pause=0.2)
    door = receiver.alerts(f"{COLLECTION}:warm:cold/door")
    assert [(one["since"], one["status"]) for one in door] == [
        (at(10 * number), status) for number in range(150) for status in ("firing", "resolved")]
    assert receiver.alerts(f"{COLLECTION}:warm")[-1] == door[-1]
    assert any("cold/van" in body["text"] for body in receiver.bodies())


def test_deleted_readings_and_series_leave_no_alert(node, sink):
    own = start(node, sink)
    api = own.api()
    send(own, by_minute("a", [9, 11, 327.67, 10, 4]) + by_minute("b", [4, 327.67, 327.67]) + by_minute("c", [9, 9]))
    assert len(excursions(api)) == 3

    def correct(route, body):
        api.post(route, body)
        until(lambda: api.get("collections/%2F/readings/correction")["state"] == "done")

    correct("collections/%2F/readings/delete", {"filter": {"celsius": 327.67}})
    corrected = [["cold/a", at(0), at(20), 11], ["cold/c", at(0), None, 9]]
    until(lambda: excursions(api) == corrected)
    correct(f"{AT}/rebuild", {})
    assert excursions(api) == corrected
    correct(f"{AT}/delete", {"topic": "cold/c"})
    until(lambda: excursions(api, topic="cold/c")[0][2])


def test_deleting_error_values_in_range_joins_the_excursions_around_them(node, sink):
    own = start(node, sink)
    api = own.api()
    error = -127
    send(own, by_minute("a", [9, 12, error, 10, error, error, 9, 9, 4]) + by_minute("b", [9, 10, error, 4])
         + by_minute("c", [9, 10, error]) + by_minute("d", [9, error, 10, 4]))
    assert [topic for topic, *_ in excursions(api)] == ["cold/a", "cold/a", "cold/b", "cold/c"]
    correct(api, DELETE, {"filter": {"celsius": error}})
    joined = [["cold/a", at(0), at(40), 12], ["cold/b", at(0), at(15), 10], ["cold/c", at(0), None, 10],
              ["cold/d", at(0), at(15), 10]]
    until(lambda: excursions(api) == joined)
    until(lambda: f"{COLLECTION}:warm:cold/c" in listed(api))


def test_a_repeat_does_not_keep_a_deletion_from_joining_excursions(node):
    own = start(node, drop_repeats=True)
    readings = [(1, 12), (4, 12), (4, 12), (5, -127), (6, 12), (9, 12), (10, 4)]
    send(own, [reading("a", at(minute), celsius) for minute, celsius in readings])
    assert excursions(own.api()) == []
    correct(own.api(), DELETE, {"filter": {"celsius": -127}})
    until(lambda: excursions(own.api()) == [["cold/a", at(1), at(10), 12]])


def test_a_deletion_joins_excursions_after_a_rebuild_with_other_times(node, sink):
    own = start(node, sink)
    for device, between in ("a", []), ("b", [(5.5, 4)]):
        readings = [(1, 12), (4, 12), (5, -127), *between, (6, 12), (9, 12), (10, 4)]
        send(own, [reading(device, int(at(minute)), celsius) for minute, celsius in readings])
    assert excursions(own.api()) == []
    own.api().put("ingest-rules/%2F/readings", RULE | {"time_field": "other"})
    correct(own.api(), REBUILD)
    assert excursions(own.api()) == []
    correct(own.api(), DELETE, {"filter": {"celsius": -127}})
    until(lambda: excursions(own.api()) == [["cold/a", at(1), at(10), 12]])


def test_a_deletion_corrects_thousands_of_excursions(node):
    own = start(node)
    day = [9, 12, 327.67, -127, 10, 11, 327.67, 4]
    for number in range(60):
        send(own, [one for device in range(50) for one in by_minute(device, day, first=(number - 60) * 1440)])
    documents(own.api())
    correct(own.api(), DELETE, {"filter": {"celsius": {"$in": [327.67, -127]}}})
    expected = [["cold/7", at(days * 1440), at(days * 1440 + 35), 12] for days in range(-60, 0)]
    until(lambda: excursions(own.api(), topic="cold/7") == expected, limit=120)
    assert len(excursions(own.api(), limit=10_000)) == 3000


def test_a_deletion_keeps_an_excursion_whose_documents_have_expired(node, sink):
    own = start(node, sink, max_documents=1)
    send(own, [reading("a", at(minute), 12) for minute in range(9)] + [reading("a", at(9), 327.67)])
    until(lambda: own.api().get("collections/%2F")[0]["count"] == 1)
    correct(own.api(), DELETE, {"filter": {"celsius": 327.67}})
    until(lambda: [(one["peak"], one.get("end"), one.get("approximate"))
                   for one in own.api().get(f"{AT}/excursions")["excursions"]] == [(12, None, True)])


def test_a_deleted_reading_does_not_end_a_later_excursion(node, sink):
    own = start(node, sink)
    for one in reading("a", at(60), -127), *by_minute("a", [9, 4]):
        send(own, [one])
        documents(own.api())
    correct(own.api(), DELETE, {"filter": {"celsius": -127}})
    send(own, by_minute("a", [9, 10], first=10))
    assert excursions(own.api()) == [["cold/a", at(10), None, 10]]


def test_a_restore_has_the_silences_after_the_copy_of_the_series(node, tmp_path):
    own = start(node, alerts=[DEAD])
    send(own, [reading("dead", now(), 4), reading("back", now(), 4)])
    documents(own.api())
    with following(own, tmp_path / "backup") as backup:
        until(lambda: len(excursions(own.api(), "dead")) == 2)
        correct(own.api(), REBUILD)
        send(own, [reading("back", now(), 4)])
        until(lambda: len(excursions(own.api(), "dead")) == 3)
        own.api().put("ingest-rules/%2F/readings", RULE | {"alerts": [DEAD | {"silent_seconds": 2}]})
        until(lambda: len(excursions(own.api(), "dead")) == 5)
        before = excursions(own.api(), "dead")
        own.stop()
        backup.wait(120)
    restore(own, tmp_path / "backup", "restored")
    assert excursions(own.api(), "dead") == before


def test_a_deletion_keeps_an_excursion_whose_series_was_deleted(node, sink):
    own = start(node, sink)
    send(own, by_minute("a", [9, 12, 10, 327.67, 4]))
    documents(own.api())
    correct(own.api(), DELETE_SERIES, {"topic": "cold/a"})
    correct(own.api(), DELETE, {"filter": {"celsius": 327.67}})
    until(lambda: excursions(own.api()) == [["cold/a", at(0), at(20), 12]])


def test_a_backup_has_the_excursions_of_its_restore_point(node, tmp_path):
    own = start(node)
    send(own, by_minute("a", [9, 10, 4, 9, 12]))
    earlier = excursions(own.api())
    send(own, by_minute("a", [4, 9, 9], first=25))
    later = excursions(own.api())
    menzil("backup", tmp_path / "first", "--data-dir", own.data)
    own.api().put("ingest-rules/%2F/readings", RULE | {"max_documents": 1})
    until(lambda: own.api().get("collections/%2F")[0]["count"] == 1)
    checkpoint(own)
    menzil("backup", tmp_path / "second", "--data-dir", own.data)
    restore(own, tmp_path / "second", "whole")
    assert excursions(own.api()) == later

    published = positions(tmp_path / "first", r"entries=backlog-\d+:\d+\(received-at=\d{13}\)")
    restore(own, tmp_path / "first", "part", "--before", published[-3])
    assert excursions(own.api()) == earlier
    send(own, by_minute("a", [4, 9, 9], first=25))
    assert excursions(own.api()) == later


def test_a_restore_repeats_changes_of_alerts_and_corrections(node, tmp_path):
    def store(*readings):
        send(own, readings)
        documents(own.api())

    def history():
        """The time of a withdrawal is not exact."""
        return [(topic, began, topic == "cold/retired" or end, peak)
                for topic, began, end, peak in excursions(own.api())]

    own = start(node, series=False, alerts=[])
    api = own.api()
    store(*by_minute("earlier", [9, 9, 4]))
    with following(own, tmp_path / "backup") as backup:
        api.put("ingest-rules/%2F/readings", RULE)
        until(lambda: api.request("GET", f"{AT}/excursions").json.get("alerts"))
        store(*by_minute("retired", [9, 9]), *by_minute("split", [20, *[9] * 11, 4]))
        store(*by_minute("peak", [9, 12, 99, 9]))
        correct(api, DELETE_SERIES, {"topic": "cold/retired"})
        store(*by_minute("retired", [10, 10], first=60))
        correct(api, REBUILD)
        store(reading("split", at(22), 4))
        correct(api, DELETE, {"filter": {"celsius": 99}})
        until(lambda: ("cold/peak", at(0), None, 12) in history())
        api.put("ingest-rules/%2F/readings", RULE | {"max_documents": 1})
        until(lambda: api.get("collections/%2F")[0]["count"] == 1)
        expected = history()
        own.stop()
        backup.wait(120)
    restore(own, tmp_path / "backup", "restored")
    assert history() == expected and len(expected) == 5


def test_a_restore_ends_a_silence_at_the_first_reading(node, tmp_path):
    own = start(node, alerts=[DEAD | {"silent_seconds": 1}])
    send(own, by_minute("a", [4]))
    until(lambda: excursions(own.api(), "dead"))
    with following(own, tmp_path / "backup") as backup:
        for minute in 5, 10, 15:
            send(own, [reading("a", at(minute), 4)])
            stored = documents(own.api())
        own.stop()
        backup.wait(120)
    restore(own, tmp_path / "backup", "restored")
    assert until(lambda: excursions(own.api(), "dead")[0][2]) == stored[1]["_id"] // 1000


def test_a_repair_finds_lost_excursions_again(node):
    own = start(node)
    send(own, by_minute("a", [9, 10, 4, 9, 12]))
    expected = excursions(own.api())
    own.stop()
    with contextlib.closing(sqlite3.connect(own.data / FILE)) as db:
        [(offset,)] = db.execute("select (rootpage - 1) * page_size from sqlite_master, pragma_page_size "
                                 "where name = '_alerts_readings'")
    overwrite(own.data / FILE, offset, b"U" * 100)
    said = menzil("journal", "repair", own.data)
    own.start()
    assert excursions(own.api()) == expected and "excursions" in said


@clears("alert_field_missing")
def test_an_alert_on_a_field_that_never_appears_is_a_finding(node):
    own = start(node, alerts=[])
    send(own, by_minute("a", [9] * 100))
    assert excursions(own.api()) == []
    own.api().put("ingest-rules/%2F/readings", RULE | {"alerts": [WARM | {"field": "celcius"}]})

    def texts():
        return [one["text"] for one in own.api().get("doctor")["findings"] if one["kind"] == "alert_field_missing"]

    assert "celcius" in until(texts)[0]
    own.api().put("ingest-rules/%2F/readings", RULE)
    until(lambda: not texts())


def test_a_device_that_sends_no_number_in_the_field_of_an_alert_is_named(node):
    own = start(node, text_numbers=True)
    payloads = {"good": {"celsius": "4.2"}, "door": {"open": 1}, "comma": {"celsius": "14,2"}, "case": {"Celsius": 14}}
    send(own, [(f"cold/{name}", json.dumps({"ts": now()} | fields).encode()) for name, fields in payloads.items()])
    [text] = until(lambda: [one["text"] for one in own.api().get("doctor")["findings"]
                            if "cold/comma" in one["text"] and "cold/case" in one["text"]])
    assert "cold/good" not in text and "cold/door" not in text


def test_each_collection_reports_a_stopped_database(node, postgres, receiver):
    own = start(node, {"ingest_url": postgres.url, "alert_url": receiver.url})
    own.api().put("ingest-rules/%2F/vans", RULE | {"collection": "vans", "topic": "vans/#"})
    documents(own.api())
    postgres.kill9()
    send(own, [reading("a", now(), 12), ("vans/a", b"4"), ("vans/b", b"4")])
    until(lambda: {one["object"] for one in own.api().get("doctor")["findings"]
                   if one["kind"] == "collection_backlog"} == {"readings", "vans"}, limit=90)
    until(lambda: receiver.alerts(f"{COLLECTION}:collection_backlog", "firing"), limit=90)


def test_setting_the_time_zone_does_not_lengthen_an_excursion(node):
    own = start(node)
    send(own, [reading("a", local_time("America/New_York"), 9)])
    documents(own.api())
    own.api().put("ingest-rules/%2F/readings", RULE | {"timezone": "America/New_York"})
    send(own, [reading("a", local_time("America/New_York"), celsius) for celsius in (9, 4)])
    assert excursions(own.api()) == []


def test_deleting_the_last_readings_does_not_make_a_device_silent(node, sink):
    own = start(node, sink)
    send(own, by_minute("a", [4]))
    documents(own.api())
    send(own, [reading("a", now(), 327)])
    documents(own.api())
    [before] = own.api().get(f"{AT}/latest", field="celsius")
    correct(own.api(), DELETE, {"filter": {"celsius": 327}})
    [after] = own.api().get(f"{AT}/latest", field="celsius")
    assert (before["value"], after["value"], after["received_at"]) == (327, 4, before["received_at"])


def test_an_invalid_alert_is_refused_with_its_reason(node):
    api = node().api()
    for alerts, reason in [
        ([WARM, WARM], "two alerts have the name"), ([{"name": "a", "above": 8}], "specify either field"),
        ([WARM | {"below": 9}], "exchange the two limits"), ([WARM | DEAD], "use two alerts"),
        ([DEAD | {"silent_seconds": 0}], "from 1 to"), ([WARM | {"for_seconds": 2**60}], "from 0 to"),
        ([WARM | {"name": "a\n"}], "control characters"), ([WARM | {"over": 8}], "over"),
        ([WARM | {"name": str(number)} for number in range(17)], "at most 16"),
    ]:
        answer = api.request("PUT", "ingest-rules/%2F/readings", RULE | {"alerts": alerts})
        assert answer.status == 400 and reason in answer.json["reason"], answer
    answer = api.request("PUT", "ingest-rules/%2F/readings", RULE | {"fields": [{"name": "celsius", "max": 8}]})
    assert answer.status == 400 and "skips all values beyond 8" in answer.json["reason"]
