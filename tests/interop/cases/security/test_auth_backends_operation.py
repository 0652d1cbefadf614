"""RabbitMQ's commands and keys for the HTTP backend, which is an optional feature."""

import contextlib
import threading
import time

import pytest

import rawamqp
import rawmqtt
from cluster import Cluster
from command_line import Ctl, menzil
from conftest import declare, get_all, put
from management import Refused
from mqtt_fixtures import durable
from mqtt_node import node  # noqa: F401
from support.alert_receiver import COLLECTION, RULE, listed, receiver, send_reading  # noqa: F401
from support.cluster_traffic import move
from support.config_files import Directory, logs_in, started
from support.http_backend import PATIENT, backend  # noqa: F401
from support.polling import until
from support.revocation import publish, receive_first, session
from support.stops import amqp, binary  # noqa: F401
from support.system_events import GUEST, event, subscribed
from test_auth_backends import needs, service_paths
from test_catalog import ADA
from tls_fixtures import may, pki  # noqa: F401
from web_service import web_service

# Longer than the period of retries, and than a move waits for a client.
DELAY_SECONDS = 3.5


def test_open_connections_ask_their_backend_again(node, pki, tmp_path):
    needs("http", tmp_path)
    denied = set()
    with web_service(pki, lambda _, form: "deny" if form.get("name") in denied else "allow") as url:
        server = node(service_paths(url), auth_backends="http", auth_ca=pki.ca)
        with server.amqp(user="ada", password="pw") as conn:
            assert may(conn, "queue.declare", queue="q", durable=True)
            denied.add("q")
            Ctl(server)("clear_auth_backend_cache")
            assert not may(conn, "queue.declare", queue="q", durable=True)


def test_a_failed_permission_check_is_repeated(node, pki, tmp_path):
    needs("http", tmp_path)
    failures = [(503, "")]
    with web_service(pki, lambda path, _: failures.pop() if failures and path == "/resource" else "allow") as url:
        server = node(service_paths(url), auth_backends="http", auth_ca=pki.ca)
        with server.amqp(user="ada", password="pw") as conn:
            assert may(conn, "queue.declare", queue="q", durable=True) and not failures


def test_an_unavailable_backend_denies_and_suspends_nothing(node, pki, tmp_path):
    needs("http", tmp_path)
    failing, ada = set(), {"user": "ada", "password": "pw"}
    with web_service(pki, lambda _, form: (503, "") if form.get("name") in failing else "allow management") as url:
        server = node(service_paths(url), auth_backends="internal,http", auth_ca=pki.ca)
        subscriber, conn = server.mqtt("c", **ada, **durable(5)), server.amqp(**ada)
        subscriber.subscribe(("t", 1))
        channel = conn.channel()
        conn.call(channel, "queue.declare", queue="q", durable=True, auto_delete=True)
        conn.call(channel, "basic.consume", queue="q")
        failing.update(["amq.topic", "q"])
        Ctl(server)("clear_auth_backend_cache")
        with pytest.raises(rawamqp.ConnectionClosed, match="320"):
            conn.call(channel, "queue.purge", queue="q")
        subscriber.send(0x30, rawmqtt.text("t") + b"\0")
        assert subscriber.closed() == 0x8B
        assert server.knock("c", **ada, **durable(5)).reason == 0x88
        assert server.api().as_user("ada", "pw").request("DELETE", "queues/%2F/q").status == 503
        assert not server.api().get("queues/%2F/q")["on_hold"]
        server.mqtt(user="guest", password="guest").publish("t", b"meanwhile", 1)
        failing.clear()
        assert server.mqtt("c", **ada, **durable(5)).payloads(1) == [b"meanwhile"]


def test_a_review_waits_for_the_backend_without_closing_or_blocking_clients(node, pki, tmp_path):
    needs("http", tmp_path)
    verdicts, asked = ["allow"], []

    def answer(_, form):
        asked.append(form.get("name"))
        return verdicts[-1]

    with web_service(pki, answer) as url:
        server = node(service_paths(url), auth_backends="internal,http", auth_ca=pki.ca)
        subscriber, conn = server.mqtt("c", **ADA, **durable(5)), server.amqp(**ADA)
        subscriber.subscribe(("t", 1))
        channel = conn.channel()
        conn.call(channel, "queue.declare", queue="q", exclusive=True)
        conn.call(channel, "basic.consume", queue="q")
        verdicts.append((503, ""))
        asked.clear()
        server.reload()
        until(lambda: asked.count("q") > 1, limit=60)
        conn.channel()
        subscriber.ping()
        publish(server, "t", b"meanwhile")
        assert subscriber.payloads(1) == [b"meanwhile"]
        assert server.api().get("queues/%2F/q")["consumers"] == 1
        verdicts.append("deny")
        until(lambda: server.api().get("queues/%2F/q")["consumers"] == 0, limit=60)


def suspended(server):
    return [one["suspended"] for one in session(server)["subscription_details"]]


