"""Nothing overtakes a message while a large requeue runs in batches."""

import pytest

import rawamqp
from conftest import declare, put
from support.links import numbers

HELD = 9000


def frame(channel, method, **arguments):
    return rawamqp.encode_frame(1, channel, rawamqp.encode_method(method, **arguments))


@pytest.mark.parametrize("arguments", [{"x-single-active-consumer": True}, {"x-max-length": 100},
                                       {"x-group-header": "group"}], ids=lambda arguments: next(iter(arguments)))
def test_a_publish_does_not_overtake_requeued_messages(conn, name, arguments):
    bulk = name("bulk")
    ordered = name("ordered")
    props = {"headers": {"group": "g"}}
    consumer = conn.channel()
    publisher = conn.channel()
    declare(conn, consumer, bulk)
    declare(conn, consumer, ordered, arguments=arguments)
    for queue, count in (bulk, HELD), (ordered, 3):
        put(conn, queue, *numbers(0, count), props=props)
        conn.call(consumer, "basic.consume", queue=queue, consumer_tag=queue)
        for _ in range(count):
            conn.expect(consumer, "basic.deliver")
    conn.send_bytes(frame(consumer, "basic.cancel", consumer_tag=bulk)
                    + frame(consumer, "basic.nack", delivery_tag=HELD + 3, multiple=True, requeue=True)
                    + b"".join(conn.publish_frames(publisher, "", ordered, body, props) for body in numbers(3, 5)))
    conn.expect(consumer, "basic.cancel-ok")
    assert [conn.expect(consumer, "basic.deliver").body for _ in range(5)] == numbers(0, 5)
