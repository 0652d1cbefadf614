"""Restores of a cluster to a time before the backups of most members began."""

import time

from command_line import menzil
from support.backups import lose, save, status, uploaded
from support.bucket_cases import failed_restore
from support.mock_store import site, store  # noqa: F401
from support.polling import until


def next_second():
    seconds = int(time.time()) + 1
    until(lambda: time.time() > seconds + 1, "the restore point")
    return "--to-time", time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))


def test_a_time_before_most_backups_needs_partial_only_if_their_nodes_were_members(site, store):
    cluster = site.cluster(0, backup_interval_ms=100)
    setting = f"backup_url={store.url}"
    founder = cluster.new_node([setting])
    founder.init()
    cluster.wait_until_replicated()
    save(founder, b"1")
    before_joins = next_second()
    others = [cluster.join(), cluster.join()]
    cluster.wait_until_replicated()
    save(founder, b"2")
    before_backups = next_second()
    for node in others:
        node.stop()
        node.settings += ["--set", setting]
        node.start()
        cluster.wait_until_replicated()
    uploaded(*cluster)
    save(founder, b"3")
    late_ids = [status(node)["id"] for node in others]
    lose(*cluster)

    menzil("restore", store.url, "--data-dir", site.new().data, *before_joins)
    refusal = failed_restore(site, store, *before_backups)
    assert "--partial" in refusal and all(backup in refusal for backup in late_ids)
    said = menzil("restore", store.url, "--data-dir", site.new().data, *before_backups, "--partial")
    assert "may have been behind" in said
