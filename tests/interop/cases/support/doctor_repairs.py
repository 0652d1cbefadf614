"""For each kind of finding: causes it, does what its fix says, and checks that it clears and that nothing is lost.

`test_doctor_repairs.py` runs these scenarios at once, and fails for a kind that has no test. For a new kind, add a
scenario here, or put `@clears("KIND")` on a test in any file of `tests/interop/cases` or `tests/soak`.
"""

import collections
import contextlib
import itertools
import re
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, TypeVar

import pika
from pika.adapters.blocking_connection import BlockingChannel

import broker as brokers
import fake_clock
import rawmqtt
from cluster import Cluster, group
from command_line import binary, menzil
from management import path
from mqtt_node import SYNCS, Node
from support.doctor_scenarios import HOSTILE, Client

Json = dict[str, Any]
T = TypeVar("T")
REPAIRS: list[Callable[["Repair"], None]] = []
SETTINGS = ["history_bytes_max=0", "mqtt_session_messages_max=10"]
WAIT_SECONDS = 150
LINGER_SECONDS = 300


def clears(*_kinds: str) -> Callable[[Any], Any]:
    """Marks a test, or a scenario in this file, that carries out the fix of these kinds of findings."""
    def mark(function: Any) -> Any:
        if function.__module__ == __name__:
            REPAIRS.append(function)
        return function

    return mark


def follow(fix: str, data: Path, **values: object) -> str:
    """Pastes each `menzil` command of a fix into a shell, with values for its placeholders. Returns the output."""
    commands, output = re.findall("`menzil (.*?)`", fix), ""
    assert commands, fix
    for command in commands:
        filled = re.sub(r"\b[A-Z]+\b", lambda word: str(values.get(word[0], word[0])), command)
        with tempfile.TemporaryDirectory() as folder:
            done = subprocess.run(["bash", "-c", f'"$0" {filled} --data-dir "$1"', binary(), data], cwd=folder,
                                  capture_output=True, text=True, check=False)
            assert done.returncode == 0 and not list(Path(folder).iterdir()), (filled, done)
        output += done.stdout
    return output


class Repair(Client):
    """A virtual host with numbered messages. `traffic` is called four times a second during every wait.

    A finding about past events stays for minutes. Unless `is_patient`, it counts as cleared once it says that they
    have stopped.
    """

    def __init__(self, broker: Any, vhost: str, is_patient: bool = False) -> None:
        super().__init__(broker, vhost)
        self.api, self.is_patient = broker.api(), is_patient
        self.traffic: Callable[[], object] = lambda: None
        self.numbers = itertools.count()
        self.sent: list[int] = []
        self.received: dict[str, set[int]] = collections.defaultdict(set)

    def send(self, exchange: str, key: str, count: int = 1) -> None:
        for number in itertools.islice(self.numbers, count):
            with contextlib.suppress(pika.exceptions.NackError):
                self.channel.basic_publish(exchange, key, b"%d" % number)
                self.sent.append(number)

    def sent_so_far(self) -> int:
        """Returns once the broker has routed them all."""
        self.channel.basic_qos()
        return len(self.sent)

    def work(self, queue: str, fail: Callable[[BlockingChannel, int, int], bool] = lambda *_: False) -> None:
        """Consumes a queue. `fail` gets the channel, delivery tag and number, and says if it took the message."""
        def handle(channel: BlockingChannel, method: Any, _: object, body: bytes) -> None:
            if not fail(channel, method.delivery_tag, int(body)):
                self.received[queue].add(int(body))
                channel.basic_ack(method.delivery_tag)

        self.connection.channel().basic_consume(queue, handle)

    def policy(self, name: str, pattern: str, **keys: object) -> None:
        definition = {key.replace("_", "-"): value for key, value in keys.items()}
        self.api.put(path("policies", self.vhost, name), {"pattern": pattern, "definition": definition, "priority": 7})

    def wait(self, condition: Callable[[], T | None], what: Callable[[], object], seconds: int = WAIT_SECONDS) -> T:
        deadline = time.monotonic() + seconds
        while not (value := condition()):
            assert time.monotonic() < deadline, what()
            for _ in range(4):
                self.traffic()
                self.connection.sleep(0.25)
        return value

    def findings(self, kind: str | None = None) -> list[Json]:
        return [one for one in self.api.get("doctor", vhost=self.vhost)["findings"] if kind in (None, one["kind"])]

    def finding(self, kind: str) -> Json:
        return self.wait(lambda: self.findings(kind), lambda: (f"no {kind}", self.findings()))[0]

    def follow(self, finding: Json, **values: object) -> str:
        return follow(finding["fix"], self.broker.data, **values)

    def cleared(self, finding: Json) -> None:
        def is_over() -> bool:
            return all(not self.is_patient and "most recently" in one["text"] for one in self.findings(finding["kind"]))

        self.wait(is_over, self.findings, WAIT_SECONDS + LINGER_SECONDS * self.is_patient)

    def delivered(self, *queues: str, first: int = 0) -> None:
        """Stops the traffic. Every message from the `first` on must reach a consumer of one of these queues."""
        self.traffic = lambda: None
        assert self.sent[first:]

        def missing() -> set[int]:
            return set(self.sent[first:]).difference(*(self.received[queue] for queue in queues))

        self.wait(lambda: not missing(), lambda: f"{queues} lack {sorted(missing())}")


