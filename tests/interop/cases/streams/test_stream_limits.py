"""Filters, timestamps, large frames and refusals of the stream protocol, where RabbitMQ's clients rely on them."""

import gzip
import socket
import struct
import time

import pytest

import rawstream
from conftest import put
from mqtt_node import node  # noqa: F401
from rawstream import OK, PRECONDITION_FAILED, entry, pairs, sized, string, strings, sub_batch
from support.streams import client, clients, code_of, consume, in_place, numbered, stream, take  # noqa: F401

GROUP = {"single-active-consumer": "true", "name": "group"}


def gzip_batch(count, size, data):
    return struct.pack(">BHI", 0x90, count, size) + sized(data)


def test_an_empty_filter_value_counts_as_none(client, conn, stream):
    put(conn, stream, b"0", props={"headers": {"x-stream-filter-value": ""}})
    client.send(rawstream.PUBLISH, struct.pack(">BIQ", 0, 1, 1) + string("") + entry(b"1"), 2)
    assert client.outcomes() == {1: OK}
    client.publish([b"2"], filter_value="pear")
    client.publish([b"3"], filter_value="apple")
    wanted = [*in_place(2), (3, b"3")]
    client.subscribe(stream, properties={"filter.0": "apple", "match-unfiltered": "true"})
    assert client.receive(3) == wanted
    assert take(conn, consume(conn, stream, "first", filter="apple", match_unfiltered=True), 3) == wanted
    assert take(conn, consume(conn, stream, "first", filter="apple"), 1) == [(3, b"3")]


def test_messages_that_are_apart_have_their_own_time(client, stream):
    client.publish([b"0"])
    time.sleep(0.15)  # The pause is the input: it must exceed the span of a chunk.
    client.publish([b"1"])
    client.subscribe(stream)
    first, second = client.chunk(), client.chunk()
    assert first.time_ms < second.time_ms
    assert client.resolve(stream, rawstream.at_time(second.time_ms)) == 1


def test_a_refused_id_is_never_confirmed_as_a_duplicate(clients, stream):
    client = clients()
    client.declare_publisher(stream, "billing")

    def outcomes(entries):
        client.send_entries(entries)
        found = {}
        while len(found) < len(entries):
            found |= client.outcomes()
        return found

    too_large = gzip_batch(1, (64 << 20) + 1, gzip.compress(b""))
    assert outcomes({1: entry(b"0"), 2: too_large, 3: entry(b"2")}) == {1: OK, 2: PRECONDITION_FAILED,
                                                                        3: PRECONDITION_FAILED}
    assert outcomes({2: entry(b"1"), 3: entry(b"2")}) == {2: OK, 3: OK}
    assert outcomes({4: too_large}) == {4: PRECONDITION_FAILED}
    assert outcomes({5: entry(b"3")}) == {5: OK}
    assert outcomes({3: entry(b"x"), 4: entry(b"x"), 5: entry(b"x")}) == {3: OK, 4: PRECONDITION_FAILED, 5: OK}
    assert client.read_all(stream) == in_place(4)


def test_a_batch_may_have_20_mb_uncompressed(client, conn, stream):
    assert client.publish_entries({1: sub_batch([bytes(100_000)] * 200 + [b"200"])}) == {OK}
    assert take(conn, consume(conn, stream, 200), 1) == in_place(200, 201)


def test_every_gzip_member_of_a_batch_is_read(client, conn, stream):
    records = [entry(body) for body in numbered(2)]
    members = b"".join(map(gzip.compress, records))
    assert client.publish_entries({1: gzip_batch(2, sum(map(len, records)), members)}) == {OK}
    assert take(conn, consume(conn, stream, "first"), 2) == in_place(2)


def log_in(place, platform):
    client = rawstream.Client(socket.create_connection(place, rawstream.WAIT_SECONDS))
    client.call(rawstream.PEER_PROPERTIES, pairs({"platform": platform}))
    client.call(rawstream.AUTHENTICATE, string("PLAIN") + sized(b"\0guest\0guest"))
    client.expect(rawstream.TUNE)
    client.send(rawstream.TUNE, struct.pack(">II", 1 << 20, 0))
    return client


def test_a_publish_frame_may_exceed_the_negotiated_size(client, stream):
    place = client.sock.getpeername()
    large = log_in(place, "Python")
    large.call(rawstream.OPEN, string("/"))
    large.declare_publisher(stream)
    bodies = [body.ljust(15_000) for body in numbered(300)]
    large.publish(bodies)
    assert client.read_all(stream) == list(enumerate(bodies))
    assert code_of(large.call, rawstream.METADATA, strings(["s" * 250] * 5000)) == rawstream.FRAME_TOO_LARGE
    early = rawstream.Client(socket.create_connection(place, rawstream.WAIT_SECONDS))
    early.sock.sendall(struct.pack(">I", 100_000))
    assert code_of(early.expect, rawstream.TUNE) == rawstream.FRAME_TOO_LARGE


def test_credit_for_an_inactive_subscription_is_an_error_and_is_kept(client, stream):
    client.publish([b"0"])
    client.subscribe(stream, properties=GROUP, credit=0)
    client.send(rawstream.CREDIT, b"\0\0\1")
    assert client.expect(rawstream.CREDIT | rawstream.RESPONSE) == struct.pack(">HB", PRECONDITION_FAILED, 0)
    update = client.expect(rawstream.CONSUMER_UPDATE)
    client.send(rawstream.CONSUMER_UPDATE | rawstream.RESPONSE, update[:4] + b"\0\1" + rawstream.FIRST)
    assert client.receive(1) == in_place(1)


def test_a_connection_that_only_stores_offsets_is_told_of_a_deletion(client, clients, stream):
    tracker = clients()
    tracker.store_offset("audit", stream, 1)
    tracker.call(rawstream.METADATA, strings([stream]))
    client.call(rawstream.DELETE, string(stream))
    assert tracker.expect(rawstream.METADATA_UPDATE) == b"\0\6" + string(stream)


def test_a_group_does_not_mix_members_with_and_without_a_super_stream(clients, name):
    client, exchange = clients(), name("super")
    partition, member = f"{exchange}-0", GROUP | {"super-stream": exchange}
    client.call(rawstream.CREATE_SUPER, string(exchange) + strings([partition]) + strings(["0"]) + pairs({}))
    client.subscribe(partition, properties=member)
    assert code_of(client.subscribe, partition, properties=GROUP, subscription=1) == PRECONDITION_FAILED
    client.subscribe(partition, properties=member, subscription=1)
    client.call(rawstream.DELETE_SUPER, string(exchange))


def test_a_maximum_age_of_0s_is_no_limit(clients, api, name):
    client, stream = clients(), name("stream")
    client.create(stream, {"max-age": "0s"})
    assert api.get(f"queues/%2F/{stream}")["arguments"] == {"x-queue-type": "stream"}
    client.call(rawstream.DELETE, string(stream))


def test_a_temporary_refusal_has_the_form_that_the_client_retries(node):
    menzil = node()
    place = menzil.place("stream")
    menzil.api().put("vhost-limits/%2F/max-connections", {"value": 0})
    assert code_of(log_in(place, "Java").call, rawstream.OPEN, string("/")) == rawstream.NO_VIRTUAL_HOST
    menzil.api().put("maintenance", None)
    for platform, error in ("Java", ConnectionError), ("Golang", rawstream.Refused):
        refused = log_in(place, platform)
        with pytest.raises(error):
            refused.call(rawstream.OPEN, string("/"))
