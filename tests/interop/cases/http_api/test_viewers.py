"""A subscription over HTTP sees copies of messages, and is never their destination."""

import pytest

import rawresp
from conftest import settled_publish
from mqtt_node import node, puback  # noqa: F401
from support.http_subscriptions import PUBLISH, Subscription, topics
from support.links import Site, numbers
from support.polling import until

NO_MATCHING_SUBSCRIBERS = 0x10
EXPIRING = {"x-message-ttl": 0, "x-dead-letter-exchange": "amq.topic"}


@pytest.fixture
def site(node):
    return Site(node(resp="127.0.0.1:0"))


def seen(viewer):
    """The topics of all messages since the last call."""
    viewer.api.post(PUBLISH, {"topic": "end", "payload": ""})
    return topics(viewer.through("end"))[:-1]


def test_dead_letters_wait_for_a_binding_and_are_then_seen_once(site):
    viewer = Subscription(site.api, "#")
    site.declare("jobs", EXPIRING | {"x-dead-letter-strategy": "at-least-once"})
    site.publish("jobs", numbers(0, 10))
    assert (seen(viewer), site.count("jobs")) == ([], 10)
    site.declare("failed", exchange="amq.topic", key="jobs")
    assert sorted(site.bodies("failed", 10)) == numbers(0, 10)
    assert seen(viewer) == ["jobs"] * 10


def test_a_shovel_waits_for_a_binding_and_its_messages_are_then_seen_once(site):
    viewer = Subscription(site.api, "#")
    site.declare("out")
    site.publish("out", numbers(0, 100))
    site.shovel(src_queue="out", dest_exchange="amq.topic", dest_exchange_key="moved")
    until(lambda: site.server.virtual_host()["counters"]["published"] > 100)
    assert (seen(viewer), site.count("out")) == ([], 100)
    site.declare("in", exchange="amq.topic", key="moved")
    assert site.bodies("in", 100) == numbers(0, 100)
    assert seen(viewer) == ["moved"] * 100


def test_publishers_of_every_protocol_learn_that_there_is_no_recipient(site):
    viewer = Subscription(site.api, "#", "redis")
    with site.open() as conn:
        conn.publish(1, "amq.topic", "amqp", mandatory=True)
        assert conn.expect(1, "basic.return").reply_code == 312
    assert puback(site.server.mqtt("device", 5), "mqtt") == NO_MATCHING_SUBSCRIBERS
    redis = rawresp.Client(site.server.place("resp"))
    assert redis.call("PUBLISH", "redis", "x") == 0
    assert redis.call("PUBSUB", "NUMSUB", "redis") == [b"redis", 0]
    assert site.api.post(PUBLISH, {"topic": "http", "payload": ""}) == {"routed": False}
    assert seen(viewer) == ["amqp", "mqtt", "redis", "http"]


def test_dropped_messages_are_seen_and_still_counted(site):
    viewer = Subscription(site.api, "#")
    site.declare("dead", EXPIRING)
    site.api.put("exchanges/%2F/later", {"type": "fanout", "arguments": {"x-delayed": True}})
    site.api.post("bindings/%2F/e/later/e/amq.topic")
    site.publish("plain", [b""], "amq.topic")
    site.publish("dead", [b""])
    site.publish("delayed", [b""], "later", headers={"x-delay": 50})
    assert topics(viewer.through("delayed")) == ["plain", "dead", "delayed"]
    counters = site.server.virtual_host()["counters"]
    assert [counters[name] for name in ("unroutable_dropped", "dead_letters_dropped", "unroutable_delayed")] == [1] * 3
    with site.open() as conn:
        conn.publish(1, "later", "returned", props={"headers": {"x-delay": 50}}, mandatory=True)
        assert conn.expect(1, "basic.return").reply_code == 312


def test_an_alternate_exchange_gets_the_message_also_on_a_cached_route(site):
    site.api.put("policies/%2F/rest", {"pattern": "^amq.topic$", "definition": {"alternate-exchange": "amq.fanout"}})
    site.declare("rest", exchange="amq.fanout")
    with site.open() as conn:
        conn.call(1, "confirm.select")
        settled_publish(conn, 1, "amq.topic", "k", b"0")
        viewer = Subscription(site.api, "#")
        for body in numbers(1, 4):
            settled_publish(conn, 1, "amq.topic", "k", body)
        settled_publish(conn, 1, "amq.fanout", "k", b"4")
    assert site.bodies("rest") == numbers(0, 5)
    assert seen(viewer) == ["k"] * 3


def test_a_transaction_is_seen_at_its_commit_and_its_limit_is_not_used_up(node):
    site = Site(node(tx_bytes_max="64 KiB"))
    site.declare("q", exchange="amq.topic", key="bound")
    viewer = Subscription(site.api, "#", truncate=1)
    with site.open() as conn:
        conn.call(1, "tx.select")
        for end, expected in ("tx.rollback", []), ("tx.commit", ["bound", "unbound", "bound"]):
            for key, size in ("bound", 1), ("unbound", 100_000), ("bound", 1):
                conn.publish(1, "amq.topic", key, b"x" * size)
            conn.call(1, end)
            assert seen(viewer) == expected
        for _ in range(6):
            conn.publish(1, "amq.topic", "unbound", b"x" * 1_000_000)
        conn.call(1, "tx.commit")
    assert (seen(viewer), viewer.dropped) == (["unbound"] * 4, 2)


def test_a_viewer_is_no_session_and_changes_no_explanation(node):
    menzil = node(mqtt_sessions_max=1)
    api = menzil.api()
    question = {"vhost": "/", "exchange": "amq.topic", "key": "k"}
    before = api.post("explain", question)
    Subscription(api, "#")
    assert api.post("explain", question) == before
    assert api.get("mqtt/sessions") == []
    assert puback(menzil.mqtt("device", 5), "k") == NO_MATCHING_SUBSCRIBERS


def test_a_viewer_that_is_not_polled_takes_nothing_from_a_shared_subscription(site):
    full = Subscription(site.api, "#")
    short = Subscription(site.api, "#", truncate=10)
    member = site.server.mqtt("member", 5)
    member.subscribe(("$share/g/t", 1))
    payloads = [number.ljust(200_000) for number in numbers(0, 30)]
    site.server.mqtt("device", 5).publish_all([("t", payload) for payload in payloads])
    assert member.payloads(30) == payloads
    assert (len(seen(full)), full.dropped) == (20, 10)
    assert (len(short.through("end")), short.dropped) == (31, 0)


def test_a_viewer_sees_wills_copy_keys_and_system_topics(site):
    viewer = Subscription(site.api, "will", "cc/#", "$SYS/broker/version")
    assert viewer.through("$SYS/broker/version")[0]["retain"]
    site.publish("other", [b""], "amq.topic", headers={"CC": ["cc.1"], "BCC": ["cc.2"]})
    site.publish("other", [b""], "amq.topic", headers={"BCC": ["cc.3"]})
    site.server.mqtt("device", 5, will=("will", b"", 1, False)).sock.close()
    assert topics(viewer.through("will")) == ["cc/1", "cc/3", "will"]


def test_more_retained_messages_than_the_buffer_holds_all_arrive(site):
    names = [f"r/{number:02}" for number in range(40)]
    site.server.mqtt("device", 5).publish_all([(name, b"x" * 200_000) for name in names], retain=True)
    viewer = Subscription(site.api, "r/#")
    assert (topics(viewer.through(names[-1])), viewer.dropped) == (names, 0)
