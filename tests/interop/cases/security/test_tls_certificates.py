"""Certificates, keys and PEM files as existing deployments have them."""

import json
import shutil
import ssl
import subprocess

import pytest

import rawmqtt
from mqtt_node import node, puback, user_entry  # noqa: F401
from support import tls_guides
from support.polling import until
from support.tls_guides import PASSPHRASE, VERSIONS, run, secured
from tls_fixtures import ANY_PORT, api_over, complaint, dial, logs_in, openssl, pki  # noqa: F401

NEW_KEY = "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:{} -out {}.key"
ANY_USER = {"mqtt_certificate_login": "true", "mqtt_certificate_any_user": "true", "tls_login_from": "common_name"}


def self_sign(folder, stem, name=None, options="", curve="P-256"):
    run(folder, NEW_KEY.format(curve, stem),
        f"req -x509 -key {stem}.key -subj /CN={name or stem} -out {stem}.crt {options}")


def issue(folder, stem, name=None, options="", issuer="ca"):
    """Without extensions, which gives version 1."""
    run(folder, NEW_KEY.format("P-256", stem), f"req -new -key {stem}.key -subj /CN={name or stem} -out {stem}.csr",
        f"x509 -req -in {stem}.csr -CA {issuer}.crt -CAkey {issuer}.key -out {stem}.crt {options}")


def revocation_list(folder, *stems, issuer="ca", numbered=True):
    (folder / "index").write_text("")
    (folder / "number").write_text("01\n")
    (folder / "ca.cnf").write_text("[ca]\ndefault_ca=ca\ndatabase=index\n" + "crlnumber=number\n" * numbered)
    command = f"ca -config ca.cnf -cert {issuer}.crt -keyfile {issuer}.key -md sha256"
    run(folder, *(f"{command} -revoke {stem}.crt" for stem in stems), f"{command} -gencrl -crldays 1 -out crl.pem")
    return folder / "crl.pem"


@pytest.fixture
def folder(tmp_path):
    self_sign(tmp_path, "ca")
    issue(tmp_path, "server", "localhost")
    issue(tmp_path, "client", "device")
    return tmp_path


def files(folder, **more):
    return {"mqtt_tls": ANY_PORT, "tls_certificate": folder / "server.crt", "tls_key": folder / "server.key",
            "tls_client_ca": folder / "ca.crt", "tls_watch_seconds": 0, **more}


def toml(settings):
    return "".join(f"{key} = {json.dumps(value, default=str)}\n" for key, value in settings.items())


def connect(broker, folder, client="client", version=ssl.TLSVersion.TLSv1_3, listener="mqtt-tls", **options):
    address = broker.place(listener)
    return rawmqtt.Client.connect(*address, client, 5, sock=secured(address, folder, version, client), **options)


def assert_refused(broker, folder, client, why):
    for version in VERSIONS:
        before = len(broker.logged())

        def is_logged():  # The log has a rate limit, so the attempt is repeated.
            with pytest.raises((ssl.SSLError, ConnectionError)):
                with secured(broker.place("mqtt-tls"), folder, version, client) as sock:
                    sock.recv(1)
            return why in broker.logged()[before:]
        until(is_logged)


@pytest.mark.parametrize("recipe", tls_guides.RECIPES)
def test_certificates_from_the_guides_of_mosquitto_and_rabbitmq_work(node, tmp_path, recipe):
    folder = tls_guides.make(recipe, tmp_path)
    (folder / "acl").write_text("pattern readwrite devices/%u/#\n")
    broker = node(user_entry("CN=device") + user_entry("O=client,CN=device")
                  + '[tls_listeners.amqp_tls]\nlogin_from = "distinguished_name"\n',
                  **files(folder, **ANY_USER), amqp_tls=ANY_PORT, amqp_mechanisms="EXTERNAL",
                  tls_key_password=PASSPHRASE, mqtt_acl_file=folder / "acl")
    tls_guides.assert_amqp_login(broker.place("amqp-tls"), folder)
    tls_guides.assert_device_uses_its_topics(broker.place("mqtt-tls"), folder)
    run(folder, f"pkey -in client.key -passin pass:{PASSPHRASE} -out plain.key")
    command = "mosquitto_pub --cafile ca.crt --cert client.crt --key plain.key -h localhost -t devices/device/a -m a"
    subprocess.run([*command.split(), "-p", str(broker.place("mqtt-tls")[1])], cwd=folder, check=True, timeout=60)
    assert PASSPHRASE not in broker.logged() + json.dumps(api_over(broker, "http").get("nodes"))


