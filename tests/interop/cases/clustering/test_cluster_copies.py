"""The copies of a collection in SQLite keep their documents, rollups and alerts across two failures in a row."""

import contextlib
import json
import os
import shutil
import sqlite3
import subprocess
import time

import pytest

from cluster import Cluster
from management import message
from support.alert_receiver import receiver  # noqa: F401
from support.corrections import DELETE, correct
from support.doctor_repairs import clears
from support.polling import until
from support.replicated_documents import agreed_contents, ask, contents, ready, rollups, wait_for_equal_copies
from support.series import AT, DAY, START
from test_full_disk import small_disk  # noqa: F401

RULE = {"collection": "readings", "exchange": "amq.topic", "series": True, "split": True}
WARM = {"name": "warm", "field": "c", "above": 8}
FAILURE = "injected failure"
SETTINGS = ["ingest_wait_seconds=1"]
SMALL_DISK = [*SETTINGS, "disk_free_limit=12 MiB", "segment_bytes=1 MiB"]


def set_rule(cluster, **fields):
    ask(cluster, "PUT", "ingest-rules/%2F/readings", RULE | fields)


def publish(cluster, payload, key="a"):
    ask(cluster, "POST", "exchanges/%2F/amq.topic/publish", message(key, json.dumps(payload)))


def database(node):
    return contextlib.closing(sqlite3.connect(f"{node.data}/collections/menzil.sqlite", timeout=60))


def sql(node, script):
    with database(node) as db:
        db.executescript(script)


def refuse(node, table):
    sql(node, f"create trigger refuse before insert on {table} begin select raise(abort, '{FAILURE}'); end")


def begin(cluster, **fields):
    """Gives all members one reading, and returns them with the leader first."""
    set_rule(cluster, **fields)
    publish(cluster, {"c": 0})
    ready(cluster)
    wait_for_equal_copies(cluster)
    leader = cluster.leader()
    return leader, *(node for node in cluster if node is not leader)


def test_a_leader_waits_for_the_only_member_with_the_old_rollups():
    with Cluster(3, SETTINGS) as cluster:
        complete, emptied, behind = begin(cluster, max_documents=2)
        behind.kill()
        ask(cluster, "POST", DELETE, {"topic": "a"})
        publish(cluster, [{"c": 1}] * 10)
        ready(cluster)
        until(lambda: len(agreed_contents([complete, emptied])["readings"]) == 2)
        before = rollups(complete)
        emptied.kill()
        # A copy without the correction is emptied. It then gets the documents, but no rollups.
        sql(emptied, "delete from _corrections")
        refuse(emptied, "_rollups")
        emptied.start()
        until(lambda: not rollups(emptied) and (contents(emptied) or {}).get("readings"))
        complete.kill()
        emptied.kill()
        sql(emptied, "drop trigger refuse")
        emptied.start()
        behind.start()

        def is_waiting():
            answer = cluster.leader().api().request("GET", AT, field="c", step="1d")
            assert answer.status == 503, answer
            return "start node" in emptied.log + behind.log

        until(is_waiting)
        complete.start()
        until(lambda: all(rollups(node) == before for node in cluster))


@pytest.mark.parametrize("mishap", ["second failover", "unfinished transfer", "equal last row"])
def test_rows_that_were_split_under_other_rules_are_not_continued(mishap):
    with Cluster(3, SETTINGS) as cluster:
        first, *others = begin(cluster, split_path="r")
        before = agreed_contents(cluster)
        for node in others:
            refuse(node, "readings")
        publish(cluster, {"r": [{"c": 1}] * 3})
        until(lambda: contents(first) != before or cluster.leader() is not first)
        if mishap == "equal last row":
            publish(cluster, {"c": 2})
            until(lambda: len(contents(first)["readings"]) >= 5 or cluster.leader() is not first)
        set_rule(cluster)
        for node in cluster:
            node.kill()
        for node in others:
            sql(node, "drop trigger refuse")
            node.start()
        if mishap == "unfinished transfer":
            _, sequence, last_id, *_ = before["_counters"][0]
            sql(first, f"update _collections set sequence = {sequence}, last_id = {last_id}")
        ready(cluster)
        stored = agreed_contents(others)
        if mishap == "second failover":
            cluster.leader().kill()
        first.start()
        ready(cluster)
        assert agreed_contents(cluster.running()) == stored
        wait_for_equal_copies(cluster.running())


