"""The backup tests that run against SeaweedFS in the wire suites, and against MinIO in `make soak`."""

import json
import os
import time

import pytest

import rawmqtt
from command_line import menzil
from object_stores import SECRET_KEY
from support.backup_load import Load
from support.backups import is_empty, is_healthy, lose, metric, read, refused_start, save, status, uploaded, write
from support.polling import until
from support.readings import add_rule
from support.series import documents


def journal_counter(node, name):
    return json.loads(node.run("stats", "--json", "--data-dir", node.data))["journal"][name]


def is_quiet(proxy):
    """A server that polls the store is never quiet for this long."""
    before = len(proxy.requests)
    time.sleep(3)
    return len(proxy.requests) == before


def send(node, messages):
    client = rawmqtt.Client.connect(*node.address("mqtt"))
    client.publish_all(list(messages))
    client.disconnect()


def findings(node):
    return [one["kind"] for one in node.api().get("doctor")["findings"]]


def failed_restore(site, store, *options):
    """The error of a restore that leaves nothing that a server would take for restored data."""
    node = site.new()
    said = node.run("restore", store.url, "--data-dir", node.data, *options, code=1)
    assert is_empty(node.data) or refused_start(node)
    return said


def everything_shown(node):
    pages = ("backup/status", "health/checks/backup", "doctor", "nodes", "overview", "/metrics")
    return node.log + "".join(node.api().request("GET", page).body.decode() for page in pages)


def test_a_server_is_lost_under_load(site, bucket, key_file, destroy):
    node = site.start(bucket, backup_key_file=key_file)
    with Load(node) as load:
        for counter in "records_evacuated", "segments_recycled":
            until(lambda name=counter: journal_counter(node, name), counter)
        cutoff = destroy(load, node)
    load.check(site.restore(bucket, "--key-file", key_file), cutoff)


def test_a_cluster_is_lost_after_a_failover(site, bucket, destroy):
    cluster = site.cluster(3, bucket)
    with Load(cluster.leader()) as load:
        load.uploaded(*cluster)
        lose(load.node)
        load.node = cluster.leader()
        cutoff = destroy(load, *cluster.running())
    load.check(site.restore_cluster(bucket), cutoff)


def test_a_server_is_lost_after_outages_of_the_store(site, bucket, proxy, destroy):
    node = site.start(bucket)
    with Load(node) as load:
        load.uploaded(node)
        for fault, error in ("down", "unavailable"), ("busy", "503"), ("full", "507"), ("cut", "unavailable"):
            proxy.inject(fault, "" if fault == "down" else "PUT")
            until(lambda: proxy.hit_by(fault) and error in (status(node)["error"] or ""), f"the error of {fault}")
            failed_at = time.time()
            load.wait_for_confirms()
            assert not is_healthy(node) and metric(node, "menzil_backup_failures_total")
            assert time.time() - failed_at < metric(node, "menzil_backup_lag_seconds")
            proxy.inject("slow" if fault == "cut" else None)
            load.uploaded(node)
        assert proxy.hit_by("slow")
        until(lambda: status(node)["state"] == "current", "the verification to recover too")
        assert is_healthy(node)
        proxy.inject(None)
        cutoff = destroy(load, node)
    assert "X-Amz" not in node.log
    load.check(site.restore(bucket), cutoff)


@pytest.mark.parametrize("kind", ["log", "block"])
def test_a_server_is_lost_after_restarts_in_the_middle_of_uploads(site, bucket, proxy, destroy, kind):
    """Of one upload the server never learns that it succeeded. Another is completed after the restart."""
    node = site.start(bucket, **({"backup_retention_seconds": 4} if kind == "block" else {}))
    with Load(node) as load:
        load.uploaded(node)
        for fault in "unanswered", "held":
            proxy.inject(fault, f"PUT .*/{kind}/")
            until(lambda: any(one.status or fault == "held" for one in proxy.hit_by(fault)), "an upload")
            load.wait_for_confirms()
            node.kill()
            proxy.inject(None)
            node.start()
            load.uploaded(node)
        proxy.release()
        until(lambda: all(one.status for one in proxy.hit_by("held")), "the late upload")
        cutoff = destroy(load, node)
    load.check(site.restore(bucket), cutoff)


