"""Starts brokers on loopback, runs one case on one broker, and stops them again."""

import contextlib
import getpass
import json
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import broker
import install
import peers
import rawamqp

from . import ROOT
from .cases import BOTH, CLASSIC, LIBRARIES, MOSQUITTO, QUORUM, RABBITMQ, STREAM, Case

Result = dict[str, Any]
RUN_SECONDS_MAX = 120
# After large files are deleted, a virtual disk stalls for up to 300 ms some seconds later.
SETTLE_SECONDS, SETTLE_BYTES = 3, 300 << 20
WARM_UP = Case("warm-up", "amqp --scenario real --seconds 1")
OUT = ROOT / "target" / "bench"
CLIENTS = Path(__file__).resolve().parent / "clients"
CLIENTS_MANIFEST = ["--locked", "--manifest-path", str(ROOT / "crates" / "bench" / "clients" / "Cargo.toml")]


class CaseFailed(Exception):
    """A run produced no figures."""


@dataclass(frozen=True)
class Other:
    """A broker that is already running."""

    name: str
    uri: str
    pid: int | None

    @property
    def protocol(self) -> str:
        return urlsplit(self.uri).scheme

    def arguments(self) -> list[str]:
        if self.protocol == "amqp":
            return ["--uri", self.uri]
        parts = urlsplit(self.uri)
        login = {"--user": parts.username, "--password": parts.password}
        return ["--connect", parts.netloc.rpartition("@")[2],
                *(f"{option}={unquote(value)}" for option, value in login.items() if value)]


class Menzil(broker.Menzil):
    """`tls` is a PEM file with a certificate and its key, here and for the other brokers."""

    def __init__(self, binary: Path, settings: tuple[str, ...], tls: Path | None) -> None:
        if tls:
            settings += ("amqp_tls=127.0.0.1:0", "mqtt_tls=127.0.0.1:0", f"tls_certificate={tls}", f"tls_key={tls}")
        super().__init__(binary, settings)
        self.data = self.folder / "data"
        self.streams: set[str] = set()  # those that an earlier round has published

    @property
    def stream_port(self) -> int:
        return self.ports["stream"]

    def tls_address(self, protocol: str) -> str:
        return str(self.listening[f"{protocol}-tls"])


class RabbitMq(peers.RabbitMq):
    def __init__(self, tls: Path | None = None, streams: bool = False) -> None:
        super().__init__(Path())
        self.data, self.tls_port = self.folder / "data", broker.free_port()
        self.environment["RABBITMQ_MNESIA_BASE"] = str(self.data)
        self.streams: set[str] = set()
        self.warmed: set[str] = set()  # the queue types that have had a load
        if streams:
            self.stream_port = broker.free_port()
            self.enable_streams(self.stream_port)
            (self.folder / "plugins").write_text("[rabbitmq_stream].\n")
        elif tls:
            (self.folder / "rabbitmq.conf").write_text(
                f"listeners.ssl.1 = {self.host}:{self.tls_port}\nssl_options.verify = verify_none\n"
                f"ssl_options.certfile = {tls}\nssl_options.keyfile = {tls}\n")

    def tls_address(self, _protocol: str) -> str:
        return f"{self.host}:{self.tls_port}"


class Mosquitto(peers.Mosquitto):
    """Without the limit of 1,000 queued messages."""

    def __init__(self, persistence: bool, tls: Path | None) -> None:
        super().__init__(Path())
        self.data, self.tls_port = self.folder / "data", broker.free_port()
        (self.folder / "mosquitto.conf").write_text(
            f"listener {self.mqtt_port} {self.host}\nallow_anonymous true\nuser {getpass.getuser()}\n"
            "max_queued_messages 0\nlog_type error\nlog_type warning\n"
            f"persistence {str(persistence).lower()}\npersistence_location {self.data}/\n"
            + (f"listener {self.tls_port} {self.host}\ncertfile {tls}\nkeyfile {tls}\n" if tls else ""))

    def tls_address(self, _protocol: str) -> str:
        return f"{self.host}:{self.tls_port}"


def install_peers(names: set[str]) -> list[str]:
    """Installs those of RabbitMQ and mosquitto that are named and missing, and returns their versions."""
    versions = []
    install.debian(("taskset", "util-linux"), ("openssl", "openssl"))
    if names & set(RABBITMQ):
        install.conda("rabbitmq-server", peers.RABBITMQ_VERSION)
        versions.append(f"RabbitMQ {peers.RABBITMQ_VERSION}")
    if MOSQUITTO in names:
        install.conda("mosquitto", peers.MOSQUITTO_VERSION)
        versions.append(f"mosquitto {peers.MOSQUITTO_VERSION}")
    return versions


