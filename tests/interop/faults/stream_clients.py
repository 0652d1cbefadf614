"""The stream workload, on raw frames: a named publisher, and a reader that notes every offset."""

import contextlib
import time
from collections.abc import Iterator

import rawstream

from . import client
from .network import PORTS, Host

STREAM = "stream"
ERRORS = (OSError, rawstream.Refused)
REREAD = 20  # Messages that the reader asks for again after it has reconnected.


@contextlib.contextmanager
def connect(host: Host) -> Iterator[rawstream.Client]:
    with contextlib.closing(rawstream.Client.open((host.host, PORTS["stream"]), wait=client.HEARTBEAT_SECONDS)) as one:
        yield one


class Publisher(client.Publisher):
    """Repeats a message until it is confirmed, and relies on deduplication."""

    protocol, connection_errors = "stream", ERRORS

    def session(self) -> None:
        with connect(self.host) as one:
            one.declare_publisher(STREAM, self.name)
            while not self.stopping.is_set():
                body = self.next_body() if self.confirmed == self.sent else client.body(self.name, self.sent)
                if one.publish_entries({self.sent: rawstream.entry(body)}) == {rawstream.OK}:
                    self.record_confirm(self.sent)
                time.sleep(client.PUBLISH_PAUSE_SECONDS)


class Reader(client.Receiver):
    connection_errors, offset = ERRORS, 0

    def session(self) -> None:
        with connect(self.host) as one:
            one.subscribe(STREAM, rawstream.at_offset(max(0, self.offset - REREAD)))
            while not self.stopping.is_set():
                for self.offset, body in one.receive(1):
                    self.record_delivery(body, offset=self.offset)
