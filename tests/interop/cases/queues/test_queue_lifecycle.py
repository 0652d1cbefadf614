"""Queue expiry, ownership and deletion; requeued messages without time to live; counters after a restart."""

import time

import pytest

from conftest import arrival, dead_letters_to, declare, get_all, put, ready_count
from rawamqp import FRAME_METHOD, encode_frame, encode_method

PERSISTENT = {"delivery_mode": 2}


def test_a_passive_declare_renews_x_expires(conn, name):
    channel, queue = conn.channel(), name()
    declare(conn, channel, queue, arguments={"x-expires": 3000})
    put(conn, queue, b"kept", props=PERSISTENT)
    for _ in range(16):
        time.sleep(0.25)
        assert ready_count(conn, channel, queue) == 1
    conn.call(channel, "queue.delete", queue=queue)


def test_only_the_owner_unbinds_an_exclusive_queue(connect, conn, name):
    channel, queue = conn.channel(), name()
    binding = {"queue": queue, "exchange": "amq.direct", "routing_key": queue}
    declare(conn, channel, queue, durable=False, exclusive=True)
    conn.call(channel, "queue.bind", **binding)
    other = connect()
    theirs = other.channel()
    other.call(theirs, "queue.unbind", **{**binding, "routing_key": "not bound"})
    other.send(theirs, "queue.unbind", **binding)
    assert other.expect(theirs, "channel.close").reply_code == 405
    conn.publish(channel, "amq.direct", queue, b"still bound")
    conn.call(channel, "queue.unbind", **binding)
    conn.publish(channel, "amq.direct", queue, b"unbound")
    assert get_all(conn, channel, queue) == [b"still bound"]


def test_the_http_api_does_not_unbind_an_exclusive_queue(api, conn, name):
    channel, queue = conn.channel(), name()
    declare(conn, channel, queue, durable=False, exclusive=True)
    conn.call(channel, "queue.bind", queue=queue, exchange="amq.direct", routing_key="k")
    assert api.request("DELETE", f"/api/bindings/%2F/e/amq.direct/q/{queue}/k").status >= 400
    conn.publish(channel, "amq.direct", "k", b"still bound")
    assert get_all(conn, channel, queue) == [b"still bound"]


@pytest.mark.parametrize("durable", [True, False], ids=["durable", "exclusive"])
def test_delete_ok_comes_before_the_cancels(conn, name, durable):
    channel, other, queue = conn.channel(), conn.channel(), name()
    declare(conn, channel, queue, durable=durable, exclusive=not durable)
    for one in (other, channel):
        conn.call(one, "basic.consume", queue=queue)
    conn.send(channel, "queue.delete", queue=queue)
    events = [conn.read() for _ in range(3)]
    assert [event.name for event in events if event.channel == channel] == ["queue.delete-ok", "basic.cancel"]
    if durable:
        assert events[0].name == "queue.delete-ok"


@pytest.mark.parametrize("extra", [{}, {"x-group-header": "group"}], ids=["plain", "groups"])
@pytest.mark.parametrize("method, arguments", [
    ("basic.reject", {"delivery_tag": 1, "requeue": True}),
    ("basic.nack", {"delivery_tag": 1, "requeue": True}),
    ("basic.recover", {"requeue": True}),
    ("channel.close", {"reply_code": 200}),
], ids=["reject", "nack", "recover", "close"])
def test_a_requeued_message_with_ttl_0_expires(broker, conn, name, until, extra, method, arguments):
    if not broker.menzil:
        pytest.skip("RabbitMQ may read the requeue before it has delivered the message")
    control, queue, dead = conn.channel(), name(), name("dead")
    declare(conn, control, dead)
    declare(conn, control, queue, arguments=dead_letters_to(dead, **{"x-message-ttl": 0}, **extra))
    first, second = conn.channel(), conn.channel()
    conn.call(first, "basic.consume", queue=queue, arguments={"x-priority": 1})
    conn.call(second, "basic.consume", queue=queue)
    # In one write, so that it is requeued in the millisecond in which it is published.
    requeue = encode_frame(FRAME_METHOD, first, encode_method(method, **arguments))
    conn.send_bytes(conn.publish_frames(first, "", queue, b"m") + requeue)
    assert not conn.expect(first, "basic.deliver").redelivered
    conn.call(second, "basic.qos")
    assert not [event for event in conn.inbox if event.name == "basic.deliver"]
    assert arrival(conn, control, dead, until).body == b"m"
    for one in (queue, dead):
        conn.call(control, "queue.delete", queue=one)


def test_counters_start_at_zero_after_a_restart(api, connect, conn, name, restart):
    channel, queue = conn.channel(), name()
    declare(conn, channel, queue)
    put(conn, queue, *[b"m"] * 5, props=PERSISTENT)
    for _ in range(2):
        conn.send(channel, "basic.ack", delivery_tag=conn.call(channel, "basic.get", queue=queue).delivery_tag)
    put(conn, queue, b"its confirm covers the acknowledgements", props=PERSISTENT)
    restart()
    conn = connect()
    put(conn, queue, b"counted", props=PERSISTENT)
    shown = api.get(f"/api/queues/%2F/{queue}")
    counted = {key: value for key, value in shown["message_stats"].items() if value and "_details" not in key}
    assert (shown["messages"], counted) == (5, {"publish": 1})
    conn.call(conn.channel(), "queue.delete", queue=queue)