def install_client(library: str, lapin: Path | None) -> list[str]:
    """Installs or builds a library's client, and returns the command that runs it."""
    if library == "pika":
        return [str(install.python()), str(CLIENTS / "pika_client.py")]
    if library == "amqplib":
        return ["env", f"NODE_PATH={install.npm() / 'node_modules'}", "node", str(CLIENTS / "amqplib_client.js")]
    lapin = lapin or build_clients(ROOT / "target" / "lapin", "--features=lapin,futures-lite") / "lapin-measures"
    return [str(lapin.resolve())]


def build_commit(commit: str) -> Path:
    """The most optimised build of a commit. Only the binary is kept."""
    binary = OUT / f"menzil-{commit}"
    if not binary.exists():
        if subprocess.run(["git", "-C", ROOT, "cat-file", "-e", commit], capture_output=True).returncode:
            sys.exit(f"commit {commit} is missing; run `git fetch --unshallow`, or name a binary instead")
        with tempfile.TemporaryDirectory(dir=OUT) as source:
            archive = subprocess.check_output(["git", "-C", ROOT, "archive", commit])
            subprocess.run(["tar", "-x", "-C", source], input=archive, check=True)
            profile = "lto" if "[profile.lto]" in Path(source, "Cargo.toml").read_text() else "release"
            command = ["cargo", "build", "--profile", profile, "--locked", "-p", "menzil", "--target-dir", "target"]
            if subprocess.run(command, cwd=source).returncode:
                sys.exit(f"cannot build commit {commit}")
            Path(source, "target", profile, "menzil").rename(binary)
    return binary


def build_clients(directory: Path, *options: str) -> Path:
    """Builds programs of crates/bench/clients, and returns the directory that has them."""
    command = ["cargo", "build", "--release", *CLIENTS_MANIFEST, "--target-dir", str(directory), *options]
    if subprocess.run(command).returncode:
        sys.exit("cannot build the client programs")
    return directory / "release"


class Runner:
    def __init__(self, generator: Path, seconds: float, prefix: tuple[str, ...] = ()) -> None:
        # The generator is either `menzil bench` or its separate build, `menzil-bench`.
        self.generator, self.seconds = [*prefix, str(generator)], seconds
        if not subprocess.run([*self.generator, "bench", "--help"], capture_output=True).returncode:
            self.generator.append("bench")
        self.menzils: dict[str, Path] = {}
        self.others: dict[tuple[str, str], Other] = {}  # by name and protocol
        self.clients: dict[str, list[str]] = {}
        self.tls: Path | None = None
        self.shared: dict[tuple[str, bool], Any] = {}
        self.retired: list[Any] = []  # stopped, with their data still on disk
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    def enable_tls(self) -> None:
        """Creates a self-signed certificate. Brokers that are shared between cases then also listen with TLS."""
        self.tls = Path(tempfile.mkdtemp(prefix="menzil-bench-")) / "server.pem"
        subprocess.run(["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
                        "-subj", "/CN=localhost", "-addext", "basicConstraints=critical,CA:FALSE",
                        "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", self.tls, "-out", self.tls],
                       check=True, capture_output=True)

    def close(self) -> None:
        self.stop_shared()
        if self.tls:
            shutil.rmtree(self.tls.parent)

    def stop_shared(self) -> None:
        while self.shared:
            self.retired.append(self.shared.popitem()[1])
        self.delete_retired()

    def delete_retired(self) -> None:
        """Called between cases, so that the disk needs to settle once for all rounds."""
        retired, self.retired = self.retired, []
        discard(*retired)

    def run(self, case: Case, name: str) -> Result:
        if other := self.others.get((name, case.protocol)):
            return self._load(case, name, other.arguments(), other.pid)
        with self.node(case, name) as node:
            if name in BOTH and not case.memory and name not in node.warmed:
                # RabbitMQ loads its code on first use, which a single round must not measure.
                self._load(WARM_UP, name, ["--uri", node.uri], None)
                node.warmed.add(name)
            return self._measure(case, name, node)

    def arguments(self, case: Case, data: Path | None = None) -> list[str]:
        values = {"SECONDS": str(self._seconds(case)), "DATA": str(data)}
        return [values.get(word, word) for word in case.arguments.split()]

    def generate(self, arguments: list[str], pinned: bool = False) -> list[Result]:
        return output_of([*pin(pinned), *self.generator, *arguments, "--json", "--quiet"])

    @contextlib.contextmanager
    def node(self, case: Case, name: str) -> Iterator[Any]:
        """A running broker. It is kept for later cases unless the case needs a new one or fails."""
        fresh = case.memory if name in RABBITMQ else case.fresh  # RabbitMQ takes many seconds to start.
        key = (CLASSIC if name == QUORUM else name, case.persistence and name == MOSQUITTO)
        node, keep, tls = None if fresh else self.shared.pop(key, None), False, None if fresh else self.tls
        try:
            if node is None:
                if case.memory and name in self.menzils:
                    evict(self.menzils[name])
                node = (Menzil(self.menzils[name], case.settings, tls) if name in self.menzils
                        else Mosquitto(case.persistence, tls) if name == MOSQUITTO else RabbitMq(tls, name == STREAM))
                node.start()
            yield node
            keep = not fresh
        finally:
            if keep:
                self.shared[key] = node
            elif node:
                node.kill9()
                self.retired.append(node)
            os.sync()  # The next round must not wait for this one's writes and deletions.

    def _measure(self, case: Case, name: str, node: Any) -> Result:
        pid = serving_process(node.process.pid)
        cores = "0" if case.pinned else ",".join(map(str, os.sched_getaffinity(0)))
        subprocess.run(["taskset", "-a", "-c", "-p", cores, str(pid)], check=True, stdout=subprocess.DEVNULL)
        if case.vhosts:
            return self.load_vhosts(case, name, node, pid)
        if case.tls:
            address = node.tls_address(case.protocol)
            target = ["--uri", f"amqps://{address}"] if case.protocol == "amqp" else ["--tls", "--connect", address]
            target += ["--ca-file", str(self.tls)]
        else:
            target = ["--uri", node.uri] if case.protocol == "amqp" else ["--connect", f"{node.host}:{node.mqtt_port}"]
        result = self._load(case, name, target, pid, node.data)
        return result | recover(node, result["confirmed"]) if case.recovery else result

    def load_vhosts(self, case: Case, name: str, node: Any, pid: int) -> Result:
        """One generator for each virtual host. Each of them reports the CPU time of the whole broker."""
        vhosts = [f"busy-{number}" for number in range(case.vhosts)]
        for vhost in vhosts:
            node.api().put(f"vhosts/{vhost}", {})
            node.api().put(f"permissions/{vhost}/guest", {"configure": ".*", "write": ".*", "read": ".*"})
        with ThreadPoolExecutor(case.vhosts) as pool:
            targets = (["--uri", node.uri.replace("%2F", vhost)] for vhost in vhosts)
            results = list(pool.map(lambda target: self._load(case, name, target, pid), targets))
        rate, cpu = sum(result["per_second"] for result in results), "broker_cpu_seconds_per_million"
        return {"per_second": rate, cpu: sum(one[cpu] * one["per_second"] for one in results) / case.vhosts / rate}

    def _load(self, case: Case, name: str, target: list[str], pid: int | None, data: Path | None = None) -> Result:
        """The generator's first row, with its second one under `next`."""
        quorum = ["quorum"] if name == QUORUM else []
        if case.tool in LIBRARIES:
            seconds = str(self._seconds(case) / 4)
            return output_of([*pin(case.pinned), *self.clients[case.tool], target[1], seconds, *quorum])
        arguments = self.arguments(case, data) + target
        arguments += [] if name in self.menzils else case.peer_arguments.split()
        arguments += (["--pid", str(pid)] if pid else []) + (["--queue-type", *quorum] if quorum else [])
        first, *others = self.generate(arguments, case.pinned)
        return first | {"next": others[0]} if others else first

    def _seconds(self, case: Case) -> float:
        return self.seconds * (2 if case.long else 1)