def test_a_leader_that_cannot_copy_the_excursions_does_not_continue_without_them():
    with Cluster(3, SETTINGS) as cluster:
        first, complete, behind = begin(cluster, max_documents=2, alerts=[WARM])
        behind.kill()
        refuse(behind, "_alerts_readings")
        publish(cluster, [{"c": 9}] + [{"c": 1}] * 4)
        ready(cluster)
        until(lambda: len(agreed_contents([first, complete])["readings"]) == 2)
        before = ask(cluster, "GET", f"{AT}/excursions")["excursions"]
        # The member without the excursions gets the longer journal, so that it is likely to lead.
        behind.start()
        complete.kill()
        publish(cluster, {"c": 1})
        first.kill()
        complete.start()
        until(lambda: cluster.leader() is not behind or FAILURE in behind.log)
        publish(cluster, {"c": 1})
        ready(cluster)
        assert ask(cluster, "GET", f"{AT}/excursions")["excursions"] == before != []
        sql(behind, "drop trigger refuse")
        wait_for_equal_copies(cluster.running())


def test_a_leader_does_not_wait_for_unreadable_alerts_that_only_a_minority_has():
    with Cluster(3, SETTINGS) as cluster:
        first, *others = begin(cluster, alerts=[WARM])
        for node in others:
            refuse(node, "_alerts_readings")
        publish(cluster, {"c": 9})
        ready(cluster)
        sql(first, "alter table _alerts_readings rename column details to unreadable")
        others[1].kill()
        first.ctl("move_leader", others[0].name)
        until(lambda: "cannot copy the alerts" in others[0].log)
        for node in others:
            sql(node, "drop trigger refuse")
        others[1].start()
        ready(cluster)
        assert len(ask(cluster, "GET", f"{AT}/excursions")["excursions"]) == 1


def test_a_silence_is_not_delivered_before_a_majority_has_it(receiver):
    with Cluster(3, [f"alert_url={receiver.url}"]) as cluster:
        first, *others = begin(cluster, alerts=[WARM])
        for node in others:
            refuse(node, "_alerts_readings")
        set_rule(cluster, alerts=[{"name": "dead", "silent_seconds": 1}])
        with database(first) as db:
            until(lambda: db.execute("select * from _alerts_readings").fetchall() or cluster.leader() is not first)

        def is_delivered():
            return any(":dead" in alert["key"] for alert in receiver.alerts())

        time.sleep(6)  # Other changes are delivered after 3 seconds.
        assert not is_delivered()
        for node in others:
            sql(node, "drop trigger refuse")
        until(is_delivered)


def test_a_member_without_space_gets_series_only_if_a_majority_needs_it(small_disk):
    with Cluster(2, ["disk_free_limit=15 MiB", "segment_bytes=1 MiB"]) as cluster:
        small = cluster.new_node()
        small.data = small_disk / "data"
        small.join(cluster[0].token())
        cluster.wait_until_replicated()
        set_rule(cluster)

        def is_spared():
            publish(cluster, {f"f{number}": 1 for number in range(50)})
            return cluster.leader() is small or any("would fill its disk" in node.log for node in cluster)

        until(is_spared, pause=1)
        agreed_contents(cluster)
        cluster[1].kill()
        wait_for_equal_copies(cluster.running())


def add_small_member(cluster, small_disk):
    """Returns the leader, another member with the rollups, and a member without space for them."""
    first, complete = begin(cluster, max_documents=2, time_field="ts")
    fields = {f"f{number}": 0.5 for number in range(500)}
    publish(cluster, [fields | {"ts": START - day * DAY} for day in range(100)])
    until(lambda: len(agreed_contents(cluster)["readings"]) == 2)
    small = cluster.new_node()
    small.data = small_disk / "data"
    small.join(first.token())
    cluster.wait_until_replicated()
    agreed_contents(cluster)
    return first, complete, small


def findings(cluster, kind):
    return " ".join(one["text"] for one in cluster.leader().api().get("doctor")["findings"] if one["kind"] == kind)


def wait_until_fetched(cluster, node):
    agreed_contents(cluster)
    until(lambda: node.name not in findings(cluster, "collection_damage"))


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_rollups_do_not_fill_the_disk_of_a_member_that_a_majority_needs(small_disk, role):
    with Cluster(2, SMALL_DISK) as cluster:
        first, complete, small = add_small_member(cluster, small_disk)
        complete.kill()
        publish(cluster, {"c": 1})
        ready(cluster)
        if role == "leader":
            # The small member has the longer journal, so it is elected.
            first.kill()
            complete.start()
        until(lambda: cluster.leader() is not small and "would fill its disk" in cluster.leader().log)
        publish(cluster, {"c": 2})
        assert len(ready(cluster).get(AT, field="f0", step="1d")) == 100
        assert shutil.disk_usage(small_disk).free > 12 << 20 and not any(rollups(small) or [])


