"""Nodes in network namespaces of their own.

The calling process has a private namespace too. It runs the clients, and routes between the nodes over one veth pair
each. A partition is a blackhole rule in that router, so packets vanish without an error and clients reach every node.
"""

import os
import shlex
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import cluster
import install

# When the first process of a PID namespace ends, so do all others, and their network namespaces with them.
# In a user namespace, root could not use another user's checkout.
USER_NAMESPACE = ["--map-root-user"] if os.geteuid() else []
UNSHARE = ["unshare", *USER_NAMESPACE, "--net", "--pid", "--mount-proc", "--kill-child"]
PORTS = {"amqp": 5672, "mqtt": 1883, "mqtt-ws": 15675, "http": 15672, "metrics": 15692, "stream": 5552}
CLUSTER_PORT = 25672
UNAVAILABLE = 77

Link = tuple[str, str]  # The labels of two nodes, in any order.


def ip(words: str, inside: Sequence[str] = ()) -> None:
    subprocess.run([*inside, "ip", *words.split()], check=True)


def enter_namespaces() -> None:
    install.debian(("ip", "iproute2"), ("faketime", "faketime"), ("unshare", "util-linux"))
    if subprocess.run([*UNSHARE, "ip", "link", "add", "type", "veth"]).returncode:
        print("needs user, PID and network namespaces")
        sys.exit(UNAVAILABLE)
    os.execvp(UNSHARE[0], [*UNSHARE, sys.executable, *sys.orig_argv[1:]])


def become_router() -> None:
    if os.getpid() != 1 or any(name.startswith("node") for _, name in socket.if_nameindex()):
        raise SystemExit("the router must be the first process of new namespaces")
    ip("link set lo up")
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")


class Host(cluster.Node):
    """Node `number`, at 10.77.NUMBER.2. With `skewable`, `set_clock` moves its wall clock."""

    def __init__(self, binary: str | Path, settings: Sequence[str], number: int, skewable: bool) -> None:
        super().__init__(binary, settings)
        self.label, self.host, self.ports = f"node{number}", f"10.77.{number}.2", dict(PORTS)
        self.cluster_address = f"{self.host}:{CLUSTER_PORT}"
        self.inside = self._create_namespace(f"10.77.{number}.1")
        self.slow_promotions = self.folder / "slow-promotions"  # A file here delays the virtual host of its name.
        self.slow_promotions.mkdir()
        command = [*self.inside, "env", f"MENZIL_TEST_SLOW_PROMOTIONS={self.slow_promotions}",
                   *(self._fake_clock() if skewable else [])]
        script = self.folder / "menzil"
        script.write_text(f'#!/bin/sh\nexec {shlex.join([*command, str(self.binary)])} "$@"\n')
        script.chmod(0o755)
        self.binary = script

    def set_clock(self, offset_seconds: int) -> None:
        (self.folder / "clock.new").write_text(f"{offset_seconds:+}\n")
        (self.folder / "clock.new").rename(self.folder / "clock")

    def _create_namespace(self, router: str) -> list[str]:
        """Returns the command prefix that enters it."""
        self.holder = subprocess.Popen(["unshare", "--net", "sh", "-c", "echo; exec sleep infinity"],
                                       stdout=subprocess.PIPE)
        assert self.holder.stdout and self.holder.stdout.readline(), "cannot create a network namespace"
        inside = ["nsenter", f"--net=/proc/{self.holder.pid}/ns/net"]
        ip(f"link add name {self.label} type veth peer name eth0 netns {self.holder.pid}")
        ip(f"address add {router}/24 dev {self.label}")
        ip(f"link set {self.label} up")
        for words in ("link set lo up", f"address add {self.host}/24 dev eth0", "link set eth0 up",
                      f"route add default via {router}"):
            ip(words, inside)
        return inside

    def _fake_clock(self) -> list[str]:
        self.set_clock(0)
        (library,) = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
        return ["env", f"LD_PRELOAD={library}", f"FAKETIME_TIMESTAMP_FILE={self.folder / 'clock'}",
                "FAKETIME_CACHE_DURATION=1", "FAKETIME_DONT_FAKE_MONOTONIC=1"]


def links_of(host: Host, hosts: Sequence[Host]) -> list[Link]:
    return [(host.label, other.label) for other in hosts if other is not host]


class Hosts(cluster.Cluster):
    """Without `clustered`, the nodes are independent brokers. Only the first node's clock can be skewed."""

    def __init__(self, size: int, settings: Sequence[str], binary: Path, clustered: bool) -> None:
        super().__init__(size, ["loopback_users=", *settings], binary)
        self.clustered = clustered
        self.hosts: list[Host] = []

    def new_node(self, settings: Sequence[str] = ()) -> Host:
        number = len(self.hosts) + 1
        self.hosts.append(Host(self.binary, [*self.settings, *settings], number, skewable=number == 1))
        self.nodes.append(self.hosts[-1])
        return self.hosts[-1]

    def form(self) -> None:
        if self.clustered:
            super().form()
        else:
            for _ in range(self.size):
                self.new_node().start()

    def leading_host(self, vhost: str = "/") -> Host:
        return self.hosts[self.nodes.index(self.leader(vhost)) if self.clustered else 0]
