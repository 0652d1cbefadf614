"""O01: an alarm blocks who publishes and nobody else, until the last one ends."""

import select

import pytest
import rawamqp
import rawmqtt
from conftest import get_all, ready_count, settled_publish
from management import path
from watched import node  # noqa: F401

MIB = 1 << 20
NO_DISK_HAS = "1000000 TiB"
# Lest that timer free what only an alarm is to.
SETTINGS = ["handshake_timeout_seconds=3600"]


def test_blocked_once_and_unblocked_when_the_last_alarm_ends(node, until):
    publisher, untold = node.amqp("q", "held", confirms=True), node.amqp(confirms=True, capabilities={})
    consumer, idle = node.amqp(confirms=True), node.amqp()
    for _ in range(5):
        settled_publish(consumer, 1, "", "q")
    assert node.watermarks(memory_high_watermark=0)["alarms"] == ["memory"]
    bodies = [b"%d" % number for number in range(50)]
    for body in bodies:
        publisher.publish(1, "", "held", body, {"delivery_mode": 2})
    untold.publish(1, "", "q")
    assert publisher.expect(0, "connection.blocked").reason == "low on memory"

    consumer.call(1, "basic.qos", prefetch_count=1)
    consumer.call(1, "basic.consume", queue="q")
    for _ in range(5):
        consumer.send(1, "basic.ack", delivery_tag=consumer.expect(1, "basic.deliver").delivery_tag)

    assert node.watermarks(disk_free_limit=NO_DISK_HAS)["alarms"] == ["memory", "disk_low"]
    assert node.watermarks(memory_high_watermark=0.6)["alarms"] == ["disk_low"]
    assert publisher.drain(0.3) == untold.drain(0.01) == consumer.drain(0.01) == []
    assert ready_count(idle, 1, "held") == 0
    until(lambda: node.metrics()["menzil_connections_blocked"] == 2)

    node.watermarks(disk_free_limit="50MB")
    publisher.expect(0, "connection.unblocked")
    while publisher.expect(1, "basic.ack").delivery_tag < len(bodies):
        pass
    assert untold.read().name == "basic.ack"
    assert get_all(idle, 1, "held") == bodies
    assert publisher.drain(0.01) == idle.drain(0.01) == []


def test_a_blocked_publisher_outlives_its_heartbeats_and_hears_of_a_stop(node):
    node.amqp("q")
    node.watermarks(memory_high_watermark=0, disk_free_limit=NO_DISK_HAS)
    publisher = node.amqp(heartbeat=1, confirms=True)
    publisher.publish(1, "", "q")
    assert publisher.expect(0, "connection.blocked").reason == "low on disk & memory"
    assert [publisher.read().name for _ in range(5)] == ["heartbeat"] * 5
    node.process.terminate()
    publisher.expect_connection_close(320)


def test_a_close_waits_behind_its_publish_but_not_that_of_an_operator(node, until):
    node.watermarks(memory_high_watermark=0)
    brief, unwanted, idle = node.amqp("q"), node.amqp(), node.amqp()
    unwanted.publish(1, "", "nowhere")
    unwanted.expect(0, "connection.blocked")
    [name] = until(lambda: [one["name"] for one in node.api().get("connections") if one["state"] == "blocked"])
    node.api().delete(path("connections", name))
    unwanted.expect_connection_close(320)
    close = rawamqp.encode_frame(1, 0, rawamqp.encode_method("connection.close", reply_code=200))
    brief.send_bytes(brief.publish_frames(1, "", "q") + close)
    brief.expect(0, "connection.blocked")
    assert ready_count(idle, 1, "q") == 0
    node.watermarks(memory_high_watermark=0.6)
    brief.expect(0, "connection.unblocked")
    brief.expect(0, "connection.close-ok")
    assert ready_count(idle, 1, "q") == 1


def test_mqtt_publishers_are_not_read_and_subscribers_are(node):
    publisher, subscriber = node.mqtt("p"), node.mqtt("s")
    subscriber.publish("status", b"online", qos=1)
    subscriber.subscribe(("t", 1))
    node.watermarks(memory_high_watermark=0)
    publisher.publish("t", b"waits", qos=1, wait=False)
    subscriber.ping()
    assert not select.select([publisher.sock, subscriber.sock], [], [], 0.3)[0]
    node.watermarks(memory_high_watermark=0.6)
    publisher.ack(rawmqtt.PUBACK)
    assert subscriber.payloads(1) == [b"waits"]


# With paging, only half of this backlog would be in memory, and the alarm would end without the purge.
@pytest.mark.parametrize("node", [["paging_bytes_max=0"]], indirect=True, ids=["unpaged"])
def test_memory_that_a_backlog_took_comes_back(node, until):
    conn = node.amqp("q", "stays", confirms=True)
    before = node.watermarks(memory_high_watermark=0.6)["memory_used"]
    for _ in range(64):
        conn.send_bytes(conn.publish_frames(1, "", "q", b"x" * 4096) * 256)
        conn.publish(1, "", "stays", b"x" * 4096)
    other = node.amqp()
    until(lambda: ready_count(other, 1, "stays") == 64)
    assert node.watermarks(memory_high_watermark=before + 32 * MIB)["alarms"] == ["memory"]
    other.call(1, "queue.purge", queue="q")
    until(lambda: not node.watermarks()["alarms"], "the alarm ends")


def test_and_what_idle_connections_without_heartbeats_took(node, until):
    conns, clients = [node.amqp(confirms=True) for _ in range(300)], [node.mqtt("", level=5) for _ in range(60)]
    before = node.watermarks(memory_high_watermark=0.6)["memory_used"]
    for conn in conns:
        settled_publish(conn, 1, "", "nowhere", b"x" * 130_000)
    padding = (b"\x26" + rawmqtt.text("k") + rawmqtt.text("v" * 60_000)) * 4
    for client in clients:
        client.publish("nowhere", qos=1, properties=padding)
    node.watermarks(memory_high_watermark=before + 16 * MIB)
    until(lambda: not node.watermarks()["alarms"], "the alarm ends")


@pytest.mark.parametrize("field, value", [
    ("memory_high_watermark", 1.5), ("memory_high_watermark", -1), ("disk_free_limit", "much"), ("disk", 1)])
def test_a_wrong_watermark_is_named_and_changes_nothing(node, field, value):
    answer = node.api().request("PUT", "watermarks", {"memory_high_watermark": 0, "disk_free_limit": NO_DISK_HAS, field: value})
    assert answer.status == 400 and field in answer.json["reason"]
    assert node.watermarks()["alarms"] == []
