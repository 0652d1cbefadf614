"""Collections in a cluster: no acknowledged document is lost or doubled, and all SQLite files agree."""

import contextlib
import itertools
import json
import sqlite3
import threading
import time

from ingest_fixtures import postgres, postgres_server, sink  # noqa: F401

import rawamqp
import rawmqtt
from cluster import WAIT_SECONDS, Cluster, group
from management import message, path

CONFIRM_SECONDS = 2  # After that, the publisher tries another node.


def eventually(condition):
    deadline = time.monotonic() + WAIT_SECONDS
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition did not become true"
        time.sleep(0.05)
    return value


def ask(cluster, method, route, body=None):
    """Repeats a request during elections, as a client would."""
    deadline = time.monotonic() + WAIT_SECONDS
    while (answer := cluster.leader(vhost_of(route)).api().request(method, route, body)).status == 503:
        assert time.monotonic() < deadline, answer
        time.sleep(0.05)
    assert answer.status < 400 or (method, answer.status) == ("DELETE", 404), answer
    return answer.json


def vhost_of(route):
    kind, vhost = route.split("/")[:2]
    return None if kind == "vhosts" else vhost.replace("%2F", "/")


def add_rule(cluster, name, vhost="/", **limits):
    rule = {"collection": name, "exchange": "amq.topic", "binding_key": name, **limits}
    ask(cluster, "PUT", path("ingest-rules", vhost, name), rule)


def add_vhost(cluster, vhost):
    ask(cluster, "PUT", path("vhosts", vhost))
    ask(cluster, "PUT", path("permissions", vhost, "guest"), {"configure": ".*", "write": ".*", "read": ".*"})
    add_rule(cluster, "items", vhost)


def store(cluster, name, numbers, vhost="/", padding=0):
    """An election can make it publish a number twice."""
    for number in numbers:
        body = message(name, json.dumps({"n": number, "padding": "x" * padding}))
        ask(cluster, "POST", path("exchanges", vhost, "amq.topic", "publish"), body)


def numbers(cluster, name, vhost="/"):
    query = {"limit": 0, "projection": {"n": 1}}
    return [one["n"] for one in ask(cluster, "POST", path("collections", vhost, name, "find"), query)]


def contents(node, file="menzil"):
    """The rows, indexes and counters in a node's file. None if there is no such file."""
    url = f"file:{node.data}/collections/{file}.sqlite?mode=ro"
    with contextlib.suppress(sqlite3.OperationalError), contextlib.closing(sqlite3.connect(url, uri=True)) as db:
        db.execute("begin")
        collections = db.execute("select name, sequence, last_id, count, bytes from _collections").fetchall()
        return {"_counters": collections, "_indexes": db.execute("select * from _indexes").fetchall(),
                **{name: db.execute(f'select * from "{name}"').fetchall() for name, *_ in collections}}
    return None


def agreed_contents(nodes, file="menzil"):
    def agreed():
        first, *others = (contents(node, file) for node in nodes)
        return all(other == first for other in others) and first

    return eventually(agreed)


class Traffic(threading.Thread):
    """Publishes each number once, and notes those that are acknowledged."""

    def __init__(self, cluster):
        super().__init__(daemon=True)
        self.cluster, self.acknowledged, self.is_done = cluster, [], False
        self.start()

    def run(self):
        counter = itertools.count()
        for node in itertools.takewhile(lambda _: not self.is_done, itertools.cycle(self.cluster.nodes)):
            with contextlib.suppress(OSError, rawamqp.Closed, rawamqp.Timeout, rawamqp.ConnectionClosed):
                conn = rawamqp.Conn.open(node.target(), timeout=CONFIRM_SECONDS)
                with contextlib.closing(conn.sock):
                    self.publish(conn, counter)
            time.sleep(0.02)

    def publish(self, conn, counter):
        channel, sent, confirmed = conn.channel(), [], set()
        conn.call(channel, "confirm.select")
        while not self.is_done:
            for number in itertools.islice(counter, 20):
                conn.publish(channel, "amq.topic", "load", json.dumps({"n": number}).encode())
                sent.append(number)
            first = len(confirmed) + 1
            while len(confirmed) < len(sent):
                ack = conn.expect(channel, "basic.ack", timeout=CONFIRM_SECONDS)
                confirmed.update(range(first if ack.multiple else ack.delivery_tag, ack.delivery_tag + 1))
            self.acknowledged += sent[-20:]
            time.sleep(0.005)

    def wait_for_more(self):
        wanted = len(self.acknowledged) + 400
        eventually(lambda: len(self.acknowledged) >= wanted)

    def check(self):
        acknowledged = set(self.acknowledged)
        stored = numbers(self.cluster, "load")
        assert len(stored) == len(set(stored)) and not acknowledged - set(stored)

    def stop(self):
        self.is_done = True
        self.join()


