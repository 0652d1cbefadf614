"""A bulk publisher that takes turns with a quiet one keeps its order and finishes, even if a sync is slow."""

import threading

import pytest

import rawamqp
from own_menzil import OwnMenzil

PERSISTENT = {"delivery_mode": 2}
SIZES = [16 << 10] * 150 + [3 << 20] + [16 << 10] * 100
# The delay is longer than a wait for a turn may last.
SLOW_SYNC = ["strace", "-f", "--seccomp-bpf", "-qq", "-o", "/dev/null", "-e", "trace=fdatasync", "-e",
             "inject=fdatasync:delay_enter=400ms:when=32"]


def publisher(node, queue):
    conn = rawamqp.Conn.open(f"{node.host}:{node.port}")
    channel = conn.channel()
    conn.call(channel, "queue.declare", queue=queue, durable=True)
    conn.call(channel, "confirm.select")
    return conn, channel


@pytest.fixture
def node(tmp_path):
    node = OwnMenzil(tmp_path / "data", wrapper=SLOW_SYNC)
    node.start()
    yield node
    node.close()


def test_a_bulk_publisher_that_also_consumes_gets_everything_in_order(node):
    (quiet, quiet_channel), (bulk, channel) = publisher(node, "quiet"), publisher(node, "bulk")
    bulk.call(channel, "basic.qos", prefetch_count=20)
    bulk.call(channel, "basic.consume", queue="bulk")
    bodies = [(b"%d " % number).ljust(size, b".") for number, size in enumerate(SIZES)]
    frames = b"".join(bulk.publish_frames(channel, "", "bulk", body, PERSISTENT) for body in bodies)
    quiet_confirms, done = [], threading.Event()

    def publish_quietly():
        quiet.publish(quiet_channel, "", "quiet", b"x", PERSISTENT)
        quiet_confirms.append(quiet.expect(quiet_channel, "basic.ack").delivery_tag)

    def keep_publishing():
        while not done.is_set():
            publish_quietly()

    for _ in range(25):
        publish_quietly()
    thread = threading.Thread(target=keep_publishing)
    thread.start()
    delivered, confirmed = [], 0
    try:
        bulk.send_bytes(frames)
        while len(delivered) < len(bodies) or confirmed < len(bodies):
            event = bulk.expect(channel, "basic.ack", "basic.deliver")
            if event.name == "basic.ack":
                assert event.delivery_tag > confirmed
                confirmed = event.delivery_tag
            else:
                delivered.append(event.body)
                bulk.send(channel, "basic.ack", delivery_tag=event.delivery_tag)
    finally:
        done.set()
        thread.join()
    assert [body[:8] for body in delivered] == [body[:8] for body in bodies]
    assert [len(body) for body in delivered] == SIZES
    publish_quietly()
    assert quiet_confirms == list(range(1, len(quiet_confirms) + 1))
    bulk.close()
