"""Decompression, filters and patterns take a bounded part of a virtual host's turn and memory."""

import pytest

import costly_inputs as costly
import rawamqp1
import rawmqtt
import rawresp
import rawstream
from conftest import declare
from mqtt_node import node  # noqa: F401
from support.amqp1 import STREAM, session_on, sql
from support.streams import consume, take


@pytest.fixture
def broker(node):
    one = node(resp="127.0.0.1:0")
    yield one
    one.kill9()


def test_consumers_share_a_decompressed_batch(broker):
    costly.fill_stream(broker, "s", [costly.large_gzip_batch()])
    before, conn = costly.peak_bytes(broker), costly.amqp(broker)
    channel = costly.start_consumers(conn, "s", 8)
    assert [offset for offset, _ in take(conn, channel, 8, ack=False)] == [0] * 8
    assert costly.peak_bytes(broker) - before < 64 << 20


def test_consumers_of_more_batches_than_fit_in_memory_all_continue(broker):
    costly.fill_stream(broker, "s", [costly.large_gzip_batch(1000)] * 5)
    conn = costly.amqp(broker)
    channels = [consume(conn, "s", 1000 * number + 1, prefetch=1) for number in range(5)]
    for step in 1, 2:
        assert [take(conn, channel, 1)[0][0] for channel in channels] == [1000 * number + step for number in range(5)]


def test_the_declared_size_limits_zstandard(broker):
    costly.fill_stream(broker, "s", [costly.understated_zstd_batch()] * 2)
    before, conn = costly.peak_bytes(broker), costly.amqp(broker)
    assert take(conn, consume(conn, "s", "first"), 2) == [(0, b"x"), (1, b"x")]
    assert costly.peak_bytes(broker) - before < 64 << 20


def test_costly_patterns_miss_a_long_channel_and_others_get_it(broker, until):
    address = costly.resp_address(broker)
    greedy, modest, publisher = costly.subscribe_to_patterns(address, 0, 255), *map(rawresp.Client, [address] * 2)
    for client in greedy, modest:
        client.call("PSUBSCRIBE", "*")
    assert [publisher.call("PUBLISH", "a" * length, "") for length in (60_000, 1000)] == [1, 2]
    assert [[len(message[2]) for message in one.until_pong()] for one in (greedy, modest)] == [[1000], [60_000, 1000]]
    until(lambda: "Redis client's patterns" in broker.logged(), "the warning")


@pytest.mark.parametrize("protocol", ["redis", "mqtt"])
def test_others_publish_between_costly_publishes_of_one_read(broker, protocol):
    address = costly.resp_address(broker)
    subscribers = [costly.subscribe_to_patterns(address, number) for number in range(20)]
    observer, other = rawresp.Client(address), rawresp.Client(address)
    channels = ["a" * 100, "a" * 101]
    observer.send("SUBSCRIBE", *channels, "other")
    observer.until_pong()
    if protocol == "redis":
        publisher = rawresp.Client(address)
        publisher.sock.sendall(b"".join(rawresp.request("PUBLISH", one, "") for one in channels) * 200)
    else:
        publisher = broker.mqtt()
        publisher.sock.sendall(b"".join(rawmqtt.packet(0x30, rawmqtt.text(one)) for one in channels) * 200)
    assert observer.read()[1] == channels[0].encode()
    other.send("PUBLISH", "other", "")
    assert any(observer.read()[1] == b"other" for _ in range(399))
    assert subscribers[0].until_pong() == []


def test_costly_filters_do_not_delay_other_commands(broker):
    session = session_on(broker)
    address = session.declare("s", STREAM)
    for _ in range(2):
        costly.attach_filters(session.conn.session(), address, 250)
    last, sender = session.receiver(address), session.sender(address)
    sender.publish(application=costly.COSTLY_PROPERTIES)
    session.declare("other")
    assert last.received() == []


def test_readers_take_turns_within_and_between_streams(broker):
    session = session_on(broker)
    busy, calm = session.declare("busy", STREAM), session.declare("calm", STREAM)
    costly.attach_filters(session, busy, 3)
    readers = [session.receiver(busy, 1), session.receiver(calm, 1)]
    final = session.receiver(busy, 1, sql(f"k LIKE '%{'a' * 1000}b' OR last"))
    senders = [session.sender(busy), session.sender(calm)]
    for number in range(20):
        senders[0].send(rawamqp1.message(b"%d" % number, application=costly.COSTLY_PROPERTIES | {"last": number == 19}))
    senders[1].publish(b"0")
    assert [reader.receive().body for reader in readers] == [b"0", b"0"]
    assert final.receive().body == b"19"


def test_consumers_of_a_stream_cost_about_as_much_as_those_of_a_queue(broker):
    conn, seconds = costly.amqp(broker), {}
    for queue, arguments in ("classic", {}), ("stream", STREAM):
        declare(conn, conn.channel(), queue, arguments=arguments)
        before = costly.cpu_seconds(broker)
        channel = costly.start_consumers(conn, queue, 6000, is_stream=bool(arguments))
        conn.call(channel, "basic.qos", prefetch_count=1, timeout=120)
        seconds[queue] = costly.cpu_seconds(broker) - before
    assert seconds["stream"] < 3 * seconds["classic"] + 0.5, seconds
    client = rawstream.Client.open((broker.host, broker.ports["stream"]))
    client.declare_publisher("stream")
    client.publish([b"x"])
    assert len({conn.expect(channel, "basic.deliver").consumer_tag for _ in range(6000)}) == 6000


def test_each_virtual_host_reports_its_longest_and_total_lock_hold(broker):
    broker.api().put("vhosts/idle")
    conn = costly.amqp(broker)
    declare(conn, conn.channel(), "q")
    conn.call(costly.start_consumers(conn, "q", 1000, is_stream=False), "basic.qos", prefetch_count=1)
    lines = broker.api().request("GET", "/metrics").body.decode().splitlines()
    holds = dict(line.split()[:2] for line in lines if line.startswith("menzil_vhost_lock_hold_max_seconds"))
    assert holds.keys() == {f'menzil_vhost_lock_hold_max_seconds{{vhost="{name}"}}' for name in ("/", "idle")}
    assert float(holds['menzil_vhost_lock_hold_max_seconds{vhost="/"}']) > 0
    (total,) = (line for line in lines if line.startswith('menzil_vhost_lock_hold_seconds_total{vhost="/"}'))
    assert float(total.split()[1]) > float(holds['menzil_vhost_lock_hold_max_seconds{vhost="/"}'])
