"""Signals, reloads and certificate chains under a `mosquitto.conf` or `rabbitmq.conf`."""

import signal
import socket
import ssl
import subprocess

import pytest

from mqtt_node import node, user_entry  # noqa: F401
from support.neighbours import HOST
from support.polling import until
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
    for number in signal.SIGUSR1, signal.SIGUSR2, signal.SIGRTMIN:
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


@pytest.mark.parametrize("rest", ["", "persistence false"])
def test_a_file_without_listeners_does_not_open_a_protected_one(node, ports, tmp_path, rest):
    users = password_file(tmp_path / "users", ada="pw")
    server = node(f"listener {ports[0]} {HOST}\npassword_file {users}")
    server.reload(rest)
    assert not is_admitted(server.mqtt_port) and not is_admitted(server.mqtt_port, "ada", "wrong")


def test_a_reload_gives_one_listener_its_own_files_and_takes_them_away(node, ports, tmp_path):
    first, second = ports
    opened = settings(listener(first, True), listener(second, True))
    server = node(opened)
    anonymous, other = connect(first), connect(second)
    users = password_file(tmp_path / "users", ada="pw")
    (tmp_path / "acl").write_text("user ada\ntopic read public\n")
    files = f"password_file {users}\nacl_file {tmp_path}/acl\n"
    assert "restart" not in server.reload(settings(listener(first, False) + files, listener(second, True)))
    assert anonymous.closed() == NOT_AUTHORIZED
    assert [is_admitted(first), is_admitted(first, "ada"), is_admitted(second)] == [False, True, True]
    ada = connect(first, "ada", "ada")
    assert ada.subscribe(("public", 1), ("secret", 1)) == [1, NOT_AUTHORIZED]
    other.publish("public", b"news", 1)
    assert ada.payloads(1) == [b"news"]
    server.reload(opened)
    assert is_admitted(first)


def test_a_session_keeps_its_messages_and_its_rules_when_the_listeners_get_different_files(node, ports, tmp_path):
    first, second = ports
    users = password_file(tmp_path / "users", ada="pw", eve="pw")
    (tmp_path / "narrow").write_text("user ada\ntopic read t/public\n")
    (tmp_path / "wide").write_text("user eve\ntopic write #\n")

    def conf(acl):
        def section(port, name):
            return f"{listener(port, False)}password_file {users}\nacl_file {tmp_path / name}\n"
        sections = section(1883, "narrow"), section(first, "narrow"), section(second, acl)
        return "per_listener_settings true\n" + "".join(sections)

    server = node(conf("narrow"))
    offline, online = resume(first, "offline", "ada"), resume(first, "online", "ada")
    for device in offline, online:
        device.subscribe(("t/#", 1))
    offline.disconnect()
    server.reload(conf("wide"))
    online.closed()
    writer = connect(second, "eve", "eve")
    for topic in "t/secret", "t/public":
        writer.publish(topic, topic.encode(), 1)
    for client_id in "offline", "online":
        assert resume(first, client_id, "ada", present=True).payloads(1) == [b"t/public"]


@pytest.mark.parametrize("line", ["acl_file {at}/acl", "clientid_prefixes own-"])
def test_a_listener_that_waits_for_its_new_address_keeps_its_rules(node, ports, tmp_path, line):
    (tmp_path / "acl").write_text("topic read public\n")
    start = f"allow_anonymous true\nlistener 1883 {HOST}\n"
    server = node(f"{line.format(at=tmp_path)}\n{start}listener {ports[0]} {HOST}\n")
    assert "would lose its users or rules" in server.reload(f"{start}listener {ports[1]} {HOST}\n")
    is_restricted = connect(ports[0], "own-1").subscribe(("secret", 0)) == [NOT_AUTHORIZED]
    assert is_restricted or not is_admitted(ports[0])


def test_new_connections_get_the_reloaded_limits(node, ports):
    server = node(listener(ports[0], True))
    assert "restart" not in server.reload(listener(ports[0], True) + "allow_zero_length_clientid false\n")
    assert [is_admitted(server.mqtt_port, client_id=name) for name in ("", "named")] == [False, True]


def test_a_reload_changes_the_longest_expiry_of_sessions(node, ports):
    def granted(client_id):
        resume(server.mqtt_port, client_id).disconnect()
        return server.api().get(f"mqtt/sessions/%2F/{client_id}")["expiry_seconds"]

    server = node(listener(ports[0], True) + "persistent_client_expiration 1h\n", guest="true")
    assert granted("early") == 3600
    assert "restart" not in server.reload(listener(ports[0], True) + "persistent_client_expiration 2d\n")
    assert [granted("early"), granted("late")] == [2 * 86_400] * 2