@clears("series_paused")
def test_a_corrected_collection_fails_over_with_a_member_without_space(small_disk, tmp_path):
    with Cluster(2, SMALL_DISK) as cluster:
        first, complete, small = add_small_member(cluster, small_disk)
        publish(cluster, {"c": 3}, "wrong")
        correct(ready(cluster), DELETE, {"topic": "wrong"})
        wait_until_fetched(cluster, small)
        until(lambda: small.name in findings(cluster, "series_paused"))
        command = [os.environ["INTEROP_BINARY"], "backup", tmp_path / "backup", "--data-dir", small.data]
        assert "disk space" in subprocess.run(command, capture_output=True, text=True).stderr
        # The next leader inherits a message, and has no document that follows the correction.
        for node in complete, small:
            refuse(node, "readings")
        publish(cluster, [{"c": 1}] * 5)
        first.kill()
        for node in complete, small:
            sql(node, "drop trigger refuse")
        assert len(ready(cluster).get(AT, field="f0", step="1d")) == 100
        subprocess.run(["mount", "-o", "remount,size=200m", small_disk], check=True)
        until(lambda: len(agreed_contents([complete, small])["readings"]) == 2)
        until(lambda: not findings(cluster, "series_paused") + findings(cluster, "collection_damage"))
        assert rollups(small) == rollups(complete)


def test_a_hand_over_skips_a_drained_member():
    with Cluster(3, SETTINGS) as cluster:
        begin(cluster, alerts=[WARM])
        drained, complete, behind = cluster
        refuse(behind, "_alerts_readings")
        complete.ctl("move_leader", complete.name)
        drained.ctl("drain")
        publish(cluster, {"c": 9})
        ready(cluster)
        wait_for_equal_copies([drained, complete])
        complete.ctl("move_leader", behind.name)
        until(lambda: "the move was requested" in behind.log)
        assert len(ready(cluster).get(f"{AT}/excursions")["excursions"]) == 1


@pytest.mark.parametrize("difference", ["more rows", "fewer messages", "correction"])
def test_the_last_reachable_copy_of_old_rollups_is_not_emptied(small_disk, difference):
    with Cluster(2, SMALL_DISK) as cluster:
        first, complete, small = add_small_member(cluster, small_disk)
        if difference == "correction":
            publish(cluster, {"c": 3}, "wrong")
            correct(ready(cluster), DELETE, {"topic": "wrong"})
            publish(cluster, {"c": 2})  # No copy can apply the correction again.
            ready(cluster)
            wait_until_fetched(cluster, small)
            first.kill()
            sql(first, "delete from _corrections")
        else:
            before = contents(first)
            set_rule(cluster, max_documents=2, time_field="ts", split_path="r")
            for node in complete, small:
                refuse(node, "readings")
            publish(cluster, {"r": [{"c": 1}] * 3})
            until(lambda: contents(first) != before)
            set_rule(cluster, max_documents=2, time_field="ts")
            first.kill()
            for node in complete, small:
                sql(node, "drop trigger refuse")
        if difference != "more rows":
            publish(cluster, {"c": 1})
        ready(cluster)
        complete.kill()
        # The small member is elected. It hands over only to an aligned copy that is behind.
        first.start()
        until(lambda: f"rollups of this collection: start node {complete.name}" in first.log + small.log)
        if difference == "correction":
            small.ctl("move_leader", first.name)
            until(lambda: "may lack rollups" in first.log)
        assert any(rollups(first) or [])
        complete.start()
        assert len(ready(cluster).get(AT, field="f0", step="1d")) == 100


def test_an_uncounted_first_document_does_not_delay_a_failover(small_disk):
    with Cluster(2, SMALL_DISK) as cluster:
        first, complete, small = add_small_member(cluster, small_disk)
        publish(cluster, {"c": 3}, "wrong")
        correct(ready(cluster), DELETE, {"topic": "wrong"})
        wait_until_fetched(cluster, small)
        set_rule(cluster, time_field="ts", max_age_seconds=1)
        until(lambda: not agreed_contents(cluster)["readings"])
        refuse(complete, "readings")
        publish(cluster, {"c": 1})
        ready(cluster)
        first.kill()
        sql(complete, "drop trigger refuse")
        assert len(ready(cluster).get(AT, field="f0", step="1d")) == 100
