"""The stream protocol on raw frames. `make soak` covers it with stock clients."""

import json
import os
import socket
import struct
import subprocess

import pytest

import rawstream
from conftest import put
from rawstream import FIRST, NEXT, OK, at_offset, entry, pairs, sized, string, strings, sub_batch
from support.messages import user
from support.streams import client, clients, code_of, consume, in_place, numbered, status, stream, take  # noqa: F401


def test_a_named_publisher_is_deduplicated_across_a_kill(clients, stream, restart):
    for first, last in ((1, 10), (5, 15)):
        client = clients()
        client.declare_publisher(stream, "billing")
        assert client.query(rawstream.QUERY_SEQUENCE, "billing", stream) == (10 if first > 1 else 0)
        assert client.publish_entries({n: entry(b"%d" % (n - 1)) for n in range(first, last + 1)}) == {OK}
        restart()
    assert clients().read_all(stream) == in_place(15)


def test_sub_entry_batches_reach_both_protocols(client, conn, stream):
    batches = {1: entry(b"0"), 2: sub_batch(numbered(1, 5)), 3: sub_batch(numbered(5, 9), False), 4: entry(b"9")}
    assert client.publish_entries(batches) == {OK}
    assert client.read_all(stream) == in_place(10)
    assert take(conn, consume(conn, stream, 3), 7) == in_place(3, 10)
    client.subscribe(stream, at_offset(6))
    assert client.receive(5) == in_place(5, 10)


def test_a_batch_that_does_not_decompress_does_not_stop_a_consumer(client, conn, stream):
    assert client.publish_entries({1: struct.pack(">BHI", 0x90, 3, 50) + sized(b"junk"), 2: entry(b"3")}) == {OK}
    assert take(conn, consume(conn, stream, "first"), 1) == in_place(3, 4)


def test_properties_cross_in_both_directions(client, conn, stream):
    props = {"content_type": "text/plain", "message_id": "m1", "correlation_id": "c1", "delivery_mode": 2,
             "headers": {"region": "emea"}}
    put(conn, stream, b"body", props=props)
    client.subscribe(stream)
    [(_, message)] = client.chunk().messages
    assert b"\xa3\x0atext/plain" in message and b"\xa1\x06region\xa1\x04emea" in message
    assert client.publish_entries({1: sized(message)}) == {OK}
    event = conn.expect(consume(conn, stream, 1), "basic.deliver")
    assert event.body == b"body" and event.props["headers"].plain()["region"] == "emea"
    assert all(event.props[key] == props[key] for key in props.keys() - {"headers"})


def test_a_slowly_written_stream_is_replayed_in_large_chunks(client, stream):
    for body in numbered(200):
        client.publish([body])
    client.subscribe(stream)
    chunks = []
    while sum(chunks) < 200:
        chunks.append(len(client.chunk().messages))
    assert len(chunks) < 60, chunks


def test_credit_limits_delivery(client, api, stream):
    client.subscribe(stream, NEXT, credit=1)
    client.publish([b"0"])
    client.publish([b"1"])
    assert len(client.chunk(credit=0).messages) == 1
    assert status(api, stream)["readers"][0]["lag"] == 1
    client.send(rawstream.CREDIT, b"\0\0\1")
    assert client.receive(1) == in_place(1, 2)


def test_a_filter_skips_batches(client, stream):
    for body, value in enumerate(["a", "b", None, "a"]):
        client.publish([b"%d" % body], filter_value=value)
    client.subscribe(stream, properties={"filter.0": "a"})
    assert client.receive(2) == [(0, b"0"), (3, b"3")]


def test_stored_offsets_survive_a_kill(client, clients, stream, restart):
    assert code_of(client.query, rawstream.QUERY_OFFSET, "audit", stream) == rawstream.NO_OFFSET
    client.store_offset("audit", stream, 41)
    assert client.query(rawstream.QUERY_OFFSET, "audit", stream) == 41
    restart()
    assert clients().query(rawstream.QUERY_OFFSET, "audit", stream) == 41


def test_the_next_member_of_a_group_takes_over(client, clients, stream):
    def activate(member, start):
        update = member.expect(rawstream.CONSUMER_UPDATE)
        assert update[4:] == b"\0\1"
        member.send(rawstream.CONSUMER_UPDATE | rawstream.RESPONSE, update[:4] + b"\0\1" + start)

    client.publish(numbered(4))
    first, second = clients(), clients()
    for member in (first, second):
        member.subscribe(stream, NEXT, {"single-active-consumer": "true", "name": "group"})
    activate(first, FIRST)
    assert first.receive(4) == in_place(4)
    first.close()
    activate(second, at_offset(2))
    assert second.receive(2) == in_place(2, 4)


