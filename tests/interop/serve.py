"""Runs one server for a test in another language, until standard input ends.

    serve.py menzil BINARY [KEY=VALUE]... | rabbitmq [KEY=VALUE]... | postgres

It prints the server's port. Then it reads one JSON array per line, a method of `Commands` with its arguments, and
prints each result as one line of JSON.
"""

import json
import os
import signal
import subprocess
import sys
from typing import Any

import broker
import install
import management
from postgres import Postgres

RABBITMQ_VERSION = "4.2.5"


class RabbitMq4(broker.RabbitMq):
    """RabbitMQ from conda-forge. Settings are lines of rabbitmq.conf."""

    def __init__(self, *settings: str) -> None:
        super().__init__()
        prefix = install.conda("rabbitmq-server", RABBITMQ_VERSION)
        os.environ["PATH"] = f"{prefix}/bin:{os.environ['PATH']}"
        self.binary = prefix / "lib" / "rabbitmq" / "sbin" / "rabbitmq-server"
        self._prepare()
        with (self.folder / "rabbitmq.conf").open("a") as file:
            file.writelines(f"{setting}\n" for setting in settings)

    def enable_streams(self, port: int) -> None:
        (self.folder / "plugins").write_text("[rabbitmq_stream_management].\n")
        with (self.folder / "rabbitmq.conf").open("a") as file:
            file.write(f"stream.listeners.tcp.1 = {self.host}:{port}\nstream.advertised_host = localhost\n")

    def enable_stomp(self, port: int, websocket_port: int | None = None) -> None:
        plugin = "rabbitmq_web_stomp" if websocket_port else "rabbitmq_stomp"
        (self.folder / "plugins").write_text(f"[rabbitmq_management, {plugin}].\n")
        with (self.folder / "rabbitmq.conf").open("a") as file:
            file.write(f"stomp.listeners.tcp.1 = {self.host}:{port}\n")
            if websocket_port:
                file.write(f"web_stomp.tcp.ip = {self.host}\nweb_stomp.tcp.port = {websocket_port}\n"
                           "web_stomp.ws_frame = binary\n")

    def api(self) -> management.Api:
        return management.Api(self.host, self.admin_port)

    def control(self, *arguments: str) -> None:
        loopback = {"RABBITMQ_CTL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}"}
        subprocess.run([self.binary.with_name("rabbitmqctl"), *arguments], env=self.environment | loopback,
                       stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=True)


class Commands:
    def __init__(self, server: Any) -> None:
        self.server = server

    def kill(self) -> None:
        self.server.kill9()

    def start(self) -> None:
        self.server.start()

    def freeze(self) -> None:
        os.killpg(self.server.process.pid, signal.SIGSTOP)
        os.waitid(os.P_PID, self.server.process.pid, os.WSTOPPED)

    def thaw(self) -> None:
        os.killpg(self.server.process.pid, signal.SIGCONT)

    def watermark(self, fraction: float) -> None:
        """Sets RabbitMQ's memory threshold. Zero raises the alarm that blocks publishers."""
        self.server.control("set_vm_memory_high_watermark", str(fraction))

    def api(self, method: str, target: str, body: object) -> object:
        return self.server.api().call(method, target, body)


def create(kind: str, *arguments: str) -> Any:
    if kind == "menzil":
        server = broker.Menzil(arguments[0], arguments[1:])
        server.data = server.folder / "data"
        return server
    return {"rabbitmq": RabbitMq4, "postgres": Postgres}[kind](*arguments)


def main() -> None:
    server = create(*sys.argv[1:])
    try:
        server.start()
        print(server.port, flush=True)
        for line in sys.stdin:
            name, *arguments = json.loads(line)
            print(json.dumps(getattr(Commands(server), name)(*arguments)), flush=True)
    finally:
        server.kill9()
        server.close()


if __name__ == "__main__":
    main()
