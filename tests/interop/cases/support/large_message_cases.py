"""The tests of memory use with large messages. `make soak` runs them with a larger `SIZE`."""

import os
import pathlib
import select

import pytest

from conftest import settled_publish

SIZE = 30_000_000
SETTINGS = ["segment_bytes=16 MiB"]
QUEUES = [f"q{number}" for number in range(10)]
MIB = 1 << 20


def memory(node, key="VmRSS"):
    return int(pathlib.Path(f"/proc/{node.process.pid}/status").read_text().split(f"{key}:")[1].split()[0]) * 1024


def consumers(node):
    """One connection for each queue, with a delivery begun or about to begin."""
    conns = [node.amqp(receive_buffer=65536) for _ in QUEUES]
    for conn, queue in zip(conns, QUEUES):
        conn.call(1, "basic.qos", prefetch_count=1)
        conn.send(1, "basic.consume", queue=queue, nowait=True)
    return conns


def is_readable(conn):
    return bool(select.select([conn.sock], [], [], 0)[0])


@pytest.mark.parametrize("delivery_mode", [1, 2])
def test_the_queues_of_a_fan_out_share_one_body(node, until, monkeypatch, delivery_mode):
    # With several arenas, the peak also includes freed copies, whose number depends on which threads ran.
    monkeypatch.setenv("MALLOC_ARENA_MAX", "1")
    node.kill9()
    node.start()
    node.watermarks(memory_high_watermark="10 GiB")
    publisher, before = node.amqp(*QUEUES, confirms=True), memory(node)
    for queue in QUEUES:
        publisher.call(1, "queue.bind", queue=queue, exchange="amq.fanout")
    bodies = [os.urandom(1000) * (SIZE // 1000) for _ in range(2)]
    for body in bodies:
        settled_publish(publisher, 1, "amq.fanout", "", body, {"delivery_mode": delivery_mode})
    conns = consumers(node)
    until(lambda: all(map(is_readable, conns)))
    stuck = memory(node)
    for body in bodies:
        for conn in conns[:2]:
            delivery = conn.expect(1, "basic.deliver")
            assert delivery.body == body
            conn.send(1, "basic.ack", delivery_tag=delivery.delivery_tag)
    print(f"stuck consumers: {stuck // MIB} MiB, peak {memory(node, 'VmHWM') // MIB} MiB")
    assert memory(node, "VmHWM") - before < 4 * SIZE + 16 * MIB


def test_different_large_messages_are_read_within_the_watermark(node, until):
    publisher = node.amqp(*QUEUES, confirms=True)
    for queue in QUEUES:
        settled_publish(publisher, 1, "", queue, queue.encode() * (SIZE // 2), {"delivery_mode": 2})
    node.kill9()
    node.start()
    watermark = max(5 * SIZE, 250 * MIB)
    node.watermarks(memory_high_watermark=f"{watermark // MIB} MiB")
    left = dict(zip(consumers(node), QUEUES))
    while left:
        conn = until(lambda: next(filter(is_readable, left), None), pause=0.01)
        assert conn.expect(1, "basic.deliver").body == left.pop(conn).encode() * (SIZE // 2)
    print(f"ten messages: peak {memory(node, 'VmHWM') // MIB} MiB")
    assert memory(node, "VmHWM") < watermark


def test_an_idle_broker_returns_its_memory(node, until):
    conn, before = node.amqp("q", confirms=True), memory(node)
    for _ in range(8):
        settled_publish(conn, 1, "", "q", bytes(SIZE), {"delivery_mode": 2})
    conn.call(1, "basic.qos", prefetch_count=1)
    conn.call(1, "basic.consume", queue="q")
    for _ in range(8):
        conn.send(1, "basic.ack", delivery_tag=conn.expect(1, "basic.deliver").delivery_tag)
    conn.close()
    try:
        until(lambda: memory(node) < before + 32 * MIB, limit=60)
    finally:
        print(f"idle: {memory(node) // MIB} MiB, peak {memory(node, 'VmHWM') // MIB} MiB")
