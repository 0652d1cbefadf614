"""Servers, users and traffic for the tests of peeking and dead letters."""

import pytest

from mqtt_node import node  # noqa: F401

# The Makefile's TINY_SETTINGS: every body and index page is on disk.
ON_DISK = {"body_cache_bytes": 0, "index_page_entries": 4, "index_bytes_max": 0, "segment_bytes": 65536}
PERSISTENT = {"delivery_mode": 2}


@pytest.fixture(params=[{}, ON_DISK], ids=["in_memory", "on_disk"])
def server(request, node):  # noqa: F811
    return node(**request.param)


def send(server, exchange, messages):
    """Publishes (routing key, body, properties) and returns once the server has them all."""
    conn = server.amqp()
    channel = conn.channel()
    for routing_key, body, properties in messages:
        conn.publish(channel, exchange, routing_key, body, properties)
    conn.close()


def user(api, name, read="^$", write="^$", configure="^$"):
    api.put(f"users/{name}", {"password": "pw", "tags": "management"})
    api.put(f"permissions/%2F/{name}", {"configure": configure, "write": write, "read": read})
    return api.as_user(name, "pw")


def payloads(api, queue, **options):
    return [one["payload"] for one in api.get(f"queues/%2F/{queue}/messages", **{"count": 10_000, **options})]
