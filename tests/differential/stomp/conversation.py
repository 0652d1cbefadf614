"""Generates the frames that two STOMP clients send.

In a header value, `{stem}` makes names unique to one playing. `{message}` is the id of the oldest message that the
client has not settled, and `{reply}` is the last `reply-to` that it received.

The conversations avoid the differences of docs/reference/stomp.md that change which messages are delivered: a client
has one subscription with acknowledgements, a queue has one subscriber and is not deleted, and a transaction has no
failing frame.
"""

import random
from dataclasses import dataclass, field

QUEUE_HEADERS: list[dict[str, str]] = [
    {}, {}, {"x-max-length": "2"}, {"x-max-priority": "5"}, {"x-message-ttl": "600000"}, {"x-queue-type": "quorum"},
    {"x-expires": "600000", "x-max-length-bytes": "40"}]
MESSAGE_HEADERS = {
    "content-type": "text/plain", "content-encoding": "utf-8", "persistent": "true", "correlation-id": "a:b",
    "expiration": "600000", "amqp-message-id": "m1", "timestamp": "1700000000", "type": "order", "user-id": "guest",
    "app-id": "shop", "priority": "4", "colour": " red", "a\\b:c": "line\nü\r", "empty": "", "number": "007"}
REPLY_TO = ["/temp-queue/t", "/temp-queue/u", "/topic/{stem}.a", "{stem}-plain"]
BODIES = [b"", b"hello", "grüß\n\n".encode(), b"x" * 5000, b"\0\xff"]
KEYS = ["{stem}.a", "{stem}.b", "{stem}.a%2Fü", "{stem}.a.b"]
# Frames that get an ERROR, which in the second list closes the connection.
MISTAKES: list[tuple[str, dict[str, str]]] = [
    ("SEND", {}), ("SUBSCRIBE", {"id": "x"}), ("UNSUBSCRIBE", {}), ("UNSUBSCRIBE", {"id": "x"}),
    ("UNSUBSCRIBE", {"destination": "/queue/x"}), ("UNSUBSCRIBE", {"id": "/temp-queue/t"}), ("WRONG", {}),
    ("BEGIN", {}), ("COMMIT", {"transaction": "x"}), ("ABORT", {"transaction": "x"}), ("ACK", {}),
    ("NACK", {"id": "1", "message-id": "1"}), ("ACK", {"id": "T_x@@s@@1", "message-id": "T_x@@s@@1"}),
    ("SEND", {"destination": "/topic/x", "message-id": "1"}), ("SEND", {"destination": "/topic/x", "transaction": "x"}),
    ("SUBSCRIBE", {"destination": "/topic/x", "durable": "true"}),
    *((command, {"destination": destination}) for command in ("SEND", "SUBSCRIBE") for destination in (
        "", "/queue", "/queue/", "/topic/a/b", "/exchange//k", "/exchange/a/b/c", "/amq/queue/a/b", "/temp-queue/t",
        "/other/x", "a/b", "/reply-queue/", "/reply-queue"))]
FATAL_MISTAKES: list[tuple[str, dict[str, str]]] = [
    ("SEND", {"destination": "/exchange/{stem}-none"}), ("SUBSCRIBE", {"destination": "/amq/queue/{stem}-none"}),
    ("SUBSCRIBE", {"destination": "/exchange/{stem}-none/k"}), ("SUBSCRIBE", {"destination": "/queue/amq.{stem}"}),
    ("SEND", {"destination": "/topic/x", "user-id": "other"}),
    ("SEND", {"destination": "/topic/x", "expiration": "-1"}),
    ("SUBSCRIBE", {"destination": "/queue/{stem}-0", "x-max-length": "77"}),
    ("SUBSCRIBE", {"destination": "/queue/{stem}-bad", "x-message-ttl": "-1"})]


@dataclass
class Step:
    client: int
    command: str
    headers: dict[str, str]
    body: bytes = b""


@dataclass
class ClientState:
    subscriptions: dict[str, dict[str, str]] = field(default_factory=dict)
    transactions: set[str] = field(default_factory=set)
    has_acknowledging: bool = False