def reject(channel: BlockingChannel, tag: int, requeue: bool = False) -> bool:
    channel.basic_reject(tag, requeue=requeue)
    return True


def shop(run: Repair) -> list[str]:
    """The queues that `order.created` reaches, and traffic with a renamed key."""
    run.channel.exchange_declare("orders", "topic")
    run.channel.exchange_declare("regions", "topic")
    run.channel.exchange_bind("regions", "orders", "order.#")
    run.queue("audit", "orders", "order.#")
    run.queue("billing", "orders", "order.created")
    run.queue("europe", "regions", "order.*")
    run.queue("shipping", "orders", "order.paid")
    run.traffic = lambda: run.send("orders", "orders.created")
    return ["audit", "billing", "europe"]


@clears("silent_loss")
def a_renamed_key_is_bound_to_every_queue(run: Repair) -> None:
    queues, finding = shop(run), run.finding("silent_loss")
    assert re.findall(r"'(\w+)'[,)]", finding["fix"]) == queues, finding
    for queue in queues:
        run.follow(finding, QUEUE=queue)
        run.work(queue)
    first = run.sent_so_far()
    run.send("orders", "orders.created")
    run.cleared(finding)
    for queue in queues:
        run.delivered(queue, first=first)


@clears("silent_loss")
def a_hostile_key_is_bound(run: Repair) -> None:
    run.queue("billing")
    run.send("amq.direct", HOSTILE)
    finding = run.finding("silent_loss")
    run.follow(finding, QUEUE="billing")
    run.cleared(finding)
    run.send("amq.direct", HOSTILE)
    run.work("billing")
    run.delivered("billing", first=1)


@clears("captured_messages")
def captured_messages_are_replayed_after_binding(run: Repair) -> None:
    """With the console's requests."""
    queues = shop(run)
    run.api.put(path("exchanges", run.vhost, "orders", "capture"))
    finding = run.finding("captured_messages")
    [key] = run.api.get(path("exchanges", run.vhost, "orders", "unroutable"))["keys"]
    keys = {"from": key["nearest"].get("corrected_key", key["nearest"]["routing_key"]), "to": key["routing_key"]}
    copied = run.api.post(path("bindings", run.vhost, "e", "orders", "copy"), keys)
    assert copied == {"destinations": [*queues, "regions"]}
    run.follow(finding)
    run.cleared(finding)
    for queue in queues:
        run.work(queue)
        run.delivered(queue)
    assert run.channel.queue_declare("shipping", passive=True).method.message_count == 0


