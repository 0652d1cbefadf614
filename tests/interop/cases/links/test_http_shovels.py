"""Shovels with an HTTP destination. tests/soak/test_http_shovels.py measures their speed."""

import base64
import contextlib
import hmac
import json
import re
import socket
import ssl
import threading

import pytest

from cluster import Cluster
from mqtt_node import node  # noqa: F401
from support.http_receiver import Receiver, response
from support.links import ALL, Site, Wire, ends, first_copies, numbers
from support.polling import until
from tls_fixtures import complaint, menzil, pki  # noqa: F401

PARAMETER, LINK = "parameters/shovel/%2F/s", "links/%2F/shovel:s"
SOURCE = {"src-uri": "amqp://", "src-queue": "a"}
DEAD_LETTERING = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}


@pytest.fixture
def here(node):
    return Site(node())


@pytest.fixture
def receiver():
    with contextlib.closing(Receiver()) as receiver:
        yield receiver


def shovel(site, url, **keys):
    site.shovel(**{"src_queue": "a", "dest_uri": url, "reconnect_delay": 0.1} | keys)


def reports(site, text):
    until(lambda: text in (site.status().get("last_error") or ""), text)


def ctl(site, *words):
    done = menzil("ctl", "--data-dir", site.server.data, *words)
    assert done.returncode == 0, done.stderr
    return done.stdout


def user(site, name, tags="policymaker"):
    site.api.put(f"users/{name}", {"password": "pw", "tags": tags})
    site.api.put(f"permissions/%2F/{name}", ALL)
    return site.api.as_user(name, "pw")


def test_a_request_is_signed_and_its_headers_stay_text(here, receiver):
    here.declare("a", exchange="amq.topic", key="#")
    bodies = [b"\x00\xff", b"", b"x" * 700_000]
    headers = {"n": 7, "a b\r\n": "1\r\nOther: ü%", "Shovel": "x", "api_key": "x", "Forwarded-For": "x"}
    here.publish("k\r\n.é", bodies, "amq.topic", content_type="text/plain", content_encoding="utf-8", message_id="m",
                 headers=headers)
    shovel(here, receiver.url.replace("//", "//u:p%40@") + "/in?a=1", dest_headers={"X-Api-Key": "fixed"},
           dest_signature_secret="whsec_" + base64.b64encode(b"key").decode())
    here.reaches(forwarded=3, dest_protocol="http")
    assert receiver.accepted == bodies
    for line, got, body in receiver.requests:
        key = got.pop("idempotency-key")
        signed = f"{key}.{got.pop('webhook-timestamp')}.".encode() + body
        assert line == "POST /in?a=1 HTTP/1.1"
        assert got == {
            "host": receiver.url.removeprefix("http://"), "user-agent": "menzil", "authorization": "Basic dTpwQA==",
            "content-type": "text/plain", "content-length": str(len(body)), "x-message-id": "m", "x-shovel": "s",
            "x-exchange": "amq.topic", "x-routing-key": "k%0D%0A.%C3%A9", "x-api-key": "fixed", "x-n": "7",
            "x-a%20b%0d%0a": "1%0D%0AOther: %C3%BC%25", "x-header-shovel": "x", "x-header-api_key": "x",
            "x-header-forwarded-for": "x", "webhook-id": key,
            "webhook-signature": "v1," + base64.b64encode(hmac.digest(b"key", signed, "sha256")).decode()}


def test_failures_and_a_kill_keep_every_message_its_order_and_its_key(here, receiver):
    here.declare("a", {"x-queue-type": "quorum", "x-delivery-limit": 0, "x-consumer-timeout": 1})
    here.publish("a", numbers(0, 20))
    answers = iter([200, 500, 200, None, 404, 200, b"not HTTP\r\n\r\n", 408, 200])
    receiver.answer = lambda _: next(answers, 503)
    shovel(here, receiver.url, ack_mode="no-ack")
    reports(here, "503")
    assert here.count("a") == 16 and here.failure()
    here.server.kill9()
    receiver.answer = lambda _: 200
    here.server.start()
    until(lambda: here.count("a") == 0)
    assert first_copies(receiver.accepted) == numbers(0, 20)
    keys = {(one.headers["idempotency-key"], one.body) for one in receiver.requests}
    assert len(keys) == len(dict(keys)) == 20


