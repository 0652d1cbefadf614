"""The continuous backup against MinIO: the disasters of CI with their time limit, long outages and changing members."""

import os
import subprocess
import time

import pytest

from object_stores import Minio
from support.backup_load import Load
from support.backups import bucket, is_healthy, key_file, lose, metric, proxy, site, status, write  # noqa: F401
from support.bucket_cases import (  # noqa: F401
    test_a_cluster_is_lost_after_a_failover, test_a_restart_continues_the_log_and_an_idle_server_makes_few_requests,
    test_a_server_is_lost_after_outages_of_the_store, test_a_server_is_lost_after_restarts_in_the_middle_of_uploads,
    test_a_server_is_lost_under_load, test_a_single_backup_goes_into_a_bucket,
    test_a_wrong_bucket_or_credential_is_named_without_secrets,
    test_retention_bounds_the_store_and_deletes_nothing_else,
)
from support.polling import until

LOSS_SECONDS_MAX = 3
MIB = 1 << 20


@pytest.fixture(scope="module")
def object_store():
    with Minio() as server:
        yield server


@pytest.fixture
def destroy():
    """Loses the nodes at a moment that does not depend on their lag."""
    def _destroy(load, *nodes):
        load.uploaded(*nodes)
        time.sleep(2 * LOSS_SECONDS_MAX)
        killed_at = time.time()
        lose(*nodes)
        return killed_at - LOSS_SECONDS_MAX

    return _destroy


@pytest.fixture
def small_disk(tmp_path):
    (folder := tmp_path / "disk").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=160m", "tmpfs", folder], check=True)
    yield folder
    subprocess.run(["umount", "-l", folder], check=False)


@pytest.mark.parametrize("fault", ["down", "held"])
def test_an_outage_that_exceeds_the_disk_raises_no_alarm(small_disk, site, bucket, proxy, destroy, fault):
    node = site.start(bucket, small_disk / "data", segment_bytes="4 MiB", checkpoint_bytes="4 MiB")
    with Load(node) as load:
        load.uploaded(node)
        bases = bucket.keys("base")
        proxy.inject(fault)
        for _ in range(200):
            write(node, *[os.urandom(MIB // 4)] * 8, queue="bulk", **{"x-max-length": 1})
            assert not metric(node, "rabbitmq_alarms_free_disk_space_watermark")
            time.sleep(0.05)
        until(lambda: not is_healthy(node), "the health check to fail")
        load.wait_for_confirms()
        proxy.inject(None)
        cutoff = destroy(load, node)
    assert "disk alarm" not in node.log and set(bucket.keys("base")) - set(bases)
    load.check(site.restore(bucket), cutoff)


def test_a_follower_that_received_a_snapshot_has_a_complete_backup(site, bucket, destroy):
    cluster = site.cluster(3, bucket, checkpoint_seconds=1, cluster_log_bytes="64 KiB")
    with Load(cluster.leader()) as load:
        load.uploaded(*cluster)
        away = cluster.followers()[0]
        writer = status(away)["id"]
        away.kill()
        for _ in range(3):
            earlier = set(load.node.data.glob("checkpoint-*"))
            load.wait_for_confirms(100)
            until(lambda old=earlier: set(load.node.data.glob("checkpoint-*")) - old, "a checkpoint")
        away.start()
        until(lambda: any("snapshot sent" in node.log for node in cluster), "a snapshot")
        cluster.wait_until_replicated()
        cutoff = destroy(load, *cluster)
    for options in [], ["--from", writer]:
        load.check(site.restore_cluster(bucket, *options), cutoff)


def test_a_cluster_is_restored_after_its_members_were_replaced(site, bucket, destroy):
    cluster = site.cluster(3, bucket)
    with Load(cluster.leader()) as load:
        for old in list(cluster):
            load.uploaded(*cluster.running())
            load.node = cluster.join()
            cluster.wait_until_replicated()
            load.node.ctl("forget_cluster_node", old.name)
            old.process.wait(120)
            cluster.wait_until_replicated()
        load.node = cluster.leader()
        cutoff = destroy(load, *cluster.running())
    load.check(site.restore_cluster(bucket), cutoff)
