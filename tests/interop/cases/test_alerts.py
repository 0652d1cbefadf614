"""The alerts of a single node. A broker is brought into each failure and scraped as
monitoring/prometheus.yml does; promtool takes the scrapes to be 15 s apart, and says which alerts fire."""

import contextlib
import itertools
import json
import re
import socket
import time

import fake_clock
import install
import pytest
from support.backup_status import BackedUp, Standby
from command_line import binary
from conftest import get_all, ready_count
from support.doctor_repairs import clears
from support.ingest import postgres, postgres_server, put_rule, values  # noqa: F401
from support.links import Site
from management import message
from watched import node, promtool  # noqa: F401

MONITORING = install.ROOT / "monitoring"
CONFIGURATION = (MONITORING / "prometheus.yml").read_text()
JOBS = re.findall(r"job_name: (\S+)", CONFIGURATION)
OBJECTS = re.search(r"family: \[(.*)]", CONFIGURATION)[1].split(", ")


class Scene:
    def __init__(self, node, folder):
        self.node, self.folder, self.scrapes, self.checks = node, folder, [], []
        self.conn = node.amqp("billing")

    def exchange(self, kind, *bindings):
        self.conn.call(1, "exchange.declare", exchange="orders", type=kind)
        for queue, key in bindings:
            self.conn.send(1, "queue.bind", queue=queue, exchange="orders", routing_key=key, nowait=True)

    def queue(self, name, **arguments):
        self.conn.send(1, "queue.declare", queue=name, exclusive=True, arguments=arguments, nowait=True)

    def publish(self, key, count=1):
        self.conn.send_bytes(self.conn.publish_frames(1, "orders", key) * count)

    def play(self, rounds, work, *firing):
        """A scrape after each round; then these alerts fire, and no other."""
        for _ in range(rounds):
            work()
            self.scrapes.append(self.scrape())
        self.checks.append({
            "expr": 'count by(alertname, queue, exchange, reason, collection, name) (ALERTS{alertstate="firing"})',
            "eval_time": f"{15 * (len(self.scrapes) - 1)}s",
            "exp_samples": [{"labels": "{alertname=%s}" % labels, "value": 1} for labels in firing]})

    def scrape(self):
        """With the series that Prometheus adds for each job."""
        up = {f'up{{job="{job}"}}': int(self.node.alive()) for job in JOBS}
        if not self.node.alive():
            return up
        ready_count(self.conn, 1, "billing")
        return up | self.node.metrics() | self.node.metrics("/detailed", family=OBJECTS)

    def judge(self):
        series = [{"series": name, "values": " ".join(str(scrape.get(name, "_")) for scrape in self.scrapes)}
                  for name in set().union(*self.scrapes)]
        (self.folder / "test").write_text(json.dumps({
            "rule_files": [str(MONITORING / "alerts.yml")], "evaluation_interval": "15s",
            "tests": [{"interval": "15s", "input_series": series, "promql_expr_test": self.checks}]}))
        promtool("test", "rules", self.folder / "test")


@pytest.fixture
def scene(node, tmp_path):
    return Scene(node, tmp_path)


@pytest.fixture
def backed_up(tmp_path):
    with contextlib.closing(BackedUp(tmp_path)) as server:
        server.start()
        yield server


def test_a6_a_node_that_is_down(scene, node):
    scene.play(4, lambda: None)
    scene.play(3, node.kill9, '"MenzilDown"')
    scene.judge()


@clears("collection_backlog")
def test_a6_a_stopped_database(postgres, node, tmp_path, until):
    def findings():
        return [one["kind"] for one in node.api().get("doctor")["findings"]]

    node.kill9()
    node.settings = ["--set", f"ingest_url={postgres.url}"]
    node.start()
    put_rule(node, "readings", topic="t")
    scene, sensor, numbers = Scene(node, tmp_path), node.mqtt("sensor"), itertools.count()
    scene.play(5, lambda: sensor.publish("t", b"%d" % next(numbers), qos=1))
    postgres.kill9()
    sensor.publish("t", b"%d" % next(numbers), qos=1)
    until(lambda: findings() == ["collection_backlog"], limit=90)
    scene.play(5, lambda: None, '"MenzilCollectionFailing",collection="readings"')
    postgres.start()
    until(lambda: not findings(), limit=90)
    scene.play(1, lambda: None)
    scene.judge()
    assert values(node, "readings") == list(range(6))


