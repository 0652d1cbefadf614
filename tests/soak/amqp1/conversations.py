"""Generates conversations of AMQP 1.0 from a seed, plays them, and records every frame that the broker sends.

After each step the player waits until the broker is quiet. The record of a step has the frames of each link in their
order. It leaves out what the standard lets each broker choose: delivery numbers and tags, the size of credit and
windows, the grouping of outcomes, the text of errors, and generated names.
"""

import contextlib
import random
import uuid
from collections.abc import Callable
from typing import Any

from rawamqp1 import (
    ACCEPTED,
    REJECTED,
    RELEASED,
    SETTLED,
    Array,
    Closed,
    Composite,
    Conn,
    Described,
    Link,
    Message,
    Raw,
    UInt,
    ULong,
    encode,
    message,
    symbols,
)

Record = list[tuple[str, list[str]]]

# Annotations of RabbitMQ 4.3, which Menzil follows, and of RabbitMQ's own bookkeeping.
IGNORED_ANNOTATIONS = {"x-acquired-count", "x-delivery-count", "x-opt-rabbitmq-received-time"}
SQL = ["n > 3", "n % 2 = 0 AND flag", "NOT flag", "text LIKE 'a_%'", "p.subject IN ('s0', 's2')", "missing IS NULL",
       "h.priority >= 4 OR n < 2", "n * 1.5 > 6 AND text <> 'abc'", "-n < -2 AND NOT (missing = 1)"]


def plain(value: Any) -> Any:
    """Without the order of maps, the text of errors and the times of deaths."""
    if isinstance(value, Composite):
        return value.kind, plain({key: one for key, one in value.fields.items() if key != "description"})
    if isinstance(value, dict):
        return sorted((repr(key), plain(one)) for key, one in value.items() if not key.endswith("-time"))
    return [plain(one) for one in value] if isinstance(value, list) else value


