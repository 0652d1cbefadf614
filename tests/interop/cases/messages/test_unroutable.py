"""Unroutable keys and samples per exchange, and their capture."""

import base64
import concurrent.futures

import pytest

from management import message, path
from mqtt_node import node  # noqa: F401

DETAILS, CAPTURE = "exchanges/%2F/orders/unroutable", "exchanges/%2F/orders/capture"
QUEUE = "queues/%2F/menzil.unroutable.orders"


@pytest.fixture
def shop(node):
    one = node()
    api = one.api()
    api.put("exchanges/%2F/orders", {"type": "topic", "durable": True})
    api.put("queues/%2F/billing", {"durable": True})
    api.post("bindings/%2F/e/orders/q/billing", {"routing_key": "order.created"})
    return one


def send(shop, keys, exchange="orders", body=b"x", **options):
    with shop.amqp() as conn:
        channel = conn.channel()
        for key in keys:
            conn.publish(channel, exchange, key, body, {"delivery_mode": 2}, **options)
        conn.send(channel, "basic.qos", prefetch_count=1)
        while conn.expect(channel, "basic.return", "basic.qos-ok").name == "basic.return":
            pass


def counts(api, at=DETAILS):
    return {key["routing_key"]: (key["dropped"], key["returned"], key["captured"]) for key in api.get(at)["keys"]}


def user(api, tags="management", **permissions):
    api.put("users/ada", {"password": "pw", "tags": tags})
    api.put("permissions/%2F/ada", {"configure": "^$", "write": "^$", "read": "^$"} | permissions)
    return api.as_user("ada", "pw")


def test_a_renamed_key_is_listed_with_its_nearest_binding(shop):
    api = shop.api()
    send(shop, ["order.created"] * 3)
    assert api.get("unroutable") == []
    send(shop, ["orders.created"] * 5 + ["invoice.paid"])
    send(shop, ["orders.created"] * 2, mandatory=True)
    [row] = api.get("unroutable/%2F", page=1)["items"]
    assert (row["name"], row["dropped"], row["returned"], row["top_key"]) == ("orders", 6, 2, "orders.created")
    assert counts(api) == {"orders.created": (5, 2, 0), "invoice.paid": (1, 0, 0)}
    renamed, other = api.get(DETAILS)["keys"]
    assert (renamed["nearest"]["routing_key"], renamed["nearest"]["destination"]) == ("order.created", "billing")
    assert renamed["nearest"]["differences"] == ["word 1 is 'orders', not 'order'"]
    assert (renamed["routes_now"], other["nearest"]) == (False, None)
    api.post("bindings/%2F/e/orders/q/billing", {"routing_key": "orders.*"})
    assert [key["routes_now"] for key in api.get(DETAILS)["keys"]] == [True, False]
    api.delete("exchanges/%2F/orders")
    assert api.get("unroutable") == []


def test_the_rate_follows_the_traffic(shop, until):
    api = shop.api()
    until(lambda: send(shop, ["a"]) or api.get("unroutable")[0]["dropped_rate"] > 0)
    until(lambda: api.get("unroutable")[0]["dropped_rate"] == 0)


def test_a_new_frequent_key_gets_in_and_a_large_loss_stays(shop):
    send(shop, [f"old.{number}" for number in range(49)] * 200 + ["largest"] * 3000)
    send(shop, [key for number in range(2000) for key in ["new", *(f"once.{number}.{n}" for n in range(4))]])
    keys = counts(shop.api())
    assert len(keys) == 50
    assert keys["largest"] == (3000, 0, 0)
    assert 1500 < keys["new"][0] <= 2000
    assert shop.api().get(DETAILS)["summary"]["dropped"] == 49 * 200 + 3000 + 10_000


def test_the_number_of_exchanges_is_limited(shop):
    with shop.amqp() as conn:
        channel = conn.channel()
        for number in range(300):
            conn.call(channel, "exchange.declare", exchange=f"e{number}", type="direct")
            conn.publish(channel, f"e{number}", "k")
        conn.call(channel, "basic.qos", prefetch_count=1)
    assert len(shop.api().get("unroutable")) == 256


