"""A restore has the server's documents and rollups after changes of rules, and bases reuse a collection's blocks."""

import contextlib
import itertools
import json
import os
import random
import sqlite3
import subprocess
import time

import pytest

from support.backups import Directory, bucket, directory, lose, object_store, proxy, site, status, uploaded  # noqa: F401
from support.bucket_cases import send
from support.polling import until
from support.replicated_documents import ask
from support.series import DAY, RULE, fleet

SEEDS = [int(seed) for seed in os.environ.get("COLLECTIONS_SEEDS", "1").split()]
NAMES = [f"c{number}" for number in range(6)]
# The readings of `fleet` are more than one and less than four days old, so no result depends on the time of day.
ROLLUP_AGES = [None, None, 3600, 10 * DAY // 1000]
CHOICES = {
    "time_field": ["ts", "ts", "other", None],
    "topic_levels": ["site/{site}/{device}", "site/{place}/+", None],
    "keep_headers": [True, None],
    "split": [True, None],
    "series": [True, True, False],
    "series_max": [None, None, 5],
    "max_documents": [None, None, None, 7, 60],
    "max_bytes": [None, None, None, 9000],
    "quarter_hour_max_age_seconds": ROLLUP_AGES,
    "hour_max_age_seconds": ROLLUP_AGES,
}


def database(node):
    return contextlib.closing(sqlite3.connect(node.data / "collections" / "menzil.sqlite", timeout=60))


def set_rule(node, name="readings", **fields):
    node.api().put(f"ingest-rules/%2F/{name}", rule_of(name, fields))


def rule_of(name, fields):
    return {key: value for key, value in (RULE | {"collection": name} | fields).items() if value is not None}


def when_current(node, *request, **options):
    """A query gets 503 while the database is behind."""
    def answered():
        answer = node.api().request(*request, **options)
        return answer.status != 503 and [answer]

    return until(answered, "the database to catch up")[0]


def contents(node):
    """Every document, latest value and rollup, once the node has stored and counted its messages."""
    found = {}
    for name in (one["name"] for one in when_current(node, "GET", "collections/%2F").json):
        answer = when_current(node, "POST", f"collections/%2F/{name}/export", {})
        assert answer.status == 200, answer
        found[name] = answer.body.splitlines()
        latest = when_current(node, "GET", f"series/%2F/{name}/latest", field="temp")
        found[name, "latest"] = latest.status, latest.json
    with database(node) as db:
        for (table,) in db.execute("SELECT name FROM sqlite_schema WHERE name GLOB '_rollup_1*'").fetchall():
            found[table] = db.execute(
                f"SELECT time, topic, field, count, min, max, round(sum, 6), last, min_id, max_id FROM {table} "
                f"JOIN _series_{table.split('_')[-1]} USING (series) ORDER BY 1, 2, 3").fetchall()
    return found


def assert_equal(node, expected):
    found = contents(node)
    assert set(found) == set(expected)
    for key, value in expected.items():
        assert found[key] == value, key


class Changes:
    """Publishes and changes the rules of several collections, without waiting for the database."""

    def __init__(self, seed):
        print(f"COLLECTIONS_SEEDS={seed}")
        self.dice = random.Random(seed)

    def publish(self, node):
        messages = fleet(self.dice.random(), self.dice.randrange(5, 20))
        send(node, [(topic, self.dice.choice([body, b"[%b,%b]" % (body, body)])) for topic, body in messages])

    def run(self, node, steps):
        for _ in range(steps):
            for name in self.dice.sample(NAMES, 3):
                if self.dice.random() < 0.15:
                    assert node.api().request("DELETE", f"ingest-rules/%2F/{name}").status in (204, 404)
                else:
                    set_rule(node, name, **{key: self.dice.choice(values) for key, values in CHOICES.items()})
            self.publish(node)

    def settle(self, node):
        """Returns the contents. The first message may be stored under earlier rules, but not the second."""
        for name in NAMES:
            set_rule(node, name, series=self.dice.random() < 0.5)
        for _ in range(2):
            self.publish(node)
            found = contents(node)
        return found


def next_second():
    """Returns a time for `--to-time` that follows all earlier records and precedes all later ones."""
    second = int(time.time()) + 1
    until(lambda: time.time() > second, "the next second")
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(second))


def test_rollups_stay_and_deleted_documents_do_not_return(site, directory):
    node = site.start(directory)
    uploaded(node)
    set_rule(node)
    set_rule(node, "capped", series=None, time_field=None, topic_levels=None, max_documents=5)
    set_rule(node, "aged", max_age_seconds=1)
    set_rule(node, "expired", quarter_hour_max_age_seconds=1, hour_max_age_seconds=1, day_max_age_seconds=1)
    send(node, fleet(1, 50))
    until(lambda: not contents(node)["aged"], "the documents to expire")
    set_rule(node, series=False, topic="site/none/#")
    for name in "capped", "aged", "expired":
        set_rule(node, name)
    for seed in 2, 3:
        send(node, fleet(seed, 1))
        expected = contents(node)
    assert expected["readings", "latest"][0] == 200 and len(expected["capped"]) <= 7
    uploaded(node)
    lose(node)
    assert_equal(site.restore(directory), expected)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_followed_backup_has_the_rules_that_a_blocked_database_applied_late(site, tmp_path, seed):
    node, changes, backup = site.start(), Changes(seed), Directory(tmp_path / "backup")
    changes.settle(node)
    command = [node.binary, "backup", backup.url, "--follow", "--data-dir", node.data]
    with subprocess.Popen(command) as follower:
        try:
            until((backup.path / "collections" / "indexes").exists, "the copy of the collections")
            changes.run(node, 3)
            with database(node) as blocker:
                blocker.execute("BEGIN IMMEDIATE")
                changes.run(node, 3)
            until(lambda: not any(one["backlog"] for one in node.api().get("collections/%2F")), "the backlogs")
            changes.run(node, 2)
            expected = changes.settle(node)
        finally:
            node.stop()
    assert follower.returncode == 0
    assert_equal(site.restore(backup), expected)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_cluster_is_restored_after_changes_under_two_leaders(site, directory, seed):
    cluster, changes = site.cluster(3, directory), Changes(seed)
    uploaded(*cluster)
    for step in range(6):
        if step == 3:
            lose(cluster.leader())
        for name in NAMES:
            fields = {key: changes.dice.choice(values) for key, values in CHOICES.items()} if step < 4 else {}
            ask(cluster, "PUT", f"ingest-rules/%2F/{name}", rule_of(name, fields))
        # The first messages may be stored under earlier rules. Later ones carry those rules' last deletions.
        for _ in range(2 if step == 2 else 1):
            changes.publish(cluster.leader())
            for name in NAMES:
                ask(cluster, "POST", f"collections/%2F/{name}/find", {})
    expected = contents(cluster.leader())
    uploaded(*cluster.running())
    lose(*cluster.running())
    assert_equal(site.restore_cluster(directory), expected)


