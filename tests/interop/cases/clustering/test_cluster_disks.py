"""How a cluster deals with the alarms and the disk space of its nodes, and with followers that are behind."""

import contextlib
import re
import subprocess
import time

import pytest

import install
import management
import mqtt_node
import rawamqp
from cluster import Cluster, group
from support.cluster_traffic import PERSISTENT, SMALL_FILES, add_vhost, at_leader, channel, publish, stored
from support.polling import until

MIB = 1 << 20
TIMED_OUT = 75
SMALL_DISKS = ["segment_bytes=1 MiB", "checkpoint_bytes=2 MiB", "disk_free_limit=2MB"]
ALARMS = {"disk": ("set_disk_free_limit", "1000000GB", "50MB"), "memory": ("set_vm_memory_high_watermark", "0", "0.6")}
MANIFEST = install.ROOT / "packaging" / "kubernetes-cluster.yaml"


class SmallDisks(Cluster):
    """Each node has a file system of its own, of that many MiB."""

    def __init__(self, folder, sizes, settings=SMALL_DISKS):
        super().__init__(len(sizes), settings)
        self.folder, self.sizes = folder, sizes

    def new_node(self, settings=()):
        disk = self.folder / str(len(self.nodes))
        disk.mkdir()
        size = f"size={self.sizes[len(self.nodes)]}m"
        if subprocess.run(["mount", "-t", "tmpfs", "-o", size, "tmpfs", disk]).returncode:
            pytest.skip("needs small file systems, and mounting one failed")
        node = super().new_node(settings)
        node.data = node.data_dir = disk / "data"
        return node

    def __exit__(self, *failure):
        super().__exit__(*failure)
        for node in self.nodes:
            subprocess.run(["umount", "-l", node.data.parent], check=False)


