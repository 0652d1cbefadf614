"""Pauses, `delivery-rate` and `max-unacked`. tests/soak measures the rate."""

import contextlib
import subprocess

import pytest

import rawamqp1
import rawmqtt
from cluster import Cluster, Node
from conftest import declare, get_all, put, ready_count
from management import path
from support.polling import until
from support.stops import PERSISTENT, amqp, binary  # noqa: F401


@pytest.fixture
def broker():
    with contextlib.closing(Node(binary())) as node:
        node.start()
        yield node


def limit(broker, definition, **fields):
    return broker.api().request("PUT", "policies/%2F/limit", {"pattern": "", "definition": definition} | fields)


def mqtt(broker, name, **options):
    return rawmqtt.Client.connect(*broker.address("mqtt"), name, user="guest", password="guest", **options)


def member_of_group(broker, name, **options):
    client = mqtt(broker, name, **options)
    client.subscribe(("$share/g/t", 1))
    return client


def test_a_pause_survives_a_crash_and_stops_clients_but_not_operators(broker, amqp):  # noqa: F811
    conn = amqp(broker)
    declare(conn, 1, "q", arguments={"x-message-ttl": 3_600_000, "x-max-length": 9})
    declare(conn, 1, "other")
    put(conn, "q", b"1", b"2", props=PERSISTENT)
    said = subprocess.run([broker.binary, "ctl", "--data-dir", broker.data, "pause_queue", "q"],
                          capture_output=True, text=True, check=True).stderr
    assert "TTL" in said and "drop-head" in said
    broker.kill()
    broker.start()

    conn = amqp(broker)
    assert get_all(conn, 1, "q") == []
    with contextlib.closing(rawamqp1.Conn.open((broker.host, broker.port))) as other:
        assert other.session().receiver("/queues/q", 0).drain() == []
    got = broker.api().request("POST", "queues/%2F/q/get", {"count": 1, "ackmode": "ack_requeue_false"})
    assert got.status == 409 and "pause" in got.json["reason"]
    broker.api("POST", "queues/%2F/q/move", {"to": "other", "count": 1})
    assert get_all(conn, 1, "other") == [b"1"]

    conn.call(1, "basic.consume", queue="q")
    queue = broker.api("GET", "queues/%2F/q")
    assert (queue["state"], queue["limited_by"], queue["messages_ready"]) == ("paused", "pause", 1)
    broker.ctl("resume_queue", "q")
    assert conn.expect(1, "basic.deliver").body == b"2"
    assert {"queue.paused", "queue.resumed"} <= {one["action"] for one in broker.api("GET", "audit")}


def test_a_pause_stops_a_publisher_whose_route_is_cached_from_reaching_the_consumer(broker, amqp):  # noqa: F811
    conn = amqp(broker)
    declare(conn, 1, "q")
    conn.call(1, "basic.consume", queue="q", no_ack=True)
    for _ in range(3):
        conn.publish(1, "", "q", b"before")
        conn.expect(1, "basic.deliver")
    assert broker.api().request("PUT", "queues/%2F/q/pause").status == 204
    conn.publish(1, "", "q", b"after")
    assert ready_count(conn, 1, "q") == 1


def test_a_shared_subscription_obeys_the_controls(broker):
    limit(broker, {"max-unacked": 1})
    member, sender = member_of_group(broker, "member"), mqtt(broker, "sender")
    [name] = [queue["name"] for queue in broker.api("GET", "queues")]

    def state():
        queue = broker.api("GET", path("queues", "/", name))
        return queue.get("limited_by"), queue["messages_ready"]

    broker.api("PUT", path("queues", "/", name, "pause"))
    for number in range(5):
        sender.publish("t", b"%d" % number, 1)
    assert state() == ("pause", 5)
    broker.api("PUT", path("queues", "/", name, "resume"))
    assert state() == ("max-unacked", 4)
    assert member.message(finish=True).payload == b"0"
    until(lambda: state() == ("max-unacked", 3))
    limit(broker, {"delivery-rate": "1/h"})
    until(lambda: state()[1] == 2)
    limit(broker, {"delivery-rate": "100/s"})
    assert member.payloads(4) == [b"1", b"2", b"3", b"4"]


def test_max_unacked_counts_stored_messages_of_qos_2_for_a_clean_member(broker):
    limit(broker, {"max-unacked": 2})
    first, sender = mqtt(broker, "first"), mqtt(broker, "sender")
    first.subscribe(("$share/g/t", 2))
    queue = path("queues", "/", "mqtt.share/g/t")
    broker.api("PUT", f"{queue}/pause")
    for number in range(9):
        sender.publish("t", b"%d" % number, 2)
    broker.api("PUT", f"{queue}/resume")
    assert first.message().payload == b"0"
    held = first.message()
    assert broker.api("GET", queue)["messages_ready"] == 7

    first.send_ack(rawmqtt.PUBREC, held.packet_id)
    first.send_ack(rawmqtt.PUBCOMP, first.ack(rawmqtt.PUBREL).packet_id)
    assert first.message().payload == b"2"
    second = mqtt(broker, "second")
    second.subscribe(("$share/g/t", 2))
    assert broker.api("GET", queue)["messages_ready"] == 6
    first.abort()
    assert [second.message().payload for _ in range(2)] == [b"3", b"4"]
    assert broker.api("GET", queue)["messages_ready"] == 4