def test_a_partial_review_discards_nothing_and_a_denied_filter_is_checked_again(node, pki, tmp_path):
    needs("http", tmp_path)
    verdicts = {}
    with web_service(pki, lambda _, form: verdicts.get(form.get("routing_key"), "allow")) as url:
        paths = f'{service_paths(url)}topic_path = "{url}/topic"\n'
        server = node(paths, auth_backends="internal,http", auth_ca=pki.ca)
        client = server.mqtt("c", **ADA, **durable(5))
        client.subscribe(("a", 1), ("b", 1))
        client.disconnect()
        publish(server, "a", b"1", b"2", b"3")
        client, first = receive_first(server)
        verdicts.update(a="deny", b=(503, ""))
        server.reload()
        until(lambda: suspended(server) == [True, False], limit=60)
        server.reload()
        client.send_ack(rawmqtt.PUBACK, first.packet_id)
        client.silence()
        assert session(server)["queued"] == 2
        verdicts.update(b="deny")
        until(lambda: all(one["suspended"] for one in session(server)["subscription_details"]), limit=60)
        verdicts.clear()
        until(lambda: session(server)["queued"] < 2, limit=180)
        assert client.payloads(2) == [b"2", b"3"]


@pytest.mark.parametrize("order", ["failure", "late", "subscribe", "never"])
def test_a_backlog_is_discarded_only_after_a_confirmed_denial(node, pki, tmp_path, order):
    needs("http", tmp_path)
    denied, once = set(), {}

    def answer(_, form):
        key = form.get("routing_key")
        return once.pop(key, "deny" if key in denied else "allow")

    with web_service(pki, answer) as url:
        paths = f'{service_paths(url)}topic_path = "{url}/topic"\n'
        server = node(paths, auth_backends="internal,http", auth_ca=pki.ca)
        client = server.mqtt("c", **ADA, **durable(5))
        client.subscribe(("a", 1), ("b", 1))
        client.disconnect()
        publish(server, "b", b"1")
        publish(server, "a", b"2")
        denied.update("ab")
        client = server.mqtt("c", **ADA, **durable(5))
        client.silence()
        denied.difference_update("a" if order == "never" else "ab")
        if order == "subscribe":
            client.subscribe(("other", 1))
        else:
            once["b"] = (503, "") if order == "failure" else "deny"
            server.reload()
        until(lambda: session(server)["queued"] == 0, limit=60)
        expected = [b"2"] if order == "never" else [b"1", b"2"]
        assert client.payloads(len(expected)) == expected


@pytest.fixture
def nodes(backend, tmp_path, monkeypatch):
    config = tmp_path / "backend.toml"
    config.write_text(backend.settings)
    monkeypatch.setenv("MENZIL_CONFIG", str(config))
    with Cluster(3, [f"{key}={value}" for key, value in PATIENT.items()], binary()) as cluster:
        yield cluster


def test_brief_connections_get_the_messages_behind_a_denied_backlog(node, backend):
    server = node(backend.settings, **PATIENT)
    client = server.mqtt("c", **ADA, **durable(5))
    client.subscribe(("a", 1), ("b", 1))
    client.disconnect()
    publish(server, "b", b"forbidden")
    publish(server, "a", b"permitted")
    backend.answer = lambda _, form: "deny" if form.get("routing_key") == "b" else "allow"

    def receive_briefly():
        device = server.mqtt("c", **ADA, **durable(5))
        device.sock.settimeout(0.5)
        with device.sock, contextlib.suppress(TimeoutError):
            return device.message().payload
        return None

    assert until(receive_briefly, limit=60) == b"permitted"


@pytest.mark.parametrize("slow", ["earlier_check", "failure"])
def test_the_retries_of_a_check_count_from_its_first_failure(node, backend, slow):
    failure = (503, "")
    answers = [(DELAY_SECONDS, failure)] if slow == "failure" else [(DELAY_SECONDS, "allow"), (0, failure)]

    def answer(path, _):
        delay, verdict = answers.pop(0) if answers and path == "/topic" else (0, "allow")
        time.sleep(delay)
        return verdict

    backend.answer = answer
    server = node(backend.settings, **PATIENT)
    client = server.mqtt("c", **ADA, **durable(5))
    client.sock.settimeout(60)
    client.subscribe(("a", 1), ("b", 1))
    assert suspended(server) == [False, False] and not answers


def test_repeated_cache_clears_keep_no_filter_from_being_checked(node, backend):
    server = node(backend.settings, **PATIENT)
    client = server.mqtt("c", **ADA, **durable(5))
    client.subscribe(("a", 1), ("b", 1), ("z", 1))

    def answer(_, form):
        key = form.get("routing_key")
        if key in ("a", "b") and not any(suspended(server)):
            Ctl(server)("clear_auth_backend_cache")
        return "deny" if key == "z" else "allow"

    backend.answer = answer
    Ctl(server)("clear_auth_backend_cache")
    until(lambda: suspended(server) == [False, False, True], limit=120)