def test_a_reload_changes_the_level_and_the_file_of_the_log(node, ports, tmp_path):
    def conf(file, more="", allows_anonymous=True):
        return f"{listener(ports[0], allows_anonymous)}log_dest file {tmp_path / file}\n{more}"

    def level():
        return server.api().get("nodes")[0]["log_level"]

    server = node(conf("first"), guest="true")
    assert "restart" not in server.reload(conf("second", "log_type debug\n"))
    until(lambda: "reloaded" in (tmp_path / "second").read_text(), "the line in the new file")
    assert "reloaded" not in (tmp_path / "first").read_text()
    assert (level(), server.api().get("log")["file"]) == ("debug", str(tmp_path / "second"))

    server.api().put("log-level", {"level": "info"})
    assert "cannot write log_file" in server.reload(conf("first/below", "log_type debug\n", allows_anonymous=False))
    assert level() == "info" and not is_admitted(server.mqtt_port)


def test_max_queued_bytes_counts_payloads_and_admits_the_message_that_exceeds_it(node, ports):
    server = node(f"{listener(ports[0], True)}max_queued_bytes 100\n", guest="true")
    # Only the most recent offline sessions stay resident.
    for number in range(600):
        session = resume(server.mqtt_port, f"s{number}")
        session.subscribe(("#", 1))
        session.disconnect()
    payloads = [bytes(33)] * 3 + [bytes(50_000), b"dropped"]
    connect(server.mqtt_port).publish_all([("t" * 5000, payload) for payload in payloads])
    assert [server.api().get(f"mqtt/sessions/%2F/s{number}")["queued"] for number in (0, 599)] == [4, 4]
    assert resume(server.mqtt_port, "s0", present=True).payloads(4) == payloads[:4]


def test_existing_sessions_get_the_reloaded_limits(node, ports):
    def conf(limit, more=""):
        return f"{listener(ports[0], True)}max_queued_messages {limit}\n{more}"

    def queued():
        return [server.api().get(f"mqtt/sessions/%2F/s{number}")["queued"] for number in (0, 599)]

    server = node(conf(2, "sys_interval 0\n"), guest="true")
    port = server.mqtt_port
    # Only the most recent offline sessions stay resident.
    for number in range(600):
        session = resume(port, f"s{number}")
        session.subscribe(("t", 1))
        session.disconnect()
    publisher, watcher = connect(port), connect(port)
    watcher.subscribe(("$SYS/broker/version", 0))
    publisher.publish_all([("t", b"")] * 3)
    assert queued() == [2, 2]

    assert "restart" not in server.reload(conf(5, "queue_qos0_messages true\n"))
    assert watcher.message().topic == "$SYS/broker/version"
    publisher.publish("t", b"", 0)
    publisher.publish("t", b"", 1)
    assert queued() == [4, 4]
    server.reload(conf(1))
    publisher.publish("t", b"", 1)
    assert queued() == [4, 4]


def test_guest_stays_local_while_a_listener_waits_for_its_new_address(node, ports):
    def is_admitted_from_afar():
        return server.knock(sock=from_afar((HOST, ports[0])), user="guest", password="guest").reason == 0

    def conf(port, users):
        return (f'loopback_users = {users}\nproxy_listeners = ["mqtt_listeners.edge"]\nproxy_trusted = ["{HOST}"]\n'
                f'[mqtt_listeners.edge]\naddress = "{HOST}:{port}"')

    server = node(conf(ports[0], ["guest"]))
    assert "needs a restart" in server.reload(conf(ports[1], []))
    assert not is_admitted_from_afar()
    server.reload(conf(ports[0], []))
    assert is_admitted_from_afar()


def test_a_session_continues_when_its_name_gets_or_loses_a_password(node, ports, tmp_path):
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
    resume(port, "own", "ada", present=True)
    resume(port, "other", "ada", present=False)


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


def tls_listener(port, folder, lines):
    return f"listener {port} {HOST}\ncertfile {folder}/cert.pem\nkeyfile {folder}/cert.key\n{lines}\n"


def secured(port, folder, client=None):
    context = ssl.create_default_context(cafile=folder / "root.pem")
    if client:
        context.load_cert_chain(folder / f"{client}.pem", folder / f"{client}.key")
    return context.wrap_socket(socket.create_connection((HOST, port)), server_hostname="localhost")


