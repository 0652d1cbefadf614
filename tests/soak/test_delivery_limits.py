"""Celery workers keep to a queue's rate, and a consumer that never acknowledges raises no memory alarm."""

import bisect
import contextlib
import threading
import time

import pika
import pytest
from celery import Celery

from cluster import Cluster, Node
from support.celery_worker import running_worker
from support.doctor_repairs import clears, follow
from support.polling import until
from support.stops import binary

RATE = 50
WORKERS = 4
PERIOD_SECONDS = 10
WINDOW_SECONDS = 3


@contextlib.contextmanager
def four_workers(node, folder):
    """Yields a function that checks the rate over one period. At the end, no window may have exceeded the rate."""
    url, file = f"amqp://{node.host}:{node.port}//", folder / "stamps"
    file.touch()

    def stamps(since=0.0):
        lines = (line.split() for line in file.read_text().splitlines())
        return sorted((float(at), worker) for at, worker in lines if float(at) >= since)

    def check_rate(event):
        start = time.monotonic()
        until(lambda: len({worker for _, worker in stamps(start)}) == WORKERS, "all workers", pause=0.5)
        start = time.monotonic()
        time.sleep(PERIOD_SECONDS + 1)
        rate = sum(at < start + PERIOD_SECONDS for at, _ in stamps(start)) / PERIOD_SECONDS
        print(f"after {event}: {rate} tasks a second")
        assert rate == pytest.approx(RATE, rel=0.05)

    node.api("PUT", "policies/%2F/rate", {"pattern": "^celery$", "definition": {"delivery-rate": f"{RATE}/s"}})
    with Celery(broker=url) as client:
        for _ in range(RATE * 120):
            client.send_task("stamp", [str(file)])
    with contextlib.ExitStack() as stack:
        for number in range(WORKERS):
            stack.enter_context(running_worker(url, folder / f"worker{number}.log"))
        check_rate("the start")
        started = time.monotonic() - PERIOD_SECONDS
        yield check_rate
    times = [at for at, _ in stamps(started)]
    peak = max(bisect.bisect_left(times, at + WINDOW_SECONDS) - index for index, at in enumerate(times))
    print(f"the busiest {WINDOW_SECONDS} s: {peak / WINDOW_SECONDS:.1f} tasks a second")
    assert peak <= 1.05 * RATE * WINDOW_SECONDS


def test_celery_workers_keep_to_the_rate_across_a_restart(tmp_path):
    with contextlib.closing(Node(binary())) as node:
        node.start()
        with four_workers(node, tmp_path) as check_rate:
            node.kill()
            node.start()
            check_rate("a restart")


def test_celery_workers_keep_to_the_rate_across_changes_of_leader(tmp_path):
    with Cluster(3) as cluster:
        entry, other = cluster.followers()
        with four_workers(entry, tmp_path) as check_rate:
            until(lambda: other.api("POST", "cluster/transfers", {"vhost": "/", "node": other.name})["moved"])
            check_rate("a move")
            other.kill()
            check_rate("the leader's crash")


@clears("suspended_consumer")
def test_a_consumer_that_never_acknowledges_is_suspended_before_the_memory_alarm():
    messages, batch = 700_000, 5000
    with contextlib.closing(Node(binary())) as node:
        node.start()
        node.ctl("set_vm_memory_high_watermark", "absolute", node.api("GET", "nodes")[0]["mem_used"] + (96 << 20))
        address = pika.ConnectionParameters(node.host, node.port, heartbeat=0, blocked_connection_timeout=10)

        def channel_for(queue):
            channel = pika.BlockingConnection(address).channel()
            channel.queue_declare(queue, durable=True)
            return channel

        def never_acknowledge():
            channel = channel_for("held")
            channel.basic_consume("held", lambda *_: None, consumer_tag="forgetful")
            with contextlib.suppress(pika.exceptions.AMQPError):
                channel.start_consuming()

        def publish(queue, count):
            channel = channel_for(queue)
            for number in range(count):
                channel.basic_publish("", queue, bytes(20), pika.BasicProperties(delivery_mode=2))
                if number % 10_000 == 0:
                    assert not node.api("GET", "nodes")[0]["mem_alarm"]
            return channel

        def findings():
            return [one for one in node.api("GET", "doctor")["findings"] if one["kind"] == "suspended_consumer"]

        threading.Thread(target=never_acknowledge, daemon=True).start()
        publish("held", messages).basic_qos()
        [finding] = until(findings, "the finding")
        print(finding["text"], f"Memory: {node.api('GET', 'nodes')[0]['mem_used'] >> 20} MiB")
        assert "'forgetful'" in finding["text"] and "memory alarm raised" not in node.log

        channel = publish("batches", 3 * batch)
        deliveries = channel.consume("batches", inactivity_timeout=60)
        for _ in range(3):
            tags = [next(deliveries)[0].delivery_tag for _ in range(batch)]
            channel.basic_ack(tags[-1], multiple=True)

        follow(finding["fix"], node.data)
        until(lambda: not findings(), "the end of the finding")
        until(lambda: node.api("GET", "queues/%2F/held")["messages_ready"] == messages, "the requeue")
