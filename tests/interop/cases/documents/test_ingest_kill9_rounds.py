"""Every acknowledged message is in its collection exactly once, while the broker or PostgreSQL is killed under load.

QoS 2 publishers resume their sessions, so all their messages must be there once. The others never repeat a message,
so one that was not acknowledged may be missing. INGEST_KILL9_ROUNDS sets the rounds for each sink, and KILL9_SEED
repeats a run's choices.
"""

import collections
import concurrent.futures
import contextlib
import itertools
import os
import random
import threading
import time

import pytest

import rawamqp
import rawmqtt
from mqtt_node import node  # noqa: F401
from mqtt_peers import GONE, Publisher
from support.ingest import find, postgres, postgres_server, put_rule, sink  # noqa: F401

ROUNDS = int(os.environ.get("INGEST_KILL9_ROUNDS", "20"))
SEED = int(os.environ.get("KILL9_SEED", str(random.SystemRandom().randrange(2**32))))
WINDOW = 50


class Load:
    def __init__(self, own):
        self.own, self.numbers = own, itertools.count()
        self.exact = Publisher(own.address(), "exact", 5, 2, window=WINDOW)
        self.acknowledged = {"mqtt": [], "amqp": []}
        self.is_ending, self.steps = threading.Event(), threading.Semaphore(0)

    def qos2(self):
        self.exact.resume()
        while not self.is_ending.is_set():
            self.exact.step()

    def qos1(self):
        client = self.own.mqtt()
        for window in self.windows():
            client.publish_all([("mqtt", b"%d" % number) for number in window])
            self.acknowledged["mqtt"] += window

    def transient_with_confirms(self):
        conn, published = self.own.amqp(), 0
        conn.call(conn.channel(), "confirm.select")
        for window in self.windows():
            conn.send_bytes(b"".join(conn.publish_frames(1, "amq.topic", "amqp", b"%d" % number) for number in window))
            published += WINDOW
            while conn.expect(1, "basic.ack").delivery_tag < published:
                pass
            self.acknowledged["amqp"] += window

    def windows(self):
        while not self.is_ending.is_set():
            yield [next(self.numbers) for _ in range(WINDOW)]
            self.steps.release()

    def run(self, publish):
        try:
            publish()
        except (*GONE, rawamqp.Closed):
            assert self.is_ending.is_set()


@pytest.mark.timeout(120 + 20 * ROUNDS)
def test_every_acknowledged_message_is_stored_exactly_once(node, sink, request):
    print(f"KILL9_SEED={SEED}")
    rng = random.Random(SEED)
    database = request.getfixturevalue("postgres") if sink else None
    own = node(ingest="#:all", ingest_wait_seconds=120, checkpoint_bytes="256 KiB", segment_bytes="256 KiB",
               index_page_entries=4, index_bytes_max=0, **sink)
    put_rule(own, "amqp", exchange="amq.topic", binding_key="amqp")
    load, kills = Load(own), collections.Counter()
    for _ in range(ROUNDS):
        victims = rng.choice([["broker"], ["postgres"], ["postgres", "broker"]] if database else [["broker"]])
        kills.update(victims)
        load.is_ending.clear()
        load.steps = threading.Semaphore(0)
        with concurrent.futures.ThreadPoolExecutor() as pool, contextlib.ExitStack() as stack:
            stack.callback(load.is_ending.set)
            lives = [pool.submit(load.run, one) for one in (load.qos2, load.qos1, load.transient_with_confirms)]
            assert all(load.steps.acquire(timeout=rawmqtt.PATIENCE_SECONDS) for _ in range(rng.randrange(2, 20)))
            # A query makes the sink write now, so the kill comes before, in or after its transaction.
            pool.submit(count_or_fail, own)
            time.sleep(rng.uniform(0, 0.05))
            if "postgres" in victims:
                database.kill9()
            load.is_ending.set()
            if "broker" in victims:
                own.kill9()
            if database:
                database.start()
        for life in lives:
            life.result()
        if "broker" in victims:
            own.start()
    load.exact.resume()
    load.exact.finish()
    stored = collections.defaultdict(list)
    for document in find(own, "all", limit=0):
        stored[document["_topic"]].append(document["payload"])
    assert stored["exact"] == list(range(load.exact.count))
    for topic, acknowledged in load.acknowledged.items():
        assert stored[topic] == sorted(set(stored[topic])), f"doubled or out of order: {topic}"
        assert set(acknowledged) - set(stored[topic]) == set(), f"lost: {topic}"
    assert [document["payload"] for document in find(own, "amqp", limit=0)] == stored["amqp"]
    assert "lacks documents" not in own.logged() and "newer than the journal" not in own.logged()
    print(f"{dict(kills)} kills, {sum(map(len, stored.values()))} documents")


def count_or_fail(own):
    with contextlib.suppress(OSError):
        own.api().request("POST", "collections/%2F/all/count")
