"""A busy message group does not block the other groups, however long it is."""

import pytest

from conftest import declare, put


@pytest.mark.parametrize("delivery_mode", [1, 2], ids=["transient", "persistent"])
def test_other_groups_are_delivered_behind_a_long_busy_one(broker, conn, name, delivery_mode):
    if not broker.menzil:
        pytest.skip("RabbitMQ has no message groups")
    channel, queue = conn.channel(), name()
    declare(conn, channel, queue, arguments={"x-group-header": "group"})
    busy = [str(number).encode() for number in range(6000)]
    put(conn, queue, *busy, props={"delivery_mode": delivery_mode, "headers": {"group": "busy"}})
    others = [f"other {number}".encode() for number in range(20)]
    for body in others:
        put(conn, queue, body, props={"delivery_mode": delivery_mode, "headers": {"group": body}})
    holder, idle = conn.channel(), conn.channel()
    for one in (holder, idle):
        conn.call(one, "basic.qos", prefetch_count=1)
        conn.call(one, "basic.consume", queue=queue, consumer_tag="c")
        if one == holder:
            assert conn.expect(holder, "basic.deliver").body == busy[0]
    for body in others:
        delivery = conn.expect(idle, "basic.deliver")
        assert delivery.body == body
        conn.send(idle, "basic.ack", delivery_tag=delivery.delivery_tag)
    conn.call(idle, "basic.cancel", consumer_tag="c")
    conn.call(holder, "channel.close", reply_code=200)
    conn.call(channel, "basic.consume", queue=queue, no_ack=True)
    assert [conn.expect(channel, "basic.deliver").body for _ in busy] == busy
    conn.call(channel, "queue.delete", queue=queue)
