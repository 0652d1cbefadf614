"""O02 for MQTT: whatever clients do on a full disk, subscribers can drain it, after kill -9 too."""

import contextlib

import pytest
from conftest import put
from mqtt_node import Node, puback
from test_full_disk import BODY, PERSISTENT, SETTINGS, small_disk, take_all_space  # noqa: F401

import rawmqtt

QUOTA_EXCEEDED, SERVER_UNAVAILABLE = 0x97, 3
FOR_AN_HOUR = rawmqtt.prop(0x11, 3600, "i")
WILL, LARGE_WILL = ("gone", b"w" * 400, 1, True), ("gone", b"w" * 60_000, 1, True)


@pytest.fixture
def node(small_disk):
    """With a catalog that is written, so that two shards need checkpoints, and the session "reader"."""
    with contextlib.closing(Node(small_disk / "data", ["disk_free_limit=0", *SETTINGS])) as node:
        node.start()
        node.api().put("users/other", {"password": "pw", "tags": ""})
        reader = node.mqtt("reader", clean=False)
        reader.subscribe(("backlog/#", 1))
        reader.disconnect()
        yield node


def publish_alone(node, topic, payload, **options):
    """The first publish of a connection has its verdict even where publishers are not read."""
    client = node.mqtt(level=5)
    with client.sock:
        return puback(client, topic, payload, **options)


def checkpoints_pass(node, until, has_room=lambda: False):
    """Each virtual host and the catalog have had one, and somebody took what that gave back to the disk."""
    before = node.stats()
    node.api().put("global-parameters/now", {"value": before["uptime_ms"]})
    due = before["journal"]["checkpoints"] + len(before["virtual_hosts"]) + 1
    until(lambda: node.stats()["journal"]["checkpoints"] >= due or has_room(), "checkpoints on a full disk")
    take_all_space(node.data.parent)


def fill(node, until, under="backlog", **options):
    """Publishes 8 MiB; then somebody takes the rest of the disk, and publishing goes on until nothing fits, not even
    after a checkpoint. Returns how many were acknowledged."""
    count, before = 0, None

    def publish(body):
        nonlocal count
        if reason := publish_alone(node, f"{under}/{count}", b"%d:" % count + body, **options):
            assert reason == QUOTA_EXCEEDED and count >= 500
            return False
        count += 1
        if count == 500:
            take_all_space(node.data.parent)
        return True

    # At any time, a checkpoint may free the space for another segment. That ends the alarm and its frequent checkpoints.
    while True:
        while publish(BODY) or all(publish(b"") for _ in range(50)):
            pass
        if count == before:
            return count
        before = count
        checkpoints_pass(node, until, has_room=lambda: publish(BODY))


def drains(node, count, until):
    reader = node.mqtt("reader", clean=False, present=True, will=WILL)
    assert [int(payload.split(b":")[0]) for payload in reader.payloads(count)] == list(range(count))
    goes_on(node, until)


def goes_on(node, until):
    until(lambda: publish_alone(node, "backlog/more", BODY) == 0, "there is room again")
    until(lambda: not node.api().get("watermarks")["alarms"], "the alarm ends")
    assert "checkpoint failed" not in node.logged()


def test_new_sessions_and_wills_are_refused_by_connack(node, until):
    count = fill(node, until)
    name = "n" * 200
    assert node.knock(name, 4, clean=False).reason == SERVER_UNAVAILABLE
    assert node.knock(name, will=WILL).reason == QUOTA_EXCEEDED
    refusal = node.knock(name, properties=FOR_AN_HOUR)
    assert refusal.reason == QUOTA_EXCEEDED and b"the disk is full" in refusal.properties
    # A clean start that is refused ends nothing.
    assert node.knock("reader", will=LARGE_WILL).reason == QUOTA_EXCEEDED
    assert node.knock(name).reason == 0
    drains(node, count, until)
    node.mqtt(name, clean=False, present=False, will=LARGE_WILL)


def test_reconnects_write_the_reserve_several_times_over(node, until):
    node.mqtt("restless", clean=False).disconnect()
    count = fill(node, until)
    for _ in range(2):
        with node.journal_costs() as costs:
            for _ in range(2200):
                node.mqtt("restless", clean=False, present=True, will=WILL).abort()
        assert costs["bytes"] > 2 << 20
        node.crash()
    drains(node, count, until)


def test_what_nobody_waits_for_does_not_outrun_the_reserve(node, until):
    client, wanted = node.mqtt("restless", clean=False), "f" * 1000
    client.subscribe((wanted, 1))
    count = fill(node, until)
    again = rawmqtt.packet(0x82, b"\0\1" + rawmqtt.text(wanted) + b"\1")
    client.sock.sendall(again * 6000)
    assert all(client.expect(rawmqtt.SUBACK) == b"\0\1\1" for _ in range(6000))
    drains(node, count, until)


def test_wills_grow_no_larger_than_a_checkpoint_has_room_for(node, small_disk, until):
    node.mqtt().publish_all(("backlog/all", b"%d:" % number + BODY) for number in range(700))
    connected = [node.mqtt(f"early-{number}", will=LARGE_WILL) for number in range(5)]
    take_all_space(small_disk)
    for number in range(100):
        connected.append(rawmqtt.Client(*node.address()))
        connected[-1].send_connect(f"late-{number}", will=LARGE_WILL)
        reason = connected[-1].connack().reason
    assert reason == SERVER_UNAVAILABLE
    drains(node, 700, until)


def test_a_start_has_no_need_of_room_for_those_who_were_connected(node, until):
    connected = [node.mqtt(f"with-will-{number}", clean=False, will=LARGE_WILL) for number in range(22)]
    count = fill(node, until)
    node.crash()
    drains(node, count, until)
    for client in connected:
        client.abort()


def test_one_connection_clears_the_retained_messages_that_fill_the_disk(node, until):
    count = fill(node, until, "kept", retain=True)
    node.crash()
    client = node.mqtt()
    for number in range(count):
        client.publish(f"kept/{number}", b"", 1, True)
    goes_on(node, until)
    node.crash()
    client = node.mqtt()
    client.subscribe(("kept/#", 0))
    client.silence()


def test_an_operator_deletes_the_session_and_the_retained_messages_that_fill_the_disk(node, until):
    count = fill(node, until, retain=True)
    node.api().delete("mqtt/sessions/%2F/reader")
    assert node.api().delete("mqtt/retained/%2F", filter="backlog/#") == {"deleted": count}
    until(lambda: publish_alone(node, "more", BODY, retain=True) == 0, "there is room again")


def test_many_virtual_hosts_share_the_reserves_of_checkpoints(node, until):
    others = [f"other-{number}" for number in range(6)]
    for name in others:
        node.api().put(f"vhosts/{name}")
        with node.amqp(vhost=name) as conn:
            conn.call(conn.channel(), "queue.declare", queue="q", durable=True)
            put(conn, "q", b"x", props=PERSISTENT)
    count = fill(node, until)
    node.crash()
    for name in others:
        with node.amqp(vhost=name) as conn:
            assert conn.call(conn.channel(), "queue.purge", queue="q").message_count == 1
    checkpoints_pass(node, until)
    drains(node, count, until)
