"""Every option of a `connection` section in mosquitto 2.0 and 2.1 is applied, ignored or refused."""

import tomllib

import pytest

from tls_fixtures import menzil

SAME = object()

# The line, and the key and value that it becomes. test_bridge_limits.py, test_bridge_certificates.py and
# test_outgoing_bridges.py show their effects.
APPLIED = [
    ("addresses a:1 ::1:2 # a comment", "address", ["a:1", "::1:2"]),
    ("bridge_alpn x-amzn-mqtt-ca", SAME, "x-amzn-mqtt-ca"),
    ("bridge_attempt_unsubscribe false", SAME, False),
    ("bridge_bind_address 127.0.0.2", SAME, "127.0.0.2"),
    ("bridge_cafile /ca.pem", SAME, "/ca.pem"),
    ("bridge_capath /certs", SAME, "/certs"),
    ("bridge_certfile /edge.pem", SAME, "/edge.pem"),
    ("bridge_fatal_sub_errors true", SAME, True),
    ("bridge_insecure true", SAME, True),
    ("bridge_keyfile /edge.key", SAME, "/edge.key"),
    ("bridge_max_packet_size 1000", SAME, 1000),
    ("bridge_outgoing_retain false", SAME, False),
    ("bridge_protocol_version mqttv50 # a comment", SAME, "mqttv50"),
    ("bridge_receive_maximum 5", SAME, 5),
    ("bridge_session_expiry_interval 60", SAME, 60),
    ("bridge_tls_use_os_certs true", SAME, True),
    ("bridge_tls_version tlsv1.1", SAME, "tlsv1.1"),
    ("cleansession true", SAME, True),
    ("clientid old", "remote_clientid", "old"),
    ("keepalive_interval 2 # too low", SAME, 5),
    ("local_cleansession false", SAME, False),
    ("local_clientid here", SAME, "here"),
    ("notification_topic state", SAME, "state"),
    ("notifications false", SAME, False),
    ("notifications_local_only true", SAME, True),
    ("password old", "remote_password", "old"),
    ("remote_clientid edge", SAME, "edge"),
    ("remote_password two words", SAME, "two words"),
    ("remote_username ada", SAME, "ada"),
    ("restart_timeout 0", SAME, [1, 1]),
    ("restart_timeout 20 # a comment", SAME, [20, 20]),
    ("restart_timeout 5 60", SAME, [5, 60]),
    ("round_robin true", SAME, True),
    ("start_type automatic", SAME, "automatic"),
    ("start_type once", SAME, "once"),
    ('topic a/# both 2 "" b/', SAME, ["t", 'a/# both 2 "" b/']),
    ("try_private false", SAME, False),
    ("username old", "remote_username", "old"),
]

# The line, and a part of the reason.
IGNORED = [
    ("bridge_ciphers DEFAULT", "forward secrecy"),
    ("bridge_ciphers_tls1.3 TLS_AES_256_GCM_SHA384", "forward secrecy"),
    ("bridge_max_topic_alias 10", "whole topic names"),
    ("bridge_reload_type immediate", "next start"),
    ("bridge_retry_count 3", "no such key"),
    ("bridge_tcp_keepalive 10 5 3", "keepalive_interval"),
    ("bridge_tcp_user_timeout 1000", "keepalive_interval"),
    ("idle_timeout 60", "stays connected"),
    ("local_password secret", "only its topic lines"),
    ("local_username ada", "only its topic lines"),
    ("start_type lazy", "stays connected"),
    ("start_type manual", "starts with the server"),
    ("threshold 10", "stays connected"),
]
REFUSED = [
    ("bridge_cafil /ca.pem", "no such key"),
    ("bridge_identity edge", "no pre-shared keys"),
    ("bridge_psk 00ff", "no pre-shared keys"),
    ("bridge_require_ocsp true", "OCSP"),
    ("bridge_tls_version tlsv1", "tlsv1.2, tlsv1.3"),
    ("restart_timeout 9 3", "the shortest and the longest"),
    ("start_type sometimes", "automatic, once"),
]


def translate(folder, lines):
    """Gives each line a bridge of its own."""
    sections = (f"connection b{number}\naddress hub\ntopic t\nbridge_certfile /own.pem\n{line}\n"
                for number, line in enumerate(lines))
    (folder / "mosquitto.conf").write_text("".join(sections))
    return menzil("server", "--config", folder / "mosquitto.conf", "--print-config")


def test_applied_options(tmp_path):
    done = translate(tmp_path, [line for line, *_ in APPLIED] + ["bridge_require_ocsp false"])
    assert done.returncode == 0 and "no effect" not in done.stdout, done.stderr
    for (line, key, value), bridge in zip(APPLIED, tomllib.loads(done.stdout)["mqtt_bridges"][:-1], strict=True):
        assert bridge[line.split()[0] if key is SAME else key] == value, line


def test_ignored_options(tmp_path):
    done = translate(tmp_path, [line for line, _ in IGNORED])
    assert done.returncode == 0, done.stderr
    for line, reason in IGNORED:
        assert any(f"{line.split()[0]} has no effect" in said and reason in said for said in done.stdout.splitlines())


@pytest.mark.parametrize(("line", "reason"), REFUSED)
def test_refused_options(tmp_path, line, reason):
    done = translate(tmp_path, [line])
    assert done.returncode != 0 and f"{line.split()[0]}: " in done.stderr and reason in done.stderr, done.stderr
