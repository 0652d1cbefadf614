"""The source of a link stays until the link is deleted, however its consumer ends."""

import contextlib

import pytest

from cluster import Cluster, Node
from support.cluster_traffic import move
from support.expiry import LOGIN, broker, expire_all, on_hold, outlast_expiry  # noqa: F401
from support.polling import until
from support.stops import amqp, binary  # noqa: F401

RISKS = {"auto": {"auto_delete": True}, "expiring": {"arguments": {"x-expires": 3_600_000}}}


@pytest.fixture
def nodes():
    """The first node leads the sources in `/`, and the second leads the links in `down`."""
    with Cluster(3, [], binary()) as cluster:
        add_downstream(cluster[0], "guest")
        cluster.wait_until_replicated()
        for vhost, leader in ("/", cluster[0]), ("down", cluster[1]):
            if cluster.leader(vhost) is not leader:
                move(vhost, leader)
        yield cluster


def add_downstream(node, *users):
    node.api("PUT", "vhosts/down", {})
    for user in users:
        node.api("PUT", f"permissions/down/{user}", dict.fromkeys(("configure", "write", "read"), ".*"))


def add_shovel(node, name, protocol, uri):
    source = {"src-address": f"/queues/{name}"} if protocol == "amqp10" else {"src-queue": name}
    shovel = {"src-protocol": protocol, "src-uri": uri, "dest-uri": "amqp:///down", "dest-queue": name}
    node.api("PUT", f"parameters/shovel/down/{name}", {"value": shovel | source})


def uri_of(node):
    return "amqp://guest:guest@{}:{}".format(*node.address("amqp"))


def add_source(node, name, risk):
    node.api("PUT", f"queues/%2F/{name}", {"durable": True, **RISKS[risk]})
    node.api("POST", f"bindings/%2F/e/amq.fanout/q/{name}", {})
    node.api("PUT", f"queues/down/{name}", {"durable": True})


def bound(node):
    """A link declares a deleted source again, but without its binding."""
    return {one["destination"] for one in node.api("GET", "exchanges/%2F/amq.fanout/bindings/source")}


def federate(node, vhost, uri):
    node.api("PUT", f"parameters/federation-upstream/{vhost}/up", {"value": {"uri": uri}})
    node.api("PUT", f"policies/{vhost}/p", {"pattern": "^federated", "definition": {"federation-upstream": "up"}})


def wait_for_links(node, count):
    until(lambda: len(node.api("GET", "consumers/%2F")) == count, f"{count} consuming links")


@pytest.mark.parametrize("cause", ["stop", "drain"])
@pytest.mark.parametrize("role", ["source", "link", "entry"])
def test_a_source_with_a_host_in_its_uri_outlasts_a_node(nodes, amqp, role, cause):  # noqa: F811
    node = nodes[["source", "link", "entry"].index(role)]
    uri = uri_of(nodes[0] if role == "link" else node)
    consumer = amqp(node, vhost="down")
    for risk in RISKS:
        for protocol in "amqp091", "amqp10":
            name = f"{protocol}-{risk}"
            add_source(node, name, risk)
            add_shovel(node, name, protocol, uri)
    for name, risk in ("federated-auto", "auto"), ("federated-expiring", "expiring"), ("federated-idle", "expiring"):
        add_source(node, name, risk)
        consumer.call(1, "basic.consume", queue=name, consumer_tag=name)
    federate(node, "down", f"{uri}/%2F")
    wait_for_links(node, 7)
    consumer.call(1, "basic.cancel", consumer_tag="federated-idle")
    wait_for_links(node, 6)
    sources = bound(node)
    if cause == "stop":
        node.stop()
    else:
        node.api("PUT", "maintenance")
    until(lambda: node not in (nodes.leader(), nodes.leader("down")), "the next leaders")
    expire_all(nodes.leader(), 500)
    outlast_expiry()
    assert bound(nodes.leader()) == sources


@pytest.mark.parametrize("cause", ["transfer", "drain"])
def test_an_auto_delete_source_in_a_cycle_outlasts_a_move_of_its_link(nodes, amqp, cause):  # noqa: F811
    up, down, other = nodes
    add_source(up, "federated", "auto")
    federate(up, "down", "amqp:///%2F")
    federate(up, "%2F", "amqp:///down")
    consumer = amqp(up, vhost="down")
    consumer.call(1, "basic.consume", queue="federated")
    wait_for_links(up, 1)
    outlast_expiry()  # The leaders report their links to each other every second.
    if cause == "transfer":
        move("down", other)
    else:
        down.ctl("drain")
    outlast_expiry()
    assert bound(up) == {"federated"}
    amqp(up).publish(1, "amq.fanout", "")
    consumer.expect(1, "basic.deliver", timeout=60)


def expire_sources(node):
    node.api("PUT", "operator-policies/%2F/expiry", {"pattern": "expiring", "definition": {"expires": 500}})
    outlast_expiry()