@clears("length_threshold", "age_threshold", "consumer_threshold")
def a_queue_beyond_its_thresholds_gets_a_consumer(run: Repair) -> None:
    exceeded = {"alert_max_length": 2, "alert_max_age": "1s", "alert_min_consumers": 1}
    policies = {"patient": exceeded | {"alert_after": "1h"},
                "within": {"alert_max_length": 3, "alert_max_age": "1h", "alert_after": 0},
                "jobs": exceeded | {"alert_after": "1s"}}
    for queue, keys in policies.items():
        run.policy(queue, queue, **keys)
        run.queue(queue)
        run.send("", queue, 3)
    findings = [run.finding(f"{measure}_threshold") for measure in ("length", "age", "consumer")]
    assert "holds 3 messages, and has been above its `alert-max-length` of 2" in findings[0]["text"], findings
    assert "alert-max-length" in run.follow(findings[0])
    run.work("jobs")
    for finding in findings:
        run.cleared(finding)
    run.delivered("jobs", first=6)


@clears("queue_paused")
def a_paused_queue_is_resumed(run: Repair) -> None:
    run.queue("emails")
    run.work("emails")
    run.api.put(path("queues", run.vhost, "emails", "pause"))
    run.send("", "emails", 3)
    finding = run.finding("queue_paused")
    assert not run.received["emails"]
    run.follow(finding)
    run.cleared(finding)
    run.delivered("emails")


@clears("growing_backlog")
def a_delivery_rate_is_named_and_raised(run: Repair) -> None:
    run.policy("mail", "emails", delivery_rate="1/h")
    run.queue("emails")
    run.work("emails")
    run.traffic = lambda: run.send("", "emails", 2)
    finding = run.finding("growing_backlog")
    assert "`delivery-rate` of 1/h" in finding["text"] and "consumers" not in finding["text"] + finding["fix"], finding
    run.policy("mail", "emails", delivery_rate="1000/s")
    run.cleared(finding)
    run.delivered("emails")


@clears("dead_letter_backlog")
def dead_letters_are_explained_and_replayed(run: Repair) -> None:
    run.channel.exchange_declare("payments.dlx", "fanout")
    run.queue("payments.dead", "payments.dlx")
    run.queue("payments", dead_letter_exchange="payments.dlx")
    is_broken = True
    run.work("payments", lambda channel, tag, _: is_broken and reject(channel, tag))
    run.traffic = lambda: run.send("", "payments", 2)
    [finding] = run.wait(lambda: [one for one in run.findings() if one["object"] == "payments.dead"], run.findings)
    assert finding["kind"] == "dead_letter_backlog" and "Dead letters page" in finding["fix"], finding
    assert re.search(r"dead letters of queue 'payments' \([\d,]+ rejected by consumers\)", finding["text"])
    is_broken = False
    run.follow(finding)
    run.cleared(finding)
    run.delivered("payments")


@clears("growing_backlog")
def a_limit_keeps_the_backlog_and_the_other_policy(run: Repair) -> None:
    run.queue("jobs (new).1")
    run.policy("retries", "^jobs", dead_letter_exchange="amq.fanout")
    run.channel.confirm_delivery()
    run.traffic = lambda: run.send("", "jobs (new).1", 2)
    finding = run.finding("growing_backlog")
    run.follow(finding, N=50)
    assert run.api.get(path("queues", run.vhost, "jobs (new).1"))["effective_policy_definition"].items() >= {
        "dead-letter-exchange": "amq.fanout", "max-length": 50}.items()
    run.work("jobs (new).1")
    run.cleared(finding)
    run.delivered("jobs (new).1")


@clears("wide_binding_backlog")
def a_wide_binding_is_narrowed(run: Repair) -> None:
    run.queue("audit", "amq.topic", "#")
    run.queue("billing", "amq.topic", "order.*")
    run.work("billing")
    run.traffic = lambda: run.send("amq.topic", "order.created", 2)
    finding = run.finding("wide_binding_backlog")
    assert "match no binding are dropped" in finding["fix"], finding
    run.channel.queue_bind("audit", "amq.topic", "user.#")
    run.channel.queue_unbind("audit", "amq.topic", "#")
    held = set(run.sent)
    run.work("audit")
    run.cleared(finding)
    run.delivered("billing")
    assert run.received["audit"] == held


