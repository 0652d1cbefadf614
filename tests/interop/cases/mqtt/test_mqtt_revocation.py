"""Revoked permissions and topic rules, for offline sessions and shared subscriptions."""

import pytest

import rawmqtt
from management import path
from mqtt_fixtures import durable
from mqtt_node import node as stopped_node, puback, user_entry  # noqa: F401
from support.killed_node import node  # noqa: F401
from support.revocation import ONE_AT_A_TIME, publish, receive_first, restore, revoke, session
from test_catalog import ADA, ALL, add_ada
from test_mqtt_access import GUEST

GROUP = "$share/g/secret"
GROUP_QUEUE = path("queues", "/", "mqtt.share/g/secret")


def restart(menzil, how):
    if how:
        getattr(menzil, how)()
        menzil.start()


def store(menzil, *filters, qos=1):
    add_ada(menzil.api())
    client = menzil.mqtt("c", **ADA, **durable(5))
    client.subscribe(*[(one, qos) for one in filters])
    client.disconnect()


@pytest.mark.parametrize("end", [None, "kill9", "stop"])
@pytest.mark.parametrize("how", ["topic", "cleared", "reload", "stopped"])
def test_an_offline_session_collects_nothing_while_its_right_is_revoked(node, how, end):
    menzil = node()
    store(menzil, "secret")
    publish(menzil, "secret", b"before")
    revoke(menzil, how)
    restart(menzil, end)
    assert puback(menzil.mqtt(level=5, **GUEST), "secret", b"meanwhile") == 0x10
    message = {"routing_key": "secret", "payload": "", "payload_encoding": "string", "properties": {"delivery_mode": 2}}
    assert menzil.api().post("exchanges/%2F/amq.topic/publish", message) == {"routed": False}
    assert session(menzil)["queued"] == 1
    restore(menzil, how)
    publish(menzil, "secret", b"after")
    assert menzil.mqtt("c", **ADA, **durable(5)).payloads(2) == [b"before", b"after"]


@pytest.mark.parametrize("end", [None, "kill9", "stop"])
@pytest.mark.parametrize("qos", [1, 2])
def test_messages_queued_before_the_revocation_are_not_delivered(node, qos, end):
    menzil = node()
    store(menzil, "secret", "open", qos=qos)
    for number in b"1", b"2":
        publish(menzil, "secret", b"no", b"no", qos=qos)
        publish(menzil, "open", number, qos=qos)
    revoke(menzil, "topic")
    restart(menzil, end)
    assert [(one["filter"], one["suspended"]) for one in session(menzil)["subscription_details"]] == [
        ("open", False), ("secret", True)]
    client = menzil.mqtt("c", **ADA, **durable(5))
    assert client.payloads(2) == [b"1", b"2"]
    client.silence()
    assert session(menzil)["queued"] == 0


def test_unsubscribing_does_not_release_revoked_messages(node):
    menzil = node()
    store(menzil, "secret", "open")
    for topic in "open", "secret", "open":
        publish(menzil, topic, topic.encode())
    revoke(menzil, "topic")
    client = menzil.mqtt("c", 5, clean=False, properties=durable(5)["properties"] + ONE_AT_A_TIME, **ADA)
    assert client.message().payload == b"open"
    client.send(0xA2, b"\0\1\0" + rawmqtt.text("secret"))
    assert client.expect(rawmqtt.UNSUBACK)[-1] == 0
    menzil.crash()
    client = menzil.mqtt("c", **ADA, **durable(5))
    assert client.payloads(2) == [b"open", b"open"]
    restore(menzil, "topic")
    assert puback(menzil.mqtt(level=5), "secret") == 0x10
    assert session(menzil)["subscriptions"] == 1


def unsubscribe(client, topic_filter):
    client.send(0xA2, b"\0\1\0" + rawmqtt.text(topic_filter))
    return client.expect(rawmqtt.UNSUBACK)[-1]


def test_an_ended_subscription_does_not_make_a_session_discard_its_backlog(node):
    menzil = node()
    store(menzil, "secret", "open")
    publish(menzil, "secret", b"1", b"2")
    client, first = receive_first(menzil)
    assert unsubscribe(client, "open") == 0
    revoke(menzil, "topic")
    client.send_ack(rawmqtt.PUBACK, first.packet_id)
    client.silence()
    restore(menzil, "topic")
    assert client.payloads(1) == [b"2"]


@pytest.mark.parametrize("unsubscribes", [False, True])
@pytest.mark.parametrize("right, left", [("read", ""), ("write", ""), ("configure", ""), ("read", "^mqtt-")])
def test_a_lost_permission_stops_deliveries_and_keeps_the_backlog(node, right, left, unsubscribes):
    menzil = node()
    store(menzil, "secret", "open")
    publish(menzil, "secret", b"1", b"2", b"3")
    client, first = receive_first(menzil)
    if unsubscribes:
        assert unsubscribe(client, "secret") == 0
    menzil.api().put("permissions/%2F/ada", ALL | {right: left})
    client.send_ack(rawmqtt.PUBACK, first.packet_id)
    client.silence()
    if (right, left) != ("read", ""):
        client = menzil.mqtt("c", **ADA, **durable(5))
        client.silence()
    assert session(menzil)["queued"] == 2
    menzil.api().put("permissions/%2F/ada", ALL)
    assert client.payloads(2) == [b"2", b"3"]


