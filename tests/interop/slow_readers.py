"""HTTP clients that ask for messages and then read slowly, for the tests of the readers' budget and its benchmark."""

import base64
import contextlib
import json
import socket
from typing import Any

RECEIVE_BUFFER_BYTES = 4096


class SlowReaders:
    """Connections that read nothing until they are told to."""

    def __init__(self) -> None:
        self.received: dict[socket.socket, bytes] = {}

    def open(self, api: Any, target: str, body: dict[str, Any] | None = None, count: int = 1) -> None:
        """Sends a GET, or a POST if there is a body."""
        login = base64.b64encode(f"{api.user}:{api.password}".encode()).decode()
        method, content = ("GET", "") if body is None else ("POST", json.dumps(body))
        request = (f"{method} /api/{target} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Basic {login}\r\n"
                   f"Content-Length: {len(content)}\r\n\r\n{content}")
        for _ in range(count):
            sock = socket.socket()
            self.received[sock] = b""
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
            sock.connect((api.host, api.port))
            sock.sendall(request.encode())
            sock.setblocking(False)

    def read(self, size: int = 64) -> list[int]:
        """Reads a few bytes from each connection. Returns the statuses of the responses that have begun."""
        for sock in self.received:
            with contextlib.suppress(BlockingIOError, ConnectionError):
                self.received[sock] += sock.recv(size)
        return [int(start[9:12]) for start in self.received.values() if len(start) >= 12]

    def close(self) -> None:
        for sock in self.received:
            sock.close()