def test_a_version_1_client_certificate_is_verified(node, folder):
    assert b"Version: 1" in openssl("x509", "-in", folder / "client.crt", "-text")
    self_sign(folder, "other")
    self_sign(folder, "namesake", "ca")
    for stem, options, issuer in [("expired", "-days -1", "ca"), ("lost", "", "ca"), ("sha512", "-sha512", "ca"),
                                  ("foreign", "", "other"), ("forged", "", "namesake"), ("below", "", "client")]:
        issue(folder, stem, options=options, issuer=issuer)
    # The certificate and public key of `client`, with another private key.
    key = openssl("ec", "-in", folder / "client.key", "-outform", "DER")
    (folder / "copied.key").write_bytes(openssl("ec", "-inform", "DER", input=key[:7] + b"\1" * 32 + key[39:]))
    shutil.copy(folder / "client.crt", folder / "copied.crt")
    broker = node(**files(folder, **ANY_USER), tls_client_crl=revocation_list(folder, "lost"))
    for version in VERSIONS:
        connect(broker, folder, version=version).disconnect()
    for client, why in [("expired", "it has expired"), ("lost", "it is revoked"), ("sha512", "ECDSA with SHA-512"),
                        ("foreign", "neither its issuer"), ("below", "neither its issuer"),
                        ("forged", "a signature is wrong"), ("copied", "a signature is wrong")]:
        assert_refused(broker, folder, client, why)
    for issuer, why in ("other", "no revocation list"), ("namesake", "revocation list is not valid"):
        revocation_list(folder, issuer=issuer)
        broker.reload()
        assert_refused(broker, folder, "client", why)


def test_a_version_1_revocation_list_applies_to_the_whole_chain(node, folder):
    (folder / "ca.ext").write_text("basicConstraints=CA:true\n")
    (folder / "leaf.ext").write_text("extendedKeyUsage=clientAuth\n")
    for stem in "good", "bad", "unlisted":
        issue(folder, stem, options="-extfile ca.ext")
    for stem, issuer in ("kept", "good"), ("lost", "good"), ("orphan", "bad"), ("unknown", "unlisted"):
        issue(folder, stem, options="-extfile leaf.ext", issuer=issuer)
    lists = [revocation_list(folder, "bad", numbered=False).read_text(),
             revocation_list(folder, "lost", issuer="good", numbered=False).read_text(),
             revocation_list(folder, issuer="bad").read_text()]
    (folder / "lists").write_text("".join(lists))
    for stem, issuer in ("kept", "good"), ("lost", "good"), ("orphan", "bad"), ("unknown", "unlisted"):
        with (folder / f"{stem}.crt").open("a") as chain:
            chain.write((folder / f"{issuer}.crt").read_text())
    broker = node(**files(folder, **ANY_USER), tls_client_crl=folder / "lists")
    for client in "client", "kept":
        connect(broker, folder, client).disconnect()
    for client, why in ("lost", "revoked"), ("orphan", "revoked"), ("unknown", "no revocation list"):
        assert_refused(broker, folder, client, why)


def test_version_1_does_not_bypass_name_constraints(node, folder):
    self_sign(folder, "limited", options="-addext nameConstraints=permitted;DNS:example.org")
    issue(folder, "outside", issuer="limited")
    broker = node(**files(folder, tls_client_ca=folder / "limited.crt"))
    assert_refused(broker, folder, "outside", "issue it again as version 3")


def test_a_listed_self_signed_certificate_is_trusted(node, folder):
    self_sign(folder, "listed")
    self_sign(folder, "unlisted", "listed")
    self_sign(folder, "leaf", options="-addext basicConstraints=CA:false -config /dev/null")
    self_sign(folder, "serving", options="-addext extendedKeyUsage=serverAuth")
    self_sign(folder, "p521", curve="P-521")
    run(folder, "x509 -req -in client.csr -key client.key -out old.crt -days -1")
    shutil.copy(folder / "client.key", folder / "old.key")
    issue(folder, "minted", issuer="leaf")
    bundle = folder / "bundle"
    bundle.write_text("".join((folder / f"{stem}.crt").read_text() for stem in "listed leaf serving old p521".split()))
    broker = node(**files(folder, **ANY_USER, tls_client_ca=bundle))
    assert "P-521" in broker.logged()
    for client in "listed", "leaf":
        for version in VERSIONS:
            connect(broker, folder, client, version).disconnect()
    for client, why in [("unlisted", "is not in tls_client_ca"), ("minted", "may not issue"),
                        ("serving", "clientAuth"), ("old", "it has expired"), ("p521", "such as P-521")]:
        assert_refused(broker, folder, client, why)


