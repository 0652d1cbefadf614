"""A receipt, a commit or a settlement means that the consumer's stream offset is on disk."""

import contextlib

import pytest

import rawamqp
import rawamqp1
import rawstream
from cluster import Node
from conftest import declare, put
from support.stomp_clients import raw
from support.stops import binary
from support.streams import READER


def stomp_receipt(broker):
    client = raw(broker).connect()
    client.send("SUBSCRIBE", destination="/amq/queue/s", id="s", ack="client", prefetch_count=9, **READER)
    client.call("ACK", id=client.messages(5)[-1]["ack"])
    return client.sock


def amqp_commit(broker):
    conn = rawamqp.Conn.open(broker.target())
    conn.call(conn.channel(1), "tx.select")
    conn.call(1, "basic.qos", prefetch_count=9)
    conn.call(1, "basic.consume", queue="s", arguments=READER)
    for _ in range(5):
        conn.send(1, "basic.ack", delivery_tag=conn.expect(1, "basic.deliver").delivery_tag)
    conn.call(1, "tx.commit")
    return conn.sock


def amqp1_settlement(broker):
    conn = rawamqp1.Conn.open(broker.address("amqp"))
    link = conn.session().receiver("/queues/s", properties=rawamqp1.symbols(READER), rcv_settle_mode=1)
    for _ in range(5):
        link.settle(link.receive(), settled=False)
        conn.expect("disposition")
    return conn.sock


def stream_query(broker):
    client = rawstream.Client.open(broker.address("stream"))
    client.store_offset("reader", "s", 4)
    client.query(rawstream.QUERY_OFFSET, "reader", "s")
    return contextlib.closing(client)


@pytest.mark.parametrize("acknowledge", [stomp_receipt, amqp_commit, amqp1_settlement, stream_query])
def test_a_confirmed_offset_survives_a_kill(acknowledge):
    with contextlib.closing(Node(binary(), ["stomp=127.0.0.1:0"])) as broker:
        broker.start()
        with rawamqp.Conn.open(broker.target()) as conn:
            declare(conn, conn.channel(1), "s", arguments={"x-queue-type": "stream"})
            put(conn, "s", *[b"m"] * 5)
        with acknowledge(broker):
            broker.kill()
        broker.start()
        with contextlib.closing(rawstream.Client.open(broker.address("stream"))) as client:
            assert client.query(rawstream.QUERY_OFFSET, "reader", "s") == 4