def test_transactions_delays_and_the_default_exchange_count_and_mqtt_does_not(shop, until):
    api = shop.api()
    api.put("exchanges/%2F/later", {"type": "x-delayed-message", "arguments": {"x-delayed-type": "direct"}})
    client = shop.mqtt("sensor")
    client.publish("nobody/listens", b"x", qos=1)
    until(lambda: api.get("exchanges/%2F/amq.topic").get("message_stats"))
    with shop.amqp() as conn:
        channel = conn.channel()
        conn.publish(channel, "later", "due", b"x", {"headers": {"x-delay": 1}})
        conn.publish(channel, "", "biling")
        conn.call(channel, "tx.select")
        conn.publish(channel, "orders", "in.transaction")
        conn.call(channel, "tx.commit")
    assert until(lambda: counts(api, "exchanges/%2F/later/unroutable")) == {"due": (1, 0, 0)}
    assert counts(api) == {"in.transaction": (1, 0, 0)}
    assert api.get("exchanges/%2F/amq.default/unroutable")["keys"][0]["nearest"]["destination"] == "billing"
    assert [row["name"] for row in api.get("unroutable", sort="name")] == ["", "later", "orders"]


def test_a_key_that_ends_at_another_exchange_names_it(shop):
    api = shop.api()
    api.put("exchanges/%2F/front", {"type": "fanout"})
    api.post("bindings/%2F/e/front/e/orders")
    send(shop, ["orders.created"], "front")
    [key] = api.get("exchanges/%2F/front/unroutable")["keys"]
    assert (key["ends_at"], key["nearest"]["source"]) == ("orders", "orders")


def test_samples_are_bounded_and_name_the_publisher(shop):
    api, conn = shop.api(), shop.amqp()
    channel = conn.channel()
    conn.publish(channel, "orders", "large", ("x" + "é" * 1_000_000).encode(), {"headers": {"a": "b" * 3000}})
    conn.publish(channel, "orders", "binary", b"\xff\x00", {"app_id": "shop", "headers": {"BCC": ["secret"]}})
    conn.call(channel, "basic.qos", prefetch_count=1)
    binary, large = api.get(DETAILS)["samples"]
    assert (large["payload"], large["payload_bytes"], large["properties"]) == ("x" + "é" * 511, 2_000_001, None)
    assert (base64.b64decode(binary["payload"]), binary["properties"]["app_id"]) == (b"\xff\x00", "shop")
    assert "secret" not in str(binary)
    assert (binary["user"], binary["connection"]) == ("guest", api.get("connections")[0]["name"])
    send(shop, ["more"] * 100)
    assert len(api.get(DETAILS)["samples"]) == 10


def test_samples_need_read_permission(shop):
    api = shop.api()
    send(shop, ["public.a", "private.a"])
    details = user(api, "monitoring").get(DETAILS)
    assert (len(details["keys"]), details["samples"]) == (2, None)
    assert len(user(api, read="^orders$").get(DETAILS)["samples"]) == 2
    api.put("topic-permissions/%2F/ada", {"exchange": "orders", "write": "^$", "read": "^public"})
    ada = api.as_user("ada", "pw")
    assert [sample["routing_key"] for sample in ada.get(DETAILS)["samples"]] == ["public.a"]
    api.delete("permissions/%2F/ada")
    assert (ada.get("unroutable"), ada.request("GET", DETAILS).status) == ([], 401)


def test_capture_bind_and_replay(shop):
    api = shop.api()
    api.put("policies/%2F/keep", {"pattern": "^ord", "priority": 5_000_000, "definition": {"retain-messages": 7}})
    first = api.put(CAPTURE)
    assert first == {"active": True, "queue": "menzil.unroutable.orders", "messages": 0, "obstacle": None}
    policies = api.get("policies")
    assert (api.put(CAPTURE), api.get("policies")) == (first, policies)
    assert "retain-messages" in str(api.get("exchanges/%2F/orders/effective-settings"))
    arguments = api.get(QUEUE)["arguments"]
    assert (arguments["x-message-ttl"], arguments["x-max-length"]) == (86_400_000, 100_000)
    send(shop, ["orders.created"] * 4 + ["order.created"])
    assert counts(api) == {"orders.created": (0, 0, 4)}
    assert api.get(DETAILS)["keys"][0]["nearest"]["routing_key"] == "order.created"
    assert api.post("exchanges/%2F/orders/publish", message("orders.created", delivery_mode=2))["routed"]
    shop.crash()
    [row] = api.get("unroutable")
    assert (row["name"], row["capture"]["active"], row["capture"]["messages"]) == ("orders", True, 5)
    assert api.delete(CAPTURE) == first | {"active": False, "messages": 5}
    assert [policy["name"] for policy in api.get("policies")] == ["keep"]
    assert api.get("unroutable")[0]["capture"]["messages"] == 5
    api.post("bindings/%2F/e/orders/q/billing", {"routing_key": "orders.created"})
    assert api.post(f"{QUEUE}/replay")["replayed"] == 5
    assert api.get("queues/%2F/billing")["messages"] == 6
    assert api.delete(CAPTURE)["messages"] is None
    assert (api.delete(CAPTURE)["active"], api.get("unroutable")) == (False, [])


