"""Publishers that an alarm blocks, there or gone, keep nobody from draining the queues and get nothing past it."""

import contextlib

import pytest
from conftest import get_all, put, ready_count
from mqtt_node import node  # noqa: F401
from test_mqtt_websocket import Socket, connect_packet, frame
from tls_fixtures import ANY_PORT, dial, pki  # noqa: F401

import rawamqp
import rawmqtt

SERVER_BUSY = 0x89
CLOSE = rawamqp.encode_frame(1, 0, rawamqp.encode_method("connection.close", reply_code=200))


def alarm(broker, stands=True):
    broker.api().put("watermarks", {"memory_high_watermark": 0 if stands else 0.9})


def metric(broker, name):
    page = broker.api().request("GET", "/metrics").body.decode()
    return int(page.split(f"\n{name} ")[1].split()[0])


def amqp(broker):
    conn = broker.amqp(capabilities={"connection.blocked": True})
    conn.call(conn.channel(1), "queue.declare", queue="q", durable=True)
    return conn


def listening(broker):
    client = broker.mqtt("listening")
    client.subscribe(("#", 0))
    return client


def test_of_mqtt_publishers_that_went_only_the_goodbye_counts(node, pki, until):
    broker = node(blocked_linger_seconds=0, **pki.settings)
    subscriber = listening(broker)
    alarm(broker)
    for listener, context in [("mqtt", None), ("mqtt-tls", pki.context())]:
        for manner in ("polite", "abrupt"):
            client = broker.mqtt(sock=dial(broker, listener, context), will=("will", manner, 0, False))
            client.publish("t", b"first", 1, wait=False)
            client.publish("t", b"\xe0\0" * 10_000)
            if manner == "polite":
                client.send(0xE0)
            client.abort()
    until(lambda: metric(broker, "menzil_connections_ended_blocked_total") == 4)
    assert subscriber.payloads(2) == [b"abrupt"] * 2
    alarm(broker, False)
    subscriber.silence()
    until(lambda: "ended while an alarm blocked it" in broker.logged())


def test_what_amqp_publishers_held_when_they_went_goes_back(node, until):
    broker = node(blocked_linger_seconds=0)
    other, workers = amqp(broker), [amqp(broker) for _ in range(4)]
    for number, worker in enumerate(workers):
        put(other, "q", b"work")
        until(lambda: ready_count(other, 1, "q") == 1)
        worker.call(1, "basic.get", queue="q")
        worker.call(1, "queue.declare", queue=f"own-{number}", exclusive=True)
    alarm(broker)
    ack = rawamqp.encode_frame(1, 1, rawamqp.encode_method("basic.ack", delivery_tag=1))
    for number, worker in enumerate(workers):
        worker.send_bytes(worker.publish_frames(1, "", "q", b"result") + ack + CLOSE * (number % 2))
        worker.expect(0, "connection.blocked")
        worker.abort(reset=number > 1)
    until(lambda: [queue["name"] for queue in broker.api().get("queues")] == ["q"])
    alarm(broker, False)
    assert get_all(other, 1, "q") == [b"work"] * 4


def test_an_alarm_that_ends_in_time_costs_those_who_went_nothing(node, until):
    broker = node(blocked_linger_seconds=3600, mqtt_ws=ANY_PORT)
    subscriber, other, conn, client = listening(broker), amqp(broker), amqp(broker), broker.mqtt()
    alarm(broker)
    conn.publish(1, "", "q")
    conn.expect(0, "connection.blocked")
    conn.abort()
    client.publish("t", b"plain")
    client.abort()
    page = Socket(broker.place("mqtt-ws"))
    page.sock.sendall(frame(2, connect_packet("page") + rawmqtt.packet(0x30, b"\0\1tframed")) + frame(8, b""))
    until(lambda: metric(broker, "menzil_connections_blocked") == 3)
    assert other.drain(1.2) == []
    subscriber.silence()
    alarm(broker, False)
    assert sorted(subscriber.payloads(2)) == [b"framed", b"plain"] and page.closed() == 1000
    until(lambda: ready_count(other, 1, "q") == 1)
    assert metric(broker, "menzil_connections_ended_blocked_total") == 0


