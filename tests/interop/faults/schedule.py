"""The faults of a run. The seed decides their order, their length, and whether each hits the leader or a follower."""

import contextlib
import random
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager

from .history import History, Stuck
from .network import CLUSTER_PORT, Host, Hosts, ip
from .workload import Workload

Fault = Callable[[Host], AbstractContextManager[None]]


class Schedule:
    def __init__(self, cluster: Hosts, workload: Workload, history: History, seed: int, skew_seconds: int) -> None:
        self.cluster, self.workload, self.history, self.skew_seconds = cluster, workload, history, skew_seconds
        self.hosts, self.random, self.began = cluster.hosts, random.Random(seed), time.monotonic()
        self.process_faults: list[Fault] = [self.pause, self.kill]
        self.partitions: list[Fault] = [self.clean_partition, self.bridge_partition, self.cannot_send,
                                        self.cannot_receive, self.cannot_connect] if len(self.hosts) > 1 else []

    def run(self, seconds: float) -> None:
        """The first round has every fault once, however long that takes. Later rounds have longer and double faults."""
        first = True
        while first or time.monotonic() < self.began + seconds:
            if self.partitions:
                self.skew_clock(self.skew_seconds * (1 if first else self.random.choice([1, 0, -1])))
            faults = self.partitions + self.process_faults
            for fault in self.random.sample(faults, len(faults)):
                if first or time.monotonic() < self.began + seconds:
                    self._inject(fault, first)
            first = False
        self._recover()

    def _inject(self, fault: Fault, first_round: bool) -> None:
        leader = self._recover()
        followers = [host for host in self.hosts if host is not leader] or [leader]
        follower = self.random.choice(followers)
        target = leader if self.random.random() < 0.7 else follower
        seconds = self.random.uniform(2, 3) if first_round else self.random.choice([0.2, 1, 2, 3, 5, 15])
        double = not first_round and fault in self.partitions and self.random.random() < 0.25
        self._announce(f"{fault.__name__} {target.label} for {seconds:.1f} s; {leader.label} leads")
        with fault(target):
            end = time.monotonic() + seconds
            if self.partitions and seconds >= 2:
                self.workload.wait_for_confirms(from_all=False)  # The majority must stay available.
            time.sleep(max(0, end - time.monotonic()))
            if double:
                second, other = self.random.choice(self.process_faults), self.random.choice(self.hosts)
                self._announce(f"also {second.__name__} {other.label}")
                with second(other):
                    time.sleep(seconds)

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
        self._recover()
        self._announce(f"skew_clock {self.hosts[0].label} by {offset_seconds:+} s")
        self.hosts[0].set_clock(offset_seconds)
        time.sleep(1.5)  # libfaketime rereads the offset once a second.
        with self.kill(self.hosts[0]):
            pass

    @contextlib.contextmanager
    def pause(self, host: Host) -> Iterator[None]:
        self.check_running()
        host.pause()
        yield
        host.resume()

    @contextlib.contextmanager
    def kill(self, host: Host) -> Iterator[None]:
        self.check_running()
        host.kill()
        yield
        host.start()

    def clean_partition(self, host: Host) -> AbstractContextManager[None]:
        return self._drop(self._outgoing(host) + self._incoming(host), isolated=host)

    def bridge_partition(self, host: Host) -> AbstractContextManager[None]:
        """Two nodes lose each other, and both still reach the rest."""
        other = self.random.choice(self._others(host))
        return self._drop([f"from {host.host} to {other.host}", f"from {other.host} to {host.host}"])

    def cannot_send(self, host: Host) -> AbstractContextManager[None]:
        return self._drop(self._outgoing(host), isolated=host)

    def cannot_receive(self, host: Host) -> AbstractContextManager[None]:
        return self._drop(self._incoming(host), isolated=host)

    def cannot_connect(self, host: Host) -> AbstractContextManager[None]:
        """Dropped packets soon stall TCP in both directions. Here the connections that others opened keep working."""
        return self._drop([f"{rule} ipproto 6 dport {CLUSTER_PORT}" for rule in self._outgoing(host)])

    @contextlib.contextmanager
    def _drop(self, rules: list[str], isolated: Host | None = None) -> Iterator[None]:
        for rule in rules:
            ip(f"rule add {rule} blackhole")
        if isolated:
            self.history.record("isolate", node=isolated.label)
        yield
        if isolated:
            self.history.record("reconnect", node=isolated.label)
        for rule in rules:
            ip(f"rule delete {rule} blackhole")

    def _others(self, host: Host) -> list[Host]:
        return [other for other in self.hosts if other is not host]

    def _outgoing(self, host: Host) -> list[str]:
        return [f"from {host.host} to {other.host}" for other in self._others(host)]

    def _incoming(self, host: Host) -> list[str]:
        return [f"from {other.host} to {host.host}" for other in self._others(host)]
