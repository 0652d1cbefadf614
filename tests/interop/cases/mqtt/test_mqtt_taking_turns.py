"""An MQTT client's shared subscriptions take turns with each other and with its own backlog."""

import collections

import rawmqtt
from mqtt_node import node  # noqa: F401

RECEIVE_MAXIMUM = 0x21


def test_shared_subscriptions_and_a_backlog_are_all_served(node):  # noqa: F811
    menzil = node()
    member = menzil.mqtt("member", level=5, properties=rawmqtt.prop(RECEIVE_MAXIMUM, 1, "h"))
    assert member.subscribe(("own", 1), ("$share/g/a", 1), ("$share/g/b", 1)) == [1, 1, 1]
    bodies = [str(number).encode() for number in range(100)]
    menzil.mqtt("publisher").publish_all([(topic, body) for topic in ("own", "a", "b") for body in bodies])
    messages = [member.message(finish=True) for _ in range(300)]
    first = collections.Counter(message.topic for message in messages[:150])
    assert len(first) == 3 and min(first.values()) >= 25, first
    for topic in first:
        assert [message.payload for message in messages if message.topic == topic] == bodies
