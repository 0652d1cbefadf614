"""The keys of mosquitto.conf for client identifiers, interfaces, origins, the log and the PID file."""

import base64
import hashlib
import http.client
import os
import re
import signal
import socket
import subprocess
import tempfile
from pathlib import Path

import pytest
import rawmqtt
from support.polling import until
from test_foreign_config import here  # noqa: F401

ANONYMOUS = "allow_anonymous true\nlistener 0 127.0.0.1\n"


def connect(port, client_id, **login):
    """Returns whether a session was present, and the return code."""
    client = rawmqtt.Client("127.0.0.1", port)
    client.send_connect(client_id, **login)
    return tuple(client.connack()[:2])


def hashed(password):
    salt = b"twelve bytes"
    parts = salt, hashlib.sha512(password + salt).digest()
    return "$6$" + "$".join(base64.b64encode(part).decode() for part in parts)


def test_only_identifiers_with_the_prefix_are_admitted(here):
    here.write("mosquitto.conf", "clientid_prefixes t-\nauto_id_prefix t-\n" + ANONYMOUS)
    with here.server("--config", "mosquitto.conf") as ports:
        assert [connect(ports["mqtt"], name)[1] for name in ("t-1", "", "x-t-1")] == [0, 0, 5]


def test_the_user_name_replaces_the_identifier(here):
    here.write("mosquitto.conf", ANONYMOUS + "use_username_as_clientid true\n")
    with here.server("--config", "mosquitto.conf") as ports:
        port = ports["mqtt"]
        assert connect(port, "a")[1] == 5
        logins = ("a", "ada"), ("b", "ada"), ("a", "bob")
        assert [connect(port, name, user=user, clean=False) for name, user in logins] == [(0, 0), (1, 0), (0, 0)]


def test_the_prefix_applies_to_the_identifier_that_the_user_name_replaces(here):
    here.write("mosquitto.conf", "clientid_prefixes t-\n" + ANONYMOUS + "use_username_as_clientid true\n")
    with here.server("--config", "mosquitto.conf") as ports:
        assert [connect(ports["mqtt"], name, user=user)[1] for name, user in (("t-1", "a"), ("1", "t-a"))] == [0, 5]


@pytest.mark.parametrize(("main", "included", "code"), [
    ("listener 0 127.0.0.1\n{include}", "allow_anonymous true", 5),
    ("{include}allow_anonymous true", "listener 0 127.0.0.1", 5),
    ("listener 0 127.0.0.1\n{include}allow_anonymous true", "listener 0 127.0.0.2", 0)])
def test_allow_anonymous_applies_to_no_listener_of_another_file(here, main, included, code):
    (here.path / "conf.d").mkdir()
    here.write("conf.d/a.conf", included)
    here.write("mosquitto.conf", "per_listener_settings true\n" + main.format(include="include_dir conf.d\n"))
    with here.server("--config", "mosquitto.conf") as ports:
        assert connect(ports["mqtt"], "a")[1] == code


def test_the_last_password_of_a_user_applies(here):
    here.write("mosquitto.conf", "listener 0 127.0.0.1\npassword_file passwords\n")
    here.write("passwords", "".join(f"ada:{hashed(password)}\n" for password in (b"old", b"new")))
    with here.server("--config", "mosquitto.conf") as ports:
        codes = [connect(ports["mqtt"], "a", user="ada", password=password)[1] for password in ("old", "new")]
    assert codes[0] != 0 and codes[1] == 0
    assert "has an earlier line too" in here.log()


def test_a_device_keeps_its_session_when_passwords_are_introduced(here):
    here.write("mosquitto.conf", ANONYMOUS)
    with here.server("--config", "mosquitto.conf") as ports:
        assert connect(ports["mqtt"], "a", clean=False) == (False, 0)
    here.write("mosquitto.conf", "listener 0 127.0.0.1\npassword_file passwords\n")
    here.write("passwords", "".join(f"{user}:{hashed(b'pw')}\n" for user in ("ada", "bob")))
    with here.server("--config", "mosquitto.conf") as ports:
        resumed = [connect(ports["mqtt"], "a", clean=False, user=user, password="pw") for user in ("ada", "ada", "bob")]
    assert resumed == [(True, 0), (True, 0), (False, 0)]