def test_a_restart_continues_the_log_and_an_idle_server_makes_few_requests(site, bucket, proxy):
    node = site.start(bucket)
    save(node, b"1")
    writer, before = status(node)["id"], len(proxy.requests)
    write(node, b"2")
    node.stop()
    assert read(site.restore(bucket)) == [b"1", b"2"], "a clean stop waits for the upload"
    node.start()
    write(node, b"3")
    node.kill()
    node.start()
    save(node, b"4")
    until(lambda: is_quiet(proxy), "a pause in the requests")
    assert {one.key.removeprefix(bucket.prefix)[:20] for one in proxy.requests[before:] if one.method == "PUT"} == {
        f"{writer}/log"}
    lose(node)
    assert read(site.restore(bucket)) == [b"1", b"2", b"3", b"4"]


def test_retention_bounds_the_store_and_deletes_nothing_else(site, bucket):
    other = site.start(bucket, backup_retention_seconds=1)
    save(other, b"other")
    other_writer = status(other)["id"]
    other.kill()
    node = site.start(bucket, backup_retention_seconds=1)
    save(node, b"kept")
    writer = status(node)["id"]
    first = {key for kind in ("base", "log") for key in bucket.keys(kind) if key.startswith(writer)}
    for place in "", f"{writer}/", f"{writer}/base/", f"{writer}/block/", f"{writer}/log/", f"{max(first)}.":
        bucket.put(f"{place}notes.txt", b"not Menzil's")
    foreign = {key: size for key, size in bucket.sizes().items() if "notes" in key or not key.startswith(writer)}

    def is_bounded():
        bucket.take_bases(node, 1, size=200_000)
        sizes = bucket.sizes()
        return not first & sizes.keys() and 2 * sum(sizes.values()) < status(node)["uploaded_bytes"]

    until(is_bounded, "the store to hold less than half of what was uploaded")
    assert status(node)["retention_error"] is None
    node.stop()
    time.sleep(1.5)  # Everything is now older than the retention.
    node.start()
    uploaded(node)
    lose(node)
    assert bucket.sizes().items() >= foreign.items()
    assert read(site.restore(bucket, "--from", writer)) == [b"kept"]
    assert read(site.restore(bucket, "--from", other_writer)) == [b"other"]


def test_a_single_backup_goes_into_a_bucket(site, bucket, key_file):
    node = site.start()
    add_rule(node.api(), "readings", "sensors/#")
    send(node, [("sensors/a", b'{"n": 1}')])
    write(node, b"confidential")
    original = documents(node.api())
    node.run("backup", bucket.url, "--key-file", key_file, "--data-dir", node.data)
    write(node, b"later")
    assert not any(b"confidential" in bucket.get(key) for key in bucket.sizes())
    assert "no damage" in menzil("restore", bucket.url, "--verify", "--key-file", key_file)
    said = node.run("restore", bucket.url, "--key-file", key_file, "--data-dir", node.data, code=1)
    assert "new or empty" in said and read(node) == [b"confidential", b"later"]
    restored = site.restore(bucket, "--key-file", key_file)
    assert read(restored) == [b"confidential"] and documents(restored.api()) == original


@pytest.mark.parametrize(("variables", "url", "named"), [
    ({}, "s3://no-such-bucket/a", "no-such-bucket"),
    ({"AWS_SECRET_ACCESS_KEY": "wrong-secret-key"}, None, "AWS_SECRET_ACCESS_KEY"),
    ({"AWS_ACCESS_KEY_ID": "unknown", "AWS_SESSION_TOKEN": "wrong-secret-token"}, None, "AWS_ACCESS_KEY_ID"),
    ({"AWS_ACCESS_KEY_ID": "", "AWS_SECRET_ACCESS_KEY": ""}, None, "no credentials"),
], ids=["bucket", "secret", "token", "none"])
def test_a_wrong_bucket_or_credential_is_named_without_secrets(site, bucket, variables, url, named):
    os.environ.update(variables)
    bucket.url = url or bucket.url
    node = site.start(bucket)
    assert named in until(lambda: status(node)["error"], "an error")
    write(node, b"1")
    assert not is_healthy(node)
    until(lambda: "backup_behind" in findings(node), "the finding")
    until(lambda: named in node.log, "the log line")
    for said in (everything_shown(node), failed_restore(site, bucket),
                 node.run("backup", bucket.url, "--data-dir", node.data, code=1),
                 refused_start(site.new(backup_url=bucket.url, restore_if_empty="true"))):
        assert named in said and not any(text in said for text in (SECRET_KEY, "wrong-secret", "X-Amz-"))
