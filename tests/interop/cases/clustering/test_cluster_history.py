"""What a cluster does when Raft's assumptions fail: a disk that was rolled back, slow reads, and pauses."""

import shutil
import time

import pytest

import mqtt_node
from cluster import Cluster, group
from support.cluster_traffic import publish, stored
from support.polling import until

STOPPED = 70


def numbered(prefix, count):
    return [b"%s%d" % (prefix, number) for number in range(count)]


@pytest.mark.parametrize("is_term_repeated", [False, True], ids=["new term, shorter log", "same term, longer log"])
def test_a_node_stops_when_the_history_was_rolled_back(is_term_repeated):
    with Cluster(3) as cluster:
        publish(cluster, "q", [b"before"])
        old_leader, (copied, third) = cluster.leader(), cluster.followers()
        copied.pause()
        shutil.copytree(copied.data, copied.folder / "copy", ignore=shutil.ignore_patterns("*.sock"))
        if not is_term_repeated:
            copied.resume()
            cluster.wait_until_replicated()
        third.kill()
        if is_term_repeated:
            # The election that follows is forgotten too.
            until(lambda: not group(old_leader.status())["leader"], "the leader to step down")
            copied.resume()
        forgotten = numbered(b"forgotten", 50)
        publish(cluster, "q", forgotten)
        copied.kill()
        old_leader.kill()
        shutil.rmtree(copied.data)
        (copied.folder / "copy").rename(copied.data)
        copied.start()
        third.start()
        publish(cluster, "q", numbered(b"later", 80 * is_term_repeated))

        old_leader.start()
        assert old_leader.process.wait(30) == STOPPED
        assert "the cluster's history was rolled back" in old_leader.log
        until(lambda: "node_down" in {one["kind"] for one in third.status()["findings"]}, "the finding")

        # The advice of the error: the forgotten messages can be read from the node's directory.
        copied.kill()
        third.kill()
        old_leader.run("cluster", "recover", "--data-dir", old_leader.data, "--accept-data-loss")
        old_leader.start()
        assert stored(cluster, "q") == {b"before", *forgotten}


def test_a_slow_read_of_old_entries_causes_no_election():
    with Cluster(3, ["cluster_node_timeout_ms=2000"]) as cluster:
        leader, away = cluster.leader(), cluster.followers()[0]
        away.kill()
        publish(cluster, "q", numbered(b"", 5))
        term = group(leader.status())["term"]
        with mqtt_node.Node.fault(leader, "pread64", "delay_enter=5s:when=1"):
            away.start()
            until(lambda: away.name in group(leader.status()).get("online", ()), "the node to catch up")
        cluster.wait_until_replicated()
        assert group(leader.status())["term"] == term


def test_a_pause_within_the_node_timeout_causes_no_election():
    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster:
        leader, follower = cluster.leader(), cluster.followers()[0]
        term, began = group(follower.status())["term"], time.monotonic()
        leader.pause()
        time.sleep(2.5)
        seen = group(follower.status())
        if time.monotonic() - began < 4.5:
            assert (seen["leader"], seen["term"]) == (leader.name, term)
        assert cluster.leader() is not leader
