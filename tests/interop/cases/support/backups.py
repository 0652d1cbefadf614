"""Servers with a continuous backup, their stores, and restores.

A test file imports `object_store` and `proxy`, which replaces the AWS variables in every test.
"""

import contextlib
import dataclasses
import os
import re
import shutil
import subprocess
import time
import uuid
from unittest import mock

import pytest

import broker
import management
import mqtt_node
import rawamqp
from cluster import Cluster, Node
from command_line import NO_PORTS, binary
from conftest import declare, put
from object_stores import BUCKET, SeaweedFs, isolated_environment
from store_proxy import StoreProxy
from support.links import PERSISTENT, Site
from support.polling import until

SMALL = {"segment_bytes": "256 KiB", "checkpoint_bytes": "256 KiB"}
WAIT_SECONDS = 90


def settings_of(**settings):
    return [f"{key}={value}" for key, value in (SMALL | settings).items()]


def metric(node, name):
    page = management.Api(*node.address("metrics")).request("GET", "/metrics").body.decode()
    return float(re.search(rf"^{name}(?:{{.*}})? (\S+)", page, re.M)[1])


def status(node):
    return node.api().get("backup/status")


def is_healthy(node):
    return node.api().request("GET", "health/checks/backup").status == 200


def claimed_until(*nodes):
    """The time before which, by the lag metric, every record of these nodes is in the store."""
    return min(time.time() - metric(node, "menzil_backup_lag_seconds") for node in nodes)


def uploaded(*nodes):
    """Waits until the nodes claim to have uploaded everything up to now. Returns their claim."""
    now = time.time()
    until(lambda: claimed_until(*nodes) >= now, "the lag to clear")
    return claimed_until(*nodes)


def write(node, *bodies, queue="q", vhost="/", **arguments):
    with rawamqp.Conn.open(node.target(vhost)) as conn:
        declare(conn, conn.channel(), queue, arguments=arguments)
        put(conn, queue, *bodies, props=PERSISTENT)


def save(node, *bodies, **options):
    write(node, *bodies, **options)
    uploaded(node)


def read(node, queue="q"):
    """Removes the queue's messages."""
    return Site(node).bodies(queue)


def lose(*nodes):
    for node in nodes:
        node.kill()
    for node in nodes:
        shutil.rmtree(node.data)


def refused_start(node, *flags):
    """The log of a start that must fail."""
    command = [node.binary, "server", "--data-dir", node.data, *NO_PORTS, "--stream=off", *node.settings, *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert not any(line.startswith(("menzil ready", "menzil standby")) for line in server.stdout), "it started"
            assert server.wait(WAIT_SECONDS) in (1, 2)
            return server.stderr.read()
        finally:
            server.kill()


def is_empty(directory):
    return not directory.exists() or not any(directory.iterdir())


class Store:
    def keys(self, kind):
        """The keys of `base`, `block` or `log`, in order."""
        return sorted(key for key in self.sizes() if re.match(rf"[0-9a-f]{{16}}/{kind}/", key))

    def take_bases(self, node, count, size=1):
        """Writes until there are that many new bases. The node needs a short retention."""
        old, seen = set(self.keys("base")), set()
        while len(seen - old) < count:
            save(node, os.urandom(size), queue="filler", **{"x-max-length": 1})
            seen |= set(self.keys("base"))


class Directory(Store):
    def __init__(self, path):
        self.path, self.url = path, str(path)

    def sizes(self):
        found = {}
        for folder, _, names in os.walk(self.path):
            for path in (os.path.join(folder, name) for name in names if not name.startswith(".")):
                with contextlib.suppress(FileNotFoundError):
                    found[os.path.relpath(path, self.path)] = os.path.getsize(path)
        return found

    def get(self, key):
        return (self.path / key).read_bytes()

    def put(self, key, content):
        (self.path / key).parent.mkdir(parents=True, exist_ok=True)
        (self.path / key).write_bytes(content)


class Bucket(Store):
    """A new prefix. The test's own requests do not pass the proxy."""

    def __init__(self, server):
        self.server, self.prefix = server, f"site/{uuid.uuid4()}/"
        self.url = f"s3://{BUCKET}/{self.prefix[:-1]}"

    def sizes(self):
        return {key.removeprefix(self.prefix): size for key, size in self.server.sizes(self.prefix).items()}

    def get(self, key):
        return self.server.call("GET", self.prefix + key)

    def put(self, key, content):
        self.server.call("PUT", self.prefix + key, content)


class Standby(Node):
    fault = mqtt_node.Node.fault

    def follow(self, url, *flags):
        """Returns once the standby has started. It is given the listeners of a normal server."""
        for name in [name for name, port in self.ports.items() if not port]:
            self.reserved.append(broker.reserve_port(self.host))
            self.ports[name] = self.reserved[-1].getsockname()[1]
        self.port = self.ports["amqp"]
        listeners = [f"--{name}={self.host}:{port}" for name, port in self.ports.items()]
        command = [self.binary, "server", "--standby", url, "--data-dir", self.data, *listeners, *self.settings, *flags]
        with (self.folder / "log").open("ab") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log,
                                            bufsize=0, start_new_session=True)
        assert self.process.stdout.readline().startswith(f"menzil standby data={self.data}".encode()), self.log
        return self

    @property
    def local(self):
        return management.Api(self.data / "menzil.sock", user=None)

    def catch_up(self):
        """Waits until it claims to have everything that is in the store now."""
        def has_caught_up():
            asked, state = time.time(), self.local.get("standby")
            return state["is_ready"] and asked - state["lag_seconds"] >= now

        now = time.time()
        until(has_caught_up, "the standby to catch up")

    def promote(self, *options):
        self.ctl("promote", *options)
        assert self._ready_line(time.monotonic() + WAIT_SECONDS), self.log
        return self


