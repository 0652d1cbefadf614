"""The number of messages in a transaction is limited, because other clients wait during its commit."""

import pytest

import rawstomp
from mqtt_node import node  # noqa: F401
from support.links import Site
from support.stomp_clients import LISTENERS, raw


def test_by_default_a_transaction_of_very_many_small_messages_is_refused(node):
    site = Site(node(**LISTENERS))
    site.declare("q")
    with raw(site.server).connect() as client:
        client.call("BEGIN", transaction="t")
        client.write(rawstomp.encode("SEND", {"destination": "/amq/queue/q", "transaction": "t"}, b"x") * 50_001)
        assert "raise tx_messages_max" in client.last_error()[1]
    with site.open() as conn:
        conn.call(1, "tx.select")
        conn.send_bytes(conn.publish_frames(1, "", "q", b"x") * 50_001)
        assert "raise tx_messages_max" in conn.expect_close(1, 406).reply_text
    assert site.length("q") == 0


def test_each_transaction_may_reach_the_limit_and_many_recipients_count(node):
    site = Site(node(tx_messages_max=4, **LISTENERS))
    for number in range(9):
        site.declare(f"q{number}", exchange="amq.fanout")
    with raw(site.server).connect() as client:
        def send(destination, count):
            client.call("BEGIN", transaction="t")
            for _ in range(count):
                client.send("SEND", destination=destination, transaction="t")

        for destination, count in ("/amq/queue/q0", 4), ("/exchange/amq.fanout", 2):
            send(destination, count)
            client.call("COMMIT", transaction="t")
        send("/exchange/amq.fanout", 3)
        client.send("COMMIT", transaction="t")
        assert "raise tx_messages_max" in client.last_error()[1]
    assert (site.length("q0"), site.length("q8")) == (6, 2)


@pytest.mark.parametrize("protocol", ["amqp", "stomp"])
@pytest.mark.parametrize("limit", [{"tx_messages_max": 1}, {"tx_bytes_max": "1 MiB"}], ids=["messages", "bytes"])
def test_a_transaction_over_a_limit_keeps_the_input_of_its_worker(node, protocol, limit):
    site = Site(node(**limit, **LISTENERS))
    site.call("queue.declare", queue="auto", durable=True, auto_delete=True)
    site.declare("limited", {"x-queue-type": "quorum", "x-delivery-limit": 0})
    site.declare("results")
    sources = ["auto", "limited"]
    result = b"x" * 600_000
    for queue in sources:
        site.publish(queue, [b"job"])
    if protocol == "amqp":
        with site.open() as conn:
            for queue in sources:
                conn.call(1, "basic.consume", queue=queue)
                conn.expect(1, "basic.deliver")
            conn.call(1, "tx.select")
            conn.send_bytes(conn.publish_frames(1, "", "results", result) * 2)
            conn.expect_close(1, 406)
    else:
        with raw(site.server).connect() as client:
            for queue in sources:
                client.send("SUBSCRIBE", destination=f"/amq/queue/{queue}", id=queue, ack="client")
            client.messages(2)
            client.call("BEGIN", transaction="t")
            client.write(rawstomp.encode("SEND", {"destination": "/amq/queue/results", "transaction": "t"}, result) * 2)
            assert "raise tx_" in client.last_error()[1]
    assert [site.length(queue) for queue in sources] == [1, 1]
