"""Servers and clusters are lost under load, and restored from their continuous backup."""

import contextlib
import json
import time

import pytest
import stomp_fixtures
from amqp1_fixtures import session_on
from backup_fixtures import (  # noqa: F401
    bucket, directory, is_healthy, key_file, lose, metric, object_store, proxy, read, save, site, status, until,
    uploaded, write,
)
from backup_load import Load
from cluster import group
from cluster_traffic import add_vhost
from management import message

import rawamqp1
import rawmqtt
import rawresp
import rawstream

GET = {"count": 9, "ackmode": "ack_requeue_false", "encoding": "auto"}


@pytest.fixture
def destroy():
    """Loses the nodes. Returns the time before which confirms must be restored: here, what the lag metric claims."""
    def _destroy(load, *nodes):
        cutoff = load.uploaded(*nodes)
        lose(*nodes)
        return cutoff

    return _destroy


def journal_counter(node, name):
    return json.loads(node.run("stats", "--json", "--data-dir", node.data))["journal"][name]


def is_quiet(proxy):
    """A server that polls the store is never quiet for this long."""
    before = len(proxy.requests)
    time.sleep(3)
    return len(proxy.requests) == before


def test_one_restore_brings_back_every_virtual_host_of_five_nodes(site, directory):
    cluster, names = site.cluster(5, directory), ["a", "b", "c", "d"]
    for name in names:
        add_vhost(cluster[0], name)
    cluster.wait_until_replicated()
    members = [group(cluster[0].status(), name)["members"] for name in ["/", *names]]
    assert not any(all(node.name in one for one in members) for node in cluster), "one node has everything"
    for name in names:
        leader = cluster.leader(name)
        leader.api().put(f"ingest-rules/{name}/all", {"collection": "orders", "exchange": "amq.topic",
                                                      "binding_key": "#"})
        for number in range(3):
            leader.api().post(f"exchanges/{name}/amq.topic/publish", message("new", json.dumps({name: number})))
        write(leader, name.encode(), vhost=name)
        write(leader, b"0", name.encode(), queue="stream", vhost=name, **{"x-queue-type": "stream"})
    cluster[0].ctl("add_user", "ada", "secret")
    uploaded(*cluster)
    assert len({status(node)["id"] for node in cluster}) == 5
    lose(*cluster)

    node = site.restore_cluster(directory)
    assert "warning" not in node.said
    node.ctl("authenticate_user", "ada", "secret")
    assert sorted(vhost["name"] for vhost in node.api().get("vhosts")) == ["/", *names]
    for name in names:
        got = node.api().post(f"queues/{name}/q/get", GET)
        assert [one["payload"] for one in got] == [name]
        rows = node.api().post(f"sql/{name}", {"query": f"SELECT doc ->> '{name}' FROM orders ORDER BY id"})["rows"]
        assert rows == [[0], [1], [2]]
        with contextlib.closing(rawstream.Client.open(node.address("stream"), vhost=name)) as client:
            assert client.read_all("stream") == [(0, b"0"), (1, name.encode())]


def test_the_backup_of_a_lost_member_brings_no_deleted_virtual_host_back(site, directory):
    cluster, standby = site.cluster(3, directory), site.standby()
    for name in "recreated", "deleted":
        add_vhost(cluster[0], name)
        cluster.wait_until_replicated()
        write(cluster.leader(name), *[b"old"] * 50, vhost=name)
    uploaded(*cluster)
    standby.follow(directory.url, "--cluster", standby.cluster_address).catch_up()
    lose(cluster.followers()[0])
    for name in "recreated", "deleted":
        cluster.leader(name)
        cluster.leader().api().delete(f"vhosts/{name}")
    add_vhost(cluster.leader(), "recreated")
    write(cluster.leader("recreated"), b"new", vhost="recreated")
    uploaded(*cluster.running())
    lose(*cluster.running())

    standby.promote()
    promoted = site.cluster(0)
    promoted.nodes.append(standby)
    standby.name = standby._own_name()
    promoted.wait_until_replicated()
    for node in site.restore_cluster(directory), standby:
        assert sorted(vhost["name"] for vhost in node.api().get("vhosts")) == ["/", "recreated"]
        got = node.api().post("queues/recreated/q/get", GET)
        assert [one["payload"] for one in got] == ["new"]


def test_a_restore_has_the_messages_of_amqp_1_0_stomp_and_redis(site, directory):
    node = site.start(directory, stomp="127.0.0.1:0", resp="127.0.0.1:0")
    session = session_on(node)
    sent = {"header": {"durable": True}, "annotations": {"x-site": rawamqp1.Symbol("north")}}
    assert session.sender(session.declare("amqp1")).publish([1, "two"], **sent) == rawamqp1.ACCEPTED
    with stomp_fixtures.raw(node).connect() as client:
        client.call("SEND", b"stomp", destination="/queue/q", persistent="true")
    subscriber = rawmqtt.Client.connect(*node.address("mqtt"), "absent", clean=False)
    subscriber.subscribe(("bus", 1))
    subscriber.disconnect()
    rawresp.Client((node.host, int(node.listening["resp"].rsplit(":", 1)[1]))).call("PUBLISH", "bus", "redis")
    uploaded(node)
    lose(node)

    node = site.restore(directory)
    found = session_on(node).receiver("/queues/amqp1").receive()
    assert found.body == [1, "two"] and repr(found.annotations["x-site"]) == repr(sent["annotations"]["x-site"])
    assert read(node) == [b"stomp"]
    subscriber = rawmqtt.Client.connect(*node.address("mqtt"), "absent", clean=False, present=True)
    assert subscriber.message().payload == b"redis"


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
        assert proxy.hit_by("slow") and is_healthy(node)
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


def test_a_restart_continues_the_log_and_an_idle_server_makes_no_requests(site, bucket, proxy):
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


def test_an_idle_cluster_makes_no_requests(site, bucket, proxy):
    cluster = site.cluster(3, bucket)
    write(cluster.leader(), b"1")
    uploaded(*cluster)
    until(lambda: is_quiet(proxy), "a pause in the requests")
    assert all(map(is_healthy, cluster))
