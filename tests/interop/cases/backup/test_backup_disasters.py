"""Servers and clusters are lost under load, and restored from their continuous backup."""

import contextlib
import json

import pytest

import rawamqp1
import rawmqtt
import rawresp
import rawstream
from cluster import group
from management import message
from support import stomp_clients
from support.amqp1 import session_on
from support.backups import (  # noqa: F401
    bucket, directory, is_healthy, key_file, lose, object_store, proxy, read, site, status, uploaded, write,
)
from support.bucket_cases import is_quiet
from support.cluster_traffic import add_vhost
from support.polling import until

GET = {"count": 9, "ackmode": "ack_requeue_false", "encoding": "auto"}


@pytest.fixture
def destroy():
    """Loses the nodes. Returns the time before which confirms must be restored: here, what the lag metric claims."""
    def _destroy(load, *nodes):
        cutoff = load.uploaded(*nodes)
        lose(*nodes)
        return cutoff

    return _destroy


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
    with stomp_clients.raw(node).connect() as client:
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


def test_an_idle_cluster_makes_few_requests(site, bucket, proxy):
    cluster = site.cluster(3, bucket)
    write(cluster.leader(), b"1")
    uploaded(*cluster)
    until(lambda: is_quiet(proxy), "a pause in the requests")
    assert all(map(is_healthy, cluster))


# These tests need the bucket, so they come last. The store starts while the others run.
from support.bucket_cases import (  # noqa: E402, F401
    test_a_cluster_is_lost_after_a_failover, test_a_restart_continues_the_log_and_an_idle_server_makes_few_requests,
    test_a_server_is_lost_after_outages_of_the_store, test_a_server_is_lost_after_restarts_in_the_middle_of_uploads,
    test_a_server_is_lost_under_load,
)
