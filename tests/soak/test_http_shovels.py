"""The speed of a shovel to HTTP, and its messages across kills and a failover.

HTTP_SHOVEL_MESSAGES sets the number of messages.
"""

import contextlib
import os
import subprocess
import time

import pytest

from cluster import Cluster
from command_line import binary
from mqtt_node import node  # noqa: F401
from support.http_receiver import Receiver
from support.links import Site, first_copies
from support.polling import until

COUNT = int(os.environ.get("HTTP_SHOVEL_MESSAGES", "100000"))
BODIES = [b"%0100d" % number for number in range(COUNT)]
REFUSED = set(BODIES[50::100])


@pytest.fixture
def receiver():
    with contextlib.closing(Receiver()) as receiver:
        yield receiver


def fill(site):
    site.declare("dead")
    site.declare("a", {"x-queue-type": "quorum", "x-delivery-limit": 0, "x-dead-letter-exchange": "",
                       "x-dead-letter-routing-key": "dead"})
    subprocess.run([binary(), "publish", "--url", site.uri, "--key", "a"], input=b"\n".join(BODIES), check=True)


def check(site, receiver, concurrency):
    """Each message was accepted or dead-lettered, and all of its requests had one key."""
    until(lambda: set(receiver.accepted) | REFUSED == set(BODIES) and site.length("dead") == len(REFUSED), pause=1)
    arrived = first_copies(receiver.accepted)
    assert (arrived if concurrency == 1 else sorted(arrived)) == [body for body in BODIES if body not in REFUSED]
    assert sorted(site.bodies("dead")) == sorted(REFUSED)
    keys = {(one.headers["idempotency-key"], one.body) for one in receiver.requests}
    assert len(keys) == len(dict(keys)) == COUNT
    print(f"none of {COUNT} messages lost, {len(receiver.accepted) - len(arrived)} duplicates")


def test_a_shovel_moves_5000_messages_a_second(node, receiver):
    rates = {}
    for concurrency in 1, 8:
        site = Site(node())
        fill(site)
        began = time.monotonic()
        site.shovel(src_queue="a", dest_uri=receiver.url, dest_concurrency=concurrency, dest_signature_secret="key")
        site.reaches(forwarded=COUNT)
        rates[concurrency] = round(COUNT / (time.monotonic() - began))
        receiver.requests.clear()
    print(f"messages a second, by concurrency: {rates}")
    assert max(rates.values()) >= 5000


@pytest.mark.parametrize("concurrency", [1, 8])
def test_kills_lose_nothing(node, receiver, concurrency):
    site = Site(node())
    fill(site)
    receiver.answer = lambda request: 422 if request.body in REFUSED else 200
    site.shovel(src_queue="a", dest_uri=receiver.url, dest_concurrency=concurrency)
    for part in range(1, 6):
        until(lambda part=part: len(receiver.accepted) > COUNT * part // 7)
        site.server.kill9()
        site.server.start()
    check(site, receiver, concurrency)


def test_a_failover_loses_nothing(receiver):
    receiver.answer = lambda request: 422 if request.body in REFUSED else 200
    with Cluster(3) as cluster:
        cluster.wait_until_replicated()
        fill(Site(cluster.leader()))
        value = {"src-uri": "amqp://", "src-queue": "a", "dest-uri": receiver.url}
        cluster.followers()[0].api("PUT", "parameters/shovel/%2F/s", {"value": value})
        until(lambda: len(receiver.accepted) > COUNT // 3)
        cluster.leader().kill()
        check(Site(cluster.leader()), receiver, 1)
