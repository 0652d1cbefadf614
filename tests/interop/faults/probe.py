"""A probe is state that only a leader's memory holds. It is set up before each fault and inspected after it.

It consists of a backlog of transient messages in a busy and in an idle virtual host, and of workers that hold a message
from a queue with a single active consumer. It sends nothing during the fault, so the idle virtual host stays idle.
"""

import contextlib
import itertools
from collections.abc import Callable
from functools import partial
from typing import Any

import pika  # type: ignore[import-not-found]

from .amqp_clients import ERRORS, PERSISTENT, confirming_channel
from .client import END
from .history import WAIT_SECONDS, History, wait_for_all
from .network import PORTS, Host, Hosts

IDLE_VHOST = "idle"
VHOSTS = [IDLE_VHOST, "/"]
BACKLOG_MESSAGES = 10
SINGLE_ACTIVE = {"x-queue-type": "quorum", "x-single-active-consumer": True}
# Each attempt uses new queues, because the connection of a failed one may still be open on the broker.
QUEUE_NAMES = (f"probe.{number}" for number in itertools.count(1))


class Probe:
    def __init__(self, cluster: Hosts, history: History, padding_bytes: int) -> None:
        self.cluster, self.history, self.padding = cluster, history, b"." * padding_bytes
        self.backlog_queue = ""
        self.work_queues: list[str] = []
        self.workers: list[Worker] = []

    def set_up(self) -> None:
        _repeat_until_done(self._start_workers, "the workers")
        _repeat_until_done(self._publish_backlogs, "the transient backlogs")

    def inspect(self) -> None:
        for vhost in VHOSTS:
            _repeat_until_done(partial(self._read_backlog, vhost), "the transient messages")
        # The first pass collects the deliveries. The second shows who was still consuming after them.
        for worker in self.workers * 2:
            worker.poll()
        self.history.record("inspected")
        _repeat_until_done(self._clean_up, "the deletion of a probe")

    def _start_workers(self) -> None:
        """Each node's worker is the active consumer of one queue, and waits in the others."""
        workers = [Worker(host, self.history) for host in self.cluster.hosts]
        self.workers += workers
        for first, active in enumerate(workers):
            queue = next(QUEUE_NAMES)
            self.work_queues.append(queue)
            active.channel.queue_declare(queue, durable=True, arguments=SINGLE_ACTIVE)
            for worker in workers[first:] + workers[:first]:
                worker.consume(queue)
            active.channel.basic_publish("", queue, b"job", PERSISTENT)
            active.poll()

    def _publish_backlogs(self) -> None:
        """Counts the messages after recording them, which shows that no earlier stall has lost them."""
        leaders = {vhost: self.cluster.leading_host(vhost) for vhost in VHOSTS}
        self.backlog_queue = next(QUEUE_NAMES)
        with contextlib.ExitStack() as stack:
            channels = [confirming_channel(stack.enter_context(_connect(leaders[vhost], vhost))) for vhost in VHOSTS]
            for channel in channels:
                channel.queue_declare(self.backlog_queue, durable=True)
                for number in range(BACKLOG_MESSAGES):
                    channel.basic_publish("", self.backlog_queue, self._body(number))
            for vhost, leader in leaders.items():
                self.history.record("backlog", vhost=vhost, count=BACKLOG_MESSAGES, leader=leader.label,
                                    nodes=[host.label for host in self.cluster.hosts])
            for vhost, channel in zip(VHOSTS, channels):
                count = channel.queue_declare(self.backlog_queue, passive=True).method.message_count
                if count < BACKLOG_MESSAGES or self.cluster.leading_host(vhost) is not leaders[vhost]:
                    raise ConnectionError(f"virtual host {vhost} lost its leader or its backlog before the fault")

    def _read_backlog(self, vhost: str) -> None:
        """The consumer is exclusive and acknowledges nothing, so a failed attempt hides no message from the next."""
        numbers = {self._body(number): number for number in range(BACKLOG_MESSAGES)}
        found = []
        with _connect(self.cluster.leading_host(vhost), vhost) as connection:
            channel = confirming_channel(connection)
            channel.basic_publish("", self.backlog_queue, END, PERSISTENT)
            for _, _, body in channel.consume(self.backlog_queue, exclusive=True, inactivity_timeout=WAIT_SECONDS):
                if body in (END, None):
                    break
                found.append(numbers.get(body))
        self.history.record("remains", vhost=vhost, numbers=found)

    def _clean_up(self) -> None:
        for worker in self.workers:
            with contextlib.suppress(*ERRORS):
                worker.connection.close()
        for vhost in VHOSTS:
            with _connect(self.cluster.leading_host(vhost), vhost) as connection:
                channel = connection.channel()
                for queue in [self.backlog_queue, *(self.work_queues if vhost == IDLE_VHOST else [])]:
                    channel.queue_delete(queue)

    def _body(self, number: int) -> bytes:
        return b"%d" % number + self.padding


class Worker:
    """A connection that never acknowledges or reconnects. Its consumer tags are the names of its queues."""

    def __init__(self, host: Host, history: History) -> None:
        self.name, self.history = host.label, history
        self.connection = _connect(host, IDLE_VHOST)
        self.channel = confirming_channel(self.connection)

    def consume(self, queue: str) -> None:
        self.channel.basic_consume(queue, lambda *_: self.history.record("hold", queue=queue, worker=self.name),
                                   consumer_tag=queue)

    def poll(self) -> None:
        """Reads everything that the leader has sent, and records the consumers that are still not cancelled."""
        with contextlib.suppress(*ERRORS):
            self.channel.exchange_declare("amq.direct", passive=True)
            self.connection.process_data_events()
            self.history.record("consuming", worker=self.name, queues=list(self.channel.consumer_tags))


def _connect(host: Host, vhost: str) -> Any:
    return pika.BlockingConnection(pika.ConnectionParameters(host.host, PORTS["amqp"], vhost, heartbeat=0))


def _repeat_until_done(step: Callable[[], None], what: str) -> None:
    def errors() -> list[str]:
        try:
            step()
        except ERRORS as error:
            return [repr(error)]
        return []

    wait_for_all(errors, what)
