"""A bridge accepts the certificates that mosquitto's bridge accepts, and refuses the others."""

import contextlib
import socket
import ssl

import broker
import rawmqtt
from mqtt_node import node  # noqa: F401
from support import neighbours
from support.polling import until
from tls_fixtures import openssl

CA = "basicConstraints=critical,CA:TRUE"
IP, DNS = "subjectAltName=IP:127.0.0.1", "subjectAltName=DNS:localhost"
OTHER = "subjectAltName=DNS:hub.example"
UNTRUSTED, NAME, EXPIRED = "check bridge_cafile", "set bridge_insecure to true", "it has expired"

# The issuer (None if self-signed), the common name, and the extensions. Without any, OpenSSL 3.0 writes version 1.
CERTIFICATES = {
    "ca": (None, "ca", CA),
    "ca-v1": (None, "old ca"),
    "forger": (None, "ca", CA),
    "expired-ca": (None, "expired ca", CA),
    "of-expired-ca": ("expired-ca", "hub", IP),
    "v1-of-expired-ca": ("expired-ca", "localhost"),
    "middle": ("ca", "middle", CA + ",pathlen:0"),
    "too-deep": ("middle", "too deep", CA),
    "expired-middle": ("ca", "expired middle", CA),
    "no-signing": ("ca", "no signing", CA, "keyUsage=digitalSignature"),
    "constrained": ("ca", "constrained", CA, "nameConstraints=critical,permitted;DNS:example.org"),
    "plain": ("ca", "hub", IP),
    "dns": ("ca", "hub", DNS),
    "v1": ("ca", "127.0.0.1"),
    "v1-of-v1": ("ca-v1", "localhost"),
    "v1-below": ("middle", "localhost"),
    "common-name": ("ca", "localhost", "basicConstraints=CA:FALSE"),
    "common-name-beside-ip": ("ca", "localhost", "subjectAltName=IP:192.0.2.1"),
    "ip-as-dns": ("ca", "hub", "subjectAltName=DNS:127.0.0.1"),
    "marked-as-ca": ("ca", "localhost", CA),
    "self-signed": (None, "localhost", CA),
    "self-signed-leaf": (None, "hub", "basicConstraints=CA:FALSE", DNS),
    "other-name": ("ca", "localhost", OTHER),
    "other-name-v1": ("ca", "hub.example"),
    "expired": ("ca", "hub", IP),
    "expired-v1": ("ca", "localhost"),
    "expired-marked-as-ca": ("ca", "localhost", CA),
    "expired-self-signed": (None, "localhost", CA),
    "forged": ("forger", "hub", IP),
    "forged-v1": ("forger", "localhost"),
    "for-clients": ("ca", "localhost", CA, "extendedKeyUsage=clientAuth"),
    "unknown-extension": ("ca", "localhost", CA, "1.2.3.4=critical,DER:0500"),
    "critical-policy": ("ca", "policy", CA, "certificatePolicies=critical,1.2.3"),
    "of-critical-policy": ("critical-policy", "hub", DNS),
    "outside-constraints": ("constrained", "hub", CA, DNS),
    **{f"below-{issuer}": (issuer, "localhost")
       for issuer in ("plain", "v1", "common-name", "too-deep", "expired-middle", "no-signing", "constrained")},
}

# The hub's certificate, the bridge's host and keys, and a part of the error if it is refused.
CASES = [
    ("plain", "127.0.0.1", {}, None),
    ("plain", "127.0.0.1", {"cafile": None, "capath": "trusted"}, None),
    ("plain", "127.0.0.1", {"cafile": "ca-v1.pem", "capath": "trusted"}, None),
    ("dns", "localhost", {}, None),
    ("v1", "127.0.0.1", {}, None),
    ("v1-of-v1", "localhost", {"cafile": "ca-v1.pem"}, None),
    ("v1-below", "localhost", {}, None),
    ("common-name", "localhost", {}, None),
    ("common-name-beside-ip", "localhost", {}, None),
    ("ip-as-dns", "127.0.0.1", {}, None),
    ("of-critical-policy", "localhost", {}, None),
    ("marked-as-ca", "localhost", {}, None),
    ("self-signed", "localhost", {"cafile": "self-signed.pem"}, None),
    ("self-signed-leaf", "localhost", {"cafile": "self-signed-leaf.pem"}, None),
    ("other-name", "localhost", {"insecure": "true"}, None),
    ("other-name-v1", "localhost", {"insecure": "true"}, None),
    ("other-name", "localhost", {}, NAME),
    ("other-name-v1", "localhost", {"insecure": "false"}, NAME),
    ("plain", "localhost", {}, NAME),
    ("dns", "127.0.0.1", {}, NAME),
    ("plain", "127.0.0.1", {"cafile": "ca-v1.pem", "insecure": "true"}, UNTRUSTED),
    ("self-signed", "localhost", {"insecure": "true"}, UNTRUSTED),
    ("expired", "127.0.0.1", {"insecure": "true"}, EXPIRED),
    ("expired-v1", "localhost", {}, EXPIRED),
    ("expired-marked-as-ca", "localhost", {}, EXPIRED),
    ("expired-self-signed", "localhost", {"cafile": "expired-self-signed.pem"}, EXPIRED),
    ("of-expired-ca", "127.0.0.1", {"cafile": "expired-ca.pem"}, "its CA has expired"),
    ("v1-of-expired-ca", "localhost", {"cafile": "expired-ca.pem", "insecure": "true"}, "its CA has expired"),
    ("plain", "127.0.0.1", {"cafile": "expired-ca.pem", "capath": "trusted"}, None),
    ("forged", "127.0.0.1", {"insecure": "true"}, "is refused"),
    ("forged-v1", "localhost", {"insecure": "true"}, "is refused"),
    ("outside-constraints", "localhost", {}, "is refused"),
    ("for-clients", "localhost", {}, "serverAuth"),
    ("unknown-extension", "localhost", {}, "is refused"),
    *((name, "localhost", {}, "is refused") for name in CERTIFICATES if name.startswith("below-")),
]


