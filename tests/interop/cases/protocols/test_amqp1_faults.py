"""AMQP 1.0 under kills, a slow disk and a failover.

AMQP1_KILL9_ROUNDS sets the number of kills, and KILL9_SEED repeats a run's choices.
"""

import concurrent.futures
import os
import random
import threading

import pytest

from cluster import Cluster
from mqtt_node import node  # noqa: F401
from rawamqp1 import ACCEPTED, Closed, Composite, Conn, Message, Timestamp, ULong, message, symbols
from support.amqp1 import QUORUM, bodies, ending, session_on

ROUNDS = int(os.environ.get("AMQP1_KILL9_ROUNDS", "6"))
SEED = int(os.environ.get("KILL9_SEED", str(random.SystemRandom().randrange(2**32))))


def numbered(number):
    return message(b"%d" % number * (1 + number % 7) * (5000 if number % 101 == 0 else 1), message_id=ULong(number))


class Load:
    """A publisher with 200 messages in flight, and a consumer that accepts half of what it gets."""

    def __init__(self, place):
        self.place, self.sent, self.accepted, self.seen = place, 0, set(), set()
        self.address = Conn.open(place).session().declare("q")

    def publish(self):
        sender, waiting = Conn.open(self.place).session().sender(self.address), {}
        while True:
            while len(waiting) < 200:
                self.sent += 1
                waiting[sender.send(numbered(self.sent))] = self.sent
            first = next(iter(waiting))
            assert sender.outcome(first) == ACCEPTED
            self.accepted.add(waiting.pop(first))
            self.steps.release()

    def consume(self):
        receiver = Conn.open(self.place).session().receiver(self.address, 2**31)
        while True:
            delivery = receiver.receive()
            if delivery.properties.message_id % 2:
                self.note(delivery)
                receiver.settle(delivery)

    def note(self, delivery):
        assert delivery.bare == Message(numbered(delivery.properties.message_id)).bare
        self.seen.add(delivery.properties.message_id)

    def until_killed(self, steps, kill):
        self.steps = threading.Semaphore(0)
        with concurrent.futures.ThreadPoolExecutor() as pool:
            running = [pool.submit(self.publish), pool.submit(self.consume)]
            is_running = all(self.steps.acquire(timeout=60) for _ in range(steps))
            kill()
        ends = [one.exception() for one in running]
        assert all(isinstance(end, ConnectionError | Closed) for end in ends) and is_running, ends
        return ends

    def check(self):
        for delivery in Conn.open(self.place).session().receiver(self.address, 0).drain():
            self.note(delivery)
        print(f"{len(self.accepted)} accepted, {len(self.accepted - self.seen)} lost")
        assert self.accepted and self.accepted <= self.seen


@pytest.mark.timeout(120 + 20 * ROUNDS)
def test_kills_lose_no_accepted_message(node):
    print(f"KILL9_SEED={SEED}")
    rng, own = random.Random(SEED), node(checkpoint_bytes="64 KiB", segment_bytes="256 KiB")
    load = Load((own.host, own.port))
    for _ in range(ROUNDS):
        load.until_killed(rng.randrange(1, 1000), own.kill9)
        own.start()
    load.check()


def test_a_failover_closes_clients_of_other_nodes_and_loses_nothing():
    with Cluster(3) as cluster:
        cluster.wait_until_replicated()
        follower = cluster.followers()[0]
        load = Load(follower.address("amqp"))
        listed = follower.api("GET", "connections")
        assert {one["protocol"] for one in listed} <= {"AMQP 1-0"}
        ends = load.until_killed(500, cluster.leader().kill)
        assert any(isinstance(end, Closed) and end.condition == "amqp:connection:forced" for end in ends), ends
        leader = cluster.leader()
        load.until_killed(500, lambda: (leader.kill(), [one.start() for one in cluster if not one.alive()]))
        cluster.leader()
        load.check()
        assert ending(Conn.open(load.place, hostname="vhost:none").expect, "begin") == ("close", "not-found")
        for one in cluster:
            if one.address("amqp") != load.place:
                one.kill()
        with pytest.raises(ConnectionError):
            Conn.open(load.place)


@pytest.mark.parametrize("checkpoints", [False, True])
def test_nothing_is_settled_by_the_broker_before_it_is_written(node, checkpoints):
    own = node(checkpoint_bytes="64 KiB")
    session = session_on(own)
    sender = session.sender(address := session.declare("q", QUORUM))
    with own.killed_behind_a_slow_disk():
        assert [sender.publish(body) for body in (b"done", b"kept")] == [ACCEPTED] * 2
    session = session_on(own)
    receiver = session.receiver(address, 0, rcv_settle_mode=1)
    done, kept = receiver.drain()
    changed = Composite("modified", delivery_failed=True, message_annotations=symbols({"x-opt-why": Timestamp(1234)}))
    with own.killed_behind_a_slow_disk():
        for delivery, outcome in (done, ACCEPTED), (kept, changed):
            receiver.settle(delivery, outcome, settled=False)
            receiver.expect("disposition")
    if checkpoints:
        session = session_on(own)
        sender = session.sender(session.declare("other"))
        assert all(sender.publish(bytes(50_000)) == ACCEPTED for _ in range(200))
        own.stop()
        own.start()
    found = session_on(own).receiver(address, 0).drain()
    assert (bodies(found), found[0].annotations["x-opt-why"], found[0].header.delivery_count) == ([b"kept"], 1234, 1)


def test_a_close_follows_the_outcomes_that_wait_for_the_disk(node):
    session = session_on(node())
    sender = session.sender(session.declare("q"))
    numbers = [sender.send(message()) for _ in range(50)]
    session.conn.close()
    assert [session.outcomes[number] for number in numbers] == [ACCEPTED] * 50
