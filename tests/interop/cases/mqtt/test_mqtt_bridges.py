"""Incoming bridges: a real mosquitto, and single packets. tests/soak/test_neighbours.py has mosquitto on both sides."""

import pytest

import rawmqtt
from mqtt_node import node, puback  # noqa: F401
from support import neighbours
from support.neighbours import STATE


@pytest.fixture(scope="module")
def program():
    return neighbours.debian_mosquitto()


@pytest.mark.parametrize("version, option", neighbours.BRIDGES)
def test_a_publish_arrives_once_on_each_side(node, program, tmp_path, version, option):
    neighbours.check_bridge(node().address(), tmp_path, program, version, option)


def test_a_bridge_resumes_after_a_crash(node, program, tmp_path):
    menzil = node()
    with neighbours.edge_of(menzil.address(), tmp_path, program, "mqttv311") as (edge, _):
        neighbours.check_exchange(menzil.address(), edge, "before")
        menzil.crash()
        neighbours.check_exchange(menzil.address(), edge, "after")


@pytest.mark.parametrize("version", ["mqttv311", "mqttv50"])
@pytest.mark.parametrize("is_allowed", [True, False])
def test_the_state_needs_a_topic_rule_but_the_bridge_does_not(node, program, tmp_path, version, is_allowed):
    rule = "pattern write $SYS/broker/connection/%c/state\n" if is_allowed else ""
    (tmp_path / "acl").write_text("topic #\ntopic read $SYS/#\n" + rule)
    menzil = node(mqtt_acl_file=tmp_path / "acl")
    with neighbours.watcher(menzil.address(), STATE) as state:
        with neighbours.edge_of(menzil.address(), tmp_path, program, version) as (edge, _):
            neighbours.check_exchange(menzil.address(), edge, "site")
        # Taking over the session ends the bridge's connection, if the server has not yet noticed its end.
        menzil.mqtt("edge").publish("fence", b"", 1)
        if is_allowed:
            assert state.payloads(2) == [b"1", b"0"]
        state.silence()


def bridge(menzil, name, level):
    client = rawmqtt.Client(*menzil.address())
    client.send(0x10, rawmqtt.text(name) + bytes([level, 0, 0, 0]) + rawmqtt.text("edge"))
    assert client.connack().reason == 0
    return client


@pytest.mark.parametrize("name, level", [("MQIsdp", 0x83), ("MQTT", 0x84)])
def test_a_stored_subscription_keeps_no_local_and_retain_as_published(node, name, level):
    menzil = node()
    assert bridge(menzil, name, level).subscribe(("site/#", 1), ("$share/g/jobs", 1)) == [1, 1]
    menzil.crash()
    menzil.mqtt().publish("site/a", b"queued", 1, retain=True)
    edge = bridge(menzil, name, level)
    edge.publish("site/b", b"own", 1)
    menzil.mqtt().publish("site/c", b"live", 1)
    messages = [edge.message(finish=True) for _ in range(2)]
    assert [(one.payload, one.retain) for one in messages] == [(b"queued", True), (b"live", False)]
    edge.publish("jobs", b"shared", 1)
    assert edge.payloads(1) == [b"shared"]


@pytest.mark.parametrize("dollar_topics", ["true", "false"])
def test_no_other_sys_topic_is_writable(node, dollar_topics):
    menzil = node(mqtt_dollar_topics=dollar_topics)
    client = menzil.mqtt("c", 5)
    assert puback(client, STATE) < 0x80
    for rest in ("uptime", "connection/state", "connection/a/b/state", "connection/edge/state/x"):
        topic = f"$SYS/broker/{rest}"
        assert puback(client, topic) == 0x87, topic
        assert menzil.knock("other", will=(topic, b"0", 1, True)).reason == 0x87, topic
