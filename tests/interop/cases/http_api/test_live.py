"""`/api/live` repeats GET routes with the caller's rights, and the console's files are served safely."""

import gzip
import json
import re
import urllib.error
import urllib.parse
import urllib.request

import pytest

from mqtt_node import node as stopped_node  # noqa: F401
from support.killed_node import node  # noqa: F401

EVERYTHING = {"configure": ".*", "write": ".*", "read": ".*"}


def fetch(menzil, target, **headers):
    url = f"http://127.0.0.1:{menzil.ports['http']}{target}"
    return urllib.request.urlopen(urllib.request.Request(url, headers=headers), timeout=60)


def token_of(menzil, user="guest"):
    return menzil.api().post("login", {"username": user, "password": user})["token"]["value"]


def watch(menzil, token, *paths):
    query = urllib.parse.urlencode([("watch", path) for path in paths])
    return fetch(menzil, f"/api/live?{query}", Authorization=f"Bearer {token}")


def events(stream):
    return (json.loads(line[6:]) for line in stream if line.startswith(b"data: "))


def test_each_response_is_sent_at_once_and_then_only_when_it_changes(node):
    menzil = node()
    stream = watch(menzil, token_of(menzil), "/api/whoami", "/api/queues/%2F/q?columns=name")
    assert stream.headers["Content-Type"] == "text/event-stream"
    received = events(stream)
    assert next(received)["body"]["name"] == "guest"
    assert next(received)["status"] == 404
    assert [stream.readline() for _ in range(5)] == [b"\n", b":\n", b"\n", b":\n", b"\n"]
    menzil.api().put("queues/%2F/q", {"durable": True})
    assert next(received) == {"watch": 1, "status": 200, "body": {"name": "q"}}


def test_a_stream_loses_access_with_its_user(node):
    menzil = node()
    api = menzil.api()
    api.put("users/ada", {"password": "ada", "tags": "management"})
    api.put("permissions/%2F/ada", EVERYTHING)
    received = events(watch(menzil, token_of(menzil, "ada"), "/api/users", "/api/queues/%2F"))
    assert [next(received)["status"], next(received)["status"]] == [401, 200]
    api.delete("permissions/%2F/ada")
    assert next(received)["status"] == 401
    api.delete("users/ada")
    assert list(received) == []


def test_logging_out_ends_the_stream(node):
    menzil = node()
    token = token_of(menzil)
    received = events(watch(menzil, token, "/api/whoami"))
    next(received)
    assert menzil.api().request("DELETE", "login", headers={"Authorization": f"Bearer {token}"}).status == 204
    assert list(received) == []


@pytest.mark.parametrize("paths", [[], ["/api/whoami"] * 17,
                                   ["/metrics"], ["/api/backup"], ["/api/live"], ["/api/a b"]])
def test_a_bad_watch_is_refused(node, paths):
    menzil = node()
    with pytest.raises(urllib.error.HTTPError) as refused:
        watch(menzil, token_of(menzil), *paths)
    assert refused.value.status == 400
    assert json.load(refused.value)["reason"].startswith("watch: ")


def test_a_user_has_64_streams_and_gets_closed_ones_back(node, until):
    menzil = node()
    token = token_of(menzil)
    streams = [watch(menzil, token, "/api/whoami") for _ in range(64)]

    def status():
        try:
            return watch(menzil, token, "/api/whoami").status
        except urllib.error.HTTPError as error:
            return error.status

    assert status() == 503
    assert menzil.api().get("whoami")["name"] == "guest"
    streams.pop().close()
    until(lambda: status() == 200)


def test_streams_that_share_a_copy_of_many_queues_see_changes_and_their_own_order(node):
    menzil = node()
    api, token = menzil.api(), token_of(menzil)
    api.post("definitions", {"queues": [{"name": f"q{n:04}", "vhost": "/", "durable": True} for n in range(3000)]})
    page = "/api/queues?page=1&page_size=2&columns=name&sort_reverse=true"

    def names(event):
        return [queue["name"] for queue in event["body"]["items"]]

    by_length = events(watch(menzil, token, f"{page}&sort=messages"))
    assert names(next(by_length)) == ["q2999", "q2998"]
    api.delete("queues/%2F/q2999")
    assert names(next(events(watch(menzil, token, page)))) == ["q2998", "q2997"]
    message = {"routing_key": "q0007", "payload": "", "payload_encoding": "string", "properties": {}}
    api.post("exchanges/%2F/amq.default/publish", message)
    assert any(names(event) == ["q0007", "q2998"] for event in by_length)
    assert api.request("GET", "live?watch=/api/queues", headers={"Authorization": "Bearer menzil_x"}).status == 401
    too_large = next(events(watch(menzil, token, "/api/queues")))
    assert too_large["status"] == 400 and "smaller page" in too_large["body"]["reason"]


def test_the_console_is_served_with_a_strict_policy_and_compressed_assets(node):
    menzil = node()
    page = fetch(menzil, "/")
    assert page.headers["Cache-Control"] == "no-store"
    assert "default-src 'none'" in page.headers["Content-Security-Policy"]
    assert "unsafe" not in page.headers["Content-Security-Policy"]
    script = re.search(r'src="\.(/assets/[^"]+)"', page.read().decode())[1]
    compressed = fetch(menzil, script, **{"Accept-Encoding": "br, gzip"})
    assert "immutable" in compressed.headers["Cache-Control"]
    assert gzip.decompress(compressed.read()) == fetch(menzil, script).read()
    with pytest.raises(urllib.error.HTTPError, match="404"):
        fetch(menzil, "/assets/..%2F..%2FCargo.toml")