def test_keys_are_read_in_the_usual_formats(node, folder):
    broker = node(**files(folder), tls_key_password=PASSPHRASE)
    shutil.copy(folder / "server.key", folder / "plain.key")
    # Like Java, -no_public omits the public key.
    run(folder, "ec -in plain.key -no_public -out bare.key")
    secret = f"-passout pass:{PASSPHRASE}"
    for command in [*(f"{tool} -in plain.key -{cipher} {secret}" for tool in ("ec", "pkey")
                      for cipher in ("des3", "aes128", "aes192", "aes256")),
                    *(f"pkcs8 -topk8 -in plain.key -v2prf hmacWithSHA{bits} {secret}" for bits in (1, 384, 512)),
                    "ec -in bare.key", "pkcs8 -topk8 -nocrypt -in bare.key"]:
        run(folder, f"{command} -out server.key")
        assert "not reloaded" not in broker.reload(), command
        connect(broker, folder).disconnect()


def test_an_unusable_file_is_reported_with_its_cause(folder):
    self_sign(folder, "p521", curve="P-521")
    secret = f"-passout pass:{PASSPHRASE}"
    run(folder, f"pkey -in server.key -aes256 {secret} -out locked.key", "ec -in client.key -no_public -out bare.key",
        f"pkcs8 -topk8 -scrypt -in server.key {secret} -out scrypt.key", "x509 -in ca.crt -outform DER -out ca.der",
        "req -x509 -newkey rsa:1024 -nodes -subj /CN=a -keyout small.key -out small.crt")
    text = (folder / "ca.crt").read_text()
    (folder / "bad.crl").write_text(text.replace("CERTIFICATE", "X509 CRL"))
    (folder / "cut.crt").write_text(f"# CAs\n{text[:200]}\n{text}")
    (folder / "mixed.crt").write_bytes(text.encode() + text.encode("utf-16"))
    for settings, said in [
        ({"tls_certificate": folder / "p521.crt", "tls_key": folder / "p521.key"}, "ECDSA with the curve P-521"),
        ({"tls_certificate": folder / "small.crt", "tls_key": folder / "small.key"}, "RSA with 1024 bits"),
        ({"tls_key": folder / "client.key"}, "does not match"),
        ({"tls_key": folder / "bare.key"}, "does not match"),
        ({"tls_key": folder / "locked.key"}, "locked.key:1: the key is encrypted: set tls_key_password"),
        ({"tls_key": folder / "locked.key", "tls_key_password": "mistyped"}, "is not the passphrase"),
        ({"tls_key": folder / "scrypt.key", "tls_key_password": PASSPHRASE}, "openssl pkey -aes256"),
        ({"tls_key_password": ["mistyped"]}, "tls_key_password must be text"),
        ({"tls_client_ca": folder / "ca.der"}, "convert a DER"),
        ({"tls_client_ca": folder / "cut.crt"}, "cut.crt:2: the PEM section is truncated"),
        ({"tls_client_ca": folder / "mixed.crt"}, "mixes UTF-8 and UTF-16"),
        ({"tls_client_crl": folder / "bad.crl"}, "the revocation list is damaged"),
    ]:
        error = complaint(folder, toml(files(folder, **settings)))
        assert said in error and "mistyped" not in error, error


def test_pem_files_are_read_as_editors_save_them(node, folder):
    issue(folder, "lost")
    self_sign(folder, "other")
    used = [folder / "server.crt", folder / "server.key", folder / "bundle", revocation_list(folder, "lost")]
    # Joined without a newline, and the CA that matters is the second.
    (folder / "bundle").write_text((folder / "other.crt").read_text().strip() + (folder / "ca.crt").read_text())
    clean = {path: path.read_text() for path in used}
    broker = node(**files(folder, tls_client_ca=folder / "bundle"), tls_client_crl=used[-1])
    for save in [lambda text: text.encode("utf-8-sig"), lambda text: text.replace("\n", "\r\n").encode("utf-16"),
                 lambda text: text.encode("utf-16-be"), lambda text: text.replace("\n", "\r").encode(),
                 lambda text: text.replace("\n", " \t\n  ").encode(),
                 lambda text: f"Zertifikat für Köln\n{text}Grüße".encode("latin-1")]:
        for path, text in clean.items():
            path.write_bytes(save(text))
        assert "not reloaded" not in broker.reload()
        connect(broker, folder).disconnect()
    assert_refused(broker, folder, "lost", "it is revoked")


