"""`rabbitmq-plugins` and a reload turn the listeners and logins of a running server on and off."""

import base64
import hmac
import json
import socket

import pytest

from support.neighbours import HOST
from support.real_mosquitto import reserved_ports
from support.shell import Shell


@pytest.fixture
def port():
    with reserved_ports(1) as [reserved]:
        yield reserved


@pytest.fixture
def sh(tmp_path, port):
    shell = Shell(tmp_path)
    shell.env |= {"MENZIL_AMQP": "off"}
    (tmp_path / "enabled_plugins").write_text("[].")
    (tmp_path / "rabbitmq.conf").write_text(f"stomp.listeners.tcp.1 = {HOST}:{port}\n")
    with shell.server("rabbitmq-server", "Server startup complete"):
        yield shell


def connect(port):
    client = socket.create_connection((HOST, port), timeout=60)
    client.sendall(b"CONNECT\naccept-version:1.2\nhost:/\nlogin:guest\npasscode:guest\n\n\0")
    assert client.recv(4096).startswith(b"CONNECTED")
    return client


def encoded(raw):
    return base64.urlsafe_b64encode(raw).rstrip(b"=")


def assert_closed(port):
    with pytest.raises(ConnectionRefusedError):
        connect(port)


def test_a_listener_follows_its_plugin(sh, port):
    for _ in range(2):
        assert_closed(port)
        assert sh.run("rabbitmq-plugins enable rabbitmq_stomp").stderr == ""
        assert str(port) in sh("rabbitmq-diagnostics listeners")
        with connect(port) as client:
            assert sh.run("rabbitmq-plugins disable rabbitmq_stomp").stderr == ""
            assert b"the listener was turned off" in client.makefile("rb").read()
        assert str(port) not in sh("rabbitmq-diagnostics listeners")


def test_a_plugin_is_disabled_with_those_that_need_it(sh, port):
    sh("rabbitmq-plugins enable --offline rabbitmq_web_stomp")
    assert "rabbitmq_web_stomp" in sh("rabbitmq-plugins disable rabbitmq_stomp")
    assert_closed(port)


def test_offline_leaves_the_server_unchanged(sh, port):
    assert "restart" in sh.run("rabbitmq-plugins enable --offline rabbitmq_stomp").stderr
    assert_closed(port)
    sh("rabbitmqctl reload")
    connect(port).close()


def test_a_listener_waits_for_the_other_settings_that_need_a_restart(sh, port):
    with open(sh.folder / "rabbitmq.conf", "a") as file:
        file.write("stomp.proxy_protocol = true\n")
    assert "restart" in sh.run("rabbitmq-plugins enable rabbitmq_stomp").stderr
    assert_closed(port)


def test_a_port_that_is_in_use_fails_the_command(sh):
    with socket.create_server((HOST, 0)) as other:
        taken = other.getsockname()[1]
        (sh.folder / "rabbitmq.conf").write_text(f"stomp.listeners.tcp.1 = {HOST}:{taken}\n")
        assert f"cannot listen on {HOST}:{taken}" in sh("rabbitmq-plugins enable rabbitmq_stomp", 70)
    sh("rabbitmqctl reload")
    connect(taken).close()


def test_disabling_a_plugin_disables_those_that_need_it(tmp_path):
    sh = Shell(tmp_path)
    (tmp_path / "enabled_plugins").write_text("[rabbitmq_management,rabbitmq_mqtt,rabbitmq_prometheus].")
    sh("rabbitmq-plugins disable --offline rabbitmq_management_agent")
    assert (tmp_path / "enabled_plugins").read_text() == "[rabbitmq_mqtt].\n"


def test_a_disabled_authentication_plugin_refuses_its_logins(tmp_path, port):
    plugin, secret = "rabbitmq_auth_backend_oauth2", b"s" * 64
    parts = {"alg": "HS256", "kid": "k"}, {"sub": "a", "aud": "mq", "exp": 1 << 32, "scope": "mq.read:*/*"}
    signed = b".".join(encoded(json.dumps(part).encode()) for part in parts)
    token = signed + b"." + encoded(hmac.digest(secret, signed, "sha256"))
    (tmp_path / "key").write_text(json.dumps({"kty": "oct", "k": encoded(secret).decode()}))
    (tmp_path / "enabled_plugins").write_text("[rabbitmq_stomp].")
    (tmp_path / "rabbitmq.conf").write_text(
        f"stomp.listeners.tcp.1 = {HOST}:{port}\nauth_backends.1 = oauth2\nauth_backends.2 = internal\n"
        f"auth_oauth2.resource_server_id = mq\nauth_oauth2.signing_keys.k = {tmp_path / 'key'}\n")
    sh = Shell(tmp_path)
    sh.env |= {"MENZIL_AMQP": "off"}

    def accepts_token():
        with socket.create_connection((HOST, port), timeout=60) as client:
            client.sendall(b"CONNECT\naccept-version:1.2\nhost:/\nlogin:a\npasscode:" + token + b"\n\n\0")
            return client.recv(4096).startswith(b"CONNECTED")

    with sh.server("rabbitmq-server", "Server startup complete"):
        assert accepts_token(), "0.3.0 used a plugin that was not listed"
        assert plugin in sh(f"rabbitmq-plugins disable {plugin}")
        assert not accepts_token()
        connect(port).close()
        sh("rabbitmq-plugins enable rabbitmq_shovel")
    with sh.server("rabbitmq-server", "Server startup complete"):
        assert not accepts_token()
        sh(f"rabbitmq-plugins is_enabled {plugin}", 69)
        sh(f"rabbitmq-plugins enable {plugin}")
        assert accepts_token()
        sh("rabbitmq-plugins set rabbitmq_stomp")
        assert not accepts_token()
