"""Open transactions and partly sent messages cannot keep the memory alarm raised."""

import pytest

import rawamqp
import rawmqtt
from conftest import get_all, settled_publish
from watched import node  # noqa: F401

MIB = 1 << 20
HELD = 48 * MIB
SETTINGS = ["mqtt_packet_bytes_max=128 MiB"]


def open_transaction(node):
    conn = node.amqp()
    conn.call(1, "tx.select")
    for _ in range(HELD // MIB):
        conn.publish(1, "", "q", bytes(MIB))
    conn.call(1, "basic.qos")
    return lambda: conn.expect_connection_close(320, "commit smaller transactions")


def interleaved_halves(node):
    conn = node.amqp()
    for channel in (conn.channel(), conn.channel()):
        conn.send(channel, "basic.publish", routing_key="q")
        conn.send_content(channel, bytes(HELD // 2), {}, body_size=HELD)
    conn.call(1, "basic.qos")
    return lambda: conn.expect_connection_close(320, "incomplete messages")


def half_an_mqtt_packet(node):
    client = node.mqtt("half")
    client.sock.sendall(b"\x30" + rawmqtt.varint(2 * HELD) + rawmqtt.text("t") + bytes(HELD))
    return client.closed


@pytest.mark.parametrize("hold", [open_transaction, interleaved_halves, half_an_mqtt_packet])
def test_the_connection_that_holds_the_memory_is_closed_and_others_go_on(node, until, hold):
    publisher, small = node.amqp("q", confirms=True), node.amqp()
    small.call(1, "tx.select")
    small.publish(1, "", "q", b"small transaction")
    small.call(1, "basic.qos")
    expect_close = hold(node)
    used = node.watermarks(disk_free_limit="50MB")["memory_used"]
    assert node.watermarks(memory_high_watermark=f"{(used - HELD // 3) // MIB} MiB")["alarms"] == ["memory"]
    assert settled_publish(publisher, 1, "", "q", b"other").name == "basic.ack"
    expect_close()
    small.call(1, "tx.commit")
    assert get_all(publisher, 1, "q") == [b"other", b"small transaction"]
    assert "open transactions or incomplete messages" in (node.folder / "log").read_text()


def test_a_transaction_that_is_not_the_cause_of_the_alarm_stays_open(node):
    conn = node.amqp("q")
    conn.call(1, "tx.select")
    conn.publish(1, "", "q", bytes(MIB))
    conn.call(1, "basic.qos")
    node.watermarks(memory_high_watermark=0)
    with pytest.raises(rawamqp.Timeout):
        conn.read(timeout=6)
    conn.call(1, "tx.commit")
    assert get_all(conn, 1, "q") == [bytes(MIB)]
