"""Programs that stand next to a broker, mosquitto and nginx, and the checks that any broker must pass with them."""

import collections
import contextlib
import getpass
import os
import re
import socket
import subprocess
import time

import broker
import install
import management
import rawmqtt
from test_mqtt_websocket import Socket, frame

HOST = "127.0.0.1"
STATE = "$SYS/broker/connection/edge/state"
BRIDGES = [(version, option) for version in ("mqttv31", "mqttv311", "mqttv50")
           for option in ("cleansession false", "cleansession true", "notifications false", "try_private false")]


@contextlib.contextmanager
def running(folder, command, configuration):
    """Runs `command -c FILE` until the block ends. Yields its address, and the process."""
    folder.mkdir(exist_ok=True)
    with broker.reserve_port(HOST) as reserved, open(folder / "log", "w") as log:
        address = reserved.getsockname()
        (folder / "conf").write_text(configuration.replace("@PORT@", str(address[1])))
        with subprocess.Popen([*command, "-c", folder / "conf"], stdout=log, stderr=log) as process:
            try:
                deadline = time.monotonic() + 60
                while not is_listening(address):
                    assert process.poll() is None and time.monotonic() < deadline, (folder / "log").read_text()
                    time.sleep(0.02)
                yield address, process
            finally:
                process.kill()


def is_listening(address):
    with socket.socket() as sock:
        return sock.connect_ex(address) == 0


def debian_mosquitto():
    root = install.unpacked("mosquitto", "libcjson1", "libdlt2", "libnsl2", "libtirpc3", "libwrap0")
    libraries = os.pathsep.join(map(str, [*root.glob("usr/lib/*-linux-*"), *root.glob("lib/*-linux-*")]))
    return ["env", f"LD_LIBRARY_PATH={libraries}", root / "usr/sbin/mosquitto"]


def mosquitto(folder, command, *lines):
    common = [f"listener @PORT@ {HOST}", "allow_anonymous true", f"user {getpass.getuser()}", "set_tcp_nodelay true"]
    return running(folder, command, "\n".join([*common, *lines, ""]))


def edge_of(hub, folder, command, version, *options):
    """A mosquitto that bridges all topics to `hub`."""
    return mosquitto(folder, command, "connection up", f"address {hub[0]}:{hub[1]}", "remote_clientid edge",
                     "restart_timeout 1", "topic # both 1", f"bridge_protocol_version {version}", *options)


@contextlib.contextmanager
def watcher(address, topic_filter):
    client = rawmqtt.Client.connect(*address)
    with client.sock:
        assert client.subscribe((topic_filter, 1)) == [1]
        yield client


def send(address, topic, retain=False):
    client = rawmqtt.Client.connect(*address)
    with client.sock:
        client.publish(topic, b"x", 1, retain)


def topics_until(client, last):
    topics = []
    while last not in topics:
        topics.append(client.message(finish=True).topic)
    return topics


def check_exchange(hub, edge, prefix, is_marked=True):
    """A publish arrives once on each side. A bridge that is not marked as one gets its own messages back."""
    up, down, ready, *fences = (f"{prefix}/{name}" for name in ("up", "down", "ready", "1", "2", "3"))
    with watcher(hub, f"{prefix}/#") as at_hub, watcher(edge, f"{prefix}/#") as at_edge:
        send(hub, ready, retain=True)
        seen = {at_hub: collections.Counter(), at_edge: collections.Counter(topics_until(at_edge, ready))}
        # Each message crosses the bridge behind any echo of those before it.
        for topic, source, target in zip([up, down, *fences], [edge, hub] * 3, [at_hub, at_edge] * 3):
            send(source, topic, retain=topic == down)
            seen[target].update(topics_until(target, topic))
        assert (seen[at_hub][up], seen[at_hub][down]) == (1, 1)
        assert (seen[at_edge][up], seen[at_edge][down]) == (1 if is_marked else 2, 1)
    if is_marked:
        with watcher(edge, down) as late:
            assert late.message().retain


def check_bridge(hub, folder, command, version, option):
    with watcher(hub, "$SYS/broker/connection/#") as state, \
            edge_of(hub, folder, command, version, option) as (edge, process):
        check_exchange(hub, edge, "site", is_marked=version == "mqttv50" or option != "try_private false")
        if option == "notifications false":
            state.silence()
            return
        assert state.message(finish=True)[:2] == (STATE, b"1")
        process.kill()
        assert state.message(finish=True)[:2] == (STATE, b"0")
    with watcher(hub, STATE) as late:
        message = late.message()
        assert (message.payload, message.retain) == (b"0", True)


def nginx(folder, http_port, websocket_port=None):
    """nginx with the configuration of the TLS guide. RabbitMQ has a second port for WebSocket."""
    guide = re.search(r"```nginx\n(.*?)```", (install.ROOT / "docs/guides/tls.md").read_text(), re.S)[1]
    site = guide.replace("listen 8080", f"listen {HOST}:@PORT@").replace(":15672;", f":{http_port};")
    if websocket_port:
        location = f"location /ws {{ proxy_pass http://{HOST}:{websocket_port}; }}"
        site = site.replace("location / {", location + " location / {")
    paths = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    command = [install.unpacked("nginx") / "usr/sbin/nginx", "-p", folder, "-e", "stderr"]
    return running(folder, command, f"daemon off; master_process off; pid pid; user {getpass.getuser()}; events {{}}\n"
                                    f"http {{ access_log off; {paths}\n{site}}}\n")


def log_in(client, *credentials):
    """The return code of CONNACK over that WebSocket."""
    head = rawmqtt.text("MQTT") + bytes([4, 0xC2 if credentials else 2, 0, 0])
    client.sock.sendall(frame(2, rawmqtt.packet(0x10, head + b"".join(map(rawmqtt.text, ("page", *credentials))))))
    return receive(client, 4)[3]


def receive(client, count):
    received = b""
    while len(received) < count:
        received += client.read()[1]
    return received


def check_proxy(proxy, direct_api):
    """API requests and WebSocket connections take turns, so that upgrades use nginx's pooled connections."""
    direct_api.put("users/app", {"password": "example", "tags": "administrator"})
    direct_api.put("permissions/%2F/app", {"configure": ".*", "write": ".*", "read": ".*"})
    api = management.Api(*proxy, "app", "example")
    for number in range(4):
        assert api.get("vhosts/%2F")["name"] == "/"
        client, topic = Socket(proxy, path="/ws"), rawmqtt.text(f"page/{number}")
        with client.sock:
            assert (client.status, log_in(client, "app", "example")) == (101, 0)
            client.sock.sendall(frame(2, rawmqtt.packet(0x82, b"\0\1" + topic + b"\0")))
            assert receive(client, 5) == b"\x90\x03\0\1\0"
            publish = rawmqtt.packet(0x30, topic + b"hello")
            client.sock.sendall(frame(2, publish))
            assert receive(client, len(publish)) == publish
