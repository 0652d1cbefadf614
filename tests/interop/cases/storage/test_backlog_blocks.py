"""Near the disk limit, only the publishers of growing backlogs are throttled, and then blocked.

Each node has a file system of its own, so that no other process changes its free space.
"""

import contextlib
import itertools
import json
import re
import shutil
import signal
import sqlite3
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

import rawamqp1
import rawmqtt
from clustering.test_cluster_disks import SmallDisks
from conftest import ready_count, settled_publish
from mqtt_node import Node
from support import stomp_clients
from support.alert_receiver import listed
from support.amqp1 import session_on
from support.http_receiver import Receiver
from support.ingest import put_rule
from support.message_imports import line
from support.polling import until
from support.stored import has_stored, journal_bytes
from test_backup import following
from test_full_disk import PERSISTENT, Publisher, declare, small_disk  # noqa: F401
from watched import Watched

MIB = 1 << 20
BODY = b"x" * (MIB // 8)


@pytest.fixture
def node(small_disk):  # noqa: F811
    with contextlib.closing(Watched(small_disk / "data", ["disk_free_limit=1MB"])) as own:
        own.start()
        yield own


def leave_headroom(node, volume_mib, headroom_mib):
    """Resizes the file system, and sets the limit this far below its free space."""
    subprocess.run(["mount", "-o", f"remount,size={volume_mib}m", node.data.parent], check=True)
    api = node.api()
    api.put("watermarks", {"disk_free_limit": 0})
    api.put("watermarks", {"disk_free_limit": api.get("watermarks")["disk_free"] - headroom_mib * MIB})


def flood(conn, exchange, key, body=BODY, on_confirm=lambda _: None):
    """Returns the reason for the block, and the number of messages that were confirmed before it."""
    for count in range(1000):
        conn.publish(1, exchange, key, body, PERSISTENT)
        if (event := conn.read()).name == "connection.blocked" and "does not answer" not in event.reason:
            return event.reason, count
        while event.name != "basic.ack":
            event = conn.read()
        on_confirm(count + 1)
    raise AssertionError("the publisher was never blocked")


def findings(node, kind):
    return [one for one in node.api().get("doctor")["findings"] if one["kind"] == kind]


def knows_disk_below(node, headroom_bytes):
    """Whether the node's journal has an entry for a member with at most that much space."""
    entries = re.findall(rb'"headroom_bytes":(\d+)', journal_bytes(node))
    return any(int(entry) <= headroom_bytes for entry in entries)


def test_a_high_limit_throttles_only_when_it_is_close(node):
    leave_headroom(node, 73_000, 1024)
    assert node.metrics()["menzil_watermark_near"] == 0
    leave_headroom(node, 73_000, 450)
    assert node.metrics()["menzil_watermark_near"] == 1


def test_the_default_segments_leave_room_on_a_small_volume(small_disk):  # noqa: F811
    subprocess.run(["mount", "-o", "remount,size=256m", small_disk], check=True)
    with contextlib.closing(Node(small_disk / "data")) as node:
        node.start()
        node.api().put("queues/%2F/ring", {"durable": True, "arguments": {"x-max-length": 10}})
        conn = node.amqp()
        conn.channel(1)
        conn.call(1, "confirm.select")
        for _ in range(200):
            assert settled_publish(conn, 1, "", "ring", b"x" * (MIB // 2), PERSISTENT).name == "basic.ack"
        assert shutil.disk_usage(small_disk).free > 128 * MIB


@pytest.mark.parametrize("waiting_count", [0, 16])
def test_an_alarm_that_the_next_segment_raises_ends_by_itself(small_disk, waiting_count):  # noqa: F811
    subprocess.run(["mount", "-o", "remount,size=128m", small_disk], check=True)
    with contextlib.closing(Watched(small_disk / "data", ["disk_free_limit=1MB", "segment_bytes=8 MiB"])) as node:
        node.start()
        consumer, conn = node.amqp("q"), node.amqp("waiting", confirms=True, capabilities={})
        for _ in range(waiting_count):
            settled_publish(conn, 1, "", "waiting", BODY, PERSISTENT)
        consumer.call(1, "basic.consume", queue="q", no_ack=True)
        leave_headroom(node, 128, 6)
        # The next segment is allocated when half of the active one is used.
        for _ in range(40 - waiting_count):
            assert settled_publish(conn, 1, "", "q", BODY, PERSISTENT).name == "basic.ack"
            consumer.expect(1, "basic.deliver")
        until(lambda: "disk alarm raised" in node.log_tail(), "the alarm")
        until(lambda: node.watermarks()["alarms"] == [], "the end of the alarm")
        assert settled_publish(conn, 1, "", "q", b"last", PERSISTENT).name == "basic.ack"
        node.kill9()
        node.start()
        assert ready_count(node.amqp(), 1, "waiting") == waiting_count


def test_an_alarm_ends_by_itself_if_the_disk_has_no_space_for_another_segment(small_disk):  # noqa: F811
    subprocess.run(["mount", "-o", "remount,size=128m", small_disk], check=True)
    with contextlib.closing(Watched(small_disk / "data", ["disk_free_limit=1MB", "segment_bytes=8 MiB"])) as node:
        node.start()
        consumer, conn = node.amqp("q"), node.amqp("waiting", confirms=True, capabilities={})
        consumer.call(1, "basic.consume", queue="q", no_ack=True)
        settled_publish(conn, 1, "", "waiting", BODY, PERSISTENT)
        (small_disk / "other").write_bytes(bytes(shutil.disk_usage(small_disk).free - 6 * MIB))
        for _ in range(160):
            assert settled_publish(conn, 1, "", "q", BODY, PERSISTENT).name == "basic.ack"
            consumer.expect(1, "basic.deliver")
        node.kill9()
        node.start()
        assert ready_count(node.amqp(), 1, "waiting") == 1


def incomplete_bytes(node):
    return node.api().get("stats")["connections"]["assembling_bytes"]


def fill_disk(node, disk):
    subprocess.run(["dd", "if=/dev/zero", f"of={disk}/other", "bs=1M"], capture_output=True, check=False)
    until(lambda: node.watermarks()["alarms"], "the alarm")


@pytest.mark.parametrize("arrived_bytes", [200, MIB // 2])
def test_messages_that_have_begun_to_arrive_wait_for_a_full_disk(node, small_disk, arrived_bytes):  # noqa: F811
    subprocess.run(["mount", "-o", "remount,size=256m", small_disk], check=True)
    body = bytes(MIB // 2)
    reader = node.amqp("q")
    reader.call(1, "queue.bind", queue="q", exchange="amq.topic", routing_key="t")
    senders = []
    for number in range(8):
        conn, device, link = node.amqp(), node.mqtt(f"device{number}"), session_on(node).sender("/queues/q")
        senders += [
            (conn.sock, conn.publish_frames(1, "", "q", body, PERSISTENT)),
            (device.sock, rawmqtt.packet(0x32, rawmqtt.text("t") + b"\0\1" + body)),
            (link.session.conn.sock, link.frames(rawamqp1.message(body, {"durable": True}))),
        ]
    for sock, sent in senders:
        sock.sendall(sent[:arrived_bytes])
    until(lambda: incomplete_bytes(node) >= len(senders) * arrived_bytes // 2, "the first parts")
    fill_disk(node, small_disk)

    def are_blocked_or_stored():
        states = [one["state"] for one in node.api().get("connections")]
        return states.count("blocked") + ready_count(reader, 1, "q") >= len(senders)

    with ThreadPoolExecutor(len(senders)) as pool:
        sends = [pool.submit(sock.sendall, sent[arrived_bytes:]) for sock, sent in senders]
        try:
            until(are_blocked_or_stored, "the blocks")
        finally:
            (small_disk / "other").unlink()
        for send in sends:
            send.result()
    until(lambda: ready_count(reader, 1, "q") == len(senders), "every message")


def test_a_stomp_consumer_acknowledges_in_a_large_transaction_on_a_full_disk(small_disk):  # noqa: F811
    settings = ["disk_free_limit=1MB", "stomp=127.0.0.1:0"]
    with contextlib.closing(Watched(small_disk / "data", settings)) as node:
        node.start()
        conn = node.amqp("q")
        for _ in range(1000):
            conn.publish(1, "", "q", b"x", PERSISTENT)
        with stomp_clients.raw(node).connect() as consumer:
            consumer.send("SUBSCRIBE", destination="/amq/queue/q", id="s", ack="client-individual")
            deliveries = consumer.messages(1000)
            fill_disk(node, small_disk)
            consumer.send("BEGIN", transaction="t")
            for delivery in deliveries:
                consumer.call("ACK", id=delivery["ack"], transaction="t")
            consumer.call("COMMIT", transaction="t")
        until(lambda: node.api().get("queues/%2F/q")["messages"] == 0, "the acknowledgements")


def test_only_the_publisher_to_a_growing_queue_is_throttled(node):
    culprit, innocent = node.amqp("grows", confirms=True), node.amqp("drained", confirms=True)
    leave_headroom(node, 2048, 500)
    assert node.watermarks()["alarms"] == [] and node.metrics()["menzil_watermark_near"] == 1

    def publish(conn, queue):
        settled_publish(conn, 1, "", queue, b"x" * 4 * MIB)
        return node.metrics()["menzil_connections_slowed"]

    innocent.call(1, "basic.consume", queue="drained", no_ack=True)
    for _ in range(3):
        assert publish(innocent, "drained") == 0
        innocent.expect(1, "basic.deliver")
    until(lambda: publish(culprit, "grows") == 1, "the throttling")
    assert publish(innocent, "drained") <= 1
    assert culprit.drain(0.01) == [], "a throttled connection is not blocked"
    node.watermarks(disk_free_limit=0)
    assert publish(culprit, "grows") == 0


@pytest.mark.parametrize("grows", ["unacknowledged", "retained"])
def test_unacknowledged_and_retained_messages_count_as_growth(node, grows):
    conn, client = node.amqp("q", confirms=True), node.mqtt("c")
    conn.call(1, "basic.consume", queue="q")
    leave_headroom(node, 2048, 500)

    def publish():
        if grows == "retained":
            client.publish(f"t/{client.next_id()}", b"x" * MIB, 1, True)
        else:
            settled_publish(conn, 1, "", "q", b"x" * MIB)
            conn.expect(1, "basic.deliver")
        return node.metrics()["menzil_connections_slowed"]

    until(publish, "the throttling")


def test_an_abandoned_queue_is_blocked_and_named_until_space_returns(node):
    culprit, innocent = node.amqp("abandoned", confirms=True), node.amqp("small", confirms=True)
    leave_headroom(node, 64, 16)
    reason, count = flood(culprit, "", "abandoned")
    assert reason == "low on disk: queue 'abandoned' is using up the space"
    assert settled_publish(innocent, 1, "", "small", BODY, PERSISTENT).name == "basic.ack"
    [finding] = until(lambda: findings(node, "publishers_blocked"), "the finding")
    assert (finding["object"], finding["severity"]) == ("abandoned", "serious")
    assert node.metrics()["menzil_backlogs_blocked"] == 1 and node.watermarks()["alarms"] == []
    until(lambda: node.log_tail().count("queue 'abandoned'") == 1, "the log line")
    [near] = findings(node, "low_limit")
    assert "set_disk_free_limit" not in near["fix"], "the limit is already below 50 MB"

    node.watermarks(disk_free_limit="1MB")
    culprit.expect(1, "basic.ack")
    assert ready_count(innocent, 1, "abandoned") == count + 1
    until(lambda: node.metrics()["menzil_backlogs_blocked"] == 0, "the metric")


def test_many_abandoned_queues_are_blocked_before_each_has_grown(node):
    publisher = node.amqp("small", confirms=True)
    leave_headroom(node, 2048, 1900)
    for number in range(12):
        publisher.call(1, "queue.declare", queue=f"q{number}", durable=True)
        settled_publish(publisher, 1, "", f"q{number}", b"x" * 3 * MIB, PERSISTENT)
    leave_headroom(node, 96, 16)
    for number in range(6):
        node.amqp().publish(1, "", f"q{number}", 2 * BODY, PERSISTENT)
    until(lambda: node.metrics()["menzil_backlogs_blocked"] == 12, "the blocks")
    assert settled_publish(publisher, 1, "", "small", BODY, PERSISTENT).name == "basic.ack"


def test_large_messages_that_have_begun_wait_for_a_new_block(node):
    culprit, other, device = node.amqp("q", confirms=True), node.amqp(confirms=True), node.mqtt("device")
    reader = node.amqp()
    reader.call(1, "queue.bind", queue="q", exchange="amq.topic", routing_key="t")
    body = bytes(range(256)) * 8192
    frames = other.publish_frames(1, "", "q", body, PERSISTENT)
    packet = rawmqtt.packet(0x32, rawmqtt.text("t") + b"\0\1" + body)
    other.send_bytes(frames[:-1000])
    device.sock.sendall(packet[:-1000])
    leave_headroom(node, 64, 16)
    _, count = flood(culprit, "", "q")
    other.send_bytes(frames[-1000:])
    device.sock.sendall(packet[-1000:])
    until(lambda: [one["state"] for one in node.api().get("connections")].count("blocked") == 3, "the blocks")
    node.watermarks(disk_free_limit="1GB")
    until(lambda: findings(node, "alarm"), "the alarm, which must not release them")
    assert ready_count(reader, 1, "q") == count

    node.watermarks(disk_free_limit=0)
    culprit.expect(1, "basic.ack")
    other.expect(1, "basic.ack")
    device.ack(rawmqtt.PUBACK, 1)
    reader.call(1, "basic.consume", queue="q", no_ack=True)
    assert [reader.expect(1, "basic.deliver").body for _ in range(count + 3)].count(body) == 2


def test_a_quota_spares_a_temporary_queue_while_it_is_short(node):
    culprit, worker = node.amqp("jobs", confirms=True), node.amqp(confirms=True)
    worker.call(1, "queue.declare", queue="control", exclusive=True)
    node.api().put("vhost-limits/%2F/max-bytes", {"value": MIB})
    flood(culprit, "", "jobs")
    assert flood(worker, "", "control")[1] == 2


def test_an_offline_session_is_blocked_until_it_is_deleted(node):
    device = node.mqtt("device", clean=False)
    device.subscribe(("t", 1))
    device.sock.close()
    publisher = node.amqp(confirms=True)
    leave_headroom(node, 64, 16)
    assert "MQTT session 'device'" in flood(publisher, "amq.topic", "t")[0]
    node.mqtt("device", clean=True)
    publisher.expect(1, "basic.ack")


def test_only_a_monitoring_user_is_told_the_client_of_a_blocked_session(node):
    node.api().put("users/low", {"password": "secret", "tags": "management"})
    node.api().put("permissions/%2F/low", {"configure": "", "write": ".*", "read": ""})
    device = node.mqtt("device", clean=False)
    device.subscribe(("t", 1))
    device.sock.close()
    publisher = node.amqp(confirms=True, user="low", password="secret")
    leave_headroom(node, 64, 16)
    assert flood(publisher, "amq.topic", "t")[0] == "low on disk: an MQTT session is using up the space"


def test_traces_stop_at_a_blocked_queue_and_their_publishers_continue(node):
    conn = node.amqp("traces", confirms=True)
    conn.call(1, "queue.bind", queue="traces", exchange="amq.rabbitmq.trace", routing_key="#")
    node.api().put("vhosts/%2F", {"tracing": True})
    leave_headroom(node, 64, 16)
    for _ in range(300):
        assert settled_publish(conn, 1, "amq.direct", "nowhere", BODY).name == "basic.ack"
    [finding] = until(lambda: findings(node, "publishers_blocked"), "the finding")
    assert finding["object"] == "traces" and node.watermarks()["alarms"] == []
    assert ready_count(conn, 1, "traces") < 150


def test_a_will_for_a_blocked_queue_is_refused_before_the_alarm(node):
    conn = node.amqp("abandoned")
    conn.call(1, "queue.bind", queue="abandoned", exchange="amq.topic", routing_key="gone")
    leave_headroom(node, 64, 24)

    def is_accepted(topic, size=60_000):
        client = rawmqtt.Client(node.host, node.mqtt_port, 4, None)
        client.send_connect("device", will=(topic, b"x" * size, 1, False))
        with contextlib.closing(client.sock):
            return client.connack().reason == 0

    assert not all(is_accepted("gone") for _ in range(400))
    assert is_accepted("other") and is_accepted("gone", size=7) and node.watermarks()["alarms"] == []


@pytest.mark.parametrize("limit", ["disk", "max-bytes"])
def test_abandoned_sessions_stop_only_the_new_durable_sessions_of_their_user(node, limit):
    api = node.api()
    api.put("users/ada", {"password": "pw", "tags": ""})
    api.put("permissions/%2F/ada", dict.fromkeys(("configure", "write", "read"), ".*"))
    leave_headroom(node, 128, 40)
    if limit == "max-bytes":
        api.put("vhost-limits/%2F/max-bytes", {"value": 200_000})
    hour = (3600).to_bytes(4, "big")

    def is_accepted(client_id, expiry=hour, **login):
        client = rawmqtt.Client(node.host, node.mqtt_port, 5, None)
        will = ("gone", bytes(20_000), 1, False, b"\x18" + hour)
        client.send_connect(client_id, clean=False, will=will, properties=b"\x11" + expiry, **login)
        with contextlib.closing(client.sock):
            reason = client.connack().reason
        until(lambda: not any(one["connected"] for one in api.get("mqtt/sessions")), "the departure")
        return reason == 0

    # Each client returns once, which must not end the count.
    assert not all(is_accepted(f"device{number // 2}") for number in range(2000))
    assert is_accepted("device0") and is_accepted("brief", bytes(4)) and is_accepted("new", user="ada", password="pw")
    assert node.watermarks()["alarms"] == []
    until(lambda: [one for one in findings(node, "publishers_blocked") if "created and left" in one["text"]])
    for session in api.get("mqtt/sessions"):
        api.delete(f"mqtt/sessions/%2F/{session['client_id']}")
    assert is_accepted("another")


def test_sessions_that_replace_old_ones_do_not_count_as_abandoned(node):
    def connect(client_id):
        client = node.mqtt(client_id, level=5, clean=True, properties=b"\x11" + (3600).to_bytes(4, "big"))
        client.subscribe((f"{client_id}/{'x' * 50_000}", 1))
        client.disconnect()

    for number in range(20):
        connect(f"device{number}")
    leave_headroom(node, 128, 40)
    until(lambda: findings(node, "low_limit"))
    for number in range(20):
        connect(f"device{number}")
    connect("new")


def test_only_the_client_of_a_blocked_session_may_bring_a_large_will_for_it(node):
    backend = node.mqtt("backend", clean=False)
    backend.subscribe(("dev/#", 1))
    backend.sock.close()
    leave_headroom(node, 64, 24)
    will = ("dev/" + "long" * 100, b"x" * 60_000, 1, False)

    def is_accepted():
        client = rawmqtt.Client(node.host, node.mqtt_port, 4, None)
        client.send_connect("device", will=will)
        with contextlib.closing(client.sock):
            return client.connack().reason == 0

    assert not all(is_accepted() for _ in range(400))
    node.mqtt("backend", clean=False, will=will, present=True)
    assert node.watermarks()["alarms"] == []


def test_a_collection_is_blocked_for_the_growth_of_its_file(node):
    put_rule(node, "readings", topic="t")
    publisher = node.amqp(confirms=True)
    leave_headroom(node, 64, 24)
    body = json.dumps({"text": "x" * len(BODY)}).encode()

    def wait_until_stored(count):
        """Keeps the ingest queue empty, so that only the file grows."""
        until(lambda: [one["count"] for one in node.api().get("collections/%2F")] == [count], "the document")

    assert "collection 'readings'" in flood(publisher, "amq.topic", "t", body, wait_until_stored)[0]


def test_a_large_collection_gets_no_new_share_of_the_disk_at_a_restart(small_disk):  # noqa: F811
    subprocess.run(["mount", "-o", "remount,size=176m", small_disk], check=True)
    body = json.dumps({"text": "x" * len(BODY)}).encode()
    with contextlib.closing(Watched(small_disk / "data", ["disk_free_limit=1MB", "segment_bytes=16MiB"])) as node:
        node.start()
        put_rule(node, "readings", topic="t")
        put_rule(node, "small", topic="small")

        def wait_until_stored(_):
            until(lambda: not any(one["backlog"] for one in node.api().get("collections/%2F")), "the documents")

        flood(node.amqp(confirms=True), "amq.topic", "t", body, wait_until_stored)
        until(lambda: has_stored(node, b"blocked-backlogs"), "the stored block")
        for _ in range(2):
            node.stop()
            node.start()
            reason, count = flood(node.amqp(confirms=True), "amq.topic", "t", body, wait_until_stored)
            assert "collection 'readings'" in reason and count == 0
        # The key decides who may see and silence the alert.
        until(lambda: "vhost:/:collection:readings:publishers_blocked" in listed(node.api()), "the alert")
        other = node.amqp(confirms=True)
        assert settled_publish(other, 1, "amq.topic", "small", body, PERSISTENT).name == "basic.ack"
        publisher = node.amqp(confirms=True)
        assert flood(publisher, "amq.topic", "t", body)[1] == 0
        put_rule(node, "readings", topic="t", max_documents=1)
        publisher.expect(0, "connection.unblocked")


def test_a_block_that_would_outlast_the_margin_also_outlasts_a_restart(small_disk):  # noqa: F811
    subprocess.run(["mount", "-o", "remount,size=128m", small_disk], check=True)
    with contextlib.closing(Watched(small_disk / "data", ["disk_free_limit=40 MiB"])) as node:
        node.start()
        flood(node.amqp("q", confirms=True), "", "q")
        until(lambda: has_stored(node, b"blocked-backlogs"), "the stored block")
        node.stop()
        # Throttling begins at 46 MiB above the limit, and blocks end at 57 MiB.
        used_mib = shutil.disk_usage(small_disk).used // MIB
        subprocess.run(["mount", "-o", f"remount,size={used_mib + 40 + 52}m", small_disk], check=True)
        node.start()
        assert flood(node.amqp(confirms=True), "", "q") == ("low on disk: queue 'q' is using up the space", 0)


def test_a_queue_that_keeps_transactions_on_disk_stays_blocked_after_a_restart(small_disk):  # noqa: F811
    subprocess.run(["mount", "-o", "remount,size=128m", small_disk], check=True)
    with contextlib.closing(Watched(small_disk / "data", ["disk_free_limit=80 MiB"])) as node:
        node.start()
        node.api().put("queues/%2F/ring", {"durable": True, "arguments": {"x-max-length": 2}})
        conn = node.amqp("audit")
        conn.call(1, "tx.select")

        def is_committed():
            conn.publish(1, "", "audit", b"small", PERSISTENT)
            conn.publish(1, "", "ring", BODY, PERSISTENT)
            conn.send(1, "tx.commit")
            return conn.read().name == "tx.commit-ok"

        assert not all(is_committed() for _ in range(1000))
        until(lambda: has_stored(node, b"blocked-backlogs"), "the stored block")
        node.stop()
        node.start()
        publisher = node.amqp(confirms=True)
        assert flood(publisher, "", "audit") == ("low on disk: queue 'audit' is using up the space", 0)
        node.api().delete("queues/%2F/audit/contents")
        publisher.expect(0, "connection.unblocked")


def test_collections_that_are_large_only_together_get_no_new_share_at_a_restart(small_disk):  # noqa: F811
    subprocess.run(["mount", "-o", "remount,size=128m", small_disk], check=True)
    body = json.dumps({"text": "x" * len(BODY)}).encode()
    with contextlib.closing(Watched(small_disk / "data", ["disk_free_limit=1MB"])) as node:
        node.start()

        def wait_until_stored(_):
            until(lambda: not any(one["backlog"] for one in node.api().get("collections/%2F")), "the documents")

        conn = node.amqp(confirms=True)
        for name in "abcdefghij":
            put_rule(node, name, topic=name)
            for _ in range(24):
                settled_publish(conn, 1, "amq.topic", name, body, PERSISTENT)
        wait_until_stored(None)
        node.stop()
        # This leaves 20 MiB above the next limit, which is in the stage in which backlogs are blocked.
        (small_disk / "other").write_bytes(bytes(shutil.disk_usage(small_disk).free - 55 * MIB))
    with contextlib.closing(Watched(small_disk / "data", ["disk_free_limit=35 MiB"])) as node:
        node.start()
        reason, count = flood(node.amqp(confirms=True), "amq.topic", "a", body, wait_until_stored)
        assert "collection 'a'" in reason and count <= 4


def test_a_collection_that_has_reached_its_retention_is_not_blamed_for_its_earlier_growth(node):
    put_rule(node, "ring", topic="ring", max_documents=160)
    ring, culprit = node.amqp(confirms=True), node.amqp("abandoned", confirms=True)
    leave_headroom(node, 256, 100)
    api = node.api()
    body = json.dumps({"text": "x" * len(BODY)}).encode()

    def feed_ring(_):
        assert settled_publish(ring, 1, "amq.topic", "ring", body, PERSISTENT).name == "basic.ack"
        until(lambda: not any(one["backlog"] for one in api.get("collections/%2F")), "the documents")

    for _ in range(162):
        feed_ring(None)
    api.put("watermarks", {"disk_free_limit": api.get("watermarks")["disk_free"] - 8 * MIB})
    assert "'abandoned'" in flood(culprit, "", "abandoned")[0]
    for _ in range(10):
        feed_ring(None)
    assert not [event for event in ring.inbox if event.name == "connection.blocked" and "'ring'" in event.reason]


def test_a_collection_at_its_retention_is_not_blamed_for_another(node):
    put_rule(node, "ring", topic="ring", max_documents=2)
    put_rule(node, "readings", topic="t")
    publisher, other = node.amqp(confirms=True), node.amqp(confirms=True)
    leave_headroom(node, 64, 24)
    body = json.dumps({"text": "x" * len(BODY)}).encode()

    def feed_ring(_):
        settled_publish(other, 1, "amq.topic", "ring", body, PERSISTENT)
        until(lambda: not any(one["backlog"] for one in node.api().get("collections/%2F")), "the documents")

    assert "collection 'readings'" in flood(publisher, "amq.topic", "t", body, feed_ring)[0]
    for _ in range(40):
        feed_ring(None)
    assert not [event for event in other.inbox if event.name == "connection.blocked" and "'ring'" in event.reason]
    put_rule(node, "readings", topic="t", max_documents=1)
    publisher.expect(0, "connection.unblocked")


@pytest.mark.parametrize("retention", [{}, {"max_documents": 100_000}])
def test_a_backlog_that_would_fill_the_disk_as_documents_stays_in_the_journal(node, retention):
    def counts():
        return {one["name"]: one["count"] for one in node.api().get("collections/%2F")}

    put_rule(node, "large", topic="large", **retention)
    put_rule(node, "small", topic="small")
    until(lambda: counts() == {"large": 0, "small": 0}, "the collections")
    leave_headroom(node, 2048, 1900)
    publisher = node.amqp("abandoned", confirms=True)
    publisher.call(1, "queue.bind", queue="abandoned", exchange="amq.topic", routing_key="large")
    body = json.dumps({"text": "x" * len(BODY)}).encode()
    [file] = node.data.rglob("*.sqlite")
    with contextlib.closing(sqlite3.connect(file, timeout=60)) as lock:
        lock.execute("BEGIN IMMEDIATE")
        for _ in range(400):
            settled_publish(publisher, 1, "amq.topic", "large", body, PERSISTENT)
        # This backlog fits, although its first messages suggest otherwise.
        for text in [body] * 40 + [b"{}"] * 400:
            settled_publish(publisher, 1, "amq.topic", "small", text, PERSISTENT)
        leave_headroom(node, 2048, 30)

    until(lambda: "does not fit on the disk" in str(findings(node, "collection_backlog")), "the finding")
    until(lambda: counts()["small"] == 440, "the other collection's documents")
    assert node.watermarks()["alarms"] == []
    assert counts()["large"] <= 24, "only a batch that began before the limit was raised"
    leave_headroom(node, 2048, 1000)
    until(lambda: counts()["large"] == 400, "the waiting documents")


def test_the_quota_survives_a_restart_and_a_wrong_one_gets_an_example(node):
    for route, value in [
        ("vhost-limits/%2F/max-bytes", "1GB"),
        ("vhost-limits/%2F/max-bytes", -2),
        ("parameters/vhost-limits/%2F/x", {"max-bytes": 0.5}),
    ]:
        answer = node.api().request("PUT", route, {"value": value})
        assert answer.status == 400 and "1073741824 for 1 GiB" in answer.json["reason"]
    node.api().put("vhost-limits/%2F/max-bytes", {"value": MIB})
    reason, count = flood(node.amqp("q", confirms=True), "", "q")
    assert "max-bytes" in reason and count == 8
    node.kill9()
    node.start()
    publisher = node.amqp(confirms=True)
    assert flood(publisher, "", "q") == (reason, 0)
    assert node.metrics()["menzil_vhosts_blocked"] == 1
    assert node.api().get("definitions")["vhosts"][0]["limits"] == {"max-bytes": MIB}
    node.api().delete("vhost-limits/%2F/max-bytes")
    publisher.expect(1, "basic.ack")


def test_the_disk_of_a_follower_blocks_a_queue_on_the_leader(tmp_path):
    with SmallDisks(tmp_path, [200] * 2) as cluster:
        leader, [follower] = cluster.leader(), cluster.followers()
        declare(leader)
        leave_headroom(follower, 64, 20)
        publisher = Publisher(leader)
        assert "queue 'q'" in flood(publisher.conn, "", "q")[0]
        assert follower.api().get("watermarks")["alarms"] == []
        follower.ctl("set_disk_free_limit", "2MB")
        publisher.conn.expect(1, "basic.ack")


def test_the_next_leader_keeps_the_block_of_a_collection_only_while_it_holds(tmp_path):
    body = json.dumps({"text": "x" * len(BODY)}).encode()
    with SmallDisks(tmp_path, [200] * 2) as cluster:
        first, [second] = cluster.leader(), cluster.followers()
        put_rule(first, "readings", topic="t")
        leave_headroom(second, 64, 30)

        counts = itertools.count(1)

        def wait_until_stored(_=None):
            count = next(counts)
            until(lambda: [one["count"] for one in first.api().get("collections/%2F")] == [count], "the document")

        def move_to(node):
            cluster.leader().ctl("move_leader", node.name)
            until(lambda: cluster.leader() is node, "the new leader")
            return Publisher(node).conn

        # A block makes SQLite empty its write-ahead log, which can free enough space to end that block.
        conn = Publisher(first).conn
        while True:
            flood(conn, "amq.topic", "t", body, wait_until_stored)
            events = conn.drain(3)
            if not events:
                break
            if "basic.ack" not in [event.name for event in events]:
                conn.expect(1, "basic.ack")
            wait_until_stored()
        until(lambda: has_stored(second, b"blocked-backlogs"), "the stored block")
        conn = move_to(second)
        assert flood(conn, "amq.topic", "t", body) == ("low on disk: collection 'readings' is using up the space", 0)
        put_rule(second, "readings", topic="t", max_documents=2)
        conn.expect(0, "connection.unblocked")
        assert settled_publish(move_to(first), 1, "amq.topic", "t", body, PERSISTENT).name == "basic.ack"


def test_a_block_outlasts_the_restart_of_the_fullest_follower(tmp_path):
    with SmallDisks(tmp_path, [200] * 3) as cluster:
        leader, follower = cluster.leader(), cluster.followers()[0]
        declare(leader)
        leave_headroom(follower, 64, 20)
        publisher = Publisher(leader)
        assert "queue 'q'" in flood(publisher.conn, "", "q")[0]
        follower.stop()
        assert publisher.conn.drain(8) == [], "the block has ended with the follower's last report"
        [finding] = until(lambda: findings(leader, "publishers_blocked"), "the finding")
        assert follower.name in finding["text"]
        # The follower's limit was not stored, so it now has space.
        follower.start()
        publisher.conn.expect(1, "basic.ack")


def test_nodes_that_restart_remember_the_short_disk_of_one_that_is_down(tmp_path):
    with SmallDisks(tmp_path, [200] * 3) as cluster:
        leader, [fullest, other] = cluster.leader(), cluster.followers()
        declare(leader)
        leave_headroom(fullest, 64, 20)
        assert "queue 'q'" in flood(Publisher(leader).conn, "", "q")[0]
        until(lambda: all(knows_disk_below(node, 20 * MIB) for node in (leader, other)), "the stored report")
        for node in fullest, other, leader:
            node.stop()
        leader.start()
        other.start()
        reason, count = flood(Publisher(cluster.leader()).conn, "", "q")
        assert "queue 'q'" in reason and count * len(BODY) < 8 * MIB


@pytest.mark.parametrize("restarts", [False, True])
def test_a_small_follower_that_is_down_keeps_the_space_to_catch_up(tmp_path, restarts):
    with SmallDisks(tmp_path, [400] * 3, ["segment_bytes=4 MiB", "disk_free_limit=32 MiB"]) as cluster:
        leader, [small, other] = cluster.leader(), cluster.followers()
        declare(leader)
        subprocess.run(["mount", "-o", "remount,size=160m", small.data.parent], check=True)
        until(lambda: all(knows_disk_below(node, 128 * MIB) for node in (leader, other)), "the stored report")
        small.stop()
        for node in (other, leader) if restarts else ():
            node.stop()
            node.start()
        leader = cluster.leader()
        until(lambda: not all(one["running"] for one in leader.status()["nodes"]), "the member to be missed")
        reason, count = flood(Publisher(leader).conn, "", "q")
        assert "queue 'q'" in reason and 32 * MIB < count * len(BODY) < 120 * MIB
        small.start()
        cluster.wait_until_replicated()
        leader.ctl("move_leader", small.name)
        until(lambda: cluster.leader() is small, "the new leader")
        assert ready_count(Publisher(small).conn, 1, "q") >= count
        assert small.api().get("watermarks")["alarms"] == []


def test_a_purge_makes_room_for_a_follower_that_is_down(tmp_path):
    with SmallDisks(tmp_path, [400, 400, 160], ["segment_bytes=4 MiB", "disk_free_limit=32 MiB"]) as cluster:
        leader, _, small = cluster
        conn = Publisher(leader).conn
        for queue in "q", "next":
            conn.call(1, "queue.declare", queue=queue, durable=True)
        small.stop()
        assert "queue 'q'" in flood(conn, "", "q")[0]
        leader.api().delete("queues/%2F/q/contents")
        conn.expect(0, "connection.unblocked")
        until(lambda: not findings(leader, "publishers_blocked"), "the end of the block")
        reason, count = flood(Publisher(leader).conn, "", "next")
        assert "queue 'next'" in reason and count * len(BODY) > 32 * MIB


def test_a_worker_with_a_fan_out_uses_its_reserve_for_each_copy(node):
    conn = node.amqp("jobs", *(f"copy{number}" for number in range(40)), confirms=True)
    for number in range(40):
        conn.call(1, "queue.bind", queue=f"copy{number}", exchange="amq.fanout")
    for _ in range(100):
        settled_publish(conn, 1, "", "jobs", bytes(40_000))
    node.api().put("vhost-limits/%2F/max-bytes", {"value": 4_000_000})
    conn.call(1, "basic.get", queue="jobs")
    # This reaches the highest excess, after which the reserve has room for 2 MiB.
    settled_publish(conn, 1, "amq.fanout", "", bytes(1_300_000))
    until(lambda: node.api().get("vhosts/%2F")["quota_used_bytes"] > 52 * MIB, "the excess")
    conn.publish(1, "amq.fanout", "", bytes(100_000))
    assert "max-bytes" in conn.expect(0, "connection.blocked").reason


@pytest.mark.parametrize("route, body", [("q/import", line(BODY.decode())), ("source/copy", {"to": "q", "count": 1})],
                         ids=["import", "copy"])
def test_an_import_or_a_copy_is_stopped_before_the_alarm(node, route, body):
    settled_publish(node.amqp("q", "source", confirms=True), 1, "", "source", BODY, PERSISTENT)
    leave_headroom(node, 64, 16)
    answers = (node.api().request("POST", f"queues/%2F/{route}", body).body for _ in range(1000))
    assert b"queue 'q' is using up the space" in next(answer for answer in answers if b"low on disk" in answer)


def test_a_move_of_shared_messages_is_stopped_before_the_alarm(node):
    publisher = node.amqp("a", "b", "parked", confirms=True)
    for queue in "ab":
        publisher.call(1, "queue.bind", queue=queue, exchange="amq.fanout")
    leave_headroom(node, 256, 200)
    for _ in range(300):
        settled_publish(publisher, 1, "amq.fanout", "", BODY, PERSISTENT)
    leave_headroom(node, 256, 24)
    flood(publisher, "amq.fanout", "")
    answers = (node.api().request("POST", "queues/%2F/a/move", {"to": "parked", "count": 4}).body for _ in range(75))
    assert b"would raise the alarm" in next(answer for answer in answers if b"low on disk" in answer)
    assert node.api().get("watermarks")["alarms"] == []


def test_a_shovel_returns_dead_letters_to_the_queue_that_is_blocked_for_them(node):
    publisher = node.amqp("dead", confirms=True)
    arguments = {"x-message-ttl": 0, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    publisher.call(1, "queue.declare", queue="work", durable=True, arguments=arguments)
    leave_headroom(node, 64, 16)
    assert "queue 'dead'" in flood(publisher, "", "work")[0]
    worker = node.amqp()
    worker.call(1, "basic.consume", queue="work", no_ack=True)
    shovel = {"src-uri": "amqp:///%2F", "src-queue": "dead", "dest-uri": "amqp:///%2F", "dest-queue": "work"}
    node.api().put("parameters/shovel/%2F/back", {"value": shovel})
    worker.expect(1, "basic.deliver")


def local_shovel(node, source, exchange, **keys):
    shovel = {"src-uri": "amqp:///%2F", "src-queue": source, "dest-uri": "amqp:///%2F", "dest-exchange": exchange}
    node.api().put(f"parameters/shovel/%2F/{source}", {"value": shovel | keys})


def link_errors(node):
    return " ".join(one["error"] or "" for one in node.api().get("links"))


def test_a_shovel_returns_dead_letters_to_a_queue_that_is_blocked_for_its_own_size(node):
    conn = node.amqp("dead", confirms=True)
    arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    conn.call(1, "queue.declare", queue="work", durable=True, arguments=arguments)
    conn.call(1, "queue.bind", queue="work", exchange="amq.fanout")
    leave_headroom(node, 256, 100)
    reason, count = flood(conn, "", "work")
    assert "queue 'work'" in reason
    assert "queue 'dead'" in flood(node.amqp(confirms=True), "", "dead")[0]
    worker = node.amqp()
    worker.call(1, "basic.consume", queue="work")
    tags = [worker.expect(1, "basic.deliver").delivery_tag for _ in range(count)]
    worker.send(1, "basic.nack", delivery_tag=tags[-1], multiple=True, requeue=False)
    until(lambda: "dead letters for it wait" in str(findings(node, "publishers_blocked")), "waiting dead letters")
    local_shovel(node, "dead", "amq.fanout")
    until(lambda: any(link["forwarded"] for link in node.api().get("links")), "the first message")


def test_a_shovel_that_feeds_its_own_stream_waits_and_raises_no_alarm(node):
    conn = node.amqp(confirms=True)
    conn.call(1, "queue.declare", queue="audit", durable=True, arguments={"x-queue-type": "stream"})
    conn.call(1, "queue.bind", queue="audit", exchange="amq.fanout")
    leave_headroom(node, 256, 100)
    flood(conn, "amq.fanout", "")
    local_shovel(node, "audit", "amq.fanout", **{"src-consumer-args": {"x-stream-offset": "first"}})
    assert "stream 'audit'" in until(lambda: link_errors(node), "the block")
    assert node.api().get("links")[0]["forwarded"] == 0
    assert settled_publish(node.amqp("q", confirms=True), 1, "", "q", b"other", PERSISTENT).name == "basic.ack"


def test_an_http_shovel_keeps_a_refused_message_while_its_dead_letter_queue_is_blocked(node):
    conn = node.amqp("dead", confirms=True)
    arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    conn.call(1, "queue.declare", queue="hook", durable=True, arguments=arguments)
    leave_headroom(node, 64, 16)
    with contextlib.closing(Receiver()) as receiver:
        receiver.answer = lambda _: 400
        shovel = {"src-uri": "amqp://", "src-queue": "hook", "dest-uri": receiver.url, "reconnect-delay": 0.1}
        node.api().put("parameters/shovel/%2F/s", {"value": shovel})

        def is_kept():
            return "dead-letter queue is blocked" in (node.api().get("links")[0]["last_error"] or "")

        while not is_kept():
            assert node.watermarks()["alarms"] == []
            assert settled_publish(conn, 1, "", "hook", BODY, PERSISTENT).name == "basic.ack"
            until(lambda: is_kept() or node.api().get("queues/%2F/hook")["messages"] == 0, "the dead letter")
        node.api().delete("queues/%2F/dead/contents")
        until(lambda: ready_count(conn, 1, "dead") == 1, "the kept message")


def test_a_shovel_into_many_queues_waits_at_the_highest_excess_of_the_quota(node):
    conn = node.amqp("source", confirms=True)
    for number in range(100):
        conn.call(1, "queue.declare", queue=f"q{number}", durable=True)
        conn.call(1, "queue.bind", queue=f"q{number}", exchange="amq.fanout")
    for _ in range(30):
        settled_publish(conn, 1, "", "source", bytes(100_000), PERSISTENT)
    for name in "short", "other", "work":
        conn.call(1, "queue.declare", queue=name, durable=True)
    for name in "short", "other":
        conn.call(1, "queue.bind", queue=name, exchange="amq.direct", routing_key="work")
    settled_publish(conn, 1, "", "work", b"task", PERSISTENT)
    conn.call(1, "queue.declare", queue="log", durable=True, arguments={"x-queue-type": "stream"})
    conn.call(1, "queue.bind", queue="other", exchange="amq.direct", routing_key="log")
    settled_publish(conn, 1, "", "log", b"event", PERSISTENT)
    node.api().put("vhost-limits/%2F/max-bytes", {"value": MIB})
    until(lambda: findings(node, "publishers_blocked"), "the block")
    local_shovel(node, "source", "amq.fanout")
    assert "max-bytes" in until(lambda: link_errors(node), "the link to wait")
    assert 0 < ready_count(conn, 1, "q0") < 30
    local_shovel(node, "work", "amq.direct")
    until(lambda: ready_count(conn, 1, "short") == 1, "the copies in short queues")
    local_shovel(node, "log", "amq.direct", **{"src-consumer-args": {"x-stream-offset": "first"}})
    until(lambda: link_errors(node).count("max-bytes") == 2, "the link from the stream to wait")


def test_the_quota_ignores_messages_that_offline_sessions_drop(node):
    for number in range(10):
        device = node.mqtt(f"device-{number}", clean=False)
        device.subscribe(("t", 0))
        device.disconnect()
    until(lambda: node.api().get("connections") == [], "the sessions to be offline")
    node.api().put("vhost-limits/%2F/max-bytes", {"value": MIB})
    client, conn = node.mqtt("c"), node.amqp("q", confirms=True)
    for _ in range(5):
        client.publish("t", BODY, 1)
        conn.publish(1, "amq.topic", "t", BODY)
        while (event := conn.read()).name != "basic.ack":
            assert event.name != "connection.blocked" or "max-bytes" not in event.reason


def test_the_quota_counts_mqtt_properties_and_throttles_retained_messages(node):
    node.watermarks(disk_free_limit=0)
    conn, client = node.amqp("q", confirms=True), node.mqtt("c", level=5)
    conn.call(1, "queue.bind", queue="q", exchange="amq.topic", routing_key="t")
    client.subscribe(("commands", 1))
    node.api().put("vhost-limits/%2F/max-bytes", {"value": 1000})
    correlation_data = b"\x09" + rawmqtt.text("x" * 2000)
    client.publish("t", b"", 1, properties=correlation_data)
    client.ping()
    assert flood(conn, "", "q", b"x")[1] == 0

    def publish():
        client.publish("status", b"x" * MIB, 1, True)
        return node.metrics()["menzil_connections_slowed"]

    until(publish, "the throttling")


def test_a_new_quota_counts_more_queues_than_one_scan_step(node):
    conn = node.amqp("target", confirms=True)
    for number in range(1100):
        conn.send(1, "queue.declare", queue=str(number), exclusive=True, nowait=True)
    settled_publish(conn, 1, "", "1099", BODY)
    for limit in range(1, 6):
        publisher = node.amqp(confirms=True)
        node.api().put("vhost-limits/%2F/max-bytes", {"value": limit})
        assert flood(publisher, "", "target", b"")[1] == 0


def test_the_watermark_does_not_count_the_file_of_the_program(node):
    used = node.watermarks(memory_high_watermark=0.6)["memory_used"]
    assert used + 4 * MIB < node.metrics()["rabbitmq_process_resident_memory_bytes"]


def test_a_slow_backup_fails_before_it_raises_the_alarm(node, tmp_path):
    conn = node.amqp("busy", confirms=True)
    leave_headroom(node, 2048, 640)
    with following(node, tmp_path / "backup") as backup:
        backup.send_signal(signal.SIGSTOP)
        for _ in range(190):
            settled_publish(conn, 1, "", "busy", b"x" * 4 * MIB, PERSISTENT)
            conn.call(1, "queue.purge", queue="busy")
            assert node.watermarks()["alarms"] == []
        backup.send_signal(signal.SIGCONT)
        assert backup.wait(60) == 1


def test_the_doctor_lists_delayed_messages_and_their_headers_among_the_largest(node):
    conn = node.amqp(confirms=True)
    leave_headroom(node, 2048, 1900)
    conn.call(1, "exchange.declare", exchange="later", type="x-delayed-message", durable=True,
              arguments={"x-delayed-type": "fanout"})
    for _ in range(200):
        settled_publish(conn, 1, "later", "", b"x", PERSISTENT | {"headers": {"x-delay": 3_600_000, "h": "x" * 65536}})
    leave_headroom(node, 64, 16)
    until(lambda: "exchange 'later' in '/' (12 MiB)" in json.dumps(findings(node, "low_limit")), "the finding")
