"""A Menzil of an MQTT case's own: with other settings, with counters that nobody else moves, with faults."""

import contextlib
import json
import os
import pathlib
import subprocess

import pytest
from own_menzil import OwnMenzil

import rawmqtt


class Node(OwnMenzil):
    def mqtt(self, client_id="", level=4, **options):
        return rawmqtt.Client.connect(self.host, self.mqtt_port, client_id, level, **options)

    def crash(self):
        self.kill9()
        self.start()

    def stats(self):
        command = [os.environ["INTEROP_BINARY"], "stats", "--json", "--data-dir", self.data]
        return json.loads(subprocess.check_output(command, timeout=60))

    def virtual_host(self):
        return self.stats()["virtual_hosts"][0]

    def resident_bytes(self):
        status = pathlib.Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.split("VmRSS:")[1].split()[0]) * 1024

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


@pytest.fixture
def node(tmp_path_factory):
    """Starts one with the given settings. Segments are small unless they say otherwise: that starts sooner."""
    with contextlib.ExitStack() as started:
        def _start(**settings):
            settings = {"segment_bytes": "4 MiB", **settings}
            one = Node(tmp_path_factory.mktemp("node") / "data", [f"{key}={value}" for key, value in settings.items()])
            started.callback(one.close)
            one.start()
            return one

        yield _start
