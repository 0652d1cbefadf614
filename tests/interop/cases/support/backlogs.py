"""Large backlogs: fast ways to build and read them, and the scenarios that the cases and the soak tests share."""

import os
import pathlib
import random
import struct
import time

import rawamqp
from conftest import ready_count, settled_publish

KIB, MIB = 1 << 10, 1 << 20
TRANSIENT, PERSISTENT = {"delivery_mode": 1}, {"delivery_mode": 2}
DELIVER = struct.pack(">HH", 60, 60)


def body(number, size):
    return struct.pack(">Q", number) * (size // 8) + b"." * (size % 8)


def memory(node, field="VmRSS"):
    """Resident bytes of the broker; `VmHWM` is their peak."""
    status = pathlib.Path(f"/proc/{node.process.pid}/status").read_text()
    return int(status.split(f"{field}:")[1].split()[0]) * KIB


def cpu_seconds(node):
    fields = pathlib.Path(f"/proc/{node.process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def paged_bytes(node):
    """Disk space of the broker's nameless files."""
    total = 0
    for link in pathlib.Path(f"/proc/{node.process.pid}/fd").iterdir():
        try:
            if os.readlink(link).startswith(str(node.data)) and link.stat().st_nlink == 0:
                total += link.stat().st_blocks * 512
        except FileNotFoundError:
            continue
    return total


def publish(conn, messages, exchange=""):
    """Publishes (routing key, properties, body) on channel 1, and returns once the broker has them all."""
    heads, batch, size = {}, [], 0
    for key, props, payload in messages:
        kind = (key, tuple(props.items()), len(payload))
        if len(payload) > 100_000 or not payload:
            batch.append(conn.publish_frames(1, exchange, key, payload, props))
        else:
            if kind not in heads:
                heads[kind] = conn.publish_frames(1, exchange, key, payload, props)[:-len(payload) - 1]
            batch += (heads[kind], payload, b"\xce")
        size += len(payload) + 64
        if size >= MIB:
            conn.send_bytes(b"".join(batch))
            batch, size = [], 0
    conn.send_bytes(b"".join(batch))
    conn.call(1, "basic.qos")


def fill(conn, queue, count, size, props=TRANSIENT, exchange=""):
    publish(conn, ((queue, props, body(number, size)) for number in range(count)), exchange)


def deliveries(conn, count):
    """Yields (redelivered, body) of the next deliveries, each of one body frame. It skips all other frames."""
    redelivered = False
    while count:
        data, at = bytes(conn.buffer), 0
        while count and at + 7 <= len(data):
            kind, _, size = struct.unpack_from(">BHI", data, at)
            start, end = at + 7, at + 7 + size
            if end >= len(data):
                break
            at = end + 1
            if kind == rawamqp.FRAME_METHOD and data[start:start + 4] == DELIVER:
                redelivered = bool(data[start + 13 + data[start + 4]])
            elif kind == rawamqp.FRAME_BODY:
                count -= 1
                yield redelivered, data[start:end]
        del conn.buffer[:at]
        if count:
            conn._wait_for_more(time.monotonic() + 120, f"{count} more deliveries")


def consume(conn, queue, count, no_ack=True):
    conn.send(1, "basic.consume", queue=queue, no_ack=no_ack, nowait=True)
    return deliveries(conn, count)


def assert_arrive(received, numbers, size, redelivered=False):
    for delivery, number in zip(received, numbers, strict=True):
        assert delivery == (redelivered, body(number, size)), f"message {number}"


def assert_never_blocked(node, *conns):
    assert node.watermarks()["alarms"] == []
    for conn in conns:
        assert "connection.blocked" not in [event.name for event in conn.inbox]


def transient_backlog(node, count, size=10 * KIB):
    """Fills the queue `q` in steps, with a confirm for another publisher after each. Returns the memory then."""
    conn, other = node.amqp("q"), node.amqp("other", confirms=True)
    for first in range(0, count, 1000):
        publish(conn, (("q", TRANSIENT, body(number, size)) for number in range(first, min(first + 1000, count))))
        assert settled_publish(other, 1, "", "other", b"x", PERSISTENT).name == "basic.ack"
        assert_never_blocked(node, conn, other)
    assert ready_count(conn, 1, "q") == count
    return memory(node)


def read_ratio(node, queues, count, size, priorities=1, rotate=False):
    """Spreads persistent messages over queues and priorities, at random or in rotation, and drains them at once.
    `size` is a number or a range. Returns the bytes read from the journal for each byte of the bodies."""
    chance = random.Random(10)
    names = [f"q{number}" for number in range(queues)]
    conn = node.amqp()
    for name in names:
        arguments = {"x-max-priority": priorities - 1} if priorities > 1 else {}
        conn.send(1, "queue.declare", queue=name, durable=True, arguments=arguments, nowait=True)
    props = [{**PERSISTENT, "priority": priority} for priority in range(priorities)]
    sizes = size if isinstance(size, range) else [size]
    publish(conn, ((chance.choice(names), props[number % priorities] if rotate else chance.choice(props),
                    body(number, chance.choice(sizes))) for number in range(count)))
    conn.call(1, "confirm.select")
    assert settled_publish(conn, 1, "", names[0], body(count, 8), props[0]).name == "basic.ack"
    before, cpu = node.metrics()["menzil_journal_read_bytes_total"], cpu_seconds(node)
    conn.send_bytes(b"".join(
        rawamqp.encode_frame(rawamqp.FRAME_METHOD, 1, rawamqp.encode_method(
            "basic.consume", queue=name, no_ack=True, nowait=True)) for name in names))
    seen, delivered = bytearray(count + 1), 0
    for _, payload in deliveries(conn, count + 1):
        seen[struct.unpack_from(">Q", payload)[0]] = 1
        delivered += len(payload)
    assert all(seen)
    ratio = (node.metrics()["menzil_journal_read_bytes_total"] - before) / delivered
    print(f"{ratio:.2f} bytes read for each byte delivered, {cpu_seconds(node) - cpu:.2f} CPU s")
    return ratio
