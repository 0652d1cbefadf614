"""Stuck QoS 0 subscribers lose their own messages before any publisher is slowed or blocked."""

import pytest

from mqtt_node import node as stopped_node  # noqa: F401
from support.killed_node import node  # noqa: F401
from support.stuck_subscribers import PAYLOAD_BYTES, flood, stuck_subscriber

COUNT = 8000


def low_watermark(idle_node):
    return {"memory_high_watermark": idle_node.api().get("watermarks")["memory_used"] + (64 << 20)}


def start(node):
    """A node whose watermark is a few times its idle size, and less than the flood."""
    menzil = node()
    menzil.api().put("watermarks", low_watermark(menzil))
    return menzil


@pytest.mark.parametrize("filters, qos", [
    pytest.param(["#"], 0, id="one"),
    pytest.param([f"t/{number}" for number in range(80)], 0, id="many"),
    pytest.param(["#"] * 100, 0, id="many-with-one-filter"),
    pytest.param(["$share/g/#"] * 3, 0, id="shared"),
    pytest.param(["$share/g/#", "#"], 1, id="published-with-qos-1"),
])
def test_the_publisher_and_a_prompt_subscriber_are_not_affected(node, until, filters, qos):
    menzil = start(node)
    outcome = flood(menzil, filters, COUNT, qos)
    assert outcome.dropped > COUNT // 4
    until(lambda: "setting=memory_high_watermark" in menzil.logged())
    assert "client_id=prompt" not in menzil.logged()


def test_every_message_is_either_delivered_in_order_or_counted(node):
    menzil = start(node)
    outcome = flood(menzil, ["#"], COUNT)
    (client,), got = outcome.stuck, [-1]
    while got[-1] < COUNT - 1:
        got.append(int(client.message().payload))
    assert got == sorted(set(got))
    assert COUNT - len(got[1:]) == menzil.virtual_host()["counters"]["session_limit_dropped"] > 0


def test_qos_1_messages_in_the_same_session_are_kept(node):
    menzil = start(node)
    client, publisher = stuck_subscriber(menzil, "stuck", "noise"), menzil.mqtt()
    client.subscribe(("orders", 1))
    for number in range(COUNT // 100):
        for _ in range(100):
            publisher.publish("noise", bytes(PAYLOAD_BYTES))
        publisher.publish("orders", b"%d" % number, 1)
    assert menzil.virtual_host()["counters"]["session_limit_dropped"] > 0
    for number in range(COUNT // 100):
        while (message := client.message()).topic == "noise":
            pass
        assert message.payload == b"%d" % number


def test_a_lowered_watermark_shortens_an_idle_backlog(node, until):
    menzil = node()
    watermark = low_watermark(menzil)
    outcome = flood(menzil, ["#"], COUNT)
    assert outcome.dropped == 0
    menzil.api().put("watermarks", watermark)
    until(lambda: menzil.virtual_host()["session_messages"] < COUNT // 3)
    until(lambda: menzil.api().request("GET", "health/checks/alarms").status == 200)
