"""The faults of a run. The seed decides their order, their length, and whether each hits the leader or a follower."""

import contextlib
import random
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager

from . import stalls
from .history import WAIT_SECONDS, History, Stuck, wait_for_all
from .network import CLUSTER_PORT, Host, Hosts, Link, ip, links_of
from .probe import IDLE_VHOST, VHOSTS, Probe
from .workload import Workload

Fault = Callable[[Host], AbstractContextManager[None]]
PROCESS_FAULTS = ["pause", "kill"]
PARTITIONS = ["clean_partition", "bridge_partition", "one_way_cut", "cannot_send", "cannot_receive", "cannot_connect"]
MOVES = ["slow_drain", "slow_promotion", "forced_move", "terminate"]
FAULTS = [*PARTITIONS, *PROCESS_FAULTS, *MOVES, "slow_link", "skew_clock"]

SLOW_LINK = "tbf rate 20mbit burst 128kb latency 50ms"
SLOW_DRAIN_PADDING_BYTES = 500_000  # A probe's backlogs then need 4 s on the slow link.
IDLE_SECONDS = 1
SIGNAL_DEADLINE_SECONDS = 30
RETRANSMISSION_SECONDS = 0.2
RECONNECTION_SECONDS = 3


class Schedule:
    def __init__(self, cluster: Hosts, workload: Workload, history: History, seed: int, skew_seconds: int) -> None:
        self.cluster, self.workload, self.history, self.skew_seconds = cluster, workload, history, skew_seconds
        self.hosts, self.random, self.began = cluster.hosts, random.Random(seed), time.monotonic()
        self.replicated = cluster.clustered and len(self.hosts) > 1

    def run(self, seconds: float, names: list[str]) -> None:
        """The first round has every fault once, however long that takes. Later rounds have longer and double faults."""
        if self.replicated:
            self._add_idle_vhost()
            stalls.watch(self.hosts, self.history)
        names = [name for name in names if self._applies(name)]
        if not names:
            raise Stuck("the chosen faults need a cluster of three nodes")
        shuffled = [name for name in names if name != "skew_clock"]
        first = True
        while first or time.monotonic() < self.began + seconds:
            if "skew_clock" in names:
                self.skew_clock(self.skew_seconds * (1 if first else self.random.choice([1, 0, -1])))
            for name in self.random.sample(shuffled, len(shuffled)):
                if first or time.monotonic() < self.began + seconds:
                    with self._probed(SLOW_DRAIN_PADDING_BYTES if name == "slow_drain" else 0):
                        self._inject(name, first)
            first = False
        self._recover()

    def _applies(self, name: str) -> bool:
        return self.replicated or name in PROCESS_FAULTS or (len(self.hosts) > 1 and name not in MOVES)

    def _add_idle_vhost(self) -> None:
        for words in (["add_vhost", IDLE_VHOST], ["set_permissions", "-p", IDLE_VHOST, "guest", ".*", ".*", ".*"]):
            wait_for_all(lambda: [] if self._ctl(self.hosts[0], *words) else [words[0]], "the idle virtual host")

    @contextlib.contextmanager
    def _probed(self, padding_bytes: int = 0) -> Iterator[None]:
        """Surrounds a fault with a probe. Both virtual hosts get the same leader, so that the fault hits them alike."""
        leader = self._recover()
        if not self.replicated:
            yield
            return
        self.cluster.wait_until_replicated()
        if self.cluster.leading_host(IDLE_VHOST) is not leader:
            self._ctl(leader, "move_leader", "-p", IDLE_VHOST, leader.name)
        probe = Probe(self.cluster, self.history, padding_bytes)
        probe.set_up()
        time.sleep(IDLE_SECONDS)
        yield
        self._recover()
        probe.inspect()

    def _inject(self, name: str, first_round: bool) -> None:
        fault: Fault = getattr(self, name)
        leader = self.cluster.leading_host()
        follower = self.random.choice(self._others(leader) or [leader])
        target = leader if self.random.random() < 0.7 or name in MOVES else follower
        seconds = self._choose_seconds(name, first_round)
        double = not first_round and name in PARTITIONS and self.random.random() < 0.25
        self._announce(f"{name} {target.label} for {seconds:.1f} s; {leader.label} leads")
        with fault(target):
            end = time.monotonic() + seconds
            if len(self.hosts) > 1 and seconds >= 2:
                self.workload.wait_for_confirms(from_all=False)  # The majority must stay available.
            time.sleep(max(0, end - time.monotonic()))
            if double:
                second, other = self.random.choice([self.pause, self.kill]), self.random.choice(self.hosts)
                self._announce(f"also {second.__name__} {other.label}")
                with second(other):
                    time.sleep(seconds)

    def _choose_seconds(self, name: str, first_round: bool) -> float:
        if first_round:
            return self.random.uniform(2, 3)
        if name in ("pause", "slow_promotion"):
            return self.random.uniform(1, 10)
        return self.random.choice([0.2, 1, 2, 3, 4, 5, 15])

    @contextlib.contextmanager
    def _outage(self, links: list[Link]) -> Iterator[None]:
        """Records that these links do not work. TCP's backoff can double that time, until the nodes reconnect."""
        began = time.monotonic()
        yield
        now = time.monotonic()
        recovery = min(now - began + RETRANSMISSION_SECONDS, RECONNECTION_SECONDS)
        self.history.record("outage", links=links, began=began, ended=now + recovery, injected=True)

    def _record_move(self, vhosts: list[str], successors: list[Host], forced: bool = False) -> None:
        self.history.record("move", vhosts=vhosts, successors=[host.label for host in successors], forced=forced)

    def _ctl(self, host: Host, *words: str) -> bool:
        """Returns whether the command succeeded. A move may be refused, but must then lose nothing."""
        done = subprocess.run([host.binary, "ctl", "--data-dir", host.data, *words], stdin=subprocess.DEVNULL,
                              capture_output=True, text=True, timeout=2 * WAIT_SECONDS)
        if done.returncode:
            print(f"{words[0]} failed on {host.label}: {done.stderr.strip()}", flush=True)
        return done.returncode == 0

    def _recover(self) -> Host:
        """Waits until all publishers get confirms, and returns the leader."""
        self.check_running()
        self.workload.wait_for_confirms(from_all=True)
        return self.cluster.leading_host()

    def check_running(self) -> None:
        for host in self.hosts:
            if not host.alive():
                raise Stuck(f"{host.label} exited with status {host.process.returncode}")

    def _announce(self, name: str) -> None:
        self.history.record("fault", name=name)
        print(f"{time.monotonic() - self.began:7.1f} s  {name}", flush=True)

    def skew_clock(self, offset_seconds: int) -> None:
        """Steps the first node's clock and restarts the node. The skew lasts through the faults that follow.

        It is always the same node, because a majority of wrong clocks may rightly expire messages."""
        with self._probed():
            self._announce(f"skew_clock {self.hosts[0].label} by {offset_seconds:+} s")
            self.hosts[0].set_clock(offset_seconds)
            time.sleep(1.5)  # libfaketime rereads the offset once a second.
            with self.kill(self.hosts[0]):
                pass

    @contextlib.contextmanager
    def pause(self, host: Host) -> Iterator[None]:
        self.check_running()
        with self._outage(links_of(host, self.hosts)):
            host.pause()
            yield
            host.resume()

    @contextlib.contextmanager
    def kill(self, host: Host) -> Iterator[None]:
        self.check_running()
        self.history.record("killed", node=host.label)
        with self._outage(links_of(host, self.hosts)):
            host.kill()
            yield
            host.start()

    @contextlib.contextmanager
    def terminate(self, host: Host) -> Iterator[None]:
        self.check_running()
        deadline = time.monotonic() + SIGNAL_DEADLINE_SECONDS
        self._record_move(VHOSTS, self._others(host))
        with self._outage(links_of(host, self.hosts)):
            host.stop()
            self.history.record("exited" if time.monotonic() < deadline else "killed", node=host.label)
            yield
            host.start()

    @contextlib.contextmanager
    def slow_link(self, host: Host) -> Iterator[None]:
        qdisc = [*host.inside, "tc", "qdisc"]
        subprocess.run([*qdisc, "add", "dev", "eth0", "root", *SLOW_LINK.split()], check=True)
        yield
        subprocess.run([*qdisc, "delete", "dev", "eth0", "root"], check=True)

    @contextlib.contextmanager
    def slow_drain(self, host: Host) -> Iterator[None]:
        self._record_move(VHOSTS, self._others(host))
        with self.slow_link(host):
            self._ctl(host, "drain")
        yield
        wait_for_all(lambda: [] if self._ctl(host, "revive") else [host.label], "the end of a drain")

    @contextlib.contextmanager
    def slow_promotion(self, host: Host) -> Iterator[None]:
        """Moves the idle virtual host to a node that cannot start it until the fault ends."""
        successor = self.random.choice(self._others(host))
        marker = successor.slow_promotions / IDLE_VHOST
        marker.touch()
        self._record_move([IDLE_VHOST], [successor])
        with ThreadPoolExecutor() as pool:
            move = pool.submit(self._ctl, host, "move_leader", "-p", IDLE_VHOST, successor.name)
            try:
                yield
            finally:
                marker.unlink()
            move.result()

    @contextlib.contextmanager
    def forced_move(self, host: Host) -> Iterator[None]:
        successor = self.random.choice(self._others(host))
        self._record_move(["/"], [successor], forced=True)
        self._ctl(host, "move_leader", "--force", successor.name)
        yield

    def clean_partition(self, host: Host) -> AbstractContextManager[None]:
        return self._isolate(host, self._outgoing(host) + self._incoming(host))

    def bridge_partition(self, host: Host) -> AbstractContextManager[None]:
        """Two nodes lose each other, and both still reach the rest."""
        other = self.random.choice(self._others(host))
        return self._cut([f"from {host.host} to {other.host}", f"from {other.host} to {host.host}"],
                         [(host.label, other.label)])

    def one_way_cut(self, host: Host) -> AbstractContextManager[None]:
        source, destination = self.random.sample([host, self.random.choice(self._others(host))], 2)
        return self._cut([f"from {source.host} to {destination.host}"], [(source.label, destination.label)])

    def cannot_send(self, host: Host) -> AbstractContextManager[None]:
        return self._isolate(host, self._outgoing(host))

    def cannot_receive(self, host: Host) -> AbstractContextManager[None]:
        return self._isolate(host, self._incoming(host))

    def cannot_connect(self, host: Host) -> AbstractContextManager[None]:
        """Dropped packets soon stall TCP in both directions. Here the connections that others opened keep working."""
        rules = [f"{rule} ipproto 6 dport {CLUSTER_PORT}" for rule in self._outgoing(host)]
        return self._cut(rules, links_of(host, self.hosts))

    @contextlib.contextmanager
    def _isolate(self, host: Host, rules: list[str]) -> Iterator[None]:
        with self._cut(rules, links_of(host, self.hosts)):
            self.history.record("isolate", node=host.label)
            yield
            self.history.record("reconnect", node=host.label)

    @contextlib.contextmanager
    def _cut(self, rules: list[str], links: list[Link]) -> Iterator[None]:
        """Drops the packets that match the rules, which breaks these links."""
        with self._outage(links):
            for rule in rules:
                ip(f"rule add {rule} blackhole")
            yield
            for rule in rules:
                ip(f"rule delete {rule} blackhole")

    def _others(self, host: Host) -> list[Host]:
        return [other for other in self.hosts if other is not host]

    def _outgoing(self, host: Host) -> list[str]:
        return [f"from {host.host} to {other.host}" for other in self._others(host)]

    def _incoming(self, host: Host) -> list[str]:
        return [f"from {other.host} to {host.host}" for other in self._others(host)]
