"""Logins wait their turn, and a login that cannot be checked is never reported as a wrong password."""

import base64
import concurrent.futures
import contextlib
import signal
import socket

import rawamqp
import rawmqtt
from mqtt_node import node  # noqa: F401
from support.logins import ALL, amqp_code, outcomes
from test_access import rabbit_hash
from tls_fixtures import may, pki  # noqa: F401
from web_service import web_service

# No password matches it, and a check takes about 13 times as long as usual.
SLOW_HASH = f"$argon2id$v=19$m=65536,t=8,p=1${'A' * 22}${'A' * 43}"


def add_users(broker, fast=(), slow=()):
    """The password of the fast ones is `pw`."""
    users = [{"name": name, "password_hash": rabbit_hash("sha256"), "tags": "management"} for name in fast]
    users += [{"name": name, "password_hash": SLOW_HASH, "hashing_algorithm": "argon2id"} for name in slow]
    permissions = [{"user": name, "vhost": "/", **ALL} for name in fast]
    broker.api().post("definitions", {"users": users, "permissions": permissions})


def begin_mqtt(broker, user, level=5):
    client = rawmqtt.Client(*broker.address(), level)
    client.send_connect(f"{user}-{level}", user=user, password="pw")
    return client


def begin_amqp(broker, user):
    conn = rawamqp.Conn.connect(broker.host, broker.port)
    conn.send_bytes(rawamqp.PROTOCOL_HEADER)
    conn.expect(0, "connection.start")
    conn.send(0, "connection.start-ok", client_properties={}, mechanism="PLAIN", response=f"\0{user}\0pw".encode(),
              locale="en_US")
    return conn


def begin_http(broker, user):
    sock = socket.create_connection(broker.place("http"), 60)
    login = base64.b64encode(f"{user}:pw".encode())
    sock.sendall(b"GET /api/whoami HTTP/1.1\r\nHost: localhost\r\nAuthorization: Basic " + login + b"\r\n\r\n")
    return sock


def failed_logins(broker):
    api = broker.api()
    return sum(one["auth_attempts_failed"] for one in api.get("auth/attempts/" + api.get("nodes")[0]["name"]))


def test_a_fleet_waits_its_turn_and_nobody_is_refused(node):
    broker, fleet = node(password_checks_max=1, handshake_timeout_seconds=60), [f"device-{n}" for n in range(400)]
    add_users(broker, [*fleet, "app", "operator"], ["slow"])
    first = begin_mqtt(broker, "slow")
    clients = [begin_mqtt(broker, user) for user in fleet]
    app, operator = begin_amqp(broker, "app"), begin_http(broker, "operator")
    app.expect(0, "connection.tune")
    assert operator.recv(12) == b"HTTP/1.1 200"
    assert [client.connack().reason for client in clients] == [0] * len(fleet)
    assert first.connack().reason == 0x86
    broker.kill9()


def test_a_fleet_may_connect_faster_than_it_is_accepted(node):
    broker = node()
    broker.process.send_signal(signal.SIGSTOP)
    try:
        clients = [begin_mqtt(broker, "guest") for _ in range(400)]
    finally:
        broker.process.send_signal(signal.SIGCONT)
    assert {client.connack().reason for client in clients} == {0x86}
    broker.kill9()


def test_other_protocols_do_not_wait_behind_a_fleet(node):
    broker, fleet = node(password_checks_max=1, handshake_timeout_seconds=60), [f"slow-{n}" for n in range(150)]
    add_users(broker, ["app"], fleet)
    clients = [begin_mqtt(broker, user) for user in fleet]
    assert amqp_code(broker, user="app", password="pw") == 200
    assert failed_logins(broker) < len(clients) // 2
    broker.kill9()


def test_a_login_whose_turn_does_not_come_is_told_to_try_again(node):
    broker, slow = node(password_checks_max=1, handshake_timeout_seconds=1), [f"slow-{n}" for n in range(150)]
    add_users(broker, ["device", "app", "operator"], slow)
    begins = [begin_mqtt, begin_amqp, begin_http]
    ahead = [begins[number % 3](broker, user) for number, user in enumerate(slow)]
    new, old = begin_mqtt(broker, "device"), begin_mqtt(broker, "device", level=4)
    app, operator = begin_amqp(broker, "app"), begin_http(broker, "operator")
    assert (new.connack().reason, old.connack().reason) == (0x89, 3)
    assert "try again" in app.expect_connection_close(320).reply_text
    assert operator.recv(12) == b"HTTP/1.1 503"
    assert failed_logins(broker) < len(ahead) // 2, "a login that was not checked has not failed"
    broker.kill9()


def test_refusals_in_a_storm_get_no_log_line_each(node):
    broker, count = node(), 200
    for _ in range(count):
        assert outcomes(broker, "guest", "outdated") == [403, 0x04, 401]
    lines = [line for line in broker.logged().splitlines() if "refused" in line.lower()]
    periods = {line[:18] for line in lines}
    # The limit counts periods of ten seconds of uptime, each of which overlaps two of the clock.
    assert 0 < len(lines) <= 100 * (len(periods) + 1) and len(lines) < 3 * count


def test_the_guessing_limit_does_not_tell_right_passwords_from_wrong_ones(node):
    broker = node(login_failures_max=2)
    add_users(broker, ["ada"])
    assert outcomes(broker, "ada", "pw") == [200, 0, 200]
    assert outcomes(broker, "ada", "one") == outcomes(broker, "ada", "two") == [403, 4, 401]
    assert outcomes(broker, "ada", "pw") == outcomes(broker, "ada", "three") == [320, 3, 503]


def test_many_guesses_at_once_get_no_more_checks(node):
    broker = node(login_failures_max=3)
    add_users(broker, ["ada"])
    with concurrent.futures.ThreadPoolExecutor(20) as pool:
        reasons = list(pool.map(lambda n: broker.knock(user="ada", password=f"guess-{n}").reason, range(20)))
    assert sorted(reasons) == [0x86] * 3 + [0x9F] * 17


def test_an_unreachable_issuer_is_no_wrong_token(node, pki):
    parts = b'{"alg":"RS256","kid":"k"}', b'{"sub":"ada"}', b"signature"
    token = ".".join(base64.urlsafe_b64encode(part).decode().rstrip("=") for part in parts)
    with web_service(pki, lambda *_: (500, "")) as url:
        broker = node(f'[oauth2]\nresource_server_id = "mq"\njwks_uri = "{url}"', auth_backends="oauth2,internal",
                      auth_ca=pki.ca)
        with concurrent.futures.ThreadPoolExecutor() as pool:
            amqp = pool.submit(amqp_code, broker, user="ada", password=token)
            assert broker.api("ada", token).request("GET", "whoami").status == 503
            assert amqp.result() == 320


def test_a_new_secret_of_a_password_user_is_accepted_and_grants_nothing(node):
    broker = node()
    add_users(broker, ["ada"])
    broker.api().put("permissions/%2F/ada", ALL | {"configure": "^own$"})
    with contextlib.closing(broker.amqp(user="ada", password="pw")) as conn:
        for secret in ("another", "guest", ""):
            conn.call(0, "connection.update-secret", new_secret=secret)
        assert [may(conn, "queue.declare", queue=name, durable=True) for name in ("own", "other")] == [True, False]
    assert [amqp_code(broker, user="ada", password=one) for one in ("another", "pw")] == [403, 200]
