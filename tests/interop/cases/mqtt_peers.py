"""A publisher and a subscriber that keep their half of a session over any number of connections (§4.3, §4.4).

They do what the standard asks of a client and no more, so what they count as lost or doubled is the broker's.
"""

import collections

from mqtt_fixtures import durable

import rawmqtt
from rawmqtt import PUBACK, PUBCOMP, PUBREC, PUBREL

GONE = (rawmqtt.Closed, ConnectionError)


class Peer:
    def __init__(self, address, client_id, level, qos):
        self.address, self.client_id, self.level, self.qos = address, client_id, level, qos
        self.client = rawmqtt.Client.connect(*address, client_id, present=False, **durable(level))

    def resume(self):
        self.client = rawmqtt.Client.connect(*self.address, self.client_id, present=True, **durable(self.level))


class Publisher(Peer):
    """Publishes 0, 1, 2 … to the topic that is its client identifier.

    It has as many packet identifiers as its window: each is used again as soon as it is free."""

    def __init__(self, address, client_id, level, qos, window):
        super().__init__(address, client_id, level, qos)
        self.free = list(range(1, window + 1))
        self.unanswered = {}  # Numbers by packet identifier, oldest first.
        self.released = []
        self.count = 0

    def resume(self):
        super().resume()
        for packet_id in self.released:
            self.client.send_ack(PUBREL, packet_id)
        for packet_id in self.unanswered:
            self.send(packet_id, dup=True)

    def send(self, packet_id, dup=False):
        payload = b"%d" % self.unanswered[packet_id]
        self.client.publish(self.client_id, payload, self.qos, packet_id=packet_id, dup=dup, wait=False)

    def step(self, count_max=float("inf")):
        """Fills the window and handles one answer."""
        while self.free and self.count < count_max:
            packet_id = self.free.pop()
            self.unanswered[packet_id] = self.count
            self.count += 1
            self.send(packet_id)
        first, body = self.client.read()
        kind, (packet_id, rest) = first >> 4, rawmqtt.split_value("h", body)
        if kind == PUBCOMP:
            self.released.remove(packet_id)
        else:
            assert kind == (PUBREC if self.qos == 2 else PUBACK) and rest[:1] in (b"", b"\0"), (first, body)
            del self.unanswered[packet_id]
        if kind == PUBREC:
            self.released.append(packet_id)
            self.client.send_ack(PUBREL, packet_id)
        else:
            self.free.append(packet_id)

    def finish(self, count=0):
        """Until at least so many are published, and all are answered."""
        while self.count < count or self.unanswered or self.released:
            self.step(count)


class Subscriber(Peer):
    """`got` has the numbers that an application would be handed, by topic."""

    def __init__(self, address, client_id, level, qos, wanted):
        super().__init__(address, client_id, level, qos)
        assert self.client.subscribe((wanted, qos)) == [qos]
        self.received = {}  # Messages of QoS 2 by packet identifier, until PUBREL.
        self.got = collections.defaultdict(list)

    def step(self):
        """Handles one packet."""
        first, body = self.client.read()
        if first >> 4 == PUBREL:
            packet_id, _ = rawmqtt.split_value("h", body)
            self.received.pop(packet_id, None)
            self.client.send_ack(PUBCOMP, packet_id)
            return
        message = self.client.message_of(first, body)
        if message.packet_id in self.received:
            assert message == self.received[message.packet_id]._replace(dup=True), "MQTT-4.4.0-1, MQTT-3.3.1-1"
        else:
            self.got[message.topic].append(int(message.payload))
        if message.qos == 2:
            self.received[message.packet_id] = message
        self.client.send_ack(PUBREC if message.qos == 2 else PUBACK, message.packet_id)

    def finish(self, topic, number):
        """Until that message has come, and all are released."""
        while number not in self.got[topic] or self.received:
            self.step()