def test_a6_a_shovel_to_a_closed_port(scene, node):
    site = Site(node)
    site.shovel("healthy", src_queue="c", dest_queue="d")
    site.reaches("healthy", state="running")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        site.shovel(src_queue="a", dest_queue="b", dest_uri=f"amqp://127.0.0.1:{closed.getsockname()[1]}")
        site.failure()
        scene.play(5, lambda: None, '"MenzilLinkDown",name="s"')
    site.shovel(src_queue="a", dest_queue="b")
    site.reaches(state="running")
    scene.play(21, lambda: None)
    scene.judge()


def test_a_message_from_before_a_long_stop(node, tmp_path):
    two_hours_ago = int(time.time()) - fake_clock.EPOCH - 7200  # For faketime.
    node.stop()
    with contextlib.closing(fake_clock.Node(binary(), [], two_hours_ago)) as earlier:
        earlier.data = node.data
        earlier.start()
        earlier.api().put("queues/%2F/billing", {"durable": True})
        earlier.api().post("exchanges/%2F/amq.default/publish", message("billing", delivery_mode=2))
        earlier.stop()
    node.start()
    scene = Scene(node, tmp_path)
    scene.play(5, lambda: None, '"MenzilOldMessages",queue="billing"')
    scene.play(1, lambda: get_all(scene.conn, 1, "billing"))
    scene.judge()


def test_a_backup_whose_store_is_gone(backed_up, tmp_path, until):
    scene = Scene(backed_up, tmp_path)
    until(backed_up.is_backed_up)
    backed_up.remove_store()
    backed_up.write("orders")
    until(lambda: backed_up.status()["error"])
    scene.play(5, lambda: None)
    backed_up.shift_clock(61)
    scene.play(5, lambda: None, '"MenzilBackupBehind"')
    backed_up.return_store()
    until(backed_up.is_backed_up)
    scene.play(1, lambda: None)
    scene.judge()


class StandbyScene(Scene):
    """`lag_seconds` is added to the standby's lag."""

    def __init__(self, standby, folder):
        self.node, self.folder, self.scrapes, self.checks, self.lag_seconds = standby, folder, [], [], 0

    def scrape(self):
        metrics = self.node.metrics()
        assert self.node.metrics("/detailed") == {}, "both jobs would raise the alert"
        metrics["menzil_standby_lag_seconds"] += self.lag_seconds
        return {f'up{{job="{job}"}}': 1 for job in JOBS} | metrics


def test_a_standby_without_a_copy_or_behind(tmp_path, until):
    with contextlib.closing(BackedUp(tmp_path)) as server, contextlib.closing(Standby(server.store)) as standby:
        scene = StandbyScene(standby, tmp_path)
        scene.play(5, lambda: None, '"MenzilStandbyBehind"')
        server.start()
        until(lambda: standby.metrics()["menzil_standby_ready"] == 1)
        scene.play(25, lambda: None)
        scene.lag_seconds = 61
        scene.play(5, lambda: None, '"MenzilStandbyBehind"')
    scene.judge()


def test_every_alert_has_a_test_and_uses_series_that_the_server_exports(backed_up):
    node = backed_up
    promtool("check", "config", MONITORING / "prometheus.yml")
    rules = (MONITORING / "alerts.yml").read_text()
    cases = install.HERE / "cases"
    tests = (cases / "test_alerts.py").read_text() + (cases / "clustering" / "test_cluster_status.py").read_text()
    alerts = re.findall(r"alert: (\w+)", rules)
    assert alerts and [one for one in alerts if f'"{one.removeprefix("MenzilCluster")}"' not in tests] == []
    put_rule(node, "readings", topic="t")
    node.amqp().call(1, "queue.declare", queue="events", durable=True, arguments={"x-queue-type": "stream"})
    Site(node).shovel(src_queue="a", dest_queue="b")
    Site(node).reaches(state="running")
    exported = set(re.findall(r"# TYPE (\w+)", node.page() + node.page("/detailed", family=OBJECTS)))
    with contextlib.closing(Standby(node.store)) as standby:
        exported |= standby.metrics().keys()
    # The cluster's rules are evaluated on a cluster's scrapes in test_cluster_status.py.
    assert set(re.findall(r"\b(?:menzil|rabbitmq)_(?!cluster_)\w+", rules)) - exported == set()


