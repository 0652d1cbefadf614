"""Plays the steps of a conversation against one broker, and notes what each client is sent as events.

An event is a dict with `packet` and its fields. What a server may choose freely is checked and then left out:
its packet identifiers (`again` says that one came back with its message), its topic aliases, its reason strings.
"""

import contextlib
import socket

import rawmqtt
from conversation import GROUP_IDENTIFIERS, LONG_SECONDS
from rawmqtt import PUBACK, PUBCOMP, PUBREC, PUBREL, prop, properties_of, split_properties, split_value, text

NAMES = ("- CONNECT CONNACK PUBLISH PUBACK PUBREC PUBREL PUBCOMP SUBSCRIBE SUBACK UNSUBSCRIBE UNSUBACK PINGREQ PINGRESP "
         "DISCONNECT AUTH").split()
CONNECT_PROPERTIES = {"expiry": (0x11, "i"), "receive_max": (0x21, "h"), "alias_max": (0x22, "h"),
                      "packet_bytes_max": (0x27, "i")}
STRAY_ID = 60_000
FENCE_ID = b"\xff\xff"


class Side:
    """All clients of a conversation at one broker. Their names and topics begin with `stem`."""

    def __init__(self, address, stem, node=None):
        self.address, self.stem, self.node, self.clients = address, stem, node, {}

    def act(self, verb, number, options):
        client = self.clients.setdefault(number, Client(self.address, self.stem, number))
        for one in self.clients.values():
            one.events = []
            one.step += 1
        if verb == "crash":
            self.crash()
        elif client.link or verb == "connect":
            getattr(client, verb)(**options)
            client.catch_up()

    def crash(self):
        """Kills the node, if this side has one, while nobody is connected: nobody may notice afterwards."""
        if self.node and not any(client.link for client in self.clients.values()):
            last = rawmqtt.Client.connect(*self.address)
            last.publish("commit", b"takes along the acknowledgements that nobody waits for", 1, retain=True)
            last.abort()
            self.node.kill9()
            self.node.start()

    def look(self):
        """The events of this step by client, once nobody is sent any more."""
        for client in self.clients.values():
            client.catch_up()
        return {number: [dict(event) for event in client.events] for number, client in self.clients.items()}

    def end(self):
        for client in self.clients.values():
            if client.link:
                client.link.abort()