def test_retry_after_delays_the_next_request(here, receiver):
    here.declare("a")
    here.publish("a", numbers(0, 2))
    receiver.answer = lambda _: response(429, "Retry-After: 3000")
    shovel(here, receiver.url)
    assert "429" in here.failure() and len(receiver.requests) == 1


def test_retry_after_outlasts_a_lost_source_but_not_a_restart(here, receiver):
    here.declare("a")
    here.publish("a", [b"m"])
    receiver.answer = lambda _: response(429, "Retry-After: 3000")
    with contextlib.closing(Wire(here)) as wire:
        shovel(here, receiver.url, src_uri=wire.uri, reconnect_delay=1)
        assert "429" in here.failure()
        wire.cut()
        here.reaches(state="running", blocked_status="blocked")
        assert len(receiver.requests) == 1
        receiver.answer = lambda _: 200
        here.api.delete("shovels/vhost/%2F/s/restart")
        here.reaches(forwarded=1)


@pytest.mark.parametrize("source", ["local", "amqp10"])
def test_an_edit_keeps_the_order_of_a_queue_with_a_retry_delay(here, receiver, source):
    here.declare("a", {"x-queue-type": "quorum", "x-delayed-retry-type": "all", "x-delayed-retry-min": 3_600_000})
    here.publish("a", numbers(0, 4))
    receiver.answer = lambda request: 200 if "/new" in request.line else 503
    keys = {"src_queue": None, "src_prefetch_count": 2} | ends(source, "src", here.uri, "a")
    shovel(here, receiver.url, **keys)
    reports(here, "503")
    here.api.put(f"{PARAMETER}/pause")
    until(lambda: here.length("a") == 4)
    shovel(here, f"{receiver.url}/new", **keys)
    here.api.put(f"{PARAMETER}/resume")
    until(lambda: first_copies(receiver.accepted) == numbers(0, 4))


def test_an_early_response_neither_truncates_its_request_nor_is_missed(here):
    here.declare("dead")
    here.declare("a", DEAD_LETTERING)
    body = b"x" * 12_000_000
    here.publish("a", [body, body])
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(120)
        shovel(here, f"http://127.0.0.1:{listener.getsockname()[1]}", dest_timeout=300)
        for status in 200, 413:
            with listener.accept()[0] as sock, sock.makefile("rb") as reader:
                while reader.readline().strip():
                    pass
                sock.sendall(response(status, "Connection: close"))
                if status == 200:
                    assert here.count("a") == 2
                    assert len(reader.read(len(body))) == len(body)
    until(lambda: here.count("a") == 0 and here.count("dead") == 1)


@pytest.mark.parametrize("status", [200, 413])
def test_a_server_that_echoes_a_request_or_stops_reading_it_blocks_nothing(here, status):
    here.declare("dead")
    here.declare("a", DEAD_LETTERING)
    part, count = b"x" * 50_000, 300
    here.publish("a", [part * count])
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(120)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 200_000)
        shovel(here, f"http://127.0.0.1:{listener.getsockname()[1]}", dest_timeout=300)
        with listener.accept()[0] as sock, sock.makefile("rb") as reader:
            sock.settimeout(120)
            while reader.readline().strip():
                pass
            sock.sendall(b"HTTP/1.1 %d Text\r\nContent-Length: %d\r\n\r\n" % (status, len(part) * count))
            for _ in range(count if status == 200 else 0):
                assert reader.read(len(part)) == part
                sock.sendall(part)
            until(lambda: here.count("a") == 0)
    assert here.count("dead") == (status == 413)


def test_unusual_headers_do_not_hide_a_status(here, receiver):
    here.declare("a")
    here.publish("a", [b"m"])
    receiver.answer = lambda _: response(200, "Space : a", "Folded: a", " b", "no colon", *["Many: a"] * 120)
    shovel(here, receiver.url)
    here.reaches(forwarded=1)


def test_a_refused_message_is_dead_lettered_by_the_node_that_leads_its_queue(receiver):
    with Cluster(3) as cluster:
        for vhost in "v", "w", "x":
            cluster[0].api("PUT", f"vhosts/{vhost}")
            cluster[0].api("PUT", f"permissions/{vhost}/guest", ALL)
        cluster.wait_until_replicated()
        vhost = max("v", "w", "x", key=lambda vhost: cluster.leader(vhost) is not cluster.leader())
        site = Site(cluster.leader())
        site.declare("a", DEAD_LETTERING)
        site.publish("a", [b"0", b"bad", b"bad", b"1"])
        receiver.answer = lambda request: 415 if request.body == b"bad" else 200
        keys = {"dest-uri": receiver.url, "src-prefetch-count": 1, "reconnect-delay": 0.1}
        site.api.put(f"parameters/shovel/{vhost}/s", {"value": SOURCE | keys})
        reports(site, "no route")
        site.declare("dead")
        until(lambda: site.count("a") == 0)
        assert first_copies(receiver.accepted) == numbers(0, 2) and site.bodies("dead") == [b"bad"] * 2


