"""Measures the memory of offline MQTT sessions with waiting messages, and the disk space of paged messages.

  single   Broadcasts to offline sessions, sets a policy, lists the sessions and restarts the node.
  cluster  Broadcasts to offline sessions on three nodes, and then moves and kills the leader.
  paging   Pages the transient messages of a slow queue among 49 times as many of a fast one.

The exit status is 1 if the first broadcast adds 20 MiB, if a session lacks a message, or if paged messages take
twice their size.
"""

import argparse
import contextlib
import socket
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import rawamqp
from cluster import WAIT_SECONDS, Cluster, Node

from . import argument_parser
from .fleet import cpu_seconds, receive

CLIENTS_PER_BATCH = 200
BROADCAST_MIB_MAX = 20
# Sessions are compacted every five seconds, and an idle node then returns its free memory.
SETTLE_SECONDS = 15
PAYLOAD = b"x" * 100


def field(text: str) -> bytes:
    return len(text).to_bytes(2) + text.encode()


def packet(first_byte: int, body: bytes) -> bytes:
    return bytes([first_byte, len(body)]) + body


def connect(node: Node, client_id: str) -> socket.socket:
    client = socket.create_connection(node.address("mqtt"), WAIT_SECONDS)
    client.sendall(packet(0x10, field("MQTT") + b"\x04\xc0\x00\x00" + field(client_id) + field("guest") * 2))
    return client


def read(client: socket.socket, count: int) -> bytes:
    data = receive(client, count, time.monotonic() + WAIT_SECONDS)
    assert len(data) == count, f"received {len(data)} of {count} bytes"
    return data


def create_sessions(node: Node, count: int) -> None:
    for first in range(0, count, CLIENTS_PER_BATCH):
        names = [f"device-{number}" for number in range(first, min(first + CLIENTS_PER_BATCH, count))]
        clients = {name: connect(node, name) for name in names}
        for name, client in clients.items():
            client.sendall(packet(0x82, b"\x00\x01" + field(name) + b"\x01" + field("all") + b"\x01"))
        for client in clients.values():
            assert read(client, 10).endswith(b"\x01\x01"), "a subscription was refused"
            client.sendall(packet(0xE0, b""))
        for client in clients.values():
            # The node closes first, so that this process does not run out of ports.
            client.recv(1)
            client.close()


def broadcast(node: Node, count: int) -> None:
    with connect(node, "publisher") as client:
        read(client, 4)
        cpu_before = cpu_seconds([node])
        for _ in range(count):
            client.sendall(packet(0x32, field("all") + b"\x00\x01" + PAYLOAD))
            read(client, 4)
    print(f"CPU time of a broadcast: {(cpu_seconds([node]) - cpu_before) / count * 1000:.0f} ms")


def check_session(node: Node, count: int) -> None:
    with connect(node, "device-0") as client:
        read(client, 4)
        for _ in range(count):
            message = read(client, 9 + len(PAYLOAD))
            assert message.endswith(PAYLOAD), f"an unexpected message: {message!r}"
            client.sendall(packet(0x40, message[7:9]))


def memory_mib(node: Node, name: str) -> float:
    lines = Path(f"/proc/{node.process.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(name)) / 1024


def report(step: str, nodes: list[Node]) -> list[float]:
    """Prints the memory of each node, and its peak since the last report."""
    time.sleep(SETTLE_SECONDS)
    figures = (f"{memory_mib(node, 'VmRSS'):.1f} MiB (peak {memory_mib(node, 'VmHWM'):.0f})" for node in nodes)
    print(f"{step}: {', '.join(figures)}", flush=True)
    for node in nodes:
        Path(f"/proc/{node.process.pid}/clear_refs").write_text("5")
    return [memory_mib(node, "VmRSS") for node in nodes]


def first_broadcast(leader: Node, nodes: list[Node], sessions: int) -> bool:
    create_sessions(leader, sessions)
    before = report("without messages", nodes)
    broadcast(leader, 1)
    after = report("one broadcast", nodes)
    return all(new - old < BROADCAST_MIB_MAX for old, new in zip(before, after, strict=True))


@contextlib.contextmanager
def single_node(arguments: argparse.Namespace) -> Iterator[Node]:
    with contextlib.closing(Node(arguments.binary)) as node:
        node.start()
        yield node


def single(arguments: argparse.Namespace) -> bool:
    with single_node(arguments) as node:
        is_met = first_broadcast(node, [node], arguments.sessions)
        node.api("PUT", "policies/%2F/none", {"pattern": "^none$", "definition": {"max-length": 1}})
        node.api("GET", "mqtt/sessions?page=1&page_size=100")
        report("a policy and a listing", [node])
        for stop in (node.kill, node.stop):
            stop()
            node.start()
            [before] = report(f"{stop.__name__} and start ({cpu_seconds([node]):.1f} CPU s)", [node])
        broadcast(node, arguments.broadcasts)
        [after] = report(f"{arguments.broadcasts} more broadcasts", [node])
        print(f"{(after - before) * 2**20 / arguments.broadcasts / arguments.sessions:.0f} bytes for each entry")
        check_session(node, 1 + arguments.broadcasts)
    return is_met


def cluster(arguments: argparse.Namespace) -> bool:
    with Cluster(3, [], arguments.binary) as members:
        leader = members.leader()
        successor, other = members.followers()
        nodes = [leader, successor, other]
        is_met = first_broadcast(leader, nodes, arguments.sessions)
        cpu_before = cpu_seconds(nodes)
        successor.api("POST", "cluster/transfers", {"vhost": "/", "node": successor.name})
        members.wait_for(lambda _: members.leader() is successor, "the move")
        report(f"a move from the first node to the second ({cpu_seconds(nodes) - cpu_before:.1f} CPU s)", nodes)
        successor.kill()
        members.leader()
        report("a kill of the second", [leader, other])
        check_session(members.leader(), 1)
    return is_met


def paging(arguments: argparse.Namespace) -> bool:
    with single_node(arguments) as node, rawamqp.Conn.open(node.target(), timeout=WAIT_SECONDS) as conn:
        channel = conn.channel()
        for queue in ("slow", "fast"):
            conn.call(channel, "queue.declare", queue=queue, durable=True, arguments={"x-queue-mode": "lazy"})
        for number in range(100_000):
            conn.publish(channel, "", "fast" if number % 50 else "slow", b"x" * 1000)
        conn.call(channel, "queue.purge", queue="fast")
        time.sleep(2)
        host, port = node.address("metrics")
        with urllib.request.urlopen(f"http://{host}:{port}/metrics") as response:
            paged = next(int(line.split()[1]) for line in response if line.startswith(b"menzil_paging_bytes "))
        print(f"2.0 MB of paged messages take {paged / 1e6:.1f} MB; {cpu_seconds([node]):.2f} CPU s")
    return paged < 4_000_000


def main() -> int:
    cases = {case.__name__: case for case in (single, cluster, paging)}
    parser = argument_parser(__doc__, write=False)
    parser.add_argument("--case", choices=cases, action="append", help="run only this case (repeatable)")
    parser.add_argument("--sessions", type=int, default=100_000, help="offline sessions (default: %(default)s)")
    parser.add_argument("--broadcasts", type=int, default=40, help="further broadcasts (default: %(default)s)")
    arguments = parser.parse_args()
    results = [cases[name](arguments) for name in arguments.case or cases]
    return 0 if all(results) else 1
