"""A STOMP connection declares a deleted `/queue/` as it did the first time."""

import pytest

from support.stomp_clients import menzil, stomp  # noqa: F401

FIRST = {"x-queue-type": "quorum", "x-max-length": 9, "x-delivery-limit": 5}


@pytest.mark.parametrize(("queue", "command", "headers", "expected"), [
    ("plain", "SEND", {}, FIRST),
    ("subscribed", "SUBSCRIBE", {"id": "s"}, FIRST),
    ("partial", "SEND", {"durable": "true", "x-max-length": 9}, FIRST),
    ("transient", "SEND", {"persistent": "false"}, FIRST),
    ("changed", "SEND", {"x-max-length": 7}, FIRST | {"x-max-length": 7}),
    ("added", "SEND", {"x-message-ttl": 5000}, FIRST | {"x-message-ttl": 5000}),
    ("retyped", "SEND", {"x-queue-type": "classic"}, {"x-queue-type": "classic"}),
])
def test_a_deleted_queue_comes_back_the_same_unless_the_frame_differs(menzil, stomp, queue, command, headers, expected):
    api = menzil.api()
    client = stomp()
    client.call("SEND", destination=f"/queue/{queue}", **FIRST)
    client.call("SEND", destination=f"/queue/{queue}")
    api.delete(f"queues/%2F/{queue}")
    client.call(command, destination=f"/queue/{queue}", **headers)
    found = api.get(f"queues/%2F/{queue}")
    assert (found["arguments"], found["durable"], found["exclusive"]) == (expected, True, False)


def test_thousands_of_plain_queues_do_not_displace_a_declaration(menzil, stomp):
    api = menzil.api()
    client = stomp()
    client.call("SEND", destination="/queue/early", **FIRST)
    for number in range(6000):
        client.send("SEND", destination=f"/queue/{number:0250}")
    client.call("SEND", destination="/queue/early")
    api.delete("queues/%2F/early")
    client.call("SEND", destination="/queue/early")
    assert api.get("queues/%2F/early")["arguments"] == FIRST
