"""When the journal is synced and checkpointed without a client asking for it."""

import time

from conftest import settled_publish
from watched import node  # noqa: F401

SETTINGS = ["checkpoint_seconds=3600"]
PERSISTENT = {"delivery_mode": 2}
DELAY_SECONDS = 0.05


def stored(node):
    node.kill9()
    node.start()
    return node.amqp().call(1, "queue.declare", queue="q", passive=True).message_count


def test_messages_without_confirms_share_syncs(node):
    publisher, consumer = node.amqp("q"), node.amqp()
    consumer.call(1, "basic.consume", queue="q")
    began, before = time.monotonic(), node.metrics()["menzil_journal_syncs_total"]
    for _ in range(300):
        publisher.publish(1, "", "q", b"x", PERSISTENT)
        consumer.expect(1, "basic.deliver")
    syncs = node.metrics()["menzil_journal_syncs_total"] - before
    # The bound grows with the time taken, so a slow machine does not fail it.
    assert syncs <= (time.monotonic() - began) / DELAY_SECONDS + 3


def test_a_message_without_a_confirm_is_synced_by_itself(node, until):
    publisher = node.amqp("q")
    before = node.metrics()["menzil_journal_syncs_total"]
    publisher.publish(1, "", "q", b"x", PERSISTENT)
    until(lambda: node.metrics()["menzil_journal_syncs_total"] > before, "a sync")
    assert stored(node) == 1


def test_a_confirm_also_covers_earlier_messages_without_one(node):
    publisher = node.amqp("q")
    publisher.publish(1, "", "q", b"first", PERSISTENT)
    publisher.call(1, "confirm.select")
    assert settled_publish(publisher, 1, "", "q", b"second", PERSISTENT).name == "basic.ack"
    assert stored(node) == 2


def test_a_quick_checkpoint_is_written_before_checkpoint_bytes(node, until):
    publisher = node.amqp("q", confirms=True)
    before = node.metrics()["menzil_journal_checkpoints_total"]
    for _ in range(100):
        settled_publish(publisher, 1, "", "q", b"x" * 100_000, PERSISTENT)
    until(lambda: node.metrics()["menzil_journal_checkpoints_total"] > before, "a checkpoint")
    assert stored(node) == 100
