"""Servers that start from the configuration files of RabbitMQ or mosquitto."""

import contextlib
import os
import subprocess
import tomllib

import pika

import management
from command_line import binary

LOOPBACK = {"MENZIL_AMQP": "127.0.0.1:0", "MENZIL_HTTP": "127.0.0.1:0", "MENZIL_MQTT": "off", "MENZIL_METRICS": "off"}
PORTS = LOOPBACK | {"MENZIL_MQTT": "127.0.0.1:0", "MENZIL_METRICS": "127.0.0.1:0", "MENZIL_STREAM": "127.0.0.1:0"}


class Directory:
    def __init__(self, path):
        self.path = path
        self.env = os.environ | {"MENZIL_SEGMENT_BYTES": "4 MiB"}

    def write(self, name, text):
        (self.path / name).write_bytes(text if isinstance(text, bytes) else text.encode())

    def command(self, *words, **variables):
        return {"args": [os.path.abspath(binary()), "server", *words], "env": self.env | variables, "cwd": self.path,
                "text": True}

    def run(self, *words, **variables):
        return subprocess.run(**self.command(*words, **variables), capture_output=True, timeout=120)

    @contextlib.contextmanager
    def server(self, *words, **variables):
        """Yields the port of each listener, and kills the server afterwards."""
        with (open(self.path / "log", "w") as log,
              subprocess.Popen(**self.command(*words, **variables), stdout=subprocess.PIPE, stderr=log) as process):
            try:
                ready = process.stdout.readline()
                assert ready, self.log()
                addresses = (word.split("=", 1) for word in ready.split()[2:])
                yield {name: int(address.rsplit(":", 1)[1]) for name, address in addresses if ":" in address}
            finally:
                process.kill()

    def log(self):
        return (self.path / "log").read_text()


def logs_in(ports, user, password, vhost="/"):
    credentials = pika.PlainCredentials(user, password)
    try:
        pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", ports["amqp"], vhost, credentials)).close()
    except (pika.exceptions.ProbableAuthenticationError, pika.exceptions.ProbableAccessDeniedError):
        return False
    return True


class Server:
    def __init__(self, here, ports):
        self.here, self.ports = here, ports
        self.api = management.Api("127.0.0.1", ports["http"])

    def connect(self):
        return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", self.ports["amqp"]))


@contextlib.contextmanager
def started(here, conf, **variables):
    here.write("rabbitmq.conf", conf)
    with here.server("--config", "rabbitmq.conf", **PORTS, **variables) as ports:
        yield Server(here, ports)


def printed(here, conf, **variables):
    here.write("rabbitmq.conf", conf)
    done = here.run("--config", "rabbitmq.conf", "--print-config", **variables)
    assert done.returncode == 0, done.stderr
    return tomllib.loads(done.stdout)
