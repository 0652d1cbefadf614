"""`rabbitmq-plugins` and a reload turn the listeners of a running server on and off."""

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
