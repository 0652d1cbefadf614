"""O06: who never finishes a handshake, or asks for new keys without end, harms nobody else."""

import collections
import contextlib
import subprocess

import pytest
from mqtt_node import node  # noqa: F401
from tls_fixtures import LISTENERS, dial, logs_in, pki, rest, until  # noqa: F401

import rawamqp

HALF_A_HELLO = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(100)
NO_HANDSHAKES = [b"", HALF_A_HELLO, rawamqp.PROTOCOL_HEADER, b"\x10\x0c\0\4MQTT\4\2\0\0\0\0"]


def crowd(broker):
    return [dial(broker, listener, first=first) for first in NO_HANDSHAKES for listener in LISTENERS * 40]


def test_a_good_client_is_served_while_others_stall(node, pki):
    broker = node(**pki.settings, handshake_timeout_seconds=3600)
    others = crowd(broker)
    assert logs_in(broker, sock=dial(broker, "amqp-tls", pki.context()))
    assert broker.knock(sock=dial(broker, "mqtt-tls", pki.context())).reason == 0
    until(lambda: "did not start a TLS handshake" in broker.logged())
    for sock in others:
        sock.close()


def test_they_go_at_the_deadline_with_few_lines_in_the_log(node, pki):
    broker = node(**pki.settings, handshake_timeout_seconds=1)
    for sock in crowd(broker):
        assert rest(sock)[:1] in (b"", b"\x15")
    seconds = collections.Counter(line[:19] for line in broker.logged().splitlines() if "listener=amqp_tls" in line)
    # Ten in a second of uptime, which is not one of the clock; and a line may be written late.
    assert max(seconds.values()) <= 30


def test_handshakes_at_once_are_bounded(node, pki):
    broker = node(**pki.settings, handshake_timeout_seconds=3600, connections_max=2)
    with dial(broker, "amqp-tls"), dial(broker, "amqp-tls"), dial(broker, "amqp-tls"):
        until(lambda: "pending handshakes has reached" in broker.logged())


@pytest.mark.parametrize("version, key, said", [("-tls1_2", b"R\n", b"no renegotiation"), ("-tls1_3", b"K\n", b"KEYUPDATE")])
def test_asking_for_new_keys_in_a_loop_ends_the_connection(node, pki, version, key, said):
    broker = node(**pki.settings, handshake_timeout_seconds=3600, log_level="debug")
    command = ["openssl", "s_client", "-brief", version, "-connect", broker.listening["mqtt-tls"]]
    with subprocess.Popen(command, bufsize=0, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as client:
        def has_ended():
            with contextlib.suppress(BrokenPipeError):
                client.stdin.write(key)
            return client.poll() is not None

        until(has_ended)
        assert said in client.stderr.read()
    if version == "-tls1_3":
        until(lambda: "TooManyKeyUpdateRequests" in broker.logged())
