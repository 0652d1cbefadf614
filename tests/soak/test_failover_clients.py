"""Stock clients carry on across changes of leader, without a reconnect."""

import os
import subprocess
import sys
import threading
import time

import pika
import pytest
from celery import Celery

import install
from cluster import Cluster

REPLY_TO = "amq.rabbitmq.reply-to"


def move(cluster, to):
    while not to.api("POST", "cluster/transfers", {"vhost": "/", "node": to.name})["moved"]:
        time.sleep(0.1)
    assert cluster.leader() is to


def changes_of_leader(cluster, entry):
    """Yields after each of several moves and crashes. `entry` never stops."""
    others = [node for node in cluster if node is not entry]
    yield
    for node in others[0], entry, others[1], entry, others[0]:
        move(cluster, node)
        yield
        if node is not entry:
            node.kill()
            yield
            node.start()
            cluster.wait_until_replicated()


@pytest.fixture
def cluster():
    with Cluster(3) as cluster:
        yield cluster
        cluster.print_logs()


def test_a_celery_worker_and_its_caller_keep_their_connections(cluster, tmp_path):
    entry = cluster.leader()
    url = f"amqp://{entry.host}:{entry.port}//"
    with (tmp_path / "log").open("w") as log:
        worker = subprocess.Popen(
            [sys.executable, "-m", "celery", "-A", "celery_app", "worker", "--concurrency=1"], stdout=log, stderr=log,
            cwd=install.HERE / "scripts",
            env=os.environ | {"AMQP_URL": url, "SMOKE_BACKEND": "rpc://", "SMOKE_QUEUE": "q"})
    try:
        app, before = Celery(broker=url, backend="rpc://"), set()
        for _ in changes_of_leader(cluster, entry):
            results = [app.send_task("celery_app.add", (number, 1), queue="q") for number in range(20)]
            assert [result.get(timeout=60) for result in results] == list(range(1, 21))
            assert app.control.ping(timeout=30, limit=1)
            names = {one["name"] for one in cluster.leader().api("GET", "connections")}
            assert names >= before and len(names) >= 3
            before = names
    finally:
        worker.terminate()
        worker.wait(60)


def test_an_rpc_client_keeps_its_reply_address(cluster):
    entry = cluster.leader()
    server, client = (pika.BlockingConnection(pika.ConnectionParameters(*entry.address("amqp"))).channel()
                      for _ in range(2))

    def answer(channel, method, properties, body):
        channel.basic_publish("", properties.reply_to, body)
        channel.basic_ack(method.delivery_tag)
        if body == b"stop":
            channel.stop_consuming()

    server.queue_declare("rpc", auto_delete=True)
    server.basic_consume("rpc", answer)
    thread = threading.Thread(target=server.start_consuming, daemon=True)
    thread.start()
    replies = []
    client.basic_consume(REPLY_TO, lambda _channel, _method, _properties, body: replies.append(body), auto_ack=True)

    def call(body):
        client.basic_publish("", "rpc", body, pika.BasicProperties(reply_to=REPLY_TO))
        deadline = time.monotonic() + 60
        while body not in replies:
            assert time.monotonic() < deadline, body
            client.connection.process_data_events(1)

    for step, _ in enumerate(changes_of_leader(cluster, entry)):
        for number in range(20):
            call(b"%d.%d" % (step, number))
    call(b"stop")
    thread.join()


def test_a_hundred_moves_and_failures_close_no_connection():
    subprocess.run([install.ROOT / "scripts" / "bench", "failover", "--binary", os.environ["INTEROP_BINARY"],
                    "--rabbitmq", "0"], check=True)