def test_concurrency_is_reached_and_not_exceeded(here, receiver):
    here.declare("a")
    here.publish("a", numbers(0, 40))
    barrier = threading.Barrier(4)

    def answer(_):
        barrier.wait()
        return response(204)

    receiver.answer = answer
    shovel(here, receiver.url, dest_concurrency=4, dest_timeout=300)
    here.reaches(forwarded=40)
    assert receiver.connections == 4


def test_a_refused_message_is_kept_until_a_dead_letter_queue_is_certain_to_keep_it(here, receiver):
    def route_to(queue):
        definition = {"dead-letter-exchange": "", "dead-letter-routing-key": queue}
        here.api.put("policies/%2F/p", {"pattern": "^a$", "definition": definition})

    for queue, arguments in ("a", {}), ("dead", {"x-max-length": 1}), ("expiring", {"x-message-ttl": 0}):
        here.declare(queue, arguments)
    large = b"bad" * 300_000
    here.publish("a", [b"0", b"bad", b"1", large])
    receiver.answer = lambda request: 422 if request.body.startswith(b"bad") else 200
    shovel(here, receiver.url)
    assert "has no dead-letter exchange" in here.failure()
    for queue, reason in ("missing", "no route"), ("a", "back to its queue"), ("expiring", "certain to keep"):
        route_to(queue)
        reports(here, reason)
        assert here.count("a") == 3 and receiver.accepted == [b"0"]
    route_to("dead")
    reports(here, "is full")
    assert here.api.post("queues/%2F/dead/get", {"count": 1, "ackmode": "ack_requeue_false", "encoding": "auto"})
    until(lambda: here.count("a") == 0)
    here.publish("a", [b"2"])
    here.reaches(state="running", forwarded=3, pending=0)
    assert receiver.accepted == numbers(0, 3)
    here.server.kill9()
    here.server.start()
    [letter] = here.take("dead")
    assert letter.body == large and letter.props["headers"]["x-first-death-reason"] == "rejected"


@pytest.mark.parametrize("source", ["stream", "amqp091", "amqp10"])
def test_a_source_that_cannot_dead_letter_keeps_a_refused_message(here, receiver, source):
    is_stream = source == "stream"
    here.declare("a", {"x-queue-type": "stream"} if is_stream else {"x-dead-letter-exchange": "missing"})
    here.publish("a", numbers(0, 3))
    receiver.answer = lambda _: 400
    keys = ({"src_consumer_args": {"x-stream-offset": "first"}} if is_stream
            else {"src_queue": None} | ends(source, "src", here.uri, "a"))
    shovel(here, receiver.url, **keys)
    reports(here, "the message is kept")
    if is_stream:
        reference, offset = re.search(r"reference '(.*)' at (\d+)", here.status()["last_error"]).groups()
        here.api.put(f"{PARAMETER}/pause")
        until(lambda: here.api.get(LINK)["state"] == "paused")
        ctl(here, "reset_offset", "--stream", "a", "--reference", reference, "--resume-at", offset, "--yes")
    receiver.answer = lambda _: 200
    here.api.put(f"{PARAMETER}/resume")
    until(lambda: receiver.accepted == numbers(int(is_stream), 3))


def test_another_broker_is_a_source_only_without_a_delivery_limit(here, receiver):
    here.declare("a")
    here.publish("a", [b"m", b"m"])
    with contextlib.closing(Wire(here, is_foreign=True)) as wire:
        shovel(here, receiver.url, src_uri=wire.uri)
        assert "delivery limit" in here.failure()
        shovel(here, receiver.url, src_uri=wire.uri, src_queue_args={"x-queue-type": "classic"})
        here.reaches(forwarded=2)
    assert len({one.headers["idempotency-key"] for one in receiver.requests}) == 2