class Client:
    def __init__(self, address, stem, number):
        self.address, self.stem, self.number = address, stem, number
        self.link, self.events, self.step, self.packet_id = None, [], 0, 0
        self.will, self.will_delay, self.is_kept, self.withholds = None, None, False, False
        self.limits, self.aliases_in, self.aliases_out = {}, {}, {}
        self.open = {}  # Deliveries by packet identifier: when and what came, which answer is owed.

    # The verbs.

    def connect(self, level, clean=False, will=None, will_delay=None, withholds=False, **limits):
        clean = clean and not self.will_delay  # README.md, "will at the session's end".
        if self.link and self.will and not self.will_delay and self.is_kept and not clean:
            self.leave(silently=True)  # README.md, "will at a take-over".
        self.is_kept = bool(limits.get("expiry")) if level == 5 else not clean
        self.will, self.will_delay = will, will_delay if self.is_kept else None  # "will at the session's end".
        link = rawmqtt.Client(*self.address, level)
        if will:
            properties = encoded(will.get("properties", [])) + optional(0x18, self.will_delay, "i")
            will = self.name(will["topic"]), will["payload"], will["qos"], will.get("retain", False), properties
        properties = b"".join(optional(number, limits.get(key), kind) for key, (number, kind) in CONNECT_PROPERTIES.items())
        link.send_connect(f"{self.stem}-{self.number}", clean, will=will, properties=properties)
        answer = link.connack()
        self.read_to_the_end()
        self.link, self.withholds, self.limits = link, withholds, limits
        self.aliases_in, self.aliases_out = {}, {}
        self.note("CONNACK", present=answer.present, reason=answer.reason, told=self.take_properties(answer.properties)[0])
        if not answer.present:
            self.open = {}
        for delivery in self.open.values():
            delivery.update(owed=None, step=self.step)

    def leave(self, silently=False, reason=0, expiry=None):
        if silently:
            self.link.sock.shutdown(socket.SHUT_WR)
        else:
            if self.will_delay:
                expiry = None  # README.md, "will at the session's end".
            if self.will and reason:
                reason = 0x04  # README.md, "will after an error".
            body = bytes([reason]) + self.link.properties(optional(0x11, expiry, "i"))
            self.link.send(0xE0, body if self.link.level == 5 else b"")
        self.read_to_the_end()

    def subscribe(self, filters, identifier=None):
        mask = 0xFF if self.link.level == 5 else 3
        body = b"".join(text(self.name(wanted)) + bytes([options & mask]) for wanted, options in filters)
        self.link.send(0x82, self.next_id().to_bytes(2, "big") + self.link.properties(optional(0x0B, identifier, "v")) + body)

    def unsubscribe(self, filters):
        body = b"".join(text(self.name(wanted)) for wanted in filters)
        self.link.send(0xA2, self.next_id().to_bytes(2, "big") + self.link.properties() + body)

    def publish(self, topic, payload, qos, retain=False, properties=(), padding=0, alias=None):
        name, properties = self.name(topic), encoded(properties)
        if alias and self.link.level == 5:
            properties += prop(0x23, alias, "h")
            if self.aliases_out.get(alias) == topic:
                name = ""
            self.aliases_out[alias] = topic
        self.link.publish(name, payload.ljust(padding).encode(), qos, retain, self.next_id(), False, properties, wait=False)

    def cut_publish(self, topic, payload, qos, cuts, retain=False, properties=()):
        """A publisher beside this client loses its connection after PUBREC, and repeats its message."""
        for attempt in range(cuts + 1):
            link = rawmqtt.Client.connect(*self.address, f"{self.stem}-cut", self.link.level, clean=False,
                                          properties=prop(0x11, LONG_SECONDS, "i"))
            link.publish(self.name(topic), payload.encode(), qos, retain, 1, attempt > 0, encoded(properties), wait=False)
            self.note("PUBREC", reason=link.ack(PUBREC, 1).reason)
            if attempt == cuts:
                link.send_ack(PUBREL, 1)
                self.note("PUBCOMP", reason=link.ack(PUBCOMP, 1).reason)
            link.abort()

    def answer(self, count=None, reason=None):
        """The oldest answers that are owed."""
        owed = sorted((one["step"], one["what"], packet_id) for packet_id, one in self.open.items() if one["owed"])
        for *_, packet_id in owed[:count]:
            kind, self.open[packet_id]["owed"] = self.open[packet_id]["owed"], None
            refusal = reason if self.link.level == 5 and kind != PUBCOMP else None
            self.link.send_ack(kind, packet_id, refusal)
            if kind != PUBREC or refusal:
                del self.open[packet_id]

    def mistake(self, which):
        link, topic = self.link, self.name("a")
        if which.startswith("stray "):
            return link.send_ack(NAMES.index(which.removeprefix("stray ")), STRAY_ID)
        if link.level < 5 and which.startswith(("alias", "shared")):
            return None
        if which == "second CONNECT" and (self.will or self.is_kept):
            return None  # README.md, "state at a second CONNECT".
        return {
            "second CONNECT": lambda: link.send_connect(f"{self.stem}-again"),
            "wildcard in a name": lambda: link.publish(f"{topic}/+"),
            "bad filter": lambda: self.subscribe([("#/a", 0)]),
            "identifier 0": lambda: link.send(0x32, text(topic) + b"\0\0" + link.properties()),
            "QoS 3": lambda: link.publish(topic, qos=3),
            "alias 0": lambda: link.publish(topic, properties=prop(0x23, 0, "h")),
            "alias too high": lambda: link.publish(topic, properties=prop(0x23, 11, "h")),
            "alias unknown": lambda: link.publish("", properties=prop(0x23, 9, "h")),
            "shared with no local": lambda: self.subscribe([("$share/g/a", 4)]),
        }[which]()

    # What comes.

    def catch_up(self):
        """Unsubscribes from nothing until only the answer comes. A PINGRESP would pass what waits for the disk."""
        while self.link:
            count = len(self.events)
            with contextlib.suppress(ConnectionError):
                self.link.send(0xA2, FENCE_ID + self.link.properties() + text("fence"))
            while self.read():
                pass
            if count == len(self.events):
                return

    def read_to_the_end(self):
        self.withholds = True
        while self.link:
            self.read()

    def read(self):
        """Handles one packet; False at the fence and at the end."""
        try:
            first, body = self.link.read()
        except (rawmqtt.Closed, ConnectionError, TimeoutError) as error:
            self.note("no answer" if isinstance(error, TimeoutError) else "close")
            self.link.abort()
            self.link = None
            return False
        if first >> 4 == rawmqtt.UNSUBACK and body.startswith(FENCE_ID):
            return False
        with contextlib.suppress(ConnectionError):
            self.on_packet(first, body)
            if not self.withholds:
                self.answer()
        return True

    def on_packet(self, first, body):
        kind, (packet_id, rest) = first >> 4, split_value("h", body)
        if kind == rawmqtt.PUBLISH:
            self.on_message(self.link.message_of(first, body))
        elif kind == PUBREL:
            delivery = self.open.setdefault(packet_id, {"step": self.step, "what": ("?", "?", 2)})
            delivery["owed"] = PUBCOMP
            self.note("PUBREL", topic=delivery["what"][0], payload=delivery["what"][1], reason=sum(rest[:1]),
                      group=delivery.get("group"))
        elif kind in (PUBACK, PUBREC, PUBCOMP):
            self.note(NAMES[kind], id=packet_id, reason=sum(rest[:1]))
            if kind == PUBREC:
                self.link.send_ack(PUBREL, packet_id)
        elif kind in (rawmqtt.SUBACK, rawmqtt.UNSUBACK):
            self.note(NAMES[kind], id=packet_id, reasons=list(self.take_properties(rest)[1]))
        else:
            self.note(NAMES[kind], reason=sum(body[:1]))

    def on_message(self, message):
        properties, topic = properties_of(message.properties), message.topic
        for alias in properties.pop(0x23, []):
            if not 0 < alias <= self.limits.get("alias_max", 0):
                self.note("alias out of range")
            topic = self.aliases_in[alias] = topic or self.aliases_in.get(alias, "an unknown alias")
        if 0x02 in properties:
            properties[0x02] = [round(seconds, -3) for seconds in properties[0x02]]
        what = topic.removeprefix(f"{self.stem}/"), message.payload.decode().rstrip(), message.qos
        again = message.packet_id in self.open
        identifiers = sorted(properties.pop(0x0B, []))
        group = next((one for one in identifiers if one in GROUP_IDENTIFIERS), None)
        if message.qos:
            delivery = self.open.setdefault(message.packet_id, {"step": self.step, "what": what, "group": group})
            delivery["owed"] = PUBACK if message.qos == 1 else PUBREC
            if delivery["what"] != what:
                self.note("busy identifier")
        self.note("PUBLISH", topic=what[0], payload=what[1], bytes=len(message.payload), qos=message.qos,
                  retain=message.retain, dup=message.dup, again=again, identifiers=identifiers, group=group,
                  properties=properties)

    def note(self, packet, **fields):
        self.events.append({"packet": packet, **fields})

    def take_properties(self, raw):
        if self.link.level < 5:
            return {}, raw
        properties, rest = split_properties(raw)
        return properties_of(properties), rest

    def name(self, topic):
        if topic.startswith("$share/"):
            _, group, wanted = topic.split("/", 2)
            return f"$share/{group}/{self.stem}/{wanted}"
        return f"{self.stem}/{topic}"

    def next_id(self):
        self.packet_id += 1
        return self.packet_id


def encoded(properties):
    return b"".join(prop(*one) for one in properties)


def optional(number, value, kind):
    return b"" if value is None else prop(number, value, kind)
