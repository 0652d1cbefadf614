"""What an alternate exchange captured goes its way once the binding is there, whatever happens meanwhile."""

import concurrent.futures

import pytest
from management import message
from mqtt_node import node  # noqa: F401

REPLAY, BIND = "queues/%2F/captured/replay", "bindings/%2F/e/orders/q/billing"


@pytest.fixture
def shop(node):
    one = node()
    api = one.api()
    api.put("exchanges/%2F/orders", {"type": "topic", "durable": True})
    api.put("exchanges/%2F/unrouted", {"type": "fanout", "durable": True})
    for queue in "captured", "billing":
        api.put(f"queues/%2F/{queue}", {"durable": True})
    api.post("bindings/%2F/e/unrouted/q/captured")
    api.put("policies/%2F/capture", {"pattern": "^orders$", "definition": {"alternate-exchange": "unrouted"}})
    return one


def publish(api, key, payload, **properties):
    assert api.post("exchanges/%2F/orders/publish", message(key, payload, delivery_mode=2, **properties))["routed"]


def payloads(api, queue):
    return [one["payload"] for one in api.post(f"queues/%2F/{queue}/get", {"count": 9999, "ackmode": "ack_requeue_true"})]


def test_what_has_a_way_goes_and_the_rest_keeps_its_place(shop):
    api, large = shop.api(), "x" * 1_100_000
    publish(api, "orders.lost", "a")
    publish(api, "orders.created", large)
    publish(api, "other", "b", headers={"BCC": ["orders.created"]})
    publish(api, "orders.created", "c")
    assert api.post(REPLAY) == dict(replayed=0, unroutable=4, refused=0, denied=0, remaining=4)
    api.post(BIND, {"routing_key": "orders.created"})
    api.put("policies/%2F/two", {"pattern": "billing", "definition": {"max-length": 2, "overflow": "reject-publish"}})
    assert api.post(REPLAY, {"count": 2}) == dict(replayed=1, unroutable=1, refused=0, denied=0, remaining=3)
    refusals = [{"reason": "queue 'billing' is full; make room in it or raise its limit", "option": "allow_full"}]
    assert api.post(REPLAY) == dict(replayed=1, unroutable=1, refused=1, denied=0, remaining=2, refusals=refusals)
    shop.crash()
    assert (payloads(api, "billing"), payloads(api, "captured")) == ([large, "b"], ["a", "c"])


def test_answers_come_after_the_commit(shop):
    api = shop.api()
    with shop.killed_behind_a_slow_disk():
        publish(api, "orders.created", "a")
    with shop.killed_behind_a_slow_disk():
        api.post(BIND, {"routing_key": "#"})
    with shop.killed_behind_a_slow_disk():
        api.post(REPLAY)
    assert (payloads(api, "billing"), payloads(api, "captured")) == (["a"], [])


def test_kill_9_in_the_middle_loses_and_doubles_nothing(shop, until):
    api, conn, sent = shop.api(), shop.amqp(), [str(number) for number in range(3000)]
    channel = conn.channel()
    for payload in sent:
        conn.publish(channel, "orders", "orders.created", payload.encode(), {"delivery_mode": 2})
    conn.close()
    api.post(BIND, {"routing_key": "orders.created"})
    with concurrent.futures.ThreadPoolExecutor() as pool:
        for moved in 500, 1500:
            replay = pool.submit(api.post, REPLAY)
            until(lambda: api.get("queues/%2F/billing")["messages"] >= moved, pause=0)
            shop.kill9()
            replay.exception()
            shop.start()
            lengths = [queue["messages"] for queue in api.get("queues")]
            print("after the kill", lengths)
            assert sum(lengths) == len(sent)
    assert api.post(REPLAY)["remaining"] == 0
    assert payloads(api, "billing") == sent
