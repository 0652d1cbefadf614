"""Nodes with a listener for each protocol, and a slow disk, for the tests of closing connections."""

import contextlib
import subprocess

import pytest

from cluster import Cluster, Node
from support.stops import CLOSING, binary
from tls_fixtures import Pki


@pytest.fixture(scope="module")
def pki(tmp_path_factory):
    return Pki(tmp_path_factory.mktemp("closing") / "tls")


@pytest.fixture(scope="module")
def settings(pki):
    own = dict.fromkeys(["resp", "stomp", "stomp_ws"], "127.0.0.1:0") | {"stop_seconds": 60}
    return [f"{key}={value}" for key, value in (pki.settings | own).items()]


@pytest.fixture
def single(settings):
    with contextlib.closing(Node(binary(), settings)) as one:
        one.start()
        yield one


@pytest.fixture(scope="module", params=[[], CLOSING], ids=["moving", "closing"])
def cluster(request, settings):
    with Cluster(3, settings + request.param) as three:
        yield three


@contextlib.contextmanager
def slow_disk(broker):
    command = ["strace", "-f", "-o", "/dev/null", "-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_enter=1s"]
    with subprocess.Popen([*command, "-p", str(broker.process.pid)], stderr=subprocess.PIPE) as tracer:
        try:
            assert b"attached" in tracer.stderr.readline()
            yield
        finally:
            tracer.terminate()