@clears("queue_full")
def the_limit_of_a_full_queue_is_raised(run: Repair) -> None:
    run.queue("jobs")
    run.policy("short", "^jobs$", max_length=100)
    run.send("", "jobs", 100)
    run.traffic = lambda: run.send("", "jobs")
    finding = run.finding("queue_full")
    assert "policy 'short'" in run.follow(finding)
    first = run.sent_so_far() - 100
    run.policy("short", "^jobs$", max_length=100_000)
    run.cleared(finding)
    run.work("jobs")
    run.delivered("jobs", first=first)


@clears("partial_routing")
def publishers_move_to_an_atomic_exchange(run: Repair) -> None:
    run.queue("open", "amq.fanout")
    run.queue("full", "amq.fanout", max_length=5, overflow="reject-publish")
    run.channel.confirm_delivery()
    run.traffic = lambda: run.send("amq.fanout", "")
    finding = run.finding("partial_routing")
    assert "declare a new exchange" in finding["fix"] and "loses its messages" in finding["fix"], finding
    run.channel.exchange_declare("atomic", "fanout", arguments={"atomic-routing": True})
    for queue in "open", "full":
        run.channel.queue_bind(queue, "atomic")
        run.work(queue)
    run.traffic = lambda: run.send("atomic", "")
    run.cleared(finding)
    run.delivered("open")
    run.delivered("full")


@clears("stuck_consumer")
def a_stuck_connection_is_closed(run: Repair) -> None:
    run.queue("jobs")
    run.send("", "jobs", 50)
    stuck = Client(run.broker, run.vhost)
    stuck.consume("jobs", lambda *_: None)
    finding = run.finding("stuck_consumer")
    assert "drops those that reach a delivery limit" in finding["fix"], finding
    run.follow(finding)
    run.cleared(finding)
    run.work("jobs")
    run.delivered("jobs")


@clears("stuck_consumer")
def the_consumer_of_an_auto_delete_queue_is_not_closed(run: Repair) -> None:
    run.channel.queue_declare("jobs", auto_delete=True)
    run.send("", "jobs", 50)
    held: list[tuple[BlockingChannel, int, int]] = []
    run.work("jobs", lambda *delivery: held.append(delivery) is None)  # type: ignore[func-returns-value]
    finding = run.finding("stuck_consumer")
    assert "close_connection" not in finding["fix"] and "deleted with its 50 messages" in finding["fix"], finding
    for channel, tag, number in held:
        channel.basic_ack(tag)
        run.received["jobs"].add(number)
    run.cleared(finding)
    run.delivered("jobs")


def fail_slowly(run: Repair, settle: Callable[[BlockingChannel, int, int], object]) -> None:
    """Three messages of the queue `jobs` fail four times a second."""
    held: list[tuple[BlockingChannel, int, int]] = []

    def hold(channel: BlockingChannel, tag: int, number: int) -> bool:
        held.append((channel, tag, number))
        return True

    run.send("", "jobs", 3)
    run.work("jobs", hold)
    run.traffic = lambda: [settle(*held.pop()) for _ in range(len(held))]


@clears("retry_loop")
def requeued_messages_go_to_a_dead_letter_queue(run: Repair) -> None:
    run.queue("jobs")
    requeue = True
    fail_slowly(run, lambda channel, tag, _: reject(channel, tag, requeue))
    finding = run.finding("retry_loop")
    run.follow(finding)
    requeue = False
    run.cleared(finding)
    run.work("jobs.dead")
    run.delivered("jobs.dead")


@clears("retry_loop")
def messages_leave_a_dead_letter_cycle(run: Repair) -> None:
    def settle(channel: BlockingChannel, tag: int, number: int) -> None:
        if gives_up:
            run.channel.basic_publish("", "parked", b"%d" % number)
            channel.basic_ack(tag)
        else:
            reject(channel, tag)

    run.queue("jobs", dead_letter_exchange="", dead_letter_routing_key="wait")
    run.queue("wait", dead_letter_exchange="", dead_letter_routing_key="jobs", message_ttl=100)
    run.queue("parked")
    run.channel.confirm_delivery()
    gives_up = False
    fail_slowly(run, settle)
    finding = run.finding("retry_loop")
    assert "publish the message to another queue" in finding["fix"], finding
    gives_up = True
    run.cleared(finding)
    run.work("parked")
    run.delivered("parked")