def test_leaders_fail_under_traffic(sink):
    with Cluster(3, [f"{key}={value}" for key, value in sink.items()]) as cluster:
        add_rule(cluster, "load")
        traffic = Traffic(cluster)
        try:
            # A suspended leader keeps its lock in PostgreSQL, and later resumes with an old cursor.
            for fail, recover in [("kill", "start"), ("pause", "resume"), ("kill", "start")]:
                traffic.wait_for_more()
                leader = cluster.leader()
                getattr(leader, fail)()
                traffic.check()
                traffic.wait_for_more()
                traffic.check()
                getattr(leader, recover)()
            traffic.wait_for_more()
        finally:
            traffic.stop()
        traffic.check()
        for node in cluster:
            assert "newer than the journal" not in node.log and "lacks documents" not in node.log
        if not sink:
            assert len(agreed_contents(cluster)["load"]) >= len(traffic.acknowledged)


def test_a_node_that_was_away_gets_every_change():
    with Cluster(3) as cluster:
        for vhost in ("gone", "reused"):
            add_vhost(cluster, vhost)
            store(cluster, "items", [1], vhost)
            assert set(numbers(cluster, "items", vhost)) == {1}
        for name, limits in [("capped", {"max_documents": 3}), ("dropped", {}), ("renewed", {}), ("large", {})]:
            add_rule(cluster, name, **limits)
            store(cluster, name, [1, 2])
            assert set(numbers(cluster, name)) == {1, 2}
        ask(cluster, "PUT", "collections/%2F/large/indexes/old")
        for file in ("menzil", "menzil_gone", "menzil_reused"):
            agreed_contents(cluster, file)

        away, other = cluster.followers()
        away.kill()
        for name in ("dropped", "renewed"):
            ask(cluster, "DELETE", path("ingest-rules", "/", name))
            ask(cluster, "DELETE", path("collections", "/", name))
        add_rule(cluster, "renewed")
        store(cluster, "renewed", [3])
        store(cluster, "capped", range(3, 9))
        store(cluster, "large", range(3, 13), padding=500_000)
        ask(cluster, "DELETE", "collections/%2F/large/indexes/old")
        ask(cluster, "PUT", "collections/%2F/large/indexes/n")
        for vhost in ("gone", "reused"):
            ask(cluster, "DELETE", path("vhosts", vhost))
        add_vhost(cluster, "reused")
        assert numbers(cluster, "items", "reused") == []
        expected = {name: numbers(cluster, name) for name in ("capped", "renewed", "large")}
        assert len(expected["capped"]) == 3 and set(expected["renewed"]) == {3}

        away.start()
        found = agreed_contents(cluster)
        assert found.pop("_indexes") == [("large", "n")] and found.pop("_counters")
        assert {name: len(rows) for name, rows in found.items()} == {name: len(n) for name, n in expected.items()}
        assert agreed_contents(cluster, "menzil_reused")["items"] == []
        eventually(lambda: not any(list(node.data.glob("collections/menzil_gone*")) for node in cluster))

        # The next leader has the whole journal and none of the rows, so it must fetch them.
        cluster.wait_until_replicated()
        for node in cluster:
            node.kill()
        for file in away.data.glob("collections/menzil.sqlite*"):
            file.unlink()
        away.start()
        other.start("--set", "ingest_url=postgres://menzil@%2Fnowhere/other")
        assert "ingest_url" in eventually(lambda: refusal(cluster))
        other.kill()
        other.start()
        assert {name: numbers(cluster, name) for name in expected} == expected
        assert agreed_contents([away, other])["_indexes"] == [("large", "n")]


def refusal(cluster):
    """The reason of a 503 that is about the nodes' settings."""
    answer = cluster.leader().api().request("POST", "collections/%2F/large/find", {})
    assert answer.status == 503, answer
    return "stores collections in" in answer.json["reason"] and answer.json["reason"]


def test_a_deleted_virtual_host_leaves_nothing_in_postgres(postgres):
    with Cluster(3, [f"ingest_url={postgres.url}"]) as cluster:
        for vhost in ("gone", "reused"):
            add_vhost(cluster, vhost)
            store(cluster, "items", [1], vhost)
            assert set(numbers(cluster, "items", vhost)) == {1}
        postgres.kill9()
        for vhost in ("gone", "reused"):
            ask(cluster, "DELETE", path("vhosts", vhost))
        add_vhost(cluster, "reused")
        store(cluster, "items", [2], "reused")
        cluster.leader(None).kill()
        postgres.start()
        assert set(numbers(cluster, "items", "reused")) == {2}
        eventually(lambda: postgres.psql("select nspname from pg_namespace where nspname like 'menzil%'")
                   == ["menzil_reused"])


def test_documents_of_a_single_node_outlive_its_disk():
    with Cluster(0, ["ingest=load:load"]) as cluster:
        first = cluster.new_node()
        first.start()
        client = rawmqtt.Client.connect(*first.address("mqtt"))
        client.publish_all([("load", json.dumps({"n": number}).encode()) for number in range(500)])
        first.api("PUT", "collections/%2F/load/indexes/n")
        first.stop()
        before = contents(first)
        first.init()

        # Nodes that cannot take the documents get no vote.
        others = [cluster.join(["ingest_url=postgres://menzil@%2Fnowhere/other"]) for _ in range(2)]
        eventually(lambda: first.log.count("set the same ingest_url on all nodes") >= 2)
        assert not group(first.status())["settled"]
        assert numbers(cluster, "load") == list(range(500))
        for node in others:
            node.stop()
            node.settings = first.settings
            node.start()
        cluster.wait_until_replicated()

        first.kill()
        assert numbers(cluster, "load") == list(range(500))
        assert agreed_contents(others) == before
