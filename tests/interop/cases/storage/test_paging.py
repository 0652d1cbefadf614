"""Messages that are not in the journal are paged to disk, so that no backlog raises the memory alarm."""

import pytest

import rawmqtt
from conftest import dead_letters_to, get_all, ready_count, settled_publish
from support.backlogs import (
    KIB, MIB, PERSISTENT, TRANSIENT, assert_arrive, assert_never_blocked, body, consume, deliveries, fill, memory,
    paged_bytes, publish, transient_backlog,
)
from test_full_disk import small_disk  # noqa: F401
from watched import Watched, node  # noqa: F401

SETTINGS = ["memory_high_watermark=100 MiB", "body_cache_bytes=4 MiB"]
SIZE = 10 * KIB
COUNT = 4000


@pytest.fixture
def start():
    """Starts brokers with other settings."""
    started = []

    def _start(data, *settings):
        started.append(Watched(data, settings))
        started[-1].start()
        return started[-1]

    yield _start
    for one in started:
        one.close()


@pytest.fixture
def paged(node, until):  # noqa: F811
    """Asserts that the memory has not grown by much of a backlog of COUNT messages, and that the disk has it once."""
    before = memory(node)

    def _paged():
        until(lambda: paged_bytes(node) > COUNT * SIZE * 0.8, "the backlog is on disk", limit=10)
        assert paged_bytes(node) < COUNT * SIZE * 1.5
        assert memory(node) - before < COUNT * SIZE * 0.6

    return _paged


def test_a_transient_backlog_over_the_watermark_blocks_nobody(start, tmp_path, until):
    broker = start(tmp_path / "data", "memory_high_watermark=100 MiB")
    transient_backlog(broker, 15_000)
    assert_arrive(consume(broker.amqp(), "q", 15_000), range(15_000), SIZE)
    until(lambda: paged_bytes(broker) == 0, "the disk space comes back")


@pytest.mark.parametrize("options, props", [
    ({"durable": True}, TRANSIENT),
    ({"exclusive": True}, PERSISTENT),
    ({"durable": True, "arguments": {"x-message-ttl": 3_600_000, "x-max-length": 1_000_000}}, TRANSIENT),
    ({"durable": True, "arguments": {"x-group-header": "group"}}, TRANSIENT),
], ids=["transient", "exclusive", "limits", "groups"])
def test_every_kind_of_queue_pages(node, paged, until, options, props):  # noqa: F811
    conn = node.amqp()
    conn.call(1, "queue.declare", queue="q", **options)
    fill(conn, "q", COUNT, SIZE, props)
    paged()
    assert_arrive(consume(conn, "q", COUNT), range(COUNT), SIZE)
    until(lambda: paged_bytes(node) == 0, "the disk space comes back")


def test_a_priority_queue_pages_and_keeps_its_order(node, paged):  # noqa: F811
    conn = node.amqp()
    conn.call(1, "queue.declare", queue="q", durable=True, arguments={"x-max-priority": 9})
    publish(conn, (("q", {"priority": number % 10}, body(number, SIZE)) for number in range(COUNT)))
    paged()
    assert_arrive(consume(conn, "q", COUNT), sorted(range(COUNT), key=lambda number: -(number % 10)), SIZE)


def test_a_fan_out_is_paged_once_and_kept_for_the_last_queue(node, paged, until):  # noqa: F811
    conn = node.amqp("a", "b", "c", "d")
    for queue in "abcd":
        conn.call(1, "queue.bind", queue=queue, exchange="amq.fanout")
    fill(conn, "", COUNT, SIZE, exchange="amq.fanout")
    paged()
    assert conn.call(1, "queue.purge", queue="a").message_count == COUNT
    assert conn.call(1, "queue.delete", queue="b").message_count == COUNT
    for queue in "cd":
        assert_arrive(consume(conn, queue, COUNT), range(COUNT), SIZE)
    until(lambda: paged_bytes(node) == 0, "the disk space comes back")


def test_an_mqtt_session_pages(node, paged):  # noqa: F811
    subscriber = node.mqtt("slow", level=5, properties=rawmqtt.prop(0x21, 10, "h"))
    subscriber.subscribe(("t", 1))
    publisher = node.mqtt("publisher")
    for number in range(COUNT):
        publisher.publish("t", body(number, SIZE), 1)
    paged()
    assert subscriber.payloads(COUNT) == [body(number, SIZE) for number in range(COUNT)]


