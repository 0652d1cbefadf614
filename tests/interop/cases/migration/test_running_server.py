"""Signals, reloads and certificate chains under a `mosquitto.conf` or `rabbitmq.conf`."""

import signal
import socket
import ssl
import subprocess

import pytest

from mqtt_node import node  # noqa: F401
from support.neighbours import HOST
from support.real_mosquitto import connect, is_admitted, password_file, reserved_ports, resume

NOT_AUTHORIZED = 0x87


@pytest.fixture
def ports():
    with reserved_ports(2) as reserved:
        yield reserved


def listener(port, allows_anonymous):
    return f"listener {port} {HOST}\nmax_connections 100\nallow_anonymous {str(allows_anonymous).lower()}\n"


def settings(*listeners):
    """The fixture replaces the address of the first listener."""
    return f"per_listener_settings true\nlistener 1883 {HOST}\nallow_anonymous false\n" + "".join(listeners)


def test_the_user_signals_do_not_end_the_server(node, ports):
    server = node(listener(ports[0], True))
    for number in signal.SIGUSR1, signal.SIGUSR2:
        server.process.send_signal(number)
        server.reload()
        assert is_admitted(server.mqtt_port)


@pytest.mark.parametrize("allows_anonymous", [False, True])
def test_a_reload_ends_access_without_a_password(node, ports, tmp_path, allows_anonymous):
    server = node(listener(ports[0], True))
    port = server.mqtt_port
    anonymous, unverified = connect(port), connect(port, user="eve")
    users = password_file(tmp_path / "users", ada="pw")
    assert "needs a restart" not in server.reload(f"{listener(ports[0], allows_anonymous)}password_file {users}")
    assert [is_admitted(port, user) for user in (None, "eve", "ada")] == [allows_anonymous, False, True]
    assert unverified.closed() == NOT_AUTHORIZED
    if allows_anonymous:
        anonymous.ping()
    else:
        assert anonymous.closed() == NOT_AUTHORIZED


def test_a_reload_applies_to_each_listener_by_its_address(node, ports):
    first, second = ports
    server = node(settings(listener(first, True), listener(second, True)))
    server.reload(settings(listener(second, True), listener(first, False)))
    assert [is_admitted(port) for port in ports] == [False, True]


def test_a_removed_listener_does_not_get_the_access_of_its_replacement(node, ports):
    server = node(settings(listener(ports[0], False)))
    server.reload(listener(ports[1], True))
    assert not is_admitted(ports[0])


def test_a_closed_listener_stays_closed_when_it_is_removed(node, ports):
    server = node(settings(listener(ports[0], True)))
    server.reload(settings(listener(ports[0], False)))
    server.reload(listener(ports[1], True))
    assert not is_admitted(ports[0])


def test_a_reload_does_not_admit_anonymous_clients_without_their_new_user(node):
    server = node('mqtt_anonymous = "never"')
    assert "needs a restart" in server.reload('mqtt_anonymous = "always"\nmqtt_anonymous_user = "limited"')
    assert not is_admitted(server.mqtt_port)


def test_a_session_continues_when_its_name_gets_a_password(node, ports, tmp_path):
    server = node(listener(ports[0], True))
    port = server.mqtt_port
    for client_id in "own", "other":
        device = resume(port, client_id, "ada")
        device.subscribe(("t", 1))
        device.disconnect()
    connect(port).publish("t", b"kept", 1)
    users = password_file(tmp_path / "users", ada="pw", eve="pw")
    server.reload(f"{listener(ports[0], False)}password_file {users}")
    assert resume(port, "own", "ada", present=True).payloads(1) == [b"kept"]
    resume(port, "other", "eve", present=False)
    server.reload(listener(ports[0], True))
    resume(port, "own", "ada", present=False)


def issue(folder, name, issuer=None, *extensions):
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
               "-subj", f"/CN={name}", "-keyout", f"{name}.key", "-out", f"{name}.pem"]
    if issuer:
        command += ["-CA", f"{issuer}.pem", "-CAkey", f"{issuer}.key"]
    for extension in extensions:
        command += ["-addext", extension]
    subprocess.run(command, cwd=folder, check=True, capture_output=True)
    return (folder / f"{name}.pem").read_text()


@pytest.mark.parametrize("template", [
    "listener {port} {host}\ncafile {at}/ca.pem\ncertfile {at}/cert.pem\nkeyfile {at}/cert.key\n",
    "listeners.ssl.default = {host}:{port}\nssl_options.cacertfile = {at}/ca.pem\n"
    "ssl_options.certfile = {at}/cert.pem\nssl_options.keyfile = {at}/cert.key\n",
], ids=["mosquitto", "rabbitmq"])
def test_the_chain_is_completed_from_the_ca_file(node, ports, tmp_path, template):
    authorities = issue(tmp_path, "root") + issue(tmp_path, "upper", "root") + issue(tmp_path, "lower", "upper")
    issue(tmp_path, "cert", "lower", "basicConstraints=CA:FALSE", "subjectAltName=DNS:localhost")

    def handshake():
        context = ssl.create_default_context(cafile=tmp_path / "root.pem")
        with context.wrap_socket(socket.create_connection((HOST, ports[0])), server_hostname="localhost") as secured:
            return secured.version()

    server = node(template.format(port=ports[0], host=HOST, at=tmp_path))
    assert "served without further issuers" in server.logged()
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake()
    (tmp_path / "ca.pem").write_text(authorities)
    server.reload()
    assert handshake() == "TLSv1.3"
