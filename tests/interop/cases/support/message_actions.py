"""A server with queues, and requests that move, copy and delete its messages."""

import contextlib
import json
import subprocess

import pytest

from command_line import binary
from conftest import put
from mqtt_node import Node
from support.messages import ON_DISK, PERSISTENT

QUORUM, STREAM = {"x-queue-type": "quorum"}, {"x-queue-type": "stream"}


class Site:
    """A server, and shortcuts for its virtual host `/`."""

    def __init__(self, node):
        self.node, self.api = node, node.api()

    def queue(self, name, *bodies, properties=PERSISTENT, is_durable=True, **arguments):
        self.api.put(f"queues/%2F/{name}", {"durable": is_durable, "arguments": arguments})
        self.put(name, *bodies, properties=properties)

    def put(self, name, *bodies, properties=PERSISTENT):
        with self.node.amqp() as conn:
            put(conn, name, *(body if isinstance(body, bytes) else str(body).encode() for body in bodies),
                props=properties)

    def bodies(self, name):
        """Of all ready messages, without consuming them."""
        return [json.loads(line)["payload"] for line in self.export(name)]

    def export(self, name, **options):
        answer = self.api.request("GET", f"queues/%2F/{name}/export", **options)
        assert answer.status == 200, answer
        return answer.body.splitlines()

    def take(self, name):
        with self.node.amqp() as conn:
            return conn.call(conn.channel(), "basic.get", queue=name, no_ack=True)

    def command(self, *words):
        return [binary(), *map(str, words), "--data-dir", str(self.node.data)]

    def menzil(self, *words, code=0):
        """Standard output and standard error."""
        done = subprocess.run(self.command(*words), capture_output=True, text=True, timeout=120, input="")
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr


def act(api, action, name, **body):
    """Repeats the request to its end. Returns the last response, with the sum of `affected`."""
    affected = 0
    while True:
        result = api.post(f"queues/%2F/{name}/{action}", body)
        affected += result["affected"]
        if not result["next"]:
            return result | {"affected": affected}
        body["after"] = result["next"]


def numbers(*bounds):
    return [str(number) for number in range(*bounds)]


@contextlib.contextmanager
def started(folder, **settings):
    node = Node(folder / "data", [f"{key}={value}" for key, value in {"segment_bytes": "4 MiB", **settings}.items()])
    with contextlib.closing(node):
        node.start()
        yield node


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """Its bodies and index pages are on disk, except for the newest."""
    with started(tmp_path_factory.mktemp("actions"), **ON_DISK | {"segment_bytes": "4 MiB"}) as node:
        yield node


@pytest.fixture
def site(shared):
    api = shared.api()
    for queue in api.get("queues", columns="name,exclusive"):
        if not queue["exclusive"]:
            api.delete(f"queues/%2F/{queue['name']}")
    return Site(shared)


def dead_letters_to(queue, ttl=None):
    arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": queue}
    return arguments if ttl is None else arguments | {"x-message-ttl": ttl}


def hold(conn, count):
    """Takes messages without acknowledging them, and returns their channel."""
    channel = conn.channel()
    for _ in range(count):
        conn.call(channel, "basic.get", queue="q")
    return channel
