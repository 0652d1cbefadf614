"""Who a client is by its certificate, and without anything."""

import ssl

import pytest
from mqtt_node import node, user_entry  # noqa: F401
from tls_fixtures import api_over, dial, logs_in, openssl, pki  # noqa: F401

NEW = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes".split()
SUBJECT = "/DC=org/C=TR/ST=Van/O=Acme, Inc./CN=alice/emailAddress=a@acme.org"
DISTINGUISHED = r"EMAILADDRESS=a@acme.org,CN=alice,O=Acme\, Inc.,ST=Van,C=TR,DC=org"
NAMES = "DNS:one.acme.org,IP:10.1.2.3,DNS:two.acme.org,email:b@acme.org,URI:spiffe://acme/a,otherName:1.2.3;UTF8:upn"


class Authority:
    def __init__(self, folder):
        self.folder = folder
        openssl(*NEW, "-subj", "/CN=clients", "-keyout", "ca.key", "-out", "ca.pem", cwd=folder)
        self.settings = {"tls_client_ca": folder / "ca.pem", "amqp_mechanisms": "PLAIN,EXTERNAL",
                         "mqtt_certificate_login": "true"}

    def issue(self, stem, subject):
        openssl(*NEW, "-subj", subject, "-CA", "ca.pem", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:false",
                "-addext", f"subjectAltName={NAMES}", "-keyout", f"{stem}.key", "-out", f"{stem}.pem", cwd=self.folder)
        return self.folder / stem

    def revoke(self, client):
        (self.folder / "index").touch()
        (self.folder / "number").write_text("01\n")
        (self.folder / "ca.cnf").write_text("[ca]\ndefault_ca=ca\ndatabase=index\ncrlnumber=number\n")
        for what in (["-revoke", f"{client}.pem"], "-gencrl -crldays 1 -out crl.pem".split()):
            openssl(*"ca -config ca.cnf -cert ca.pem -keyfile ca.key -md sha256".split(), *what, cwd=self.folder)
        return self.folder / "crl.pem"


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path)


def certified(broker, context):
    """Whether AMQP lets it in, and what MQTT says."""
    return (logs_in(broker, sock=dial(broker, "amqp-tls", context), mechanism="EXTERNAL", response=b"guest"),
            broker.knock(sock=dial(broker, "mqtt-tls", context), user="guest", password="guest").reason)


@pytest.mark.parametrize("source, kind, index, user", [
    ("distinguished_name", "dns", 0, DISTINGUISHED),
    ("common_name", "dns", 0, "alice"),
    ("subject_alternative_name", "dns", 1, "two.acme.org"),
    ("subject_alternative_name", "ip", 0, "10.1.2.3"),
    ("subject_alternative_name", "email", 0, "b@acme.org"),
    ("subject_alternative_name", "uri", 0, "spiffe://acme/a"),
    ("subject_alternative_name", "other_name", 0, "upn"),
])
def test_a_certificate_names_its_user(node, pki, authority, source, kind, index, user):
    broker = node(**pki.settings, **authority.settings, tls_login_from=source, tls_login_san_type=kind,
                  tls_login_san_index=index)
    context = pki.context(authority.issue("alice", SUBJECT))
    assert certified(broker, context) == (False, 0x86)
    broker.reload(user_entry(user))
    assert certified(broker, context) == (True, 0)


def test_who_has_no_good_certificate_stays_out(node, pki, authority):
    good, lost, nameless = (authority.issue(*one) for one in [("a", "/CN=guest"), ("b", "/CN=guest"), ("c", "/O=guest")])
    broker = node(**pki.settings, **authority.settings, tls_client_crl=authority.revoke(lost),
                  tls_login_from="common_name", tls_client_optional="amqp_tls")
    assert certified(broker, pki.context(good)) == (True, 0)
    assert certified(broker, pki.context(nameless)) == (False, 0x86)
    for listener, client, alert in [("mqtt-tls", None, "REQUIRED"), ("http-tls", None, "REQUIRED"),
                                    ("amqp-tls", pki.guest, "UNKNOWN_CA"), ("amqp-tls", lost, "REVOKED")]:
        with pytest.raises(ssl.SSLError, match=alert):
            dial(broker, listener, pki.context(client)).recv(1)
    with broker.amqp(sock=dial(broker, "amqp-tls", pki.context())) as conn:
        assert conn.start.mechanisms == "PLAIN"


def test_the_api_tells_of_handshakes_and_of_expiry(node, pki, authority):
    broker = node(user_entry(DISTINGUISHED), **pki.settings, **authority.settings)
    context, api = pki.context(authority.issue("alice", SUBJECT), ssl.TLSVersion.TLSv1_2), api_over(broker, "http")
    context.set_ciphers("ECDHE-ECDSA-AES128-GCM-SHA256")
    with broker.amqp(sock=dial(broker, "amqp-tls", context), mechanism="EXTERNAL"):
        [shown] = api.get("connections")
    wanted = {"ssl": True, "ssl_protocol": "tlsv1.2", "ssl_key_exchange": "ecdhe_ecdsa", "ssl_cipher": "aes_128_gcm",
              "ssl_hash": "sha256", "peer_cert_subject": DISTINGUISHED, "peer_cert_issuer": "CN=clients",
              "user": DISTINGUISHED, "auth_mechanism": "EXTERNAL"}
    assert {key: shown[key] for key in wanted} == wanted
    assert {"amqp/ssl", "mqtt/ssl", "https"} <= {one["protocol"] for one in api.get("overview")["listeners"]}
    # The clients' authority has 30 days.
    assert [api.request("GET", f"health/checks/certificate-expiration/{weeks}/weeks").status for weeks in (4, 5)] == \
        [200, 503]


def test_anonymous_is_guest_with_its_usual_password_or_a_named_user(node):
    broker = node()
    assert logs_in(broker, mechanism="ANONYMOUS", response=b"")
    broker.reload(user_entry("guest"))
    assert not logs_in(broker, mechanism="ANONYMOUS", response=b"")
    assert logs_in(node(user_entry("visitor"), guest="false", amqp_anonymous_user="visitor"), mechanism="ANONYMOUS")
