"""Sessions and queues of AMQP 1.0 on the broker under test."""

import contextlib

import pytest

from rawamqp1 import Closed, Conn, Described

QUORUM, STREAM = {"x-queue-type": "quorum"}, {"x-queue-type": "stream"}


@pytest.fixture
def opened(target):
    """Opens connections."""
    with contextlib.ExitStack() as stack:
        def _open(**options):
            conn = Conn.open((target.host, target.port), **options)
            stack.callback(conn.abort)
            return conn

        yield _open


@pytest.fixture
def session(opened):
    return opened().session()


@pytest.fixture
def queue(session, name):
    """The address of a durable queue."""
    return session.declare(name())


def session_on(node, **options):
    return Conn.open((node.host, node.port), **options).session()


def refusal(action, *arguments, **options):
    with pytest.raises(Closed) as closed:
        action(*arguments, **options)
    return closed.value


def ending(action, *arguments, **options):
    """What the broker ends, and the last part of its condition."""
    closed = refusal(action, *arguments, **options)
    return closed.scope, closed.condition.rpartition(":")[2]


def bodies(messages):
    return [one.body for one in messages]


def start_at(offset):
    return {"offset": Described("rabbitmq:stream-offset-spec", offset)}


def sql(expression):
    return start_at("first") | {"sql-filter": Described(0x120, expression)}
