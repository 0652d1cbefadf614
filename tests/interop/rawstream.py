"""A client of the RabbitMQ stream protocol on raw frames, for tests."""

import collections
import gzip
import socket
import struct
import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Self

(DECLARE_PUBLISHER, PUBLISH, CONFIRM, PUBLISH_ERROR, QUERY_SEQUENCE, DELETE_PUBLISHER, SUBSCRIBE, DELIVER, CREDIT,
 STORE_OFFSET, QUERY_OFFSET, UNSUBSCRIBE, CREATE, DELETE, METADATA, METADATA_UPDATE, PEER_PROPERTIES, SASL_HANDSHAKE,
 AUTHENTICATE, TUNE, OPEN, CLOSE, HEARTBEAT, ROUTE, PARTITIONS, CONSUMER_UPDATE, VERSIONS, STATS, CREATE_SUPER,
 DELETE_SUPER, RESOLVE_OFFSET) = range(1, 32)
RESPONSE = 0x8000
OK, NO_STREAM, STREAM_EXISTS, AUTHENTICATION_FAILURE, NO_VIRTUAL_HOST = 1, 2, 5, 8, 12
UNKNOWN_FRAME, FRAME_TOO_LARGE = 13, 14
ACCESS_REFUSED, PRECONDITION_FAILED, NO_PUBLISHER, NO_OFFSET = range(16, 20)
FIRST, LAST, NEXT = b"\0\1", b"\0\2", b"\0\3"
DATA = b"\0Su\xb0"
WAIT_SECONDS = 60


class Refused(Exception):
    def __init__(self, code: int, text: str = "") -> None:
        super().__init__(code, text)
        self.code, self.text = code, text


class Closed(Refused):
    """The broker sent Close."""


class Chunk(NamedTuple):
    subscription: int
    time_ms: int
    messages: list[tuple[int, bytes]]


def string(text: str) -> bytes:
    return struct.pack(">h", len(text.encode())) + text.encode()


def strings(texts: Sequence[str]) -> bytes:
    return struct.pack(">I", len(texts)) + b"".join(map(string, texts))


def pairs(values: Mapping[str, object]) -> bytes:
    return struct.pack(">I", len(values)) + b"".join(string(key) + string(str(value)) for key, value in values.items())


def sized(content: bytes) -> bytes:
    return struct.pack(">I", len(content)) + content


def at_offset(offset: int) -> bytes:
    return struct.pack(">HQ", 4, offset)


def at_time(milliseconds: int) -> bytes:
    return struct.pack(">Hq", 5, milliseconds)


def entry(body: bytes) -> bytes:
    """A message that consists of one data section."""
    return sized(DATA + sized(body))


def sub_batch(bodies: Sequence[bytes], compressed: bool = True) -> bytes:
    records = b"".join(map(entry, bodies))
    head = struct.pack(">BHI", 0x90 if compressed else 0x80, len(bodies), len(records))
    return head + sized(gzip.compress(records) if compressed else records)


def body_of(message: bytes) -> bytes:
    """The content of the data section that ends a message."""
    for start in range(len(message)):
        for code, width in ((0xA0, 1), (0xB0, 4)):
            end = start + 4 + width
            if message[start:start + 4] == b"\0Su" + bytes([code]) and \
                    int.from_bytes(message[start + 4:end]) == len(message) - end:
                return message[end:]
    raise ValueError(message)


def records(data: bytes) -> list[bytes]:
    found, at = [], 0
    while at < len(data):
        kind = data[at]
        at += 7 if kind & 0x80 else 0
        end = at + 4 + int.from_bytes(data[at:at + 4])
        content, at = data[at + 4:end], end
        found += records(gzip.decompress(content) if kind == 0x90 else content) if kind & 0x80 else [content]
    return found


