"""Nodes that start on the data of an earlier release."""

import contextlib
import tarfile
import time

import broker
import cluster
import fake_clock
import install
from command_line import binary, menzil
from mqtt_node import Node

RELEASES = install.HERE / "releases"
FOUNDER = "data after cluster init"
RESTARTED = "data after two restarts"


def unpack(name, directory, release="0.1.0"):
    with tarfile.open(RELEASES / release / f"{name}.tar.gz") as archive:
        directory.mkdir(0o700)
        for member in archive:
            file = directory / member.name
            file.parent.mkdir(0o700, parents=True, exist_ok=True)
            file.touch(0o600)
            file.write_bytes(archive.extractfile(member).read())


@contextlib.contextmanager
def opened(source, seconds, release="0.1.0"):
    with contextlib.closing(fake_clock.Node(binary(), ["segment_bytes=65536"], seconds)) as node:
        node.release = release
        node.source = source
        if source.endswith("backup"):
            unpack(source, node.folder / "backup", release)
            key = ["--key-file", RELEASES / "backup-key"] if source == "continuous-backup" else []
            menzil("restore", node.folder / "backup", "--data-dir", node.data, *key)
        else:
            unpack(source.split()[0], node.data, release)
        menzil("journal", "verify", node.data)
        if source in (FOUNDER, "member"):
            start_as_member(node)
            yield node
            return
        node.start()
        if source == RESTARTED:
            for end in node.kill9, node.stop:
                end()
                node.start()
        yield node
        node.stop()
        menzil("journal", "verify", node.data)


def start_as_member(node):
    if node.source == FOUNDER:
        node.reserved.append(broker.reserve_port(node.host))
        address = "{}:{}".format(*node.reserved[-1].getsockname())
        menzil("cluster", "init", "--data-dir", node.data, "--cluster", address)
    node.start()
    deadline = time.monotonic() + cluster.WAIT_SECONDS
    while node.log_tail(1000).count("leading a virtual host") < len(node.api().get("cluster")["vhosts"]):
        assert time.monotonic() < deadline, node.log_tail()
        time.sleep(0.05)


@contextlib.contextmanager
def upgraded(name, tmp_path):
    """A node on a data directory from releases/0.1.0/write-anonymous."""
    unpack(name, tmp_path / "data")
    with contextlib.closing(Node(tmp_path / "data", ["segment_bytes=65536", "event_virtual_host=/"])) as menzil:
        menzil.start()
        yield menzil
        menzil.kill9()
