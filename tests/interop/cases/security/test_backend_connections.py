"""How the broker reaches an identity provider: certificates, redirects and proxies."""

import base64
import contextlib
import json
import select
import socket
import socketserver
import ssl
import threading
import types

import pytest

from mqtt_node import node  # noqa: F401
from test_oauth2 import HEAD, issuer  # noqa: F401
from tls_fixtures import logs_in, openssl, pki  # noqa: F401
from web_service import web_service

NEW_KEY = "-newkey ec -pkeyopt group:P-256 -nodes"


def make_certificate(folder, name, extensions, signer):
    """Makes server.pem. Without `extensions` it is of version 1, unless OpenSSL is 3.2 or later."""
    def run(command):
        openssl(*command.split(), cwd=folder)

    run(f"req -x509 {NEW_KEY} -keyout ca.key -out ca.pem -subj /CN=authority")
    run(f"req -x509 {NEW_KEY} -keyout namesake.key -out namesake.pem -subj /CN=authority")
    run(f"req -new {NEW_KEY} -keyout server.key -out request -subj /CN={name}")
    (folder / "extensions").write_text(extensions)
    run(f"x509 -req -in request -out server.pem {signer} {'-extfile extensions' if extensions else ''}")
    return types.SimpleNamespace(folder=folder)


def key_set(issuer):
    return json.dumps({"keys": [issuer.jwk("p256")]})


SELF, BY_CA, IS_CA = "-key server.key", "-CA ca.pem -CAkey ca.key", "basicConstraints=CA:TRUE\n"


@pytest.mark.parametrize("name, extensions, signer, trusted, refusal", [
    ("idp", IS_CA + "subjectAltName=IP:127.0.0.1", SELF, "server", None),
    ("127.0.0.1", IS_CA, SELF, "server", None),
    ("127.0.0.1", "", SELF, "server", None),
    ("127.0.0.1", "", BY_CA, "ca", None),
    ("127.0.0.1", "", BY_CA, "server", None),
    ("127.0.0.1", "basicConstraints=CA:FALSE", BY_CA, "ca", None),
    ("other", "", SELF, "server", "not valid for name"),
    ("*.0.0.1", "", BY_CA, "ca", "not valid for name"),
    ("127.0.0.1", IS_CA + "subjectAltName=DNS:other", SELF, "server", "not valid for name"),
    ("127.0.0.1", "", SELF + " -days -1", "server", "Expired"),
    ("127.0.0.1", "extendedKeyUsage=clientAuth", SELF, "server", "InvalidPurpose"),
    ("127.0.0.1", "", BY_CA, "namesake", "invalid peer certificate"),
    ("127.0.0.1", IS_CA, SELF, "ca", "invalid peer certificate"),
])
def test_certificates_that_openssl_makes(node, issuer, tmp_path, name, extensions, signer, trusted, refusal):
    files = make_certificate(tmp_path, name, extensions, signer)
    version = ssl.TLSVersion.TLSv1_2 if signer == SELF else ssl.TLSVersion.TLSv1_3
    with web_service(files, lambda *_: key_set(issuer), version=version) as url:
        broker = node(f'{HEAD}jwks_uri = "{url}"\nca = "{tmp_path}/{trusted}.pem"', auth_ca=tmp_path / "ca.pem")
        assert logs_in(broker, 320, user="", password=issuer.token("ES256")) == (refusal is None), broker.logged()
        assert refusal is None or refusal in broker.logged()


@pytest.mark.parametrize("start, refusal", [("/old/keys", None), ("/loop", "more than 5 times"), ("/plain", "https://")])
def test_redirects_are_followed_to_https(node, pki, issuer, start, refusal):
    with web_service(pki, lambda *_: key_set(issuer)) as target:
        moved = {"/old/keys": "jwks", "/old/jwks": "/new", "/new": f"{target}/keys", "/loop": "/loop",
                 "/plain": "http://127.0.0.1:1/keys"}
        with web_service(pki, lambda path, _: (301, "", {"Location": moved[path]})) as url:
            broker = node(f'{HEAD}jwks_uri = "{url}{start}"', auth_ca=pki.ca)
            assert logs_in(broker, 320, user="", password=issuer.token("ES256")) == (refusal is None)
            assert refusal is None or refusal in broker.logged()


@contextlib.contextmanager
def proxy(port, requests):
    """The port of a proxy whose every tunnel leads to that local port."""
    class Handler(socketserver.StreamRequestHandler):
        def handle(self):
            requests.append([*iter(lambda: self.rfile.readline().decode().strip(), "")])
            self.wfile.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
            with socket.create_connection(("127.0.0.1", port)) as server, contextlib.suppress(ConnectionError):
                other = {server: self.request, self.request: server}
                while data := (ready := select.select(other, [], [])[0][0]).recv(65536):
                    other[ready].sendall(data)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def test_keys_are_fetched_through_https_proxy(node, issuer, tmp_path, monkeypatch):
    files, requests = make_certificate(tmp_path, "*.corp.localhost", "", BY_CA), []
    with web_service(files, lambda *_: key_set(issuer)) as url, proxy(int(url.rsplit(":", 1)[1]), requests) as port:
        for name in "https_proxy", "no_proxy", "NO_PROXY":
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("HTTPS_PROXY", f"http://ada:p%40ss@127.0.0.1:{port}/")
        broker = node(f'{HEAD}jwks_uri = "https://idp.corp.localhost:1/keys"', auth_ca=tmp_path / "ca.pem")
        assert logs_in(broker, user="", password=issuer.token("ES256"))
    assert requests[0] == ["CONNECT idp.corp.localhost:1 HTTP/1.1", "Host: idp.corp.localhost:1",
                           f"Proxy-Authorization: Basic {base64.b64encode(b'ada:p@ss').decode()}"]