def test_a_listener_binds_an_interface_and_the_log_goes_to_a_file(here):
    listener = "listener 0 0.0.0.0\nbind_interface lo\n"
    here.write("mosquitto.conf", "allow_anonymous true\nlog_dest file broker.log\n" + listener)
    assert 'mqtt = "127.0.0.1:0"' in here.run("--config", "mosquitto.conf", "--print-config").stdout
    with here.server("--config", "mosquitto.conf") as ports:
        assert connect(ports["mqtt"], "a")[1] == 0
    assert (here.path / "broker.log").read_text()
    here.write("mosquitto.conf", "listener 0\nbind_interface missing0\n")
    assert "bind_interface" in here.run("--config", "mosquitto.conf").stderr


def test_the_log_goes_to_topics_and_the_pid_to_a_file(here):
    here.write("mosquitto.conf", "log_dest topic\npid_file run/broker.pid\n" + ANONYMOUS)
    with here.server("--config", "mosquitto.conf") as ports:
        pid_file = here.path / "run" / "broker.pid"
        watcher = rawmqtt.Client.connect("127.0.0.1", ports["mqtt"], "watcher")
        watcher.subscribe(("$SYS/broker/log/N", 0))
        rawmqtt.Client.connect("127.0.0.1", ports["mqtt"], "newcomer").disconnect()
        while b"newcomer" not in watcher.payloads(1)[0]:
            pass
        os.kill(int(pid_file.read_text()), signal.SIGTERM)
        until(lambda: not pid_file.exists())


def test_the_log_goes_to_the_local_syslog(here):
    here.write("mosquitto.conf", "log_dest syslog\nlog_facility 5\n" + ANONYMOUS)
    printed = here.run("--config", "mosquitto.conf", "--print-config").stdout
    assert all(item in printed for item in ("path=/dev/log", "identity=mosquitto", "facility=local5"))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as daemon:
        daemon.bind(str(here.path / "syslog"))
        daemon.settimeout(60)
        with here.server("--config", "mosquitto.conf", "--set", "log_syslog=path=syslog,facility=local5"):
            assert re.match(rb"<17[24]>\w{3} [ \d]\d [\d:]{8} menzil\[\d+\]: ", daemon.recv(9000))


@pytest.mark.parametrize(("earlier", "name"), [("", "mqtt-ws"), ("listener 0 127.0.0.1\n", "mqtt.port_0")])
def test_each_websocket_origin_is_admitted(here, earlier, name):
    origins = "websockets_origin https://a.example\nwebsockets_origin https://b.example\n"
    here.write("mosquitto.conf", earlier + ANONYMOUS + "protocol websockets\n" + origins)

    def status(port, origin):
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
        connection.request("GET", "/mqtt", headers={
            "Connection": "Upgrade", "Upgrade": "websocket", "Origin": origin, "Sec-WebSocket-Version": "13",
            "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==", "Sec-WebSocket-Protocol": "mqtt"})
        return connection.getresponse().status

    with here.server("--config", "mosquitto.conf") as ports:
        assert [status(ports[name], f"https://{host}.example") for host in "abc"] == [101, 101, 403]


def connect_to_path(path, client_id):
    sock = socket.socket(socket.AF_UNIX)
    sock.settimeout(30)
    sock.connect(str(path))
    return rawmqtt.Client.connect(None, None, client_id, sock=sock)


def test_a_unix_socket_has_its_own_access_and_replaces_only_an_abandoned_socket(here):
    with tempfile.TemporaryDirectory() as folder:
        path, other = Path(folder, "mqtt.sock"), Path(folder, "other")
        with socket.socket(socket.AF_UNIX) as abandoned:
            abandoned.bind(str(path))
        other.write_text("kept")
        local = f"listener 0 {path}\nallow_anonymous true\nlistener 0 {other}\n"
        here.write("mosquitto.conf", f"per_listener_settings true\n{local}listener 0 127.0.0.1\n")
        with here.server("--config", "mosquitto.conf", MENZIL_DATA_DIR=folder + "/data") as ports:
            assert connect(ports["mqtt"], "remote")[1] == 5
            assert path.stat().st_mode & 0o777 == 0o770
            doctor = [here.command()["args"][0], "doctor", "--data-dir", folder + "/data"]
            assert "without 1 Unix socket" in subprocess.run(doctor, capture_output=True, text=True).stdout
            subscriber, publisher = connect_to_path(path, "a"), connect_to_path(path, "b")
            subscriber.subscribe(("t", 1))
            publisher.publish("t", bytes(1 << 20), 1)
            assert len(subscriber.message().payload) == 1 << 20
        assert other.read_text() == "kept"
