"""Moves and kills the leader of a three-node cluster that has many idle MQTT clients.

The clients connect to the two followers. Each has a persistent session and one QoS 1 subscription, and receives one
message after each change of leader. The clients of a killed node connect again once it has restarted. A pause is
the longest wait for a confirm of an AMQP client on a surviving node, which publishes one message at a time.

Exits with 1 if a client on a surviving node was closed or did not receive its message.
"""

import contextlib
import http.client
import multiprocessing
import os
import resource
import socket
import time
from multiprocessing.connection import Connection
from pathlib import Path

import rawamqp
from cluster import WAIT_SECONDS, Cluster, Node

from . import argument_parser

CLIENTS_PER_BATCH = 200
SETTLE_SECONDS = 2
MEMORY_RETURN_SECONDS = 15
CONNACK_AND_SUBACK_BYTES = 9
SUBSCRIBE = b"\x82\x0a\x00\x01\x00\x05fleet\x01"
PUBLISH = b"\x30\x08\x00\x05fleetx"


def subscribe(address: tuple[str, int], client_id: str) -> socket.socket:
    """Sends CONNECT, without a keep-alive, and SUBSCRIBE. It does not wait for the answers."""
    fields = b"".join(len(text).to_bytes(2) + text.encode() for text in (client_id, "guest", "guest"))
    body = b"\x00\x04MQTT\x04\xc0\x00\x00" + fields
    client = socket.create_connection(address, WAIT_SECONDS)
    client.sendall(bytes([0x10, len(body)]) + body + SUBSCRIBE)
    return client


def receive(client: socket.socket, count: int, deadline: float) -> bytes:
    """Reads that many bytes, or fewer if the connection ends or the deadline passes."""
    data = b""
    client.settimeout(max(deadline - time.monotonic(), 0))
    with contextlib.suppress(OSError):
        while len(data) < count and (more := client.recv(count - len(data))):
            data += more
    return data


def hold_clients(address: tuple[str, int], count: int, pipe: Connection) -> None:
    """Connects the clients. At each request, it reports how many more of them have not received a message."""
    clients: list[socket.socket] = []
    for first in range(0, count, CLIENTS_PER_BATCH):
        numbers = range(first, min(first + CLIENTS_PER_BATCH, count))
        clients += [subscribe(address, f"{address[1]}-{number}") for number in numbers]
        for client in clients[first:]:
            answers = receive(client, CONNACK_AND_SUBACK_BYTES, time.monotonic() + WAIT_SECONDS)
            assert answers.endswith(b"\x90\x03\x00\x01\x01"), f"a client was refused: {answers!r}"
    pipe.send("ready")
    while pipe.recv():
        deadline = time.monotonic() + WAIT_SECONDS
        served = [client for client in clients if receive(client, len(PUBLISH), deadline) == PUBLISH]
        pipe.send(len(clients) - len(served))
        clients = served


class Fleet:
    """The clients of one node. They have a process of their own, because of the limit on open files."""

    def __init__(self, node: Node, count: int) -> None:
        self.pipe, theirs = multiprocessing.Pipe()
        arguments = (node.address("mqtt"), count, theirs)
        self.process = multiprocessing.Process(target=hold_clients, args=arguments, daemon=True)
        self.process.start()
        theirs.close()
        self.pipe.recv()

    def count_failures(self) -> int:
        self.pipe.send("check")
        return int(self.pipe.recv())


def publish_until_told(node: Node, pipe: Connection) -> None:
    """Reports the longest wait for a confirm, and then publishes one message to all idle clients."""
    with rawamqp.Conn.open(node.target(), timeout=WAIT_SECONDS) as conn:
        channel = conn.channel()
        conn.call(channel, "queue.declare", queue="active", durable=True)
        conn.call(channel, "confirm.select")
        pipe.send("ready")
        longest = 0.0
        while not pipe.poll(0.01):
            began = time.monotonic()
            conn.publish(channel, "", "active", b"x", {"delivery_mode": 2})
            conn.expect(channel, "basic.ack", timeout=WAIT_SECONDS)
            longest = max(longest, time.monotonic() - began)
        pipe.send(longest)
        pipe.recv()
        pipe.recv()
        conn.publish(channel, "amq.topic", "fleet", b"x")
        conn.expect(channel, "basic.ack", timeout=WAIT_SECONDS)


