"""A25: frame_max is negotiated within bounds, and no frame above it is ever sent."""

import struct
import time

import pytest

import rawamqp
from conftest import arrival, dead_letters_to, deaths, declare, put


def tune_ok(target, frame_max):
    """A handshake up to tune-ok and open, with a frame_max of our choice."""
    conn = rawamqp.Conn.connect(target.host, target.port)
    conn.send_bytes(rawamqp.PROTOCOL_HEADER)
    conn.expect(0, "connection.start")
    conn.send(0, "connection.start-ok", client_properties={"capabilities": rawamqp.CAPABILITIES}, mechanism="PLAIN",
              response=f"\0{target.user}\0{target.password}", locale="en_US")
    offer = conn.expect(0, "connection.tune")
    conn.send(0, "connection.tune-ok", channel_max=offer.channel_max, frame_max=frame_max(offer.frame_max), heartbeat=0)
    try:
        conn.send(0, "connection.open", virtual_host="/")
    except rawamqp.Closed:
        pass
    return conn


@pytest.mark.parametrize("frame_max", [lambda offer: 0, lambda offer: 100, lambda offer: 4095,
                                       lambda offer: offer + 1, lambda offer: 0xFFFFFFFF],
                         ids=["zero", "100", "below-4096", "above-the-offer", "absurd"])
def test_a25_a_frame_max_out_of_bounds_ends_the_handshake(target, bystander, frame_max):
    conn = tune_ok(target, frame_max)
    try:
        conn.expect_connection_close(530, "NOT_ALLOWED - negotiated frame_max = ")
    except rawamqp.Closed:
        pass  # a bare close is as good
    assert conn.read_eof()
    conn.abort()


class Watched(rawamqp.Conn):
    """Remembers the largest frame it was sent, header and end octet counted."""

    largest = 0

    def read_frame(self, timeout=rawamqp.WAIT):
        frame = super().read_frame(timeout)
        self.largest = max(self.largest, len(frame.payload) + 8)
        return frame


@pytest.fixture
def small(target, broker):
    # Differs: RabbitMQ 4.x wants at least 8192; RabbitMQ 3.x and Menzil take 4096, the standard's minimum.
    least = 4096 if broker.menzil or broker.rabbitmq_before(4) else 8192
    conn = Watched.open(target, frame_max=least)
    yield conn
    conn.abort()


