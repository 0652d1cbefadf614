"""Before the broker closes a connection, it executes the input that has arrived and confirms what it has stored."""

import contextlib
import fcntl
import itertools
import signal
import socket
import subprocess
import termios
import time

import pytest

import rawamqp
import rawmqtt
import rawresp
from cluster import Cluster
from conftest import declare, get_all, ready_count
from mqtt_node import node  # noqa: F401
from support.closing_nodes import cluster, pki, settings, single, slow_disk  # noqa: F401
from support.closing_publishers import COUNT, PASSWORD, Amqp, Amqp1, Mqtt, Resp, Stomp, Stream, WebStomp
from support.polling import until
from support.stomp_clients import dial
from support.stops import begin_drain, begin_stop
from test_oauth2 import issuer  # noqa: F401

PLAIN = [(Amqp, "amqp"), (Amqp1, "amqp"), (Mqtt, "mqtt"), (Resp, "resp"), (Stomp, "stomp"), (WebStomp, "stomp-ws"),
         (Stream, "stream")]
TLS = [(Amqp1, "amqp-tls"), (Mqtt, "mqtt-tls")]
MALFORMED = b"*\xff\xff\xff\xff\xff\xff\xff\r\n\xff\n\n\0"
NUMBERS = itertools.count()


def connect(broker, pki, kinds):
    broker.api("PUT", "users/app", {"password": PASSWORD, "tags": ""})
    broker.api("PUT", "permissions/%2F/app", dict.fromkeys(["configure", "write", "read"], ".*"))
    publishers = []
    with rawamqp.Conn.open(broker.target(), timeout=60) as conn:
        conn.channel(1)
        for kind, listener in kinds:
            name = f"{kind.__name__}-{listener}-{next(NUMBERS)}"
            declare(conn, 1, name, arguments={"x-queue-type": "stream"})
            conn.call(1, "queue.bind", queue=name, exchange="amq.topic", routing_key=name)
            sock = dial(broker, listener)
            sock.settimeout(60)
            if listener.endswith("tls"):
                sock = pki.context().wrap_socket(sock, server_hostname="localhost")
            publishers.append(kind(sock, name, "app"))
    return publishers


def stored(broker, publishers):
    counts = {queue["name"]: queue.get("messages") for queue in broker.api("GET", "queues/%2F")}
    return {one.name: counts.get(one.name) for one in publishers}


def everything(publishers):
    return {one.name: COUNT for one in publishers}


def assert_confirmed(publishers):
    assert {one.name: one.confirms() for one in publishers} == everything(publishers)


def stop_with_unread_input(broker, publishers):
    broker.pause()
    for publisher in publishers:
        publisher.send()
    begin_stop(broker)
    broker.resume()


def stop_app(broker):
    broker.api("PUT", "maintenance", {"stop_app": True})


def close_connections(broker):
    broker.api("DELETE", "connections/username/app")


def test_a_stop_executes_and_confirms_the_input_that_has_arrived(single, pki):
    publishers = connect(single, pki, PLAIN + TLS)
    stop_with_unread_input(single, publishers)
    assert_confirmed(publishers)
    assert single.process.wait(60) == 0
    single.start()
    assert stored(single, publishers) == everything(publishers)


@pytest.mark.parametrize("close", [begin_stop, begin_drain, stop_app, close_connections])
def test_an_operator_closes_a_connection_after_its_confirms(single, pki, close):
    publishers = connect(single, pki, PLAIN + TLS)
    with slow_disk(single):
        for publisher in publishers:
            publisher.send()
        close(single)
        assert_confirmed(publishers)
    single.kill()
    single.start()
    assert stored(single, publishers) == everything(publishers)


def test_a_deleted_user_gets_a_confirm_for_each_stored_message(single, pki):
    publishers = connect(single, pki, PLAIN)
    with slow_disk(single), subprocess.Popen([single.binary, "ctl", "--data-dir", single.data, "delete_user", "app"]):
        # The deletion is being synced now, so the messages need the next sync.
        time.sleep(0.5)
        for publisher in publishers:
            publisher.send()
        confirmed = {one.name: one.confirms() for one in publishers}
    assert confirmed == stored(single, publishers)


def test_a_protocol_error_follows_the_confirms_of_earlier_messages(single, pki):
    publishers = connect(single, pki, PLAIN)
    for publisher in publishers:
        publisher.send(b"CONNECT\n\n\0" if isinstance(publisher, Stomp) else MALFORMED)
    assert_confirmed(publishers)


