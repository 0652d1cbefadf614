"""MQTT bridges from Menzil to a real mosquitto, and to another Menzil."""

import contextlib
import types

import neighbours
import pytest
from link_fixtures import Wire, first_copies, numbers, until
from mqtt_node import node  # noqa: F401
from neighbours import STATE
from tls_fixtures import complaint, pki  # noqa: F401

import broker
import rawmqtt

VERSIONS = ["mqttv31", "mqttv311", "mqttv50"]


@pytest.fixture
def hub(tmp_path):
    with neighbours.mosquitto(tmp_path, neighbours.debian_mosquitto(), "max_queued_messages 0") as (address, _):
        yield address


def bridge_to(address, topics, version="mqttv311", more=""):
    return (f'[[mqtt_bridges]]\nname = "up"\naddress = "{address[0]}:{address[1]}"\ntopic = {topics!r}\n'
            f'remote_clientid = "edge"\nrestart_timeout = 1\nbridge_protocol_version = "{version}"\n{more}')


def status(menzil, **wanted):
    return until(lambda: (found := menzil.api().get("mqtt/bridges")[0]).items() >= wanted.items() and found)


@pytest.mark.parametrize("version", VERSIONS)
def test_a_publish_arrives_once_on_each_side(node, hub, version):
    with neighbours.watcher(hub, STATE) as state:
        edge = node(bridge_to(hub, ["# both 1"], version))
        assert state.payloads(1) == [b"1"]
        neighbours.check_exchange(hub, edge.address(), "site")
        edge.kill9()
        assert state.payloads(1) == [b"0"]


def test_a_connection_section_maps_topics(node, hub, tmp_path):
    edge = node()
    edge.stop()
    (tmp_path / "mosquitto.conf").write_text(
        f"listener {edge.mqtt_port} 127.0.0.1\nallow_anonymous true\nconnection up\naddress {hub[0]}:{hub[1]}\n"
        'clientid edge\ntopic sensors/# out 1 "" east/\ntopic # in 1 commands/ east/commands/\n')
    edge.settings = ["--config", tmp_path / "mosquitto.conf"]
    with neighbours.watcher(hub, STATE) as state, neighbours.watcher(hub, "east/sensors/#") as at_hub:
        edge.start()
        assert state.payloads(1) == [b"1"]
        with neighbours.watcher(edge.address(), "commands/#") as at_edge:
            for topic in "private/1", "sensors/1":
                neighbours.send(edge.address(), topic)
            neighbours.send(hub, "east/commands/stop")
            assert (at_hub.message().topic, at_edge.message().topic) == ("east/sensors/1", "commands/stop")


@pytest.mark.parametrize("version", ["mqttv311", "mqttv50"])
@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("is_outgoing", [True, False])
def test_cuts_and_kills_lose_nothing(node, hub, version, qos, is_outgoing):
    """QoS 2 also has no duplicates."""
    count = 1500
    site = types.SimpleNamespace(server=types.SimpleNamespace(host=hub[0], port=hub[1]))
    with contextlib.closing(Wire(site)) as wire:
        edge = node(bridge_to(wire.listener.getsockname(), [f"t both {qos}"], version))
        status(edge, state="running")
        source, destination = (edge.address(), hub) if is_outgoing else (hub, edge.address())
        reader = rawmqtt.Client.connect(*destination, "reader", clean=False)
        reader.subscribe(("t", qos))
        reader.disconnect()
        wire.cut(stays_down=True)
        status(edge, state="error")
        writer = rawmqtt.Client.connect(*source)
        for payload in numbers(0, count):
            writer.publish("t", payload, qos)
        edge.crash()
        wire.is_up = True
        for fault in wire.cut, edge.crash, wire.cut:
            before = edge.api().get("mqtt/bridges")[0]["forwarded"]
            with contextlib.suppress(AssertionError):
                until(lambda before=before: edge.api().get("mqtt/bridges")[0]["forwarded"] > before, limit=1)
            fault()
        reader, got = rawmqtt.Client.connect(*destination, "reader", clean=False), []
        while not got or got[-1] != b"%d" % (count - 1):
            got += reader.payloads(1)
        print(f"{len(got) - count} duplicates")
        assert (got if qos == 2 else first_copies(got)) == numbers(0, count)


def test_a_bridge_to_menzil_over_tls_carries_properties_and_can_be_paused(node, pki):
    hub = node(**pki.settings)
    login = f'bridge_cafile = "{pki.ca}"\nremote_username = "guest"\nremote_password = "guest"\n'
    edge = node(bridge_to(("localhost", hub.place("mqtt-tls")[1]), ["# both 1"], "mqttv50", login))
    status(edge, state="running")
    reader, large = hub.mqtt(level=5), b"x" * 600_000
    reader.subscribe(("t", 1))
    edge.api().put("parameters/mqtt-bridge/%2F/up/pause")
    edge.crash()
    status(edge, state="paused")
    content_type = b"\x03" + rawmqtt.text("text/plain")
    edge.mqtt(level=5).publish("t", large, 1, properties=content_type)
    reader.silence()
    edge.api().put("parameters/mqtt-bridge/%2F/up/resume")
    got = reader.message()
    assert (got.payload, got.properties) == (large, content_type)
    with neighbours.watcher(edge.address(), "back") as at_edge:
        hub.mqtt().publish("back", large, 1)
        assert at_edge.message().payload == large


def test_errors_name_the_fix_and_no_password(node, tmp_path):
    hub = node()
    edge = node(bridge_to(hub.address(), ["#"], more='remote_username = "guest"\nremote_password = "hidden"\n'))
    assert "check remote_username" in status(edge, state="error")["error"] and "hidden" not in edge.logged()
    address = "127.0.0.1", broker.free_port()
    assert "mqtt_bridges: entry 1: topic: " in complaint(tmp_path, bridge_to(address, ["a sideways"]))
    assert "entry 1: keep_alive: " in complaint(tmp_path, bridge_to(address, ["#"], more="keep_alive = 5"))
