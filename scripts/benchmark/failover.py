"""Changes the leader of a three-node cluster again and again, while pika, amqplib and Paho use every node.

No client reconnects. Each publishes 100 persistent messages a second and consumes them, and one quorum queue stores
all of them. Its leader is moved, killed, frozen or cut off. A pause is the longest wait for a confirm of any client
on a surviving node. Menzil's nodes run in network namespaces; RabbitMQ's share loopback, and are only killed.

Exits with 1 if Menzil closed a connection on a surviving node, lost a confirmed message, stored one twice or out of
order, or delivered one again without saying so.
"""

import collections
import contextlib
import itertools
import os
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from . import argument_parser
from .cases import RABBITMQ
from .clusters import RabbitMqCluster
from .runner import install_peers

import broker
import install
import rawamqp
from faults import network

CLIENTS = Path(__file__).with_name("clients")
QUEUE = "all"
WAIT_SECONDS = 120
FAILURES = ("kill", "freeze", "partition")


class Client:
    """A client's process, and what it has reported."""

    def __init__(self, library: str, node: Any, name: str) -> None:
        self.node, self.name, self.closed = node, name, ""
        self.confirmed: list[int] = []
        self.waits_ms: list[float] = []
        self.delivered: set[int] = set()
        self.unflagged = 0
        command = ["node", str(CLIENTS / "failover_client.js")] if library == "amqplib" else [
            str(install.python()), str(CLIENTS / "failover_client.py"), library]
        port = node.ports["mqtt"] if library == "paho" else node.ports["amqp"]
        self.process = subprocess.Popen(
            [*command, node.host, str(port), name], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
            env=os.environ | {"NODE_PATH": str(install.npm() / "node_modules")})
        self.reader = threading.Thread(target=self._read)
        self.reader.start()

    def _read(self) -> None:
        for line in self.process.stdout or ():
            event, *words = line.split()
            if event == "confirmed":
                self.waits_ms.append(float(words[1]))
                self.confirmed.append(int(words[0]))
            elif event == "delivered":
                self.unflagged += int(words[0]) in self.delivered and words[1] == "0"
                self.delivered.add(int(words[0]))
            else:
                self.closed = " ".join(words)
        self.closed = self.closed or "the process ended"

    def await_progress(self, target: int) -> None:
        """Waits until that many messages are confirmed and delivered, or the connection is closed."""
        deadline = time.monotonic() + WAIT_SECONDS
        while not self.closed and min(len(self.confirmed), len(self.delivered)) < target:
            if time.monotonic() > deadline:
                sys.exit(f"{self.name} is stuck at {len(self.confirmed)} confirms and {len(self.delivered)} deliveries")
            time.sleep(0.02)

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()
        self.reader.join()


class Menzil(network.Hosts):
    label = "Menzil"

    def current_leader(self) -> Any:
        self.wait_until_replicated()
        return self.leader()

    def move(self, to: Any) -> None:
        while not to.api("POST", "cluster/transfers", {"vhost": "/", "node": to.name})["moved"]:
            time.sleep(0.1)


class RabbitMq(RabbitMqCluster):
    def prepare(self, node: Any) -> None:
        node.ports = {"amqp": node.port, "mqtt": broker.free_port()}
        (node.folder / "plugins").write_text("[rabbitmq_mqtt].\n")
        with (node.folder / "rabbitmq.conf").open("a") as file:
            file.write(f"mqtt.listeners.tcp.1 = {node.host}:{node.ports['mqtt']}\n")

    def current_leader(self) -> Any:
        return self.leader_of(QUEUE)

    def move(self, to: Any) -> None:
        queue = f'element(2, rabbit_amqqueue:lookup(rabbit_misc:r(<<"/">>, queue, <<"{QUEUE}">>)))'
        self._ctl(to, "eval", f"rabbit_quorum_queue:transfer_leadership({queue}, node()).")


@contextlib.contextmanager
def failure(kind: str, node: Any, others: list[Any]) -> Iterator[None]:
    def partition(verb: str) -> None:
        for other in others:
            for source, target in (node.host, other.host), (other.host, node.host):
                network.ip(f"rule {verb} from {source} to {target} blackhole")

    if kind == "kill":
        node.kill9()
        yield
        node.start()
    elif kind == "freeze":
        node.pause()
        yield
        node.resume()
    else:
        partition("add")
        yield
        partition("delete")