def transient_clients(amqp, entry):  # noqa: F811
    """An AMQP and an MQTT client, whose queue and session end with their connections."""
    conn = amqp(entry, **ADA)
    declare(conn, 1, "own", exclusive=True)
    put(conn, "own", b"kept")
    device = rawmqtt.Client.connect(*entry.address("mqtt"), "device", 5, **ADA)
    device.sock.settimeout(60)
    device.subscribe(("t", 1))
    return conn, device


@pytest.mark.parametrize("failing", ["vhost", "resource"])
def test_a_failed_check_during_a_drain_closes_no_client(nodes, backend, amqp, failing):  # noqa: F811
    conn, device = transient_clients(amqp, nodes.followers()[0])
    declare(conn, 1, "consumed", exclusive=True)
    conn.call(1, "basic.consume", queue="consumed")
    failures = {(f"/{failing}", client_id): (503, "") for client_id in (None, "device")}
    backend.answer = lambda path, form: failures.pop((path, form.get("client_id")), "allow")
    nodes.leader().ctl("drain")
    until(lambda: not failures, limit=60)
    assert get_all(conn, 1, "own") == [b"kept"]
    conn.publish(1, "amq.topic", "t", b"after")
    assert device.payloads(1) == [b"after"]


def test_a_move_keeps_the_leaders_clients_that_wait_for_the_backend(nodes, backend, amqp):  # noqa: F811
    successor = nodes.followers()[0]
    conn, device = transient_clients(amqp, nodes.leader())
    waiting = threading.Semaphore(0)

    def answer(path, form):
        if path == "/topic" and form["permission"] == "write":
            waiting.release()
            time.sleep(DELAY_SECONDS)
        return "allow"

    backend.answer = answer
    conn.publish(1, "amq.topic", "t", b"amqp")
    device.publish("t", b"mqtt")
    assert waiting.acquire(timeout=60) and waiting.acquire(timeout=60)
    move("/", successor)
    assert get_all(conn, 1, "own") == [b"kept"]
    assert sorted(device.payloads(2)) == [b"amqp", b"mqtt"]
    device.silence()


def test_a_declaration_that_waits_for_the_backend_cancels_a_move(nodes, backend, amqp):  # noqa: F811
    leader, successor = nodes.leader(), nodes.followers()[0]
    conn, device = transient_clients(amqp, leader)
    is_asked, may_answer = threading.Event(), threading.Event()

    def answer(_, form):
        if form.get("name") == "slow":
            is_asked.set()
            may_answer.wait(60)
        return "allow"

    backend.answer = answer
    with rawamqp.Conn.open(successor.target()) as tunnelled:
        conn.send(1, "queue.declare", queue="slow", durable=True)
        assert is_asked.wait(60)
        with pytest.raises(Refused, match="unfinished request"):
            move("/", successor)
        may_answer.set()
        conn.expect(1, "queue.declare-ok", timeout=60)
        tunnelled.publish(tunnelled.channel(), "amq.topic", "t", b"after")
        assert device.payloads(1) == [b"after"]
    assert nodes.leader() is leader and get_all(conn, 1, "own") == [b"kept"]


def test_the_http_api_has_its_own_backends(pki, tmp_path):
    needs("http", pki.folder)

    def answer(_, form):
        return "allow administrator" if form["username"] == "operator" else "deny"

    with web_service(pki, answer) as url:
        conf = "http_dispatch.auth_backends.1 = http\n"
        conf += "".join(f"auth_http.{name}_path = {url}/{name}\n" for name in ("user", "vhost", "resource"))
        conf += f"auth_http.ssl_options.cacertfile = {pki.ca}\n"
        with started(Directory(tmp_path), conf) as server:
            logins = [("guest", "guest"), ("operator", "any")]
            assert [logs_in(server.ports, *one) for one in logins] == [True, False]
            assert [server.api.as_user(*one).request("GET", "whoami").status for one in logins] == [401, 200]
            menzil("ctl", "--data-dir", tmp_path / "data", "authenticate_user", "guest", "guest")


def test_alerts_wait_for_a_backend_only_for_its_own_users(node, backend, receiver):
    server = node(backend.settings, **PATIENT, alert_url=receiver.url)
    api, released = server.api(), threading.Event()
    api.put("ingest-rules/%2F/readings", RULE)
    ada, guest = [subscribed(server.mqtt(**login), "$SYS/alerts/reading/#") for login in (ADA, GUEST)]
    backend.answer = lambda *_: released.wait() and "allow"
    try:
        for device in "a", "b":
            send_reading(api, device, 12)
            receiver.wait(f"{COLLECTION}:warm:cold/{device}")
            assert event(guest)["topic"] == f"cold/{device}"
    finally:
        released.set()
    assert [event(ada)["topic"] for _ in range(2)] == ["cold/a", "cold/b"]

    backend.answer = lambda path, _: {"/user": "allow monitoring", "/vhost": "deny"}.get(path, "allow")
    assert not listed(api.as_user("bob", "pw"), f"{COLLECTION}:warm")
