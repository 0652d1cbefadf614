"""The flaws of the broker in the article on OxiDB's messaging, each shown to be absent.

That wildcards do not match `$` is case M15, in test_m15_topics.py.
"""

import concurrent.futures
import contextlib

import pytest
from conftest import declare, get_all
from mqtt_fixtures import BOTH_LEVELS, durable, mqtt, mqtt_address  # noqa: F401
from mqtt_node import SYNCS, WRITES, node  # noqa: F401
from mqtt_peers import GONE, Publisher, Subscriber

import rawmqtt


@BOTH_LEVELS
def test_a_binary_payload_is_intact_on_every_way(connect, mqtt, name, restart, level):
    payload = bytes(range(256)) + b"\xed\xa0\x80\xc3\x28\r\n\0"
    topic, client_id, queue, conn = name("t"), name("c"), name(), connect()
    channel = conn.channel()
    declare(conn, channel, queue)
    conn.call(channel, "queue.bind", queue=queue, exchange="amq.topic", routing_key=topic)
    client = mqtt(client_id, **durable(level))
    client.subscribe((topic, 1))
    publisher = mqtt(level=level, will=(topic, payload, 1, False))
    publisher.publish(topic, payload, 1, retain=True)
    publisher.abort()
    conn.publish(channel, "amq.topic", topic, payload, {"delivery_mode": 2})
    assert [client.message().payload for _ in range(3)] == [payload] * 3, "published, as a will, from AMQP"
    client.subscribe((name("a-commit"), 1))
    restart()
    client, conn = mqtt(client_id, **durable(level)), connect()
    assert client.payloads(3) == get_all(conn, conn.channel(), queue) == [payload] * 3, "from the disk"
    client.subscribe((topic, 1))
    assert client.payloads(1) == [payload], "retained"


@pytest.mark.parametrize("calls", [WRITES, SYNCS], ids=["write", "sync"])
@pytest.mark.parametrize("level, asked", [(4, "qos 1"), (5, "qos 1"), (4, "qos 2"), (5, "retain"), (4, "subscribe")])
def test_what_the_disk_failed_to_take_is_never_acknowledged(node, calls, level, asked):
    own = node()
    away = own.mqtt("away", **durable(4))
    away.subscribe(("t", 2))
    away.disconnect()
    client = own.mqtt("client", **durable(level))
    client.publish("t", b"before", 1)
    with own.fault(calls, "error=EIO"):
        if asked == "subscribe":
            client.send(0x82, b"\0\1" + rawmqtt.text("u") + b"\1")
        elif asked == "retain":
            client.publish("u", b"failed", 1, retain=True, wait=False)
        else:
            client.publish("t", b"failed", int(asked[-1]), wait=False)
        with contextlib.suppress(*GONE):
            client.expect(rawmqtt.DISCONNECT)
        assert own.process.wait(rawmqtt.PATIENCE_SECONDS) == 70, own.log_tail()
    own.crash()
    assert own.mqtt("away", present=True, **durable(4)).payloads(1) == [b"before"]


@BOTH_LEVELS
def test_a_clean_session_wipes_what_is_on_disk(node, level):
    own = node()
    old = own.mqtt("client", **durable(level))
    old.subscribe(("old", 2))
    old.publish("old", b"in flight both ways", 2, packet_id=7, wait=False)
    old.ack(rawmqtt.PUBREC, 7)
    old.disconnect()
    own.mqtt().publish("old", b"queued", 1)
    with own.killed_behind_a_slow_disk():
        own.mqtt("client", level, present=False, clean=True)
    host = own.virtual_host()
    assert (host["sessions"], host["subscriptions"], host["session_messages"]) == (0, 0, 0)
    new = own.mqtt("client", present=False, **durable(level))
    new.subscribe(("new", 1))
    new.publish("old", b"for nobody", 1)
    new.publish("new", b"the identifier is free", 2, packet_id=7)
    assert new.payloads(1) == [b"the identifier is free"]


