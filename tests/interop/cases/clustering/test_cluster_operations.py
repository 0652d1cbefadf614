"""Operating a cluster: drain, rebalance, restart, catch-up, backup, removal and forced recovery."""

import collections
import contextlib
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import WAIT_SECONDS, Cluster
from support.cluster_traffic import SMALL_FILES, Traffic, add_vhost, at_leader, publish, stored
from support.polling import until
from support.readings import add_rule

REFUSED, TIMED_OUT = 69, 75
MIB = 1 << 20


@pytest.fixture(scope="module")
def shared():
    with Cluster(3, SMALL_FILES) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared):
    for node in shared:
        if not node.running:
            node.start()
    shared.wait_until_replicated()
    yield shared
    shared.print_logs()


def numbered(count, size=0):
    return [b"%d" % number + b"." * size for number in range(count)]


def leaders(node):
    return collections.Counter(vhost["leader"] for vhost in node.status()["vhosts"])


def journal_bytes(node):
    total = 0
    for path in node.data.iterdir():
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_size if path.name.startswith(("segment-", "cold-")) else 0
    return total


def refused_start(node):
    """The log of a start that fails."""
    return node.run("server", "--data-dir", node.data, *(f"--{name}=off" for name in ("mqtt", "http", "metrics")),
                    "--amqp=127.0.0.1:0", code=1)


def test_a_drain_hands_over_and_a_rebalance_spreads_the_leaders(cluster):
    for name in "ab":
        add_vhost(cluster[0], name)
    cluster.wait_until_replicated()
    drained = cluster.leader()
    other = next(node for node in cluster if node is not drained)
    drained.ctl("await_online_quorum_plus_one")
    for name in drained.name, drained.name.split("@")[0], "menzil-1@localhost":
        assert "select that member" in other.ctl("-n", name, "drain", code=REFUSED)
    other.ctl("-n", "rabbit@localhost", "ping")
    assert "another host" in other.ctl("-n", "rabbit@127.1", "ping", code=REFUSED)
    assert f"on node {drained.name}" in drained.ctl("-n", drained.name, "drain")
    cluster.wait_for(lambda _: not {drained.name, None} & set(leaders(other)), "the hand-over")
    assert "would lose the quorum of the catalog, vhost '/', vhost 'a', vhost 'b'" in other.ctl("drain", code=REFUSED)
    other.ctl("drain", "--force")
    for node in drained, other:
        node.ctl("revive")
    # A node learns of a revival with the next ping.
    until(lambda: [line.split()[1] for line in other.ctl("-s", "rebalance").splitlines()] == ["1"] * 3, "even leaders")
    assert f"{{{other.name}, running}}" in other.ctl("list_vhosts", "cluster_state")
    for name in "ab":
        cluster[0].ctl("delete_vhost", name)


def test_at_most_one_of_two_simultaneous_drains_succeeds():
    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster, ThreadPoolExecutor() as pool:
        cluster.wait_until_replicated()
        nodes = cluster.followers()
        for node in nodes:
            node.api("PUT", "maintenance", {"close_connections": False, "force": True})
        answers = list(pool.map(lambda node: node.api().request("PUT", "maintenance", {}), nodes))
    assert any(b"quorum_critical" in answer.body for answer in answers)


def test_at_most_one_of_two_simultaneous_stops_succeeds():
    def stop(node):
        return subprocess.run([node.binary, "ctl", "--data-dir", node.data, "stop"],
                              capture_output=True, text=True, check=False).stderr

    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster, ThreadPoolExecutor() as pool:
        cluster.wait_until_replicated()
        errors = list(pool.map(stop, [cluster.leader(), cluster.followers()[0]]))
    assert any("would lose the quorum" in error for error in errors), errors


def test_a_command_that_would_lose_the_quorum_is_refused_unless_forced(cluster):
    dead, second, third = cluster.leader(None), *cluster.followers(None)
    dead.kill()
    cluster.wait_until_replicated()
    cluster.wait_for(lambda all_: all(sum(node["running"] for node in one["nodes"]) == 2 for one in all_), "the loss")
    for command in ["stop"], ["shutdown"], ["drain"], ["forget_cluster_node", third.name]:
        assert "would lose the quorum of the catalog, vhost '/'" in second.ctl(*command, code=REFUSED)
    assert "is not a node of this cluster" in second.ctl("forget_cluster_node", "menzil@nowhere", code=REFUSED)
    assert {node["state"] for node in second.status()["nodes"]} == {"member"}
    second.ctl("stop", "--force")
    assert second.process.wait(WAIT_SECONDS) == 0
    assert re.search("waiting for a leader .*start the stopped nodes", third.ctl("-t", 8, "rebalance", code=TIMED_OUT))


def test_a_rolling_restart_loses_nothing(cluster):
    with Traffic(cluster, "rolling") as traffic:
        for node in cluster:
            node.ctl("await_online_quorum_plus_one")
            node.ctl("drain", "--force")
            node.stop()
            traffic.wait_for_confirms()
            node.start()
            cluster.wait_until_replicated()