def test_a_paused_shared_subscription_outlives_its_last_member(broker):
    member, sender = member_of_group(broker, "member"), mqtt(broker, "sender")
    queue = path("queues", "/", "mqtt.share/g/t")
    broker.api("PUT", f"{queue}/pause")
    sender.publish("t", b"kept", 1)
    member.disconnect()
    # The CONNACK of a clean session shows that the previous session has ended.
    member = mqtt(broker, "member")
    assert broker.api("GET", queue)["state"] == "paused"
    broker.api("PUT", f"{queue}/resume")
    member.subscribe(("$share/other/t", 1))
    assert member_of_group(broker, "member").payloads(1) == [b"kept"]


def test_a_paused_shared_subscription_of_clean_sessions_survives_a_crash(broker):
    member = member_of_group(broker, "member")
    queue = path("queues", "/", "mqtt.share/g/t")
    broker.api("PUT", f"{queue}/pause")
    mqtt(broker, "sender").publish("t", b"kept", 1)
    broker.kill9()
    broker.start()
    member = member_of_group(broker, "member")
    broker.api("PUT", f"{queue}/resume")
    assert member.payloads(1) == [b"kept"]


def test_an_offline_member_does_not_use_up_max_unacked(broker):
    limit(broker, {"max-unacked": 1})
    absent = member_of_group(broker, "absent", clean=False)
    mqtt(broker, "sender").publish_all([("t", b"%d" % number) for number in range(3)])
    assert absent.message().payload == b"0"
    other = member_of_group(broker, "other")
    absent.abort()
    assert other.message().payload == b"1"
    assert [queue["messages_ready"] for queue in broker.api("GET", "queues")] == [1]
    assert mqtt(broker, "absent", clean=False).message().payload == b"0"


def test_a_control_does_not_change_the_policy_of_a_stream(broker, amqp):  # noqa: F811
    declare(amqp(broker), 1, "stream", arguments={"x-queue-type": "stream"})
    limit(broker, {"max-length-bytes": 1 << 30, "max-unacked": 1})
    broker.api("PUT", "policies/%2F/rate", {"pattern": "", "priority": 1, "definition": {"delivery-rate": "1/s"}})
    stream = broker.api("GET", "queues/%2F/stream")
    assert (stream.get("policy"), stream.get("max_unacked")) == ("limit", None)


def test_a_shovel_that_deletes_itself_waits_for_a_paused_source(broker, amqp):  # noqa: F811
    conn = amqp(broker)
    declare(conn, 1, "q", arguments={"x-delivery-rate": "20/s", "x-max-unacked": 1})
    put(conn, "q", b"1", b"2", b"3")
    broker.api("PUT", "queues/%2F/q/pause")
    broker.api("PUT", "parameters/shovel/%2F/s", {"value": {
        "src-uri": "amqp://", "src-queue": "q", "src-delete-after": "queue-length",
        "dest-uri": "amqp://", "dest-queue": "other"}})
    until(lambda: broker.api("GET", "consumers"), "the shovel's consumer")
    assert ready_count(conn, 1, "q") == 3
    broker.api("PUT", "queues/%2F/q/resume")
    until(lambda: not broker.api("GET", "parameters/shovel"), "the end of the shovel")
    assert get_all(conn, 1, "other") == [b"1", b"2", b"3"]


def test_invalid_values_and_unsupported_queues_are_refused(broker, amqp):  # noqa: F811
    conn, api = amqp(broker), broker.api()
    stream = {"x-queue-type": "stream"}
    declare(conn, 1, "stream", arguments=stream)
    declare(conn, 1, "own", durable=False, exclusive=True)
    limited = {"durable": True, "arguments": stream | {"x-max-unacked": 1}}
    for response, text in [(limit(broker, {"delivery-rate": 50}), "50/s"),
                           (limit(broker, {"max-unacked": 0}), "such as 10"),
                           (limit(broker, {"max-unacked": 1}, **{"apply-to": "streams"}), "max-unacked"),
                           (api.request("PUT", "queues/%2F/new", limited), "x-max-unacked"),
                           (api.request("PUT", "queues/%2F/stream/pause"), "stream"),
                           (api.request("PUT", "queues/%2F/own/pause"), "exclusive")]:
        assert response.status == 400 and text in response.json["reason"], response.json
    assert api.request("PUT", "queues/%2F/missing/pause").status == 404


def test_a_pause_through_a_follower_survives_the_leader(amqp):  # noqa: F811
    with Cluster(3, [], binary()) as cluster:
        leader = cluster.leader()
        entry = next(node for node in cluster if node is not leader)
        conn = amqp(entry)
        declare(conn, 1, "q")
        put(conn, "q", b"kept", props=PERSISTENT)
        entry.api("PUT", "queues/%2F/q/pause")
        leader.kill()
        cluster.leader()
        conn = amqp(entry)
        assert get_all(conn, 1, "q") == []
        entry.api("PUT", "queues/%2F/q/resume")
        assert get_all(conn, 1, "q") == [b"kept"]
