"""Queues, exchanges, bindings, messages, policies and connections through the management API.

With HTTP_PORT set, the same cases run against RabbitMQ 4.
"""

import base64
import urllib.parse

import pytest
from conftest import put
from management import message, path


@pytest.fixture
def vhost(target):
    return target.vhost


@pytest.fixture
def make(api, vhost, name):
    """Declares a queue or an exchange; its name and its path."""
    made = []

    def _make(kind, called=None, **fields):
        called = called or name(f"{kind} /%")
        made.append(path(kind, vhost, called))
        assert api.request("PUT", made[-1], {"durable": True, **fields}).status == 201
        return called, made[-1]

    yield _make
    for one in made:
        api.request("DELETE", one)


def take(api, queue, ackmode="ack_requeue_false", **fields):
    return api.post(f"{queue}/get", {"count": 10, "ackmode": ackmode, "encoding": "auto", **fields})


def has(whole, **fields):
    return fields.items() <= whole.items()


@pytest.mark.parametrize("kind, default_type", [("queues", "classic"), ("exchanges", "direct")])
def test_declared_shown_and_deleted(api, make, vhost, kind, default_type):
    called, at = make(kind)
    assert api.request("PUT", at, {"durable": "true", "name": called, "arguments": []}).status == 204
    assert has(api.get(at), name=called, vhost=vhost, durable=True, auto_delete=False, type=default_type)
    assert {"name": called} in api.get(path(kind, vhost, ""), columns="name")
    other = api.request("PUT", at, {"durable": True, "auto_delete": True})
    assert other.status == 400 and other.json["reason"].startswith("inequivalent arg 'auto_delete' for")
    assert [api.request(method, at).status for method in ("HEAD", "POST", "DELETE", "DELETE")] == [200, 405, 204, 404]
    assert api.request("GET", at).json == {"error": "Object Not Found", "reason": "Not Found"}
    assert api.request("PUT", path(kind, vhost, "amq.mine"), {"durable": True}).status == 401
    assert api.request("PUT", path(kind, "nowhere", "x"), {}).json == {"error": "not_found", "reason": "vhost_not_found"}


def test_pages(api, make, vhost, name):
    stem, at = name("Page"), path("queues", vhost)
    names = [make("queues", f"{stem}.{number}")[0] for number in range(5)]
    page = api.get(at, page=2, page_size=2, name=stem.upper(), columns="name")
    assert has(page, items=[{"name": one} for one in names[2:4]], filtered_count=5, item_count=2, page_count=3)
    page = api.get(at, page=1, name=rf"^{stem}\.[03]$", use_regex="true", sort="name", sort_reverse="true")
    assert [one["name"] for one in page["items"]] == [names[3], names[0]]
    assert api.request("GET", at, page=99).json["error"] == "page_out_of_range"
    assert api.request("GET", at, page=1, page_size=501).json["error"] == "invalid_pagination_parameters"


@pytest.mark.parametrize("kind", ["queues", "exchanges"])
@pytest.mark.parametrize("key, arguments, begins", [("", {}, "~"), ("a.#~ b/*", {}, "a.%23%7E+b%2F%2A"),
                                                    ("k", {"b": [1, "x"], "a": {"c": True}}, "k~")])
def test_a_binding_is_where_its_location_says(api, make, vhost, kind, key, arguments, begins):
    (source, source_at), (destination, _) = make("exchanges"), make(kind)
    at = path("bindings", vhost, "e", source, kind[0], destination)
    made = api.request("POST", at, {"routing_key": key, "arguments": arguments})
    assert made.status == 201
    [binding] = api.get(at)
    assert has(binding, source=source, destination=destination, destination_type=kind[:-1], routing_key=key,
               arguments=arguments)
    assert binding["properties_key"].startswith(begins)
    assert urllib.parse.unquote(made.headers["Location"].split("/")[-1]) == binding["properties_key"]
    own = f"{at}/{path(binding['properties_key'])}"
    assert [api.get(own)] == api.get(f"{source_at}/bindings/source") == [binding]
    assert binding in api.get("bindings")
    assert api.request("DELETE", f"{source_at}?if-unused=true").status == 400
    assert api.request("DELETE", own).status == 204
    assert api.get(at) == []


def test_a_message_comes_back_as_it_was_published(api, make, vhost):
    queue, at = make("queues")
    assert [(one["source"], one["routing_key"]) for one in api.get(f"{at}/bindings")] == [("", queue)]
    publish = path("exchanges", vhost, "amq.default", "publish")
    properties = {"delivery_mode": 2, "type": "t", "timestamp": 5, "headers": {"a": [1, {"b": "é"}]}}
    large = base64.b64encode(b"\xff" * 1_200_000).decode()
    assert api.post(publish, message("nowhere")) == {"routed": False}
    assert api.post(publish, message(queue, "héllo", **properties)) == {"routed": True}
    assert api.post(path("exchanges", vhost, "", "publish"), message(queue, large) | {"payload_encoding": "base64"})
    assert api.request("POST", publish, message(queue, user_id="somebody")).status == 400
    assert take(api, at, "ack_requeue_true", count=1, truncate=3) == [{
        "exchange": "", "routing_key": queue, "redelivered": False, "message_count": 1, "properties": properties,
        "payload": "hé", "payload_bytes": 6, "payload_encoding": "string"}]
    first, second = take(api, at)
    assert has(first, payload="héllo", redelivered=True) and has(second, payload_encoding="base64", properties=[])
    assert second["payload"].replace("\n", "") == large
    assert take(api, at) == []


