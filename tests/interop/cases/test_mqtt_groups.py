"""Shared subscriptions and stored sessions, where they meet policies, limits and permissions."""

import pytest
from mqtt_fixtures import durable
from mqtt_node import node, puback  # noqa: F401
from test_catalog import ADA, add_ada

import rawmqtt

QUEUE = "queues/%2F/mqtt.share%2Fg%2Ft"


def join_and_leave(menzil, client_id="m", qos=1, **login):
    member = menzil.mqtt(client_id, **durable(5), **login)
    assert member.subscribe(("$share/g/t", qos)) == [qos]
    member.send(0xE0)
    member.closed()


def set_policy(menzil, definition):
    menzil.api().put("policies/%2F/p", {"pattern": ".*", "definition": definition})


def confine_ada(menzil, keys):
    menzil.api().put("topic-permissions/%2F/ada", {"exchange": "amq.topic", "write": keys, "read": keys})


def test_a_dead_letter_does_not_go_round_through_a_group(node):
    menzil = node()
    set_policy(menzil, {"max-length": 1, "dead-letter-exchange": "amq.topic"})
    join_and_leave(menzil)
    watcher = menzil.mqtt("w")
    watcher.subscribe(("t", 0))
    menzil.mqtt("s").publish_all([("t", b"1"), ("t", b"2")])
    assert sorted(watcher.payloads(3)) == [b"1", b"1", b"2"]
    watcher.silence()
    assert menzil.mqtt("m", **durable(5)).payloads(1) == [b"2"]


def test_what_was_lent_after_a_delay_is_not_doubled_by_a_crash(node):
    menzil = node()
    set_policy(menzil, {"delayed-retry-type": "all", "delayed-retry-min": 20})
    join_and_leave(menzil, qos=2)
    menzil.mqtt("s").publish("t", b"once", 2)
    asked = {"count": 1, "ackmode": "reject_requeue_true", "encoding": "auto"}
    assert menzil.api().request("POST", f"{QUEUE}/get", asked).status == 200
    first = menzil.mqtt("m", **durable(5)).message()
    menzil.crash()
    member = menzil.mqtt("m", **durable(5))
    assert member.message().packet_id == first.packet_id
    menzil.mqtt("s").publish("t", b"next", 2)
    assert member.message().payload == b"next"


def test_a_deleted_users_sessions_end_without_their_wills(node):
    menzil = node()
    add_ada(menzil.api())
    will = ("will", b"gone", 1, True)
    menzil.mqtt("away", will=(*will, rawmqtt.prop(0x18, 600, "i")), **ADA, **durable(5)).abort()
    here = menzil.mqtt("here", will=will, **ADA, **durable(5))
    menzil.mqtt("other", **durable(5))
    menzil.api().delete("users/ada")
    assert here.closed() == 0x87
    menzil.crash()
    add_ada(menzil.api())
    for client_id in ("away", "here"):
        menzil.mqtt(client_id, present=False, **ADA, **durable(5))
    other = menzil.mqtt("other", present=True, **durable(5))
    other.subscribe(("will", 1))
    menzil.mqtt("s").publish("will", b"none", 1)
    assert other.payloads(1) == [b"none"]


def test_a_member_that_lost_its_permission_takes_nothing_from_the_group(node):
    menzil = node()
    add_ada(menzil.api())
    join_and_leave(menzil, "revoked", **ADA)
    join_and_leave(menzil)
    confine_ada(menzil, "^own")
    menzil.mqtt("s").publish_all([("t", b"1"), ("t", b"2")])
    menzil.mqtt("revoked", present=True, **ADA, **durable(5)).silence()
    assert menzil.mqtt("m", **durable(5)).payloads(2) == [b"1", b"2"]


def test_a_group_has_the_limits_of_the_present_settings(node):
    menzil = node("mqtt_session_messages_max = 2")
    join_and_leave(menzil)
    menzil.configure("mqtt_session_messages_max = 3")
    menzil.crash()
    menzil.mqtt("s").publish_all([("t", b"%d" % number) for number in range(4)])
    assert menzil.mqtt("m", **durable(5)).payloads(3) == [b"1", b"2", b"3"]


@pytest.mark.parametrize("translation, allowed, denied", [("reversible", "x.y", "a.b"), ("plain", "a.b", "x.y")])
def test_permissions_are_asked_of_the_key_that_is_routed(node, translation, allowed, denied):
    menzil = node(mqtt_translation=translation)
    add_ada(menzil.api())
    confine_ada(menzil, r"^(a/b|x%2Ey)(\.\*\.#)?$")
    client = menzil.mqtt("c", 5, **ADA)
    assert [puback(client, allowed), puback(client, denied)] == [0x10, 0x87]
    assert client.subscribe((f"{allowed}/+/#", 1), (f"{denied}/+/#", 1)) == [1, 0x87]


def test_groups_count_against_max_queues(node):
    menzil = node()
    api = menzil.api()
    api.put("vhost-limits/%2F/max-queues", {"value": 2})
    api.put("queues/%2F/first", {"durable": True})
    for client_id in ("maker", "joiner"):
        client = menzil.mqtt(client_id, **durable(5))
        assert client.subscribe(("$share/a/t", 1), ("$share/b/t", 1), ("$share/a/t", 0), ("t", 1)) == [1, 0x97, 0, 1]
    assert api.request("PUT", "queues/%2F/second", {"durable": True}).status == 400


def test_a_session_is_in_a_bounded_number_of_groups(node):
    client = node().mqtt("c", 5)
    assert client.subscribe(*[(f"$share/{number}/t", 0) for number in range(257)]) == [0] * 256 + [0x97]
    assert client.subscribe(("$share/0/t", 1), ("$share/more/t", 1), ("t", 1)) == [1, 0x97, 1]


def members(menzil, count):
    joined = [menzil.mqtt(f"m{number}", **durable(5)) for number in range(count)]
    for member in joined:
        member.subscribe(("$share/g/t", 1))
    return joined


def test_least_in_flight_passes_over_who_has_not_answered(node):
    menzil = node(mqtt_shared_strategy="least-in-flight")
    slow, *quick = members(menzil, 3)
    sender = menzil.mqtt()
    sender.publish("t", b"held", 1)
    assert slow.message().payload == b"held"
    for member in quick * 3:
        sender.publish("t", b"x", 1)
        assert member.payloads(1) == [b"x"]
        member.silence()
    slow.silence()


def test_sticky_waits_for_its_member_until_that_leaves_or_unsubscribes(node):
    menzil = node(mqtt_shared_strategy="sticky", mqtt_in_flight_max=1)
    first, second, third = members(menzil, 3)
    menzil.mqtt().publish_all([("t", b"%d" % number) for number in range(5)])
    assert first.payloads(2) + [first.message().payload] == [b"0", b"1", b"2"]
    second.silence()
    first.abort()
    assert second.message().payload == b"3"
    second.send(0xA2, b"\0\x09\0" + rawmqtt.text("$share/g/t"))
    assert third.payloads(1) == [b"4"]