@clears("messages_discarded")
def messages_over_the_delivery_limit_are_kept(run: Repair) -> None:
    run.queue("jobs")
    run.policy("once", "^jobs$", delivery_limit=0)
    run.work("jobs", lambda channel, tag, _: reject(channel, tag, requeue=True))
    run.traffic = lambda: run.send("", "jobs")
    finding = run.finding("messages_discarded")
    run.follow(finding)
    first = run.sent_so_far()
    run.work("jobs.dead")
    run.cleared(finding)
    run.delivered("jobs.dead", first=first)


@clears("messages_discarded")
def a_missing_dead_letter_exchange_is_declared(run: Repair) -> None:
    run.queue("jobs", dead_letter_exchange="missing", message_ttl=0)
    run.traffic = lambda: run.send("", "jobs")
    finding = run.finding("messages_discarded")
    run.channel.exchange_declare("missing")
    run.queue("dead", "missing", "jobs")
    first = run.sent_so_far()
    run.work("dead")
    run.cleared(finding)
    run.delivered("dead", first=first)


@clears("mqtt_session_drops")
def an_absent_subscriber_returns(run: Repair) -> None:
    def connect(client_id: str) -> rawmqtt.Client:
        return rawmqtt.Client.connect(run.broker.host, run.broker.mqtt_port, client_id, clean=False,
                                      user=f"{run.vhost}:guest", password="guest")

    def publish() -> bytes:
        news.publish("news", payload := b"%d" % next(run.numbers), qos=1)
        return payload

    def exchange() -> None:
        assert [publish()] == phone.payloads(1)

    phone, news = connect("phone"), connect("news")
    phone.subscribe(("news", 1))
    phone.disconnect()
    run.traffic = publish
    finding = run.finding("mqtt_session_drops")
    assert "with the messages that it holds" in finding["fix"] and "menzil ctl reload" in finding["fix"], finding
    phone = connect("phone")
    assert len(set(phone.payloads(10))) == 10
    run.traffic = exchange
    run.cleared(finding)


@clears("hot_queue")
def a_hash_key_gets_more_values(run: Repair) -> None:
    run.channel.exchange_declare("tenants", "x-consistent-hash")
    queues = [f"shard.{number}" for number in range(3)]
    for queue in queues:
        run.queue(queue, "tenants", "1")
        run.work(queue)
    run.traffic = lambda: run.send("tenants", "big", 5)
    finding = run.finding("hot_queue")
    run.traffic = lambda: [run.send("tenants", f"big.{len(run.sent)}") for _ in range(15)]
    run.cleared(finding)
    run.delivered(*queues)


@clears("routing_cost")
def wildcard_bindings_are_replaced(run: Repair) -> None:
    keys = [f"#.a.#.a.#.{number}.#.z" for number in range(20)]
    run.queue("all")
    for key in keys:
        run.channel.queue_bind("all", "amq.topic", key)
    run.work("all")

    def send(count: int) -> None:
        for _ in range(count):
            run.send("amq.topic", f"{'a.' * 20}1.{len(run.sent)}.z")

    run.traffic = lambda: send(3)
    finding = run.finding("routing_cost")
    assert "Add the new bindings before you remove" in finding["fix"], finding
    run.channel.queue_bind("all", "amq.topic", "a.#")
    for key in keys:
        send(1)
        run.channel.queue_unbind("all", "amq.topic", key)
    run.traffic = lambda: send(15)
    run.cleared(finding)
    run.delivered("all")


@clears("topology_churn")
def one_queue_replaces_a_queue_for_each_request(run: Repair) -> None:
    run.traffic = lambda: [run.channel.queue_delete(run.channel.queue_declare("", exclusive=True).method.queue)
                           for _ in range(5)]
    finding = run.finding("topology_churn")
    run.queue("replies")
    run.work("replies")
    run.traffic = lambda: run.send("", "replies")
    run.cleared(finding)
    run.delivered("replies")