def test_silent_loss_shows_in_one_scrape_and_not_after_42_minutes(scene, node):
    scene.exchange("topic", ("billing", "order.created"))
    scene.conn.call(1, "confirm.select")

    def confirmed(key):
        scene.publish(key)
        scene.conn.expect(1, "basic.ack")

    scene.play(2, lambda: confirmed("order.created"))
    scene.play(1, lambda: node.mqtt("c").publish("nobody", qos=1))
    scene.play(1, lambda: confirmed("orders.created"), '"MenzilSilentLoss"')
    assert scene.scrapes[-1]['rabbitmq_global_messages_unroutable_dropped_total{protocol="amqp091"}'] == 1
    assert scene.scrapes[-1]['menzil_exchange_unroutable_total{vhost="/",exchange="orders"}'] == 1
    scene.conn.call(1, "queue.bind", queue="billing", exchange="orders", routing_key="orders.created")
    scene.play(9, lambda: confirmed("orders.created"))
    scene.judge()


def test_topology_churn(scene):
    def come_and_go(count):
        for _ in range(count):
            scene.queue("brief")
            scene.conn.send(1, "queue.delete", queue="brief", nowait=True)

    scene.play(6, lambda: come_and_go(10))
    scene.play(9, lambda: come_and_go(450), '"MenzilTopologyChurn"')
    scene.judge()


def test_a_queue_that_grows_until_an_alarm(scene, node):
    scene.queue("limited", **{"x-max-length": 10})
    scene.exchange("fanout", ("billing", ""), ("limited", ""))
    grows = '"MenzilQueueGrows",queue="billing"'
    scene.play(2, lambda: scene.publish("", 4900))
    scene.play(6, lambda: scene.publish("", 300), grows)
    node.watermarks(memory_high_watermark=0)
    node.api().put("vhost-limits/%2F/max-bytes", {"value": 1})
    scene.play(5, lambda: None, grows, '"MenzilWatermarkNear"', '"MenzilPublishersBlocked"', '"MenzilBacklogBlocked"')
    scene.judge()


def test_partial_routing(scene):
    scene.queue("audit", **{"x-max-length": 3, "x-overflow": "reject-publish"})
    scene.exchange("fanout", ("billing", ""), ("audit", ""))
    scene.play(3, lambda: scene.publish(""))
    scene.play(1, lambda: scene.publish(""), '"MenzilPartialRouting",queue="audit",reason="max_length"')
    scene.judge()


def test_a_hot_queue_behind_a_hash_exchange(scene):
    queues = [f"part{number}" for number in range(3)]
    for queue in queues:
        scene.queue(queue)
    scene.exchange("x-consistent-hash", *((queue, "1") for queue in queues))
    scene.publish("tenant")
    [hot] = [queue for queue in queues if ready_count(scene.conn, 1, queue)]

    def traffic(each, of_tenant):
        for key in range(60):
            scene.publish(str(key), each)
        scene.publish("tenant", of_tenant)

    scene.play(9, lambda: traffic(10, 10))
    scene.play(9, lambda: traffic(3, 400), f'"MenzilHotQueue",exchange="orders",queue="{hot}"')
    scene.judge()


def test_routing_that_costs_much(scene):
    wild = (("billing", ".".join(words) + ".#") for words in itertools.product("a*", repeat=9))
    scene.exchange("topic", ("billing", "b.*"), *wild)
    numbers = itertools.count()

    def traffic(start):
        for _ in range(20):
            scene.publish(f"{start}{next(numbers)}")

    scene.play(9, lambda: traffic("b."))
    scene.play(9, lambda: traffic("a." * 9), '"MenzilRoutingCpu",exchange="orders"')
    scene.judge()