def test_a_directory_of_cas_is_read_like_capath(node, folder):
    self_sign(folder, "other")
    issue(folder, "foreign", issuer="other")
    directory = folder / "cas"
    directory.mkdir()
    shutil.copy(folder / "ca.crt", directory)
    shutil.copy(folder / "ca.key", directory / "key.pem")
    shutil.copy(folder / "other.crt", directory / "other.crt.disabled")
    broker = node(**files(folder, tls_client_ca=directory))
    connect(broker, folder).disconnect()
    assert_refused(broker, folder, "foreign", "neither its issuer")
    (directory / "key.pem").unlink()
    run(folder, "rehash cas")
    shutil.copy(folder / "other.crt", directory / "other.pem")
    broker.reload()
    assert_refused(broker, folder, "foreign", "neither its issuer")
    run(folder, "rehash cas")
    broker.reload()
    connect(broker, folder, "foreign").disconnect()


def test_a_listener_overrides_the_tls_settings(node, folder, pki):
    edge = f'[mqtt_listeners.edge]\naddress = "{ANY_PORT}"\ntls = true\ncertificate_login = true\n' \
           'certificate_any_user = true\n[tls_listeners."mqtt_listeners.edge"]\n' \
           + toml({"certificate": folder / "server.crt", "key": folder / "server.key", "login_from": "common_name"})
    http = "[tls_listeners.http_tls]\n" + toml({
        "certificate": pki.folder / "server.pem", "key": pki.folder / "server.key", "client_ca": "", "versions": ""})
    broker = node(edge + http, http_tls=ANY_PORT, tls_client_ca=folder / "ca.crt", tls_versions="1.3")
    address = broker.address("edge")

    def assert_edge_needs_a_certificate():
        rawmqtt.Client.connect(*address, "a", 5, sock=secured(address, folder)).disconnect()
        with pytest.raises(ssl.SSLError, match="PROTOCOL_VERSION"):
            secured(address, folder, ssl.TLSVersion.TLSv1_2)
        with pytest.raises(ssl.SSLError, match="UNKNOWN_CA"):
            secured(address, folder, client="foreign").recv(1)

    self_sign(folder, "other")
    issue(folder, "foreign", issuer="other")
    assert_edge_needs_a_certificate()
    api = api_over(broker, "http-tls", pki.context(version=ssl.TLSVersion.TLSv1_2))
    assert api.get("whoami")["name"] == "guest"
    for cipher in (f"ECDHE-ECDSA-{one}" for one in ["AES128-GCM-SHA256", "AES256-GCM-SHA384", "CHACHA20-POLY1305"]):
        assert "restart" not in broker.reload(edge + http + toml({"ciphers": [cipher, "ECDHE-RSA-AES256-GCM-SHA384"]}))
        with dial(broker, "http-tls", pki.context()) as sock:
            assert sock.cipher()[0] == cipher
    # A removed listener stays open until a restart, and must not lose its options.
    assert "not reloaded" not in broker.reload(http)
    assert_edge_needs_a_certificate()
    for text, said in [("[tls_listeners.http]", "use the name of a TLS listener"),
                       ("[tls_listeners.mqtt_listeners.edge]", "needs quotes"),
                       ('[tls_listeners.http_tls]\nversions = ["1.1"]', ":2: tls_listeners.http_tls.versions"),
                       ('[tls_listeners.http_tls]\nclient_crl = "a"', "client_crl needs client_ca"),
                       (f'http_tls = "{ANY_PORT}"\n[tls_listeners.http_tls]\ncertificate = "absent"',
                        "tls_listeners.http_tls.certificate absent: cannot read")]:
        assert said in complaint(folder, text)


def test_a_subject_is_tried_in_the_form_of_rabbitmq_first(node, folder):
    tls_guides.issue_unusual_subject(folder)
    rfc_4514_name = r"CN=ada,O=a~b\, Inc.,GN=Ada,POSTALCODE=80331,L=München"
    broker = node(**files(folder), mqtt_certificate_login="true", amqp_tls=ANY_PORT, amqp_mechanisms="EXTERNAL")
    api, entries = api_over(broker, "http"), ""
    for user in rfc_4514_name, tls_guides.RABBITMQ_NAME:
        entries += user_entry(user)
        broker.reload(entries)
        tls_guides.assert_amqp_login(broker.place("amqp-tls"), folder, "unusual")
        client = connect(broker, folder, "unusual")
        until(lambda user=user: [one["user"] for one in api.get("connections")] == [user])
        client.disconnect()