def test_the_unacknowledged_messages_of_clean_sessions_page(node, paged):  # noqa: F811
    publisher = node.mqtt("publisher")
    subscribers = [node.mqtt(f"lazy-{number}") for number in range(8)]
    for topic, subscriber in enumerate(subscribers):
        subscriber.subscribe((str(topic), 1))
        for number in range(COUNT // len(subscribers)):
            publisher.publish(str(topic), body(number, SIZE), 1)
            assert subscriber.message().payload == body(number, SIZE)
    paged()


def test_a_large_transaction_is_read_about_once(node):  # noqa: F811
    conn = node.amqp()
    conn.call(1, "queue.declare", queue="q", durable=True)
    conn.call(1, "tx.select")
    fill(conn, "q", 1000, SIZE, PERSISTENT)
    conn.call(1, "tx.commit")
    before = node.metrics()["menzil_journal_read_bytes_total"]
    assert_arrive(consume(node.amqp(), "q", 1000), range(1000), SIZE)
    assert node.metrics()["menzil_journal_read_bytes_total"] - before < 3 * 1000 * SIZE


def test_unacknowledged_messages_page_and_come_back(node, paged):  # noqa: F811
    conn, consumer = node.amqp("q"), node.amqp()
    consumer.call(1, "basic.consume", queue="q")
    for first in range(0, COUNT, 20):
        publish(conn, (("q", TRANSIENT, body(number, SIZE)) for number in range(first, first + 20)))
        assert_arrive(deliveries(consumer, 20), range(first, first + 20), SIZE)
    paged()
    consumer.close()
    assert_arrive(consume(conn, "q", COUNT), range(COUNT), SIZE, redelivered=True)


def test_paged_messages_expire_into_a_dead_letter_queue(node, until):  # noqa: F811
    conn = node.amqp("dead")
    arguments = dead_letters_to("dead", **{"x-queue-mode": "lazy", "x-message-ttl": 300})
    conn.call(1, "queue.declare", queue="q", durable=True, arguments=arguments)
    fill(conn, "q", 1000, SIZE)
    assert_arrive(consume(conn, "dead", 1000), range(1000), SIZE)
    assert node.metrics()["menzil_paging_written_bytes_total"] > 0
    until(lambda: paged_bytes(node) == 0, "the disk space comes back")


def test_large_messages_and_their_properties_come_back(node):  # noqa: F811
    conn = node.amqp("q")
    props = {"headers": {"a": "b"}, "message_id": "m"}
    for number in range(5):
        conn.publish(1, "", "q", body(number, 3 * MIB + number), props)
    for number in range(5):
        got = conn.call(1, "basic.get", queue="q", no_ack=True)
        assert (got.routing_key, got.props["message_id"], got.props["headers"].plain()) == ("q", "m", {"a": "b"})
        assert got.body == body(number, 3 * MIB + number)
    assert node.metrics()["menzil_paging_written_bytes_total"] > 0


def test_messages_that_are_consumed_promptly_never_touch_the_disk(node):  # noqa: F811
    conn, consumer = node.amqp("q"), node.amqp()
    consumer.call(1, "basic.qos", prefetch_count=10)
    consumer.call(1, "basic.consume", queue="q")
    for _ in range(50):
        fill(conn, "q", 40, SIZE)
        for _ in range(40):
            consumer.send(1, "basic.ack", delivery_tag=consumer.expect(1, "basic.deliver").delivery_tag)
    assert (node.metrics()["menzil_paging_written_bytes_total"], paged_bytes(node)) == (0, 0)


@pytest.mark.parametrize("by", ["argument", "policy"])
def test_a_lazy_queue_pages_a_short_backlog_too(node, until, by):  # noqa: F811
    conn = node.amqp("default")
    fill(conn, "default", 100, SIZE)
    assert paged_bytes(node) == 0
    if by == "policy":
        node.api().put("policies/%2F/lazy", {"pattern": "^lazy$", "definition": {"queue-mode": "lazy"}})
    conn.call(1, "queue.declare", queue="lazy", durable=True,
              arguments={"x-queue-mode": "lazy"} if by == "argument" else {})
    fill(conn, "lazy", 100, SIZE)
    until(lambda: paged_bytes(node) >= 99 * SIZE, "all but the first are on disk", limit=10)
    assert get_all(conn, 1, "lazy") == [body(number, SIZE) for number in range(100)]


@pytest.mark.parametrize("ending", ["kill9", "stop"])
def test_a_restart_keeps_the_persistent_messages_among_paged_ones(node, until, ending):  # noqa: F811
    conn = node.amqp("q")
    publish(conn, (("q", PERSISTENT if number % 7 == 0 else TRANSIENT, body(number, SIZE)) for number in range(2000)))
    conn.call(1, "confirm.select")
    assert settled_publish(conn, 1, "", "q", body(2002, SIZE), PERSISTENT).name == "basic.ack"
    until(lambda: paged_bytes(node) > 1000 * SIZE, "the transient ones are on disk", limit=10)
    conn.close()
    getattr(node, ending)()
    node.start()
    conn = node.amqp()
    assert (ready_count(conn, 1, "q"), paged_bytes(node)) == (287, 0)
    assert_arrive(consume(conn, "q", 287), range(0, 2003, 7), SIZE)


def test_deleting_a_virtual_host_frees_its_disk_space(node, until):  # noqa: F811
    node.api().put("vhosts/other", {})
    node.api().put("permissions/other/guest", {"configure": ".*", "write": ".*", "read": ".*"})
    fill(node.amqp("q", vhost="other"), "q", 1000, SIZE)
    until(lambda: paged_bytes(node) > 0, "the backlog is on disk", limit=10)
    node.api().delete("vhosts/other")
    until(lambda: paged_bytes(node) == 0, "the disk space comes back")


def test_on_a_full_disk_messages_stay_in_memory_until_it_has_room(start, small_disk, until):  # noqa: F811
    broker = start(small_disk / "data", "disk_free_limit=0", "body_cache_bytes=1 MiB")
    conn = broker.amqp("q")
    with open(small_disk / "ballast", "wb", buffering=0) as ballast, pytest.raises(OSError, match="No space"):
        while True:
            ballast.write(b"x" * 64 * KIB)
    fill(conn, "q", 800, SIZE)
    assert paged_bytes(broker) < MIB
    (small_disk / "ballast").unlink()
    until(lambda: paged_bytes(broker) > 700 * SIZE, "the backlog goes to disk", limit=10)
    assert_arrive(consume(conn, "q", 800), range(800), SIZE)


def test_over_paging_bytes_max_messages_stay_in_memory(start, tmp_path):
    broker = start(tmp_path / "data", "paging_bytes_max=2 MiB", "body_cache_bytes=1 MiB")
    conn = broker.amqp("q")
    fill(conn, "q", 1000, SIZE)
    assert 0 < broker.metrics()["menzil_paging_bytes"] <= 2 * MIB + 64 * KIB
    assert_never_blocked(broker, conn)
    assert_arrive(consume(conn, "q", 1000), range(1000), SIZE)


def test_the_cache_follows_a_watermark_that_is_lowered(start, tmp_path, until):
    node = start(tmp_path / "data")
    conn = node.amqp("q")
    fill(conn, "q", 2500, SIZE)
    assert ready_count(conn, 1, "q") == 2500
    assert paged_bytes(node) == 0
    node.watermarks(memory_high_watermark="60 MiB")
    until(lambda: paged_bytes(node) > 0 and node.watermarks()["alarms"] == [])
    assert_arrive(consume(conn, "q", 2500), range(2500), SIZE)


def test_the_caches_of_all_virtual_hosts_share_a_third_of_the_watermark(start, tmp_path, until):
    node = start(tmp_path / "data", "memory_high_watermark=150 MiB")
    for vhost in "abcdefgh":
        node.api().put(f"vhosts/{vhost}")
        node.api().put(f"permissions/{vhost}/guest", {"configure": ".*", "write": ".*", "read": ".*"})
        conn = node.amqp("q", vhost=vhost)
        fill(conn, "q", 2000, SIZE)
        assert ready_count(conn, 1, "q") == 2000
    until(lambda: paged_bytes(node) >= 8 * 2000 * SIZE - 50 * MIB)
    assert node.watermarks()["alarms"] == []
