"""The clients of scripts/bench cluster that the load generator cannot play: one that fails over, and a storm."""

import asyncio
import contextlib
import itertools
import struct
import threading
import time
from collections.abc import Sequence
from typing import Any

from .runner import CaseFailed

import rawamqp

WAIT_SECONDS = 120
RECONNECT_PAUSE_SECONDS = 0.01
CONNECTION_ERRORS = (OSError, rawamqp.Closed, rawamqp.Timeout, rawamqp.ConnectionClosed, rawamqp.ChannelClosed)


class Probe:
    """Publishes one persistent message at a time. It connects to the first node, and to the next after a failure."""

    def __init__(self, nodes: Sequence[Any], queue: str, vhost: str = "/") -> None:
        self.targets = itertools.cycle([rawamqp.Target(node.host, node.port, "guest", "guest", vhost)
                                        for node in nodes])
        self.queue = queue
        self.conn: Any = None

    def confirm(self) -> None:
        deadline, problem = time.monotonic() + WAIT_SECONDS, "a nack"
        while time.monotonic() < deadline:
            try:
                if self._publish() == "basic.ack":
                    return
            except CONNECTION_ERRORS as error:
                problem = repr(error)
                self.close()
            time.sleep(RECONNECT_PAUSE_SECONDS)
        raise CaseFailed(f"no confirm for {self.queue} in {WAIT_SECONDS} s: {problem}")

    def call(self, method: str, **arguments: object) -> Any:
        self._connect()
        return self.conn.call(self.channel, method, timeout=WAIT_SECONDS, **arguments)

    def close(self) -> None:
        if self.conn:
            self.conn.abort()
        self.conn = None

    def _connect(self) -> None:
        if not self.conn:
            self.conn = rawamqp.Conn.open(next(self.targets))
            self.channel = self.conn.channel()
            self.conn.call(self.channel, "confirm.select")

    def _publish(self) -> str:
        self._connect()
        self.conn.publish(self.channel, "", self.queue, bytes(100), {"delivery_mode": 2}, mandatory=True)
        answer = self.conn.expect(self.channel, "basic.ack", "basic.nack", "basic.return", timeout=WAIT_SECONDS)
        if answer.name == "basic.return":
            raise CaseFailed(f"the queue {self.queue} is gone")
        return str(answer.name)


def confirm_waits(probe: Probe, stop: threading.Event) -> list[float]:
    """The seconds that each confirm took, until `stop` is set."""
    waits: list[float] = []
    with contextlib.closing(probe):
        while not (waits and stop.wait(0.01)):
            began = time.monotonic()
            probe.confirm()
            waits.append(time.monotonic() - began)
    return waits


async def storm(nodes: Sequence[Any], clients: int) -> int:
    """All clients connect at once, and each declares and binds a durable queue. Returns the failed attempts."""
    writers: list[asyncio.StreamWriter] = []

    async def client(number: int) -> int:
        failures, node = 0, nodes[number % len(nodes)]
        while True:
            try:
                reader, writer = await asyncio.open_connection(node.host, node.port)
                writers.append(writer)
                await _declare_and_bind(reader, writer, f"storm.{number}")
                return failures
            except (OSError, asyncio.IncompleteReadError):
                failures += 1
                await asyncio.sleep(1)

    try:
        return sum(await asyncio.wait_for(asyncio.gather(*map(client, range(clients))), WAIT_SECONDS))
    finally:
        for writer in writers:
            writer.close()


async def _declare_and_bind(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, queue: str) -> None:
    def send(channel: int, method: str, **arguments: object) -> None:
        payload = rawamqp.encode_method(method, **arguments)
        writer.write(rawamqp.encode_frame(rawamqp.FRAME_METHOD, channel, payload))

    async def expect(method: str) -> Any:
        _, _, size = struct.unpack(">BHI", await reader.readexactly(7))
        name, arguments = rawamqp.decode_method((await reader.readexactly(size + 1))[:-1])
        if name != method:
            writer.close()
            raise ConnectionError(f"{name} instead of {method}")
        return arguments

    writer.write(rawamqp.PROTOCOL_HEADER)
    await expect("connection.start")
    send(0, "connection.start-ok", mechanism="PLAIN", response=b"\0guest\0guest", locale="en_US")
    send(0, "connection.tune-ok", **await expect("connection.tune") | {"heartbeat": 0})
    steps: list[tuple[int, str, dict[str, object]]] = [
        (0, "connection.open", {"virtual_host": "/"}),
        (1, "channel.open", {}),
        (1, "queue.declare", {"queue": queue, "durable": True}),
        (1, "queue.bind", {"queue": queue, "exchange": "amq.topic", "routing_key": f"{queue}.#"})]
    for channel, method, arguments in steps:
        send(channel, method, **arguments)
        await expect(f"{method}-ok")
