"""A cluster of Menzil processes on loopback, for wire and soak tests.

    with Cluster(3, ["cluster_log_bytes=1048576"]) as cluster:
        leader, follower = cluster.leader(), cluster.followers()[0]
        conn = rawamqp.Conn.open(follower.target())
        leader.kill()
        cluster.leader().api("GET", "queues")
        leader.start()
        cluster.wait_until_replicated()

An exception that leaves the `with` block prints the end of each node's log. A pytest fixture never sees its test's
exception, so a fixture calls `print_logs()` after `yield`; pytest shows that output if a test failed.
"""

import http.client
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Self, TypeVar

import broker
import management
import rawamqp

WAIT_SECONDS = 120
STATUS_SECONDS = 10
T = TypeVar("T")
Json = dict[str, Any]


class Node(broker.Menzil):
    """One member. `port`, `mqtt_port`, `ports` and `cluster_address` stay the same over restarts."""

    def __init__(self, binary: str | Path, settings: Sequence[str] = ()) -> None:
        super().__init__(binary, settings)
        self.data = self.data_dir = self.folder / "data"
        self.reserved.append(broker.reserve_port(self.host))
        self.cluster_address = f"{self.host}:{self.reserved[-1].getsockname()[1]}"
        self.name = ""  # Known once the node is a member.
        self.paused = False

    def __repr__(self) -> str:
        return f"<{self.name or 'node'} at {self.cluster_address}>"

    def address(self, listener: str) -> tuple[str, int]:
        """Host and port of `amqp`, `mqtt`, `mqtt-ws`, `stream`, `http` or `metrics`."""
        return self.host, self.ports[listener]

    def target(self, vhost: str = "/", user: str = "guest", password: str = "guest") -> rawamqp.Target:
        return rawamqp.Target(self.host, self.port, user, password, vhost)

    @property
    def log(self) -> str:
        path = self.folder / "log"
        return path.read_text(errors="replace") if path.exists() else ""

    @property
    def running(self) -> bool:
        return self.alive() and not self.paused

    def init(self) -> None:
        """Makes the stopped node the first member of a new cluster, and starts it."""
        self.run("cluster", "init", "--data-dir", self.data, "--cluster", self.cluster_address)
        self.start()
        self.name = self._own_name()

    def token(self) -> str:
        return self.run("cluster", "token", "--data-dir", self.data).strip()

    def join(self, token: str) -> None:
        self.start("--cluster", self.cluster_address, "--join", token)
        self.name = self._own_name()

    def _own_name(self) -> str:
        """Logins get 503 until the node has received the catalog."""
        deadline = time.monotonic() + WAIT_SECONDS
        while True:
            try:
                return str(self.status()["node"])
            except management.Refused as refused:
                if refused.status != 503 or time.monotonic() > deadline:
                    raise

    def start(self, *flags: str) -> None:
        """Waits for the ready line, not for a quorum. `flags` apply to this start only."""
        settings, self.paused = self.settings, False
        self.settings = [*settings, *flags]
        try:
            super().start()
        finally:
            self.settings = settings

    def kill(self) -> None:
        self.kill9()

    def stop(self) -> None:
        self.resume()
        super().stop()

    def pause(self) -> None:
        os.killpg(self.process.pid, signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED)
        self.paused = True

    def resume(self) -> None:
        if self.paused and self.alive():
            os.killpg(self.process.pid, signal.SIGCONT)
        self.paused = False

    def run(self, *words: object, code: int = 0) -> str:
        """Runs `menzil WORDS`. Returns the output, or the error output of a command that is to fail."""
        done = subprocess.run([self.binary, *map(str, words)], stdin=subprocess.DEVNULL, capture_output=True,
                              text=True, timeout=WAIT_SECONDS)
        assert done.returncode == code, (words, done.returncode, done.stdout, done.stderr)
        return done.stderr if code else done.stdout

    def ctl(self, *words: object, code: int = 0) -> str:
        return self.run("ctl", "--data-dir", self.data, *words, code=code)

    def api(self, *request: Any, **options: Any) -> Any:
        """`api("GET", "queues")` returns the parsed answer; `api()` returns a `management.Api`."""
        client = management.Api(*self.address("http"))
        return client.call(*request, **options) if request else client

    def status(self) -> Json:
        """This node's answer to GET /api/cluster."""
        return _StatusApi(*self.address("http")).get("cluster")


