"""A cluster of an earlier release is upgraded node by node.

EARLIER_BINARY names a build of 0.2.0 and PREVIOUS_BINARY one of 0.3.0. Otherwise they are built from the git history.
"""

import contextlib
import json
import os
import sys

import pytest

import install
import rawamqp
from cluster import Cluster
from support.backups import Directory, Servers, read, uploaded, write
from support.polling import until
from support.replicated_documents import ask, ready, send, wait_for_equal_copies
from support.series import AT, RULE, check, check_arrivals, documents, fleet, with_times

sys.path.insert(0, str(install.ROOT / "scripts"))
from benchmark import failover
from benchmark.runner import build_commit


def release_0_2_0():
    return os.environ.get("EARLIER_BINARY") or build_commit("9576dd49")


def release_0_3_0():
    return os.environ.get("PREVIOUS_BINARY") or build_commit("58eea932")


def test_series_begin_once_every_member_can_read_them():
    at = "ingest-rules/%2F/readings"
    with Cluster(3, binary=release_0_2_0()) as cluster:
        ask(cluster, "PUT", at, {"collection": "readings", "topic": "site/#"})
        for number, node in enumerate(cluster):
            assert cluster[0].api().request("PUT", at, RULE).status >= 400
            send(cluster.leader(), fleet(number, 100))
            node.stop()
            node.binary = type(node.binary)(os.environ["MENZIL_BINARY"])
            node.start()
            cluster.wait_until_replicated()
        until(lambda: cluster[0].api().request("PUT", at, RULE).status < 400)
        docs = documents(ready(cluster))
        assert len(docs) == 300
        check(ready(cluster), with_times(docs))
        wait_for_equal_copies(cluster)


def test_quorum_queues_get_priorities_once_every_member_can_read_them():
    def connect():
        conn = rawamqp.Conn.open(cluster.leader().target())
        channel = conn.channel()
        conn.call(channel, "confirm.select")
        conn.call(channel, "queue.declare", queue="q", durable=True, arguments={"x-queue-type": "quorum"})
        return conn, channel

    def publish(*priorities):
        conn, channel = connect()
        bodies = [f"{stage} {priority}".encode() for priority in priorities]
        for priority, body in zip(priorities, bodies, strict=True):
            conn.publish(channel, "", "q", body, {} if priority is None else {"priority": priority})
            conn.expect(channel, "basic.ack")
        return bodies

    def take(count):
        conn, channel = connect()
        return [conn.call(channel, "basic.get", queue="q", no_ack=True).body for _ in range(count)]

    with Cluster(3, binary=release_0_2_0()) as cluster:
        waiting = []
        for stage, node in enumerate(cluster):
            waiting += publish(0, None, 9)
            assert take(1) == [waiting.pop(0)]
            waiting += publish(1)
            node.stop()
            node.binary = type(node.binary)(os.environ["MENZIL_BINARY"])
            node.start()
            cluster.wait_until_replicated()
        until(lambda: cluster.leader().status()["feature_level"] == 3)
        stage = "new"
        waiting += reversed(publish(0, None, 9))
        cluster.leader().kill()
        assert take(len(waiting)) == waiting


def test_connections_are_kept_once_every_member_can_resume_them():
    def connect():
        conns = [rawamqp.Conn.open(node.target()) for node in cluster]
        for conn in conns:
            conn.call(conn.channel(), "queue.declare", exclusive=True)
        return dict(zip(cluster, conns, strict=True))

    def restart_leader(binary):
        leader = cluster.leader()
        leader.stop()
        successor = cluster.leader()
        leader.binary = type(leader.binary)(binary)
        leader.start()
        cluster.wait_until_replicated()
        return leader, successor

    new = os.environ["MENZIL_BINARY"]
    with Cluster(3, binary=release_0_2_0()) as cluster:
        upgraded = set()
        while len(upgraded) < 2:
            conns = connect()
            upgraded.add(restart_leader(new)[0])
            for conn in conns.values():
                conn.expect_connection_close(320, timeout=60)
        [old] = set(cluster) - upgraded
        for _ in range(4):
            conns = connect()
            if cluster.leader() is old:
                restart_leader(old.binary)
            else:
                assert restart_leader(new)[1] is not old
            for conn in conns.values():
                conn.expect_connection_close(320, timeout=60)
        old.stop()
        old.binary = type(old.binary)(new)
        old.start()
        until(lambda: all(node.status()["feature_level"] == 3 for node in cluster))
        cluster.wait_until_replicated()
        conns = connect()
        del conns[restart_leader(new)[0]]
        for conn in conns.values():
            assert conn.call(1, "basic.get", queue="").name == "basic.get-empty"