@pytest.mark.parametrize("limit", ["node", "vhost-limits/%2F", "user-limits/guest"])
def test_the_last_places_are_kept_for_consumers(node, until, limit):
    broker = node(connections_max=5 if limit == "node" else 100)
    if limit != "node":
        broker.api().put(f"{limit}/max-connections", {"value": 5})
    early = amqp(broker)
    alarm(broker)
    waiting = [amqp(broker) for _ in range(3)]
    for conn in waiting:
        conn.publish(1, "", "q", b"waited")
        conn.expect(0, "connection.blocked")

    @contextlib.contextmanager
    def turned_away(client):
        with client.sock:
            yield client
        until(lambda: metric(broker, "rabbitmq_connections") == 4)

    with turned_away(amqp(broker)) as conn:
        conn.publish(1, "", "q")
        conn.expect_connection_close(320)
    with turned_away(broker.mqtt(level=5, user="guest", password="guest")) as client:
        client.publish("t")
        assert client.closed() == SERVER_BUSY
    consumer = amqp(broker)
    consumer.call(1, "basic.consume", queue="q", no_ack=True)
    early.publish(1, "", "q", b"waited")
    early.expect(0, "connection.blocked")
    alarm(broker, False)
    assert [consumer.expect(1, "basic.deliver").body for _ in range(4)] == [b"waited"] * 4


def test_so_are_those_of_a_listener(node):
    broker = node(f'[mqtt_listeners.few]\naddress = "{ANY_PORT}"\nconnections_max = 2\n')
    alarm(broker)
    stays, goes = broker.mqtt(at="few"), broker.mqtt(level=5, at="few")
    goes.publish("t")
    assert goes.closed() == SERVER_BUSY
    stays.silence()


def test_retained_messages_are_cleared_during_an_alarm(node):
    broker = node()
    client = broker.mqtt()
    client.publish_all([("a", b"x"), ("b", b"x")], retain=True)
    alarm(broker)
    for topic in "ab":
        client.publish(topic, b"", 1, True)
    listening(broker).silence()


@pytest.mark.parametrize("behind", [b"", CLOSE, b"\xff" * 20], ids=["nothing", "close", "garbage"])
def test_a_forced_close_carries_out_nothing_that_waited(node, behind):
    broker = node()
    conn = amqp(broker)
    put(conn, "q", b"stays")
    assert ready_count(conn, 1, "q") == 1
    alarm(broker)
    get = rawamqp.encode_frame(1, 1, rawamqp.encode_method("basic.get", queue="q", no_ack=True))
    conn.send_bytes(conn.publish_frames(1, "", "q") + get + behind)
    conn.expect(0, "connection.blocked")
    broker.api().delete("connections/username/guest")
    conn.expect_connection_close(320)
    assert get_all(amqp(broker), 1, "q") == [b"stays"]


def test_a_message_that_has_begun_is_finished_and_the_next_is_not_read(node, until):
    broker = node()
    conn = amqp(broker)
    conn.channel(2)
    frames, last = conn.publish_frames(1, "", "q", b"x" * 40_000, chunk=20_000), 20_008
    conn.send_bytes(frames[:-last])
    assert ready_count(conn, 2, "q") == 0
    [before] = broker.api().get("connections")
    alarm(broker)
    conn.send_bytes(frames[-last:] + frames)
    conn.expect(0, "connection.blocked")
    [after] = broker.api().get("connections")
    assert last < after["recv_oct"] - before["recv_oct"] < last + 4096
    other = amqp(broker)
    assert ready_count(other, 1, "q") == 1
    alarm(broker, False)
    until(lambda: ready_count(other, 1, "q") == 2)
