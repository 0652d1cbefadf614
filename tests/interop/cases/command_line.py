"""The `menzil` program, as a script calls it."""

import json
import os
import subprocess

import pytest

NO_PORTS = [f"--{listener}=off" for listener in ("amqp", "mqtt", "http", "metrics")]


def binary():
    return os.environ.get("INTEROP_BINARY") or pytest.skip("about Menzil's own command line")


def menzil(*words, code=0, **options):
    """What it prints; where it is to fail, its complaint."""
    done = subprocess.run([binary(), *map(str, words)], capture_output=True, text=True, timeout=120, **options)
    assert done.returncode == code, (words, done.stdout, done.stderr)
    return done.stderr if code else done.stdout


class Ctl:
    """`menzil ctl` on that node."""

    def __init__(self, node):
        self.node = node

    def __call__(self, *words, **options):
        return menzil("ctl", "--data-dir", self.node.data, *words, **options)

    def rows(self, *words):
        return [line.split("\t") for line in self("-s", *words).splitlines()]

    def json(self, *words):
        return json.loads(self(*words, "--formatter", "json"))


def linked_programs(folder):
    """An environment in whose PATH the programs of RabbitMQ and mosquitto are links to Menzil."""
    (folder / "bin").mkdir()
    for name in "ctl", "admin", "-diagnostics", "-plugins", "-queues", "-upgrade", "-server":
        (folder / "bin" / f"rabbitmq{name}").symlink_to(os.path.abspath(binary()))
    (folder / "bin" / "mosquitto").symlink_to(os.path.abspath(binary()))
    return os.environ | {"PATH": f"{folder}/bin:{os.environ['PATH']}", "HOME": str(folder),
                         "RABBITMQ_ENABLED_PLUGINS_FILE": str(folder / "enabled_plugins"),
                         "RABBITMQ_CONFIG_FILE": str(folder / "rabbitmq.conf")}
