"""Reads a place through the HTTP API and then as a consumer, and records both for the checker.

Messages can arrive meanwhile, but nobody else removes any. The consumer connects first: a failover closes its
connection, so an inspection that completes has seen one leader.
"""

import base64
import contextlib
import itertools
import json
import random
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import rawamqp
import rawmqtt
import rawstream
from faults.history import WAIT_SECONDS
from management import Api, path

from .client import Recorder, checksum, reading
from .consumers import open_session
from .sites import Node, Site, retry
from .topology import Place

Json = dict[str, Any]


@dataclass
class Received:
    key: str
    body: bytes


def summary(key: str, size: int, start: bytes) -> str:
    return f"key {key!r}, {size} bytes, start {checksum(start)} ending in {start[-24:]!r}"


def decoded(payload: str, encoding: str | None) -> bytes:
    return base64.b64decode(payload) if encoding == "base64" else payload.encode()


def shown(item: Json, key: str) -> str:
    return summary(key, item["payload_bytes"], decoded(item.get("payload", ""), item.get("payload_encoding")))


class Inspection:
    """One attempt. `prefix` is that of the topics which lead to the place."""

    numbers = itertools.count(1)

    def __init__(self, place: Place, prefix: str, node: Node, recorder: Recorder, truncate: int) -> None:
        self.place, self.prefix, self.node, self.recorder, self.truncate = place, prefix, node, recorder, truncate
        self.api: Api = node.api()
        self.number = next(self.numbers)
        self.received: list[Received] = []

    def run(self) -> None:
        self.recorder.record("inspect", place=self.place.name, inspection=self.number, node=self.node.label)
        {"classic": self._queue, "quorum": self._queue, "stream": self._stream, "session": self._session,
         "collection": self._collection, "retained": self._retained}[self.place.kind]()

    def _receive(self, key: str, body: bytes, **fields: object) -> None:
        self.recorder.delivery(self.place, body, inspection=self.number, **fields)
        self.received.append(Received(key, body))

    def _look(self, count: Callable[[], int], view: Callable[[], list[str]] | None) -> None:
        self.before = count()
        self.shown = view() if view else None
        self.after = count()

    def _finish(self) -> None:
        received = [summary(one.key, len(one.body), one.body[:self.truncate]) for one in self.received]
        self.recorder.record("inspected", inspection=self.number, listed_before=self.before, shown=self.shown,
                             listed_after=self.after, received=received)

    def _listed(self, target: str, field: str) -> Json:
        found = [one for one in self.api.get(path(*target.split("/"), self.place.vhost))
                 if one[field] == self.place.name]
        assert found, f"{target} does not list {self.place.name}"
        return dict(found[0])

    def _pages(self, target: str, field: str, **options: object) -> Iterator[Json]:
        after: dict[str, object] = {}
        while True:
            page = self.api.get(target, truncate=self.truncate, **options, **after)
            yield from page[field]
            if page["next"] is None:
                return
            after = {"after": page["next"]}

    def _queue(self) -> None:
        def count() -> int:
            queue = self._listed("queues", "name")
            assert not queue["consumers"] and not queue["messages_unacknowledged"], "a consumer has not left yet"
            return int(queue["messages"])

        scan = path("queues", self.place.vhost, self.place.name, "scan")
        with rawamqp.Conn.open(self.node.target(self.place.vhost)) as conn:
            conn.channel(1)
            self._look(count, lambda: [shown(one, one["routing_key"])
                                       for one in self._pages(scan, "messages", count=50, encoding="base64")])
            while (one := conn.call(1, "basic.get", queue=self.place.name)).name == "basic.get-ok":
                self._receive(one.routing_key, one.body, first=not one.redelivered)
                conn.send(1, "basic.ack", delivery_tag=one.delivery_tag)
            conn.close()
        self._finish()

    def _stream(self) -> None:
        def view() -> list[str]:
            found: list[str] = []
            target = path("queues", self.place.vhost, self.place.name, "stream", "messages")
            while page := self.api.get(target, offset=len(found), count=100, truncate=self.truncate,
                                       encoding="base64")["messages"]:
                found += [shown(one, str(one["offset"])) for one in page]
            return found

        with contextlib.closing(rawstream.Client.open(self.node.address("stream"), vhost=self.place.vhost)) as client:
            self._look(lambda: self._listed("queues", "name")["messages"], view)
            for offset, body in client.read_all(self.place.name):
                self._receive(str(offset), body, position=offset)
        self._finish()

    def _session(self) -> None:
        """A message counts as in flight while its body is read from disk, and the answer to a ping can overtake it."""
        def count(connected: bool = False) -> int:
            session = self._listed("mqtt/sessions", "client_id")
            assert session["connected"] == connected, "a consumer has not left yet, or this one was disconnected"
            return int(session["queued"] + session["in_flight"])

        with rawamqp.Conn.open(self.node.target()) as witness:
            self._look(count, None)
            client = open_session(self.node, self.place)
            with client.sock:
                self._take_publishes(client, lambda: count(connected=True) > 0)
                client.disconnect()
            witness.close()
        self._finish()

    def _retained(self) -> None:
        target, topics = path("mqtt", "retained", "/"), f"{self.prefix}/#"
        client = rawmqtt.Client.connect(*self.node.address("mqtt"), user="guest", password="guest")
        with client.sock:
            self._look(lambda: self.api.get(f"{target}/count", filter=topics)["count"],
                       lambda: [shown(one | one.get("content", {}) | {"payload_bytes": one["payload_bytes"]},
                                      one["topic"]) for one in self._pages(target, "items", filter=topics)])
            client.subscribe((topics, 1))
            self._take_publishes(client, lambda: len(self.received) < self.after)
        self._finish()

    def _take_publishes(self, client: rawmqtt.Client, expects_more: Callable[[], bool]) -> None:
        """Reads until no more is expected, and nothing precedes the answer to a ping.

        It gives up on an expected message in the end, and the checker then reports the wrong count."""
        deadline = time.monotonic() + WAIT_SECONDS
        while time.monotonic() < deadline:
            is_last, count = not expects_more(), len(self.received)
            client.send(rawmqtt.PINGREQ << 4)
            while (packet := client.read())[0] >> 4 != rawmqtt.PINGRESP:
                one = client.message_of(*packet)
                if self.place.kind == "session" or one.retain:
                    self._receive(one.topic, one.payload)
                if one.qos:
                    client.send_ack(rawmqtt.PUBACK, one.packet_id)
            if count == len(self.received):
                if is_last:
                    return
                time.sleep(0.1)

    def _collection(self) -> None:
        """A collection has no consumers, so an export is compared with a query, and so is its series."""
        def view() -> list[str]:
            answer = self.api.request("POST", f"{target}/export", {})
            assert answer.status == 200, answer
            return [summary(key, len(body), body[:self.truncate])
                    for key, body in map(document, map(json.loads, answer.body.splitlines()))]

        def document(fields: Json) -> tuple[str, bytes]:
            if "reading" in fields:
                return str(fields["_id"]), reading(fields["reading"], fields["payload"])
            return str(fields["_id"]), decoded(fields["payload"], fields.get("encoding"))

        def count() -> int:
            listed = self._listed("collections", "name")
            assert listed["count"] is not None, listed
            return int(listed["count"])

        target = path("collections", self.place.vhost, self.place.name)
        with rawamqp.Conn.open(self.node.target(self.place.vhost)) as witness:
            self._look(count, view)
            buckets = self.api.get(path("series", self.place.vhost, self.place.name), field="reading", step="1d")
            documents = self.api.post(f"{target}/find", {"limit": 0})
            for key, body in map(document, documents):
                self._receive(key, body, position=int(key))
            witness.close()
        self.recorder.record("series", place=self.place.name, count=sum(one["count"] for one in buckets),
                             total=round(sum(one["count"] * one["avg"] for one in buckets)),
                             earlier=sum("reading" in one for one in documents[:self.after]),
                             readings=[one["reading"] for one in documents if "reading" in one])
        self._finish()


def inspect(place: Place, prefix: str, site: Site, recorder: Recorder, chance: random.Random) -> None:
    node, truncate = chance.choice(site.members), chance.choice([16, 400, 400, 1 << 20])
    retry(lambda: Inspection(place, prefix, node, recorder, truncate).run(), f"inspect {place.name}")
