"""A publisher for each protocol. No message is sent twice, and a refusal counts as no answer."""

import base64
import contextlib
import itertools
import random
from collections.abc import Iterator

import rawamqp
import rawamqp1
import rawmqtt
import rawresp
import rawstream
from management import path

from .client import Client, Message, Recorder, checksum, reading
from .definitions import PUBLISHER, address
from .sites import PASSWORD, Node, Site
from .topology import Place

# The largest are stored in several journal records.
SIZES, SIZE_WEIGHTS = [0, 300, 5_000, 150_000, 1_100_000], [40, 45, 12, 2, 1]
PREAMBLE = b"Some publishers' messages differ only after a long common start. " * 5
CONFIRMS_PER_STEP_MAX = 25  # Keeps a run on a slow machine from growing.


class Publisher(Client):
    can_be_transient = True

    def __init__(self, name: str, place: Place, site: Site, recorder: Recorder, seed: int) -> None:
        super().__init__(name, place, site, recorder, seed)
        self.contents = random.Random(f"{seed} {name} contents")
        self.preamble = self.contents.choice([b"", PREAMBLE])
        self.sent = self.confirmed = 0
        self.limit = CONFIRMS_PER_STEP_MAX

    def batches(self, size_max: int) -> Iterator[list[Message]]:
        while not self.stopping.wait(self.random.uniform(0.1, 0.7)):
            if self.confirmed < self.limit:
                yield [self._next() for _ in range(self.random.randint(1, size_max))]

    def singly(self) -> Iterator[Message]:
        return (message for message, in self.batches(1))

    def confirm(self, message: Message) -> None:
        self.recorder.record("confirm", message=message.name)
        self.confirmed += 1

    def retains(self) -> bool:
        return False

    def headers(self) -> dict[str, object] | None:
        return {"x-delay": self.random.randint(1, 4000)} if self.place.kind == "delayed" else None

    def _next(self) -> Message:
        self.sent += 1
        name, size = f"{self.name}:{self.sent}", self.contents.choices(SIZES, SIZE_WEIGHTS)[0]
        filler = self.contents.randbytes(self.contents.randint(size, size * 5 // 4))
        if self.contents.random() < 0.5:
            filler = filler[::2].hex().encode()
        body = self.preamble + filler + f"<{name}>".encode()
        if self.contents.random() < 0.2:
            body = reading(self.contents.randrange(1000), f"<{name}>")
        message = Message(name, self.sent, body,
                          persistent=not self.can_be_transient or self.contents.random() < 0.7, retain=self.retains())
        self.recorder.record("send", message=name, place=self.place.name, checksum=checksum(message.body),
                             persistent=message.persistent, retain=message.retain)
        return message


class AmqpPublisher(Publisher):
    def session(self, node: Node) -> None:
        with rawamqp.Conn.open(node.target(self.place.vhost, PUBLISHER, PASSWORD)) as conn:
            conn.channel(1)
            if self.random.random() < 0.25:
                self._with_transactions(conn)
            else:
                self._with_confirms(conn)

    def _send(self, conn: rawamqp.Conn, batch: list[Message]) -> None:
        conn.send_bytes(b"".join(conn.publish_frames(1, *address(self.place), one.body, {
            "delivery_mode": 1 + one.persistent, "headers": self.headers()}) for one in batch))

    def _with_transactions(self, conn: rawamqp.Conn) -> None:
        conn.call(1, "tx.select")
        for batch in self.batches(4):
            self._send(conn, batch)
            conn.call(1, "tx.commit")
            for message in batch:
                self.confirm(message)

    def _with_confirms(self, conn: rawamqp.Conn) -> None:
        conn.call(1, "confirm.select")
        tags = itertools.count(1)
        for batch in self.batches(4):
            waiting = {next(tags): one for one in batch}
            self._send(conn, batch)
            while waiting:
                answer = conn.expect(1, "basic.ack", "basic.nack")
                last = answer.delivery_tag
                for tag in [tag for tag in waiting if tag <= last] if answer.multiple else [last]:
                    message = waiting.pop(tag)
                    if answer.name == "basic.ack":
                        self.confirm(message)


class Amqp1Publisher(Publisher):
    def session(self, node: Node) -> None:
        exchange, key = address(self.place)
        conn = rawamqp1.Conn.open(node.address("amqp"), PUBLISHER, PASSWORD, hostname=f"vhost:{self.place.vhost}")
        with conn.sock:
            link = conn.session().sender(f"/exchanges/{exchange}/{key}" if exchange else f"/queues/{key}")
            for batch in self.batches(4):
                sent = [link.send(rawamqp1.message(one.body, {"durable": one.persistent}, self.headers()))
                        for one in batch]
                for message, delivery in zip(batch, sent, strict=True):
                    if link.outcome(delivery) == rawamqp1.ACCEPTED:
                        self.confirm(message)


class HttpPublisher(Publisher):
    def session(self, node: Node) -> None:
        exchange, key = address(self.place)
        api = node.api().as_user(PUBLISHER, PASSWORD)
        for message in self.singly():
            if api.post(path("exchanges", self.place.vhost, exchange or "amq.default", "publish"), {
                    "routing_key": key, "payload": base64.b64encode(message.body).decode(),
                    "payload_encoding": "base64", "properties": {"delivery_mode": 1 + message.persistent}})["routed"]:
                self.confirm(message)


class MqttPublisher(Publisher):
    """Each message has its own topic, so no retained message replaces another."""

    can_be_transient = False

    def retains(self) -> bool:
        return self.contents.random() < 0.3

    def session(self, node: Node) -> None:
        client = rawmqtt.Client.connect(*node.address("mqtt"), self.name, self.random.choice([4, 5]), user=PUBLISHER,
                                        password=PASSWORD)
        with client.sock:
            for message in self.singly():
                qos = self.random.choice([1, 2])
                packet_id = client.publish(f"{self.place.name}/{self.name}/{message.number}", message.body, qos,
                                           message.retain, wait=False)
                if client.ack(rawmqtt.PUBACK if qos == 1 else rawmqtt.PUBREC, packet_id).reason >= 0x80:
                    continue
                self.confirm(message)
                if qos == 2:
                    client.send_ack(rawmqtt.PUBREL, packet_id)
                    client.ack(rawmqtt.PUBCOMP, packet_id)


class RedisPublisher(Publisher):
    can_be_transient = False

    def session(self, node: Node) -> None:
        with contextlib.closing(rawresp.Client(node.address("resp"))) as client:
            reply = client.call("AUTH", PUBLISHER, PASSWORD)
            assert reply == "OK", reply
            for message in self.singly():
                reply = client.call("PUBLISH", f"{self.place.name}/{self.name}", message.body)
                assert isinstance(reply, int), reply
                self.confirm(message)


class StreamPublisher(Publisher):
    """A message that is not persistent has no header section. Some batches are compressed."""

    def session(self, node: Node) -> None:
        with contextlib.closing(rawstream.Client.open(node.address("stream"), PUBLISHER, PASSWORD,
                                                      self.place.vhost)) as client:
            client.declare_publisher(self.place.name)
            for batch in self.batches(4):
                if not any(one.persistent for one in batch):
                    entries = {batch[-1].number: rawstream.sub_batch([one.body for one in batch])}
                else:
                    entries = {one.number: rawstream.sized(rawamqp1.message(one.body)) if one.persistent
                               else rawstream.entry(one.body) for one in batch}
                codes = client.publish_entries(entries)
                assert codes == {rawstream.OK}, codes
                for message in batch:
                    self.confirm(message)


class StompPublisher(Publisher):
    """A batch of several messages is a transaction."""

    def session(self, node: Node) -> None:
        exchange, key = address(self.place)
        destination = f"/exchange/{exchange}/{key}" if exchange else f"/amq/queue/{key}"

        def headers(message: Message) -> dict[str, object]:
            return {"destination": destination, "content_length": len(message.body),
                    "persistent": str(message.persistent).lower()}

        with node.stomp(self.place.vhost, PUBLISHER) as client:
            for batch in self.batches(3):
                if len(batch) == 1:
                    client.call("SEND", batch[0].body, **headers(batch[0]))
                else:
                    client.send("BEGIN", transaction="batch")
                    for message in batch:
                        client.send("SEND", message.body, transaction="batch", **headers(message))
                    client.call("COMMIT", transaction="batch")
                for message in batch:
                    self.confirm(message)


PUBLISHERS: dict[str, type[Publisher]] = {
    "amqp": AmqpPublisher, "amqp1": Amqp1Publisher, "http": HttpPublisher, "mqtt": MqttPublisher,
    "redis": RedisPublisher, "stream": StreamPublisher, "stomp": StompPublisher}
