"""Measures two everyday loads of AMQP queues, in turn with RabbitMQ's classic queues.

  cold   Drains one of 101 queues that were filled in turn, after a restart with an empty page cache.
  retry  A consumer rejects each message of 1 KiB, and a queue with a short TTL returns it.

The figures are medians of the rounds.
"""

import contextlib
import os
import struct
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import broker
import rawamqp

from . import comparison
from .comparison import Figures, Load
from .holds import connect
from .idle import cpu_ms

QUEUES = 101
COLD_MESSAGES = 10_000
RETRY_MESSAGES = 2000
RETRIES = 100_000
PERSISTENT = {"delivery_mode": 2}
# The start of the method basic.deliver with the consumer tag "c", which no body of this benchmark contains.
DELIVER = b"\x00\x3c\x00\x3c\x01c"


def send(conn: Any, channel: int, method: str, **arguments: Any) -> None:
    """Unlike the connection's own methods, this reads nothing from the socket."""
    conn.sock.sendall(rawamqp.encode_frame(rawamqp.FRAME_METHOD, channel, rawamqp.encode_method(method, **arguments)))


def deliveries(conn: Any, channel: int, queue: str, total: int) -> Iterator[range]:
    """Consumes, and yields the delivery tags of each read. Decoding the frames would limit the rate."""
    conn.call(channel, "basic.qos", prefetch_count=1000)
    conn.sock.settimeout(60)
    send(conn, channel, "basic.consume", queue=queue, consumer_tag="c", nowait=True)
    count, tail = 0, b""
    while count < total:
        data = conn.sock.recv(1 << 20)
        assert data, "the broker has closed the connection"
        found = (tail + data).count(DELIVER)
        tail = (tail + data)[1 - len(DELIVER):]
        yield range(count + 1, count + found + 1)
        count += found


def read_bytes(node: Any) -> int:
    counters = dict(line.split(": ") for line in Path(f"/proc/{node.process.pid}/io").read_text().splitlines())
    return int(counters["read_bytes"])


def evict(folder: Path) -> None:
    for path in folder.rglob("*"):
        if path.is_file():
            with path.open("rb") as file:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def cold(node: Any, _: contextlib.ExitStack) -> Load:
    conn, channel = connect(node)
    names = [f"queue-{number:03}" for number in range(QUEUES)]
    for name in names:
        conn.call(channel, "queue.declare", queue=name, durable=True)
    frames = b"".join(conn.publish_frames(channel, "", name, bytes(256), PERSISTENT) for name in names)
    for _turn in range(COLD_MESSAGES):
        conn.send_bytes(frames)
    while conn.call(channel, "queue.declare", queue=names[-1], passive=True, timeout=600).message_count < COLD_MESSAGES:
        time.sleep(0.5)
    conn.close()

    def load() -> Figures:
        node.stop()
        node.start()
        evict(node.folder)
        conn, channel = connect(node)
        start, bytes_before = time.monotonic(), read_bytes(node)
        for tags in deliveries(conn, channel, names.pop(QUEUES // 2), COLD_MESSAGES):
            if tags:
                send(conn, channel, "basic.ack", delivery_tag=tags[-1], multiple=True)
        figures = {"messages/s": COLD_MESSAGES / (time.monotonic() - start),
                   "MB read": (read_bytes(node) - bytes_before) / 1e6}
        conn.sock.close()
        return figures

    return load


def retry(node: Any, _: contextlib.ExitStack) -> Load:
    conn, channel = connect(node)
    for queue, target, more in ("work", "wait", {}), ("wait", "work", {"x-message-ttl": 1}):
        arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": target, **more}
        conn.call(channel, "queue.declare", queue=queue, durable=True, arguments=arguments)
    conn.send_bytes(conn.publish_frames(channel, "", "work", bytes(1024), PERSISTENT) * RETRY_MESSAGES)
    conn.close()

    def load() -> Figures:
        conn, channel = connect(node)
        start, cpu_before = time.monotonic(), cpu_ms(node)
        for tags in deliveries(conn, channel, "work", RETRIES):
            # Each frame is a basic.reject without requeueing.
            conn.sock.sendall(b"".join(struct.pack(">BHIHHQBB", 1, channel, 13, 60, 90, tag, 0, 0xCE) for tag in tags))
        figures = {"retries/s": RETRIES / (time.monotonic() - start),
                   "CPU µs each": (cpu_ms(node) - cpu_before) * 1000 / RETRIES}
        conn.sock.close()
        return figures

    return load


def main() -> int:
    return comparison.main(__doc__, {"cold": cold, "retry": retry}, "RabbitMQ", broker.RabbitMq)
