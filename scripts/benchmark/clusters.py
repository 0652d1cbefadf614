"""Three nodes of Menzil or RabbitMQ on loopback behind one interface, and what is read from their processes."""

import contextlib
import json
import os
import re
import secrets
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Self

from .runner import CaseFailed, RabbitMq, discard, serving_process

import cluster
import management

SIZE = 3


class MenzilCluster(cluster.Cluster):
    label = "Menzil"

    def leader_of(self, _queue: str) -> Any:
        """Waits until all nodes hold the queue."""
        self.wait_until_replicated()
        return self.leader()


class RabbitMqCluster(contextlib.AbstractContextManager["RabbitMqCluster"]):
    """Default settings. A quorum queue's first leader is the node through which it is declared."""

    label = "RabbitMQ"

    def __init__(self) -> None:
        self.nodes: list[Any] = []

    def __enter__(self) -> Self:
        try:
            self._form()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        discard(*reversed(self.nodes))

    def prepare(self, node: Any) -> None:
        """Changes a node's files before its first start."""

    def _form(self) -> None:
        cookie = secrets.token_hex(16)
        for number in range(SIZE):
            node: Any = RabbitMq()
            self.nodes.append(node)
            node.name = f"bench-{os.getpid()}-{number}@localhost"
            node.environment |= {"RABBITMQ_NODENAME": node.name, "ERL_EPMD_PORT": str(self.nodes[0].names_port)}
            (node.folder / ".erlang.cookie").write_text(cookie)
            (node.folder / ".erlang.cookie").chmod(0o400)
            self.prepare(node)
        with ThreadPoolExecutor(SIZE) as pool:
            list(pool.map(RabbitMq.start, self.nodes))
        for node in self.nodes:
            self._ctl(node, "await_startup")
        for node in self.nodes[1:]:
            self._ctl(node, "join_cluster", self.nodes[0].name)

    def leader_of(self, queue: str) -> Any:
        """Waits until all nodes hold the queue."""
        deadline = time.monotonic() + cluster.WAIT_SECONDS
        while time.monotonic() < deadline:
            rows = self._ctl(self.nodes[0], "list_queues", "name", "leader", "online", "--formatter", "json")
            for row in json.loads(rows):
                leaders = [node for node in self.nodes if node.name == row["leader"]]
                if row["name"] == queue and len(row["online"]) == SIZE and leaders:
                    return leaders[0]
        raise CaseFailed(f"RabbitMQ's queue {queue} is not online on all nodes: {rows}")

    def _ctl(self, node: Any, *words: str) -> str:
        loopback = {"RABBITMQ_CTL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}"}
        done = subprocess.run([node.binary.with_name("rabbitmqctl"), "-q", *words], env=node.environment | loopback,
                              stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=cluster.WAIT_SECONDS)
        if done.returncode:
            raise CaseFailed(f"rabbitmqctl {' '.join(words)}: {done.stdout}{done.stderr}")
        return done.stdout


def journal_bytes(node: Any, purpose: str = "") -> float:
    text = management.Api(*node.address("metrics")).request("GET", "/metrics").body.decode()
    pattern = rf'^menzil_journal_written_bytes_total{{purpose="{purpose}\S* (\S+)'
    return sum(map(float, re.findall(pattern, text, re.MULTILINE)))


def disk_bytes(node: Any) -> int:
    """What the kernel counts as written to storage by the node's process."""
    lines = Path(f"/proc/{serving_process(node.process.pid)}/io").read_text().splitlines()
    return int(dict(line.split(": ") for line in lines)["write_bytes"])


def cpu_seconds(node: Any) -> float:
    fields = Path(f"/proc/{node.process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