def test_global_parameters_map_certificates_and_ports_to_virtual_hosts(node, folder):
    broker = node(**files(folder), mqtt_certificate_login="true", tls_login_from="common_name", virtual_hosts="/,a,b")
    api = api_over(broker, "http")
    for user, vhost in ("device", "a"), ("tenant", "b"), ("office", "%2F"):
        api.put(f"users/{user}", {"password": "pw", "tags": ""})
        api.put(f"permissions/{vhost}/{user}", {"configure": ".*", "write": ".*", "read": ".*"})
    ports = {str(broker.place(listener)[1]): "b" for listener in ("mqtt", "mqtt-tls")}
    api.put("global-parameters/mqtt_port_to_vhost_mapping", {"value": ports})
    api.put("global-parameters/mqtt_default_vhosts", {"value": {"device": "a"}})

    clients = [connect(broker, folder), broker.mqtt("t", user="tenant", password="pw"),
               broker.mqtt("o", user="/:office", password="pw"), broker.mqtt("anonymous")]
    expected = {"device": "a", "tenant": "b", "office": "/", "anonymous": "/"}
    until(lambda: {one["user"]: one["vhost"] for one in api.get("connections")} == expected)
    assert broker.knock(user="office", password="pw").reason == 0x87
    for client in clients:
        client.disconnect()


def test_a_password_can_take_precedence_over_the_certificate(node, folder):
    broker = node(user_entry("device"), **files(folder), mqtt_certificate_login="true", mqtt_password_first="true",
                  tls_login_from="common_name")
    for login, reason in ({}, 0), ({"password": "guest"}, 0), ({"password": "wrong"}, 0x86):
        user = {"user": "guest"} if login else {}
        assert broker.knock(sock=secured(broker.place("mqtt-tls"), folder), **user, **login).reason == reason


def test_a_refused_certificate_login_is_logged_with_its_name(node, folder):
    broker = node(**files(folder), mqtt_certificate_login="true", tls_login_from="common_name")
    assert broker.knock(sock=secured(broker.place("mqtt-tls"), folder), user="ignored").reason == 0x86
    until(lambda: "user=device" in broker.logged().replace('"', ""))


def test_a_device_without_a_user_is_an_mqtt_client_only(node, folder):
    broker = node(**files(folder, **ANY_USER), amqp_tls=ANY_PORT, amqp_mechanisms="EXTERNAL", virtual_hosts="/,other")
    assert not logs_in(broker, sock=secured(broker.place("amqp-tls"), folder), mechanism="EXTERNAL", response=b"")
    assert broker.knock(user="device", password="").reason == 0x86
    client, api = connect(broker, folder, user="other:device"), api_over(broker, "http")
    until(lambda: [(one["user"], one["vhost"]) for one in api.get("connections")] == [("device", "/")])
    client.disconnect()
    # A user of that name takes precedence, and has no permissions yet.
    api.put("users/device", {"password": "pw", "tags": ""})
    assert broker.knock(sock=secured(broker.place("mqtt-tls"), folder)).reason == 0x87


def test_the_session_of_a_device_follows_the_acl_through_reloads_and_restarts(node, folder):
    acl, guest = folder / "acl", "user guest\ntopic #\n"
    acl.write_text(f"{guest}user device\ntopic kept\ntopic revoked\n")
    settings = {"mqtt_certificate_login": True, "mqtt_certificate_any_user": True, "tls_login_from": "common_name"}
    broker = node(toml(settings), **files(folder), mqtt_acl_file=acl)
    lasting = {"clean": False, "properties": b"\x11\0\0\x0e\x10"}  # Session Expiry Interval of an hour

    def publish(*topics):
        sender = broker.mqtt(level=5, user="guest", password="guest")
        codes = [puback(sender, topic) for topic in topics]
        sender.disconnect()
        return codes

    device = connect(broker, folder, **lasting)
    assert device.subscribe(("kept", 1), ("revoked", 1)) == [1, 1]
    broker.reload()
    publish("revoked")
    assert device.message(finish=True).topic == "revoked"
    device.disconnect()
    acl.write_text(f"{guest}user device\ntopic kept\n")
    broker.reload()
    assert publish("revoked", "kept") == [0x10, 0]
    broker.crash()
    assert publish("kept") == [0]
    device = connect(broker, folder, present=True, **lasting)
    assert [device.message(finish=True).topic for _ in range(2)] == ["kept", "kept"]
    device.disconnect()
    broker.configure(toml(settings | {"mqtt_certificate_any_user": False}))
    broker.crash()
    assert publish("kept") == [0x10]