def test_refused_rejected_and_purged(api, make, vhost, until):
    dead, dead_at = make("queues")
    queue, at = make("queues", arguments={"x-max-length": 1, "x-overflow": "reject-publish",
                                          "x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead})
    publish = path("exchanges", vhost, "amq.default", "publish")
    assert [api.request("POST", publish, message(queue)).status for _ in range(2)] == [200, 400]
    take(api, at, "reject_requeue_false")
    until(lambda: take(api, dead_at, "reject_requeue_true"))
    assert api.request("DELETE", f"{dead_at}?if-empty=true").status == 400
    api.delete(f"{dead_at}/contents")
    api.delete(f"{dead_at}?if-empty=true")


def test_policies_show_in_their_objects(api, make, vhost, name, until):
    queue, at = make("queues", name())
    for kind, definition in ("policies", {"max-length": 9, "message-ttl": 5}), ("operator-policies", {"max-length": 3}):
        policy = {"pattern": f"^{queue}$", "definition": definition, "priority": 7, "apply-to": "queues"}
        own = path(kind, vhost, queue)
        assert [api.request("PUT", own, policy).status for _ in range(2)] == [201, 204]
        assert api.get(own) == policy | {"name": queue, "vhost": vhost} in api.get(kind)
        assert api.request("PUT", own, policy | {"pattern": "("}).json["reason"].startswith("Validation failed")
    until(lambda: has(api.get(at), policy=queue, operator_policy=queue,
                      effective_policy_definition={"max-length": 3, "message-ttl": 5}))
    for kind in "policies", "operator-policies":
        assert [api.request("DELETE", path(kind, vhost, queue)).status for _ in range(2)] == [204, 404]


def test_counters_of_queue_exchange_and_channel(api, make, conn, until):
    (exchange, exchange_at), (queue, at), (other, _) = make("exchanges"), make("queues"), make("queues")
    channel = conn.channel()
    for one in queue, other:
        conn.call(channel, "queue.bind", queue=one, exchange=exchange, routing_key="k")
    conn.call(channel, "basic.get", queue=queue)
    for key in "kkkk-":
        conn.publish(channel, exchange, key)
    conn.call(channel, "basic.get", queue=queue, no_ack=True)
    conn.send(channel, "basic.ack", delivery_tag=conn.call(channel, "basic.get", queue=queue).delivery_tag)
    conn.send(channel, "basic.reject", requeue=True, delivery_tag=conn.call(channel, "basic.get", queue=queue).delivery_tag)
    conn.call(channel, "basic.consume", queue=queue, no_ack=True)
    conn.publish(channel, exchange, "k")
    taken = dict(get=2, get_no_ack=1, get_empty=1, deliver=0, deliver_no_ack=3, deliver_get=6, ack=1, redeliver=1)
    for where, counts in ((at, taken | {"publish": 5}), (exchange_at, {"publish_in": 6, "publish_out": 10}),
                          (path("channels", f"{name_of(conn)} ({channel})"), taken | {"publish": 6, "drop_unroutable": 1})):
        until(lambda: has(api.request("GET", where).json.get("message_stats", {}), **counts), where)


def name_of(conn):
    return "{}:{} -> {}:{}".format(*conn.sock.getsockname(), *conn.sock.getpeername())


def test_a_connection_with_its_channel_and_consumer_is_shown_and_closed(api, make, vhost, connect, until):
    conn, (queue, queue_at) = connect(heartbeat=60), make("queues")
    put(conn, queue, b"1", b"2", b"3")
    channel, at = conn.channel(), path("connections", name_of(conn))
    conn.call(channel, "basic.qos", prefetch_count=2)
    conn.call(channel, "basic.consume", queue=queue, consumer_tag="c", arguments={"x-priority": 1})
    for _ in range(2):
        conn.expect(channel, "basic.deliver")
    until(lambda: has(api.request("GET", at).json, user=api.user, vhost=vhost, protocol="AMQP 0-9-1", channels=1,
                      timeout=60, ssl=False, auth_mechanism="PLAIN", state="running"))
    until(lambda: has(api.get(f"{at}/channels")[0], prefetch_count=2, messages_unacknowledged=2, consumer_count=1))
    until(lambda: has(api.get(queue_at), messages=3, messages_ready=1, messages_unacknowledged=2, consumers=1))
    [consumer] = api.get(queue_at)["consumer_details"]
    assert has(consumer, consumer_tag="c", ack_required=True, activity_status="blocked", arguments={"x-priority": 1})
    assert consumer["channel_details"]["connection_name"] == name_of(conn) and consumer in api.get("consumers")
    assert name_of(conn) in [one["name"] for one in api.get(path("connections", "username", api.user))]
    api.delete(at, headers={"X-Reason": "enough"})
    conn.expect_connection_close(320, "CONNECTION_FORCED - enough")
    until(lambda: api.request("GET", at).status == 404)