class Player:
    def __init__(self, place: tuple[str, int], seed: int, stem: str) -> None:
        self.rng, self.stem = random.Random(seed), stem
        self.conn = Conn.open(place, max_frame_size=self.rng.choice([512, 4096, None]))
        self.session = self.conn.session()
        self.kinds: dict[str, str] = {}
        self.senders: list[Link] = []
        self.receivers: dict[Link, str] = {}
        self.unsettled: dict[Link, list[Message]] = {}
        self.awaited: list[tuple[Link, int]] = []
        self.lines: list[str] = []
        self.count = 0

    def play(self) -> Record:
        steps: dict[Callable[[], None], int] = {
            self.attach_sender: 3, self.attach_receiver: 4, self.publish: 10, self.grant: 6, self.settle: 7,
            self.detach: 1, self.administer: 2, self.err: 1}
        record: Record = []
        with contextlib.closing(self.conn.sock):
            chosen = self.rng.choices(list(steps), list(steps.values()), k=self.rng.randrange(25, 50))
            for step in [self.set_up, self.attach_sender, self.publish, *chosen, self.empty_queues]:
                self.lines = []
                try:
                    step()
                except Closed as closed:
                    self.note("closed", closed.scope, closed.condition)
                    assert closed.scope == "detach", (step, closed)
                self.wait_until_quiet()
                record.append((step.__name__, self.lines))
            for queue in self.kinds:
                self.session.manage("DELETE", queue)
            self.conn.close()
        return record

    def note(self, *parts: Any) -> None:
        self.lines.append(repr([plain(part) for part in parts]).replace(self.stem, ""))

    def manage(self, method: str, path: str, body: Any = None) -> Any:
        status, answer = self.session.manage(method, path, body)
        shown = None if status >= 400 else answer
        if isinstance(shown, dict | list):
            hidden = {"leader", "replicas", "location", "arguments"}
            shown = [{key: one[key] for key in one.keys() - hidden} for one in (shown if isinstance(shown, list)
                                                                                else [shown])]
        self.note("manage", method, path, status, shown)
        return answer

    def set_up(self) -> None:
        rng, letters = self.rng, f"{self.stem}dead"
        self.manage("PUT", f"/exchanges/{self.stem}x", {"type": rng.choice(["direct", "topic", "fanout"])})
        for queue in letters, *(f"{self.stem}q{number}" for number in range(rng.randrange(1, 4))):
            kind = "classic" if queue == letters else rng.choice(["classic", "classic", "quorum", "stream"])
            arguments: dict[str, Any] = {"x-queue-type": kind}
            if queue != letters and kind != "stream" and rng.random() < 0.6:
                arguments |= {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": letters}
            if queue != letters and kind == "classic" and rng.random() < 0.4:
                arguments |= rng.choice([{"x-max-length": 3}, {"x-max-length": 3, "x-overflow": "reject-publish"},
                                         {"x-max-priority": 5}])
            self.manage("PUT", f"/queues/{queue}", {"arguments": arguments})
            self.kinds[f"/queues/{queue}"] = kind
            if queue != letters:
                self.manage("POST", "/bindings", self.binding(queue))

    def binding(self, queue: str) -> dict[str, Any]:
        return {"source": f"{self.stem}x", "destination_queue": queue, "binding_key": self.rng.choice("ab#"),
                "arguments": {}}

    def queue(self) -> str:
        return self.rng.choice(list(self.kinds))

    def address(self) -> str:
        return self.rng.choice([self.queue(), self.queue(), f"/exchanges/{self.stem}x/{self.rng.choice('abc')}"])

    def note_attach(self, link: Link) -> None:
        fields = link.attached.fields
        own = fields["source" if link.is_receiver else "target"]
        self.note("attach", [fields.get(key) for key in ("handle", "role", "snd_settle_mode", "rcv_settle_mode")],
                  own.address, own.fields.get("filter"), own.fields.get("default_outcome"),
                  own.fields.get("outcomes"), fields.get("initial_delivery_count"))

    def attach_sender(self) -> None:
        address = self.rng.choice([None, self.address(), self.address()])
        self.senders.append(self.session.sender(address, initial_delivery_count=self.rng.randrange(5)))
        self.note_attach(self.senders[-1])

    def attach_receiver(self) -> None:
        rng, queue, filters = self.rng, self.queue(), None
        if self.kinds[queue] == "stream":
            offset = rng.choice(["first", "first", "next", ULong(0)])
            filters = {"offset": Described("rabbitmq:stream-offset-spec", offset)} | rng.choice([
                {}, {"sql-filter": Described(0x120, rng.choice(SQL))},
                {"p": Described(0x173, symbols({"subject": rng.choice(["s1", "&p:s", "&s:2"])}))},
                {"a": Described(0x174, {"flag": rng.choice([True, False])})}])
        elif queue in self.receivers.values():
            return
        link = self.session.receiver(queue, 0, filters, snd_settle_mode=rng.choice([None, 0, 2, SETTLED]))
        self.receivers[link], self.unsettled[link] = queue, []
        self.note_attach(link)
        link.grant(rng.choice([0, 1, 3, 100]))

    def message(self, to: str | None) -> bytes:
        rng = self.rng
        self.count += 1
        body = rng.choice([b"%d" % self.count, f"text {self.count}", [self.count, None], rng.randbytes(3000),
                           Raw(encode(Described(0x75, b"a")) + encode(Described(0x75, b"%d" % self.count))),
                           Raw(encode(Described(0x76, [self.count])) + encode(Described(0x78, symbols({"x-f": 1}))))])
        annotations = rng.choice([None, {"x-opt-own": UInt(self.count)}, {"x-cc": ["b"]}])
        return message(
            body, {"durable": rng.random() < 0.7, "priority": 4}, annotations,
            {"n": self.count % 9, "flag": rng.random() < 0.5, "text": rng.choice(["abc", "a", "xyz"])}, to=to,
            message_id=rng.choice([ULong(self.count), uuid.UUID(int=self.count), b"id", None]),
            subject=f"s{self.count % 3}")

    def publish(self) -> None:
        if not self.senders:
            return
        rng, link = self.rng, self.rng.choice(self.senders)
        for _ in range(rng.randrange(1, 5)):
            is_settled, to = rng.random() < 0.2, None if link.attached.target.address else self.address()
            number = link.send(self.message(to), size=rng.choice([100_000, 100_000, 61]), settled=is_settled)
            self.awaited += [] if is_settled else [(link, number)]
            self.wait_until_quiet()

    def grant(self) -> None:
        if self.receivers:
            link, credit = self.rng.choice(list(self.receivers)), self.rng.choice([0, 1, 2, 5, 50])
            if credit and self.rng.random() < 0.4:
                self.note_deliveries(link, link.drain(credit))
                self.note("drained", link.count, link.credit)
            else:
                link.grant(credit)

    def settle(self) -> None:
        rng, links = self.rng, [link for link, waiting in self.unsettled.items() if waiting]
        if not links:
            return
        link = rng.choice(links)
        outcomes = [ACCEPTED, ACCEPTED, REJECTED, RELEASED,
                    Composite("modified", delivery_failed=True, undeliverable_here=rng.random() < 0.5),
                    Composite("modified", message_annotations=symbols({"x-opt-why": "later"}))]
        is_stream = self.kinds[self.receivers[link]] == "stream"
        delivery = self.unsettled[link].pop(rng.randrange(len(self.unsettled[link])))
        outcome, is_settled = ACCEPTED if is_stream else rng.choice(outcomes), rng.random() < 0.9
        if outcome != ACCEPTED:
            self.accept_others(link, 0)
        self.note("settle", link.handle, outcome)
        link.settle(delivery, outcome, settled=is_settled)
        if not is_settled:
            answer = link.expect("disposition", lambda found: not found.role)
            self.note("settled", answer.first == delivery.id, answer.settled, answer.state)

    def detach(self) -> None:
        if links := [*self.senders, *self.receivers]:
            link = self.rng.choice(links)
            self.drop(link)
            self.note(link.detach())

    def accept_others(self, link: Link, left: int) -> None:
        """A quorum queue gets one message back at a time, since the order of several is a documented difference."""
        while self.kinds.get(self.receivers.get(link, "")) == "quorum" and len(self.unsettled[link]) > left:
            link.settle(self.unsettled[link].pop())

    def drop(self, link: Link) -> None:
        self.accept_others(link, 1)
        self.senders = [one for one in self.senders if one is not link]
        self.receivers.pop(link, None)
        self.unsettled.pop(link, None)

    def administer(self) -> None:
        queue, choice = self.queue(), self.rng.randrange(4)
        name = queue.removeprefix("/queues/")
        if choice == 0 and self.kinds[queue] == "classic":
            self.manage("DELETE", f"{queue}/messages")
        elif choice == 1 and not name.endswith("dead"):
            self.manage("POST", "/bindings", self.binding(name))
        elif choice == 2:
            for found in self.manage("GET", f"/bindings?src={self.stem}x&dstq={name}&key=a"):
                self.session.manage("DELETE", found["location"])
        elif self.kinds[queue] == "classic":
            self.manage("GET", queue)

    def err(self) -> None:
        session, queue, missing = self.session, self.queue(), f"{self.stem}none"
        self.rng.choice([
            lambda: session.sender(f"/queues/{missing}"), lambda: session.receiver(f"/queues/{missing}"),
            lambda: session.sender(f"/exchanges/{missing}/k"), lambda: session.sender("/exchanges/a/b/c"),
            lambda: session.receiver(None), lambda: session.sender("plain"),
            lambda: self.refused(None, to=f"/exchanges/{missing}"), lambda: self.refused(None, to="plain"),
            lambda: self.refused(None), lambda: self.refused(None, to=queue, annotations={"x-cc": 1}),
            lambda: self.refused(queue, user_id=b"other"), lambda: self.refused(queue, annotations={"x-cc": "a"}),
            lambda: self.manage("GET", f"/queues/{missing}"), lambda: self.manage("PUT", "/queues/amq.mine", {}),
            lambda: self.manage("PUT", queue, {"arguments": {"x-queue-type": "classic", "x-expires": 9999}}),
            lambda: self.manage("PUT", f"/exchanges/{self.stem}x", {"type": "headers"}),
            lambda: self.manage("POST", "/bindings", self.binding(missing)), self.dynamic,
        ])()

    def refused(self, address: str | None, **options: Any) -> None:
        link = self.session.sender(address)
        try:
            self.note("outcome", link.publish(**options))
            if address:
                link.receive()
            link.detach()
        except Closed:
            link.forget()
            raise

    def dynamic(self) -> None:
        receiver = self.session.receiver(None, terminus={"dynamic": True, "capabilities": Array(["temporary-queue"])})
        source, sender = receiver.attached.source, self.session.sender(None)
        self.note(Composite("source", **{**source.fields, "address": None}), sender.publish(b"x", to=source.address),
                  receiver.receive().body, receiver.detach(), sender.publish(to=source.address), sender.detach())

    def empty_queues(self) -> None:
        for link in list(self.receivers):
            self.drop(link)
            link.detach()
            # What it returns to a limited queue may reach another link as dead letters.
            self.wait_until_quiet()
        for queue, kind in self.kinds.items():
            first = {"offset": Described("rabbitmq:stream-offset-spec", "first")} if kind == "stream" else None
            link = self.session.receiver(queue, 0, first, snd_settle_mode=SETTLED)
            self.note_deliveries(link, link.drain(1000))
            link.detach()

    def note_deliveries(self, link: Link, deliveries: list[Message]) -> None:
        for one in deliveries:
            annotations = {key: value for key, value in one.annotations.items() if key not in IGNORED_ANNOTATIONS}
            header = [bool(one.header.durable), one.header.priority, one.header.ttl]
            self.note("delivery", link.handle, bool(one.settled), one.bare, one.footer, header)
            self.note("history", bool(one.header.first_acquirer), one.header.delivery_count or 0, annotations)
            if not one.settled and link in self.unsettled:
                self.unsettled[link].append(one)

    def wait_until_quiet(self) -> None:
        """An echo passes through the queue of its link. Dead letters need a second round."""
        for link, number in self.awaited:
            outcome = link.outcome(number)
            self.note("outcome", outcome.kind)
        self.awaited = []
        states: list[list[tuple[int, int, int]]] = []
        while len(states) < 3 or states[-3] != states[-1]:
            for queue in self.kinds:
                self.session.manage("GET", queue)
            states.append([self.echo(link) for link in self.receivers])
        for link in self.receivers:
            self.note_deliveries(link, link.received())
        self.note("credit", states[-1])
        for found in self.conn.inbox:
            if found.kind not in ("flow", "disposition"):
                self.note("unexpected", found)
        self.conn.inbox.clear()

    def echo(self, link: Link) -> tuple[int, int, int]:
        """Menzil answers while it still reads messages from disk, and then reports them as available."""
        while True:
            link.grant(link.credit, echo=True)
            state = link.expect("flow")
            if not (state.available and state.link_credit and "menzil_version" in self.conn.opened.properties):
                break
        return link.handle, int(state.delivery_count), int(state.link_credit)


def play(place: tuple[str, int], seed: int) -> Record:
    return Player(place, seed, f"c{uuid.uuid4().hex[:8]}.").play()


if __name__ == "__main__":
    import sys

    for name, lines in play(("127.0.0.1", int(sys.argv[1])), int(sys.argv[2])):
        print(name, *(line[:300] for line in lines), sep="\n    ")