@clears("connection_churn")
def one_connection_replaces_many(run: Repair) -> None:
    def reconnect() -> None:
        """Logs in together, so that a slow machine reaches the rate too."""
        clients = [rawmqtt.Client(run.broker.host, run.broker.mqtt_port) for _ in range(100)]
        for client in clients:
            client.send_connect()
        for client in clients:
            client.connack()
            client.sock.close()

    run.traffic = reconnect
    finding = run.finding("connection_churn")
    run.queue("jobs")
    run.work("jobs")
    run.traffic = lambda: run.send("", "jobs")
    run.cleared(finding)
    run.delivered("jobs")


@clears("publishers_blocked")
def a_quota_is_raised(run: Repair) -> None:
    run.queue("jobs")
    run.send("", "jobs", 100)
    run.sent_so_far()
    run.api.put(path("vhost-limits", run.vhost, "max-bytes"), {"value": 100})
    finding = run.finding("publishers_blocked")
    run.follow(finding, N=1_000_000)
    run.cleared(finding)
    run.send("", "jobs")
    run.work("jobs")
    run.delivered("jobs")


@clears("low_limit")
def a_limit_on_queues_is_raised(run: Repair) -> None:
    run.api.put(path("vhost-limits", run.vhost, "max-queues"), {"value": 1})
    run.queue("jobs")
    run.send("", "jobs")
    finding = run.finding("low_limit")
    run.follow(finding, N=10)
    run.cleared(finding)
    run.queue("more")
    run.work("jobs")
    run.delivered("jobs")


@clears("link_failing", "link_paused")
def a_shovel_is_corrected_and_resumed(run: Repair) -> None:
    shovel, here = path("parameters", "shovel", run.vhost, "move"), f"amqp:///{run.vhost}"
    keys = {"src-uri": here, "src-queue": "from", "dest-queue": "to"}
    run.queue("from")
    run.queue("to")
    run.work("to")
    run.traffic = lambda: run.send("", "from")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        run.api.put(shovel, {"value": keys | {"dest-uri": f"amqp://127.0.0.1:{closed.getsockname()[1]}"}})
        finding = run.finding("link_failing")
    run.api.put(shovel, {"value": keys | {"dest-uri": here}})
    run.cleared(finding)
    run.api.put(f"{shovel}/pause")
    finding = run.finding("link_paused")
    assert "menzil ctl resume_shovel" in finding["fix"], finding
    menzil("ctl", "--data-dir", run.broker.data, "resume_shovel", "--vhost", run.vhost, "move")
    run.cleared(finding)
    run.delivered("to")


@clears("alarm", "certificate_expiry")
def an_alarm_ends_and_a_certificate_is_renewed(shared: Repair) -> None:
    with tempfile.TemporaryDirectory() as folder:
        for name, days in ("tls", 3), ("renewed", 90):
            menzil("tls", "dev", "--dir", f"{folder}/{name}", "--days", days)
        settings = ["amqp_tls=127.0.0.1:0", f"tls_certificate={folder}/tls/server.pem",
                    f"tls_key={folder}/tls/server.key"]
        with contextlib.closing(brokers.Menzil(binary(), settings)) as broker:
            broker.fresh()
            run = Repair(broker, shared.vhost)
            run.queue("jobs")
            run.send("", "jobs", 100)
            run.sent_so_far()
            finding = run.finding("certificate_expiry")
            shutil.copytree(f"{folder}/renewed", f"{folder}/tls", dirs_exist_ok=True)
            for command in ["set_disk_free_limit", "1000TB"], ["set_vm_memory_high_watermark", "0"]:
                menzil("ctl", "--data-dir", broker.data, *command)
                alarm = run.finding("alarm")
                assert "deletes" in alarm["fix"], alarm
                run.follow(alarm)
                run.cleared(alarm)
            run.cleared(finding)
            run.work("jobs")
            run.delivered("jobs")


