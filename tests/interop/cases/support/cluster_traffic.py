"""Clients for the tests that operate a cluster."""

import contextlib
import threading
from collections.abc import Callable, Iterator

import pika
from pika.adapters.blocking_connection import BlockingChannel

from cluster import WAIT_SECONDS, Cluster, Node
from management import Api
from support.polling import until

PERSISTENT = pika.BasicProperties(delivery_mode=2)
SMALL_FILES = ["segment_bytes=256 KiB", "checkpoint_bytes=256 KiB", "checkpoint_seconds=1", "cluster_log_bytes=64 KiB"]


@contextlib.contextmanager
def channel(node: Node, vhost: str = "/") -> Iterator[BlockingChannel]:
    with pika.BlockingConnection(pika.ConnectionParameters(*node.address("amqp"), vhost)) as connection:
        opened = connection.channel()
        opened.confirm_delivery()
        yield opened


def at_leader(cluster: Cluster, work: Callable[[BlockingChannel], object], vhost: str = "/") -> None:
    """Repeats the work if an election interrupts it."""
    def attempt() -> bool:
        with contextlib.suppress(pika.exceptions.AMQPConnectionError), channel(cluster.leader(vhost), vhost) as opened:
            work(opened)
            return True
        return False

    until(attempt, f"the leader of {vhost}")


def publish(cluster: Cluster, queue: str, bodies: list[bytes], vhost: str = "/") -> None:
    def work(opened: BlockingChannel) -> None:
        opened.queue_declare(queue, durable=True)
        for body in bodies:
            opened.basic_publish("", queue, body, PERSISTENT)

    at_leader(cluster, work, vhost)


def stored(cluster: Cluster, queue: str, vhost: str = "/", remove: bool = False) -> set[bytes]:
    """The bodies in a queue."""
    bodies: set[bytes] = set()

    def work(opened: BlockingChannel) -> None:
        while (got := opened.basic_get(queue))[0]:
            bodies.add(got[2])
        if remove:
            opened.basic_ack(0, multiple=True)

    at_leader(cluster, work, vhost)
    return bodies


def add_vhost(node: Node, name: str) -> None:
    node.api().put(f"vhosts/{name}", {})
    node.api().put(f"permissions/{name}/guest", {"configure": ".*", "write": ".*", "read": ".*"})


class Traffic(threading.Thread):
    """Publishes numbered messages through any node while its `with` block runs, and then checks that none is lost."""

    def __init__(self, cluster: Cluster, queue: str, padding: int = 0) -> None:
        super().__init__(daemon=True)
        self.cluster, self.queue, self.padding = cluster, queue, b"." * padding
        self.confirmed: list[bytes] = []
        self.is_done = threading.Event()

    def __enter__(self) -> "Traffic":
        publish(self.cluster, self.queue, [])
        self.start()
        self.wait_for_confirms()
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        self.is_done.set()
        self.join(WAIT_SECONDS)
        if not failure:
            assert not set(self.confirmed) - stored(self.cluster, self.queue, remove=True)

    def wait_for_confirms(self, count: int = 5) -> None:
        wanted = len(self.confirmed) + count
        until(lambda: len(self.confirmed) >= wanted, "confirms")

    def run(self) -> None:
        while not self.is_done.wait(0.02):
            for node in self.cluster.running():
                with contextlib.suppress(pika.exceptions.AMQPError, OSError), channel(node) as opened:
                    while not self.is_done.wait(0.01):
                        body = b"%d" % len(self.confirmed) + self.padding
                        opened.basic_publish("", self.queue, body, PERSISTENT)
                        self.confirmed.append(body)


def move(vhost, to):
    until(lambda: to.api("POST", "cluster/transfers", {"vhost": vhost, "node": to.name})["moved"], "the move")


def metric(nodes, series, scope=""):
    pages = [Api(*node.address("metrics")).request("GET", f"/metrics{scope}").body.decode() for node in nodes]
    return sum(int(line.split()[-1]) for page in pages for line in page.split("\n") if line.startswith(f"{series} "))
