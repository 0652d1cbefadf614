"""Floods an abandoned backlog on a 1 GiB volume with default settings, beside healthy publishers.

  queue        One connection floods a queue without consumers.
  stream       One connection floods a stream without retention limits.
  session      One connection floods an offline MQTT session.
  connections  100 connections flood one queue.
  cluster      One connection floods a queue on three nodes.
  rabbitmq     The first case on RabbitMQ. It runs only if it is named, and has no targets.

Two probes publish to consumed queues, in the flooded and in another virtual host. They must never
be blocked. Once the flood is blocked, their confirm p99 must be within twice that of the idle node.
The volume is an ext4 image or a tmpfs, which needs root. The exit status is 1 if a target is missed.
"""

import argparse
import contextlib
import select
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import management
import rawamqp
import rawmqtt
import serve
from cluster import Cluster

from . import argument_parser

CASES = ("queue", "stream", "session", "connections", "cluster")
VHOSTS = ("/", "other")
PERSISTENT = {"delivery_mode": 2}
BODY = bytes(16384)
PROBE_PAUSE_SECONDS = 0.005


def connect(node: Any, vhost: str = "/") -> Any:
    conn = rawamqp.Conn.open(f"{node.host}:{node.port}", vhost=vhost, capabilities={"connection.blocked": True})
    conn.channel(1)
    return conn


