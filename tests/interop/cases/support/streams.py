"""Streams and their clients on the broker under test."""

import contextlib
import os

import pytest

import rawstream
from conftest import declare

READER = {"x-stream-offset": "first", "x-stream-consumer-name": "reader"}
STREAM = {"x-queue-type": "stream"}


@pytest.fixture
def clients(target):
    """Opens connections of the stream protocol."""
    if not os.environ.get("STREAM_PORT"):
        pytest.skip("no stream listener for this broker: STREAM_PORT names one")
    with contextlib.ExitStack() as opened:
        def _open(*login, **options):
            client = rawstream.Client.open((target.host, int(os.environ["STREAM_PORT"])), *login, **options)
            return opened.enter_context(contextlib.closing(client))

        yield _open


@pytest.fixture
def stream(clients, conn, name):
    queue = name("stream")
    declare(conn, conn.channel(), queue, arguments=STREAM)
    return queue


@pytest.fixture
def client(clients, stream):
    """With publisher 0 on the stream."""
    client = clients()
    client.declare_publisher(stream)
    return client


def consume(conn, stream, offset=None, prefetch=100, **arguments):
    channel = conn.channel()
    conn.call(channel, "basic.qos", prefetch_count=prefetch)
    arguments = {f"x-stream-{key.replace('_', '-')}": value for key, value in arguments.items()}
    conn.call(channel, "basic.consume", queue=stream,
              arguments=arguments | ({} if offset is None else {"x-stream-offset": offset}))
    return channel


def take(conn, channel, count, ack=True):
    """Offsets and bodies."""
    found = []
    for _ in range(count):
        event = conn.expect(channel, "basic.deliver")
        found.append((event.props["headers"].plain()["x-stream-offset"], event.body))
        if ack:
            conn.send(channel, "basic.ack", delivery_tag=event.delivery_tag)
    return found


def status(api, stream):
    return api.get(f"queues/%2F/{stream}/stream")


def numbered(*bounds):
    return [b"%d" % number for number in range(*bounds)]


def in_place(*bounds):
    """What a reader gets of messages whose bodies are their offsets."""
    return [(number, b"%d" % number) for number in range(*bounds)]


def code_of(action, *arguments, **options):
    with pytest.raises(rawstream.Refused) as refused:
        action(*arguments, **options)
    return refused.value.code
