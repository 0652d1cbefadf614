"""A client of AMQP 1.0 that gives tests control of every frame. It shares no code with the broker."""

import itertools
import socket
import struct
import uuid
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple, Self

WAIT_SECONDS = 60
SASL_HEADER, AMQP_HEADER = b"AMQP\x03\x01\0\0", b"AMQP\0\x01\0\0"
UNSETTLED, SETTLED, MIXED = 0, 1, 2


class Number(int):
    """An integer of a type other than long."""

    code, layout = 0x81, "q"

    def __repr__(self) -> str:
        return f"{type(self).__name__}({int(self)})"


def _number(name: str, code: int, layout: str) -> type[Number]:
    return type(name, (Number,), {"code": code, "layout": layout})


UByte, UShort, UInt = _number("UByte", 0x50, "B"), _number("UShort", 0x60, "H"), _number("UInt", 0x70, "I")
Byte, Short, Int = _number("Byte", 0x51, "b"), _number("Short", 0x61, "h"), _number("Int", 0x71, "i")
ULong, Timestamp = _number("ULong", 0x80, "Q"), _number("Timestamp", 0x83, "q")


class Symbol(str):
    def __repr__(self) -> str:
        return f":{self}"


class Array(list[Any]):
    """Only arrays of symbols are encoded."""


class Raw(bytes):
    """A value that is already encoded."""


class Described(NamedTuple):
    descriptor: Any
    value: Any


class Closed(Exception):
    """The broker has ended a link, the session or the connection."""

    def __init__(self, frame: "Composite") -> None:
        super().__init__(frame)
        self.scope = frame.kind
        self.condition = frame.error.condition if frame.error else None
        self.description = frame.error.description if frame.error else None
        self.info = frame.error.info if frame.error else None


_TYPES: dict[str, Callable[[Any], Any]] = {"": lambda value: value, "B": UByte, "H": UShort, "I": UInt, "L": ULong,
                                           "S": Symbol, "T": Timestamp}
_COMPOSITES = {
    0x10: "open container_id hostname max_frame_size:I channel_max:H idle_time_out:I outgoing_locales incoming_locales "
          "offered_capabilities desired_capabilities properties",
    0x11: "begin remote_channel:H next_outgoing_id:I incoming_window:I outgoing_window:I handle_max:I",
    0x12: "attach name handle:I role snd_settle_mode:B rcv_settle_mode:B source target unsettled incomplete_unsettled "
          "initial_delivery_count:I max_message_size:L offered_capabilities desired_capabilities properties",
    0x13: "flow next_incoming_id:I incoming_window:I next_outgoing_id:I outgoing_window:I handle:I delivery_count:I "
          "link_credit:I available:I drain echo properties",
    0x14: "transfer handle:I delivery_id:I delivery_tag message_format:I settled more rcv_settle_mode:B state resume "
          "aborted batchable",
    0x15: "disposition role first:I last:I settled state batchable",
    0x16: "detach handle:I closed error", 0x17: "end error", 0x18: "close error",
    0x1D: "error condition:S description info",
    0x23: "received section_number:I section_offset:L", 0x24: "accepted", 0x25: "rejected error", 0x26: "released",
    0x27: "modified delivery_failed undeliverable_here message_annotations",
    0x28: "source address durable:I expiry_policy:S timeout:I dynamic dynamic_node_properties distribution_mode:S "
          "filter default_outcome outcomes capabilities",
    0x29: "target address durable:I expiry_policy:S timeout:I dynamic dynamic_node_properties capabilities",
    0x2B: "delete-on-close", 0x30: "coordinator capabilities",
    0x40: "sasl-mechanisms mechanisms", 0x41: "sasl-init mechanism:S initial_response hostname",
    0x42: "sasl-challenge challenge", 0x43: "sasl-response response", 0x44: "sasl-outcome code:B data",
    0x70: "header durable priority:B ttl:I first_acquirer delivery_count:I",
    0x73: "properties message_id user_id to subject reply_to correlation_id content_type:S content_encoding:S "
          "absolute_expiry_time:T creation_time:T group_id group_sequence:I reply_to_group_id",
}
_FIELDS = {kind: (code, {field.partition(":")[0]: _TYPES[field.partition(":")[2]] for field in fields})
           for code, (kind, *fields) in ((code, text.split()) for code, text in _COMPOSITES.items())}
_BY_NAME = {f"amqp:{kind}:list": code for kind, (code, _) in _FIELDS.items()}