@pytest.mark.parametrize("name", ["a.b(c)+[d]$ ş<b>", "x" * 255])
def test_capture_applies_to_exactly_that_name(shop, name):
    api, other = shop.api(), name.replace(".", "-").replace("x", "y", 1)
    for one in name, other:
        api.put(path("exchanges", "/", one), {"type": "direct"})
    api.put(path("exchanges", "/", name, "capture"))
    routed = [api.post(path("exchanges", "/", one, "publish"), message("k"))["routed"] for one in (name, other)]
    assert routed == [True, False]


def test_capture_says_why_it_cannot_work(shop):
    api = shop.api()
    api.put("exchanges/%2F/argued", {"arguments": {"alternate-exchange": "missing"}})
    api.put("policies/%2F/own", {"pattern": "^orders$", "definition": {"alternate-exchange": "amq.fanout"}})
    for name, reason in [("amq.default", "default exchange"), ("argued", "declare the missing exchange 'missing'"),
                         ("orders", "already has the alternate exchange 'amq.fanout'")]:
        answer = api.request("PUT", f"exchanges/%2F/{name}/capture")
        assert answer.status == 400 and reason in answer.json["reason"]
        assert api.get(f"exchanges/%2F/{name}/unroutable")["summary"]["capture"]["obstacle"] == answer.json["reason"]
    assert api.request("PUT", "exchanges/%2F/none/capture").status == 404
    assert [queue["name"] for queue in api.get("queues")] == ["billing"]


def test_capture_needs_the_tag_and_permissions(shop):
    api, everything = shop.api(), dict(configure=".*", write=".*", read=".*")
    for tags, lacking in [("management", {}), ("policymaker", {"configure": "^$"}), ("policymaker", {"write": "^$"}),
                          ("policymaker", {"read": "^menzil"})]:
        ada = user(api, tags, **everything | lacking)
        assert [ada.request(method, CAPTURE).status for method in ("PUT", "DELETE")] == [401, 401]
    assert (len(api.get("queues")), api.get("policies")) == (1, [])
    assert user(api, "policymaker", **everything).put(CAPTURE)["active"]


def test_the_nearest_of_many_similar_bindings_is_found(shop):
    with shop.amqp() as conn:
        channel = conn.channel()
        for number in range(20_000):
            conn.send(channel, "queue.bind", queue="billing", exchange="orders", routing_key=f"order.{number}.paid",
                      nowait=True)
        conn.publish(channel, "orders", "orders.19999.paid")
        conn.call(channel, "basic.qos", prefetch_count=1)
    assert shop.api().get(DETAILS)["keys"][0]["nearest"]["routing_key"] == "order.19999.paid"


def test_copied_bindings_take_effect_together(shop):
    api, copy = shop.api(), "bindings/%2F/e/orders/copy"
    keys, names = {"from": "order.created", "to": "orders.created"}, ["billing", *(f"q{n:02}" for n in range(30))]
    for name in names[1:]:
        api.put(f"queues/%2F/{name}", {"durable": True})
        api.post(f"bindings/%2F/e/orders/q/{name}", {"routing_key": "order.created"})
    assert api.post(f"{copy}?dry_run=true", keys) == {"destinations": names}
    assert user(api, read=".*", write="^q").request("POST", copy, keys).status == 401
    assert api.request("POST", copy, keys | {"from": "nothing"}).status == 400
    assert len(api.get("exchanges/%2F/orders/bindings/source")) == len(names)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        copied = pool.submit(shop.api().post, copy, keys)
        while not copied.done():
            send(shop, ["orders.created"] * 200)
    send(shop, ["orders.created"])
    [length] = {queue["messages"] for queue in api.get("queues")}
    assert length > 0 and copied.result() == {"destinations": names}
