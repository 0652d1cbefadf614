"""Keys of mosquitto.conf that change what happens to a message, beside a real mosquitto."""

import pytest

import rawmqtt
from mqtt_node import node  # noqa: F401
from support.neighbours import HOST
from support.polling import until
from support.real_mosquitto import connect, mosquitto, reserved_ports, resume


def configuration(port, *lines):
    return "\n".join([f"listener {port} {HOST}", "allow_anonymous true", *lines])


@pytest.fixture
def port():
    with reserved_ports(1) as (reserved,):
        yield reserved


def on_both(node, folder, port, story, *lines):
    """Returns the result of the story on Menzil, which must equal that on mosquitto."""
    with mosquitto(folder, configuration(port, *lines), port):
        expected = story(port)
    assert story(node(configuration(port, *lines)).mqtt_port) == expected
    return expected


def received(client, count):
    messages = [client.message(finish=True) for _ in range(count)]
    return [(message.payload, message.qos) for message in messages]


def test_a_payload_above_message_size_limit_is_discarded(node, tmp_path, port):
    def story(port):
        reader = connect(port)
        reader.subscribe(("#", 0))
        writer = connect(port, level=4)
        for qos in 0, 1, 2:
            writer.publish("a", b"x" * 11, qos)
            writer.publish("a", b"x" * 2_000_000, qos)
            writer.publish("long/" + "t" * 2000, b"x" * 10, qos)
        writer.publish("a", b"end", 1)
        return reader.payloads(4)

    assert on_both(node, tmp_path, port, story, "message_size_limit 10") == [b"x" * 10] * 3 + [b"end"]


def test_a_discarded_payload_is_reported(node, port):
    server = node(configuration(port, "message_size_limit 10"))
    writer = connect(server.mqtt_port)
    writer.publish("a", b"x" * 11, 1, wait=False)
    assert writer.ack(rawmqtt.PUBACK).reason == 0x83
    until(lambda: "exceeds mqtt_payload_bytes_max (message_size_limit)" in server.logged())
    assert server.knock(will=("a", b"x" * 11, 0, False)).reason == 0x95
    assert server.knock(will=("a", b"x" * 10, 0, False)).reason == 0

    server.reload(configuration(port, "message_size_limit 11"))
    assert server.knock(will=("a", b"x" * 11, 0, False)).reason == 0


def test_upgrade_outgoing_qos_gives_each_subscription_its_own_qos(node, tmp_path, port):
    def story(port):
        offline = resume(port, "offline")
        offline.subscribe(("a", 1))
        offline.disconnect()
        readers = [connect(port) for _ in range(3)]
        for qos, reader in enumerate(readers):
            reader.subscribe(("a", qos))
        writer = connect(port, will=("a", b"will", 0, False))
        writer.publish("a", b"zero", 0, retain=True)
        live = [received(reader, 1) for reader in readers]
        writer.publish("a", b"one", 1)
        live += [received(reader, 1) for reader in readers]
        writer.abort()
        live += [received(reader, 1) for reader in readers]
        late = connect(port)
        late.subscribe(("a", 2))
        return live, received(late, 1), received(resume(port, "offline"), 3)

    live, retained, queued = on_both(node, tmp_path, port, story, "upgrade_outgoing_qos true")
    assert live == [[(payload, qos)] for payload in (b"zero", b"one", b"will") for qos in range(3)]
    assert retained == [(b"zero", 2)]
    assert queued == [(b"zero", 1), (b"one", 1), (b"will", 1)]


def test_an_upgraded_message_follows_a_reload_and_survives_a_crash(node, port):
    server = node(configuration(port))
    offline = resume(server.mqtt_port, "offline")
    offline.subscribe(("a", 2))
    offline.disconnect()
    writer = connect(server.mqtt_port)
    writer.publish("a", b"dropped", 0)
    writer.ping()
    server.reload(configuration(port, "upgrade_outgoing_qos true"))
    writer.publish("a", b"zero", 0)
    # The packet identifier of a QoS 1 message is free again after its acknowledgement.
    for payload in b"one", b"again":
        writer.publish("a", payload, 1, packet_id=7)
    server.crash()
    assert received(resume(server.mqtt_port, "offline"), 3) == [(b"zero", 2), (b"one", 2), (b"again", 2)]


def test_max_inflight_bytes_limits_the_unacknowledged_messages(node, port):
    """Mosquitto 2.0.11 sends a fourth message here, against its manual, so it is no reference."""
    server = node(configuration(port, "max_inflight_bytes 2500"))
    reader = connect(server.mqtt_port)
    reader.subscribe(("a", 1))
    payloads = [bytes([number]) * 1000 for number in range(5)]
    connect(server.mqtt_port).publish_all([("a", payload) for payload in payloads])
    first = [reader.message() for _ in range(3)]
    reader.silence()
    for message in first:
        reader.send_ack(rawmqtt.PUBACK, message.packet_id)
    assert [message.payload for message in first] + reader.payloads(2) == payloads
