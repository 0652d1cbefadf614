"""A limit that discards acknowledged messages logs a warning that names the session or queue and the setting."""

import json

import pytest

import rawmqtt
from conftest import dead_letters_to, declare, put
from mqtt_fixtures import durable
from mqtt_node import node as stopped_node  # noqa: F401
from support.alert_receiver import listed
from support.killed_node import node  # noqa: F401


def warnings(menzil):
    lines = [json.loads(line) for line in menzil.logged().split("\n")[:-1] if "messages discarded" in line]
    assert all(line["virtual_host"] == "/" and line["level"].lower().startswith("warn") for line in lines)
    return lines


def await_warning(menzil, until, **fields):
    until(lambda: any(fields.items() <= line.items() for line in warnings(menzil)), f"a warning with {fields}")


def store(menzil, topic_filter="t", client_id="sensor", **options):
    client = menzil.mqtt(client_id, **durable(5) | options)
    client.subscribe((topic_filter, 1))
    client.disconnect()


@pytest.mark.parametrize("policy", ["drop-oldest", "drop-newest"])
@pytest.mark.parametrize("setting, value", [("mqtt_session_messages_max", 10), ("mqtt_session_bytes_max", 10_500)])
def test_session_and_group_limits_are_logged_in_few_lines_with_exact_counts(node, until, setting, value, policy):
    menzil = node(log_format="json", mqtt_session_limit=policy, **{setting: value})
    store(menzil)
    store(menzil, "$share/g/t", "member")
    publisher = menzil.mqtt()
    for _ in range(10):
        publisher.publish_all([("t", bytes(1000))] * 20)
    sources = [{"client_id": "sensor"}, {"queue": "mqtt.share/g/t"}]
    for source in sources:
        await_warning(menzil, until, setting=setting, **source)
    menzil.stop()
    logged = warnings(menzil)
    for source in sources:
        counts = [line["count"] for line in logged if source.items() <= line.items()]
        assert sum(counts) == 190 and len(counts) < 10
    menzil.start()
    menzil.stop()
    assert warnings(menzil) == logged


def test_a_capped_session_expiry(node, until):
    menzil = node(log_format="json", mqtt_session_expiry_max=1)
    client = menzil.mqtt("sensor", **durable(4))
    client.subscribe(("t", 1))
    menzil.mqtt().publish("t", b"", 1)
    client.abort()
    await_warning(menzil, until, client_id="sensor", count=1, setting="mqtt_session_expiry_max")


def test_a_message_too_large_for_its_client(node, until):
    menzil = node(log_format="json")
    store(menzil)
    menzil.mqtt().publish_all([("t", bytes(2000)), ("t", b"small")])
    client = menzil.mqtt("sensor", 5, clean=False, properties=rawmqtt.prop(0x27, 1000, "i"))
    assert client.payloads(1) == [b"small"]
    await_warning(menzil, until, client_id="sensor", count=1, setting="the client's Maximum Packet Size")


@pytest.mark.parametrize("setting", ["mqtt_retained_max", "mqtt_retained_bytes_max"])
def test_a_will_that_cannot_be_retained(node, until, setting):
    menzil = node(log_format="json", **{setting: 0})
    menzil.mqtt(will=("gone", "will", 1, True)).abort()
    await_warning(menzil, until, topic="gone", count=1, setting=setting)


def test_only_a_monitor_sees_the_topic_of_dropped_messages(node, until):
    menzil = node(mqtt_retained_max=0)
    api = menzil.api()
    api.put("users/ada", {"password": "secret", "tags": "management"})
    api.put("permissions/%2F/ada", {"configure": "", "write": "", "read": ""})
    menzil.mqtt(will=("patient/17", "will", 1, True)).abort()
    until(lambda: "vhost:/:mqtt_topic:patient/17:messages_discarded" in listed(api), "the alert")
    ada = menzil.api("ada", "secret")
    assert [one["kind"] for one in ada.get("doctor")["findings"]] == ["messages_discarded"]
    assert "patient" not in json.dumps([ada.get("doctor"), ada.get("alerts")])


def test_a_session_taken_by_another_user_and_the_group_that_ends_with_it(node, until):
    menzil = node(log_format="json")
    client = menzil.mqtt("sensor", **durable(4))
    client.subscribe(("t", 1), ("$share/g/t", 1))
    client.disconnect()
    menzil.mqtt().publish_all([("t", b"")] * 3)
    menzil.mqtt("sensor", user="guest", password="guest")
    await_warning(menzil, until, client_id="sensor", count=3)
    await_warning(menzil, until, queue="mqtt.share/g/t", count=3)


def test_a_topic_too_long_for_a_routing_key(node, until):
    menzil = node(log_format="json")
    conn = menzil.amqp()
    declare(conn, conn.channel(), "q")
    conn.call(1, "queue.bind", queue="q", exchange="amq.topic", routing_key="#")
    menzil.mqtt("sensor").publish("t" * 256, b"", 1)
    await_warning(menzil, until, client_id="sensor", count=1)


def test_the_default_delivery_limit_of_a_quorum_queue(node, until):
    menzil = node(log_format="json")
    conn = menzil.amqp()
    declare(conn, conn.channel(), "q", arguments={"x-queue-type": "quorum"})
    put(conn, "q", b"poison", props={"delivery_mode": 2})
    for _ in range(21):
        conn.send(1, "basic.reject", delivery_tag=conn.call(1, "basic.get", queue="q").delivery_tag, requeue=True)
    await_warning(menzil, until, queue="q", count=1, setting="x-delivery-limit")


@pytest.mark.parametrize("target, setting, text", [
    ("missing", "x-dead-letter-exchange", "no queue"),
    ("q", "x-dead-letter-exchange", "cycle"),
    ("full", "x-dead-letter-strategy", "is full"),
])
def test_a_dead_letter_that_is_dropped(node, until, target, setting, text):
    menzil = node(log_format="json")
    conn = menzil.amqp()
    declare(conn, conn.channel(), "full", arguments={"x-max-length": 0, "x-overflow": "reject-publish"})
    declare(conn, 1, "q", arguments=dead_letters_to(target, **{"x-message-ttl": 0}))
    put(conn, "q", b"letter")
    await_warning(menzil, until, queue="q", count=1, setting=setting)
    assert text in menzil.logged()


def test_delayed_messages_that_find_no_queue(node, until):
    menzil = node(log_format="json")
    conn = menzil.amqp()
    conn.call(conn.channel(), "exchange.declare", exchange="late", type="x-delayed-message",
              arguments={"x-delayed-type": "direct"})
    conn.publish(1, "late", "nowhere", b"", {"headers": {"x-delay": 1}})
    await_warning(menzil, until, exchange="late", count=1)


def test_limits_that_an_application_chose_are_not_logged(node):
    menzil = node(log_format="json")
    conn = menzil.amqp()
    declare(conn, conn.channel(), "q", arguments={"x-max-length": 1})
    put(conn, "q", b"dropped", b"kept")
    conn.close()
    menzil.stop()
    assert warnings(menzil) == []