class Probe(threading.Thread):
    """Publishes one message at a time, and consumes it on another connection."""

    def __init__(self, node: Any, vhost: str) -> None:
        super().__init__(daemon=True)
        self.publisher, self.consumer = connect(node, vhost), connect(node, vhost)
        self.consumer.call(1, "queue.declare", queue="healthy", durable=True)
        self.consumer.call(1, "basic.consume", queue="healthy")
        self.publisher.call(1, "confirm.select")
        self.samples: list[tuple[float, float]] = []  # when each publish began, and how long it took
        self.failure = ""
        self.is_done = False
        self.start()

    def run(self) -> None:
        try:
            while not self.is_done:
                began = time.monotonic()
                self.publisher.publish(1, "", "healthy", BODY, PERSISTENT)
                if (event := self.publisher.read()).name != "basic.ack":
                    self.failure = repr(event)
                    return
                self.samples.append((began, time.monotonic() - began))
                self.consumer.send(1, "basic.ack", delivery_tag=self.consumer.expect(1, "basic.deliver").delivery_tag)
                time.sleep(PROBE_PAUSE_SECONDS)
        except Exception as error:  # A broker that stops on a full disk is a result too.
            self.failure = repr(error)

    def p99_ms(self, start: float, end: float) -> float:
        times = sorted(took for began, took in self.samples if start <= began < end)
        return 1000 * times[len(times) * 99 // 100] if times else float("inf")


@contextlib.contextmanager
def mounted(folder: Path, arguments: argparse.Namespace) -> Iterator[Path]:
    folder.mkdir()
    if arguments.tmpfs:
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1g", "tmpfs", folder], check=True)
    else:
        subprocess.run(["mkfs.ext4", "-q", f"{folder}.image", "1G"], check=True, capture_output=True)
        subprocess.run(["mount", "-o", "loop", f"{folder}.image", folder], check=True)
    try:
        yield folder
    finally:
        subprocess.run(["umount", "-l", folder], check=False)


def start(case: str, arguments: argparse.Namespace, stack: contextlib.ExitStack) -> tuple[Any, Any, list[Path]]:
    """Returns the node for the clients, its HTTP API and the volumes."""
    if case == "rabbitmq":
        rabbit = stack.enter_context(contextlib.closing(serve.RabbitMq4()))
        volume = stack.enter_context(mounted(rabbit.folder / "mnesia", arguments))
        stack.callback(rabbit.kill9)
        rabbit.fresh()
        return rabbit, management.Api(rabbit.host, rabbit.admin_port), [volume]
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    volumes = [stack.enter_context(mounted(folder / str(n), arguments)) for n in range(3 if case == "cluster" else 1)]
    cluster = stack.enter_context(Cluster(0, [], arguments.binary))
    for volume in volumes:
        node = cluster.new_node()
        node.data = node.data_dir = volume / "data"
    first, *others = cluster
    if others:
        first.init()
        for node in others:
            node.join(first.token())
        cluster.wait_until_replicated()
    else:
        first.start()
    return first, first.api(), volumes


def declare_backlog(case: str, node: Any) -> bytes:
    """Returns the frames of a publish to it."""
    with connect(node) as conn:
        if case == "session":
            device = rawmqtt.Client.connect(node.host, node.mqtt_port, "abandoned", clean=False)
            device.subscribe(("abandoned", 1))
            device.sock.close()
        else:
            kind = "stream" if case == "stream" else "classic"
            conn.call(1, "queue.declare", queue="abandoned", durable=True, arguments={"x-queue-type": kind})
        return bytes(conn.publish_frames(1, "amq.topic" if case == "session" else "", "abandoned", BODY, PERSISTENT))


def flood(conns: list[Any], frames: bytes, volumes: list[Path], seconds: float) -> tuple[float, str, int]:
    """Writes as fast as the broker reads. Returns the time and the reason of the last block, and the least space."""
    by_socket = {conn.sock: conn for conn in conns}
    unsent = dict.fromkeys(by_socket, b"")
    blocked_at, reason, free_min = float("inf"), "never blocked", 1 << 30
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        readable, writable, _ = select.select(by_socket, by_socket, [], 0.1)
        try:
            for sock in readable:
                for event in by_socket[sock].drain(0.001):
                    if event.name == "connection.blocked":
                        blocked_at, reason = time.monotonic(), event.reason
            for sock in writable:
                sock.setblocking(False)
                data = unsent[sock] or frames
                unsent[sock] = data[sock.send(data):]
        except Exception as error:  # See Probe.run.
            return float("inf"), repr(error), free_min
        free_min = min(free_min, *(shutil.disk_usage(volume).free for volume in volumes))
    return blocked_at, reason, free_min


def run(case: str, arguments: argparse.Namespace) -> bool:
    with contextlib.ExitStack() as stack:
        node, api, volumes = start(case, arguments, stack)
        api.put("vhosts/other", {})
        api.put("permissions/other/guest", {"configure": ".*", "write": ".*", "read": ".*"})
        frames = declare_backlog(case, node) * 16
        conns = [connect(node) for _ in range(100 if case == "connections" else 1)]
        probes = [Probe(node, vhost) for vhost in VHOSTS]
        time.sleep(arguments.seconds / 10)
        began = time.monotonic()
        blocked_at, reason, free_min = flood(conns, frames, volumes, arguments.seconds)
        print(f"{case}: after {blocked_at - began:.0f} s, {reason}; at least {free_min / 1e6:.0f} MB stayed free")
        is_met = "abandoned" in reason
        for vhost, probe in zip(VHOSTS, probes, strict=True):
            probe.is_done = True
            probe.join()
            idle, after = probe.p99_ms(0, began), probe.p99_ms(blocked_at, float("inf"))
            print(f"  probe in {vhost}: {probe.failure or 'never blocked'}; {len(probe.samples)} confirms; p99 "
                  f"{idle:.2f} ms idle, {probe.p99_ms(began, blocked_at):.2f} ms in the flood, {after:.2f} ms after",
                  flush=True)
            is_met &= not probe.failure and after <= 2 * idle
        return is_met or case == "rabbitmq"


def main() -> int:
    parser = argument_parser(__doc__, write=False)
    parser.add_argument("--cases", nargs="+", choices=[*CASES, "rabbitmq"], default=CASES, metavar="CASE",
                        help="what to measure (default: all but rabbitmq)")
    parser.add_argument("--seconds", type=float, default=600,
                        help="the length of each flood; one connection is throttled for up to 200 (default: 600)")
    parser.add_argument("--tmpfs", action="store_true", help="use a tmpfs instead of an ext4 image")
    arguments = parser.parse_args()
    missed = [case for case in arguments.cases if not run(case, arguments)]
    print(f"missed targets: {', '.join(missed) or 'none'}")
    return int(bool(missed))