@pytest.mark.parametrize("lines", ["cafile {at}/root.pem\ncapath {at}/issuers", "cafile {at}/trusted.pem"])
def test_the_issuer_may_be_in_the_ca_directory_or_in_the_trusted_form(node, ports, tmp_path, lines):
    issue(tmp_path, "root")
    (tmp_path / "issuers").mkdir()
    (tmp_path / "issuers" / "lower.pem").write_text(issue(tmp_path, "lower", "root"))
    subprocess.run(["openssl", "x509", "-in", "lower.pem", "-addtrust", "serverAuth", "-out", "trusted.pem"],
                   cwd=tmp_path, check=True)
    issue(tmp_path, "cert", "lower", "basicConstraints=CA:FALSE", "subjectAltName=DNS:localhost")
    node(tls_listener(ports[0], tmp_path, lines.format(at=tmp_path)))
    with secured(ports[0], tmp_path) as sock:
        assert sock.version() == "TLSv1.3"


@pytest.fixture
def certificates(tmp_path):
    issue(tmp_path, "root")
    for name in "cert", "fridge":
        issue(tmp_path, name, "root", "basicConstraints=CA:FALSE", "subjectAltName=DNS:localhost")
    return f"cafile {tmp_path}/root.pem\nrequire_certificate true\n"


def test_a_listener_that_waits_for_its_new_address_still_requires_certificates(node, ports, tmp_path, certificates):
    server = node("allow_anonymous true\n" + tls_listener(ports[0], tmp_path, certificates))
    server.reload("allow_anonymous true\n" + tls_listener(ports[1], tmp_path, ""))
    assert server.knock(sock=secured(ports[0], tmp_path, "fridge")).reason == 0
    with pytest.raises(ssl.SSLError, match="CERTIFICATE_REQUIRED"), secured(ports[0], tmp_path) as sock:
        sock.recv(1)


def test_a_listener_stays_open_when_its_options_begin_to_differ(node, ports, tmp_path, certificates):
    server = node(settings(tls_listener(ports[0], tmp_path, certificates + "allow_anonymous false")))
    assert "restart" not in server.reload(settings(tls_listener(ports[0], tmp_path, "allow_anonymous true")))
    assert server.knock(sock=secured(ports[0], tmp_path)).reason == 0


def test_the_name_in_a_certificate_can_be_the_client_identifier(node, ports, tmp_path, certificates):
    lines = certificates + "use_identity_as_username true\nuse_username_as_clientid true"
    server = node(tls_listener(ports[0], tmp_path, lines))

    def is_present(client_id, user):
        sock = secured(ports[0], tmp_path, "fridge")
        return server.knock(client_id, level=4, sock=sock, clean=False, user=user)[0]

    assert [is_present("one", None), is_present("two", "other")] == [False, True]


def test_an_unusable_line_of_the_password_file_costs_only_its_user(node, ports, tmp_path):
    users = password_file(tmp_path / "users", ada="pw", eve="pw")
    server = node(f"{listener(ports[0], False)}password_file {users}")
    users.write_text(password_file(users, ada="pw").read_text() + "bob:hunter2\nguest:\n")
    assert "hunter2" not in server.reload() and "mosquitto_passwd -U" in server.logged()
    for _ in range(2):
        logins = [("ada", "pw"), ("eve", "pw"), ("bob", "hunter2"), ("guest", "guest")]
        assert [is_admitted(server.mqtt_port, *login) for login in logins] == [True, False, False, False]
        server.crash()


def test_a_certificate_login_keeps_its_tls_options_until_the_restart(node, ports, tmp_path):
    issue(tmp_path, "root")
    for name in "cert", "bob":
        issue(tmp_path, name, "root", "basicConstraints=CA:FALSE", "subjectAltName=DNS:localhost")
    (tmp_path / "acl").write_text("pattern #\nuser bob\ntopic deny secret\n")
    start = (f"allow_anonymous true\nacl_file {tmp_path}/acl\nlistener 1883 {HOST}\nlistener {ports[0]} {HOST}\n"
             f"cafile {tmp_path}/root.pem\ncertfile {tmp_path}/cert.pem\nkeyfile {tmp_path}/cert.key\n")

    def subscribe(has_certificate):
        context = ssl.create_default_context(cafile=tmp_path / "root.pem")
        if has_certificate:
            context.load_cert_chain(tmp_path / "bob.pem", tmp_path / "bob.key")
        with context.wrap_socket(socket.create_connection((HOST, ports[0])), server_hostname="localhost") as sock:
            return connect(ports[0], sock=sock).subscribe(("secret", 0), ("open", 0))

    server = node(f"{start}require_certificate true\nuse_identity_as_username true\n")
    for rest in "require_certificate true\n", "":
        assert "needs a restart" in server.reload(start + rest)
        assert subscribe(has_certificate=True) == [NOT_AUTHORIZED, 0]
        with pytest.raises((ssl.SSLError, ConnectionError)):
            subscribe(has_certificate=False)


