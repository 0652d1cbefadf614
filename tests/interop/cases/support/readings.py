"""A broker whose collection `readings` stores the topics `sensors/#`."""

import json

import pytest

READINGS = [{"room": "a", "temp": -18.5}, {"room": "b", "temp": 4, "gps": {"lat": 41, "lon": 29}},
            {"room": "a", "temp": 9}]


def publish(broker, documents, topic="sensors/t"):
    """Returns once all are acknowledged. Bytes are sent as they are."""
    client = broker.mqtt()
    messages = [(topic, one if isinstance(one, bytes) else json.dumps(one).encode()) for one in documents]
    for start in range(0, len(messages), 500):
        client.publish_all(messages[start:start + 500])
    client.disconnect()


def add_rule(api, collection, topic):
    api.put(f"ingest-rules/%2F/{collection}", {"collection": collection, "topic": topic})


def add_user(api, name, read, configure=""):
    api.put(f"users/{name}", {"password": "pw", "tags": "monitoring"})
    api.put(f"permissions/%2F/{name}", {"configure": configure, "write": "", "read": read})
    return api.as_user(name, "pw")


def fill(broker, count=3000):
    """Adds more data than sockets can buffer, so that an unread export stays unfinished."""
    publish(broker, [{"n": n, "padding": "x" * 8000} for n in range(count)])
    return count


@pytest.fixture
def broker(node):
    # A query waits for the documents of `fill`, which a busy machine does not store within the default 5 seconds.
    one = node(ingest_wait_seconds=120)
    add_rule(one.api(), "readings", "sensors/#")
    return one
