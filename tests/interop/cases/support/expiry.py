"""Queues and sessions that expire, and a user whose clients a test can lock out."""

import contextlib
import time

import pytest

import rawmqtt
from cluster import Node
from conftest import declare, put
from support.stops import PERSISTENT, binary

EXPIRY_SECONDS = 3
EXPIRING = {"x-expires": EXPIRY_SECONDS * 1000}
LOGIN = {"user": "app", "password": "secret"}


@pytest.fixture
def broker():
    with contextlib.closing(Node(binary(), ["stomp=127.0.0.1:0"])) as node:
        node.start()
        grant(node)
        yield node


def grant(broker):
    broker.api("PUT", "users/app", {"password": "secret", "tags": ""})
    permit(broker)


def permit(broker, **patterns):
    broker.api("PUT", "permissions/%2F/app", {"configure": ".*", "write": ".*", "read": ".*"} | patterns)


def queues(broker):
    return {queue["name"]: queue["messages"] for queue in broker.api("GET", "queues")}


def consume(conn, queue, **options):
    declare(conn, 1, queue, **options)
    put(conn, queue, b"kept", props=PERSISTENT)
    conn.call(1, "basic.consume", queue=queue)
    conn.expect(1, "basic.deliver")


def device(broker, name, **options):
    expiry = b"\x11" + EXPIRY_SECONDS.to_bytes(4)
    return rawmqtt.Client.connect(*broker.address("mqtt"), name, 5, clean=False, properties=expiry, **LOGIN, **options)


def outlast_expiry():
    time.sleep(EXPIRY_SECONDS + 0.5)


def fill(conn, queue, **options):
    declare(conn, 1, queue, **options)
    put(conn, queue, b"kept", props=PERSISTENT)


def on_hold(node):
    """The names of the queues and sessions that are on hold."""
    listed = node.api("GET", "queues") + node.api("GET", "mqtt/sessions")
    return {one.get("client_id") or one["name"] for one in listed if one["on_hold"]}


def expire_all(node, milliseconds):
    policy = {"pattern": "", "apply-to": "queues", "definition": {"expires": milliseconds}}
    node.api("PUT", "policies/%2F/expiry", policy)


def session(seconds):
    return {"clean": False, "properties": b"\x11" + seconds.to_bytes(4)}