def test_another_broker_must_confirm_that_its_queue_has_no_delivery_limit(here, receiver):
    here.declare("a", {"x-queue-type": "quorum"})
    here.publish("a", [b"m"])
    with contextlib.closing(Wire(here, is_foreign=True)) as wire:
        shovel(here, receiver.url, src_uri=wire.uri, src_queue_args={"x-queue-type": "classic"})
        assert "x-queue-type" in here.failure() and "src-queue-args" in here.failure()
    assert here.count("a") == 1 and not receiver.requests


@pytest.mark.parametrize("is_durable", [True, False])
def test_a_queue_of_another_broker_is_a_source_only_without_auto_delete(here, receiver, is_durable):
    with contextlib.closing(Wire(here, is_foreign=True)) as wire:
        keys = {"src_uri": wire.uri, "src_queue_args": {"x-queue-type": "classic"}}
        here.call("queue.declare", queue="a", durable=is_durable, auto_delete=True)
        here.publish("a", [b"m"])
        shovel(here, receiver.url, **keys)
        assert "without auto-delete" in here.failure()
        assert here.count("a") == 1 and not receiver.requests
        here.call("queue.declare", queue="b", durable=is_durable)
        here.publish("b", [b"n"])
        shovel(here, receiver.url, src_queue="b", **keys)
        until(lambda: receiver.accepted == [b"n"])


def test_a_queue_of_another_broker_is_a_source_only_without_an_expiry(here, receiver):
    arguments = {"x-queue-type": "classic", "x-expires": 3_600_000}
    here.declare("a", arguments)
    here.publish("a", [b"m"])
    with contextlib.closing(Wire(here, is_foreign=True)) as wire:
        shovel(here, receiver.url, src_uri=wire.uri, src_queue_args=arguments)
        assert "without x-expires" in here.failure()
    assert here.count("a") == 1 and not receiver.requests


def test_an_exchange_of_another_broker_is_a_source_with_a_classic_queue(here, receiver):
    with contextlib.closing(Wire(here, is_foreign=True)) as wire:
        here.shovel(src_uri=wire.uri, src_exchange="amq.fanout", src_queue_args={"x-queue-type": "classic"},
                    dest_uri=receiver.url)
        here.reaches(state="running")
        here.publish("", [b"m"], "amq.fanout")
        until(lambda: receiver.accepted == [b"m"])


def test_responses_have_limits_and_redirects_are_not_followed(here, receiver):
    here.declare("a")
    here.publish("a", numbers(0, 2))
    receiver.answer = lambda _: b""
    shovel(here, receiver.url, dest_timeout=1)
    reports(here, "dest-timeout")
    receiver.answer = lambda _: response(307, f"Location: {receiver.url}/other")
    shovel(here, receiver.url)
    reports(here, "redirects are not followed")
    receiver.answer = lambda _: response(200, "Long: " + "x" * 300_000)
    reports(here, "too large")
    assert here.count("a") == 2 and {one.line for one in receiver.requests} == {"POST / HTTP/1.1"}
    endless = b"HTTP/1.1 200 OK\r\nContent-Length: 999999999\r\n\r\n"
    receiver.answer = lambda request: endless + b"x" * 200_000 * int(request.body)
    until(lambda: here.count("a") == 0)


def test_https_verifies_the_server(here, pki):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pki.settings["tls_certificate"], pki.settings["tls_key"])
    here.declare("a")
    here.publish("a", [b"m"])
    with contextlib.closing(Receiver(tls)) as receiver:
        shovel(here, receiver.url)
        reports(here, "certificate")
        assert not receiver.requests
        shovel(here, receiver.url, dest_cacertfile=str(pki.ca))
        until(lambda: receiver.accepted == [b"m"])


def test_only_an_administrator_may_use_an_unlisted_server(node, receiver, tmp_path):
    assert "shovel_http_origins" in complaint(tmp_path, f'shovel_http_origins = ["{receiver.url}/path"]\n')
    here = Site(node(shovel_http_origins=receiver.url))
    here.declare("a")
    ada = user(here, "ada")
    with contextlib.closing(Receiver()) as unlisted:
        for url in unlisted.url, unlisted.url.replace("http://", f"{receiver.url}@"):
            refusal = ada.request("PUT", PARAMETER, {"value": SOURCE | {"dest-uri": url}})
            assert refusal.status == 401 and b"shovel_http_origins" in refusal.body
        with_file = SOURCE | {"dest-uri": receiver.url, "dest-cacertfile": str(tmp_path / "ca.pem")}
        assert b"link_file_directories" in ada.request("PUT", PARAMETER, {"value": with_file}).body
        user(here, "ada", "administrator").put(PARAMETER, {"value": SOURCE | {"dest-uri": unlisted.url}})
        here.reaches(state="running")
        user(here, "ada")
        here.publish("a", [b"m"])
        assert "shovel_http_origins" in here.failure()
        ada.put(PARAMETER, {"value": SOURCE | {"dest-uri": f"{receiver.url}/path"}})
        until(lambda: receiver.accepted == [b"m"])
        assert unlisted.connections == 0