class ClusterRepair:
    """A cluster with persistent messages in three virtual hosts."""

    VHOSTS = ("/", "a", "b")

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.bodies = cluster, list[bytes]()

    def channel(self, vhost: str) -> BlockingChannel:
        leader = self.cluster.leader(vhost)
        parameters = pika.ConnectionParameters(leader.host, leader.port, vhost, connection_attempts=20, retry_delay=1)
        channel = pika.BlockingConnection(parameters).channel()
        channel.confirm_delivery()
        return channel

    def publish(self, body: bytes, queue: str = "jobs", count: int = 1, vhosts: Iterable[str] = VHOSTS) -> None:
        for vhost in vhosts:
            with (channel := self.channel(vhost)).connection:
                channel.queue_declare(queue, durable=True)
                for _ in range(count):
                    channel.basic_publish("", queue, body, pika.BasicProperties(delivery_mode=2))
        self.bodies += [body] * (queue == "jobs")

    def found(self, *kinds: str) -> dict[str, Json]:
        """Waits until a running node reports them all."""
        def reported(statuses: list[Json]) -> dict[str, Json] | None:
            by_node = ({one["kind"]: one for one in status["findings"]} for status in statuses)
            return next((findings for findings in by_node if findings.keys() >= set(kinds)), None)

        return self.cluster.wait_for(reported, str(kinds))

    def cleared(self, *kinds: str) -> None:
        self.cluster.wait_for(lambda statuses: all(one["kind"] not in kinds for status in statuses
                                                   for one in status["findings"]), f"the end of {kinds}")
        self.cluster.wait_until_replicated()
        self.publish(" ".join(kinds).encode())

    def check(self) -> None:
        for vhost in self.VHOSTS:
            with (channel := self.channel(vhost)).connection:
                assert list(iter(lambda: channel.basic_get("jobs")[2], None)) == self.bodies  # noqa: B023


@clears("one_voter", "two_voters", "unbalanced_leaders", "clock_skew", "mixed_versions", "lagging_follower",
        "node_down", "quorum_critical", "under_replicated", "no_leader", "no_quorum")
def a_cluster_grows_fails_and_recovers(_: Repair) -> None:
    with Cluster(1) as cluster:
        run, first = ClusterRepair(cluster), cluster[0]
        for vhost in run.VHOSTS[1:]:
            first.api("PUT", path("vhosts", vhost), {})
            first.api("PUT", path("permissions", vhost, "guest"), dict.fromkeys(("configure", "write", "read"), ".*"))
        run.publish(b"first")
        for kind in "one_voter", "two_voters":
            cluster.new_node().join(follow(run.found(kind)[kind]["fix"], first.data).strip())
            run.cleared(kind)
        follow(run.found("unbalanced_leaders")["unbalanced_leaders"]["fix"], first.data)
        run.cleared("unbalanced_leaders")

        odd = cluster.followers()[0]
        with contextlib.closing(fake_clock.Node(binary(), [], int(time.time()) - fake_clock.EPOCH + 30)) as skewed:
            odd.stop()
            older = skewed.folder / "older"
            older.write_text(f'#!/bin/sh\nMENZIL_TEST_CLUSTER_RELEASE=0.0.1 exec {skewed.binary} "$@"\n')
            older.chmod(0o755)
            current, odd.binary = odd.binary, older
            odd.start()
            run.found("clock_skew", "mixed_versions")
            cluster.wait_until_replicated()
            odd.stop()
            odd.binary = current
            odd.start()
        run.cleared("clock_skew", "mixed_versions")

        slow = min(cluster.followers(), key=lambda node: node is cluster.leader(None))
        with Node.fault(slow, SYNCS, "delay_enter=300s"):  # type: ignore[arg-type]
            run.publish(bytes(4 << 20), "large", 10, ["/"])
            run.found("lagging_follower")
        run.cleared("lagging_follower")

        for _number in range(2):
            cluster.join()
        cluster.wait_until_replicated()
        replicas = [node for node in cluster if node.name in group(first.status())["members"]]
        expected = [("node_down", "quorum_critical", "under_replicated"), ("no_leader",), ("no_quorum",)]
        for node, kinds in zip(replicas, expected, strict=True):
            node.kill()
            run.found(*kinds)
        for node in replicas:
            node.start()
        run.cleared(*itertools.chain(*expected))
        run.check()
