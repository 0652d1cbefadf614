"""Totals in /metrics include everything that deleted objects counted, and never decrease."""

import threading

import pytest

from watched import node  # noqa: F401

AMQP = '{protocol="amqp091"}'
DELIVERIES = {"messages_delivered_ack_total": 2, "messages_delivered_total": 1, "get_ack_total": 1, "get_total": 1,
              "get_empty_total": 1, "messages_redelivered_total": 1, "messages_acked_total": 2}
PUBLISHES = {"messages_published_total": 6, "messages_unroutable_dropped_total": 1,
             "messages_unroutable_returned_total": 1}
# What one call of `send_traffic` adds.
TRAFFIC = {
    **{f"rabbitmq_{kind}_{name}": count for kind in ("queue", "channel") for name, count in DELIVERIES.items()},
    **{f"rabbitmq_{kind}_{name}": count for kind in ("exchange", "channel") for name, count in PUBLISHES.items()},
    "rabbitmq_queue_messages_published_total": 4,
    "rabbitmq_global_messages_received_total" + AMQP: 6,
    "rabbitmq_global_messages_delivered_total": 5,
    "rabbitmq_message_size_bytes_count" + AMQP: 6,
    "menzil_published_bytes_total": 6000,
}


def send_traffic(conn):
    """Uses every kind of publish and delivery on channel 1, through exchange x and queue q."""
    def publish(key="k", mandatory=False):
        conn.publish(1, "x", key, b"m" * 1000, mandatory=mandatory)
        if mandatory:
            conn.expect(1, "basic.return")
        conn.expect(1, "basic.ack")

    conn.call(1, "exchange.declare", exchange="x", type="direct")
    conn.call(1, "queue.declare", queue="q", durable=True)
    conn.call(1, "queue.bind", queue="q", exchange="x", routing_key="k")
    publish("nowhere")
    publish("nowhere", mandatory=True)
    conn.call(1, "basic.get", queue="q")
    for _ in range(3):
        publish()
    conn.call(1, "basic.get", queue="q", no_ack=True)
    conn.send(1, "basic.reject", delivery_tag=conn.call(1, "basic.get", queue="q").delivery_tag, requeue=True)
    conn.call(1, "basic.consume", queue="q", consumer_tag="manual")
    for _ in range(2):
        conn.send(1, "basic.ack", delivery_tag=conn.expect(1, "basic.deliver").delivery_tag)
    conn.call(1, "basic.cancel", consumer_tag="manual")
    publish()
    conn.call(1, "basic.consume", queue="q", consumer_tag="auto", no_ack=True)
    conn.expect(1, "basic.deliver")


def decreased(before, after):
    counters = [series for series in before if series.split("{")[0].endswith(("_total", "_count", "_sum", "_bucket"))]
    # This series is not a total of the node, so it ends with its virtual host.
    counters = set(counters) - {'menzil_vhost_lock_hold_seconds_total{vhost="v"}'}
    return {series: (before[series], after[series]) for series in counters if after[series] < before[series]}


DELETIONS = {
    "queue": lambda node, conn: conn.call(1, "queue.delete", queue="q"),
    "exchange": lambda node, conn: conn.call(1, "exchange.delete", exchange="x"),
    "consumer": lambda node, conn: conn.call(1, "basic.cancel", consumer_tag="auto"),
    "channel": lambda node, conn: conn.call(1, "channel.close"),
    "connection": lambda node, conn: conn.close(),
    "vhost": lambda node, conn: node.api().delete("vhosts/v"),
}


@pytest.mark.parametrize("kind", DELETIONS)
def test_traffic_between_a_scrape_and_a_deletion_is_counted(node, until, kind):
    before = node.metrics()
    # The second round uses the same names again.
    for _ in range(2):
        node.api().put("vhosts/v")
        conn = node.amqp(vhost="v", confirms=True)
        send_traffic(conn)
        DELETIONS[kind](node, conn)
        if kind in ("connection", "vhost"):
            conn.abort()
            until(lambda: not node.api().get("connections"))
        after = node.metrics()
        assert {series: after[series] - before[series] for series in TRAFFIC} == TRAFFIC
        for direction in "incoming", "outgoing":
            series = f"rabbitmq_connection_{direction}_bytes_total"
            assert after[series] - before[series] > 6000
        node.api().request("DELETE", "vhosts/v")
        before = node.metrics()
        assert decreased(after, before) == {}
        assert {series: before[series] for series in TRAFFIC} == {series: after[series] for series in TRAFFIC}


def test_totals_are_exact_when_objects_are_deleted_during_scrapes(node):
    """A scrape reads 1,000 objects at a time, so these deletions fall between its reads."""
    count, rounds = 1500, 3
    finished = threading.Event()

    def churn(conn):
        names = [f"o{number}" for number in range(count)]
        for name in names:
            conn.send(1, "exchange.declare", exchange=name, type="fanout", auto_delete=True, nowait=True)
            conn.send(1, "queue.declare", queue=name, exclusive=True, nowait=True)
            conn.send(1, "queue.bind", queue=name, exchange=name, nowait=True)
            conn.publish(1, name, "")
        for name in names:
            conn.call(1, "queue.delete", queue=name)
        conn.close()

    def run():
        try:
            for _ in range(rounds):
                node.api().put("vhosts/v")
                churn(node.amqp(vhost="v"))
                node.api().delete("vhosts/v")
        finally:
            finished.set()

    before = node.metrics()
    threading.Thread(target=run, daemon=True).start()
    while not finished.is_set():
        after = node.metrics()
        assert decreased(before, after) == {}
        before = after
    after = node.metrics()
    assert decreased(before, after) == {}
    for kind in "queue", "exchange", "channel":
        assert after[f"rabbitmq_{kind}_messages_published_total"] == count * rounds


def test_totals_and_pages_follow_a_change_among_many_idle_queues(node):
    conn = node.amqp(confirms=True)
    for number in range(2100):
        conn.send(1, "queue.declare", queue=f"q{number:04}", exclusive=True, nowait=True)

    def publish(queue):
        conn.publish(1, "", queue, b"x")
        conn.expect(1, "basic.ack")

    def figures():
        metrics, page = node.metrics(), node.api().get("queues?page=16&page_size=100")
        assert metrics["rabbitmq_queues"] == page["total_count"]
        assert metrics["rabbitmq_queue_messages"] == node.api().get("overview")["queue_totals"]["messages"]
        first = page["items"][0]
        return (page["total_count"], metrics["rabbitmq_queue_messages"],
                metrics["rabbitmq_queue_messages_published_total"], first["name"], first["messages"])

    publish("q0000")
    assert figures() == figures() == (2100, 1, 1, "q1500", 0)
    publish("q1500")
    assert figures() == (2100, 2, 2, "q1500", 1)
    conn.call(1, "queue.delete", queue="q0000")
    conn.call(1, "queue.declare", queue="z", exclusive=True)
    assert figures() == (2100, 1, 2, "q1501", 0)
    node.mqtt("member").subscribe(("$share/group/t", 1))
    assert figures() == (2101, 1, 2, "q1500", 1)
