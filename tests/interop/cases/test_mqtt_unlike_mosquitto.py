"""What the conversations with mosquitto steer around; tests/differential/mqtt/README.md has the clause of each."""

import pytest
from mqtt_fixtures import BOTH_LEVELS, durable, mqtt, mqtt_address  # noqa: F401

from rawmqtt import prop


@pytest.fixture
def topic(name):
    return name("t")


@pytest.fixture
def watcher(mqtt, topic):
    client = mqtt()
    client.subscribe((topic, 1))
    return client


@BOTH_LEVELS
def test_qos_2_is_passed_on_before_pubrel(mqtt, topic, watcher, level):
    mqtt(level=level).publish(topic, b"unreleased", 2, wait=False)
    assert watcher.payloads(1) == [b"unreleased"]


@pytest.mark.parametrize("delay, end", [
    (0, "take-over"), (0, "error"), (3600, "clean take-over"), (3600, "clean start later"), (3600, "expiry set to 0")])
def test_the_will_comes(mqtt, name, topic, watcher, delay, end):
    client_id = name("c")
    client = mqtt(client_id, will=(topic, b"gone", 1, False, prop(0x18, delay, "i")), **durable(5))
    if end == "error":
        client.disconnect(0x80)
    elif end == "expiry set to 0":
        client.send(0xE0, b"\x04" + client.properties(prop(0x11, 0, "i")))
    else:
        if end == "clean start later":
            client.disconnect(0x04)
        mqtt(client_id, 5, clean=end != "take-over")
    assert watcher.payloads(1) == [b"gone"]


@BOTH_LEVELS
def test_a_second_connect_ends_the_connection_and_no_more(mqtt, name, topic, watcher, level):
    client_id = name("c")
    mqtt(client_id, will=(topic, b"gone", 1, False), **durable(level)).send_connect(client_id)
    assert watcher.payloads(1) == [b"gone"]
    mqtt(client_id, present=True, **durable(level))


def test_a_copy_too_large_sets_no_alias(mqtt, topic):
    client = mqtt(level=5, properties=prop(0x22, 2, "h") + prop(0x27, 300, "i"))
    client.subscribe((topic, 1))
    mqtt().publish_all([(topic, b"x" * 400), (topic, b"small")])
    assert client.message()[:2] == (topic, b"small")


def test_a_group_keeps_messages_for_a_member_of_qos_0(mqtt, name, topic):
    client_id = name("c")
    member = mqtt(client_id, **durable(5))
    member.subscribe((f"$share/g/{topic}", 0))
    member.disconnect()
    mqtt().publish(topic, b"kept", 1)
    assert mqtt(client_id, **durable(5)).message()[1:3] == (b"kept", 0)