class Composite:
    """A described list with named fields. Those that are not set read as None."""

    def __init__(self, kind: str, /, **fields: Any) -> None:
        self.kind, self.channel, self.payload = kind, 0, b""
        self.fields = {name: _FIELDS[kind][1][name](value) for name, value in fields.items() if value is not None}

    def __getattr__(self, name: str) -> Any:
        if name not in _FIELDS[self.kind][1]:
            raise AttributeError(name)
        return self.fields.get(name)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Composite) and (self.kind, self.fields) == (other.kind, other.fields)

    def __repr__(self) -> str:
        return f"{self.kind}{self.fields}"


ACCEPTED, RELEASED, REJECTED = Composite("accepted"), Composite("released"), Composite("rejected")


def _compound(code: int, values: Iterable[Any]) -> bytes:
    parts = [encode(one) for one in values]
    return struct.pack(">BII", code, 4 + sum(map(len, parts)), len(parts)) + b"".join(parts)


def encode(value: Any) -> bytes:
    match value:
        case None | bool():
            return {None: b"\x40", True: b"\x41", False: b"\x42"}[value]
        case Raw():
            return value
        case int():
            kind = value if isinstance(value, Number) else Number
            return struct.pack(f">B{kind.layout}", kind.code, value)
        case float():
            return struct.pack(">Bd", 0x82, value)
        case uuid.UUID():
            return b"\x98" + value.bytes
        case str() | bytes():
            code = 0xA3 if isinstance(value, Symbol) else 0xA1 if isinstance(value, str) else 0xA0
            raw = value.encode() if isinstance(value, str) else value
            return (bytes([code, len(raw)]) if len(raw) < 256 else struct.pack(">BI", code | 0x10, len(raw))) + raw
        case Described(descriptor, content):
            is_small = isinstance(descriptor, int) and descriptor < 256
            head = bytes([0x53, descriptor]) if is_small else encode(
                ULong(descriptor) if isinstance(descriptor, int) else Symbol(descriptor))
            return b"\0" + head + encode(content)
        case Composite():
            code, names = _FIELDS[value.kind]
            values = [value.fields.get(name) for name in names]
            while values and values[-1] is None:
                values.pop()
            return encode(Described(code, values))
        case Array():
            content = b"".join(struct.pack(">I", len(one)) + one.encode() for one in value)
            return struct.pack(">BIIB", 0xF0, 5 + len(content), len(value), 0xB3) + content
        case dict():
            return _compound(0xD1, itertools.chain.from_iterable(value.items()))
    return _compound(0xD0, value)


_CONSTANTS = {0x40: None, 0x41: True, 0x42: False, 0x43: UInt(0), 0x44: ULong(0)}
_FIXED: dict[int, tuple[str, Callable[[Any], Any]]] = {
    **{kind.code: (kind.layout, kind) for kind in (UByte, UShort, UInt, ULong, Byte, Short, Int, Timestamp)},
    0x52: ("B", UInt), 0x53: ("B", ULong), 0x54: ("b", Int), 0x55: ("b", int), 0x81: ("q", int), 0x56: ("B", bool),
    0x72: ("f", float), 0x82: ("d", float), 0x98: ("16s", lambda raw: uuid.UUID(bytes=raw)),
    0x73: ("4s", Raw), 0x74: ("4s", Raw), 0x84: ("8s", Raw), 0x94: ("16s", Raw)}


class Reader:
    def __init__(self, data: bytes) -> None:
        self.data, self.at = data, 0

    def unpack(self, layout: str) -> Any:
        value = struct.unpack_from(f">{layout}", self.data, self.at)[0]
        self.at += struct.calcsize(f">{layout}")
        return value

    def value(self) -> Any:
        code = self.unpack("B")
        if code:
            return self.content(code)
        descriptor, value = self.value(), self.value()
        text = _COMPOSITES.get(_BY_NAME.get(descriptor, descriptor))
        if text is None:
            return Described(descriptor, value)
        found = Composite(text.split()[0])
        found.fields = {name: one for name, one in zip(_FIELDS[found.kind][1], value, strict=False) if one is not None}
        return found

    def content(self, code: int) -> Any:
        if code in _CONSTANTS or code == 0x45:
            return _CONSTANTS.get(code, [])
        if code in _FIXED:
            return _FIXED[code][1](self.unpack(_FIXED[code][0]))
        width = "I" if code & 0x10 else "B"
        raw = self.unpack(f"{self.unpack(width)}s")
        if code < 0xC0:
            return raw if code & 3 == 0 else raw.decode() if code & 3 == 1 else Symbol(raw.decode())
        inner = Reader(raw)
        count, shared = inner.unpack(width), inner.unpack("B") if code >= 0xE0 else 0
        values = [inner.content(shared) if shared else inner.value() for _ in range(count)]
        assert inner.at == len(raw), "a compound value has a wrong size"
        if code & 1:
            assert len(set(values[::2])) * 2 == count, "a map repeats a key"
            return dict(zip(values[::2], values[1::2], strict=True))
        return Array(values) if shared else values