def test_a_connection_error_follows_the_confirms_of_other_channels(single, pki):
    [publisher] = connect(single, pki, PLAIN[:1])
    unsupported = rawamqp.encode_method("basic.qos", prefetch_size=1)
    publisher.send(rawamqp.encode_frame(1, publisher.conn.channel(2), unsupported))
    assert_confirmed([publisher])


def test_a_stop_keeps_acknowledgements_and_publishes_no_will_after_a_disconnect(single):
    def device(number, **options):
        return rawmqtt.Client.connect(*single.address("mqtt"), f"device-{number}", clean=False, **options)

    with rawamqp.Conn.open(single.target()) as conn:
        declare(conn, conn.channel(1), "wills")
        conn.call(1, "queue.bind", queue="wills", exchange="amq.topic", routing_key="will")
    devices = [device(number, will=("will", b"gone", 1, False)) for number in range(200)]
    for one in devices:
        one.subscribe(("news", 1))
    devices[0].publish("news", b"first", 1)
    messages = [one.message() for one in devices]
    single.pause()
    for one, message in zip(devices, messages, strict=True):
        one.send_ack(rawmqtt.PUBACK, message.packet_id)
        one.send(0xE0)
        one.abort()
    begin_stop(single)
    single.resume()
    single.process.wait(60)
    single.start()
    with rawamqp.Conn.open(single.target()) as conn:
        assert ready_count(conn, conn.channel(1), "wills") == 0
    for number in range(len(devices)):
        one = device(number, present=True)
        one.silence()
        one.abort()


def test_a_stop_does_not_wait_for_a_blocked_publisher(single, pki):
    [publisher] = connect(single, pki, PLAIN[:1])
    single.ctl("set_vm_memory_high_watermark", "0")
    until(lambda: single.api("GET", "nodes")[0]["mem_alarm"], "the alarm")
    publisher.send()
    publisher.conn.expect(0, "connection.blocked")
    begin_stop(single)
    assert publisher.confirms() == 0
    single.process.wait(60)
    assert "in time" not in single.log


def test_input_is_not_executed_after_its_token_has_expired(node, issuer):  # noqa: F811
    broker, expiry = node(issuer.settings), int(time.time()) + 5
    address = f"{broker.host}:{broker.port}"
    clients = [rawamqp.Conn.open(address, "", issuer.token(exp=expiry)) for _ in range(8)]
    for conn in clients:
        declare(conn, conn.channel(1), "late")
    broker.process.send_signal(signal.SIGSTOP)
    until(lambda: time.time() > expiry + 1, "the expiry")
    for conn in clients:
        conn.publish(1, "", "late", b"late")
    broker.process.send_signal(signal.SIGCONT)
    for conn in clients:
        conn.expect_connection_close(320)
        conn.abort()
    with rawamqp.Conn.open(address) as conn:
        assert get_all(conn, conn.channel(1), "late") == []


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_the_stop_of_a_cluster_node_executes_and_confirms_its_input(cluster, pki, role):
    cluster.wait_until_replicated()
    stopped = cluster.leader() if role == "leader" else cluster.followers()[0]
    publishers = connect(stopped, pki, PLAIN + TLS)
    stop_with_unread_input(stopped, publishers)
    try:
        assert_confirmed(publishers)
    finally:
        stopped.process.wait(90)
        stopped.start()
    assert "did not finish its input" not in stopped.log
    until(lambda: stored(cluster.leader(), publishers) == everything(publishers), "all messages")


def test_a_drained_leader_confirms_the_clients_that_cannot_move(cluster, pki):
    cluster.wait_until_replicated()
    leader = cluster.leader()
    publishers = connect(cluster.followers()[0], pki, [one for one in PLAIN if one[0] not in (Amqp, Mqtt)])
    with subprocess.Popen([leader.binary, "ctl", "--data-dir", leader.data, "drain", "--force"]) as drain:
        while drain.poll() is None:
            for publisher in publishers:
                with contextlib.suppress(ConnectionError):
                    publisher.write(publisher.frames(next(NUMBERS)))
            time.sleep(0.003)
    leader.ctl("revive")
    confirmed = {one.name: one.confirms() for one in publishers}
    until(lambda: None not in stored(cluster.leader(), publishers).values(), "the next leader")
    assert confirmed == stored(cluster.leader(), publishers)


