"""Delayed messages and dead letters that wait for a full queue keep their order."""

import pytest

from conftest import arrival, dead_letters_to, declare, put, ready_count, settled_publish

# The second does not fit beside the first; the third would.
BODIES = [b"1", b"2" * 100, b"3"]
LIMIT = {"x-max-length-bytes": 100, "x-overflow": "reject-publish"}


@pytest.fixture(autouse=True)
def only_menzil(broker):
    if not broker.menzil:
        pytest.skip("RabbitMQ drops these messages")


def test_a_small_delayed_message_does_not_pass_a_large_one(conn, name, until):
    channel, exchange, full, witness = conn.channel(), name("x"), name("full"), name("witness")
    conn.call(channel, "confirm.select")
    conn.call(channel, "exchange.declare", exchange=exchange, type="fanout", durable=True,
              arguments={"x-delayed": True})
    for queue, arguments in ((full, LIMIT), (witness, {})):
        declare(conn, channel, queue, arguments=arguments)
        conn.call(channel, "queue.bind", queue=queue, exchange=exchange)
    for body in BODIES:
        settled_publish(conn, channel, exchange, "", body, {"delivery_mode": 2, "headers": {"x-delay": 10}})
    until(lambda: ready_count(conn, channel, witness) == len(BODIES), "all are due")
    assert [arrival(conn, channel, full, until).body for _ in BODIES] == BODIES
    conn.call(channel, "exchange.delete", exchange=exchange)
    for queue in (full, witness):
        conn.call(channel, "queue.delete", queue=queue)


def test_a_small_dead_letter_does_not_pass_a_large_one(conn, name, until):
    channel, full, source = conn.channel(), name("full"), name("source")
    declare(conn, channel, full, arguments=LIMIT)
    declare(conn, channel, source, arguments=dead_letters_to(full, **{"x-dead-letter-strategy": "at-least-once"}))
    put(conn, source, *BODIES)
    for _ in BODIES:
        conn.call(channel, "basic.get", queue=source)
    conn.send(channel, "basic.nack", delivery_tag=len(BODIES), multiple=True, requeue=False)
    assert [arrival(conn, channel, full, until).body for _ in BODIES] == BODIES
    for queue in (full, source):
        conn.call(channel, "queue.delete", queue=queue)
