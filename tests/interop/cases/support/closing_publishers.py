"""A publisher for each protocol, which sends without waiting and counts its confirms until it is closed."""

import contextlib
import socket
from collections.abc import Callable

import rawamqp
import rawamqp1
import rawmqtt
import rawresp
import rawstomp
import rawstream

COUNT = 40
BODY = b"m" * 100
PASSWORD = "secret"


class Publisher:
    """Its messages reach the stream `name`, which is bound to amq.topic with its name."""

    def __init__(self, sock: socket.socket, name: str, user: str) -> None:
        self.sock, self.name, self.confirmed = sock, name, 0
        self.open(user)

    def open(self, user: str) -> None:
        raise NotImplementedError

    def frames(self, number: int) -> bytes:
        raise NotImplementedError

    def read(self) -> None:
        raise NotImplementedError

    def write(self, data: bytes) -> None:
        self.sock.sendall(data)

    def send(self, then: bytes = b"") -> None:
        self.write(b"".join(self.frames(number) for number in range(1, COUNT + 1)) + then)

    def confirms(self) -> int:
        ends = (ConnectionError, rawamqp.ConnectionClosed, rawmqtt.Closed, rawstomp.Closed, rawstream.Closed)
        with self.sock, contextlib.suppress(*ends):
            while True:
                self.read()
        return self.confirmed


class Amqp(Publisher):
    def open(self, user: str) -> None:
        self.conn = rawamqp.Conn.open("localhost:0", user, PASSWORD, sock=self.sock, timeout=60)
        self.conn.call(self.conn.channel(1), "confirm.select")

    def frames(self, number: int) -> bytes:
        return bytes(self.conn.publish_frames(1, "", self.name, BODY))

    def read(self) -> None:
        self.confirmed = self.conn.expect(1, "basic.ack", timeout=60).delivery_tag


class Amqp1(Publisher):
    def open(self, user: str) -> None:
        self.session = rawamqp1.Conn.open(self.sock, user, PASSWORD).session()
        self.link = self.session.sender(f"/queues/{self.name}")

    def frames(self, number: int) -> bytes:
        return self.link.frames(rawamqp1.message(BODY))

    def read(self) -> None:
        self.session.conn.read()
        self.confirmed = list(self.session.outcomes.values()).count(rawamqp1.ACCEPTED)


class Mqtt(Publisher):
    def open(self, user: str) -> None:
        self.client = rawmqtt.Client.connect("", 0, self.name, sock=self.sock, user=user, password=PASSWORD)

    def frames(self, number: int) -> bytes:
        return bytes(rawmqtt.packet(0x32, rawmqtt.text(self.name) + number.to_bytes(2) + BODY))

    def read(self) -> None:
        self.client.ack(rawmqtt.PUBACK)
        self.confirmed += 1


class Resp(Publisher):
    def open(self, user: str) -> None:
        self.write(rawresp.request("AUTH", user, PASSWORD))
        assert self.sock.recv(5) == b"+OK\r\n"

    def frames(self, number: int) -> bytes:
        return rawresp.request("PUBLISH", self.name, BODY)

    def confirms(self) -> int:
        with self.sock, self.sock.makefile("rb") as replies:
            return sum(line.startswith(b":") for line in replies)


class Stomp(Publisher):
    transport: Callable[[socket.socket], rawstomp.Client] = rawstomp.Client

    def open(self, user: str) -> None:
        self.client = self.transport(self.sock).connect(login=user, passcode=PASSWORD)

    def frames(self, number: int) -> bytes:
        return rawstomp.encode("SEND", {"destination": f"/amq/queue/{self.name}", "receipt": number}, BODY)

    def write(self, data: bytes) -> None:
        self.client.write(data)

    def read(self) -> None:
        self.confirmed += self.client.read().command == "RECEIPT"


class WebStomp(Stomp):
    transport = rawstomp.WebSocketClient


class Stream(Publisher):
    def open(self, user: str) -> None:
        self.client = rawstream.Client.open(self.sock, user, PASSWORD)
        self.client.declare_publisher(self.name)

    def frames(self, number: int) -> bytes:
        head = rawstream.PUBLISH.to_bytes(2) + b"\0\1\0" + (1).to_bytes(4)
        return rawstream.sized(head + number.to_bytes(8) + rawstream.entry(BODY))

    def read(self) -> None:
        self.confirmed += list(self.client.outcomes().values()).count(rawstream.OK)
