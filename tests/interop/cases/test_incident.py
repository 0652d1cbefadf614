"""The incident of the article on exchange routing: a deploy renames order.created to orders.created."""

import os
import subprocess

from command_line import Ctl, binary
from conftest import arrival, declare, get_all, ready_count, settled_publish
from test_alerts import Scene
from watched import node  # noqa: F401

# Its four lines, but for the program's name.
LINES = r"""
menzil ctl set_policy --apply-to exchanges --priority 10 \
biz-ae '^biz\.' '{"alternate-exchange":"biz.unrouted"}'
menzil ctl set_policy --apply-to queues --priority 10 \
biz-dlx '^biz\.' '{"dead-letter-exchange":"biz.dlx"}'
menzil ctl list_bindings source_name destination_name routing_key
menzil ctl list_exchanges name type policy
"""
DROPPED = 'rabbitmq_global_messages_unroutable_dropped_total{protocol="amqp091"}'
MINUTES, EACH_MINUTE = 42, 10


def test_the_42_minutes_are_noticed_captured_and_replayed(node, tmp_path, until):
    scene, ctl, confirmed = Scene(node, tmp_path), Ctl(node), []
    conn = scene.conn
    for exchange, kind, queue in (("biz.orders", "topic", "biz.billing"), ("biz.unrouted", "fanout", "captured"),
                                  ("biz.dlx", "fanout", "dead")):
        conn.call(1, "exchange.declare", exchange=exchange, type=kind, durable=True)
        declare(conn, 1, queue)
        conn.call(1, "queue.bind", queue=queue, exchange=exchange, routing_key="order.created")
    conn.call(1, "confirm.select")

    def orders(key):
        for _ in range(EACH_MINUTE):
            body = b"%d" % len(confirmed)
            assert settled_publish(conn, 1, "biz.orders", key, body, {"delivery_mode": 2}).name == "basic.ack"
            confirmed.append(body)

    scene.play(2, lambda: orders("order.created"))
    assert get_all(conn, 1, "biz.billing") == confirmed

    # The deploy: all is confirmed and nothing arrives, and the first scrape says so.
    scene.play(1, lambda: orders("orders.created"), '"MenzilSilentLoss"')
    assert (scene.scrapes[-1][DROPPED], ready_count(conn, 1, "biz.billing")) == (EACH_MINUTE, 0)

    (tmp_path / "menzil").symlink_to(binary())
    said = subprocess.check_output(["sh", "-ec", LINES], cwd=node.data.parent, text=True,
                                   env={"PATH": f"{tmp_path}:{os.defpath}"})
    assert {"biz.orders\tbiz.billing\torder.created", "biz.orders\ttopic\tbiz-ae"} <= set(said.splitlines())

    confirmed.clear()
    scene.play(MINUTES, lambda: orders("orders.created"))
    assert scene.scrapes[-1][DROPPED] == EACH_MINUTE
    scene.judge()

    assert "420 are still unroutable" in ctl("replay_queue", "captured", code=65)
    ctl("declare", "binding", "source=biz.orders", "destination=biz.billing", "routing_key=orders.created")
    assert "1 replayed, 419 remain" in ctl("replay_queue", "captured", "--count", 1)
    assert "419 replayed, 0 remain" in ctl("replay_queue", "captured")
    node.kill9()
    node.start()
    conn = node.amqp()
    first = conn.call(1, "basic.get", queue="biz.billing")
    assert (first.exchange, first.routing_key) == ("biz.orders", "orders.created")
    assert [first.body, *get_all(conn, 1, "biz.billing")] == confirmed and ready_count(conn, 1, "captured") == 0
    conn.send(1, "basic.reject", delivery_tag=first.delivery_tag, requeue=False)
    assert arrival(conn, 1, "dead", until).body == first.body
