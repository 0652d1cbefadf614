"""Workloads for the doctor's tests. Each runs in its own thread, in a virtual host with its name.

A scenario is a generator that yields after each step of its work; one that ends keeps its connection open.
"""

import collections
import contextlib
import itertools
import threading
from collections.abc import Callable, Iterator
from typing import Any

import paho.mqtt.client as paho
import pika
from pika.adapters.blocking_connection import BlockingChannel

from management import message, path

Steps = Iterator[None]
Scenario = Callable[["Client"], Steps]
HEALTHY: list[Scenario] = []
FAULTY: list[Scenario] = []
HOSTILE = "a\x1b[2J`$(touch x)'\u202e"


class Client:
    def __init__(self, broker: Any, vhost: str) -> None:
        self.broker, self.vhost = broker, vhost
        broker.api().put(path("vhosts", vhost))
        broker.api().put(path("permissions", vhost, "guest"), dict.fromkeys(("configure", "write", "read"), ".*"))
        self.connection = pika.BlockingConnection(pika.ConnectionParameters(
            broker.host, broker.port, vhost, heartbeat=0, client_properties={"connection_name": f"{vhost}-app"}))
        self.channel = self.connection.channel()

    def queue(self, name: str, exchange: str = "", key: str = "", **arguments: Any) -> None:
        self.channel.queue_declare(name, arguments={"x-" + k.replace("_", "-"): v for k, v in arguments.items()})
        if exchange:
            self.channel.queue_bind(name, exchange, key)

    def publish(self, exchange: str, key: str, count: int = 1, **options: Any) -> None:
        for _ in range(count):
            self.channel.basic_publish(exchange, key, b"body", **options)

    def consume(self, queue: str, handle: Callable[[BlockingChannel, int], object], tag: str | None = None) -> None:
        channel = self.connection.channel()
        channel.basic_qos(prefetch_count=20)
        channel.basic_consume(queue, lambda _, method, *__: handle(channel, method.delivery_tag), consumer_tag=tag)

    def mqtt(self, client_id: str, clean: bool = True) -> paho.Client:
        client = paho.Client(paho.CallbackAPIVersion.VERSION2, client_id, clean_session=clean)
        client.username_pw_set(f"{self.vhost}:guest", "guest")
        client.connect(self.broker.host, self.broker.mqtt_port)
        while not client.is_connected():
            assert client.loop() == paho.MQTT_ERR_SUCCESS
        return client


def ack(channel: BlockingChannel, tag: int) -> None:
    channel.basic_ack(tag)


@contextlib.contextmanager
def running(broker: Any, scenarios: list[Scenario]) -> Iterator[None]:
    stop, errors = threading.Event(), []

    def run(scenario: Scenario, client: Client) -> None:
        try:
            for _ in itertools.chain(scenario(client), itertools.repeat(None)):
                client.connection.sleep(0.25)
                if stop.is_set():
                    return
        except Exception as error:
            errors.append((scenario.__name__, error))
            raise

    threads = [threading.Thread(target=run, args=(one, Client(broker, one.__name__))) for one in scenarios]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    assert not errors, errors


def healthy(scenario: Scenario) -> Scenario:
    HEALTHY.append(scenario)
    return scenario


def faulty(scenario: Scenario) -> Scenario:
    FAULTY.append(scenario)
    return scenario


@healthy
def steady_load(client: Client) -> Steps:
    client.channel.exchange_declare("hash", "x-consistent-hash")
    for name, weight in (("small", "1"), ("large", "4")):
        client.queue(name, "hash", weight)
        client.consume(name, ack, name)
    client.queue("empty")
    client.consume("empty", ack, "empty")
    client.queue("single", single_active_consumer=True)
    for tag in ("first", "second"):
        client.consume("single", ack, tag)
    for step in itertools.count():
        for number in range(10):
            client.publish("hash", f"{step}.{number}")
        yield


@healthy
def steady_backlog(client: Client) -> Steps:
    held: collections.deque[tuple[BlockingChannel, int]] = collections.deque()
    client.queue("work")
    client.publish("", "work", 3000)
    client.consume("work", lambda channel, tag: held.append((channel, tag)))
    while True:
        for _ in range(min(5, len(held))):
            ack(*held.popleft())
            client.publish("", "work")
        yield


@healthy
def rpc(client: Client) -> Steps:
    for step in itertools.count():
        reply_to = client.channel.queue_declare("", exclusive=True).method.queue
        client.publish("", reply_to)
        client.channel.queue_delete(reply_to)
        client.publish("", reply_to)
        client.publish("", f"amq.rabbitmq.reply-to.{step}")
        yield


@healthy
def returned_and_unsubscribed(client: Client) -> Steps:
    sensor = client.mqtt("sensor")
    while True:
        client.publish("amq.direct", "nobody", mandatory=True)
        sensor.publish("nobody/listens", b"", qos=1)
        sensor.loop(0)
        yield


@healthy
def large_topology(client: Client) -> Steps:
    queues = [{"name": f"q{number}", "durable": True} for number in range(2000)]
    client.broker.api().post(path("definitions", client.vhost), {"queues": queues})
    client.queue("latest", max_length=1)
    while True:
        client.publish("", "latest", 5)
        yield