@pytest.mark.parametrize("catches_up_as", ["follower", "leader"])
def test_a_member_that_missed_changes_of_rules_becomes_the_leader(site, directory, catches_up_as):
    cluster = site.cluster(3, directory)
    uploaded(*cluster)
    member, seeds = cluster.followers()[0], itertools.count()
    aged = {"hour_max_age_seconds": 3600}
    limits = {"raised": ({"series_max": 3}, {}), "lowered": ({}, {"series_max": 3}), "aged": (aged, {}),
              "gap": (aged | {"max_documents": 2}, {})}

    def apply(rules, *counts):
        for name, fields in rules.items():
            ask(cluster, "PUT", f"ingest-rules/%2F/{name}", rule_of(name, fields))
        for count in counts:
            send(cluster.leader(), fleet(next(seeds), count))
            for name in rules:
                ask(cluster, "POST", f"collections/%2F/{name}/find", {})

    def counted(node):
        with contextlib.suppress(sqlite3.OperationalError), database(node) as db:
            return db.execute("SELECT collection, counted_id FROM _rollups").fetchall()

    def catch_up():
        until((member.data / "collections" / "menzil.sqlite").exists, "the member's file")
        until(lambda: counted(member) == counted(cluster.leader()), "the member's series")

    def lead():
        member.ctl("move_leader", member.name)
        until(lambda: cluster.leader() is member, "the new leader")

    apply({name: {} for name in limits}, 1)
    catch_up()
    with database(member) as blocker:
        blocker.execute("BEGIN IMMEDIATE")
        apply({name: first for name, (first, _) in limits.items()}, 1, 40, 1)
        apply({name: second for name, (_, second) in limits.items()}, 1, 1, 1)
        expected = contents(cluster.leader())
        if catches_up_as == "leader":
            lead()
    if catches_up_as == "follower":
        catch_up()
        lead()
    assert_equal(member, expected)
    uploaded(*cluster)
    lose(*cluster)
    assert_equal(site.restore_cluster(directory), expected)


def test_a_base_reuses_the_blocks_of_documents_after_the_oldest_are_deleted(site, directory):
    """A document of 1 MiB always ends a block, so the result does not depend on the IDs."""
    node = site.start(directory, backup_retention_seconds=4)
    set_rule(node, series=None, max_documents=6)

    def publish(count):
        send(node, [("site/a/b", json.dumps({"text": os.urandom(1 << 19).hex()}).encode()) for _ in range(count)])
        when_current(node, "POST", "collections/%2F/readings/find", {"limit": 1})
        directory.take_bases(node, 2)
        return {key for key, size in directory.sizes().items() if "/block/" in key and size > 400_000}

    before = publish(6)
    send(node, [("site/a/b", b"{}")])
    after = publish(0)
    sizes = directory.sizes()
    assert sum(sizes.get(key, 0) for key in after - before) < 2 << 20
    expected = contents(node)
    lose(node)
    assert_equal(site.restore(directory), expected)


@pytest.mark.parametrize("seed", SEEDS)
def test_changes_and_restarts_during_an_outage_of_the_store(site, bucket, proxy, seed):
    # The log continues after a restart only if the journal still has the segment.
    large = {"segment_bytes": "16 MiB", "checkpoint_bytes": "64 MiB"}
    node, changes = site.start(**large), Changes(seed)
    changes.run(node, 2)
    changes.settle(node)
    node.stop()
    node = site.start(bucket, data=node.data, **large)
    changes.publish(node)
    uploaded(node)
    backup_id = status(node)["id"]
    standby = site.standby().follow(bucket.url)

    proxy.inject("busy", "PUT")
    changes.run(node, 4)
    earlier, moment = changes.settle(node), next_second()
    node.api().delete("ingest-rules/%2F/c0")
    node.api().delete("collections/%2F/c0")
    for _ in range(2):
        changes.run(node, 3)
        node.kill()
        node.start()
    expected = changes.settle(node)
    proxy.inject(None)
    uploaded(node)
    assert status(node)["id"] == backup_id, "a restart began a separate backup, which lacks the log of the outage"
    standby.catch_up()
    lose(node)

    assert_equal(site.restore(bucket), expected)
    assert_equal(site.restore(bucket, "--to-time", moment), earlier)
    assert_equal(standby.promote(), expected)