def symbols(entries: dict[str, Any] | None) -> dict[Symbol, Any] | None:
    return None if entries is None else {Symbol(key): value for key, value in entries.items()}


def message(body: Any = b"", header: dict[str, Any] | None = None, annotations: dict[str, Any] | None = None,
            application: dict[str, Any] | None = None, **properties: Any) -> bytes:
    """Bytes become a data section, and anything else a value section. It is durable unless `header` is given."""
    sections: list[Any] = [Composite("header", **({"durable": True} if header is None else header))]
    sections += [Described(0x72, symbols(annotations))] if annotations else []
    sections += [Composite("properties", **properties)] if properties else []
    sections += [Described(0x74, application)] if application else []
    sections += [body if isinstance(body, Raw) else Described(0x75 if isinstance(body, bytes) else 0x77, body)]
    return b"".join(map(encode, sections))


class Message:
    def __init__(self, raw: bytes, transfer: Composite | None = None) -> None:
        self.id: int | None = transfer.delivery_id if transfer else None
        self.settled = bool(transfer and transfer.settled)
        self.header, self.properties = Composite("header"), Composite("properties")
        self.annotations: dict[str, Any] = {}
        self.application: dict[str, Any] = {}
        self.body: Any = None
        self.bare = self.footer = b""
        reader = Reader(raw)
        while (start := reader.at) < len(raw):
            section = reader.value()
            code = _FIELDS[section.kind][0] if isinstance(section, Composite) else section.descriptor
            name = {0x70: "header", 0x72: "annotations", 0x73: "properties", 0x74: "application"}.get(code)
            if name:
                setattr(self, name, section if isinstance(section, Composite) else section.value)
            elif code == 0x78:
                self.footer = raw[start:reader.at]
            elif code != 0x71:
                self.body = self.body + section.value if self.body else section.value
            if code not in (0x70, 0x71, 0x72, 0x78):
                self.bare += raw[start:reader.at]


def frame(performative: Any, channel: int = 0, payload: bytes = b"") -> bytes:
    is_sasl = isinstance(performative, Composite) and performative.kind.startswith("sasl")
    body = encode(performative) + payload
    return struct.pack(">IBBH", 8 + len(body), 2, is_sasl, channel) + body


class Conn:
    def __init__(self, place: tuple[str, int] | socket.socket) -> None:
        self.sock = place if isinstance(place, socket.socket) else socket.create_connection(place, WAIT_SECONDS)
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input, self.heartbeats = bytearray(), 0
        self.inbox: list[Composite] = []
        self.sessions: dict[int, Session] = {}
        self.opened = Composite("open")

    @classmethod
    def open(cls, place: tuple[str, int] | socket.socket, user: str = "guest", password: str = "guest",
             mechanism: str = "PLAIN", **fields: Any) -> Self:
        conn = cls(place)
        if code := conn.log_in(mechanism, f"\0{user}\0{password}".encode()):
            conn.abort()
            raise PermissionError(code)
        conn.exchange_headers(AMQP_HEADER)
        conn.send(Composite("open", **{"container_id": "test", **fields}))
        conn.opened = conn.expect("open")
        return conn

    def log_in(self, mechanism: str, response: bytes | None) -> int:
        self.exchange_headers(SASL_HEADER)
        self.mechanisms = self.expect("sasl-mechanisms").mechanisms
        self.send(Composite("sasl-init", mechanism=mechanism, initial_response=response))
        return int(self.expect("sasl-outcome").code)

    def exchange_headers(self, header: bytes) -> None:
        self.sock.sendall(header)
        assert self.take(8) == header

    def abort(self) -> None:
        self.sock.close()

    def close(self) -> None:
        self.send(Composite("close"))
        assert not self.expect("close").error
        self.abort()

    def send(self, performative: Any, channel: int = 0, payload: bytes = b"") -> None:
        self.sock.sendall(frame(performative, channel, payload))

    def fill(self, count: int) -> None:
        while len(self.input) < count:
            if not (more := self.sock.recv(1 << 18)):
                raise ConnectionError("closed by the broker")
            self.input += more

    def take(self, count: int) -> bytes:
        self.fill(count)
        taken = bytes(self.input[:count])
        del self.input[:count]
        return taken

    def read(self) -> None:
        self.fill(4)
        raw = self.take(int.from_bytes(self.input[:4]))
        if len(raw) == 8:
            self.heartbeats += 1
            return
        reader = Reader(raw[4 * raw[4]:])
        found = reader.value()
        found.channel, found.payload = int.from_bytes(raw[6:8]), reader.data[reader.at:]
        if found.channel in self.sessions:
            self.sessions[found.channel].note(found)
        self.inbox.append(found)

    def expect(self, kind: str, channel: int = 0, handle: int | None = None,
               holds: Callable[[Composite], Any] = lambda _: True) -> Composite:
        """The first such frame. Raises Closed if what it is awaited on ends before."""
        for index in itertools.count():
            while index == len(self.inbox):
                self.read()
            found = self.inbox[index]
            is_here = found.channel == channel
            if found.kind == kind and is_here and found.fields.get("handle", handle) == handle and holds(found):
                return self.inbox.pop(index)
            if found.kind == "close" or is_here and (
                    found.kind == "end" or found.kind == "detach" and found.handle == handle):
                raise Closed(self.inbox.pop(index))
        raise AssertionError

    def session(self, window: int = 1 << 30, **fields: Any) -> "Session":
        return Session(self, next(free for free in itertools.count() if free not in self.sessions), window, **fields)


