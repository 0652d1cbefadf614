"""The AMQP workload, on pika."""

import contextlib
import itertools
import time
from collections.abc import Iterator
from typing import Any

import pika  # type: ignore[import-not-found]
from pika import exceptions
from pika.adapters.utils import connection_workflow  # type: ignore[import-not-found]

from . import client
from .network import PORTS, Host
from .stream_clients import STREAM

EXCHANGE, QUEUES, TTL_QUEUE = "fanout", ["queue.0", "queue.1", "queue.2"], "queue.ttl"
REGISTER_EXCHANGE, REGISTER_QUEUE = "registers", "registers"
PERSISTENT = pika.BasicProperties(delivery_mode=2)
ERRORS = (OSError, exceptions.AMQPError, connection_workflow.AMQPConnectorException)
UNCONFIRMED_MAX = 200
# Unanswered writes can explain ever more results, so the clients move on to new registers after this time.
REGISTER_SECONDS = 20


def parameters(host: Host) -> Any:
    return pika.ConnectionParameters(host.host, PORTS["amqp"], heartbeat=client.HEARTBEAT_SECONDS,
                                     stack_timeout=client.HEARTBEAT_SECONDS, socket_timeout=client.HEARTBEAT_SECONDS)


@contextlib.contextmanager
def open_channel(host: Host) -> Iterator[Any]:
    with pika.BlockingConnection(parameters(host)) as connection:
        yield confirming_channel(connection)


def confirming_channel(connection: Any) -> Any:
    channel = connection.channel()
    channel.confirm_delivery()
    return channel


def declare(host: Host, ttl_seconds: int) -> None:
    arguments: dict[str, dict[str, object]] = {
        QUEUES[0]: {"x-queue-type": "quorum", "x-delivery-limit": 1_000_000},
        TTL_QUEUE: {"x-message-ttl": ttl_seconds * 1000}}
    with open_channel(host) as channel:
        channel.exchange_declare(EXCHANGE, "fanout", durable=True)
        for queue in (*QUEUES, TTL_QUEUE):
            channel.queue_declare(queue, durable=True, arguments=arguments.get(queue))
            channel.queue_bind(queue, EXCHANGE)
        channel.queue_declare(STREAM, durable=True, arguments={"x-queue-type": "stream"})
        channel.queue_bind(STREAM, EXCHANGE)
        channel.exchange_declare(REGISTER_EXCHANGE, "direct", durable=True)
        channel.queue_declare(REGISTER_QUEUE, durable=True, arguments={"x-max-length": 1})


def publish_end(host: Host) -> None:
    with open_channel(host) as channel:
        channel.basic_publish(EXCHANGE, "", client.END, PERSISTENT)


class Publisher(client.Publisher):
    """Sends each message once, without waiting for earlier confirms. A nack counts as no answer."""

    protocol, connection_errors = "amqp", ERRORS

    def session(self) -> None:
        self.unconfirmed: dict[int, int] = {}  # Message numbers by delivery tag.
        self.tags = itertools.count(1)
        self.connection = pika.SelectConnection(
            parameters(self.host), lambda connection: connection.channel(on_open_callback=self._on_channel),
            self._on_closed, self._on_closed)
        try:
            self.connection.ioloop.start()
        finally:
            self.connection.ioloop.close()

    def _on_closed(self, connection: Any, reason: Exception) -> None:
        self.last_error = repr(reason)
        connection.ioloop.stop()

    def _on_channel(self, channel: Any) -> None:
        channel.confirm_delivery(self._on_answer, lambda _: self._publish(channel))

    def _publish(self, channel: Any) -> None:
        if self.stopping.is_set() or not channel.is_open:
            if self.connection.is_open:
                self.connection.close()
            return
        if len(self.unconfirmed) < UNCONFIRMED_MAX:
            channel.basic_publish(EXCHANGE, "", self.next_body(), PERSISTENT)
            self.unconfirmed[next(self.tags)] = self.sent
        self.connection.ioloop.call_later(client.PUBLISH_PAUSE_SECONDS, lambda: self._publish(channel))

    def _on_answer(self, frame: Any) -> None:
        last = frame.method.delivery_tag
        for tag in [tag for tag in self.unconfirmed if tag <= last] if frame.method.multiple else [last]:
            number = self.unconfirmed.pop(tag)
            if isinstance(frame.method, pika.spec.Basic.Ack):
                self.record_confirm(number)


class Consumer(client.Receiver):
    connection_errors = ERRORS

    def session(self) -> None:
        with open_channel(self.host) as channel:
            channel.basic_qos(prefetch_count=50)
            for method, _, received in channel.consume(self.name):
                self.record_delivery(received, method.redelivered)
                channel.basic_ack(method.delivery_tag)
                if self.stopping.is_set():
                    return


class TopologyClient(client.Client):
    """Treats the existence of a durable queue, exchange or binding as a register that all clients share."""

    connection_errors = ERRORS
    operations = itertools.count(1)
    registers: set[str] = set()

    def session(self) -> None:
        with open_channel(self.host) as self.channel:
            while not self.stopping.is_set():
                kind = self.random.choice(["queue", "exchange", "binding"])
                register = f"{kind}-{int(time.monotonic() / REGISTER_SECONDS)}"
                self.registers.add(register)
                self.perform(register, self.random.choice([True, False, None, None]))
                self.channel.connection.sleep(client.PUBLISH_PAUSE_SECONDS)

    def perform(self, register: str, write: bool | None) -> None:
        if not self.channel.is_open:
            self.channel = confirming_channel(self.channel.connection)
        operation = next(self.operations)
        self.history.record("invoke", operation=operation, register=register, write=write, node=self.host.label)
        value = self._read(register) if write is None else self._write(register, write)
        self.history.record("return", operation=operation, value=value)

    def _write(self, name: str, exists: bool) -> bool:
        match name.partition("-")[0], exists:
            case "queue", True:
                self.channel.queue_declare(name, durable=True)
            case "queue", False:
                self.channel.queue_delete(name)
            case "exchange", True:
                self.channel.exchange_declare(name, durable=True)
            case "exchange", False:
                self.channel.exchange_delete(name)
            case "binding", True:
                self.channel.queue_bind(REGISTER_QUEUE, REGISTER_EXCHANGE, name)
            case "binding", False:
                self.channel.queue_unbind(REGISTER_QUEUE, REGISTER_EXCHANGE, name)
        return exists

    def _read(self, name: str) -> bool:
        try:
            match name.partition("-")[0]:
                case "queue":
                    self.channel.queue_declare(name, passive=True)
                case "exchange":
                    self.channel.exchange_declare(name, passive=True)
                case "binding":
                    self.channel.basic_publish(REGISTER_EXCHANGE, name, b"", PERSISTENT, mandatory=True)
        except exceptions.UnroutableError:
            return False
        except exceptions.ChannelClosedByBroker as closed:
            if closed.reply_code != 404:
                raise
            return False
        return True


class FinalReader(TopologyClient):
    """Reads every register that the run used."""

    def session(self) -> None:
        with open_channel(self.host) as self.channel:
            for register in sorted(self.registers):
                self.perform(register, None)
            self.stopping.set()