def test_a25_bodies_are_cut_to_the_consumers_frame_max(conn, small, name):
    channel, queue = conn.channel(), name()
    declare(conn, channel, queue, arguments={"x-expires": 120000})
    body = bytes(range(256)) * 250
    put(conn, queue, body)
    reader = small.channel()
    assert small.call(reader, "basic.get", queue=queue, no_ack=True).body == body
    small.call(reader, "basic.consume", queue=queue, no_ack=True)
    conn.publish(channel, "", queue, body)
    event = small.expect(reader, "basic.deliver")
    assert event.body == body
    assert small.largest <= small.frame_max
    assert len(event.body_frames) == -(-len(body) // (small.frame_max - 8))


def test_a25_a_header_that_cannot_fit_kills_neither_queue_nor_others(conn, small, broker, name, bystander):
    channel, queue = conn.channel(), name()
    declare(conn, channel, queue, arguments={"x-expires": 120000})
    reader = small.channel()
    small.call(reader, "basic.qos", prefetch_count=1)
    small.call(reader, "basic.consume", queue=queue)
    roomy = conn.frame_max - 8 - 14 - 4 - len("big") - 1 - 5  # header payload: class, weight, size, flags; table
    headers = {"big": "h" * roomy}
    assert len(rawamqp.encode_header(4, {"headers": headers})) == conn.frame_max - 8
    conn.publish(channel, "", queue, b"huge", {"headers": headers})
    conn.publish(channel, "", queue, b"next")
    time.sleep(0.5)

    large = conn.channel()
    conn.call(large, "basic.consume", queue=queue, no_ack=True)
    if broker.menzil:
        # Differs: RabbitMQ sends the oversized header frame all the same.
        event = conn.expect(large, "basic.deliver")
        assert (event.body, event.props["headers"]["big"]) == (b"huge", headers["big"])
    small.drain(0.5)
    small.abort()
    bodies = {conn.expect(large, "basic.deliver").body for _ in range(1 if broker.menzil else 2)}
    assert b"next" in bodies, "the queue goes on"
    if broker.menzil:
        assert small.largest <= small.frame_max


def test_a25_a_header_that_fits_exactly_is_delivered(conn, small, name):
    channel, queue = conn.channel(), name()
    declare(conn, channel, queue, arguments={"x-expires": 120000})
    room = small.frame_max - 8 - 14 - 4 - len("k") - 1 - 5
    put(conn, queue, b"fits", props={"headers": {"k": "v" * room}})
    event = small.call(small.channel(), "basic.get", queue=queue, no_ack=True)
    assert event.body == b"fits"
    assert struct.calcsize(">BHI") + len(event.header_payload) + 1 == small.frame_max == small.largest


def test_a25_a_header_that_grows_out_of_the_frame_by_dying(conn, small, broker, name, bystander, until):
    """It fits when it is published; each death adds to x-death until the small consumer's frames cannot hold it."""
    channel, work, retry = conn.channel(), name("work"), name("retry")
    declare(conn, channel, work, arguments=dead_letters_to(retry, **{"x-expires": 120000}))
    declare(conn, channel, retry, arguments=dead_letters_to(work, **{"x-message-ttl": 100, "x-expires": 120000}))
    reader = small.channel()
    small.call(reader, "basic.qos", prefetch_count=1)
    small.call(reader, "basic.consume", queue=work)
    room = small.frame_max - 8 - 14 - 4 - len("k") - 1 - 5
    conn.publish(channel, "", work, b"grows", {"headers": {"k": "v" * room}})
    event = small.expect(reader, "basic.deliver")
    assert (event.body, small.largest) == (b"grows", small.frame_max)
    put(conn, work, b"next")
    small.send(reader, "basic.reject", delivery_tag=event.delivery_tag, requeue=False)
    event = small.expect(reader, "basic.deliver")
    assert event.body == b"next", "the queue goes on"
    if not broker.menzil:
        return  # Differs: RabbitMQ sends the oversized header frame all the same.
    small.send(reader, "basic.ack", delivery_tag=event.delivery_tag)
    large = conn.channel()
    conn.call(large, "basic.consume", queue=work, no_ack=True)
    event = conn.expect(large, "basic.deliver")
    assert event.body == b"grows", "whoever has room for it gets it"
    assert deaths(event) == [(retry, "expired", 1), (work, "rejected", 1)]
    assert small.largest <= small.frame_max


def test_a25_a_header_that_grows_out_of_every_frame(conn, broker, name, bystander):
    channel, work, dead = conn.channel(), name("work"), name("dead")
    declare(conn, channel, dead, arguments={"x-expires": 120000})
    declare(conn, channel, work, arguments=dead_letters_to(dead, **{"x-expires": 120000}))
    room = conn.frame_max - 8 - 14 - 4 - len("k") - 1 - 5
    conn.publish(channel, "", work, b"huge", {"headers": {"k": "v" * room}})
    conn.publish(channel, "", work, b"next")
    for body in (b"huge", b"next"):
        got = conn.call(channel, "basic.get", queue=work)
        assert got.body == body
        conn.send(channel, "basic.reject", delivery_tag=got.delivery_tag, requeue=False)
    watched = Watched.open(rawamqp.Target(*conn.sock.getpeername()))
    reader = watched.channel()
    watched.call(reader, "basic.consume", queue=dead, no_ack=True)
    huge, following = (watched.expect(reader, "basic.deliver") for _ in range(2))
    assert (huge.body, huge.props["headers"]["k"]) == (b"huge", "v" * room)
    assert (following.body, deaths(following)) == (b"next", [(work, "rejected", 1)])
    if broker.menzil:
        # Differs: RabbitMQ sends the oversized header frame all the same; here the history is left out.
        assert "x-death" not in huge.props["headers"]
        assert watched.largest <= watched.frame_max
    watched.abort()
