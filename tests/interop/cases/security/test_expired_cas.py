"""Every kind of TLS peer is refused if its CA has expired, unless a setting admits that CA."""

import contextlib
import socketserver
import ssl
import threading
import types

import pytest

from mqtt_node import node  # noqa: F401
from support.authorities import files, is_admitted, run, tls_node  # noqa: F401
from support.doctor_repairs import clears
from support.links import Site
from support.polling import until
from support.readings import add_rule
from test_auth_backends import needs, service_paths
from tls_fixtures import logs_in
from web_service import web_service

REASON = "its CA has expired (CN=fleet"


def amqps(server, ca):
    return f"amqps://guest:guest@127.0.0.1:{server.place('amqp-tls')[1]}?cacertfile={ca}"


def warnings(server):
    return [one["text"] for one in server.api().get("doctor")["findings"] if one["kind"] == "certificate_expiry"]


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
    until(lambda: len(warnings(here.server)) == 2, limit=30)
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
        assert "auth_ca" in until(lambda: warnings(server), limit=20)[0]
        assert not logs_in(server, 320, user="ada", password="pw")
        until(lambda: REASON in server.logged())


def test_the_ca_of_the_alert_receiver_is_reported_until_it_is_renewed(node, files, tmp_path):
    ca = tmp_path / "ca.pem"
    ca.write_bytes((files / "expiring.pem").read_bytes())
    with web_service(types.SimpleNamespace(folder=files), lambda *_: "") as url:
        server = node(alert_url=url, alert_ca=ca)
        assert "alert_ca" in until(lambda: warnings(server), limit=20)[0]
        ca.write_bytes((files / "valid.pem").read_bytes())
        until(lambda: not warnings(server), limit=30)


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
        until(lambda: REASON in server.logged(), limit=20)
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
    until(lambda: is_admitted(server, files, "server") and not is_reported(), limit=60)


@pytest.mark.parametrize(("ca", "client"), [("signing", "server"), ("extended", "v1"), ("leaf", "server")])
def test_a_certificate_that_is_no_ca_is_reported_once_its_client_is_refused(node, files, ca, client):
    server = tls_node(node, files, tls_client_ca=files / f"{ca}.pem")

    def kinds():
        return [one["kind"] for one in server.api().get("doctor")["findings"]]

    assert not is_admitted(server, files, "stranger")
    assert "unusable_ca" not in kinds()
    assert not is_admitted(server, files, client)
    until(lambda: "unusable_ca" in kinds())
