"""What the clients of all protocols share: a thread that reconnects, and the format of message bodies."""

import random
import re
import threading
import time
import traceback
from collections.abc import Sequence

from .history import History
from .network import Host

END = b"end"  # Published after everything else; a destination that receives it is drained.
HEARTBEAT_SECONDS = 5
PUBLISH_PAUSE_SECONDS = 0.04
RECONNECT_PAUSE_SECONDS = 0.2


def body(publisher: str, number: int) -> bytes:
    """The length depends on the number, so that a damaged or mixed-up body is a phantom."""
    return f"{publisher}:{number}:".encode() * (1 + number % 50)


class Client(threading.Thread):
    """Starts on the first of `hosts`, and reconnects to a random one."""

    connection_errors: tuple[type[Exception], ...] = (OSError,)

    def __init__(self, name: str, hosts: Sequence[Host], history: History, seed: int) -> None:
        super().__init__(name=name, daemon=True)
        self.hosts, self.history, self.random = hosts, history, random.Random(f"{seed} {name}")
        self.host, self.connections = hosts[0], 0
        self.stopping = threading.Event()
        self.last_error = self.crash = ""

    def __str__(self) -> str:
        return f"{self.name} on {self.host.label} (last error: {self.crash or self.last_error or 'none'})"

    def run(self) -> None:
        while not self.stopping.is_set():
            self.connections += 1
            try:
                self.session()
            except self.connection_errors as error:
                self.last_error = repr(error)
            except Exception:
                self.crash = traceback.format_exc()
                return
            time.sleep(RECONNECT_PAUSE_SECONDS)
            self.host = self.random.choice(self.hosts)

    def session(self) -> None:
        """Works on one connection, until it fails or the client is to stop."""
        raise NotImplementedError


class Publisher(Client):
    protocol = ""
    sent = confirmed = 0  # The highest numbers.

    def next_body(self) -> bytes:
        self.sent += 1
        self.history.record("send", protocol=self.protocol, publisher=self.name, number=self.sent,
                            connection=self.connections, node=self.host.label)
        return body(self.name, self.sent)

    def record_confirm(self, number: int) -> None:
        self.history.record("confirm", publisher=self.name, number=number, node=self.host.label)
        self.confirmed = max(self.confirmed, number)


class Receiver(Client):
    """Its name is that of its destination."""

    def record_delivery(self, received: bytes, redelivered: bool = False, offset: int | None = None) -> None:
        if received == END:
            self.history.record("drained", destination=self.name)
            self.stopping.set()
            return
        match = re.match(rb"([\w.-]+):(\d+):", received)
        publisher, number = (match[1].decode(), int(match[2])) if match else ("", 0)
        if received != body(publisher, number):
            publisher = repr(received[:100])
        self.history.record("deliver", destination=self.name, publisher=publisher, number=number,
                            redelivered=redelivered, offset=offset, node=self.host.label)
