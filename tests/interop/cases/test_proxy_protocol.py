"""Behind a proxy a client is where the proxy says, and only proxies that are trusted may say."""

import socket
import struct

import pytest
from mqtt_node import node  # noqa: F401
from tls_fixtures import api_over, dial, logs_in, pki, rest  # noqa: F401

import rawamqp

SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"


def v1(source):
    return f"PROXY TCP{6 if ':' in source else 4} {source} {source} 4711 5672\r\n".encode()


def v2(source):
    family, code = (socket.AF_INET6, 0x21) if ":" in source else (socket.AF_INET, 0x11)
    body = socket.inet_pton(family, source) * 2 + struct.pack(">HH", 4711, 5672) + b"\x04\0\2no"
    return SIGNATURE + struct.pack(">BBH", 0x21, code, len(body)) + body


@pytest.fixture
def proxied(node, pki):
    return node(**pki.settings, proxy_listeners="amqp,mqtt,http,amqp_tls,mqtt_tls,http_tls",
                proxy_trusted="127.0.0.0/31,::1")


@pytest.mark.parametrize("suffix", ["", "-tls"])
def test_what_is_for_loopback_only_goes_by_the_client(proxied, pki, suffix):
    near = [v1("127.0.0.1"), v2("127.0.0.1"), v1("::1"), v2("::1")]
    far = [v1("192.0.2.1"), v2("192.0.2.2"), v1("2001:db8::1"), v2("2001:db8::2"), b"PROXY UNKNOWN\r\n",
           SIGNATURE + b"\x20\0\0\0"]
    for header in near + far:
        way = (pki.context() if suffix else None, header)
        assert (logs_in(proxied, sock=dial(proxied, "amqp" + suffix, *way)),
                logs_in(proxied, sock=dial(proxied, "amqp" + suffix, *way), mechanism="ANONYMOUS"),
                proxied.knock(sock=dial(proxied, "mqtt" + suffix, *way)).reason,
                api_over(proxied, "http" + suffix, *way).request("GET", "whoami").status) == \
            ((True, True, 0, 200) if header in near else (False, False, 0x87, 401)), header
    for peer in ["192.0.2.1", "192.0.2.2", "[2001:db8::1]", "[2001:db8::2]"]:
        assert f"{peer}:4711" in proxied.logged()


def test_a_header_may_come_byte_by_byte(proxied):
    for header in v1("::1"), v2("::1"):
        sock = dial(proxied, "amqp")
        for byte in header:
            sock.sendall(bytes([byte]))
        assert logs_in(proxied, sock=sock)


def test_strangers_and_wrong_headers_hear_nothing(proxied):
    assert rest(dial(proxied, "amqp", first=v1("127.0.0.1") + rawamqp.PROTOCOL_HEADER, source="127.0.0.2")) == b""
    for wrong in [b"", b"PROXY \r\n", b"PROXY UNKNOWN " + b"x" * 92 + b"\r\n", v1("::1").replace(b"TCP6", b"TCP4"),
                  v1("::1").replace(b"4711", b"65536"), SIGNATURE + b"\x21\x11\0\4\x7f\0\0\1",
                  SIGNATURE + b"\x31\0\0\0", v2("::1").replace(b"QUIT", b"QUIZ")]:
        assert rest(dial(proxied, "amqp", first=wrong + rawamqp.PROTOCOL_HEADER)) == b"", wrong