def test_the_url_of_a_shovel_in_the_settings_is_hidden(node, receiver, tmp_path):
    url = f"{receiver.url}/s3cret"
    here = Site(node(f'[[shovels]]\nname = "s"\nsrc_uri = "amqp://"\nsrc_queue = "a"\ndest_uri = "{url}"\n'
                     'dest-headers = {Key = "s3cret"}\ndest_signature_secret = "s3cret"\n'))
    printed = menzil("server", *here.server.settings, "--print-config").stdout
    assert "s3cret" not in printed and "enter that value again" in complaint(tmp_path, printed)
    here.reaches(state="running")
    assert "s3cret" not in ctl(here, "environment") + complaint(tmp_path, f'shovels = "{url}"\n')


def test_secrets_are_hidden_and_survive_an_edit(node, receiver):
    here = Site(node(shovel_http_origins=receiver.url))
    here.declare("a")
    here.publish("a", [b"m"])
    receiver.answer = lambda _: b"HTTP/1.1 500 s3cret\r\nContent-Length: 6\r\n\r\ns3cret"
    url = receiver.url.replace("//", "//s3cret@") + "/s3cret?s3cret"
    shovel(here, url, dest_headers={"Key": "s3cret"}, dest_signature_secret="s3cret")
    here.failure()
    api, ada, stored = here.api, user(here, "ada"), here.api.get(PARAMETER)["value"]
    shown = [api.get(route) for route in ("shovels", "doctor", "links", LINK, "audit")]
    shown += [ada.get("parameters"), ada.request("GET", "definitions/%2F").body, here.server.logged(),
              api.request("GET", "/metrics/per-object").body,
              api.request("POST", "definitions", {"parameters": url}).body]
    assert "s3cret" not in str(shown)

    masked = api.get(LINK)["definition"]
    assert masked["dest-uri"] == f"{receiver.url}/***"
    for key in "dest-uri", "dest-headers", "dest-signature-secret":
        assert api.request("PUT", PARAMETER, {"value": stored | {key: masked[key]}}).status == 400
    assert ada.request("PATCH", LINK, {"value": {"dest-uri": f"{receiver.url}/mine"}}).status == 400
    ada.call("PATCH", LINK, {"value": masked | {"rate-limit": 5}})
    api.call("PATCH", LINK, {"value": masked | {"dest-headers": {"Key": "***", "New": "1"}}})
    assert api.get(PARAMETER)["value"] == stored | {"rate-limit": 5, "dest-headers": {"Key": "s3cret", "New": "1"}}

    for key, value in [("dest-uri", f"{url} x"), ("dest-uri", [url, "amqp://"]), ("dest-queue", "b"),
                       ("dest-headers", {"Key": "s3cret\r\n"}), ("dest-headers", {"Key: s3cret": "1"}),
                       ("dest-headers", {"Host": "h"}), ("dest-signature-secret", "whsec_s3cret!"),
                       ("dest-concurrency", 0)]:
        error = json.dumps(api.request("PUT", PARAMETER, {"value": stored | {key: value}}).json)
        assert key in error and "s3cret" not in error


def test_stalled_shovels_share_an_eighth_of_the_memory_watermark(node, receiver):
    here, names = Site(node(memory_high_watermark="128MiB")), "abcd"
    receiver.answer = lambda _: 503
    for name in names:
        here.declare(name, exchange="amq.topic", key="#")
    here.publish("k", [b"x" * 100_000] * 150, "amq.topic")
    for name in names:
        shovel(here, receiver.url, name=name, src_queue=name)
    until(lambda: all(sum(headers["x-shovel"] == name for _, headers, _ in receiver.requests) > 5 for name in names))
    # They share 168 messages. Each link can also have a few MiB of its own.
    assert sum(150 - here.length(name) for name in names) < 400
    receiver.answer = lambda _: 200
    for name in names:
        here.reaches(name, forwarded=150)