def test_a_node_that_was_away_catches_up_by_snapshot_and_space_comes_back(cluster):
    add_vhost(cluster[0], "doomed")
    cluster.wait_until_replicated()
    away, backlog = cluster.followers()[0], numbered(60, 100_000)
    away.kill()
    others = cluster.running()

    def snapshots():
        return sum(node.log.count("snapshot sent") for node in others)

    def checkpoints(node):
        return set(node.data.glob("checkpoint-*"))

    sent = snapshots()
    with Traffic(cluster, "meanwhile") as traffic:
        publish(cluster, "backlog", backlog)
        earlier = {node: checkpoints(node) for node in others}
        publish(cluster, "backlog", backlog, "doomed")
        until(lambda: all(checkpoints(node) - earlier[node] for node in others), "checkpoints that shorten the log")
        away.start()
        cluster.wait_until_replicated()
        until(lambda: snapshots() > sent, "a snapshot")
        traffic.wait_for_confirms()
    for node in others:
        node.ctl("drain", "--force")
    until(lambda: cluster.leader() is away, "the returned node to lead")
    for node in others:
        node.ctl("revive")

    assert min(map(journal_bytes, cluster)) > 11 * MIB
    assert stored(cluster, "backlog", remove=True) == set(backlog)
    until(lambda: max(map(journal_bytes, cluster)) < 10 * MIB, "the space of the drained queue")
    cluster[0].ctl("delete_vhost", "doomed")
    until(lambda: max(map(journal_bytes, cluster)) < 4 * MIB, "the space of the deleted virtual host")


def test_a_followers_backup_restores_to_a_new_cluster(cluster, tmp_path):
    add_rule(cluster.leader().api(), "readings", "sensors/#")
    bodies, documents = [*numbered(20), b"x" * 3 * MIB], [b'{"n": %d}' % n for n in range(5)]
    follower = cluster.followers()[0]
    follower.pause()
    publish(cluster, "saved", bodies)
    at_leader(cluster, lambda opened: [opened.basic_publish("amq.topic", "sensors.a", one) for one in documents])
    follower.resume()
    cluster.wait_until_replicated()
    assert "no damage was found" in follower.run("backup", tmp_path / "backup", "--data-dir", follower.data)
    dump = follower.run("journal", "dump", tmp_path / "backup")
    assert re.search(r"replication \d+ bytes Start group=1 ", dump) and "cannot be decoded" not in dump

    with Cluster(0) as restored:
        node = restored.new_node(SMALL_FILES)
        restore = ["restore", tmp_path / "backup", "--data-dir", node.data]
        assert "use --before or --to-time" in node.run(*restore, "--to-position", "1:1", code=1)
        assert "menzil cluster init" in node.run(*restore)
        assert "menzil cluster init" in refused_start(node)
        node.init()
        restored.wait_until_replicated()
        assert node.status()["cluster_id"] != follower.status()["cluster_id"]
        assert [member["name"] for member in node.status()["nodes"]] == [node.name]
        assert stored(restored, "saved") == set(bodies)
        rows = node.api().post("sql/%2F", {"query": "SELECT DISTINCT doc ->> 'n' FROM readings ORDER BY 1"})["rows"]
        assert rows == [[n] for n in range(5)]


def test_nodes_are_replaced_and_removed_under_traffic():
    with Cluster(3) as cluster, Traffic(cluster, "orders") as traffic:
        leader = cluster.leader(None)
        cluster.join()
        cluster.wait_until_replicated()
        leader.ctl("forget_cluster_node", leader.name)
        assert leader.process.wait(WAIT_SECONDS) is not None
        assert "removed from the cluster" in leader.log
        cluster.wait_until_replicated()
        traffic.wait_for_confirms()

        dead = cluster.leader()
        dead.kill()
        cluster.wait_until_replicated()
        last, other = cluster.running()
        assert "The node is removed" in last.ctl("forget_cluster_node", dead.name)
        last.ctl("forget_cluster_node", other.name)
        other.process.wait(WAIT_SECONDS)
        cluster.wait_until_replicated()
        assert [node["name"] for node in last.status()["nodes"]] == [last.name]
        assert "is the last node" in last.ctl("forget_cluster_node", last.name, "--force", code=REFUSED)
        traffic.wait_for_confirms()


def test_a_damaged_body_comes_from_a_replica_and_a_survivor_recovers():
    bodies = [b"the body of message %d " % number * 500 for number in range(40)]
    with Cluster(3, ["body_cache_bytes=64 KiB", "segment_bytes=2 MiB"]) as cluster:
        publish(cluster, "orders", bodies)
        cluster.wait_until_replicated()
        damaged, (survivor, _) = cluster.leader(), cluster.followers()
        old_id = survivor.status()["cluster_id"]
        for path in damaged.data.glob("segment-*"):
            with path.open("r+b") as file:
                if (place := file.read(2 * MIB).find(b"message 20 ")) > 0:
                    file.seek(place)
                    file.write(b"?")
        assert stored(cluster, "orders") == set(bodies)
        until(lambda: re.search("was read from another|no longer leading", damaged.log), "the leader's log line")
        # A backup makes its node catch up.
        survivor.run("backup", survivor.folder / "backup", "--data-dir", survivor.data)
        recover = ["cluster", "recover", "--data-dir", survivor.data]
        assert "in use" in survivor.run(*recover, "--accept-data-loss", code=1)
        for node in cluster:
            node.kill()

        for command in "verify", "repair":
            assert "join again with an empty data directory" in damaged.run("journal", command, damaged.data, code=1)
        assert "no damage was found" in survivor.run("journal", "verify", survivor.data)
        assert "missing" not in survivor.run("journal", "stats", survivor.data)
        assert re.search(r"Published .* \[fact \d+\]", survivor.run("journal", "dump", survivor.data))

        assert "--accept-data-loss" in survivor.run(*recover, code=1)
        (survivor.data / "cluster" / "recovering").touch()
        assert "run `menzil cluster recover` again" in refused_start(survivor)
        for _ in range(2):
            assert "is the only member of a new cluster" in survivor.run(*recover, "--accept-data-loss")
        survivor.start()
        cluster.join()
        cluster.wait_until_replicated()
        assert survivor.status()["cluster_id"] != old_id and len(survivor.status()["nodes"]) == 2
        publish(cluster, "orders", [b"later"])
        assert stored(cluster, "orders") == {*bodies, b"later"}