@pytest.mark.parametrize("cause", ["permission", "cancel"])
@pytest.mark.parametrize("has_host", [False, True])
def test_a_source_in_a_cycle_stays_until_its_idle_link_is_deleted(broker, amqp, has_host, cause):  # noqa: F811
    add_downstream(broker, "guest", "app")
    consumer = amqp(broker, vhost="down", **LOGIN)
    names = {f"federated-{risk}": risk for risk in RISKS}
    for name, risk in names.items():
        add_source(broker, name, risk)
        consumer.call(1, "basic.consume", queue=name, consumer_tag=name)
    uri = uri_of(broker) if has_host else "amqp://"
    federate(broker, "%2F", f"{uri}/down")
    federate(broker, "down", f"{uri}/%2F")
    wait_for_links(broker, 2)
    if cause == "permission":
        broker.api("DELETE", "permissions/down/app")
    else:
        for name in names:
            consumer.call(1, "basic.cancel", consumer_tag=name)
    wait_for_links(broker, 0)
    upstream = amqp(broker)
    upstream.call(1, "basic.consume", queue="federated-auto", consumer_tag="brief")
    upstream.call(1, "basic.cancel", consumer_tag="brief")
    expire_sources(broker)
    assert bound(broker) == set(names)
    until(lambda: any(one["kind"] == "on_hold" for one in broker.api("GET", "doctor")["findings"]), "the finding")
    broker.api("DELETE", "policies/down/p")
    until(lambda: not bound(broker), "the deletion of the sources")


@pytest.mark.parametrize("protocol", ["amqp091", "amqp10"])
def test_a_source_on_another_broker_outlasts_crashes_until_its_shovel_is_deleted(broker, protocol):  # noqa: F811
    with contextlib.closing(Node(binary(), [])) as other:
        other.start()
        for node in broker, other:
            add_downstream(node, "guest")
        for risk in RISKS:
            add_source(broker, risk, risk)
            add_shovel(other, risk, protocol, uri_of(broker))
        wait_for_links(broker, 2)
        other.kill()
        wait_for_links(broker, 0)
        expire_sources(broker)
        broker.kill()
        broker.start()
        assert bound(broker) == on_hold(broker) == set(RISKS)
        other.start()
        for risk in RISKS:
            add_shovel(other, risk, protocol, uri_of(broker))
        wait_for_links(broker, 2)
        for risk in RISKS:
            other.api("DELETE", f"parameters/shovel/down/{risk}")
        until(lambda: not bound(broker), "the deletion of the sources")


@pytest.mark.parametrize(("protocol", "has_host"), [("amqp091", True), ("amqp10", True), ("amqp091", False)])
def test_deleting_a_shovel_leaves_the_hold_of_a_disconnected_one(broker, protocol, has_host):  # noqa: F811
    with contextlib.closing(Node(binary(), [])) as other:
        other.start()
        for node in broker, other:
            add_downstream(node, "guest")
        for risk in RISKS:
            add_source(broker, risk, risk)
            add_shovel(broker, risk, protocol, uri_of(broker) if has_host else "amqp://")
            add_shovel(other, risk, protocol, uri_of(broker))
        wait_for_links(broker, 4)
        other.stop()
        for risk in RISKS:
            broker.api("DELETE", f"parameters/shovel/down/{risk}")
        wait_for_links(broker, 0)
        broker.stop()
        broker.start()
        expire_sources(broker)
        assert bound(broker) == on_hold(broker) == set(RISKS)


def test_the_source_of_an_idle_link_outlasts_other_readers_and_a_new_expiry(broker, amqp):  # noqa: F811
    add_downstream(broker, "guest")
    name = "federated-expiring"
    for vhost in "%2F", "down":
        broker.api("PUT", f"queues/{vhost}/{name}", {"durable": True})
    amqp(broker, **LOGIN).call(1, "basic.get", queue=name)
    consumer = amqp(broker, vhost="down")
    consumer.call(1, "basic.consume", queue=name)
    federate(broker, "down", f"{uri_of(broker)}/%2F")
    wait_for_links(broker, 1)
    consumer.abort()
    wait_for_links(broker, 0)
    expire_sources(broker)
    broker.api("DELETE", "permissions/%2F/app")
    reader = amqp(broker)
    reader.call(1, "basic.consume", queue=name)
    reader.call(1, "basic.get", queue=name)
    reader.abort()
    outlast_expiry()
    assert on_hold(broker) == {name}


def test_a_consumer_ends_the_hold_of_a_deleted_link_before_the_source_has_an_expiry(broker, amqp):  # noqa: F811
    with contextlib.closing(Node(binary(), [])) as other:
        other.start()
        add_downstream(other, "guest")
        for name in "read", "unread":
            broker.api("PUT", f"queues/%2F/{name}", {"durable": True})
            add_shovel(other, name, "amqp091", uri_of(broker))
        wait_for_links(broker, 2)
        other.kill()
    wait_for_links(broker, 0)
    reader = amqp(broker)
    reader.call(1, "basic.consume", queue="read")
    reader.close()
    expire_all(broker, 500)
    until(lambda: len(broker.api("GET", "queues")) == 1, "the expiry")
    assert on_hold(broker) == {"unread"}