@dataclasses.dataclass
class Servers:
    """Creates servers, and at the end of the test prints their logs and stops them."""

    cleanup: contextlib.ExitStack

    def add(self, node):
        self.cleanup.callback(node.close)
        self.cleanup.callback(lambda: print(f"--- {node.data}\n{node.log_tail(12)}"))
        self.cleanup.callback(node.kill)
        return node

    def new(self, **settings):
        return self.add(Node(binary(), settings_of(**settings)))

    def start(self, store=None, data=None, **settings):
        node = self.new(**settings, **({"backup_url": store.url} if store else {}))
        node.data = data or node.data
        node.start()
        return node

    def standby(self, **settings):
        return self.add(Standby(binary(), settings_of(**settings)))

    def cluster(self, size, store=None, **settings):
        cluster = Cluster(size, settings_of(**settings, **({"backup_url": store.url} if store else {})))
        self.cleanup.enter_context(cluster)
        self.cleanup.callback(cluster.print_logs, 12)
        return cluster

    def restore(self, store, *options, **settings):
        """A running server on a restored directory. `said` is the output of the restore."""
        node = self.new(**settings)
        node.said = node.run("restore", store.url, "--data-dir", node.data, *options)
        node.start()
        return node

    def restore_cluster(self, store, *options):
        cluster = self.cluster(0)
        node = cluster.new_node()
        node.said = node.run("restore", store.url, "--data-dir", node.data, *options)
        assert "menzil cluster init" in node.said and "menzil cluster init" in refused_start(node)
        node.init()
        cluster.wait_until_replicated()
        return node


@pytest.fixture(scope="module")
def object_store():
    with SeaweedFs() as server:
        yield server


@pytest.fixture(autouse=True)
def proxy(object_store):
    with StoreProxy(object_store.port) as one, mock.patch.dict(os.environ, isolated_environment(one.port), clear=True):
        os.unsetenv("MENZIL_BINARY")  # As soak_plugin does.
        yield one


@pytest.fixture
def site(proxy):
    with contextlib.ExitStack() as cleanup:
        yield Servers(cleanup)


@pytest.fixture
def bucket(object_store):
    """Tests with a bucket come last in their file, so that the store starts while the others run."""
    object_store.wait_until_ready()
    return Bucket(object_store)


@pytest.fixture
def directory(tmp_path):
    return Directory(tmp_path / "store")


@pytest.fixture
def key_file(tmp_path):
    (tmp_path / "key").write_text(os.urandom(32).hex() + "\n")
    return tmp_path / "key"
