"""The brokers: a site is one node or a cluster. Each node has fixed ports, and a tmpfs as its disk."""

import contextlib
import errno
import http.client
import json
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import broker
import cluster
import management
import rawamqp
import rawamqp1
import rawmqtt
import rawstomp
import rawstream
from faults.history import WAIT_SECONDS, Stuck

from .topology import MAIN, REMOTE

PASSWORD = "secret"
LISTENERS = ["amqp", "mqtt", "mqtt-ws", "http", "metrics", "stream", "resp", "stomp"]
FIRST_PORTS = {MAIN: 10_000, REMOTE: 20_000}
DISK_BYTES = 4 << 30  # A limit: a tmpfs takes only the memory that its files need.
# What a client gets from a broker that stops, refuses it or has no leader. The raw clients also use assertions.
ERRORS = (OSError, AssertionError, http.client.HTTPException, management.Refused, rawamqp.Closed, rawamqp.Timeout,
          rawamqp.ChannelClosed, rawamqp.ConnectionClosed, rawamqp1.Closed, rawmqtt.Closed, rawstomp.Closed,
          rawstream.Refused)
T = TypeVar("T")


def retry(action: Callable[[], T], what: str) -> T:
    """On an overloaded machine, a leader can change at any time."""
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            return action()
        except ERRORS as error:
            if time.monotonic() > deadline:
                raise Stuck(f"tried for {WAIT_SECONDS} s to {what}: {error!r}") from error
        time.sleep(0.2)


def port(site: str, number: int, listener: str) -> int:
    return FIRST_PORTS[site] + 100 * number + [*LISTENERS, "cluster"].index(listener)


class Node(cluster.Node):
    def __init__(self, site: "Site", number: int, out: Path) -> None:
        super().__init__(site.binary, site.settings)
        self.label = f"{site.label}{number}"
        self.ports = {listener: port(site.label, number, listener) for listener in LISTENERS}
        self.cluster_address = f"{self.host}:{port(site.label, number, 'cluster')}"
        self.disk = self.folder / "disk"
        self.data = self.data_dir = self.disk / "data"
        self.disk.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", self.disk], check=True)
        (self.folder / "log").symlink_to(out / f"{self.label}.log")
        self.settings += ["--config", str(site.config), "--set", f"node_name={self.label}"]

    @contextlib.contextmanager
    def stomp(self, vhost: str, user: str) -> Iterator[rawstomp.Client]:
        with rawstomp.Client(socket.create_connection(self.address("stomp"))) as client:
            yield client.connect(host=vhost, login=user, passcode=PASSWORD)

    def terminate(self) -> int:
        """Stops the node with SIGTERM, and returns its exit status."""
        process = self.process
        broker.end_group(process, signal.SIGTERM, WAIT_SECONDS)
        self.kill()
        return int(process.returncode)

    @contextlib.contextmanager
    def full_disk(self) -> Iterator[None]:
        self._resize(shutil.disk_usage(self.disk).used + (32 << 20))
        with open(self.disk / "ballast", "wb", buffering=0) as ballast:
            try:
                while True:
                    ballast.write(bytes(1 << 20))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
        yield
        (self.disk / "ballast").unlink()
        self._resize(DISK_BYTES)

    def _resize(self, size: int) -> None:
        subprocess.run(["mount", "--options-source=disable", "-o", f"remount,size={size}", "tmpfs", self.disk],
                       check=True)


class Site(cluster.Cluster):
    def __init__(self, label: str, size: int, binary: Path, settings: list[str], out: Path) -> None:
        super().__init__(size, settings, binary)
        self.label, self.config = label, out / f"{label}.toml"
        self.members = [Node(self, number, out) for number in range(size)]
        self.nodes += self.members

    @property
    def is_cluster(self) -> bool:
        return self.size > 1

    def configure(self, bridges: list[dict[str, object]]) -> None:
        self.config.write_text("".join(
            "[[mqtt_bridges]]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in bridge.items())
            for bridge in bridges))

    def form(self) -> None:
        """Starts the first node on its data, if it has any, and lets the others join."""
        first, *others = self.members
        if not others:
            first.start()
            return
        first.init()
        for node in others:
            self.rejoin(node)
        self.settle()

    def rejoin(self, node: Node) -> None:
        node.join(retry(self.running()[0].token, "get a join token"))

    def settle(self) -> None:
        if self.is_cluster:
            self.wait_until_replicated()

    def leading(self, vhost: str) -> Node:
        return self.members[self.nodes.index(self.leader(vhost)) if self.is_cluster else 0]

    def call(self, method: str, target: str, body: object = None, user: str = "guest", **options: object) -> Any:
        """Repeats the request until it succeeds. A repeated DELETE may find nothing."""
        def attempt() -> Any:
            node = next(node for node in self.members if node.running)
            api = node.api().as_user(user, "guest" if user == "guest" else PASSWORD)
            answer = api.request(method, target, body, **options)
            if answer.status >= 400 and (method, answer.status) != ("DELETE", 404):
                raise management.Refused(answer)
            return answer.json

        return retry(attempt, f"{method} {target} on {self.label}")


Sites = dict[str, Site]