class Session:
    def __init__(self, conn: Conn, channel: int, window: int, next_outgoing_id: int = 0, **fields: Any) -> None:
        self.conn, self.channel, self.window = conn, channel, window
        self.sent = self.next_id = next_outgoing_id
        self.received, self.room = 0, 0
        self.links: dict[int, Link] = {}
        self.outcomes: dict[int, Composite] = {}
        self.management: tuple[Link, Link] | None = None
        conn.sessions[channel] = self
        self.send("begin", next_outgoing_id=self.sent, incoming_window=window, outgoing_window=1 << 30, **fields)
        self.begun = conn.expect("begin", channel)

    def send(self, kind: str, /, **fields: Any) -> None:
        self.conn.send(Composite(kind, **fields), self.channel)

    def note(self, found: Composite) -> None:
        link = self.links.get(found.fields.get("handle", -1))
        if found.kind in ("begin", "flow"):
            in_flight = (self.sent - found.fields.get("next_incoming_id", self.sent)) % 2**32
            self.room = found.incoming_window - in_flight
        if found.kind == "transfer":
            self.received += 1
        if found.kind == "disposition" and found.role:
            last = found.first if found.last is None else found.last
            self.outcomes.update(dict.fromkeys(range(found.first, last + 1), found.state))
        if link:
            link.note(found)

    def flow(self, **fields: Any) -> None:
        self.send("flow", **{"next_incoming_id": self.received, "incoming_window": self.window,
                             "next_outgoing_id": self.sent, "outgoing_window": 1 << 30, **fields})

    def sync(self) -> Composite:
        """Waits for Menzil's answer to an echo of the session."""
        self.conn.inbox = [one for one in self.conn.inbox if one.kind != "flow" or one.handle is not None]
        self.flow(echo=True)
        return self.conn.expect("flow", self.channel)

    def sender(self, address: str | None, terminus: dict[str, Any] | None = None, **fields: Any) -> "Link":
        target = Composite("target", address=address, **terminus or {})
        link = Link(self, **{"role": False, "source": Composite("source"), "target": target,
                             "initial_delivery_count": 0, **fields})
        link.expect("flow")
        return link

    def receiver(self, address: str | None, credit: int = 100, filters: dict[str, Any] | None = None,
                 terminus: dict[str, Any] | None = None, **fields: Any) -> "Link":
        source = Composite("source", address=address, filter=symbols(filters), **terminus or {})
        link = Link(self, **{"role": True, "source": source, "target": Composite("target"), **fields})
        if credit:
            link.grant(credit)
        return link

    def manage(self, method: str, path: str, body: Any = None) -> tuple[int, Any]:
        if self.management is None:
            both: dict[str, Any] = {"name": "pair", "snd_settle_mode": SETTLED, "properties": symbols({"paired": True})}
            self.management = self.sender("/management", **both), self.receiver("/management", 0, **both)
        requests, responses = self.management
        responses.grant(1)
        number = ULong(self.next_id)
        requests.send(message(Raw(encode(Described(0x77, body))), message_id=number, to=path, subject=method,
                              reply_to="$me"), settled=True)
        response = responses.receive()
        assert response.properties.correlation_id == number
        return int(response.properties.subject), response.body

    def declare(self, queue: str, arguments: dict[str, Any] | None = None, **fields: Any) -> str:
        """Returns its address."""
        status, body = self.manage("PUT", f"/queues/{queue}", {"arguments": arguments or {}, **fields})
        assert status in (200, 201), body
        return f"/queues/{queue}"


