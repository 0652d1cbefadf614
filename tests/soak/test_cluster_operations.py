"""Operating a cluster: the cases with five nodes, and point-in-time recovery."""

import collections
import subprocess

from cluster import WAIT_SECONDS, Cluster, group
from support.cluster_traffic import SMALL_FILES, Traffic, add_vhost, at_leader, publish, stored
from support.polling import until

VHOSTS = [f"v{number}" for number in range(9)]


def spread(node):
    """The numbers of replicas and of leaderships on each node."""
    vhosts = node.status()["vhosts"]
    replicas = collections.Counter(name for vhost in vhosts for name in vhost["members"])
    return sorted(replicas.values()), sorted(collections.Counter(vhost["leader"] for vhost in vhosts).values())


def test_five_nodes_rebalance_shrink_and_recover(tmp_path):
    with Cluster(3, SMALL_FILES) as cluster:
        for name in VHOSTS:
            add_vhost(cluster[0], name)
            publish(cluster, "q", [name.encode()], name)
        with Traffic(cluster, "orders") as traffic:
            cluster.join()
            last = cluster.join()
            cluster.wait_until_replicated()
            assert spread(last)[0] == [10] * 3
            last.api().post("rebalance/queues")
            until(lambda: spread(last) == ([6] * 5, [2] * 5), "an even spread")
            traffic.wait_for_confirms()
            cluster[0].kill()
            cluster.wait_until_replicated()
            last.ctl("forget_cluster_node", cluster[0].name)
            last.ctl("rebalance")
            cluster.wait_until_replicated()
            assert spread(last) == ([7, 7, 8, 8], [2, 2, 3, 3])
        assert all(stored(cluster, "q", name) == {name.encode()} for name in VHOSTS)

        status = last.status()
        lost = [name for name in ["/", *VHOSTS] if last.name not in group(status, name)["members"]]
        named = ", ".join(f'"{name}"' for name in lost) + "\n"
        backup = ["backup", tmp_path / "backup", "--data-dir", last.data]
        assert f"{named.strip()}: use --partial" in last.run(*backup, code=1)
        assert not (tmp_path / "backup").exists()
        assert f"on other nodes: {named}" in last.run(*backup, "--partial")
        for node in cluster:
            node.kill()
        assert f"start empty: {named}" in last.run("cluster", "recover", "--data-dir", last.data, "--accept-data-loss")
        last.start()
        for name in VHOSTS:
            publish(cluster, "q", [b"new"], name)
            assert stored(cluster, "q", name) == ({b"new"} if name in lost else {b"new", name.encode()})


def test_a_forced_removal_completes_when_the_quorum_is_back():
    with Cluster(3) as cluster:
        first, leaving, dead = cluster
        dead.kill()
        cluster.wait_until_replicated()
        assert "once the other nodes have a quorum" in first.ctl("forget_cluster_node", leaving.name, "--force")
        publish(cluster, "q", [b"kept"])
        dead.start()
        leaving.process.wait(WAIT_SECONDS)
        assert stored(cluster, "q") == {b"kept"}


def test_a_followed_backup_undoes_the_deletion_of_a_queue(tmp_path):
    with Cluster(3) as cluster, Cluster(0) as restored:
        node, backup = cluster.followers()[0], tmp_path / "backup"
        command = [node.binary, "backup", backup, "--follow", "--data-dir", node.data]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as following:
            following.stdout.readline()
            publish(cluster, "orders", [b"one", b"two"])
            at_leader(cluster, lambda opened: opened.queue_delete("orders"))
            node.run("backup", tmp_path / "caught-up", "--data-dir", node.data)
            node.stop()
            assert following.wait(WAIT_SECONDS) == 0
        deleted = next(line for line in node.run("journal", "dump", backup).splitlines() if "QueueDeleted" in line)
        assert '"orders"' in deleted
        first = restored.new_node()
        first.run("restore", backup, "--data-dir", first.data, "--before", deleted.split()[0])
        first.init()
        restored.join()
        restored.wait_until_replicated()
        assert stored(restored, "orders") == {b"one", b"two"}
