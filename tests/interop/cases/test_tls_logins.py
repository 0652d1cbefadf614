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
    def __init__(self, folder, name="clients", above=None):
        self.folder, self.pem = folder, folder / "ca.pem"
        folder.mkdir(exist_ok=True)
        (folder / "number").write_text("7F\n")
        signer = ["-CA", above.pem, "-CAkey", above.folder / "ca.key"] if above else []
        openssl(*NEW, *signer, "-subj", f"/CN={name}", "-keyout", "ca.key", "-out", "ca.pem", cwd=folder)
        self.settings = {"tls_client_ca": folder / "ca.pem", "amqp_mechanisms": "PLAIN,EXTERNAL",
                         "mqtt_certificate_login": "true"}

    def issue(self, stem, subject):
        openssl(*NEW, "-subj", subject, "-CA", "ca.pem", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:false",
                "-addext", f"subjectAltName={NAMES}", "-keyout", f"{stem}.key", "-out", f"{stem}.pem", cwd=self.folder)
        return self.folder / stem

    def revoke(self, *clients):
        (self.folder / "index").touch()
        (self.folder / "ca.cnf").write_text("[ca]\ndefault_ca=ca\ndatabase=index\ncrlnumber=number\n")
        for what in (*(["-revoke", f"{one}.pem"] for one in clients), "-gencrl -crldays 1 -out crl.pem".split()):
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
        assert_alert(broker, pki.context(client), alert, listener)
    with broker.amqp(sock=dial(broker, "amqp-tls", pki.context())) as conn:
        assert conn.start.mechanisms == "PLAIN"


@pytest.fixture
def trusting(node, pki, authority, tmp_path):
    """A node, and a function that reloads it with these authorities and texts of lists."""
    bundle, revoked = tmp_path / "bundle", tmp_path / "revoked"
    bundle.write_text(authority.pem.read_text())
    revoked.write_text(authority.revoke().read_text())
    broker = node(**pki.settings, **authority.settings | {"tls_client_ca": bundle}, tls_client_crl=revoked,
                  tls_login_from="common_name")

    def trust(authorities, lists=None):
        bundle.write_text("".join(one.pem.read_text() for one in authorities))
        revoked.write_text("".join(lists or [one.revoke().read_text() for one in authorities]))
        return broker.reload()
    return broker, trust


def assert_alert(broker, context, alert, listener="amqp-tls"):
    with pytest.raises(ssl.SSLError, match=alert):
        dial(broker, listener, context).recv(1)


def test_the_newest_list_holds_wherever_it_stands(trusting, pki, authority):
    broker, trust = trusting
    good, lost = (authority.issue(stem, "/CN=guest") for stem in "ab")
    old, new = authority.revoke().read_text(), authority.revoke(lost).read_text()
    for lists in [old, new], [new, old]:
        trust([authority], lists)
        assert_alert(broker, pki.context(lost), "REVOKED")
        assert certified(broker, pki.context(good)) == (True, 0)


def test_a_revoked_authority_in_the_file_lets_nobody_in(trusting, pki, authority, tmp_path):
    broker, trust = trusting
    middle = Authority(tmp_path / "middle", "middle", authority)
    chain = [Authority(tmp_path / "low", "low", middle), middle, authority]
    *lost, good = (pki.context(one.issue("a", "/CN=guest")) for one in chain)
    trust(chain)
    assert [certified(broker, one) for one in lost] == [(True, 0)] * 2
    authority.revoke(middle.folder / "ca")
    for authorities in [middle], chain:
        assert "a CA or its issuer is revoked" in trust(authorities, [one.revoke().read_text() for one in chain])
        for one in lost:
            assert_alert(broker, one, "UNKNOWN_CA")
    assert certified(broker, good) == (True, 0)


def test_two_authorities_of_one_name_cannot_have_lists(trusting, authority, tmp_path):
    _, trust = trusting
    assert "rename the new CA" not in trust([authority, authority])
    assert "rename the new CA" in trust([authority, Authority(tmp_path / "new")])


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