def issue(folder, name):
    """Writes NAME.key, and NAME.pem with the chain below its root."""
    issuer, common_name, *extensions = CERTIFICATES[name]
    request = openssl("req", "-new", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
                      "-keyout", f"{name}.key", "-subj", f"/CN={common_name}", cwd=folder)
    (folder / "extensions").write_text("\n".join(extensions))
    signer = ["-CA", f"{issuer}.pem", "-CAkey", f"{issuer}.key"] if issuer else ["-signkey", f"{name}.key"]
    chain = openssl("x509", "-req", *signer, "-days", "-1" if name.startswith("expired") else "2",
                    *(["-extfile", "extensions"] if extensions else []), input=request, cwd=folder)
    if issuer and CERTIFICATES[issuer][0]:
        chain += (folder / f"{issuer}.pem").read_bytes()
    (folder / f"{name}.pem").write_bytes(chain)


def section(folder, name, host, port, keys):
    lines = [f"connection {name}", f"address {host}:{port}", f"remote_clientid {name}", "topic t out",
             "restart_timeout 3"]
    for key, value in ({"cafile": "ca.pem"} | keys).items():
        if value:
            lines.append(f"bridge_{key} {folder / value if key.endswith(('file', 'path')) else value}")
    return lines


def edge_with(node, lines):
    edge = node("\n".join(["allow_anonymous true", *lines, ""]), guest="true")
    return lambda: {one["name"]: one for one in edge.api().get("mqtt/bridges")}


def test_certificates_are_judged_as_by_mosquitto(node, tmp_path):
    for name in CERTIFICATES:
        issue(tmp_path, name)
    (tmp_path / "trusted").mkdir()
    (tmp_path / "trusted/ca.crt").write_bytes((tmp_path / "ca.pem").read_bytes())
    openssl("rehash", tmp_path / "trusted")
    with contextlib.ExitStack() as stack:
        ports, listeners = {}, []
        for name in [*dict.fromkeys(case[0] for case in CASES), "mutual"]:
            ports[name] = stack.enter_context(broker.reserve_port("127.0.0.1")).getsockname()[1]
            files = tmp_path / name.replace("mutual", "plain")
            listeners += [f"listener {ports[name]} 127.0.0.1", f"certfile {files}.pem", f"keyfile {files}.key"]
        listeners += ["require_certificate true", f"cafile {tmp_path}/ca.pem"]
        cases = [*CASES, ("mutual", "127.0.0.1", {}, "bridge_certfile"), *(
            ("mutual", "127.0.0.1", {"certfile": f"{name}.pem", "keyfile": f"{name}.key"}, error)
            for name, error in (("v1", None), ("v1-below", None), ("forged-v1", "bridge_certfile")))]

        def sections(prefix):
            return [line for number, (name, host, keys, _) in enumerate(cases)
                    for line in section(tmp_path, f"{prefix}{number}", host, ports[name], keys)]

        command = neighbours.debian_mosquitto()
        hub, _ = stack.enter_context(neighbours.mosquitto(tmp_path / "hub", command, *listeners))
        until(lambda: neighbours.is_listening(("127.0.0.1", ports["mutual"])))
        states = stack.enter_context(neighbours.watcher(hub, "$SYS/broker/connection/+/state"))
        stack.enter_context(neighbours.mosquitto(tmp_path / "edge", command, *sections("mosquitto")))
        bridges = edge_with(node, sections("menzil"))
        found = until(lambda: len(got := bridges()) == len(cases)
                      and all(one["state"] != "starting" for one in got.values()) and got)
        for number, case in enumerate(cases):
            one, error = found[f"menzil{number}"], case[3]
            assert error in one.get("error", "") if error else one["state"] == "running", (case, one)
        accepted = {f"{prefix}{number}" for prefix in ("mosquitto", "menzil")
                    for number, case in enumerate(cases) if not case[3]}
        connected = set()
        while not connected >= accepted:
            connected.add(states.message(finish=True).topic.split("/")[3])
        # OpenSSL applies name constraints only to a common name with a dot. Menzil is stricter.
        lenient = [case[0] for case in cases].index("below-constrained")
        assert connected - {f"mosquitto{lenient}"} == accepted


def test_alpn_and_the_lowest_version_are_offered(node, tmp_path):
    for name in "ca", "v1":
        issue(tmp_path, name)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "v1.pem", tmp_path / "v1.key")
    context.set_alpn_protocols(["http/1.1", "x-amzn-mqtt-ca"])
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        lines = []
        for name, listener, keys in (("alpn", first, {"alpn": "x-amzn-mqtt-ca", "tls_version": "tlsv1.2"}),
                                     ("new", second, {"tls_version": "tlsv1.3"})):
            listener.settimeout(rawmqtt.PATIENCE_SECONDS)
            lines += section(tmp_path, name, *listener.getsockname(), keys)
        bridges = edge_with(node, lines)
        with context.wrap_socket(first.accept()[0], server_side=True) as sock:
            assert sock.selected_alpn_protocol() == "x-amzn-mqtt-ca"
            assert sock.recv(1)[0] >> 4 == rawmqtt.CONNECT
        with contextlib.suppress(ssl.SSLError):
            context.wrap_socket(second.accept()[0], server_side=True).close()
        assert "bridge_tls_version" in until(lambda: bridges()["new"].get("error"))
