"""QoS 2 is exactly once and QoS 1 at least once, in order, while the broker and connections die at random.

A publisher and a subscriber of each of 3.1.1 and 5.0 with each of QoS 1 and 2; every subscriber hears every
publisher. Each cuts its own connection again and again, and each round ends with SIGKILL amid their traffic.

MQTT_KILL9_ROUNDS sets the rounds (100), KILL9_SEED repeats a run's choices.
"""

import collections
import concurrent.futures
import os
import random
import socket
import struct
import threading
import time

import pytest
from mqtt_fixtures import mqtt, mqtt_address  # noqa: F401
from mqtt_peers import GONE, Publisher, Subscriber

import control
import rawmqtt

ROUNDS = int(os.environ.get("MQTT_KILL9_ROUNDS", "100"))
SEED = int(os.environ.get("KILL9_SEED", str(random.SystemRandom().randrange(2**32))))
KINDS = [(level, qos) for level in (4, 5) for qos in (1, 2)]


@pytest.mark.timeout(120 + 10 * ROUNDS)
def test_nothing_is_lost_and_nothing_of_qos_2_doubled(mqtt, mqtt_address, name):
    print(f"KILL9_SEED={SEED}")
    rng, stem = random.Random(SEED), name("t")
    subscribers = [Subscriber(mqtt_address, name("s"), level, qos, f"{stem}/+") for level, qos in KINDS]
    publishers = [Publisher(mqtt_address, f"{stem}/{level}-{qos}", level, qos, window=5) for level, qos in KINDS]
    cuts = sum(play_round(publishers + subscribers, rng) for _ in range(ROUNDS))
    for publisher in publishers:
        publisher.resume()
        publisher.finish()
    mqtt().publish(f"{stem}/end", b"0", 2)
    handed = collections.Counter()
    for subscriber in subscribers:
        subscriber.resume()
        subscriber.finish(f"{stem}/end", 0)
        for publisher in publishers:
            qos, got = min(publisher.qos, subscriber.qos), subscriber.got[publisher.client_id]
            check(got, publisher.count, qos, f"{publisher.client_id} to level {subscriber.level}, KILL9_SEED={SEED}")
            handed[qos] += len(got)
    print(f"{ROUNDS} kills, {cuts} cuts, {sum(one.count for one in publishers)} published; "
          f"handed on {handed[2]} with QoS 2 all the way, {handed[1]} with QoS 1")


def check(got, count, qos, where):
    times = collections.Counter(got)
    assert [number for number in range(count) if number not in times] == [], f"lost: {where}"
    if qos == 2:
        assert [number for number in times if times[number] > 1] == [], f"doubled: {where}"
    assert list(times) == list(range(count)), f"out of order: {where}"


def play_round(peers, rng):
    """Traffic, SIGKILL and a new start; returns how many connections were cut."""
    dying, steps = threading.Event(), threading.Semaphore(0)
    with concurrent.futures.ThreadPoolExecutor(len(peers)) as pool:
        lives = [pool.submit(live, peer, random.Random(rng.random()), steps, dying) for peer in peers]
        # Counted in packets, so that a slow machine has as much traffic in a round as a quick one.
        flowed = all(steps.acquire(timeout=rawmqtt.PATIENCE_SECONDS) for _ in range(rng.randrange(1, 800)))
        time.sleep(rng.uniform(0, 0.002))
        dying.set()
        control.ask("kill9")
    control.ask("start")
    cuts = sum(life.result() for life in lives)
    assert flowed, "the traffic stood still"
    return cuts


def live(peer, rng, steps, dying):
    cuts = 0
    try:
        while not dying.is_set():
            peer.resume()
            for _ in range(rng.randrange(40 if isinstance(peer, Publisher) else 300)):
                peer.step()
                steps.release()
            cut(peer.client, rng.choice(["close", "reset", "within a packet", "take-over"]))
            cuts += 1
    except GONE:
        assert dying.is_set(), f"the broker closed the connection of {peer.client_id}"
    return cuts


def cut(client, how):
    if how == "reset":
        client.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    elif how == "within a packet":
        client.sock.sendall(b"\x62\x02\x00")
    if how != "take-over":
        client.abort()