def test_the_continuous_backup_begins_with_the_first_upgraded_member(tmp_path):
    store, bodies, upgraded = Directory(tmp_path / "store"), [], []
    with Cluster(3, binary=release_0_2_0()) as cluster:
        ask(cluster, "PUT", "ingest-rules/%2F/readings", {"collection": "readings", "topic": "site/#"})
        for number, node in enumerate([*cluster.followers(), cluster.leader()]):
            node.stop()
            node.binary = type(node.binary)(os.environ["MENZIL_BINARY"])
            node.settings = [*node.settings, "--set", f"backup_url={store.url}"]
            node.start()
            upgraded.append(node)
            bodies.append(b"%d" % number)
            write(cluster.leader(), bodies[-1])
            send(cluster.leader(), fleet(number, 100))
            cluster.wait_until_replicated()
            uploaded(*upgraded)
            with contextlib.ExitStack() as cleanup:
                restored = Servers(cleanup).restore_cluster(store)
                assert read(restored) == bodies
                until(lambda api=restored.api(): len(documents(api)) == 100 * len(bodies))


def test_imports_begin_once_every_member_can_read_them():
    line = b'{"menzil": {"durable": true}, "payload": "imported"}'
    bodies = []

    def lose_a_consumer(name):
        """Makes an upgraded leader put a queue on hold, which the other members must not have to read."""
        cluster.leader().api("PUT", f"users/{name}", {"password": "secret", "tags": ""})
        cluster.leader().api("PUT", f"permissions/%2F/{name}", {"configure": ".*", "write": ".*", "read": ".*"})
        cluster.wait_until_replicated()
        conn = rawamqp.Conn.open(cluster.leader().target(user=name, password="secret"))
        conn.call(conn.channel(), "queue.declare", queue=name, durable=True, arguments={"x-expires": 3_600_000})
        conn.call(1, "basic.consume", queue=name)
        cluster.leader().api("DELETE", f"users/{name}")
        conn.expect_connection_close(320)

    with Cluster(3, binary=release_0_3_0()) as cluster:
        ask(cluster, "PUT", "queues/%2F/imports", {"durable": True})
        follower, last = cluster.followers()
        for number, node in enumerate([follower, cluster.leader(), last]):
            for entry in cluster:
                assert entry.api().request("POST", "queues/%2F/imports/import", line).status >= 400
                bodies.append(b"%d" % len(bodies))
                write(entry, bodies[-1])
            lose_a_consumer(f"app{number}")
            cluster.wait_until_replicated()
            node.stop()
            node.binary = type(node.binary)(os.environ["MENZIL_BINARY"])
            node.start()
            cluster.wait_until_replicated()
        until(lambda: all(node.status()["feature_level"] == 3 for node in cluster))
        cluster.leader().api().post("queues/%2F/imports/import", line)
        cluster.leader().kill()
        assert read(cluster.leader()) == bodies
        assert cluster.leader().api("GET", "queues/%2F/imports")["messages"] == 1


@pytest.mark.parametrize("leader_position", [0, 1, 2])
def test_an_upgrade_under_load_closes_no_client_of_another_node(leader_position):
    with Cluster(3, binary=release_0_3_0()) as cluster:
        cluster.current_leader = cluster.leader
        order = cluster.followers()
        order.insert(leader_position, cluster.leader())
        run = failover.Run(cluster)
        try:
            for node in order:
                run.start_clients()
                node.stop()
                node.binary = type(node.binary)(os.environ["MENZIL_BINARY"])
                node.start()
                cluster.wait_until_replicated()
                for key in [key for key, client in run.clients.items() if client.node is node]:
                    run.ended.append(run.clients.pop(key))
                    run.ended[-1].stop()
                run.await_progress(list(run.clients.values()))
                assert [client.closed for client in run.clients.values()] == [""] * 6
            until(lambda: all(node.status()["feature_level"] == 3 for node in cluster))
            run.change_leader("kill")
        finally:
            run.stop_clients()
        run.audit()
        assert {name for name, count in run.counts.items() if count} == {"confirmed"}, run.counts


def test_shares_of_series_begin_once_every_member_applies_them():
    def replace(node, binary):
        node.stop()
        node.binary = type(node.binary)(binary)
        node.start()
        cluster.wait_until_replicated()

    def admitted_fields(seed):
        topic = f"site/wide/{seed}"
        send(cluster.leader(), [*fleet(seed, 100), (topic, json.dumps({f"f{n}": n for n in range(900)}).encode())])
        check(ready(cluster))
        wait_for_equal_copies(cluster)
        return len(ready(cluster).get(f"{AT}/fields", topic=topic)["fields"])

    old, new = release_0_3_0(), os.environ["MENZIL_BINARY"]
    at = "ingest-rules/%2F/readings"
    with Cluster(3, binary=old) as cluster:
        until(lambda: cluster[0].api().request("PUT", at, RULE | {"series_max": 1600}).status < 400)
        for node in cluster[0], cluster[1]:
            replace(node, new)
        assert admitted_fields(1) == 900
        # The old release can still write the series that the new one has written.
        replace(cluster[0], old)
        ask(cluster, "PUT", at, RULE)
        assert admitted_fields(2) == 900
        for node in cluster[0], cluster[2]:
            replace(node, new)
        until(lambda: cluster[0].api().request("PUT", at, RULE | {"drop_repeats": True}).status < 400)
        send(cluster.leader(), [("site/wide/3", json.dumps({f"g{n}": n for n in range(900)}).encode())])
        assert admitted_fields(3) == 1000
        check_arrivals(ready(cluster))
