"""A STOMP client that sends exactly what it is given, over TCP or WebSocket."""

import re
import socket
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Self

PATIENCE_SECONDS = 60
ESCAPES = {"\\": "\\\\", "\n": "\\n", "\r": "\\r", ":": "\\c"}
TEXT, BINARY, CLOSE, PING, PONG = 1, 2, 8, 9, 10


class Closed(Exception):
    """The server closed the connection."""


@dataclass
class Frame:
    command: str
    headers: dict[str, str]
    body: bytes

    def __getitem__(self, name: str) -> str:
        return self.headers[name]


def encode(command: str, headers: Mapping[str, object], body: bytes = b"") -> bytes:
    table = str.maketrans(ESCAPES)
    lines = [f"{name.translate(table)}:{str(value).translate(table)}\n" for name, value in headers.items()]
    return f"{command}\n{''.join(lines)}\n".encode() + body + b"\0"


def unescape(text: str) -> str:
    plain = {escape: character for character, escape in ESCAPES.items()}
    return re.sub(r"\\.", lambda found: plain[found[0]], text)


def dashed(headers: Mapping[str, object]) -> dict[str, object]:
    return {name.replace("_", "-"): value for name, value in headers.items()}


class Client:
    """Keyword arguments are headers, with `_` for `-`."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock, self.input = sock, b""
        sock.settimeout(PATIENCE_SECONDS)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.sock.close()

    def write(self, data: bytes) -> None:
        self.sock.sendall(data)

    def receive(self) -> bytes:
        try:
            data = self.sock.recv(1 << 20)
        except ConnectionResetError:
            data = b""
        if not data:
            raise Closed
        return data

    def send(self, command: str, body: bytes = b"", **headers: object) -> None:
        self.write(encode(command, dashed(headers), body))

    def read(self) -> Frame:
        while not (frame := self.take_frame()):
            self.input += self.receive()
        return frame

    def take_frame(self) -> Frame | None:
        rest = self.input.lstrip(b"\n")
        if (start := rest.find(b"\n\n") + 2) < 2:
            return None
        command, *lines = rest[:start - 2].decode().split("\n")
        headers: dict[str, str] = {}
        for name, value in (line.split(":", 1) for line in lines):
            headers.setdefault(unescape(name), unescape(value))
        end = start + int(headers.get("content-length", 0))
        if len(rest) < end + 2:
            return None
        assert rest[end:end + 2] == b"\0\n", rest
        self.input = rest[end + 2:]
        return Frame(command, headers, rest[start:end])

    def expect(self, command: str) -> Frame:
        frame = self.read()
        assert frame.command == command, frame
        return frame

    def log_in(self, **headers: object) -> Frame:
        """The answer to a CONNECT, by default of STOMP 1.2."""
        self.write(encode("CONNECT", {"accept-version": "1.2"} | dashed(headers)))
        return self.read()

    def connect(self, **headers: object) -> Self:
        answer = self.log_in(**headers)
        assert answer.command == "CONNECTED", answer
        return self

    def call(self, command: str, body: bytes = b"", **headers: object) -> list[Frame]:
        """Sends a frame with a receipt, and returns the messages that arrive before that."""
        self.send(command, body, receipt="call", **headers)
        frames = []
        while (frame := self.read()).command == "MESSAGE":
            frames.append(frame)
        assert (frame.command, frame.headers) == ("RECEIPT", {"receipt-id": "call"}), frame
        return frames

    def messages(self, count: int) -> list[Frame]:
        return [self.expect("MESSAGE") for _ in range(count)]

    def last_error(self) -> tuple[str, str]:
        """The message and the body of an ERROR, after which the server must close the connection."""
        error = self.expect("ERROR")
        try:
            raise AssertionError(self.read())
        except Closed:
            return error["message"], error.body.decode()


class WebSocketClient(Client):
    """Sends the upgrade request. `status` and `head` are from its response."""

    def __init__(self, sock: socket.socket, path: str = "/ws", **headers: str) -> None:
        super().__init__(sock)
        fields = {"host": "localhost", "upgrade": "websocket", "connection": "upgrade", "sec-websocket-version": "13",
                  "sec-websocket-key": "dGhlIHNhbXBsZSBub25jZQ=="} | dashed(headers)
        lines = [f"GET {path} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items()), "\r\n"]
        sock.sendall("\r\n".join(lines).encode())
        self.raw = b""
        while b"\r\n\r\n" not in self.raw:
            self.raw += super().receive()
        head, _, self.raw = self.raw.partition(b"\r\n\r\n")
        self.status, self.head = int(head.split()[1]), head.decode().lower()

    def write(self, data: bytes, opcode: int = TEXT) -> None:
        length = bytes([0x80 | len(data)]) if len(data) < 126 else (
            struct.pack(">BH", 0xFE, len(data)) if len(data) < 1 << 16 else struct.pack(">BQ", 0xFF, len(data)))
        self.sock.sendall(bytes([0x80 | opcode]) + length + bytes(4) + data)

    def fill(self, count: int) -> bytes:
        while len(self.raw) < count:
            self.raw += super().receive()
        return self.raw[:count]

    def read_message(self) -> tuple[int, bytes]:
        """The opcode and the payload of the next WebSocket frame."""
        first, length = self.fill(2)
        start = {126: 4, 127: 10}.get(length, 2)
        end = start + (int.from_bytes(self.fill(start)[2:]) or length)
        payload, self.raw = self.fill(end)[start:], self.raw[end:]
        return first & 15, payload

    def receive(self) -> bytes:
        opcode, payload = self.read_message()
        if opcode == CLOSE:
            raise Closed
        return payload
