"""Large backlogs at full size: paging, requeueing and read amplification. Needs 11 GB of free disk space."""

import time

import pytest

from support.backlogs import (
    MIB, PERSISTENT, assert_arrive, consume, cpu_seconds, fill, memory, paged_bytes, read_ratio, transient_backlog,
)
from watched import Watched


@pytest.fixture
def start(tmp_path):
    started = []

    def _start(*settings):
        started.append(Watched(tmp_path / f"data-{len(started)}", ["segment_bytes=64 MiB", *settings]))
        started[-1].start()
        return started[-1]

    yield _start
    for node in started:
        node.close()


def test_memory_does_not_grow_with_a_transient_backlog(start):
    used = []
    for gigabytes in (1, 10):
        node = start("memory_high_watermark=100 MiB")
        used.append(transient_backlog(node, gigabytes * 10**9 // 10_240))
        print(f"{gigabytes} GB: {used[-1] / MIB:.1f} MiB, peak {memory(node, 'VmHWM') / MIB:.1f} MiB, "
              f"{paged_bytes(node) / 10**9:.2f} GB on disk")
        node.kill9()
    assert used[1] <= 1.2 * used[0]


@pytest.mark.parametrize("arguments", [{}, {"x-queue-type": "quorum"}], ids=["classic", "quorum"])
def test_a_million_requeued_messages_are_packed(start, arguments):
    node, count = start(), 1_000_000
    consumer, other = node.amqp(), node.amqp("other")
    consumer.call(1, "queue.declare", queue="q", durable=True, arguments=arguments)
    fill(consumer, "q", count, 100, PERSISTENT)
    assert_arrive(consume(consumer, "q", count, no_ack=False), range(count), 100)
    held = memory(node)
    used = node.watermarks(memory_high_watermark=0.6)["memory_used"]
    assert node.watermarks(memory_high_watermark=used * 9 // 10)["alarms"] == ["memory"]
    cpu, longest, rounds_left = cpu_seconds(node), 0, 5
    consumer.abort()
    while rounds_left:
        for _ in range(100):
            began = time.monotonic()
            other.call(1, "queue.declare", queue="other", passive=True)
            longest = max(longest, time.monotonic() - began)
            time.sleep(0.005)
        rounds_left -= node.api().get("queues/%2F/q")["messages_ready"] == count
    print(f"{held / MIB:.0f} MiB unacknowledged, {memory(node) / MIB:.0f} MiB requeued, "
          f"peak {memory(node, 'VmHWM') / MIB:.0f} MiB, {cpu_seconds(node) - cpu:.2f} CPU s, "
          f"longest wait of another client {longest * 1000:.0f} ms")
    assert node.watermarks()["alarms"] == []
    assert memory(node) < held / 2
    assert_arrive(consume(other, "q", count), range(count), 100, redelivered=True)


@pytest.mark.parametrize("priorities, rotate", [(1, False), (10, False), (255, False), (255, True)])
def test_a_priority_queue_reads_little_more_than_it_delivers(start, priorities, rotate):
    assert read_ratio(start(), 1, 1_000_000, 100, priorities, rotate) <= 3


def test_interleaved_queues_read_little_more_than_they_deliver(start):
    assert read_ratio(start(), 1000, 2_000_000, 300) <= 3