def test_an_entry_node_passes_on_the_last_confirms_of_a_replaced_leader(cluster, pki):
    cluster.wait_until_replicated()
    leader = cluster.leader()
    [publisher] = connect(cluster.followers()[0], pki, [(Resp, "resp")])
    # The confirms wait behind a reply that does not fit into the socket's buffers.
    publisher.write(rawresp.request("ECHO", bytes(5_000_000)) + publisher.frames(1) * COUNT)
    until(lambda: stored(leader, [publisher])[publisher.name], "the messages")
    with subprocess.Popen([leader.binary, "ctl", "--data-dir", leader.data, "drain", "--force"]):
        until(lambda: cluster.leader() is not leader, "the next leader")
        confirmed = publisher.confirms()
    leader.ctl("revive")
    assert confirmed == until(lambda: stored(cluster.leader(), [publisher])[publisher.name], "the count")


@pytest.mark.parametrize("is_follower", [False, True])
def test_a_stop_executes_the_input_that_waits_for_an_mqtt_rate_limit(is_follower):
    with Cluster(3 if is_follower else 1, ["mqtt_publishes_per_second=1", "stop_seconds=20"]) as nodes:
        nodes.wait_until_replicated()
        entry = nodes.followers()[0] if is_follower else nodes[0]
        for queue in "data", "will":
            entry.api("PUT", f"queues/%2F/{queue}", {"durable": True, "arguments": {"x-queue-type": "quorum"}})
            entry.api("POST", f"bindings/%2F/e/amq.topic/q/{queue}", {"routing_key": queue})
        device = rawmqtt.Client.connect(*entry.address("mqtt"), "device", will=("will", b"gone", 1, False))
        device.sock.sendall(rawmqtt.packet(0x30, b"\0\4datax") * 80 + b"\xe0\0")
        entry.stop()
        entry.start()
        nodes.wait_until_replicated()
        assert {one["name"]: one["messages"] for one in entry.api("GET", "queues/%2F")} == {"data": 80, "will": 0}


def send_until_blocked(sock, packet):
    """Returns how many whole packets the peer's TCP stack has acknowledged."""
    for count in range(2000):
        sock.sendall(packet)
        deadline = time.monotonic() + 0.5
        while any(fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4))):
            if time.monotonic() > deadline:
                return count
            time.sleep(0.002)
    pytest.fail("the rate limit did not block the client")


@pytest.mark.parametrize(("cause", "keeps"), [("close", "true"), ("close", "false"), ("drain", "false")])
def test_a_close_by_the_leader_executes_the_input_that_waits_on_the_entry_node(cause, keeps):
    with Cluster(3, ["mqtt_publishes_per_second=1", "stop_seconds=20", f"cluster_keep_connections={keeps}"]) as nodes:
        nodes.wait_until_replicated()
        leader, entry = nodes.leader(), nodes.followers()[0]
        leader.api("PUT", "queues/%2F/data", {"durable": True, "arguments": {"x-queue-type": "quorum"}})
        leader.api("POST", "bindings/%2F/e/amq.topic/q/data", {"routing_key": "data"})
        with rawmqtt.Client.connect(*entry.address("mqtt"), "device").sock as sock:
            count = send_until_blocked(sock, rawmqtt.packet(0x30, b"\0\4data" + bytes(8000)))
            leader.ctl(*(["drain"] if cause == "drain" else ["close_all_connections", "test"]))
            until(lambda: not entry.api("GET", "connections"), "the close")
        assert nodes.leader().api("GET", "queues/%2F/data")["messages"] >= count
        assert "did not finish its input" not in leader.log


def test_a_stop_does_not_wait_for_an_incomplete_request_head():
    with Cluster(1, ["stop_seconds=8"]) as nodes, socket.create_connection(nodes[0].address("http")) as client:
        client.sendall(b"GET /")
        nodes[0].api("GET", "overview")
        nodes[0].stop()
        assert "did not close in time" not in nodes[0].log_tail(50)


def test_a_slow_reader_that_sends_heartbeats_gets_its_last_output(single):
    single.api("PUT", "users/slow", {"password": PASSWORD, "tags": ""})
    single.api("PUT", "permissions/%2F/slow", dict.fromkeys(["configure", "write", "read"], ".*"))
    reader = rawmqtt.Client.connect(*single.address("mqtt"), "slow", level=5, user="slow", password=PASSWORD)
    reader.sock.settimeout(60)
    reader.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
    reader.subscribe(("slow", 0))
    # The message exceeds the client's receive buffer, but fits into the broker's send buffer.
    payload = bytes(400_000)
    reader.publish("slow", payload, 0)
    reader.sock.recv(1, socket.MSG_PEEK)
    single.api("DELETE", "connections/username/slow")
    # A socket without unsent output is dropped after one second.
    time.sleep(2)
    reader.send(0xC0)
    assert reader.payloads(1) == [payload]
    reader.abort()