@faulty
def renamed_key(client: Client) -> Steps:
    client.channel.exchange_declare("orders", "topic")
    client.queue("billing", "orders", "order.created")
    client.publish("orders", "orders.created", 3)
    yield


@faulty
def hostile_key(client: Client) -> Steps:
    client.publish("amq.direct", HOSTILE)
    yield


@faulty
def many_losses(client: Client) -> Steps:
    for number in range(25):
        client.channel.exchange_declare(f"x{number}")
        client.publish(f"x{number}", "key")
    yield


@faulty
def captured(client: Client) -> Steps:
    client.channel.exchange_declare("orders", arguments={"alternate-exchange": "amq.fanout"})
    client.queue("unrouted", "amq.fanout")
    while True:
        client.publish("orders", "unknown", 5)
        yield


@faulty
def churn(client: Client) -> Steps:
    while True:
        for _ in range(15):
            client.channel.queue_delete(client.channel.queue_declare("", exclusive=True).method.queue)
        yield


@faulty
def rebinding(client: Client) -> Steps:
    client.queue("updates")
    while True:
        for _ in range(10):
            client.channel.queue_bind("updates", "amq.topic", "user.7")
            client.channel.queue_unbind("updates", "amq.topic", "user.7")
        yield


@faulty
def renamed_over_http(client: Client) -> Steps:
    client.queue("billing", "amq.direct", "order.created")
    client.broker.api().post(path("exchanges", client.vhost, "amq.direct", "publish"), message("orders.created"))
    yield


@faulty
def wide_binding(client: Client) -> Steps:
    client.queue("audit", "amq.topic", "#")
    while True:
        client.publish("amq.topic", "order.created", 10)
        yield


@faulty
def growth(client: Client) -> Steps:
    client.queue("jobs", max_length=5000)
    while True:
        client.publish("", "jobs", 10)
        yield


@faulty
def full_queue(client: Client) -> Steps:
    client.queue("jobs", max_length=100)
    client.publish("", "jobs", 100)
    while True:
        client.publish("", "jobs")
        yield


@faulty
def partial_routing(client: Client) -> Steps:
    for exchange in ("events", "atomic"):
        client.channel.exchange_declare(exchange, "fanout", arguments={"atomic-routing": exchange == "atomic"})
        client.queue(f"{exchange}.open", exchange)
        client.queue(f"{exchange}.full", exchange, max_length=1, overflow="reject-publish")
        client.publish(exchange, "", 5)
    yield


@faulty
def hot_key(client: Client) -> Steps:
    client.channel.exchange_declare("tenants", "x-consistent-hash")
    for number in range(4):
        client.queue(f"shard.{number}", "tenants", "1")
        client.consume(f"shard.{number}", ack)
    for step in itertools.count():
        client.publish("tenants", "big", 10)
        client.publish("tenants", f"small.{step}", 2)
        yield


@faulty
def wildcards(client: Client) -> Steps:
    client.queue("all", "amq.topic", "#", max_length=1)
    for number in range(50):
        client.channel.queue_bind("all", "amq.topic", f"#.a.#.a.#.a.#.{number}.#.z")
    for step in itertools.count():
        for number in range(10):
            client.publish("amq.topic", "a." * 30 + f"{step}.{number}")
        yield


@faulty
def stuck(client: Client) -> Steps:
    client.queue("jobs")
    client.publish("", "jobs", 50)
    client.consume("jobs", lambda *_: None, "stuck")
    yield


def retry(client: Client, requeue: bool) -> Steps:
    held: list[tuple[BlockingChannel, int]] = []
    client.publish("", "jobs", 3)
    client.consume("jobs", lambda channel, tag: held.append((channel, tag)), "failing")
    while True:
        while held:
            channel, tag = held.pop()
            channel.basic_nack(tag, requeue=requeue)
        yield


@faulty
def requeue_loop(client: Client) -> Steps:
    client.queue("jobs")
    return retry(client, requeue=True)


@faulty
def dead_letter_loop(client: Client) -> Steps:
    client.queue("jobs", dead_letter_exchange="", dead_letter_routing_key="wait")
    client.queue("wait", dead_letter_exchange="", dead_letter_routing_key="jobs", message_ttl=100)
    return retry(client, requeue=False)


@faulty
def lost_dead_letters(client: Client) -> Steps:
    client.queue("jobs", dead_letter_exchange="missing", message_ttl=0)
    client.publish("", "jobs", 7)
    yield


@faulty
def absent_subscriber(client: Client) -> Steps:
    phone = client.mqtt("phone", clean=False)
    subscribed = threading.Event()
    phone.on_subscribe = lambda *_: subscribed.set()
    phone.subscribe("news", qos=1)
    while not subscribed.is_set():
        phone.loop()
    phone.disconnect()
    news = client.mqtt("news")
    for _ in range(30):
        sent = news.publish("news", b"", qos=1)
        while not sent.is_published():
            news.loop()
    yield


@faulty
def queue_limit(client: Client) -> Steps:
    client.broker.api().put(path("vhost-limits", client.vhost, "max-queues"), {"value": 10})
    for number in range(9):
        client.queue(f"q{number}")
    yield
