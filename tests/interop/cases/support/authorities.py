"""Valid and expired certificate authorities, and the nodes and clients that use them."""

import contextlib
import os
import ssl
import subprocess

import pytest

from command_line import binary
from tls_fixtures import ANY_PORT, dial, openssl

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


def is_admitted(server, files, client, listener="amqp-tls"):
    context = ssl.create_default_context(cafile=files / "valid.pem")
    context.load_cert_chain(files / f"{client}.pem", files / f"{client}.key")
    # In TLS 1.2 the client learns of a refusal during the handshake.
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with contextlib.suppress(ssl.SSLError, ConnectionError), dial(server, listener, context):
        return True
    return False


def run(*words, **variables):
    return subprocess.run([binary(), *map(str, words)], input="x\n", capture_output=True, text=True, timeout=60,
                          env=os.environ | variables, check=False)
