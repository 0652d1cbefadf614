"""A Menzil of an MQTT case's own: with other settings, with counters that nobody else moves, with faults."""

import contextlib
import json
import os
import pathlib
import signal
import subprocess
import time

import pytest
from own_menzil import OwnMenzil

import rawamqp
import rawmqtt

WRITES, SYNCS = "pwrite64,pwritev,pwritev2", "fdatasync"


class Node(OwnMenzil):
    def mqtt(self, client_id="", level=4, at=None, **options):
        """A client that is let in, `at` one of the further listeners."""
        return rawmqtt.Client.connect(*self.address(at), client_id, level, **options)

    def address(self, at=None):
        return self.host, self.mqtt_listeners[at] if at else self.mqtt_port

    def place(self, listener):
        """Of a listener, by its word in the line of readiness."""
        return self.host, int(self.listening[listener].rsplit(":", 1)[1])

    def logged(self):
        return (self.folder / "log").read_text()

    def knock(self, client_id="c", level=5, at=None, sock=None, **options):
        """The CONNACK that such a client gets."""
        client = rawmqtt.Client(*self.address(at), level, sock)
        with client.sock:
            client.send_connect(client_id, **options)
            return client.connack()

    def amqp(self, **options):
        return rawamqp.Conn.open(rawamqp.Target(self.host, self.port), **options)

    def configure(self, text):
        (self.folder / "menzil.toml").write_text(text)
        self.settings = ["--config", self.folder / "menzil.toml"]

    def reload(self, text=None):
        """SIGHUP, with that settings file; returns what was logged once it is through."""
        if text is not None:
            self.configure(text)
        log, deadline = self.folder / "log", time.monotonic() + rawmqtt.PATIENCE_SECONDS
        before = len(log.read_text())
        self.process.send_signal(signal.SIGHUP)
        while "reloaded" not in (said := log.read_text()[before:]):
            assert time.monotonic() < deadline, said
            time.sleep(0.01)
        return said

    def crash(self):
        self.kill9()
        self.start()

    def stats(self):
        command = [os.environ["INTEROP_BINARY"], "stats", "--json", "--data-dir", self.data]
        return json.loads(subprocess.check_output(command, timeout=60))

    def virtual_host(self):
        return self.stats()["virtual_hosts"][0]

    def resident_bytes(self, field="VmRSS"):
        status = pathlib.Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.split(f"{field}:")[1].split()[0]) * 1024

    @contextlib.contextmanager
    def journal_costs(self):
        """Has syncs, records and bytes of the block once that is over."""
        before, costs = self.stats()["journal"], {}
        yield costs
        after = self.stats()["journal"]
        costs.update({key: after[key] - before[key] for key in ("syncs", "records", "bytes")})

    @contextlib.contextmanager
    def fault(self, calls, what):
        """Within the block these system calls meet `what`, in strace's words; each thread counts from here."""
        command = ["strace", "-f", "-o", "/dev/null", "-e", f"trace={calls}", "-e", f"inject={calls}:{what}",
                   "-p", str(self.process.pid)]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as tracer:
            try:
                said = tracer.stderr.readline()
                if "not permitted" in said:
                    pytest.skip(f"needs the right to trace a running process: {said.strip()}")
                assert "attached" in said, said
                yield
            finally:
                tracer.kill()

    @contextlib.contextmanager
    def killed_behind_a_slow_disk(self):
        """Writes are held up within the block; at its end come SIGKILL and a new start."""
        with self.fault(WRITES, "delay_enter=150ms"):
            yield
            self.kill9()
        self.start()


@pytest.fixture
def node(tmp_path_factory):
    """Starts one with that settings file and settings. Segments are small unless these say no: that starts sooner."""
    with contextlib.ExitStack() as started:
        def _start(file="", **settings):
            settings = {"segment_bytes": "4 MiB", **settings}
            one = Node(tmp_path_factory.mktemp("node") / "data", [f"{key}={value}" for key, value in settings.items()])
            started.callback(one.close)
            one.configure(file)
            one.start()
            return one

        yield _start


def user_entry(name, *flags, password="pw"):
    """For a settings file."""
    if not os.environ.get("INTEROP_BINARY"):
        pytest.skip("about Menzil's own settings")
    command = [os.environ["INTEROP_BINARY"], "hash-password", name, *flags]
    return subprocess.check_output(command, input=password, text=True, timeout=60)


def puback(client, topic, payload=b"x", **options):
    """The reason code that a publish of QoS 1 gets."""
    return client.ack(rawmqtt.PUBACK, client.publish(topic, payload, 1, wait=False, **options)).reason