def test_a_super_stream_is_an_exchange_with_streams(clients, conn, name):
    client, exchange = clients(), name("super")
    partitions = [f"{exchange}-{key}" for key in ("emea", "amer")]
    client.call(rawstream.CREATE_SUPER, string(exchange) + strings(partitions) + strings(["emea", "amer"]) + pairs({}))
    assert client.call(rawstream.PARTITIONS, string(exchange)) == strings(partitions)
    assert client.call(rawstream.ROUTE, string("amer") + string(exchange)) == strings(partitions[1:])
    client.subscribe(partitions[1])
    conn.publish(conn.channel(), exchange, "amer", b"0")
    assert client.receive(1) == in_place(1)
    client.call(rawstream.DELETE_SUPER, string(exchange))
    assert client.expect(rawstream.METADATA_UPDATE) == b"\0\6" + string(partitions[1])
    assert code_of(client.subscribe, partitions[0]) == rawstream.NO_STREAM


def test_logins_and_permissions(clients, api, stream, name):
    reader = name("user")
    user(api, reader, read=".*")
    assert code_of(clients, reader, "wrong") == rawstream.AUTHENTICATION_FAILURE
    assert code_of(clients, reader, "pw", "absent") == rawstream.NO_VIRTUAL_HOST
    client = clients(reader, "pw")
    for refused in (lambda: client.declare_publisher(stream), lambda: client.create(name()),
                    lambda: client.call(rawstream.DELETE, string(stream))):
        assert code_of(refused) == rawstream.ACCESS_REFUSED
    client.subscribe(stream)
    user(api, reader)
    assert client.expect(rawstream.METADATA_UPDATE) == b"\0\6" + string(stream)
    assert api.as_user(reader, "pw").request("GET", f"queues/%2F/{stream}/stream/messages").status in (401, 403)


def test_errors_leave_the_connection_usable(client, stream):
    assert code_of(client.create, stream) == rawstream.STREAM_EXISTS
    assert code_of(client.create, stream + "2", {"max-age": "soon"}) == rawstream.PRECONDITION_FAILED
    assert code_of(client.declare_publisher, stream) == rawstream.PRECONDITION_FAILED
    assert code_of(client.subscribe, "absent") == rawstream.NO_STREAM
    assert client.publish_entries({1: entry(b"x")}, publisher=9) == {rawstream.NO_PUBLISHER}
    assert client.publish_entries({1: sub_batch([]), 2: entry(b"0")}) == {rawstream.PRECONDITION_FAILED, OK}
    assert client.read_all(stream) == in_place(1)


@pytest.mark.parametrize(("frame", "code"), [
    (sized(b"\0\x63\0\1\0\0\0\0"), rawstream.UNKNOWN_FRAME),
    (sized(b"\0\2\0\1\0\0\0\0\2" + bytes(8) + entry(b"x") + bytes(9)), rawstream.UNKNOWN_FRAME),
    (sized(b""), rawstream.UNKNOWN_FRAME),
    (b"\x7f\0\0\0", rawstream.FRAME_TOO_LARGE)])
def test_a_malformed_frame_closes_the_connection_and_stores_nothing(client, clients, stream, frame, code):
    client.sock.sendall(frame)
    assert code_of(client.expect, rawstream.CONFIRM) == code
    assert clients().read_all(stream) == []


def test_nothing_works_before_the_login(client, clients, stream):
    early = rawstream.Client(socket.create_connection(client.sock.getpeername(), 60))
    with pytest.raises((rawstream.Closed, ConnectionError)):
        early.call(rawstream.DELETE, string(stream))
    client.publish([b"0"])


def test_the_api_lists_and_closes_clients(client, api, stream):
    client.subscribe(stream)
    client.publish(numbered(3))
    [publisher] = api.get(f"stream/publishers/%2F/{stream}")
    assert publisher["confirmed"] == 3
    assert [one["consumed"] for one in api.get("stream/consumers") if one["queue"]["name"] == stream] == [3]
    api.delete("connections/" + publisher["connection_details"]["name"].replace(" ", "%20").replace(">", "%3E"))
    with pytest.raises(ConnectionError):
        client.expect(rawstream.METADATA_UPDATE)


def test_the_load_generator_publishes_replays_and_cleans_up(clients, api):
    command = [os.environ["INTEROP_BINARY"], "bench", "stream", "--connect", f"127.0.0.1:{os.environ['STREAM_PORT']}",
               "--messages", "2050", "--streams", "3", "--window", "300", "--json"]
    rows = json.loads(subprocess.check_output(command, timeout=120))
    assert [(row["scenario"], row["done"]) for row in rows] == [("stream publish", 6150), ("stream replay", 2050)]
    assert not [queue for queue in api.get("queues") if queue["name"].startswith("bench.")]
