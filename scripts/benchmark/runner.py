"""Starts brokers on loopback, runs one case on one broker, and stops them again."""

import contextlib
import getpass
import json
import os
import resource
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from .cases import CLASSIC, MENZIL, MOSQUITTO, QUORUM, Case

ROOT = Path(__file__).resolve().parent.parent.parent
sys.path[:0] = [str(ROOT / "tests" / "interop"), str(ROOT / "tests" / "power_cut")]

import broker  # noqa: E402
import install  # noqa: E402
import peers  # noqa: E402
import rawamqp  # noqa: E402

Result = dict[str, Any]
MOSQUITTO_BINARY = "/usr/sbin/mosquitto"
RUN_SECONDS_MAX = 120


class CaseFailed(Exception):
    """A run produced no figures."""


class RabbitMq(peers.RabbitMq):
    def __init__(self) -> None:
        super().__init__(Path())
        self.data = self.folder / "data"
        self.environment["RABBITMQ_MNESIA_BASE"] = str(self.data)


class Mosquitto(peers.Mosquitto):
    """Debian's package, without the limit of 1,000 queued messages."""

    def __init__(self, persistence: bool) -> None:
        broker.Broker.__init__(self)
        self.binary, self.data, self.mqtt_port = Path(MOSQUITTO_BINARY), self.folder / "data", broker.free_port()
        (self.folder / "mosquitto.conf").write_text(
            f"listener {self.mqtt_port} {self.host}\nallow_anonymous true\nuser {getpass.getuser()}\n"
            "max_queued_messages 0\nlog_type error\nlog_type warning\n"
            f"persistence {str(persistence).lower()}\npersistence_location {self.data}/\n")


def install_peers() -> str:
    """Installs RabbitMQ and mosquitto if they are missing, and returns their versions."""
    try:
        install.conda("rabbitmq-server", peers.RABBITMQ_VERSION)
        install.debian((MOSQUITTO_BINARY, "mosquitto"), ("taskset", "util-linux"))
    except install.Missing as missing:
        sys.exit(str(missing))
    mosquitto = subprocess.run([MOSQUITTO_BINARY, "-h"], capture_output=True, text=True).stdout.split()[2]
    return f"RabbitMQ {peers.RABBITMQ_VERSION} (conda-forge) and mosquitto {mosquitto} (Debian)"


def build_lapin() -> Path:
    target = ROOT / "target" / "lapin"
    if subprocess.run(["cargo", "build", "--release", "--locked", "--target-dir", target,
                       "--manifest-path", ROOT / "crates" / "bench" / "lapin" / "Cargo.toml"]).returncode:
        sys.exit("cannot build the lapin client")
    return target / "release" / "menzil-bench-lapin"


class Runner:
    def __init__(self, binary: Path, lapin: Path | None, seconds: float) -> None:
        self.binary, self.lapin, self.seconds = binary, lapin, seconds
        self.shared: dict[tuple[str, bool], Any] = {}
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    def close(self) -> None:
        while self.shared:
            discard(self.shared.popitem()[1])

    def run(self, case: Case, name: str) -> Result:
        try:
            with self._node(case, name) as node:
                return self._measure(case, name, node)
        except (broker.BrokerFailed, rawamqp.ChannelClosed, OSError, subprocess.SubprocessError) as failure:
            raise CaseFailed(str(failure)) from failure

    def generate(self, arguments: list[str], pinned: bool = False) -> list[Result]:
        return output_of([*(["taskset", "-c", "1"] if pinned else []), str(self.binary), "bench", *arguments,
                          "--json", "--quiet"])

    @contextlib.contextmanager
    def _node(self, case: Case, name: str) -> Iterator[Any]:
        """A running broker. It is kept for later cases unless the case is fresh or fails."""
        key = (CLASSIC if name == QUORUM else name, case.persistence and name == MOSQUITTO)
        node, keep = None if case.fresh else self.shared.pop(key, None), False
        try:
            if node is None and name == MENZIL:
                node = broker.Menzil(self.binary, case.settings)
                node.fresh()
            elif node is None:
                node = Mosquitto(case.persistence) if name == MOSQUITTO else RabbitMq()
                node.start()
            yield node
            keep = not case.fresh
        finally:
            if keep:
                self.shared[key] = node
            elif node:
                discard(node)

    def _measure(self, case: Case, name: str, node: Any) -> Result:
        quorum = ["quorum"] if name == QUORUM else []
        if case.arguments == "lapin":
            return output_of([str(self.lapin), node.uri, str(self.seconds / 2), *quorum])
        pid = serving_process(node.process.pid)
        cores = "0" if case.pinned else ",".join(map(str, os.sched_getaffinity(0)))
        subprocess.run(["taskset", "-a", "-c", "-p", cores, str(pid)], check=True, stdout=subprocess.DEVNULL)
        values = {"SECONDS": str(self.seconds), "DATA": str(node.data)}
        arguments = [values.get(word, word) for word in case.arguments.split()]
        arguments += [] if name == MENZIL else case.peer_arguments.split()
        arguments += ["--uri", node.uri] if arguments[0] == "amqp" else ["--connect", f"{node.host}:{node.mqtt_port}"]
        arguments += ["--pid", str(pid), *(["--queue-type", *quorum] if quorum else [])]
        result = self.generate(arguments, case.pinned)[case.row]
        return result | recover(node, result["confirmed"]) if case.recovery else result


def recover(node: Any, confirmed: int) -> Result:
    """Kills the broker and times its restart, up to the first reply about the queue."""
    node.kill9()
    began = time.monotonic()
    node.start()
    with rawamqp.Conn.open(f"{node.host}:{node.port}") as client:
        queue = client.call(client.channel(), "queue.declare", queue="bench.0", passive=True)
        return {"ready_seconds": time.monotonic() - began, "lost": confirmed - queue.message_count}


def discard(node: Any) -> None:
    node.kill9()
    node.close()


def output_of(command: list[str]) -> Any:
    done = subprocess.run(command, capture_output=True, text=True, timeout=RUN_SECONDS_MAX)
    if done.returncode:
        raise CaseFailed(f"{' '.join(command)}: {done.stderr.strip()}")
    return json.loads(done.stdout)


def serving_process(pid: int) -> int:
    """The largest process below the start script, which for RabbitMQ is the Erlang VM."""
    pids = [pid]
    for parent in pids:
        pids += map(int, Path(f"/proc/{parent}/task/{parent}/children").read_text().split())
    return max(pids, key=lambda one: int(Path(f"/proc/{one}/statm").read_text().split()[1]))
