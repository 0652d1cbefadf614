"""Every kind of TLS peer is refused if its CA has expired, unless a setting admits that CA."""

import contextlib
import os
import socketserver
import ssl
import subprocess
import threading
import types

import pytest
from collection_fixtures import add_rule
from command_line import binary
from doctor_repairs import clears
from link_fixtures import Site, until
from mqtt_node import node  # noqa: F401
from test_auth_backends import needs, service_paths
from tls_fixtures import ANY_PORT, dial, logs_in, openssl
from web_service import web_service

REASON = "its CA has expired (CN=fleet"
CA, LEAF = "basicConstraints=critical,CA:TRUE", "subjectAltName=IP:127.0.0.1,DNS:localhost"


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """The CA `fleet` in three editions with one key, its certificates, and bundles."""
    folder = tmp_path_factory.mktemp("cas")

    def issue(name, subject, extensions, days=400, issuer=None, key=None):
        key = f"{key or name}.key"
        if not (folder / key).exists():
            openssl("genpkey", "-algorithm", "EC", "-pkeyopt", "group:P-256", "-out", key, cwd=folder)
        request = openssl("req", "-new", "-key", key, "-subj", f"/CN={subject}", cwd=folder)
        (folder / "extensions").write_text(extensions)
        signer = ["-CA", f"{issuer}.pem", "-CAkey", f"{issuer}.key"] if issuer else ["-key", key]
        openssl("x509", "-req", *signer, "-days", str(days), "-out", f"{name}.pem",
                *(["-extfile", "extensions"] if extensions else []), input=request, cwd=folder)

    issue("valid", "fleet", CA)
    issue("expired", "fleet", CA, -1, key="valid")
    issue("expiring", "fleet", CA, 20, key="valid")
    issue("unusable", "fleet", f"{CA}\nkeyUsage=digitalSignature", key="valid")
    issue("signing", "fleet", "keyUsage=digitalSignature", key="valid")
    issue("extended", "fleet", "extendedKeyUsage=clientAuth", key="valid")
    issue("leaf", "fleet", "basicConstraints=CA:FALSE", key="valid")
    issue("namesake", "fleet", CA)
    issue("stranger", "device", LEAF, issuer="namesake")
    issue("middle", "middle", CA, issuer="valid")
    issue("server", "server", LEAF, issuer="valid")
    issue("v1", "device", "", issuer="valid")
    issue("below", "device", LEAF, issuer="middle")
    issue("partner", "partner", CA)
    issue("expired_partner", "partner", CA, -1, key="partner")
    issue("mail_partner", "partner", f"{CA}\nextendedKeyUsage=emailProtection", key="partner")
    issue("fleet_by_partner", "fleet", CA, 500, issuer="partner", key="valid")
    issue("partner_by_fleet", "partner", CA, 500, issuer="valid", key="partner")
    for bundle in "expired-valid", "expired-namesake", "expired-middle", "expiring-namesake":
        (folder / f"{bundle}.pem").write_text("".join((folder / f"{one}.pem").read_text() for one in bundle.split("-")))
    return folder


def tls_node(node, files, text="", **settings):
    return node(text, amqp_tls=ANY_PORT, http_tls=ANY_PORT, mqtt_tls=ANY_PORT, tls_certificate=files / "server.pem",
                tls_key=files / "server.key", **settings)


def amqps(server, ca):
    return f"amqps://guest:guest@127.0.0.1:{server.place('amqp-tls')[1]}?cacertfile={ca}"


def is_admitted(server, files, client, listener="amqp-tls"):
    context = ssl.create_default_context(cafile=files / "valid.pem")
    context.load_cert_chain(files / f"{client}.pem", files / f"{client}.key")
    # In TLS 1.2 the client learns of a refusal during the handshake.
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with contextlib.suppress(ssl.SSLError, ConnectionError), dial(server, listener, context):
        return True
    return False


def warnings(server):
    return [one["text"] for one in server.api().get("doctor")["findings"] if one["kind"] == "certificate_expiry"]


def run(*words, **variables):
    return subprocess.run([binary(), *map(str, words)], input="x\n", capture_output=True, text=True, timeout=60,
                          env=os.environ | variables, check=False)