def bodies(mib):
    return [b"%d" % number + b"." * (MIB // 4) for number in range(4 * mib)]


def advice_to_add_space(node):
    """The megabytes that a finding names."""
    found = re.search(r"Add at least (\d+) MB", " ".join(one["fix"] for one in node.status()["findings"]))
    return found and int(found[1])


def purge(cluster):
    at_leader(cluster, lambda opened: opened.queue_purge("q"))


def shorten_log(cluster, node, mib_each=None):
    """Publishes to the queue `filler` until the node has dropped the log that a stopped member needs.

    `mib_each` fixes the amount for each of the three checkpoints, which otherwise depends on the machine's speed.
    """
    def checkpoints():
        return {one.name for one in node.data.iterdir() if re.fullmatch(r"checkpoint-[1-9]\d*-\d+", one.name)}

    # The log is kept for a member that counts as running, and is cut when a checkpoint completes. The first may have
    # begun earlier, and the third shows that the second is complete.
    until(lambda: not all(one["running"] for one in node.status()["nodes"]), "the member to be missed")
    for _ in range(3):
        earlier = checkpoints()
        if mib_each:
            publish(cluster, "filler", bodies(mib_each))
            until(lambda old=earlier: checkpoints() - old, "a checkpoint")
        else:
            until(lambda old=earlier: publish(cluster, "filler", bodies(1)) or checkpoints() - old, "a checkpoint")


def used_mib(node):
    return int(subprocess.check_output(["df", "-BM", "--output=used", node.data], text=True).split()[1][:-1])


def wait_until_healthy(cluster, witness):
    until(lambda: not witness.status()["findings"], "the findings to clear")
    cluster.wait_until_replicated()


def make_leader(cluster, node):
    others = [one for one in cluster.running() if one is not node]
    for other in others:
        other.ctl("drain", "--force")
    until(lambda: cluster.leader() is node, "the node to lead")
    for other in others:
        other.ctl("revive")


@contextlib.contextmanager
def alarm(cluster, node, resource):
    verb, raised, normal = ALARMS[resource]
    witness = next(one for one in cluster if one is not node)
    node.ctl(verb, raised)
    until(lambda: any(one["alarms"] for one in witness.status()["nodes"]), "the alarm")
    yield witness
    node.ctl(verb, normal)


def confirming_publisher(node):
    conn = rawamqp.Conn.open(":".join(map(str, node.address("amqp"))), capabilities={"connection.blocked": True})
    conn.channel(1)
    conn.call(1, "confirm.select")
    return conn


def readiness(node):
    try:
        return node.api().get("health/checks/ready-to-serve-clients")["status"]
    except management.Refused as refused:
        return str(refused)


@pytest.mark.parametrize("resource", ALARMS)
def test_a_leader_with_an_alarm_hands_over_and_is_named(resource):
    with Cluster(3) as cluster:
        publish(cluster, "q", [b"before"])
        alarmed = cluster.leader()
        with alarm(cluster, alarmed, resource) as witness:
            until(lambda: cluster.leader() is not alarmed, "the hand-over")
            publish(cluster, "q", [b"after"])
            assert f"Node {alarmed.name} has a {resource} alarm" in witness.ctl("cluster_status").split("Problems")[1]
            until(lambda: "alarm" in {one["kind"] for one in witness.api().get("doctor")["findings"]}, "the doctor")
        wait_until_healthy(cluster, witness)
        assert stored(cluster, "q") == {b"before", b"after"}


def test_no_publish_is_refused_when_the_disk_alarm_of_a_majority_begins_or_ends():
    verb, raised, normal = ALARMS["disk"]
    with Cluster(3) as cluster:
        publish(cluster, "q", [])
        follower, absent = cluster.followers()
        absent.stop()
        conn = confirming_publisher(cluster.leader())
        for _ in range(5):
            follower.ctl(verb, raised)
            while True:
                conn.publish(1, "", "q", b"m", {"delivery_mode": 2})
                if (event := conn.read()).name != "basic.ack":
                    break
            assert event.name == "connection.blocked"
            follower.ctl(verb, normal)
            assert {conn.read().name, conn.read().name} == {"connection.unblocked", "basic.ack"}


def test_a_message_that_has_begun_to_arrive_waits_for_full_followers_and_stops_no_consumer(tmp_path):
    with SmallDisks(tmp_path, [64] * 3) as cluster:
        publish(cluster, "q", [b"first", b"second"])
        leader, followers = cluster.leader(), cluster.followers()
        conn = confirming_publisher(leader)
        frames = conn.publish_frames(1, "", "q", bytes(6 * MIB), {"delivery_mode": 2})
        conn.send_bytes(frames[:-100])
        until(lambda: leader.api().get("stats")["connections"]["assembling_bytes"] > 5 * MIB, "the first part")
        fillers = [node.data.parent / "other" for node in followers]
        for filler in fillers:
            subprocess.run(["dd", "if=/dev/zero", f"of={filler}", "bs=1M"], capture_output=True, check=False)
        until(lambda: "too few cluster nodes have disk space" in leader.log, "the block")
        conn.send_bytes(frames[-100:])
        assert conn.read().name == "connection.blocked"
        with channel(leader) as opened:
            assert [opened.basic_get("q", auto_ack=True)[2] for _ in range(2)] == [b"first", b"second"]
        for filler in fillers:
            filler.unlink()
        assert conn.expect(1, "basic.ack", "basic.nack").name == "basic.ack"


def test_no_drain_placement_or_rebalance_chooses_a_node_with_an_alarm():
    with Cluster(3) as cluster:
        alarmed = cluster.followers()[0]
        with alarm(cluster, alarmed, "disk") as witness:
            for name in "abc":
                add_vhost(witness, name)
            cluster.wait_until_replicated()
            for node in set(cluster) - {alarmed}:
                node.ctl("drain", "--force")
                cluster.wait_for(lambda all_, drained=node.name: not {drained, None} & {
                    one["leader"] for status in all_ for one in status["vhosts"]}, "the hand-over")
                node.ctl("revive")
                cluster.wait_for(lambda all_: not any(
                    one["being_drained"] for status in all_ for one in status["nodes"]), "the revival to be known")
            until(lambda: sorted(witness.ctl("-s", "rebalance").split()[1::2]) == ["0", "2", "2"], "even leaders")
            assert "leading a virtual host" not in alarmed.log


def test_a_full_follower_recovers_once_the_backlog_is_gone(tmp_path):
    with SmallDisks(tmp_path, [200, 200, 20]) as cluster:
        first, second, small = cluster

        def fill(opened):
            opened.queue_declare("q", durable=True)
            # A connection that also consumes is only throttled before the follower's alarm.
            opened.basic_get("q")
            for body in bodies(24):
                opened.basic_publish("", "q", body, PERSISTENT)

        at_leader(cluster, fill)
        until(lambda: advice_to_add_space(second), "the finding")
        assert "drops its replica" not in first.log, "the backlog would not fit afterwards"

        # Without a majority that has everything, it keeps its replica.
        small.pause()
        purge(cluster)
        publish(cluster, "q", [b"kept"])
        second.kill()
        small.resume()
        time.sleep(7)
        assert used_mib(small) > 15

        second.start()
        wait_until_healthy(cluster, second)
        assert "drops its replica" in first.log + second.log
        make_leader(cluster, small)
        assert stored(cluster, "q") == {b"kept"}


def test_a_returning_node_drops_its_replica_or_says_what_it_needs(tmp_path):
    with SmallDisks(tmp_path, [200, 200, 36], [*SMALL_DISKS, "cluster_log_bytes=64 KiB"]) as cluster:
        first, second, small = cluster

        def while_away(queue, messages):
            # Until it starts again, its disk does not limit the backlog.
            small.ctl("set_disk_free_limit", "0")
            small.kill()
            publish(cluster, queue, messages)
            shorten_log(cluster, first)
            at_leader(cluster, lambda opened: opened.queue_purge("filler"))
            small.start()

        publish(cluster, "q", bodies(18))
        cluster.wait_until_replicated()
        while_away("q", [b"missed"])
        wait_until_healthy(cluster, second)
        assert "drops its replica" in first.log

        while_away("more", bodies(20))
        until(lambda: advice_to_add_space(second), "the finding")
        assert "wait for it" not in second.ctl("cluster_status")
        needed = advice_to_add_space(second) * 1_000_000
        subprocess.run(["mount", "-o", f"remount,size={36 * MIB + needed}", small.data.parent], check=True)
        wait_until_healthy(cluster, second)
        make_leader(cluster, small)
        assert stored(cluster, "q") == {*bodies(18), b"missed"}
        assert stored(cluster, "more") == set(bodies(20))


def test_the_log_for_an_absent_node_causes_no_alarm(tmp_path):
    with SmallDisks(tmp_path, [64] * 3, [*SMALL_DISKS, "disk_free_limit=12MB"]) as cluster:
        away = cluster.followers()[0]
        away.kill()
        with channel(cluster.leader()) as opened:
            opened.queue_declare("q", durable=True)
            for _ in range(70):
                opened.basic_publish("", "q", b"." * MIB, PERSISTENT)
                opened.queue_purge("q")
                time.sleep(0.1)
        for node in cluster.running():
            assert not re.search("disk alarm raised|the disk is full", node.log)
        away.start()
        cluster.wait_until_replicated()


def test_a_short_absence_near_the_limit_needs_no_snapshot(tmp_path):
    settings = ["segment_bytes=16 MiB", "checkpoint_bytes=1 MiB", "disk_free_limit=12MB"]
    with SmallDisks(tmp_path, [300] * 3, settings) as cluster:
        leader, away = cluster.leader(), cluster.followers()[0]
        leader.api().put("policies/%2F/short", {"pattern": "filler", "definition": {"max-length": 1}})
        publish(cluster, "q", bodies(90))
        cluster.wait_until_replicated()
        for node in cluster:
            (node.data.parent / "ballast").write_bytes(bytes((300 - 80 - used_mib(node)) * MIB))
        away.kill()
        # At this level, the leader keeps one segment of the log for an absent member.
        shorten_log(cluster, leader, mib_each=4)
        away.start()
        cluster.wait_until_replicated()
        assert "drops its replica" not in leader.log


def test_the_log_for_a_slow_snapshot_causes_no_alarm(tmp_path):
    with SmallDisks(tmp_path, [160] * 3, [*SMALL_DISKS, "cluster_log_bytes=64 KiB"]) as cluster:
        leader, away = cluster.leader(), cluster.followers()[0]
        away.kill()
        publish(cluster, "q", bodies(64))
        shorten_log(cluster, leader)
        leader.ctl("set_disk_free_limit", str((160 - used_mib(leader) - 20) * MIB))
        sent = "snapshot sent of=\"vhost '/'\""
        earlier_count = leader.log.count(sent)
        away.start()
        with channel(leader) as opened:
            opened.queue_declare("consumed", durable=True)

            def is_sent_after_more_traffic():
                away.pause()
                resume_at = time.monotonic() + 0.3
                while time.monotonic() < resume_at:
                    opened.basic_publish("", "consumed", b"." * 32_000, PERSISTENT)
                    opened.basic_get("consumed", auto_ack=True)
                away.resume()
                assert "disk alarm raised" not in leader.log
                return leader.log.count(sent) > earlier_count

            until(is_sent_after_more_traffic, "the snapshot")
        assert "fast publishers are throttled" in leader.log
        cluster.wait_until_replicated()


def test_a_follower_that_is_seconds_behind_does_not_count():
    with Cluster(3) as cluster:
        leader, (slow, third) = cluster.leader(), cluster.followers()
        with mqtt_node.Node.fault(slow, f"{mqtt_node.WRITES},fdatasync", "delay_enter=600s"):
            publish(cluster, "q", [b"small"])
            until(lambda: slow.name not in group(third.status())["online"], "the lag to show")
            leader.ctl("await_online_quorum_plus_one", "--timeout", 1, code=TIMED_OUT)
        leader.ctl("await_online_quorum_plus_one")


def test_a_restarted_node_is_ready_once_it_has_caught_up():
    with Cluster(3, SMALL_FILES) as cluster:
        leader, away = cluster.leader(), cluster.followers()[0]
        away.kill()
        add_vhost(leader, "created-meanwhile")
        publish(cluster, "q", bodies(1))
        for node in cluster.running():
            shorten_log(cluster, node)
        # It needs two snapshots. The alarm holds back the virtual host's, but not the catalog's.
        away.start("--set", "disk_free_limit=1000000GB")
        until(lambda: "have not caught up" in readiness(away) or readiness(away) == "ok", "the catalog")
        assert "have not caught up" in readiness(away)
        away.ctl("set_disk_free_limit", "50MB")
        until(lambda: readiness(away) == "ok", "readiness")
        assert away.name in group(leader.status())["online"]


def test_the_grace_period_of_the_manifest_outlasts_its_pre_stop_hook():
    text = MANIFEST.read_text()
    [grace], [wait] = re.findall(r"GracePeriodSeconds: (\d+)", text), re.findall(r'plus_one, --timeout, "(\d+)"', text)
    assert 600 <= int(wait) <= int(grace) - 60
