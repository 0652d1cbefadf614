"""Certificates, nodes that have them, and clients of these."""

import contextlib
import http.client
import os
import socket
import ssl
import subprocess
import time

import pytest

import management
import rawamqp

LISTENERS = ["amqp-tls", "mqtt-tls", "mqtt-wss", "http-tls", "metrics-tls"]
ANY_PORT = "127.0.0.1:0"


def menzil(*words):
    if not os.environ.get("INTEROP_BINARY"):
        pytest.skip("about Menzil's own settings")
    return subprocess.run([os.environ["INTEROP_BINARY"], *words], capture_output=True, text=True, timeout=60)


def complaint(folder, settings):
    """Why a server with that settings file does not start."""
    (folder / "wrong.toml").write_text(settings)
    done = menzil("server", "--config", folder / "wrong.toml", "--data-dir", folder / "data")
    assert done.returncode != 0 and not (folder / "data").exists()
    return done.stderr


def openssl(*words, **options):
    return subprocess.run(["openssl", *words], capture_output=True, check=True, timeout=60, **options).stdout


def until(holds):
    deadline = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.05)


class Pki:
    """What `menzil tls dev` makes."""

    def __init__(self, folder):
        self.folder, self.ca, self.guest = folder, folder / "ca.pem", folder / "client-guest"
        made = menzil("tls", "dev", "--dir", folder)
        assert made.returncode == 0, made.stderr
        self.printed = made.stdout
        self.settings = {name.replace("-", "_"): ANY_PORT for name in LISTENERS}
        self.settings |= {"tls_certificate": folder / "server.pem", "tls_key": folder / "server.key"}

    def context(self, client=None, version=ssl.TLSVersion.TLSv1_3):
        """`client` is the path of a certificate and its key, without their endings."""
        context = ssl.create_default_context(cafile=self.ca)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        context.options &= ~ssl.OP_IGNORE_UNEXPECTED_EOF
        context.maximum_version = version
        if client:
            context.load_cert_chain(f"{client}.pem", f"{client}.key")
        return context


@pytest.fixture
def pki(tmp_path):
    return Pki(tmp_path / "tls")


def dial(broker, listener, context=None, first=b"", source=None):
    """A socket that has said `first`, and then made its handshake if there is a context."""
    sock = socket.create_connection(broker.place(listener), 60, source and (source, 0))
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.sendall(first)
    return context.wrap_socket(sock, server_hostname="localhost", suppress_ragged_eofs=False) if context else sock


def rest(sock):
    """All that still comes before the server closes it."""
    said = b""
    with sock, contextlib.suppress(ConnectionError):
        while more := sock.recv(4096):
            said += more
    return said


def api_over(*way, **options):
    """The API, over what `dial` makes of these."""
    def connect():
        connection = http.client.HTTPConnection("localhost")
        connection.sock = dial(*way, **options)
        return connection

    api = management.Api("localhost")
    api.connect = connect
    return api


def logs_in(broker, refusal=403, **options):
    """Over AMQP. Any other end than that refusal is raised."""
    try:
        broker.amqp(**options).close()
        return True
    except rawamqp.ConnectionClosed as closed:
        assert closed.reply_code == refusal, closed
        return False


def may(conn, method, **arguments):
    """Whether that is allowed, on a channel of its own."""
    channel = conn.channel()
    try:
        conn.call(channel, method, **arguments)
        return True
    except rawamqp.ChannelClosed as closed:
        assert closed.reply_code == 403, closed
        return False
