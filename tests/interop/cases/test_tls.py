"""TLS on every listener: traffic, versions and suites, and new certificates under live connections."""

import contextlib
import os
import pathlib
import queue
import resource
import shutil
import ssl
import subprocess
import sys

import paho.mqtt.client as paho
import pika
import pytest
from mqtt_node import node  # noqa: F401
from tls_fixtures import ANY_PORT, LISTENERS, Pki, api_over, complaint, dial, menzil, pki, rest, until  # noqa: F401

import rawamqp


def echo_by_paho(place, context, transport, payload):
    came = queue.Queue()
    client = paho.Client(paho.CallbackAPIVersion.VERSION2, transport=transport)
    client.tls_set_context(context)
    client.on_connect = lambda *_: client.subscribe("echo", 1)
    client.on_subscribe = lambda *_: client.publish("echo", payload, 1)
    client.on_message = lambda _client, _data, message: came.put(message.payload)
    client.connect(*place)
    client.loop_start()
    try:
        return came.get(timeout=60)
    finally:
        client.disconnect()
        client.loop_stop()


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_stock_clients_on_every_listener(node, pki, version):
    broker = node(f'{pki.printed}[mqtt_listeners.own]\naddress = "{ANY_PORT}"\ntls = true\n', **pki.settings)
    context, body = pki.context(version=version), os.urandom(100_000)
    with pika.BlockingConnection(pika.ConnectionParameters(*broker.place("amqp-tls"),
                                                           ssl_options=pika.SSLOptions(context, "localhost"))) as conn:
        channel = conn.channel()
        channel.confirm_delivery()
        channel.queue_declare("q", durable=True)
        channel.basic_publish("", "q", body, pika.BasicProperties(delivery_mode=2))
        assert channel.basic_get("q", auto_ack=True)[2] == body
    for listener, transport in [("mqtt-tls", "tcp"), ("mqtt.own", "tcp"), ("mqtt-wss", "websockets"),
                                ("http-tls", "websockets")]:
        assert echo_by_paho(broker.place(listener), context, transport, body) == body
    assert api_over(broker, "http-tls", context).get("whoami")["name"] == "guest"
    assert b"rabbitmq_" in api_over(broker, "metrics-tls", context).request("GET", "/metrics").body


def test_an_operator_hears_of_the_authority_and_of_the_end(node, pki):
    broker = node(**pki.settings)
    url = f"https://localhost:{broker.place('http-tls')[1]}"
    assert "--ca-file" in menzil("ctl", "ping", "--url", url).stderr
    with dial(broker, "amqp-tls", pki.context()) as sock:
        end = ssl.cert_time_to_seconds(sock.getpeercert()["notAfter"])
    assert f"\nmenzil_certificate_expiry_timestamp_seconds {end}\n" in broker.api().request("GET", "/metrics").body.decode()


def test_a_reader_whose_socket_was_full_gets_every_byte_and_a_clean_end(node, pki):
    broker = node(**pki.settings)
    reader, writer = (broker.mqtt(name, sock=dial(broker, "mqtt-tls", pki.context())) for name in "rw")
    reader.subscribe(("t", 1))
    payloads = [os.urandom(size) for size in [1, 16_383, 16_384, 16_385, 65_536, 1_500_000] * 8]
    for payload in payloads:
        writer.publish("t", payload, 1)
    assert all(reader.message(finish=True).payload == payload for payload in payloads)
    reader.send(0xE0)
    assert rest(reader.sock) == b""
    writer.sock.unwrap().close()


def test_what_comes_in_one_piece_with_the_handshake_is_read(node, pki):
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = pki.context().wrap_bio(incoming, outgoing, server_hostname="localhost")
    with dial(node(**pki.settings), "amqp-tls") as sock:
        def driven(step):
            while True:
                with contextlib.suppress(ssl.SSLWantReadError):
                    return step()
                sock.sendall(outgoing.read())
                assert incoming.write(sock.recv(65536))

        driven(client.do_handshake)
        client.write(rawamqp.PROTOCOL_HEADER)
        assert b"PLAIN" in driven(client.read)


