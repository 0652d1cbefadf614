"""The speed of a shovel to HTTP, and its messages across kills and a failover.

HTTP_SHOVEL_MESSAGES sets the number of messages.
"""

import contextlib
import os
import select
import socket
import subprocess
import time

import pytest

from cluster import Cluster
from command_line import binary
from mqtt_node import node  # noqa: F401
from support.http_receiver import Receiver, response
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


def accept_all(listener):
    """Accepts COUNT requests in one thread and without parsing them, so that the receiver does not limit the rate.

    Returns their bodies. All have the same length, and a connection has one request at a time.
    """
    bodies, unfinished, accepted, length = [], {}, response(200), len(BODIES[0])
    with contextlib.ExitStack() as connections:
        while len(bodies) < COUNT:
            readable = select.select([listener, *unfinished], [], [], 120)[0]
            assert readable, f"the shovel stopped after {len(bodies)} messages"
            for sock in readable:
                if sock is listener:
                    unfinished[connections.enter_context(listener.accept()[0])] = b""
                elif not (data := sock.recv(4096)):
                    del unfinished[sock]
                elif (request := unfinished[sock] + data).endswith(b"\r\n\r\n", 0, -length):
                    sock.sendall(accepted)
                    bodies.append(request[-length:])
                    unfinished[sock] = b""
                else:
                    unfinished[sock] = request
    return bodies


def test_a_shovel_moves_5000_messages_a_second(node):
    rates = {}
    for concurrency in 1, 8:
        site = Site(node())
        fill(site)
        began, cpu_began = time.monotonic(), time.process_time()
        with socket.create_server(("127.0.0.1", 0)) as listener:
            url = f"http://127.0.0.1:{listener.getsockname()[1]}"
            site.shovel(src_queue="a", dest_uri=url, dest_concurrency=concurrency, dest_signature_secret="key")
            bodies = accept_all(listener)
        site.reaches(forwarded=COUNT)
        rates[concurrency] = round(COUNT / (time.monotonic() - began))
        print(f"the receiver used {(time.process_time() - cpu_began) / COUNT * 1e6:.0f} µs of CPU per message")
        assert sorted(bodies) == BODIES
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