class _StatusApi(management.Api):
    def connect(self) -> http.client.HTTPConnection:
        return http.client.HTTPConnection(self.host, self.port, timeout=STATUS_SECONDS)


class Cluster:
    """`size` members with the same settings. The binary defaults to the one that the test runner names."""

    def __init__(self, size: int = 3, settings: Sequence[str] = (), binary: str | Path | None = None) -> None:
        self.size, self.settings, self.binary = size, list(settings), binary or _binary_under_test()
        self.nodes: list[Node] = []

    def __enter__(self) -> Self:
        try:
            self.form()
        except BaseException as error:
            self.__exit__(type(error))
            raise
        return self

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        try:
            if failure:
                self.print_logs()
        finally:
            for node in self.nodes:
                node.kill()
            for node in self.nodes:
                node.close()

    def __iter__(self) -> Iterator[Node]:
        return iter(self.nodes)

    def __getitem__(self, index: int) -> Node:
        return self.nodes[index]

    def form(self) -> None:
        """With a size of 0, the test builds the cluster itself from `new_node`, `Node.init` and `join`."""
        if self.size:
            self.new_node().init()
            for _ in range(self.size - 1):
                self.join()
            self.wait_until_replicated()

    def new_node(self, settings: Sequence[str] = ()) -> Node:
        """A node that is neither started nor a member. It is cleaned up with the others."""
        self.nodes.append(Node(self.binary, [*self.settings, *settings]))
        return self.nodes[-1]

    def join(self, settings: Sequence[str] = (), through: Node | None = None) -> Node:
        """Adds a member, without waiting for it to become a voter."""
        token = (through or self.running()[0]).token()
        node = self.new_node(settings)
        node.join(token)
        return node

    def running(self) -> list[Node]:
        """The members that are neither stopped nor paused."""
        return [node for node in self.nodes if node.name and node.running]

    def leader(self, vhost: str | None = "/") -> Node:
        """Waits until all running members name the same running leader. `None` stands for the catalog."""
        def agreed(statuses: list[Json]) -> Node | None:
            names = {group(status, vhost).get("leader") for status in statuses}
            return next((node for node in self.running() if names == {node.name}), None)

        return self.wait_for(agreed, f"a leader of {vhost or 'the catalog'}")

    def followers(self, vhost: str | None = "/") -> list[Node]:
        """The running members other than the leader."""
        leader = self.leader(vhost)
        return [node for node in self.running() if node is not leader]

    def wait_until_replicated(self) -> None:
        """Waits until every running member sees all groups settled, with their running voters online."""
        def replicated(statuses: list[Json]) -> bool:
            running = {node.name for node in self.running()}
            groups = [each for status in statuses for each in (status["catalog"], *status["vhosts"])]
            return (all(running <= {node["name"] for node in status["nodes"]} for status in statuses)
                    and len({frozenset(each["name"] for each in status["vhosts"]) for status in statuses}) == 1
                    and all(each["settled"] and each["leader"] in running
                            and running & set(each["members"]) <= set(each["online"]) for each in groups))

        self.wait_for(replicated, "all groups to settle")

    def wait_for(self, condition: Callable[[list[Json]], T | None], what: str) -> T:
        """Polls the status of all running members until `condition` returns a true value."""
        deadline = time.monotonic() + WAIT_SECONDS
        while True:
            seen: object
            try:
                seen = statuses = [node.status() for node in self.running()]
                if statuses and (value := condition(statuses)):
                    return value
            except (OSError, http.client.HTTPException, management.Refused) as error:
                seen = error
            assert time.monotonic() < deadline, f"waited {WAIT_SECONDS} s for {what}; last seen: {str(seen)[:4000]}"
            time.sleep(0.1)

    def print_logs(self, lines: int = 40) -> None:
        for node in self.nodes:
            state = "running" if node.running else "paused" if node.alive() else "not running"
            print(f"--- {node!r}, {state}\n{node.log_tail(lines)}", flush=True)


def group(status: Json, vhost: str | None = "/") -> Json:
    """A virtual host's part of a status, or the catalog's for `None`. Empty if the node does not know it yet."""
    if vhost is None:
        return status["catalog"]
    return next((each for each in status["vhosts"] if each["name"] == vhost), {})


def _binary_under_test() -> str:
    import pytest  # Scripts that name a binary run without it.

    return os.environ.get("INTEROP_BINARY") or pytest.skip("about Menzil's own clustering")