def process_status(node: Node) -> list[str]:
    return Path(f"/proc/{node.process.pid}/stat").read_text().rpartition(")")[2].split()


def cpu_seconds(nodes: list[Node]) -> float:
    return sum(int(ticks) for node in nodes for ticks in process_status(node)[11:13]) / os.sysconf("SC_CLK_TCK")


def describe_memory(cluster: Cluster) -> str:
    leader = cluster.leader()
    return ", ".join(f"{int(process_status(node)[21]) * resource.getpagesize() >> 20} MiB"
                     + " (leader)" * (node is leader) for node in cluster.running())


def change_leader(cluster: Cluster, fleets: dict[Node, Fleet], kind: str) -> int:
    """Prints a line, and returns the number of clients that failed."""
    cluster.wait_until_replicated()
    leader = cluster.leader()
    successor, other = (cluster[(cluster.nodes.index(leader) + step) % 3] for step in (1, 2))
    survivors = [node for node in cluster if kind == "move" or node is not leader]
    pipe, theirs = multiprocessing.Pipe()
    multiprocessing.Process(target=publish_until_told, args=(other, theirs), daemon=True).start()
    theirs.close()
    pipe.recv()
    cpu_before = cpu_seconds(survivors)
    if kind == "move":
        successor.api("POST", "cluster/transfers", {"vhost": "/", "node": successor.name})
        cluster.wait_for(lambda _: cluster.leader() is not leader, "the move")
    else:
        leader.kill()
        cluster.leader()
    time.sleep(SETTLE_SECONDS)
    pipe.send("stop")
    pause = pipe.recv()
    cluster.wait_for(lambda _: not any(map(count_waiting, survivors)), "all clients to resume")
    cpu = cpu_seconds(survivors) - cpu_before
    memory = describe_memory(cluster)
    pipe.send("publish")
    failures = sum(fleet.count_failures() for node, fleet in fleets.items() if node in survivors)
    print(f"{kind}: pause {pause * 1000:.0f} ms, CPU {cpu:.2f} s, {failures} clients failed; {memory}", flush=True)
    return failures


def count_waiting(node: Node) -> int:
    """The number of the node's clients that wait for a leader."""
    with contextlib.closing(http.client.HTTPConnection(*node.address("metrics"), timeout=WAIT_SECONDS)) as conn:
        conn.request("GET", "/metrics")
        lines = conn.getresponse().read().decode().splitlines()
    return next(int(line.split()[-1]) for line in lines if line.startswith("menzil_cluster_connections_waiting"))


def main() -> int:
    parser = argument_parser(__doc__, write=False)
    parser.add_argument("--clients", type=int, default=36_000, help="idle MQTT clients (default: %(default)s)")
    parser.add_argument("--moves", type=int, default=10, help="planned moves (default: %(default)s)")
    parser.add_argument("--kills", type=int, default=3, help="kills of the leader (default: %(default)s)")
    arguments = parser.parse_args()
    multiprocessing.set_start_method("fork")
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with Cluster(3, ["connections_max=200000"], arguments.binary) as cluster:
        fleets = {node: Fleet(node, arguments.clients // 2) for node in cluster.followers()}
        print(f"connected: {describe_memory(cluster)}", flush=True)
        failures = 0
        for kind in ["move"] * arguments.moves + ["kill"] * arguments.kills:
            failures += change_leader(cluster, fleets, kind)
            for node in set(cluster) - set(cluster.running()):
                node.start()
                cluster.wait_until_replicated()
                if node in fleets:
                    fleets[node].process.kill()
                    fleets[node] = Fleet(node, arguments.clients // 2)
        time.sleep(MEMORY_RETURN_SECONDS)
        print(f"after {MEMORY_RETURN_SECONDS} seconds: {describe_memory(cluster)}", flush=True)
        if failures:
            cluster.print_logs()
    return 1 if failures else 0