class Client:
    def __init__(self, sock: socket.socket) -> None:
        self.sock, self.reader = sock, sock.makefile("rb")
        self.waiting: dict[int, collections.deque[bytes]] = collections.defaultdict(collections.deque)
        self.last_id, self.opened = 0, b""

    @classmethod
    def open(cls, place: tuple[str, int] | socket.socket, user: str = "guest", password: str = "guest",
             vhost: str = "/", wait: float = WAIT_SECONDS) -> Self:
        client = cls(socket.create_connection(place, wait) if isinstance(place, tuple) else place)
        client.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        client.call(PEER_PROPERTIES, pairs({"product": "rawstream"}))
        client.call(SASL_HANDSHAKE)
        client.call(AUTHENTICATE, string("PLAIN") + sized(f"\0{user}\0{password}".encode()))
        client.send(TUNE, client.expect(TUNE)[:4] + bytes(4))
        client.opened = client.call(OPEN, string(vhost))
        return client

    def close(self) -> None:
        self.reader.close()
        self.sock.close()

    def send(self, key: int, content: bytes = b"", version: int = 1) -> None:
        self.sock.sendall(sized(struct.pack(">HH", key, version) + content))

    def read(self) -> None:
        size = int.from_bytes(self.reader.read(4))
        frame = self.reader.read(size)
        if len(frame) < max(size, 4):
            raise ConnectionResetError("the broker closed the connection")
        key = int.from_bytes(frame[:2])
        if key == CLOSE:
            raise Closed(int.from_bytes(frame[8:10]), frame[12:].decode())
        self.waiting[key].append(frame[4:])

    def expect(self, key: int) -> bytes:
        while not self.waiting[key]:
            self.read()
        return self.waiting[key].popleft()

    def call(self, key: int, content: bytes = b"") -> bytes:
        self.send(key, b"\0\0\0\7" + content)
        answer = self.expect(key | RESPONSE)
        if key != METADATA and answer[4:6] != b"\0\1":
            raise Refused(int.from_bytes(answer[4:6]))
        return answer[4 if key == METADATA else 6:]

    def create(self, stream: str, arguments: Mapping[str, object] | None = None) -> None:
        self.call(CREATE, string(stream) + pairs(arguments or {}))

    def declare_publisher(self, stream: str, name: str = "", publisher: int = 0) -> None:
        self.call(DECLARE_PUBLISHER, bytes([publisher]) + string(name) + string(stream))

    def query(self, key: int, name: str, stream: str) -> int:
        return int.from_bytes(self.call(key, string(name) + string(stream)))

    def store_offset(self, name: str, stream: str, offset: int) -> None:
        self.send(STORE_OFFSET, string(name) + string(stream) + struct.pack(">Q", offset))

    def send_entries(self, entries: Mapping[int, bytes], publisher: int = 0, filter_value: str | None = None) -> None:
        prefix = string(filter_value) if filter_value else b""
        content = b"".join(struct.pack(">Q", number) + prefix + one for number, one in entries.items())
        self.send(PUBLISH, struct.pack(">BI", publisher, len(entries)) + content, 2 if filter_value else 1)

    def outcomes(self) -> dict[int, int]:
        """The code for each publishing ID in the next confirm or error."""
        while not (self.waiting[CONFIRM] or self.waiting[PUBLISH_ERROR]):
            self.read()
        if self.waiting[CONFIRM]:
            return {number: OK for number, in struct.iter_unpack(">Q", self.expect(CONFIRM)[5:])}
        return dict(struct.iter_unpack(">QH", self.expect(PUBLISH_ERROR)[5:]))

    def publish_entries(self, entries: Mapping[int, bytes], **options: Any) -> set[int]:
        """Returns the codes that the entries got."""
        self.send_entries(entries, **options)
        codes: dict[int, int] = {}
        while len(codes) < len(entries):
            codes |= self.outcomes()
        assert codes.keys() == entries.keys()
        return set(codes.values())

    def publish(self, bodies: Iterable[bytes], **options: Any) -> None:
        entries = dict(enumerate(map(entry, bodies), self.last_id + 1))
        self.last_id += len(entries)
        if (codes := self.publish_entries(entries, **options)) != {OK}:
            raise Refused(max(codes))

    def subscribe(self, stream: str, start: bytes = FIRST, properties: Mapping[str, object] | None = None,
                  subscription: int = 0, credit: int = 10) -> None:
        self.call(SUBSCRIBE, bytes([subscription]) + string(stream) + start + struct.pack(">H", credit)
                  + pairs(properties or {}))

    def chunk(self, credit: int = 1) -> Chunk:
        frame = self.expect(DELIVER)
        subscription, _, _, _, count, time_ms, _, first, checksum, size = struct.unpack_from(">BBBHIqQQII", frame)
        data = frame[49:49 + size]
        messages = records(data)
        assert (len(messages), zlib.crc32(data)) == (count, checksum)
        if credit:
            self.send(CREDIT, struct.pack(">BH", subscription, credit))
        return Chunk(subscription, time_ms, list(enumerate(messages, first)))

    def receive(self, count: int) -> list[tuple[int, bytes]]:
        """Offsets and bodies, from as many chunks as it takes."""
        found: list[tuple[int, bytes]] = []
        while len(found) < count:
            found += [(offset, body_of(message)) for offset, message in self.chunk().messages]
        return found

    def resolve(self, stream: str, start: bytes) -> int:
        return int.from_bytes(self.call(RESOLVE_OFFSET, string(stream) + start)[-8:])

    def read_all(self, stream: str) -> list[tuple[int, bytes]]:
        count = self.resolve(stream, NEXT) - self.resolve(stream, FIRST)
        self.subscribe(stream, subscription=255)
        found = self.receive(count)
        self.call(UNSUBSCRIBE, b"\xff")
        return found
