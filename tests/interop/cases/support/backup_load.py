"""AMQP, MQTT and stream publishers that remember what was confirmed when, and the check of a restored server."""

import collections
import contextlib
import itertools
import json
import os
import threading
import time

import rawamqp
import rawmqtt
import rawstream
from conftest import declare, settled_publish
from support.backups import WAIT_SECONDS, uploaded
from support.links import PERSISTENT, Site
from support.polling import until
from support.readings import add_rule
from support.series import documents

FANOUT_QUEUES, TRANSACTION_QUEUES = ("fanout-a", "fanout-b", "fanout-c"), ("tx-a", "tx-b")
# The raw clients assert that they get the answer that they wait for.
DISCONNECTIONS = (OSError, AssertionError, rawamqp.Closed, rawamqp.Timeout, rawamqp.ChannelClosed,
                  rawamqp.ConnectionClosed, rawmqtt.Closed, rawstream.Refused)


@contextlib.contextmanager
def fanout(node):
    with rawamqp.Conn.open(node.target()) as conn:
        conn.call(conn.channel(), "confirm.select")

        def send(body):
            # The large message is soon dropped, so that segments are evacuated and reused.
            for exchange, key, content in ("", "churn", os.urandom(12_000)), ("amq.fanout", "", body):
                assert settled_publish(conn, 1, exchange, key, content, PERSISTENT).name == "basic.ack"

        yield send


@contextlib.contextmanager
def transaction(node):
    with rawamqp.Conn.open(node.target()) as conn:
        conn.call(conn.channel(), "tx.select")

        def send(body):
            for queue in TRANSACTION_QUEUES * 2:
                conn.publish(1, "", queue, body.ljust(1500), PERSISTENT)
            conn.call(1, "tx.commit")

        yield send


@contextlib.contextmanager
def mqtt(node):
    client = rawmqtt.Client.connect(*node.address("mqtt"))
    with client.sock:
        yield lambda body: client.publish_all([("sensors/load", body)])


@contextlib.contextmanager
def stream(node):
    with contextlib.closing(rawstream.Client.open(node.address("stream"))) as client:
        client.declare_publisher("stream")
        yield lambda body: client.publish([body])


def numbers(bodies):
    return [json.loads(body)["n"] for body in bodies]


class Load:
    """Runs during its `with` block, and reconnects to `node`, which the test may replace. No number is sent twice."""

    def __init__(self, node):
        self.node, self.is_over, self.last_error = node, threading.Event(), None
        self.confirmed = {publisher: {} for publisher in (fanout, transaction, mqtt, stream)}  # number: time
        self.threads = [threading.Thread(target=self._run, args=(one,), daemon=True) for one in self.confirmed]

    def __enter__(self):
        with rawamqp.Conn.open(self.node.target()) as conn:
            declare(conn, conn.channel(), "churn", arguments={"x-max-length": 5})
            declare(conn, 1, "stream", arguments={"x-queue-type": "stream"})
            for queue in FANOUT_QUEUES + TRANSACTION_QUEUES:
                declare(conn, 1, queue)
            for queue in FANOUT_QUEUES:
                conn.call(1, "queue.bind", queue=queue, exchange="amq.fanout")
        add_rule(self.node.api(), "readings", "sensors/#")
        subscriber = rawmqtt.Client.connect(*self.node.address("mqtt"), "absent", clean=False)
        subscriber.subscribe(("sensors/#", 1))
        subscriber.disconnect()
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.is_over.set()
        for thread in self.threads:
            thread.join(WAIT_SECONDS)
        print("the load's last error:", repr(self.last_error))

    def _run(self, publisher):
        counter = itertools.count()
        while not self.is_over.wait(0.05):
            try:
                with publisher(self.node) as send:
                    while not self.is_over.wait(0.01):
                        send(b'{"n": %d}' % (number := next(counter)))
                        self.confirmed[publisher][number] = time.time()
            except DISCONNECTIONS as error:
                self.last_error = error

    def wait_for_confirms(self, count=20):
        wanted = [(times, len(times) + count) for times in self.confirmed.values()]
        until(lambda: all(len(times) >= length for times, length in wanted), "confirms for every publisher")

    def uploaded(self, *nodes):
        """Waits for new confirms, and until the backup claims to have them. Returns the time that it claims."""
        self.wait_for_confirms()
        return uploaded(*nodes)

    def check(self, node, cutoff):
        """The node has everything that was confirmed before the cutoff, once, in order and without gaps."""
        for publisher, found in self._restored(node).items():
            name, confirmed = publisher.__name__, self.confirmed[publisher]
            assert found and found == sorted(set(found)), name
            due = {number for number, when in confirmed.items() if when < cutoff or number < found[-1]}
            missing = sorted(due - set(found))
            assert not missing, (f"{name}: {len(missing)} are missing; the first, {missing[0]}, was confirmed "
                                 f"{cutoff - confirmed[missing[0]]:.3f} s before the cutoff")

    @staticmethod
    def _restored(node):
        site = Site(node)
        first, *others = (numbers(site.bodies(queue)) for queue in FANOUT_QUEUES)
        assert others == [first, first], "a partial fan-out"
        one, other = (numbers(site.bodies(queue)) for queue in TRANSACTION_QUEUES)
        assert one == other and set(collections.Counter(one).values()) == {2}, "a partial transaction"
        assert site.length("churn") == 5

        subscriber = rawmqtt.Client.connect(*node.address("mqtt"), "absent", clean=False, present=True)
        stored = [document["n"] for document in documents(node.api())]
        with mqtt(node) as send:
            send(b'{"n": -1}')
        queued = numbers(iter(lambda: subscriber.message(finish=True).payload, b'{"n": -1}'))
        assert queued == stored, "the session and the collection differ"

        with contextlib.closing(rawstream.Client.open(node.address("stream"))) as client:
            offsets, bodies = zip(*client.read_all("stream"), strict=True)
        assert offsets == tuple(range(len(offsets)))
        return {fanout: first, transaction: one[::2], mqtt: queued, stream: numbers(bodies)}
