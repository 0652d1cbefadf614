"""RabbitMQ and mosquitto from conda-forge, with their default settings, on loopback."""

import socket
import subprocess
import time
from pathlib import Path

import broker
import install
import serve

RABBITMQ_VERSION, MOSQUITTO_VERSION = serve.RABBITMQ_VERSION, "2.0.20"


class RabbitMq(serve.RabbitMq4):
    """With an empty rabbitmq.conf and no plugins."""

    def __init__(self, data: Path) -> None:
        super().__init__()
        (self.folder / "plugins").write_text("[].\n")
        (self.folder / "rabbitmq.conf").write_text("")
        self.environment["RABBITMQ_MNESIA_BASE"] = str(data)

    def _admin_ready(self) -> bool:
        return True


class Mosquitto(broker.Broker):
    """With `persistence true`, as Debian's package has it; by default mosquitto stores nothing."""

    def __init__(self, data: Path) -> None:
        super().__init__()
        self.binary = install.conda("mosquitto", MOSQUITTO_VERSION) / "sbin" / "mosquitto"
        self.data, self.mqtt_port = data, broker.free_port()
        (self.folder / "mosquitto.conf").write_text(
            f"listener {self.mqtt_port} {self.host}\nallow_anonymous true\nuser root\n"
            f"persistence true\npersistence_location {data}/\n")

    def start(self) -> None:
        self.data.mkdir(exist_ok=True)
        with open(self.folder / "log", "ab") as log:
            self.process = subprocess.Popen([self.binary, "-c", self.folder / "mosquitto.conf"], stdout=log, stderr=log,
                                            stdin=subprocess.DEVNULL, start_new_session=True)
        deadline = time.monotonic() + broker.READY_SECONDS
        while self.alive() and time.monotonic() < deadline:
            with socket.socket() as probe:
                if not probe.connect_ex((self.host, self.mqtt_port)):
                    return
            time.sleep(0.05)
        raise broker.BrokerFailed(f"mosquitto is not ready:\n{self.log_tail()}")
