"""Opens 100 slow readers of each route that returns messages, and measures what another client notices.

Each row has a new node whose data segment is limited to 1 GiB. Ten users have ten readers each. A row misses if the
node stops, or if a confirm of the other client takes 100 ms or more. The exit status is 1 if a row missed.
"""

import time
from collections.abc import Callable, Iterator
from typing import Any

import costly_inputs as costly
import rawmqtt
from slow_readers import SlowReaders

from .budgets import Row, Run, report

MIB = 1 << 20
READERS, USERS = 100, 10
# Long enough for stalled responses to be ended, and for others to take their place.
READ_SECONDS = 6
# Zeros are the costliest body: as JSON they take six times their size.
BODY = bytes(MIB - 1024)
MESSAGES, LARGE_MESSAGES = 24, 3
QUEUE = "queues/%2F/q"

# Stores messages, and returns for each user the value of `{id}` in the row's target, if it has one.
Fill = Callable[[Run, list[Any]], list[str] | None]


def publish(run: Run, exchange: str, bodies: list[bytes], headers: dict[str, Any]) -> None:
    conn = costly.amqp(run.node)
    channel = conn.channel()
    conn.call(channel, "confirm.select")
    for body in bodies:
        conn.publish(channel, exchange, "q", body, {"delivery_mode": 2, "headers": headers})
        conn.expect(channel, "basic.ack", timeout=60)
    conn.close()


def publish_topics(run: Run, retain: bool = False) -> None:
    client = rawmqtt.Client.connect(run.node.host, run.node.mqtt_port)
    for number in range(run.scaled(MESSAGES)):
        client.publish(f"t{number}", BODY, 1, retain=retain)
    client.disconnect()


def queue(run: Run, _: list[Any]) -> None:
    run.node.api().put(QUEUE, {"durable": True})
    publish(run, "", [BODY] * run.scaled(2 * MESSAGES), {})


def large_messages(run: Run, users: list[Any]) -> list[str]:
    run.node.api().put(QUEUE, {"durable": True})
    publish(run, "", [bytes(run.scaled(100 * MIB))] * LARGE_MESSAGES, {})
    ids = ["0"]
    for _ in range(LARGE_MESSAGES):
        ids.append(run.node.api().get(f"{QUEUE}/messages", truncate=0, count=1, after=ids[-1])[0]["id"])
    return [ids[1 + number % LARGE_MESSAGES] for number in range(len(users))]


def stream(run: Run, _: list[Any]) -> None:
    run.node.api().put(QUEUE, {"durable": True, "arguments": {"x-queue-type": "stream"}})
    publish(run, "", [BODY] * run.scaled(MESSAGES), {})


def delayed(run: Run, _: list[Any]) -> None:
    run.node.api().put("exchanges/%2F/later", {"type": "fanout", "durable": True, "arguments": {"x-delayed": True}})
    publish(run, "later", [BODY] * run.scaled(MESSAGES), {"x-delay": 3_600_000})


def session(run: Run, _: list[Any]) -> None:
    client = rawmqtt.Client.connect(run.node.host, run.node.mqtt_port, "device", clean=False)
    client.subscribe(("#", 1))
    client.disconnect()
    publish_topics(run)


def retained(run: Run, _: list[Any]) -> None:
    publish_topics(run, retain=True)


def subscriptions(run: Run, users: list[Any]) -> list[str]:
    ids = [api.post("mqtt/subscriptions/%2F", {"filters": ["#"]})["id"] for api in users]
    publish_topics(run)
    return ids


def documents(run: Run, _: list[Any]) -> None:
    costly.store(run.node, *[{"text": "a" * len(BODY)}] * run.scaled(MESSAGES))


def add_user(node: Any, name: str) -> Any:
    node.api().put(f"users/{name}", {"password": "pw", "tags": "monitoring"})
    node.api().put(f"permissions/%2F/{name}", {"configure": ".*", "write": ".*", "read": ".*"})
    api = node.api(name, "pw")
    # The first login hashes the password, which is not the memory to be measured.
    api.get("whoami")
    return api


def slowly(fill: Fill, target: str, body: dict[str, Any] | None = None) -> Row:
    def row(run: Run) -> Iterator[None]:
        node = run.start()
        users = [add_user(node, f"reader{number}") for number in range(USERS)]
        ids = fill(run, users) or [""] * USERS
        readers = SlowReaders()
        run.stack.callback(readers.close)
        costly.reset_peak(node)
        yield
        for api, one in zip(users, ids, strict=True):
            readers.open(api, target.format(id=one), body, run.scaled(READERS // USERS))
        while not readers.read() and node.alive():
            time.sleep(0.1)
        for _ in range(max(10, run.scaled(10 * READ_SECONDS))):
            time.sleep(0.1)
            readers.read()
        statuses = set(readers.read())
        assert statuses - {503} == {200}, f"the responses have the statuses {statuses}"

    return row


ROWS: dict[str, tuple[str, Row]] = {
    "peek": ("Peeks at messages of 1 MiB", slowly(queue, f"{QUEUE}/messages?count=40")),
    "scan": ("Searches of their bodies", slowly(queue, f"{QUEUE}/scan?count=40&contains=%00")),
    "get": ("Gets that requeue them", slowly(queue, f"{QUEUE}/get", {"count": 40, "ackmode": "ack_requeue_true"})),
    "export": ("Exports of them", slowly(queue, f"{QUEUE}/export")),
    "message": ("Messages of 100 MiB as JSON", slowly(large_messages, QUEUE + "/messages/{id}")),
    "body": ("Downloads of 100 MiB", slowly(large_messages, QUEUE + "/messages/{id}/body")),
    "large-export": ("Exports of messages of 100 MiB", slowly(large_messages, f"{QUEUE}/export")),
    "dry-run": ("Dry runs that search messages of 100 MiB",
                slowly(large_messages, f"{QUEUE}/delete-messages", {"dry_run": True, "filter": {"contains": "x"}})),
    "stream": ("Pages of a stream", slowly(stream, f"{QUEUE}/stream/messages?count=40")),
    "delayed": ("Pages of delayed messages", slowly(delayed, "delays/%2F/later/messages?count=40")),
    "session": ("Pages of an MQTT session", slowly(session, "mqtt/sessions/%2F/device/messages?count=40")),
    "retained": ("Pages of retained messages", slowly(retained, f"mqtt/retained/%2F?truncate={MIB}")),
    "tree": ("Levels of the retained topics", slowly(retained, f"mqtt/retained/%2F/tree?truncate={MIB}")),
    "subscription": ("Polls of MQTT subscriptions", slowly(subscriptions, "mqtt/subscriptions/%2F/{id}/get", {})),
    "find": ("Queries of documents of 1 MiB", slowly(documents, f"{costly.COLLECTION}/find", {})),
    "documents": ("Exports of those documents", slowly(documents, f"{costly.COLLECTION}/export", {})),
}


def main() -> int:
    return report(__doc__, ROWS)
