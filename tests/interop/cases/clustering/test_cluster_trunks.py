"""Tunnels share a few connections between nodes, and what clients are told by a drain."""

import contextlib
import os
import socket

import pytest

import rawamqp
import rawmqtt
import rawstream
from cluster import WAIT_SECONDS, Cluster

USE_ANOTHER_SERVER, SERVER_REFERENCE = 0x9C, 28


@pytest.fixture(scope="module")
def cluster():
    # With the longest timeout, a busy machine causes no election that a test has not planned.
    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster:
        cluster.wait_until_replicated()
        yield cluster


@pytest.fixture
def cleanup():
    with contextlib.ExitStack() as stack:
        yield stack


def amqp(node, cleanup):
    conn = rawamqp.Conn.open(node.target(), timeout=WAIT_SECONDS)
    cleanup.callback(conn.abort)
    conn.channel(1)
    return conn


def mqtt(node, cleanup):
    client = rawmqtt.Client.connect(*node.address("mqtt"), level=5)
    cleanup.callback(client.abort)
    return client


def test_many_clients_share_sockets_and_slow_ones_delay_no_other(cluster, cleanup):
    leader, entry = cluster.leader(), cluster.followers()[0]
    files = f"/proc/{leader.process.pid}/fd"
    before = len(os.listdir(files))
    clients = [mqtt(entry, cleanup) for _ in range(60)]
    assert len(os.listdir(files)) < before + 30
    # Substreams alternate between the trunks, so each trunk gets a consumer that does not read.
    slow, publisher, body = [amqp(entry, cleanup) for _ in range(2)], amqp(leader, cleanup), os.urandom(1 << 20)
    for conn in slow:
        name = conn.call(1, "queue.declare", exclusive=True).queue
        conn.call(1, "queue.bind", queue=name, exchange="amq.fanout")
        conn.call(1, "basic.consume", queue=name, no_ack=True)
    for _ in range(12):
        publisher.publish(1, "amq.fanout", "", body)
    publisher.call(1, "basic.qos", timeout=WAIT_SECONDS)
    for client in clients:
        client.ping()
    for conn in slow:
        assert all(conn.expect(1, "basic.deliver", timeout=WAIT_SECONDS).body == body for _ in range(12))


@pytest.mark.parametrize("is_tunnelled", [False, True])
def test_a_reconnect_does_not_overtake_the_input_of_the_earlier_connection(cluster, cleanup, is_tunnelled):
    node = cluster.followers()[0] if is_tunnelled else cluster.leader()
    watcher = mqtt(node, cleanup)
    watcher.subscribe(("readings", 0))
    payloads = [b"%d" % number for number in range(100)]
    for payload in payloads:
        device = rawmqtt.Client.connect(*node.address("mqtt"), "device", will=("readings", b"will", 0, False))
        device.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        device.publish("unread", bytes(20_000), 0)
        device.publish("readings", payload, 0)
        device.send(rawmqtt.DISCONNECT << 4)
        device.abort()
    assert watcher.payloads(len(payloads)) == payloads


def test_a_drain_sends_mqtt_clients_to_other_nodes_and_stream_clients_to_the_new_leader(cluster, cleanup):
    leader, others = cluster.leader(), cluster.followers()
    streams = [cleanup.enter_context(contextlib.closing(rawstream.Client.open(node.address("stream"))))
               for node in (leader, others[0])]
    for name in "published", "subscribed", "left":
        streams[0].create(name)
    for client in streams:
        client.declare_publisher("published")
        client.subscribe("subscribed")
        client.subscribe("left", subscription=1)
        client.call(rawstream.UNSUBSCRIBE, b"\1")
    clients = [mqtt(leader, cleanup) for _ in range(25)]
    leader.ctl("drain", "--force")
    for client in streams:
        with pytest.raises(ConnectionError):
            client.expect(rawstream.CONFIRM)
        assert set(client.waiting[rawstream.METADATA_UPDATE]) == {
            b"\0\6" + rawstream.string(name) for name in ("published", "subscribed")}
    packets = [client.expect(rawmqtt.DISCONNECT) for client in clients]
    assert {packet[0] for packet in packets} == {USE_ANOTHER_SERVER}
    references = {"{}:{}".format(*node.address("mqtt")).encode() for node in others}
    assert {one for one in references for packet in packets
            if bytes([SERVER_REFERENCE]) + rawmqtt.text(one) in packet} == references
