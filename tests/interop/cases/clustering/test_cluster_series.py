"""Series in a cluster: each reading counts exactly once, on whichever node leads."""

import contextlib
import json
import os
import random
import sqlite3
import threading

from cluster import Cluster
from management import message
from support.ingest import postgres, postgres_server, sink  # noqa: F401
from support.polling import until
from support.replicated_documents import agreed_contents, ask, contents, ready, send, wait_for_equal_copies
from support.series import AT, RULE, check, check_with_duckdb, documents, fleet

SEED = int(os.environ.get("SERIES_SEED", "1"))


def test_every_rollup_equals_duckdb_after_kills_and_failovers(sink, tmp_path):
    print(f"SERIES_SEED={SEED}")
    dice, acknowledged, is_done = random.Random(SEED), [], threading.Event()

    def publish():
        for number in range(1, 10**6):
            messages = [(topic, json.dumps([json.loads(payload) | {"batch": number}] * 2).encode())
                        for topic, payload in fleet(SEED * 10**6 + number, 20)]
            with contextlib.suppress(Exception):
                send(cluster[number % 3], messages)
                acknowledged.append(number)
            if is_done.wait(0.01):
                return

    def wait_for_more():
        wanted = len(acknowledged) + dice.randrange(3, 12)
        until(lambda: len(acknowledged) >= wanted)

    with Cluster(3, [f"{key}={value}" for key, value in sink.items()]) as cluster:
        ask(cluster, "PUT", "ingest-rules/%2F/readings", RULE | {"split": True})
        publisher = threading.Thread(target=publish, daemon=True)
        publisher.start()
        try:
            for is_leader in True, False, True:
                wait_for_more()
                victim = cluster.leader() if is_leader else dice.choice(cluster.followers())
                victim.kill()
                wait_for_more()
                victim.start()
        finally:
            is_done.set()
            publisher.join()
        batches = [one["batch"] for one in documents(ready(cluster))]
        assert [batches.count(number) for number in acknowledged] == [40] * len(acknowledged)
        check_with_duckdb(ready(cluster), tmp_path)
        assert cluster.followers()[0].api().request("GET", AT, field="temp", step="1h").headers["Menzil-Step"] == "1h"
        if not sink:
            wait_for_equal_copies(cluster)


def test_members_get_the_rollups_of_documents_that_they_never_had():
    with Cluster(3) as cluster:
        ask(cluster, "PUT", "ingest-rules/%2F/readings", RULE)
        send(cluster.leader(), fleet(1, 100))
        wait_for_equal_copies(cluster)
        absent = cluster.followers()[0]
        absent.kill()
        for seed in range(2, 14):
            send(cluster.leader(), fleet(seed, 400))
        docs = documents(ready(cluster))
        ask(cluster, "PUT", "ingest-rules/%2F/readings", RULE | {"max_documents": 5})
        until(lambda: len(documents(ready(cluster))) == 5)
        absent.start()
        wait_for_equal_copies(cluster)

        # A leader that loses its file takes the rollups from another member.
        leader = cluster.leader()
        (leader.data / "collections" / "menzil.sqlite").unlink()
        until(lambda: "fetching its documents" in leader.log)
        check(ready(cluster), docs, ["15m", "1h", "1d"])
        for _ in range(2):
            wait_for_equal_copies(cluster)
            leader = cluster.leader()
            leader.kill()
            check(ready(cluster), docs, ["15m", "1h", "1d"])
            leader.start()


def test_a_new_member_gets_the_rollups_and_its_backup_restores_them(tmp_path):
    with Cluster(2) as cluster:
        ask(cluster, "PUT", "ingest-rules/%2F/readings", RULE)
        send(cluster.leader(), fleet(1, 400))
        docs = documents(ready(cluster))
        ask(cluster, "PUT", "ingest-rules/%2F/readings", RULE | {"max_documents": 5})
        until(lambda: len(documents(ready(cluster))) == 5)
        added = cluster.join()
        cluster.wait_until_replicated()
        wait_for_equal_copies(cluster)
        added.run("backup", tmp_path / "backup", "--data-dir", added.data)
        for node in cluster:
            node.kill()
        restored = cluster.new_node()
        restored.run("restore", tmp_path / "backup", "--data-dir", restored.data)
        restored.init()
        check(ready(cluster), docs, ["15m", "1h", "1d"])


def test_a_copy_that_was_split_under_other_rules_is_replaced():
    rule = {"collection": "readings", "exchange": "amq.topic", "series": True, "split": True}

    def publish(payload):
        ask(cluster, "POST", "exchanges/%2F/amq.topic/publish", message("a", json.dumps(payload)))

    with Cluster(3) as cluster:
        ask(cluster, "PUT", "ingest-rules/%2F/readings", rule)
        publish({"c": 0})
        ready(cluster)
        before = agreed_contents(cluster)
        first = cluster.leader()
        others = [node for node in cluster if node is not first]
        with contextlib.ExitStack() as locks:
            for node in others:
                db = sqlite3.connect(f"{node.data}/collections/menzil.sqlite", timeout=60)
                locks.enter_context(contextlib.closing(db)).execute("begin immediate")
            publish({"r": [{"c": 1}, {"c": 2}, {"c": 3}]})
            until(lambda: contents(first) != before or cluster.leader() is not first)
            ask(cluster, "PUT", "ingest-rules/%2F/readings", rule | {"split_path": "r"})
            for node in cluster:
                node.kill()
        for node in others:
            node.start()
        ready(cluster)
        first.start()
        agreed_contents(cluster)
        wait_for_equal_copies(cluster)
