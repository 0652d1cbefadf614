"""Listeners and outgoing connections apply the restrictions of a chain as `openssl verify` does."""

import subprocess

import pytest

from mqtt_node import node  # noqa: F401
from support.authorities import CA, LEAF, files, is_admitted, run, tls_node  # noqa: F401
from tls_fixtures import ANY_PORT, openssl

NAMES = f"{CA}\nnameConstraints="
MAIL, SPIFFE = f"{LEAF},email:a@example.org", f"{LEAF},URI:spiffe://example.org/a"
ADDRESS_ONLY = "subjectAltName=IP:127.0.0.1"

# The extensions that differ from the usual ones, and the listed CAs if they are not both.
REFUSED = {
    "excluded-host": {"root": f"{NAMES}excluded;DNS:localhost"},
    "self-issued-intermediate": {"root": f"{NAMES}excluded;DNS:localhost", "names": {"middle": "root"}},
    "other-network": {"root": f"{NAMES}permitted;IP:10.0.0.0/255.0.0.0"},
    "other-directory": {"root": f"{NAMES}permitted;dirName:base\n[base]\nO=Other"},
    "other-mail": {"root": f"{NAMES}permitted;email:.example.org", "peer": MAIL},
    "other-uri": {"root": f"{NAMES}permitted;URI:example.com", "peer": SPIFFE},
    "other-common-name": {"root": f"{NAMES}permitted;DNS:ample.org", "peer": ADDRESS_ONLY, "listed": ["root"]},
    "mail-intermediate": {"middle": f"{CA}\nextendedKeyUsage=emailProtection"},
    "mail-root": {"root": f"{CA}\nextendedKeyUsage=emailProtection", "listed": ["root"]},
    "any-usage-root": {"root": f"{CA}\nextendedKeyUsage=anyExtendedKeyUsage"},
    "too-long-listed": {"root": f"{CA},pathlen:0"},
    "too-long-sent": {"root": f"{CA},pathlen:0", "listed": ["root"]},
    "signing-intermediate": {"middle": f"{CA}\nkeyUsage=digitalSignature", "listed": ["root"]},
    "signing-root": {"root": f"{CA}\nkeyUsage=digitalSignature"},
    "unknown-critical": {"root": f"{CA}\n1.2.3.4=critical,ASN1:NULL"},
    "peer-key-usage": {"peer": f"{LEAF}\nkeyUsage=nonRepudiation"},
    "peer-netscape-type": {"peer": f"{LEAF}\nnsCertType=email"},
}
ACCEPTED = {
    "host": {"root": f"{NAMES}permitted;DNS:LOCALHOST,permitted;IP:127.0.0.0/255.0.0.0"},
    "new-key": {"root": f"{CA},pathlen:0", "names": {"middle": "root"}},
    "directory": {"root": f"{NAMES}permitted;dirName:base\n[base]\nO=fleet"},
    "mail": {"root": f"{NAMES}permitted;email:example.org", "peer": MAIL},
    "uri": {"root": f"{NAMES}permitted;URI:example.org", "peer": SPIFFE},
    "common-name": {"root": f"{NAMES}permitted;DNS:example.org", "peer": ADDRESS_ONLY},
    "purposes": {"root": f"{CA}\nextendedKeyUsage=clientAuth,serverAuth\nnsCertType=emailCA"},
    "longest-listed": {"root": f"{CA},pathlen:1", "middle": f"{CA},pathlen:0"},
    "longest-sent": {"root": f"{CA},pathlen:1", "listed": ["root"]},
    "critical-policy": {"middle": f"{CA}\npolicyConstraints=critical,requireExplicitPolicy:0"},
    "key-agreement": {"peer": f"{LEAF}\nkeyUsage=digitalSignature,keyAgreement\nnsCertType=client,server"},
}


def issue_chain(folder, case):
    """Writes the listed CAs to `ca.pem`, and the whole chain to `peer.pem`."""
    signer = ["-key", "root.key"]
    for name, usual in ("root", CA), ("middle", CA), ("peer", LEAF):
        common_name = case.get("names", {}).get(name, name)
        request = openssl("req", "-newkey", "ec", "-pkeyopt", "group:P-256", "-nodes", "-keyout", f"{name}.key",
                          "-subj", f"/O=Fleet/CN={common_name}.example.org", cwd=folder)
        (folder / "extensions").write_text(case.get(name, usual))
        openssl("x509", "-req", *signer, "-extfile", "extensions", "-out", f"{name}.crt", input=request, cwd=folder)
        signer = ["-CA", f"{name}.crt", "-CAkey", f"{name}.key"]
    for bundle, names in ("ca", case.get("listed", ["root", "middle"])), ("peer", ["peer", "root", "middle"]):
        (folder / f"{bundle}.pem").write_text("".join((folder / f"{one}.crt").read_text() for one in names))


@pytest.mark.parametrize("case", REFUSED | ACCEPTED)
def test_a_chain_is_accepted_only_if_openssl_accepts_it(node, files, tmp_path, case):  # noqa: F811
    issue_chain(tmp_path, (REFUSED | ACCEPTED)[case])
    ca, chain = tmp_path / "ca.pem", tmp_path / "peer.pem"
    verdicts = {}
    for purpose in "sslclient", "sslserver":
        words = ["openssl", "verify", "-purpose", purpose, "-CAfile", ca, "-untrusted", chain, chain]
        verdicts[purpose] = subprocess.run(words, capture_output=True, check=False).returncode == 0
    verdicts["listener"] = is_admitted(tls_node(node, files, tls_client_ca=ca), files, tmp_path / "peer")
    server = node(http_tls=ANY_PORT, tls_certificate=chain, tls_key=tmp_path / "peer.key")
    url = f"https://127.0.0.1:{server.place('http-tls')[1]}"
    verdicts["command"] = run("ctl", "--url", url, "--ca-file", ca, "list_queues").returncode == 0
    assert verdicts == dict.fromkeys(verdicts, case in ACCEPTED)


@pytest.mark.parametrize("case", ["mail-root", "too-long-listed", "unknown-critical", "directory", "longest-listed"])
def test_the_doctor_reports_a_ca_whose_restrictions_allow_no_client(node, files, tmp_path, case):  # noqa: F811
    issue_chain(tmp_path, (REFUSED | ACCEPTED)[case])
    findings = tls_node(node, files, tls_client_ca=tmp_path / "ca.pem").api().get("doctor")["findings"]
    assert any(one["kind"] == "unusable_ca" for one in findings) == (case in REFUSED)


def test_a_client_may_have_an_extension_whose_identifier_is_a_uuid(node, files, tmp_path):  # noqa: F811
    issue_chain(tmp_path, ACCEPTED["host"] | {"peer": f"{LEAF}\n2.25.{2 ** 127}=ASN1:NULL"})
    assert is_admitted(tls_node(node, files, tls_client_ca=tmp_path / "ca.pem"), files, tmp_path / "peer")
