"""A Menzil with STOMP listeners, and its clients."""

import contextlib
import socket

import pytest

import rawstomp
from mqtt_node import Node

LISTENERS = {"stomp": "127.0.0.1:0", "stomp_ws": "127.0.0.1:0"}


def dial(broker, listener="stomp"):
    return socket.create_connection((broker.host, int(broker.listening[listener].rsplit(":", 1)[1])))


def raw(broker):
    """A client that has not sent CONNECT."""
    return rawstomp.Client(dial(broker))


def web(broker, *path, **headers):
    return rawstomp.WebSocketClient(dial(broker, "stomp-ws"), *path, **headers)


def bodies(frames):
    return [frame.body for frame in frames]


def drain(broker, queue):
    """The bodies of a queue's messages, which are removed."""
    with raw(broker).connect() as client:
        client.call("SUBSCRIBE", destination=f"/amq/queue/{queue}", id="drain")
        client.send("SEND", b"end", destination=f"/amq/queue/{queue}")
        found = list(iter(lambda: client.expect("MESSAGE").body, b"end"))
        client.call("DISCONNECT")
        return found


@pytest.fixture(scope="module")
def menzil(tmp_path_factory):
    settings = LISTENERS | {"segment_bytes": "1 MiB", "stomp_frame_max": "1 MiB", "tx_bytes_max": "64 KiB"}
    one = Node(tmp_path_factory.mktemp("stomp") / "data", [f"{key}={value}" for key, value in settings.items()])
    with contextlib.closing(one):
        one.start()
        yield one


@pytest.fixture
def stomp(menzil):
    """Connects a client to the module's broker, with these CONNECT headers."""
    with contextlib.ExitStack() as clients:
        yield lambda **headers: clients.enter_context(raw(menzil)).connect(**headers)
