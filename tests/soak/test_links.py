"""Shovels and federation with RabbitMQ at the other end, and the cost of links.

LINKS_SEED repeats a run's faults.
"""

import contextlib
import itertools
import os
import random
import socket
import threading
import time
from queue import SimpleQueue

import pytest

import serve
from mqtt_node import node  # noqa: F401
from support.links import COPIES, Site, Wire, across, deliveries_in, ends, federate_bindings, first_copies, numbers
from support.migration import migrate
from support.polling import until

SEED = int(os.environ.get("LINKS_SEED", str(random.SystemRandom().randrange(2**32))))
COUNT = 20_000


@contextlib.contextmanager
def rabbitmq(name, plugins="rabbitmq_shovel_management,rabbitmq_federation_management"):
    with contextlib.closing(serve.RabbitMq4(f"cluster_name = {name}", "collect_statistics_interval = 500")) as server:
        (server.folder / "plugins").write_text(f"[{plugins}].\n")
        server.start()
        yield Site(server)


@pytest.fixture(scope="module")
def shared_rabbit():
    with rabbitmq("rabbit") as site:
        yield site


def clear(site):
    for one in site.api.get("policies"):
        site.api.delete(f"policies/%2F/{one['name']}")
    for one in site.api.get("parameters"):
        site.api.delete(f"parameters/{one['component']}/%2F/{one['name']}")
    until(lambda: site.api.get("federation-links") == [])


@pytest.fixture
def rabbit(shared_rabbit):
    yield shared_rabbit
    clear(shared_rabbit)
    for queue in "a", "b", "q", "many", "federation: x -> menzil":
        shared_rabbit.call("queue.delete", queue=queue)
    for exchange in "x", "many":
        shared_rabbit.call("exchange.delete", exchange=exchange)


@pytest.fixture
def menzil(node):
    return Site(node(), "menzil")


def crash(site):
    site.server.kill9()
    site.server.start()