@pytest.mark.parametrize(("ca", "client"), [
    ("expired", "server"), ("expired", "v1"), ("expired-namesake", "server"), ("expired-middle", "below")])
def test_a_listener_refuses_the_clients_of_an_expired_ca(node, files, ca, client):
    server = tls_node(node, files, tls_client_ca=files / f"{ca}.pem")
    assert not is_admitted(server, files, client)
    until(lambda: REASON in server.logged())
    server.reload("[tls_listeners.mqtt_tls]\nallow_expired_ca = true")
    assert is_admitted(server, files, client, "mqtt-tls") and not is_admitted(server, files, client)
    server.reload("tls_allow_expired_ca = true")
    assert is_admitted(server, files, client)


def test_a_renewed_ca_may_stand_beside_the_expired_one(node, files):
    server = tls_node(node, files, tls_client_ca=files / "expired-valid.pem", tls_client_optional="http_tls")
    assert is_admitted(server, files, "server") and is_admitted(server, files, "v1")
    url = f"https://127.0.0.1:{server.place('http-tls')[1]}"
    assert run("ctl", "--url", url, "--ca-file", files / "expired-valid.pem", "list_queues").returncode == 0


@pytest.mark.parametrize(("others", "is_trusted"), [
    ("expired expired_partner partner_by_fleet", False),
    ("expired_partner partner_by_fleet", False),
    ("mail_partner partner_by_fleet", False),
    ("expired partner partner_by_fleet", True),
    ("valid expired_partner", True),
    ("partner_by_fleet", True)])
def test_cross_certificates_need_one_usable_root_if_any_is_listed(node, files, tmp_path, others, is_trusted):
    ca = tmp_path / "ca.pem"
    names = ["middle", "fleet_by_partner", *others.split()]
    ca.write_text("".join((files / f"{one}.pem").read_text() for one in names))
    server = tls_node(node, files, tls_client_ca=ca, tls_client_optional="http_tls")
    url = f"https://127.0.0.1:{server.place('http-tls')[1]}"
    assert [is_admitted(server, files, client) for client in ("server", "below")] == [is_trusted] * 2
    assert (run("ctl", "--url", url, "--ca-file", ca, "list_queues").returncode == 0) == is_trusted


def test_commands_refuse_a_server_of_an_expired_ca(node, files):
    server, ca = tls_node(node, files), files / "expired-namesake.pem"
    Site(server).declare("q")
    for words in (["publish", "--url", amqps(server, ca), "--queue", "q"],
                  ["ctl", "--url", f"https://127.0.0.1:{server.place('http-tls')[1]}", "--ca-file", ca, "list_queues"]):
        refused = run(*words)
        assert refused.returncode and REASON in refused.stderr and "MENZIL_TLS_ALLOW_EXPIRED_CA" in refused.stderr
        assert run(*words, MENZIL_TLS_ALLOW_EXPIRED_CA="true").returncode == 0


def test_a_shovel_refuses_an_expired_ca_until_the_setting_admits_it(node, files):
    there, here = tls_node(node, files), Site(node())
    here.shovel(src_queue="a", dest_queue="b", dest_uri=amqps(there, files / "expired.pem"), reconnect_delay=1)
    until(lambda: here.status().get("state") in ("running", "terminated"))
    assert here.status()["state"] != "running" and REASON in here.failure()
    here.server.reload("tls_allow_expired_ca = true")
    here.reaches(state="running")
    until(lambda: any("only because of tls_allow_expired_ca" in one for one in warnings(here.server)))


def test_the_doctor_warns_of_the_ca_that_a_link_uses_until_it_is_renewed(node, files, tmp_path):
    there, here, ca = tls_node(node, files), Site(node()), tmp_path / "ca.pem"
    ca.write_bytes((files / "expiring-namesake.pem").read_bytes())
    for name, file in ("renewed", ca), ("deleted", files / "expiring.pem"):
        here.shovel(name, src_queue="a", dest_queue="b", dest_uri=amqps(there, file))
    until(lambda: len(warnings(here.server)) == 2, 30)
    assert any("CN=fleet" in one and str(ca) in one and "expires in" in one for one in warnings(here.server))
    ca.write_bytes((files / "expired-valid.pem").read_bytes())
    here.api.delete("shovels/vhost/%2F/renewed/restart")
    here.api.delete("parameters/shovel/%2F/deleted")
    until(lambda: not warnings(here.server))