def test_the_last_word_is_sent_though_another_thread_is_at_the_socket(node):
    own = node()
    first = own.mqtt("client", **durable(5))
    # The journal's thread sends the SUBACK, and has not come back from that at the take-over.
    with own.fault("writev,sendto,sendmsg", "delay_exit=300ms"):
        first.subscribe(("t", 1))
        own.mqtt("client", **durable(5))
        assert first.closed() == 0x8E


def test_a_message_for_many_durable_sessions_is_one_write(node):
    own, payload = node(), bytes(range(256)) * 64
    sessions = [(f"client-{number}", durable(4 + number % 2)) for number in range(50)]
    for client_id, options in sessions:
        client = own.mqtt(client_id, **options)
        client.subscribe(("t", 1))
        client.disconnect()
    publisher = own.mqtt()
    publisher.publish("t", b"takes along what was pending", 1)
    with own.journal_costs() as costs:
        publisher.publish("t", payload, 1)
    assert (costs["records"], costs["syncs"]) == (1, 1)
    assert costs["bytes"] < 2 * len(payload)
    own.crash()
    for client_id, options in sessions:
        assert own.mqtt(client_id, present=True, **options).payloads(2)[1] == payload


@pytest.mark.parametrize("calls", [WRITES, SYNCS], ids=["before-a-write", "behind-a-write"])
@pytest.mark.parametrize("level, together", [(4, False), (5, True)], ids=["queued", "live"])
def test_qos_2_is_exact_with_a_crash_between_any_two_records(node, calls, level, together):
    """Two messages with one packet identifier; SIGKILL at the first commit, the second … until none is left."""
    own = node()
    address = own.host, own.mqtt_port
    for nth in range(1, 100):
        topic = f"t{nth}"
        subscriber = Subscriber(address, f"s{nth}", level, 2, topic)
        subscriber.client.disconnect()
        publisher = Publisher(address, topic, level, 2, window=1)
        with own.fault(calls, f"signal=KILL:when={nth}"):
            survived = exchange(publisher, subscriber, 2, together)
        own.crash()
        assert exchange(publisher, subscriber, 3, together)
        assert subscriber.got == {topic: [0, 1, 2]}, f"killed at call {nth}"
        if survived:
            assert nth > 4, "each PUBREC and each PUBCOMP waits for a commit of its own"
            return
    pytest.fail("two messages take a hundred commits")


def exchange(publisher, subscriber, count, together):
    """Goes on until so many messages went through; False if the broker died first."""
    try:
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            publisher.resume()
            if not together:
                publisher.finish(count)
            subscriber.resume()
            taking = pool.submit(subscriber.finish, publisher.client_id, count - 1)
            publisher.finish(count)
            taking.result()
    except GONE:
        return False
    return True


@BOTH_LEVELS
@pytest.mark.parametrize("wanted, matches, other", [
    ("a/+/b", "a//b", "a/b"), ("c/+", "c/", "c"), ("+/d", "/d", "//d"), ("/+/+/", "///", "//")])
def test_a_plus_matches_an_empty_level(mqtt, level, wanted, matches, other):
    publisher, client = mqtt(level=level), mqtt(level=level)
    publisher.publish_all([(other, b"no"), (matches, b"retained")], retain=True)
    client.subscribe((wanted, 1))
    assert client.message()[:2] == (matches, b"retained")
    publisher.publish_all([(other, b""), (matches, b"")], retain=True)
    assert client.message()[:2] == (matches, b"")


@BOTH_LEVELS
@pytest.mark.parametrize("qos", [0, 1, 2])
@pytest.mark.parametrize("end", ["loss", "take-over", "clean take-over"])
def test_a_will_has_its_qos_and_comes_on_take_over_too(mqtt, name, level, qos, end):
    topic, client_id, watcher = name("will"), name("c"), mqtt(level=level)
    watcher.subscribe((topic, 2))
    client = mqtt(client_id, will=(topic, b"gone", qos, True), **durable(level))
    if end == "loss":
        client.abort()
    else:
        mqtt(client_id, level, clean=end != "take-over").disconnect()
    assert watcher.message(finish=True)[1:5] == (b"gone", qos, False, False)
    watcher.subscribe((topic, 2))
    assert watcher.message(finish=True)[1:5] == (b"gone", qos, False, True)