class Run:
    """The clients of one cluster, and the results."""

    def __init__(self, brokers: Menzil | RabbitMq) -> None:
        self.brokers, self.numbers = brokers, itertools.count()
        self.clients: dict[tuple[str, Any], Client] = {}
        self.ended: list[Client] = []
        self.pauses_ms: dict[str, list[float]] = collections.defaultdict(list)
        self.counts: collections.Counter[str] = collections.Counter()
        with self.connect(brokers.nodes[0]) as conn:
            conn.call(1, "queue.declare", queue=QUEUE, durable=True, arguments={"x-queue-type": "quorum"})
            conn.call(1, "queue.bind", queue=QUEUE, exchange="amq.topic", routing_key="#")

    def connect(self, node: Any) -> Any:
        conn = rawamqp.Conn.open(f"{node.host}:{node.ports['amqp']}", timeout=WAIT_SECONDS)
        conn.channel(1)
        return conn

    def start_clients(self) -> None:
        for library, node in itertools.product(("pika", "amqplib", "paho"), self.brokers.nodes):
            if (library, node) not in self.clients:
                self.clients[library, node] = Client(library, node, f"{library}-{next(self.numbers)}")
        self.await_progress(list(self.clients.values()))

    def await_progress(self, clients: list[Client]) -> None:
        # More than a window, so that some were published after this call.
        for client, target in [(client, len(client.confirmed) + 25) for client in clients]:
            client.await_progress(target)

    def change_leader(self, kind: str) -> None:
        leader = self.brokers.current_leader()
        self.start_clients()
        others = [node for node in self.brokers.nodes if node is not leader]
        survivors = [client for client in self.clients.values() if kind == "move" or client.node is not leader]
        before = [len(client.waits_ms) for client in survivors]
        if kind == "move":
            self.brokers.move(others[len(self.pauses_ms[kind]) % 3 % 2])
            self.await_progress(survivors)
        else:
            with failure(kind, leader, others):
                self.await_progress(survivors)
        waits = [wait for client, start in zip(survivors, before, strict=True) for wait in client.waits_ms[start:]]
        self.pauses_ms[kind].append(max(waits, default=0))
        for key, client in list(self.clients.items()):
            if client in survivors and client.closed:
                self.counts["closed"] += 1
                print(f"{kind}: {client.name} was closed: {client.closed}", flush=True)
            if client not in survivors or client.closed:
                self.ended.append(self.clients.pop(key))
                client.stop()

    def move_beside_idle_connections(self, moves: int, count: int) -> None:
        idle = [self.connect(node) for node in itertools.islice(itertools.cycle(self.brokers.nodes), count)]
        for _ in range(moves):
            self.change_leader("move")
        for conn in idle:
            try:
                conn.call(1, "basic.qos", timeout=WAIT_SECONDS)
            except (rawamqp.Closed, rawamqp.ConnectionClosed):
                self.counts["closed"] += 1
            conn.abort()

    def stop_clients(self) -> None:
        while self.clients:
            self.ended.append(self.clients.popitem()[1])
            self.ended[-1].stop()

    def audit(self) -> None:
        stored: dict[str, list[int]] = collections.defaultdict(list)
        with self.connect(self.brokers.current_leader()) as conn:
            count = conn.call(1, "queue.declare", queue=QUEUE, passive=True).message_count
            conn.call(1, "basic.consume", queue=QUEUE, no_ack=True)
            for _ in range(count):
                message = conn.expect(1, "basic.deliver", timeout=WAIT_SECONDS)
                stored[message.routing_key].append(int(message.body))
        for client in self.ended:
            numbers = stored[client.name]
            self.counts.update({
                "confirmed": len(client.confirmed), "lost": len(set(client.confirmed) - set(numbers)),
                "stored twice": len(numbers) - len(set(numbers)), "unflagged": client.unflagged,
                "out of order": sum(later < earlier for earlier, later in itertools.pairwise(numbers))})


def measure(brokers: Menzil | RabbitMq, moves: int, failures: list[str], idle: int) -> bool:
    """Prints the results, and returns whether there was no violation."""
    run = Run(brokers)
    try:
        run.move_beside_idle_connections(moves, idle)
        for kind in failures:
            run.change_leader(kind)
    finally:
        run.stop_clients()
    run.audit()
    for kind, pauses in run.pauses_ms.items():
        print(f"{brokers.label}, {len(pauses)} times {kind}: median pause {statistics.median(pauses):.0f} ms, "
              f"longest {max(pauses):.0f} ms")
    violations = {name: run.counts[name] for name in ("closed", "lost", "stored twice", "out of order", "unflagged")}
    print(f"{brokers.label}, {run.counts['confirmed']} confirmed: {violations}", flush=True)
    return not any(violations.values())


def main() -> int:
    parser = argument_parser(__doc__, write=False)
    parser.add_argument("--moves", type=int, default=100, help="planned moves (default: 100)")
    parser.add_argument("--failures", type=int, default=100, help="failures, of each kind in turn (default: 100)")
    parser.add_argument("--idle", type=int, default=1000, help="more connections during the moves (default: 1000)")
    parser.add_argument("--rabbitmq", type=int, default=10, metavar="N",
                        help="RabbitMQ's moves, and its kills (default: 10; 0 leaves it out)")
    arguments = parser.parse_args()
    if os.getpid() != 1:
        install.python()
        install.npm()
        if arguments.rabbitmq:
            install_peers(set(RABBITMQ))
        network.enter_namespaces()
    network.become_router()
    failures = list(itertools.islice(itertools.cycle(FAILURES), arguments.failures))
    with Menzil(3, [], arguments.binary, clustered=True) as menzil:
        is_correct = measure(menzil, arguments.moves, failures, arguments.idle)
        if not is_correct:
            menzil.print_logs()
    if arguments.rabbitmq:
        with RabbitMq() as rabbitmq:
            measure(rabbitmq, arguments.rabbitmq, ["kill"] * arguments.rabbitmq, arguments.idle)
    return 0 if is_correct else 1
