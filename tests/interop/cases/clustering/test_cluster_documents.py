"""Collections in a cluster: no acknowledged document is lost or doubled, and all SQLite files agree."""

import contextlib
import itertools
import json
import threading
import time

import rawamqp
import rawmqtt
from cluster import Cluster, group
from management import path
from support.ingest import postgres, postgres_server, sink  # noqa: F401
from support.polling import until
from support.replicated_documents import CONFIRM_SECONDS, add_rule, agreed_contents, ask, contents, numbers, store


def add_vhost(cluster, vhost):
    ask(cluster, "PUT", path("vhosts", vhost))
    ask(cluster, "PUT", path("permissions", vhost, "guest"), {"configure": ".*", "write": ".*", "read": ".*"})
    add_rule(cluster, "items", vhost)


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
        until(lambda: len(self.acknowledged) >= wanted)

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
        until(lambda: not any(list(node.data.glob("collections/menzil_gone*")) for node in cluster))

        # The next leader has the whole journal and none of the rows, so it must fetch them.
        cluster.wait_until_replicated()
        for node in cluster:
            node.kill()
        for file in away.data.glob("collections/menzil.sqlite*"):
            file.unlink()
        away.start()
        other.start("--set", "ingest_url=postgres://menzil@%2Fnowhere/other")
        assert "ingest_url" in until(lambda: refusal(cluster))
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
        until(lambda: postgres.psql("select nspname from pg_namespace where nspname like 'menzil%'")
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
        until(lambda: first.log.count("set the same ingest_url on all nodes") >= 2)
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