@pytest.mark.parametrize("backend", ["http", "ldap"])
def test_a_backend_of_an_expired_ca_is_reported_and_refused(node, files, tmp_path, backend):
    needs(backend, tmp_path)
    with web_service(types.SimpleNamespace(folder=files), lambda *_: "allow") as url:
        ldap = f'[ldap]\nservers = ["{url.replace("https", "ldaps")}"]\nuser_dn_pattern = "cn=${{username}}"'
        table = ldap if backend == "ldap" else service_paths(url)
        server = node(table, auth_backends=f"internal,{backend}", auth_ca=files / "expired.pem")
        assert "auth_ca" in until(lambda: warnings(server), 20)[0]
        assert not logs_in(server, 320, user="ada", password="pw")
        until(lambda: REASON in server.logged())


def test_an_object_store_of_an_expired_ca_is_refused(files, tmp_path):
    with web_service(types.SimpleNamespace(folder=files), lambda *_: (403, "")) as url:
        for ca, reason in ("expired", REASON), ("valid", "answered 403"):
            done = run("restore", "s3://bucket/menzil", "--data-dir", tmp_path / ca, AWS_ENDPOINT_URL=url,
                       AWS_ACCESS_KEY_ID="key", AWS_SECRET_ACCESS_KEY="secret", AWS_REGION="us-east-1",
                       AWS_CA_BUNDLE=str(files / f"{ca}.pem"), no_proxy="*")
            assert reason in done.stderr


def test_a_database_of_an_expired_ca_is_reported_and_refused(node, files):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files / "server.pem", files / "server.key")

    def answer_ssl_request(sock, *_):
        with contextlib.suppress(OSError):
            sock.recv(8)
            sock.sendall(b"S")
            context.wrap_socket(sock, server_side=True).close()

    with socketserver.TCPServer(("127.0.0.1", 0), answer_ssl_request) as database, contextlib.ExitStack() as stack:
        threading.Thread(target=database.serve_forever, args=[0.02], daemon=True).start()
        stack.callback(database.shutdown)
        url = f"postgresql://u@127.0.0.1:{database.server_address[1]}/d?sslmode=verify-full"
        server = node(ingest_url=f"{url}&sslrootcert={files}/expired.pem")
        add_rule(server.api(), "readings", "sensors/#")
        server.mqtt().publish("sensors/1", b"{}", 1)
        until(lambda: REASON in server.logged(), 20)
        assert "sslrootcert" in until(lambda: warnings(server))[0]


@clears("unusable_ca")
def test_a_ca_that_may_not_issue_is_reported_until_it_is_issued_again(node, files, tmp_path):
    listed = tmp_path / "ca.pem"
    listed.write_text((files / "unusable.pem").read_text())
    server = tls_node(node, files, tls_client_ca=listed)

    def is_reported():
        return any(one["kind"] == "unusable_ca" for one in server.api().get("doctor")["findings"])

    until(lambda: is_reported() and "a CA in tls_client_ca may not issue" in server.logged())
    assert not is_admitted(server, files, "server")
    until(lambda: "its issuer is listed, but may not issue" in server.logged())
    listed.write_text((files / "valid.pem").read_text())
    server.reload()
    until(lambda: is_admitted(server, files, "server") and not is_reported(), 60)


@pytest.mark.parametrize(("ca", "client"), [("signing", "server"), ("extended", "v1"), ("leaf", "server")])
def test_a_certificate_that_is_no_ca_is_reported_once_its_client_is_refused(node, files, ca, client):
    server = tls_node(node, files, tls_client_ca=files / f"{ca}.pem")

    def kinds():
        return [one["kind"] for one in server.api().get("doctor")["findings"]]

    assert not is_admitted(server, files, "stranger")
    assert "unusable_ca" not in kinds()
    assert not is_admitted(server, files, client)
    until(lambda: "unusable_ca" in kinds())
