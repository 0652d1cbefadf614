"""Publishers that record which messages were acknowledged, and read them back after the restart."""

import abc
import random
import select
import struct
import time

import broker
import rawamqp
import rawmqtt

DISCONNECTED = (OSError, rawamqp.Closed, rawamqp.ConnectionClosed, rawmqtt.Closed)


class Stream(abc.ABC):
    """Messages 1, 2, ... of one round, to one queue or session. The bodies have 100 to 2,000 bytes."""

    rate: int  # messages per second, at most
    window: int  # unacknowledged messages, at most

    def __init__(self, name: str, node: broker.Broker, round_number: int) -> None:
        self.name, self.node, self.prefix = name, node, f"{name} {round_number} ".encode()
        self.sent: list[bytes] = []
        self.waiting: set[int] = set()
        self.acknowledged: set[int] = set()
        self.acknowledged_before_cut: set[int] = set()
        self.is_connected = True

    def step(self, seconds: float) -> None:
        """Sends what is due that long after the start, and reads the acknowledgements that have arrived."""
        try:
            while self.is_connected and self.receive():
                pass
            while self.is_connected and len(self.sent) < self.rate * seconds and len(self.waiting) < self.window:
                number = len(self.sent) + 1
                head = self.prefix + b"%d " % number
                self.sent.append(head + random.randbytes(random.randint(100, 2000) - len(head)))
                self.waiting.add(number)
                self.send(number, self.sent[-1])
        except DISCONNECTED:
            self.is_connected = False

    def lost(self) -> set[int]:
        """The acknowledged messages that the restarted broker does not deliver, byte for byte."""
        found = set(self.read_back(self.prefix + b"end"))
        return {number for number in self.acknowledged if self.sent[number - 1] not in found}

    @abc.abstractmethod
    def send(self, number: int, body: bytes) -> None: ...

    @abc.abstractmethod
    def receive(self) -> bool:
        """Handles one reply; false if none has arrived."""

    @abc.abstractmethod
    def read_back(self, marker: bytes) -> list[bytes]:
        """Publishes the marker and consumes all that comes before it."""

    @abc.abstractmethod
    def close(self) -> None: ...


class Amqp(Stream):
    """Persistent messages with publisher confirms, to a durable queue."""

    rate, window = 4000, 100

    def __init__(self, queue_type: str, node: broker.Broker, round_number: int) -> None:
        super().__init__(f"AMQP {queue_type} queue", node, round_number)
        self.queue = queue_type
        self.connect()

    def connect(self) -> None:
        self.conn = rawamqp.Conn.open(rawamqp.Target(self.node.host, self.node.port))
        self.conn.call(self.conn.channel(), "confirm.select")
        self.conn.call(1, "queue.declare", queue=self.queue, durable=True, arguments={"x-queue-type": self.queue})

    def send(self, number: int, body: bytes) -> None:
        self.conn.publish(1, "", self.queue, body, {"delivery_mode": 2})

    def receive(self) -> bool:
        if not self.conn.buffer and not self.conn.eof and not select.select([self.conn.sock], [], [], 0)[0]:
            return False
        reply = self.conn.expect(1, "basic.ack", "basic.nack")
        tag = reply.delivery_tag
        numbers = {number for number in self.waiting if number <= tag} if reply.multiple else {tag}
        self.waiting -= numbers
        if reply.name == "basic.ack":
            self.acknowledged |= numbers
        return True

    def read_back(self, marker: bytes) -> list[bytes]:
        self.connect()
        for _ in range(20):  # A queue may refuse messages while it recovers.
            self.send(0, marker)
            if self.conn.expect(1, "basic.ack", "basic.nack").name == "basic.ack":
                break
            time.sleep(0.5)
        else:
            raise broker.BrokerFailed(f"the {self.name} refuses messages:\n{self.node.log_tail()}")
        self.conn.call(1, "basic.qos", prefetch_count=1000)
        self.conn.call(1, "basic.consume", queue=self.queue)
        bodies: list[bytes] = []
        while marker not in bodies[-1:]:
            delivery = self.conn.expect(1, "basic.deliver", timeout=120)
            bodies.append(delivery.body)
            if len(bodies) % 100 == 0 or delivery.body == marker:
                self.conn.send(1, "basic.ack", delivery_tag=delivery.delivery_tag, multiple=True)
        self.conn.close()
        return bodies

    def close(self) -> None:
        self.conn.abort()


class Mqtt(Stream):
    """Messages for an offline persistent session. PUBACK and PUBREC count as acknowledgements."""

    # Within mosquitto's default limits: 1,000 messages queued for a session, and 20 in flight.
    rate, window = 800, 20

    def __init__(self, qos: int, node: broker.Broker, round_number: int, port: int) -> None:
        super().__init__(f"MQTT QoS {qos}", node, round_number)
        self.qos, self.topic, self.port = qos, f"qos{qos}", port
        self.subscriber().disconnect()
        rawmqtt.Client.connect(node.host, port, f"publisher{qos}").disconnect()  # Ends the last round's session.
        self.client = self.publisher()

    def publisher(self) -> rawmqtt.Client:
        return rawmqtt.Client.connect(self.node.host, self.port, f"publisher{self.qos}", clean=False)

    def subscriber(self) -> rawmqtt.Client:
        client = rawmqtt.Client(self.node.host, self.port)
        client.send_connect(self.topic, clean=False)
        if not client.connack().present:
            client.subscribe((self.topic, self.qos))
        return client

    def send(self, number: int, body: bytes) -> None:
        self.client.publish(self.topic, body, self.qos, packet_id=number, wait=False)

    def receive(self) -> bool:
        if not self.client.buffer and not select.select([self.client.sock], [], [], 0)[0]:
            return False
        first, body = self.client.read()
        (number,) = struct.unpack(">H", body)
        if first >> 4 == rawmqtt.PUBREC:
            self.acknowledged.add(number)
            self.client.send_ack(rawmqtt.PUBREL, number)
        else:
            self.waiting.remove(number)
            if first >> 4 == rawmqtt.PUBACK:
                self.acknowledged.add(number)
        return True

    def read_back(self, marker: bytes) -> list[bytes]:
        subscriber, self.client = self.subscriber(), self.publisher()
        # A broker may hold a QoS 2 message until its PUBREL, which the client sends again (MQTT 3.1.1 §4.4).
        for number in sorted(self.waiting & self.acknowledged):
            self.client.send_ack(rawmqtt.PUBREL, number)
            self.client.ack(rawmqtt.PUBCOMP, number)
        self.client.publish(self.topic, marker, self.qos, packet_id=len(self.sent) + 1)
        self.client.disconnect()
        bodies: list[bytes] = []
        unreleased: set[int] = set()
        while marker not in bodies[-1:] or unreleased:
            first, body = subscriber.read()
            if first >> 4 == rawmqtt.PUBREL:
                (packet_id,) = struct.unpack(">H", body)
                unreleased.discard(packet_id)
                subscriber.send_ack(rawmqtt.PUBCOMP, packet_id)
                continue
            message = subscriber.message_of(first, body)
            bodies.append(message.payload)
            subscriber.send_ack(rawmqtt.PUBACK if self.qos == 1 else rawmqtt.PUBREC, message.packet_id)
            if self.qos == 2:
                unreleased.add(message.packet_id)
        subscriber.disconnect()
        return bodies

    def close(self) -> None:
        self.client.abort()