class Link:
    def __init__(self, session: Session, /, **fields: Any) -> None:
        self.session, self.count, self.credit = session, fields.get("initial_delivery_count", 0), 0
        self.handle = fields.pop("handle", next(free for free in itertools.count() if free not in session.links))
        self.is_receiver = fields["role"]
        session.links[self.handle] = self
        session.send("attach", **{"name": f"link-{self.handle}", "handle": self.handle, **fields})
        self.attached = self.expect("attach")
        if (self.attached.source if self.is_receiver else self.attached.target) is None:
            refusal = self.expect("detach")
            self.forget()
            raise Closed(refusal)

    def note(self, found: Composite) -> None:
        if found.kind == "transfer" and not found.more:
            self.count, self.credit = self.count + 1, max(0, self.credit - 1)
        elif found.kind == "flow" and not self.is_receiver:
            self.credit = found.link_credit - (self.count - found.delivery_count) % 2**32
        elif found.kind == "flow" and found.drain:
            self.count, self.credit = found.delivery_count, found.link_credit

    def expect(self, kind: str, holds: Callable[[Composite], Any] = lambda _: True) -> Composite:
        return self.session.conn.expect(kind, self.session.channel, self.handle,
                                        lambda found: (kind != "flow" or found.handle is not None) and holds(found))

    def forget(self) -> None:
        self.session.send("detach", handle=self.handle, closed=True)
        del self.session.links[self.handle]

    def detach(self) -> Composite:
        self.forget()
        return self.expect("detach")

    def frames(self, payload: bytes, size: int = 100_000, **fields: Any) -> bytes:
        """The transfers of the next delivery, which count as sent."""
        session, parts = self.session, [payload[at:at + size] for at in range(0, len(payload) or 1, size)]
        first = {"delivery_id": session.next_id, "delivery_tag": b"%d" % session.next_id, "message_format": 0}
        session.next_id, session.sent = (session.next_id + 1) % 2**32, (session.sent + len(parts)) % 2**32
        self.count, self.credit, session.room = (self.count + 1) % 2**32, self.credit - 1, session.room - len(parts)
        return b"".join(frame(Composite("transfer", **{
            "handle": self.handle, "more": index < len(parts), **(first if index == 1 else {}), **fields,
        }), session.channel, part) for index, part in enumerate(parts, 1))

    def send(self, payload: bytes, **options: Any) -> int:
        """Waits for credit and for the window. Returns the delivery-id."""
        while self.credit <= 0 or self.session.room <= 0:
            self.session.conn.expect("flow", self.session.channel, self.handle)
        number = self.session.next_id
        self.session.conn.sock.sendall(self.frames(payload, **options))
        return number

    def outcome(self, number: int) -> Composite:
        while number not in self.session.outcomes:
            self.expect("disposition")
        return self.session.outcomes.pop(number)

    def publish(self, *arguments: Any, **options: Any) -> Composite:
        return self.outcome(self.send(message(*arguments, **options)))

    def grant(self, credit: int, **fields: Any) -> None:
        self.credit = credit
        self.session.flow(handle=self.handle, delivery_count=self.count, link_credit=credit, **fields)

    def receive(self) -> Message:
        parts = [self.expect("transfer")]
        while parts[-1].more:
            parts.append(self.expect("transfer"))
        return Message(b"".join(part.payload for part in parts), parts[0])

    def settle(self, delivery: Message, state: Composite | None = ACCEPTED, **fields: Any) -> None:
        self.session.send("disposition", **{"role": True, "first": delivery.id, "settled": True, "state": state,
                                            **fields})

    def drain(self, credit: int = 1_000_000) -> list[Message]:
        """All that is available."""
        self.grant(credit, drain=True)
        self.expect("flow", lambda found: found.drain)
        return self.received()

    def received(self) -> list[Message]:
        """What has been read from the socket."""
        place, found = (self.session.channel, self.handle), []
        while any(one.kind == "transfer" and (one.channel, one.handle) == place for one in self.session.conn.inbox):
            found.append(self.receive())
        return found
