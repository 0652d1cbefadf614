"""A planned change of leader copies a backlog while its clients continue."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import rawamqp
from cluster import WAIT_SECONDS, Cluster
from support.cluster_traffic import metric, move

BACKLOG = 600


@pytest.fixture(scope="module")
def cluster():
    # With the longest timeout, a busy machine causes no election that a test has not planned.
    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster:
        yield cluster


def body(number):
    return b"%09d " % number * 1000


@pytest.mark.parametrize("mode", ["default", "lazy"])
def test_a_backlog_that_changes_during_a_move_arrives_once_and_in_order(cluster, mode):
    cluster.wait_until_replicated()
    conn = rawamqp.Conn.open(cluster.leader().target(), timeout=WAIT_SECONDS)
    conn.channel(1)
    queue = conn.call(1, "queue.declare", exclusive=True, arguments={"x-queue-mode": mode}, timeout=WAIT_SECONDS).queue
    for number in range(BACKLOG):
        conn.publish(1, "", queue, body(number))
    conn.call(1, "basic.qos", prefetch_count=10, timeout=WAIT_SECONDS)
    conn.call(1, "basic.consume", queue=queue, timeout=WAIT_SECONDS)

    def receive(number):
        delivery = conn.expect(1, "basic.deliver", timeout=WAIT_SECONDS)
        assert delivery.body == body(number) and not delivery.redelivered
        conn.send(1, "basic.ack", delivery_tag=delivery.delivery_tag)

    received = 0
    with ThreadPoolExecutor() as pool:
        moving = pool.submit(move, "/", cluster.followers()[0])
        while not moving.done():
            receive(received)
            conn.publish(1, "", queue, body(BACKLOG + received))
            received += 1
        moving.result()
    for number in range(received, received + BACKLOG):
        receive(number)
    assert metric(cluster, "menzil_cluster_transient_losses_total") == 0