def suffer(destination, wire, sites, what):
    """Cuts the wire and kills each site while queue b fills. Checks it, and returns the number of duplicates."""
    chance = random.Random(SEED)
    faults = [wire.cut] * 4 + [lambda site=site: crash(site) for site in sites]
    chance.shuffle(faults)
    for fault, count in zip(faults, sorted(chance.sample(range(COUNT * 3 // 4), len(faults))), strict=True):
        until(lambda count=count: (destination.length("b") or 0) > count, limit=120)
        fault()
    bodies = []
    until(lambda: bodies.extend(destination.bodies("b")) or len(set(bodies)) == COUNT, limit=180)
    assert first_copies(bodies) == numbers(0, COUNT), SEED
    print(f"\n{what}: {COUNT} messages, {len(faults)} faults, {len(bodies) - COUNT} duplicates")
    return len(bodies) - COUNT


@pytest.mark.parametrize(("link", "protocol", "kind"), [
    ("federation", "amqp091", "quorum"),
    *itertools.product(["push", "pull"], ["amqp091", "amqp10"], ["quorum", "stream"])])
def test_two_menzils_have_no_duplicates(node, menzil, link, protocol, kind):
    there = Site(node(), "there")
    source, destination = (menzil, there) if link == "push" else (there, menzil)
    source.declare("a", {"x-queue-type": kind})
    destination.declare("b", exchange="amq.topic", key="a")
    with contextlib.closing(Wire(there)) as wire:
        keys = {"rate_limit": 4000, "reconnect_delay": 1}
        if link == "federation":
            menzil.federate("topic", "exchanges", up={"uri": wire.uri, **keys})
            until(lambda: there.bound_keys("amq.topic") == ["a"])
        else:
            menzil.shovel(**across(protocol, wire.uri, link == "push"), **keys)
            menzil.reaches(state="running")
        source.publish("a", numbers(0, COUNT), "amq.topic" if link == "federation" else "")
        assert suffer(destination, wire, [menzil, there] * 3, f"{protocol} {link} from a Menzil {kind}") == 0


@pytest.mark.parametrize("protocol", ["amqp091", "amqp10"])
@pytest.mark.parametrize("pushes", [True, False])
def test_our_shovel_under_faults(menzil, rabbit, protocol, pushes):
    source, destination = (menzil, rabbit) if pushes else (rabbit, menzil)
    source.declare("a")
    destination.declare("b")
    source.publish("a", numbers(0, COUNT))
    with contextlib.closing(Wire(rabbit)) as wire:
        menzil.shovel(**across(protocol, wire.uri, pushes), rate_limit=4000, reconnect_delay=1)
        suffer(destination, wire, [menzil, rabbit], f"{protocol} shovel {'to' if pushes else 'from'} RabbitMQ")


@pytest.mark.parametrize("pushes", [True, False])
def test_rabbitmqs_shovel(menzil, rabbit, pushes):
    source, destination = (rabbit, menzil) if pushes else (menzil, rabbit)
    source.declare("a")
    destination.declare("b")
    source.publish("a", numbers(0, COUNT))
    with contextlib.closing(Wire(menzil)) as wire:
        # It has no rate limit, but a small prefetch count slows it.
        rabbit.shovel(src_queue="a", dest_queue="b", src_prefetch_count=5, reconnect_delay=1,
                      **{"dest_uri" if pushes else "src_uri": wire.uri})
        suffer(destination, wire, [menzil, rabbit], f"RabbitMQ's shovel {'to' if pushes else 'from'} Menzil")


@pytest.mark.parametrize("is_downstream", [True, False])
def test_exchange_federation(menzil, rabbit, is_downstream):
    down, up = (menzil, rabbit) if is_downstream else (rabbit, menzil)
    down.call("exchange.declare", exchange="x", type="topic", durable=True)
    down.declare("b", exchange="x", key="a.*")
    with contextlib.closing(Wire(up)) as wire:
        # By default RabbitMQ deletes its upstream queue, with the messages, when its link restarts after a fault.
        keys = {"rate_limit": 4000} if is_downstream else {"prefetch_count": 5, "resource_cleanup_mode": "never"}
        down.federate("^x$", "exchanges", up={"uri": wire.uri, "reconnect_delay": 1, **keys})
        down.links_run()
        until(lambda: up.bound_keys("x") == ["a.*"])
        wire.cut(stays_down=True)
        up.publish("a.1", numbers(0, COUNT), "x")
        wire.is_up = True
        suffer(down, wire, [menzil, rabbit], f"exchange federation {'from' if is_downstream else 'to'} RabbitMQ")


@pytest.mark.parametrize("is_downstream", [True, False])
def test_exchange_federation_cleans_up(menzil, rabbit, is_downstream):
    down, up = (menzil, rabbit) if is_downstream else (rabbit, menzil)
    down.call("exchange.declare", exchange="x", type="topic", durable=True)
    down.declare("b", exchange="x", key="c.*")
    down.federate("^x$", "exchanges", up={"uri": up.uri})
    down.links_run()
    until(lambda: up.bound_keys("x") == ["c.*"])
    up.publish("c.1", numbers(0, 100), "x")
    assert down.bodies("b", 100) == numbers(0, 100)
    down.api.delete("policies/%2F/federate")
    until(lambda: up.bound_keys("x") == [])


@pytest.mark.parametrize("is_downstream", [True, False])
def test_queue_federation(menzil, rabbit, is_downstream):
    down, up = (menzil, rabbit) if is_downstream else (rabbit, menzil)
    down.declare("q")
    down.federate("^q$", "queues", up={"uri": up.uri})
    down.links_run()
    up.publish("q", numbers(0, 3000))
    assert (up.length("q"), down.length("q")) == (3000, 0)
    with down.open() as conn:
        conn.call(1, "basic.consume", queue="q", no_ack=True)
        assert [conn.expect(1, "basic.deliver").body for _ in range(3000)] == numbers(0, 3000)


@pytest.mark.parametrize("is_downstream", [True, False])
def test_queue_federation_under_faults(menzil, rabbit, is_downstream):
    down, up = (menzil, rabbit) if is_downstream else (rabbit, menzil)
    for site, queue in (up, "q"), (down, "q"), (down, "b"):
        site.declare(queue)
    up.publish("q", numbers(0, COUNT))
    with contextlib.closing(Wire(up)) as wire:
        keys = {"rate_limit": 4000} if is_downstream else {"prefetch_count": 5}
        down.federate("^q$", "queues", up={"uri": wire.uri, "reconnect_delay": 1, **keys})
        # The downstream's consumer.
        down.shovel(src_queue="q", dest_queue="b", reconnect_delay=1)
        suffer(down, wire, [menzil, rabbit], f"queue federation {'from' if is_downstream else 'to'} RabbitMQ")


def test_migrate_moves_the_messages(menzil, rabbit):
    rabbit.declare("a", {"x-queue-type": "quorum"})
    rabbit.declare("b")
    for queue in "ab":
        rabbit.publish(queue, numbers(0, COUNT))
    words = ["--from", f"http://guest:guest@127.0.0.1:{rabbit.server.admin_port}", "--data-dir", menzil.server.data]
    migrate(*words, "--apply", "--skip-blockers")
    assert "Messages moved: 40,000." in migrate(*words, "--messages").stdout
    for queue in "ab":
        assert menzil.bodies(queue) == numbers(0, COUNT) and rabbit.length(queue) == 0


def test_rings_and_meshes_deliver_as_rabbitmqs(node, rabbit):
    with rabbitmq("second") as second, rabbitmq("third") as third:
        for kind, sites in ("all", [rabbit, second, third]), ("mixed", [rabbit, Site(node(), "m"), third]):
            for shape, upstreams, hops, copies in COPIES:
                assert deliveries_in(sites, upstreams, hops, f"{kind}-{shape}-{hops}") == copies, (kind, shape, hops)
                for site in sites:
                    clear(site)


class SlowWire(Wire):
    """Delays each direction by 50 ms."""

    def _copy(self, source, sink, is_answer):
        pending = SimpleQueue()

        def deliver():
            with contextlib.suppress(OSError):
                for due, data in iter(pending.get, None):
                    time.sleep(max(0, due - time.monotonic()))
                    sink.sendall(data)
                sink.shutdown(socket.SHUT_RDWR)

        threading.Thread(target=deliver, daemon=True).start()
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                pending.put((time.monotonic() + 0.05, data))
        pending.put(None)


def seconds_to_bind(down, up):
    """From the policy until the upstream has 1,000 bindings, over a round trip of 100 ms."""
    up.call("exchange.declare", exchange="many", type="direct", durable=True)
    with contextlib.closing(SlowWire(up)) as wire:
        federate_bindings(down, wire.uri, 1000, bind_nowait=True)
        started = time.monotonic()
        until(lambda: time.sleep(0.2) or len(up.bound_keys("many")) == 1000, limit=300)
        seconds = time.monotonic() - started
        clear(down)
        until(lambda: up.bound_keys("many") == [], limit=300)
    down.call("exchange.delete", exchange="many")
    return seconds


def test_a_thousand_bindings_over_a_slow_connection_are_bound_sooner_than_on_rabbitmq(node, menzil, rabbit):
    with rabbitmq("upstream") as upstream:
        theirs, mixed = seconds_to_bind(rabbit, upstream), seconds_to_bind(menzil, upstream)
    ours = seconds_to_bind(menzil, Site(node(), "upstream"))
    print(f"\n1,000 bindings: RabbitMQ {theirs:.1f} s, Menzil {ours:.1f} s, Menzil below RabbitMQ {mixed:.1f} s")
    assert ours < theirs


def test_an_upstream_needs_no_federation_plugin(menzil):
    with rabbitmq("plain", "rabbitmq_management") as up:
        menzil.declare("b", exchange="amq.topic", key="a")
        menzil.federate("^amq.topic$", "exchanges", up={"uri": up.uri})
        menzil.links_run()
        up.publish("a", numbers(0, 10), "amq.topic")
        assert menzil.bodies("b", 10) == numbers(0, 10)


def test_amqp10_ends_declare_queues_and_filter_a_stream_on_rabbitmq(menzil, rabbit):
    rabbit.declare("a", {"x-queue-type": "stream"})
    rabbit.publish("a", numbers(0, 5))
    menzil.shovel(**ends("amqp10", "src", rabbit.uri, "a"), **ends("amqp10", "dest", rabbit.uri, "b"),
                  src_consumer_args={"x-stream-offset": 2})
    assert rabbit.bodies("b", 3) == numbers(2, 5)


def test_a_thousand_idle_links_take_under_50_mib(node, menzil):
    there = Site(node())
    menzil.api.get("shovels")
    before = menzil.server.resident_bytes()
    menzil.api.post("definitions", {"parameters": [
        {"vhost": "/", "component": "shovel", "name": f"s{number}", "value": {
            "src-uri": "amqp://", "src-queue": f"a{number}", "dest-uri": there.uri, "dest-queue": f"b{number}"}}
        for number in range(1000)]})
    until(lambda: time.sleep(1) or [one["state"] for one in menzil.api.get("shovels")] == ["running"] * 1000, limit=120)
    mib = (menzil.server.resident_bytes() - before) / 2**20
    print(f"\n1,000 idle shovels with their source queues: {mib:.1f} MiB")
    assert mib < 50