def offered(broker, listener):
    script = pathlib.Path(__file__).parents[3] / "scripts" / "tls-check"
    lines = subprocess.check_output([sys.executable, script, broker.listening[listener]], text=True, timeout=120)
    return [tuple(line.split()[1:3]) for line in lines.splitlines() if not line.endswith("refused")]


def test_versions_and_suites(node, pki):
    broker = node(**pki.settings)
    for listener in LISTENERS:
        assert [version for version, _ in offered(broker, listener)] == ["TLSv1.2"] * 3 + ["TLSv1.3"] * 3
    broker.reload('tls_versions = ["1.3"]\n'
                  'tls_ciphers = ["TLS_AES_256_GCM_SHA384", "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"]')
    assert offered(broker, "amqp-tls") == [("TLSv1.3", "TLS_AES_256_GCM_SHA384")]


def test_a_reload_under_a_thousand_connections_drops_none(node, pki, tmp_path):
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    broker = node(**pki.settings, tls_client_ca=pki.ca, tls_watch_seconds=0)
    new = Pki(tmp_path / "new")
    old, old_client = pki.context(pki.guest), new.context(pki.guest)
    of_amqp = [broker.amqp(sock=dial(broker, "amqp-tls", old)) for _ in range(500)]
    of_mqtt = [broker.mqtt(f"c{number}", sock=dial(broker, "mqtt-tls", old)) for number in range(500)]
    for client in of_mqtt:
        client.subscribe(("news", 0))
    shutil.copytree(new.folder, pki.folder, dirs_exist_ok=True)
    of_mqtt[0].publish("news", b"before")
    assert "not reloaded" not in broker.reload()
    broker.mqtt("new", sock=dial(broker, "mqtt-tls", new.context(new.guest))).publish("news", b"after")
    with pytest.raises(ssl.SSLCertVerificationError):
        dial(broker, "mqtt-tls", old)
    with pytest.raises(ssl.SSLError, match="ALERT"):
        dial(broker, "mqtt-tls", old_client).recv(1)
    for client in of_mqtt:
        assert {client.message().payload, client.message().payload} == {b"before", b"after"}
        client.abort()
    for conn in of_amqp:
        conn.channel()
        conn.close()


def test_changed_files_are_taken_once_they_go_together(node, pki, tmp_path):
    broker, new = node(**pki.settings, tls_watch_seconds=1), Pki(tmp_path / "new")
    (new.folder / "server.pem").replace(pki.folder / "server.pem")
    until(lambda: "does not match the first certificate" in broker.logged())
    assert "not reloaded" in broker.reload()
    dial(broker, "amqp-tls", pki.context()).close()
    (new.folder / "server.key").replace(pki.folder / "server.key")
    until(lambda: "TLS certificates reloaded" in broker.logged())
    dial(broker, "amqp-tls", new.context()).close()


def test_wrong_settings_are_named(pki, tmp_path):
    for settings, said in [
        (f'amqp_tls = "{ANY_PORT}"', "tls_certificate is not set"),
        (pki.printed.replace("server.key", "server.pem"), "no private key in PEM"),
        (pki.printed.replace("server.pem", "nowhere"), "nowhere: cannot read"),
        (pki.printed + f'tls_client_ca = "{pki.guest}.key"', "no certificate in PEM"),
        (pki.printed + 'tls_ciphers = ["RC4"]', 'tls_ciphers has "RC4"'),
        ('tls_versions = ["1.1"]', "tls_versions"),
        ('tls_client_crl = "x"', "needs tls_client_ca"),
        ('tls_client_optional = ["http"]', 'tls_client_optional has "http"'),
        ('proxy_listeners = ["amqp"]', "needs proxy_trusted"),
        ('proxy_listeners = ["amqps"]', 'proxy_listeners has "amqps"'),
        ('proxy_trusted = ["10.0.0.0/33"]', "proxy_trusted has"),
    ]:
        assert said in complaint(tmp_path, settings)


def test_keys_for_development_are_private_and_never_overwritten(pki):
    assert {key.name: key.stat().st_mode & 0o777 for key in pki.folder.glob("*.key")} == \
        {"server.key": 0o600, "client-guest.key": 0o600}
    assert "already" in menzil("tls", "dev", "--dir", pki.folder).stderr
