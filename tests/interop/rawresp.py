"""A Redis client that shows each reply as it is on the wire."""

import socket
from dataclasses import dataclass

PATIENCE_SECONDS = 60


@dataclass
class Error:
    text: str


class Push(list[object]):
    """An out-of-band reply of RESP3."""


def request(*words: str | bytes) -> bytes:
    encoded = [word.encode() if isinstance(word, str) else word for word in words]
    return b"*%d\r\n" % len(encoded) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in encoded)


class Client:
    """Simple strings are `str`, and bulk strings `bytes`."""

    def __init__(self, address: tuple[str, int]) -> None:
        self.sock = socket.create_connection(address, PATIENCE_SECONDS)
        self.file = self.sock.makefile("rb")

    def send(self, *words: str | bytes) -> None:
        self.sock.sendall(request(*words))

    def call(self, *words: str | bytes) -> object:
        self.send(*words)
        return self.read()

    def read(self) -> object:
        line = self.file.readline()
        assert line.endswith(b"\r\n"), f"closed after {line!r}"
        kind, text = line[:1], line[1:-2].decode()
        if kind == b"_" or (kind, text) == (b"$", "-1"):
            return None
        if kind == b"$":
            return self.file.read(int(text) + 2)[:-2]
        if kind == b"%":
            return {self.read(): self.read() for _ in range(int(text))}
        if kind in b"*>":
            items = [self.read() for _ in range(int(text))]
            return Push(items) if kind == b">" else items
        if kind == b":":
            return int(text)
        assert kind in b"+-", line
        return text if kind == b"+" else Error(text)

    def until_pong(self) -> list[object]:
        """What the server had decided to send before it received a PING."""
        self.send("PING", "end")
        replies = []
        while (reply := self.read()) not in (b"end", [b"pong", b"end"]):
            replies.append(reply)
        return replies

    def rest(self) -> bytes:
        """What arrives before the server closes the connection."""
        return self.file.read()

    def close(self) -> None:
        self.file.close()
        self.sock.close()
