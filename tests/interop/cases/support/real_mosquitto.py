"""A real mosquitto with any configuration, for comparisons with a Menzil that reads the same one."""

import base64
import contextlib
import getpass
import hashlib
import struct
import subprocess
import time

import broker
import install
import rawmqtt
from support import neighbours
from support.neighbours import HOST


@contextlib.contextmanager
def reserved_ports(count):
    with contextlib.ExitStack() as reserved:
        yield [reserved.enter_context(broker.reserve_port(HOST)).getsockname()[1] for _ in range(count)]


@contextlib.contextmanager
def mosquitto(folder, configuration, port, command=None):
    """Runs until the block ends, and then stops in order, which writes the persistence file."""
    (folder / "mosquitto.conf").write_text(f"user {getpass.getuser()}\nset_tcp_nodelay true\n{configuration}")
    command = [*(command or neighbours.debian_mosquitto()), "-c", folder / "mosquitto.conf"]
    with open(folder / "mosquitto.log", "w") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            deadline = time.monotonic() + 60
            while not neighbours.is_listening((HOST, port)):
                assert process.poll() is None and time.monotonic() < deadline, (folder / "mosquitto.log").read_text()
                time.sleep(0.02)
            yield
        finally:
            process.terminate()


def dynamic_security_plugin():
    neighbours.debian_mosquitto()
    return next((install.STORE / "mosquitto").glob("usr/lib/*/mosquitto_dynamic_security.so"))


def hashed(password):
    """The fields of a client in a dynamic security file."""
    salt = b"twelve bytes"
    digest = hashlib.pbkdf2_hmac("sha512", password.encode(), salt, 101)
    return {"password": base64.b64encode(digest).decode(), "salt": base64.b64encode(salt).decode(), "iterations": 101}


def password_file(path, **passwords):
    line = "{name}:$7${iterations}${salt}${password}\n"
    path.write_text("".join(line.format(name=name, **hashed(password)) for name, password in passwords.items()))
    return path


def connect(port, client_id="", user=None, level=5, password="pw", **options):
    return rawmqtt.Client.connect(HOST, port, client_id, level, user=user, password=user and password, **options)


def resume(port, client_id, user=None, level=5, expiry=2_000_000_000, **options):
    properties = rawmqtt.prop(0x11, expiry, "i") if level == 5 else b""
    return connect(port, client_id, user, level, clean=False, properties=properties, **options)


def is_admitted(port, user=None, password="pw", client_id="knock"):
    client = rawmqtt.Client(HOST, port, 5)
    with client.sock:
        client.send_connect(client_id, user=user, password=user and password)
        return client.connack().reason == 0


def unsubscribe(client, topic_filter):
    """The reason code."""
    client.send(0xA2, struct.pack(">H", client.next_id()) + client.properties() + rawmqtt.text(topic_filter))
    return client.expect(rawmqtt.UNSUBACK)[-1]