def test_a_listener_stays_open_until_its_replacement_opens(node, ports, tmp_path):
    def conf(port):
        return (f"listener 1883 {HOST}\nlistener {port} {HOST}\n"
                f"certfile {tmp_path}/cert.pem\nkeyfile {tmp_path}/cert.key\n")

    issue(tmp_path, "cert", None, "subjectAltName=DNS:localhost")
    server = node(conf(ports[0]))
    assert "needs a restart" in server.reload(conf(ports[1]) + "max_connections 500\n")
    context = ssl.create_default_context(cafile=tmp_path / "cert.pem")
    with context.wrap_socket(socket.create_connection((HOST, ports[0])), server_hostname="localhost") as secured:
        assert secured.version()


def from_afar(address):
    sock = socket.create_connection(address)
    sock.sendall(b"PROXY TCP4 192.0.2.1 192.0.2.2 1000 1883\r\n")
    return sock


def upgrade_to_mqtt(sock):
    """Returns the status of the response."""
    sock.sendall(b"GET /ws HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
                 b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
                 b"Sec-WebSocket-Protocol: mqtt\r\n\r\n")
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        byte = sock.recv(1)
        assert byte, head
        head += byte
    return head.split()[1]


@pytest.mark.parametrize("settings, status", [({}, b"404"), ({"http_mqtt_always": "true"}, b"101")])
def test_the_http_port_does_not_publish_an_mqtt_that_rabbitmq_conf_keeps_local(node, settings, status):
    file = "loopback_users = none\nmqtt.allow_anonymous = true\n"
    server = node(file, proxy_listeners="http", proxy_trusted=HOST, **settings)
    with from_afar(server.place("http")) as sock:
        assert upgrade_to_mqtt(sock) == status


def test_remote_mqtt_clients_of_the_http_port_are_closed_with_the_last_public_listener(node):
    def send(sock, packet):
        sock.sendall(bytes([0x82, 0x80 | len(packet), 0, 0, 0, 0]) + packet)

    def connect_through(sock, client_id):
        sock.settimeout(60)
        assert upgrade_to_mqtt(sock) == b"101"
        send(sock, b"\x10\x18\0\4MQTT\4\xc2\0\0\0\1" + client_id + b"\0\3ada\0\4pass")
        assert sock.recv(6, socket.MSG_WAITALL) == b"\x82\4\x20\2\0\0"

    users = user_entry("ada", password="pass")
    file = f'mqtt_ws = "0.0.0.0:0"\n{users}'
    server = node(file, http_mqtt_always="false", proxy_listeners="http", proxy_trusted=HOST)
    # Without its flag, the listener follows the file.
    del server.ports["mqtt-ws"]
    server.crash()
    with from_afar(server.place("http")) as remote, socket.create_connection(server.place("http")) as local:
        local.sendall(b"PROXY TCP4 127.0.0.1 127.0.0.1 1000 1883\r\n")
        connect_through(remote, b"r")
        connect_through(local, b"l")
        server.reload(f'mqtt_ws = "off"\n{users}')
        remote.makefile("rb").read()
        send(local, b"\xc0\0")
        assert local.recv(4, socket.MSG_WAITALL) == b"\x82\2\xd0\0"


def test_remote_anonymous_clients_are_refused_once_the_default_password_has_changed(node):
    server = node("loopback_users = none\nmqtt.allow_anonymous = true\nmqtt.proxy_protocol = true\n")
    assert server.knock(sock=from_afar(server.address())).reason == 0
    server.api().put("users/guest", {"password": "changed", "tags": "administrator"})
    assert server.knock(sock=from_afar(server.address())).reason == NOT_AUTHORIZED


def test_local_anonymous_clients_are_refused_once_the_default_password_has_changed(node):
    server = node("heartbeat = 30\nmqtt.exchange = amq.topic\n")
    assert server.knock().reason == 0
    server.api().put("users/guest", {"password": "changed", "tags": "administrator"})
    assert server.knock().reason == NOT_AUTHORIZED


def test_a_reload_admits_no_remote_anonymous_client_whose_password_it_cannot_check(node):
    file = "loopback_users = none\nmqtt.proxy_protocol = true\nmqtt.allow_anonymous = "
    server = node(f"{file}false\n")
    server.api().put("users/guest", {"password": "changed", "tags": "administrator"})
    assert "needs a restart" in server.reload(f"{file}true\n")
    assert server.knock(sock=from_afar(server.address())).reason == NOT_AUTHORIZED