@pytest.mark.parametrize("end", [None, "kill9", "stop"])
def test_a_topic_permission_covers_the_backlog_of_an_ended_subscription(node, end):
    menzil = node()
    store(menzil, "secret")
    publish(menzil, "secret", b"1", b"2")
    client, _ = receive_first(menzil)
    assert [unsubscribe(client, "secret") for _ in range(2)] == [0, 0x11]
    client.disconnect()
    restart(menzil, end)
    assert puback(menzil.mqtt(level=5), "secret") == 0x10
    assert (session(menzil)["subscriptions"], session(menzil)["subscription_details"]) == (0, [])
    revoke(menzil, "topic")
    client = menzil.mqtt("c", **ADA, **durable(5))
    client.silence()
    client.subscribe(("open", 1))
    publish(menzil, "open", b"open")
    assert client.payloads(1) == [b"open"]


def test_a_wide_filter_collects_only_what_the_rules_allow(node):
    menzil = node()
    store(menzil, "#")
    revoke(menzil, "reload")
    for topic in "secret", "open":
        publish(menzil, topic, topic.encode())
    restore(menzil, "reload")
    assert menzil.mqtt("c", **ADA, **durable(5)).payloads(1) == [b"open"]


def test_a_user_removed_from_the_settings_stops_collecting(node):
    menzil = node(user_entry("ada"))
    client = menzil.mqtt("c", **ADA, **durable(5))
    client.subscribe(("secret", 1))
    client.disconnect()
    menzil.reload("")
    assert puback(menzil.mqtt(level=5), "secret") == 0x10


@pytest.mark.parametrize("how", ["topic", "cleared", "deleted", "reload"])
@pytest.mark.parametrize("is_durable, end", [(False, None), (True, None), (True, "kill9"), (True, "stop")])
def test_the_backlog_outlives_the_last_permitted_member(node, until, how, is_durable, end):
    menzil = node()
    add_ada(menzil.api())
    expiry = durable(5)["properties"] if is_durable else b""
    member = menzil.mqtt("c", 5, properties=expiry + ONE_AT_A_TIME, **ADA)
    member.subscribe((GROUP, 1))
    sent = [b"%d" % number for number in range(20)]
    publish(menzil, "secret", *sent)
    assert member.message().payload == b"0"
    revoke(menzil, how)
    if how in ("topic", "reload"):
        member.silence()
        member.disconnect()
    else:
        assert member.closed() == 0x87
    until(lambda: not menzil.api().get("connections"))
    restart(menzil, end)
    heir = menzil.mqtt("heir", 5, **GUEST)
    assert puback(heir, "secret") == 0x10, "without a permitted member the group collects nothing"
    heir.subscribe((GROUP, 1))
    assert heir.payloads(20) == sent


def test_an_offline_member_that_is_revoked_hands_back_what_it_had_not_acknowledged(node):
    menzil = node()
    add_ada(menzil.api())
    member = menzil.mqtt("c", **ADA, **durable(5))
    member.subscribe((GROUP, 1))
    publish(menzil, "secret", b"job")
    assert member.message().payload == b"job"
    member.disconnect()
    other = menzil.mqtt("other", 5, **GUEST)
    other.subscribe((GROUP, 1))
    revoke(menzil, "topic")
    assert other.payloads(1) == [b"job"]
    member = menzil.mqtt("c", **ADA, **durable(5))
    publish(menzil, "secret", b"a", b"b")
    assert other.payloads(2) == [b"a", b"b"]
    member.silence()


@pytest.mark.parametrize("how", ["topic", "reload"])
def test_a_connected_member_gets_the_backlog_when_its_right_is_restored(node, how):
    menzil = node()
    store(menzil, GROUP)
    publish(menzil, "secret", b"a", b"b")
    revoke(menzil, how)
    member = menzil.mqtt("c", **ADA, **durable(5))
    member.silence()
    restore(menzil, how)
    assert member.payloads(2) == [b"a", b"b"]


def test_an_operator_can_delete_a_backlog_that_has_no_members(node):
    menzil = node()
    api = menzil.api()
    store(menzil, GROUP)
    publish(menzil, "secret", b"job")
    assert api.request("DELETE", GROUP_QUEUE).status >= 400
    revoke(menzil, "deleted")
    assert api.get(GROUP_QUEUE)["messages"] == 1
    api.delete(GROUP_QUEUE)
    assert api.get("queues") == []
