"""The consumers that run during the faults. They reconnect often, and leave deliveries unacknowledged."""

import contextlib
import select
import socket
import threading
import time
from collections.abc import Iterator

import rawamqp
import rawamqp1
import rawmqtt
import rawresp
import rawstream

from .client import Client, Recorder
from .definitions import CONSUMER
from .sites import PASSWORD, Node, Site
from .topology import Place, Topology

PREFETCH = 10
POLL_SECONDS = 0.3


def open_session(node: Node, place: Place) -> rawmqtt.Client:
    return rawmqtt.Client.connect(*node.address("mqtt"), place.name, clean=False, user="guest", password="guest")


class Consumer(Client):
    def __init__(self, place: Place, topology: Topology, site: Site, recorder: Recorder, seed: int) -> None:
        super().__init__(f"consumer-{place.name}", place, site, recorder, seed)
        self.prefix = topology.source_name(place)
        self.rejects = any(route.via == "reject" for route in topology.leaving(place))
        self.connected, self.held = threading.Lock(), threading.Event()

    @contextlib.contextmanager
    def absent(self) -> Iterator[None]:
        """Keeps the consumer disconnected."""
        self.held.set()
        with self.connected:
            yield
        self.held.clear()

    def session(self, node: Node) -> None:
        if not self.held.is_set():
            with self.connected:
                self.deadline = time.monotonic() + self.random.uniform(2, 8)
                self.consume(node)

    def consume(self, node: Node) -> None:
        raise NotImplementedError

    def stays(self) -> bool:
        return time.monotonic() < self.deadline and not self.held.is_set() and not self.stopping.is_set()

    def has_input(self, sock: socket.socket) -> bool:
        return bool(select.select([sock], [], [], POLL_SECONDS)[0])

    def accepts(self, body: bytes, **fields: object) -> bool:
        """Records a delivery from a queue, and decides whether to accept or reject it."""
        rejected = self.rejects and self.random.random() < 0.6
        self.recorder.delivery(self.place, body, rejected=rejected, **fields)
        return not rejected


class QueueConsumer(Consumer):
    def consume(self, node: Node) -> None:
        self.random.choice([self._amqp, self._amqp1, self._stomp])(node)

    def _amqp(self, node: Node) -> None:
        with rawamqp.Conn.open(node.target(self.place.vhost, CONSUMER, PASSWORD)) as conn:
            conn.call(conn.channel(1), "basic.qos", prefetch_count=PREFETCH)
            conn.call(1, "basic.consume", queue=self.place.name)
            while self.stays():
                with contextlib.suppress(rawamqp.Timeout):
                    one = conn.expect(1, "basic.deliver", timeout=POLL_SECONDS)
                    accepted = self.accepts(one.body, first=not one.redelivered)
                    conn.send(1, "basic.ack" if accepted else "basic.reject", delivery_tag=one.delivery_tag)

    def _amqp1(self, node: Node) -> None:
        conn = rawamqp1.Conn.open(node.address("amqp"), CONSUMER, PASSWORD, hostname=f"vhost:{self.place.vhost}")
        with conn.sock:
            link = conn.session().receiver(f"/queues/{self.place.name}", PREFETCH)
            while self.stays():
                if conn.input or self.has_input(conn.sock):
                    one = link.receive()
                    accepted = self.accepts(one.body or b"", first=bool(one.header.first_acquirer))
                    link.settle(one, rawamqp1.ACCEPTED if accepted else rawamqp1.REJECTED)
                    link.grant(PREFETCH)

    def _stomp(self, node: Node) -> None:
        with node.stomp(self.place.vhost, CONSUMER) as client:
            client.send("SUBSCRIBE", id="1", destination=f"/amq/queue/{self.place.name}", ack="client-individual",
                        prefetch_count=PREFETCH)
            while self.stays():
                if client.input or self.has_input(client.sock):
                    one = client.expect("MESSAGE")
                    if self.accepts(one.body, first=one["redelivered"] == "false"):
                        client.send("ACK", id=one["ack"])
                    else:
                        client.send("NACK", id=one["ack"], requeue="false")


class SessionConsumer(Consumer):
    def consume(self, node: Node) -> None:
        client = open_session(node, self.place)
        with client.sock:
            while self.stays():
                if client.buffer or self.has_input(client.sock):
                    one = client.message()
                    self.recorder.delivery(self.place, one.payload)
                    if one.qos:
                        client.send_ack(rawmqtt.PUBACK, one.packet_id)


class StreamConsumer(Consumer):
    """Follows the end of a stream, so that an offset which changes later is noticed."""

    def consume(self, node: Node) -> None:
        with contextlib.closing(rawstream.Client.open(node.address("stream"), CONSUMER, PASSWORD,
                                                      self.place.vhost)) as client:
            client.subscribe(self.place.name, rawstream.LAST)
            while self.stays():
                if self.has_input(client.sock):
                    for offset, body in client.receive(1):
                        self.recorder.delivery(self.place, body, position=offset)


class RedisConsumer(Consumer):
    def consume(self, node: Node) -> None:
        with contextlib.closing(rawresp.Client(node.address("resp"))) as client:
            reply = client.call("AUTH", CONSUMER, PASSWORD)
            assert reply == "OK", reply
            client.send("PSUBSCRIBE", f"{self.prefix}/*")
            while self.stays():
                for reply in client.until_pong():
                    assert isinstance(reply, list), reply
                    if reply[0] == b"pmessage":
                        self.recorder.delivery(self.place, reply[3])
                time.sleep(POLL_SECONDS)


CONSUMERS: dict[str, type[Consumer]] = {
    "classic": QueueConsumer, "quorum": QueueConsumer, "session": SessionConsumer, "stream": StreamConsumer,
    "subscriber": RedisConsumer}
