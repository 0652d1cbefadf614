"""A node with a Redis listener, and its raw clients."""

import pytest

from rawresp import Client, request
from tls_fixtures import ANY_PORT


@pytest.fixture
def bus(node):
    return lambda file="", **settings: node(file, resp=ANY_PORT, **settings)


def connect(menzil, user=None, password="pw"):
    client = Client(menzil.place("resp"))
    if user:
        assert client.call("AUTH", user, password) == "OK"
    return client


def transact(client, *commands):
    """The replies to the commands, and the reply to EXEC."""
    client.sock.sendall(b"".join(request(*words) for words in (["MULTI"], *commands, ["EXEC"])))
    assert client.read() == "OK"
    return [client.read() for _ in commands], client.read()