class Conversation:
    def __init__(self, seed: str) -> None:
        self.random = random.Random(seed)
        self.is_websocket = self.random.random() < 0.25
        self.queues = [self.random.choice(QUEUE_HEADERS) for _ in range(3)]
        self.subscribed: set[int] = set()
        self.clients = [ClientState(), ClientState()]
        self.steps: list[Step] = []
        for client in (0, 1):
            headers = {"accept-version": self.random.choice(["1.0", "1.0,1.1", "1.1,1.2,9", "1.2"]),
                       "heart-beat": self.random.choice(["0,0", "600500,0", "0,700999"]), "host": "/"}
            headers |= self.random.choice([{}, {"login": "guest", "passcode": "guest"}])
            self.steps.append(Step(client, self.random.choice(["CONNECT", "STOMP"]), headers))
        actions = [self.send] * 5 + [self.subscribe, self.settle] * 2 + [self.unsubscribe, self.transact, self.mistake]
        for _ in range(self.random.randint(10, 40)):
            self.random.choice(actions)(self.random.randrange(2))
        self.end(self.random.randrange(2))

    def add(self, client: int, command: str, headers: dict[str, str], body: bytes = b"") -> None:
        receipt = {"receipt": f"r:{len(self.steps)}"} if self.random.random() < 0.4 else {}
        self.steps.append(Step(client, command, headers | receipt, body))

    def send(self, client: int) -> None:
        queue, key = self.random.randrange(3), self.random.choice(KEYS)
        headers = self.random.choice([
            {"destination": f"{self.random.choice(['/queue/', ''])}{{stem}}-{queue}"} | self.queues[queue],
            {"destination": f"/queue/{{stem}}-{queue}"} | self.queues[queue],
            {"destination": self.random.choice([f"/amq/queue/{{stem}}-{queue}", "{reply}"])},
            {"destination": self.random.choice(["/topic/", "/exchange/amq.topic/", "/exchange/amq.direct/"]) + key}])
        headers |= dict(self.random.sample(sorted(MESSAGE_HEADERS.items()), self.random.choice([0, 1, 4])))
        if self.random.random() < 0.2:
            headers["reply-to"] = self.random.choice(REPLY_TO)
        if (open_ones := self.clients[client].transactions) and self.random.random() < 0.6:
            headers["transaction"] = self.random.choice(sorted(open_ones))
        body = self.random.choice(BODIES)
        if b"\0" in body or self.random.random() < 0.5:
            headers["content-length"] = str(len(body))
        self.add(client, "SEND", headers, body)

    def subscribe(self, client: int) -> None:
        state, queue, name = self.clients[client], self.random.randrange(3), f"s:{len(self.steps)}"
        if queue not in self.subscribed and self.random.random() < 0.6:
            self.subscribed.add(queue)
            headers = {"destination": f"/queue/{{stem}}-{queue}"} | self.queues[queue]
        else:
            prefix = self.random.choice(["/topic/", "/exchange/amq.topic/", "/exchange/amq.direct/"])
            headers = {"destination": prefix + self.random.choice([*KEYS, "{stem}.*", "{stem}.#"])}
            headers |= self.random.choice([{}, {}, {"durable": "true", "auto-delete": "false", "exclusive": "false"},
                                           {"x-queue-name": f"{{stem}}-named-{len(self.steps)}"}])
        headers["id"] = name
        if not state.has_acknowledging and self.random.random() < 0.6:
            state.has_acknowledging = True
            headers["ack"] = self.random.choice(["client", "client-individual"])
            headers |= self.random.choice([{}, {"prefetch-count": "1"}])
        state.subscriptions[name] = headers
        self.add(client, "SUBSCRIBE", headers)

    def unsubscribe(self, client: int) -> None:
        if subscriptions := self.clients[client].subscriptions:
            headers = subscriptions.pop(self.random.choice(sorted(subscriptions)))
            self.add(client, "UNSUBSCRIBE", {name: headers[name] for name in ("id", "durable") if name in headers})

    def settle(self, client: int) -> None:
        command, headers = self.random.choice([("ACK", {}), ("ACK", {}), ("NACK", {}), ("NACK", {"requeue": "false"})])
        self.add(client, command, {"id": "{message}", "message-id": "{message}"} | headers)

    def transact(self, client: int) -> None:
        open_ones, name = self.clients[client].transactions, self.random.choice("tu")
        command = self.random.choice(["COMMIT", "COMMIT", "ABORT"]) if name in open_ones else "BEGIN"
        open_ones ^= {name}
        self.add(client, command, {"transaction": name})

    def mistake(self, client: int) -> None:
        self.add(client, *self.random.choice(MISTAKES))

    def end(self, client: int) -> None:
        taken = [("SUBSCRIBE", {"destination": "/topic/x", "id": name}) for name in self.clients[client].subscriptions]
        # The first SEND makes the later declaration of that queue inequivalent.
        self.add(1 - client, "SEND", {"destination": "/queue/{stem}-0"} | self.queues[0])
        # Over WebSocket, RabbitMQ closes the connection without the ERROR for a SEND.
        fatal = [one for one in FATAL_MISTAKES if not self.is_websocket or one[0] != "SEND"]
        command, headers = self.random.choice([*fatal, *taken[:1], *[("DISCONNECT", {})] * 4])
        self.steps.append(Step(client, command, headers | {"receipt": "last"} if command == "DISCONNECT" else headers))