def pin(pinned: bool) -> list[str]:
    return ["taskset", "-c", "1"] if pinned else []


def recover(node: Any, confirmed: int) -> Result:
    """Kills the broker and times its restart, up to the first reply about the queue.

    `Menzil.start` does not poll: it returns as soon as the broker prints its ready line."""
    node.kill9()
    began = time.monotonic()
    node.start()
    with rawamqp.Conn.open(f"{node.host}:{node.port}") as client:
        queue = client.call(client.channel(), "queue.declare", queue="bench.0", passive=True)
        return {"ready_seconds": time.monotonic() - began, "lost": confirmed - queue.message_count}


def discard(*nodes: Any) -> None:
    size = 0
    for node in nodes:
        node.kill9()
        size += sum(path.stat().st_size for path in node.data.rglob("*"))
        node.close()
    time.sleep(SETTLE_SECONDS if size > SETTLE_BYTES else 0)


def evict(binary: Path) -> None:
    """Drops it from the page cache. A newly written file is mapped in large pages, which count as resident."""
    with binary.open("rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def output_of(command: list[str], seconds_max: int = RUN_SECONDS_MAX) -> Any:
    done = subprocess.run(command, capture_output=True, text=True, timeout=seconds_max)
    if done.returncode:
        raise CaseFailed(f"exit code {done.returncode}: {done.stderr.strip()}")
    return json.loads(done.stdout)


def generate(binary: Path, words: str, seconds_max: int = 900) -> list[Result]:
    """The rows of `menzil bench WORDS`."""
    return list(output_of([str(binary), "bench", *words.split(), "--json", "--quiet"], seconds_max))


def serving_process(pid: int) -> int:
    """The largest process below the start script, which for RabbitMQ is the Erlang VM."""
    pids = [pid]
    for parent in pids:
        pids += map(int, Path(f"/proc/{parent}/task/{parent}/children").read_text().split())
    return max(pids, key=lambda one: int(Path(f"/proc/{one}/statm").read_text().split()[1]))
