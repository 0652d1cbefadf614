"""Ways to stop or drain a node, and the connections that observe it."""

import contextlib
import os
import signal

import pytest

import rawamqp

WAIT = 60
PERSISTENT = {"delivery_mode": 2}
CLOSING = ["cluster_keep_connections=false"]  # A change of leader then closes the clients of all nodes.


@pytest.fixture
def amqp():
    with contextlib.ExitStack() as cleanup:
        def connect(node, **options):
            conn = rawamqp.Conn.open(node.target(), **options, timeout=WAIT)
            cleanup.callback(conn.abort)
            conn.channel(1)
            return conn
        yield connect


def binary():
    return os.environ.get("INTEROP_BINARY") or pytest.skip("about Menzil's own life cycle")


def begin_drain(node):
    node.api("PUT", "maintenance", {"close_connections": True})


def begin_stop(node):
    os.kill(node.process.pid, signal.SIGTERM)
