"""An HTTP server on loopback that records the requests of a shovel."""

import contextlib
import socket
import threading
from typing import NamedTuple


class Request(NamedTuple):
    line: str
    headers: dict
    body: bytes


def response(status, *headers):
    return "\r\n".join([f"HTTP/1.1 {status} Text", "Content-Length: 0", *headers, "", ""]).encode()


class Receiver:
    """`answer` takes a request, and returns a status, the bytes of a response, or None to close the connection."""

    def __init__(self, tls=None):
        self.requests, self.accepted, self.connections, self.tls = [], [], 0, tls
        self.answer = lambda _: 200
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                sock = self.listener.accept()[0]
                self.connections += 1
                threading.Thread(target=self._serve, args=(sock,), daemon=True).start()

    def _serve(self, plain):
        with (contextlib.suppress(OSError),
              self.tls.wrap_socket(plain, server_side=True) if self.tls else plain as sock,
              sock.makefile("rb") as reader):
            while request := _read(reader):
                self.requests.append(request)
                answer = self.answer(request)
                if answer is None:
                    return
                if answer == 200:
                    self.accepted.append(request.body)
                sock.sendall(response(answer) if isinstance(answer, int) else answer)

    def close(self):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()


def _read(reader):
    """The next request, or None if the connection ends before it is complete."""
    first, headers = reader.readline(), {}
    while (line := reader.readline()) != b"\r\n":
        if not line:
            return None
        name, _, value = line.decode("ascii").partition(":")
        name, value = name.lower(), value.strip()
        headers[name] = f"{headers[name]}, {value}" if name in headers else value
    length = int(headers["content-length"])
    body = reader.read(length)
    return Request(first.decode().strip(), headers, body) if len(body) == length else None
