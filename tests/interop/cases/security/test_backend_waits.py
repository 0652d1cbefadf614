"""Closes, reviews and moves while input waits for the HTTP backend, and what holds during a move's pause."""

import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import rawamqp
import rawamqp1
import rawmqtt
from cluster import WAIT_SECONDS, Cluster
from conftest import declare, get_all, put, ready_count
from mqtt_fixtures import durable
from mqtt_node import node  # noqa: F401
from support.cluster_traffic import add_vhost, metric, move
from support.expiry import session
from support.http_backend import PATIENT, backend  # noqa: F401
from support.polling import until
from support.revocation import publish
from support.stops import amqp, binary  # noqa: F401
from test_catalog import ADA
from tls_fixtures import pki  # noqa: F401

APP = {"user": "app", "password": "secret"}
DELAYED = "delaying a promotion for a test"


class Gate:
    """Delays the checks of names that begin with `slow` until it is opened."""

    def __init__(self):
        self.opened = threading.Event()
        self.waiting = threading.Semaphore(0)
        self.denied = set()

    def answer(self, _, form):
        name = form.get("routing_key", form.get("name", ""))
        if name.startswith("slow"):
            self.waiting.release()
            self.opened.wait()
        return "deny" if name in self.denied else "allow"

    def await_check(self):
        assert self.waiting.acquire(timeout=WAIT_SECONDS)


@pytest.fixture
def gate(backend):  # noqa: F811
    one = Gate()
    backend.answer = one.answer
    yield one
    one.opened.set()


@pytest.fixture
def nodes(backend, tmp_path, monkeypatch, request):  # noqa: F811
    config = tmp_path / "backend.toml"
    config.write_text(backend.settings)
    monkeypatch.setenv("MENZIL_CONFIG", str(config))
    monkeypatch.setenv("MENZIL_TEST_SLOW_PROMOTIONS", str(tmp_path))
    settings = PATIENT | {"cluster_node_timeout_ms": 5000} | getattr(request, "param", {})
    with Cluster(3, [f"{key}={value}" for key, value in settings.items()], binary()) as cluster:
        yield cluster


@pytest.fixture
def promotion_hold(nodes, tmp_path):
    """The next leader of the virtual host `held` does not start until this file is removed."""
    if DELAYED.encode() not in Path(binary()).read_bytes():
        pytest.skip("only a debug build can delay a promotion")
    add_vhost(nodes[0], "held")
    nodes[0].ctl("add_user", "app", "secret")
    nodes[0].ctl("set_permissions", "-p", "held", "app", ".*", ".*", ".*")
    nodes.wait_until_replicated()
    nodes[0].api("PUT", "queues/held/q", {"durable": True})
    hold = tmp_path / "held"
    hold.touch()
    yield hold
    hold.unlink(missing_ok=True)


def await_waiting_relay(entry):
    until(lambda: metric([entry], "menzil_cluster_connections_waiting"), "the relay to wait")


def device_of(entry, **options):
    device = rawmqtt.Client.connect(*entry.address("mqtt"), "device", 5, **options)
    device.sock.settimeout(WAIT_SECONDS)
    return device


def internal_client(nodes, connect):
    entry = nodes.followers()[0]
    entry.ctl("add_user", "app", "secret")
    entry.ctl("set_permissions", "app", ".*", ".*", ".*")
    nodes.wait_until_replicated()
    return connect(entry, **APP)


@contextlib.contextmanager
def paused_move(nodes, gate, conn, behind=b""):
    """A waiting declaration cannot be handed over, so a forced move pauses until the gate opens or for 5 seconds."""
    leader, successor = nodes.leader(), nodes.followers()[1]
    # The pause begins as soon as the connections of other protocols have ended.
    witness = amqp1_session(leader.address("amqp"))
    request = {"vhost": "/", "node": successor.name, "force": True}
    declaration = rawamqp.encode_method("queue.declare", queue="slow", durable=True)
    conn.send_bytes(rawamqp.encode_frame(1, 1, declaration) + behind)
    gate.await_check()
    with ThreadPoolExecutor() as pool:
        moved = pool.submit(until, lambda: successor.api("POST", "cluster/transfers", request)["moved"], "the move")
        witness.conn.expect("close")
        witness.conn.sock.close()
        time.sleep(0.5)
        yield
        moved.result()


def test_a_waiting_client_is_reviewed_and_closed(nodes, gate, amqp):  # noqa: F811
    leader = nodes.leader()
    conn = amqp(leader, **ADA)
    declare(conn, 1, "q")
    conn.call(1, "basic.consume", queue="q")
    conn.publish(1, "amq.topic", "slow")
    gate.await_check()
    gate.denied.add("q")
    leader.ctl("clear_auth_backend_cache")
    conn.expect(1, "basic.cancel", timeout=WAIT_SECONDS)
    leader.ctl("close_all_connections", "test")
    conn.expect_connection_close(320, timeout=WAIT_SECONDS)


def test_waiting_input_continues_after_a_reload(node, backend, gate):  # noqa: F811
    server = node(backend.settings, **PATIENT)
    device = server.mqtt("c", **ADA, **durable(5))
    device.subscribe(("#", 0))
    device.publish("slow", b"1")
    gate.await_check()
    server.reload()
    gate.await_check()
    gate.opened.set()
    assert device.payloads(1) == [b"1"]


@pytest.mark.parametrize("is_direct", [True, False])
def test_a_move_hands_over_waiting_publishes_and_acknowledgements(nodes, gate, amqp, is_direct):  # noqa: F811
    follower, successor = nodes.followers()
    entry = nodes.leader() if is_direct else follower
    conn = amqp(entry, **ADA)
    declare(conn, 1, "own", exclusive=True)
    conn.call(1, "queue.bind", queue="own", exchange="amq.topic", routing_key="#")
    put(conn, "own", b"acknowledged", b"kept")
    tag = conn.call(1, "basic.get", queue="own").delivery_tag
    bodies = [b"." * 300_000, b"", b"small", b"," * 300_000]
    frames = [conn.publish_frames(1, "amq.topic", "slow", body) for body in bodies]
    frames.insert(2, rawamqp.encode_frame(1, 1, rawamqp.encode_method("basic.ack", delivery_tag=tag)))
    conn.send_bytes(b"".join(frames)[:-299_000])
    gate.await_check()
    move("/", successor)
    gate.opened.set()
    conn.send_bytes(frames[-1][-299_000:])
    conn.call(1, "basic.recover", requeue=True, timeout=WAIT_SECONDS)
    assert get_all(conn, 1, "own") == [b"kept", *bodies]


def test_nothing_expires_during_the_pause_of_a_move(nodes, gate, amqp):  # noqa: F811
    entry = nodes.followers()[0]
    conn = amqp(entry)
    slow = amqp(entry, **ADA)
    device_of(entry, **ADA, **session(4)).disconnect()
    declare(conn, 1, "q", arguments={"x-expires": 4000})
    with paused_move(nodes, gate, slow):
        conn.send(1, "queue.declare", queue="q", passive=True)
    device_of(entry, present=True, **ADA, **session(4)).disconnect()
    conn.expect(1, "queue.declare-ok", timeout=WAIT_SECONDS)


def test_a_user_who_is_deleted_during_a_move_gets_no_more_messages(nodes, gate, amqp):  # noqa: F811
    leader = nodes.leader()
    conn = internal_client(nodes, amqp)
    declare(conn, 1, "q")
    conn.call(1, "basic.consume", queue="q", no_ack=True)
    slow = amqp(nodes.followers()[1], **ADA)
    with paused_move(nodes, gate, slow, slow.publish_frames(1, "", "q", b"secret")):
        leader.api("DELETE", "users/app")
        gate.opened.set()
    assert conn.read(WAIT_SECONDS).name == "connection.close"
    slow.expect(1, "queue.declare-ok", timeout=WAIT_SECONDS)
    assert get_all(slow, 1, "q") == [b"secret"]


def test_a_close_during_a_move_executes_the_arrived_input(nodes, gate, amqp):  # noqa: F811
    entry = nodes.followers()[0]
    conn = internal_client(nodes, amqp)
    declare(conn, 1, "q")
    conn.call(1, "confirm.select")
    with paused_move(nodes, gate, amqp(entry, **ADA)):
        conn.publish(1, "", "q")
        entry.api("DELETE", "connections/username/app")
        gate.opened.set()
    conn.expect(1, "basic.ack", timeout=WAIT_SECONDS)
    conn.expect_connection_close(320, timeout=WAIT_SECONDS)
    assert ready_count(amqp(entry), 1, "q") == 1


# The request waits for the delayed promotion, so the relay must wait longer than that.
@pytest.mark.parametrize("nodes", [{"stop_seconds": 120}], indirect=True)
def test_a_close_while_the_relay_waits_executes_the_arrived_input(nodes, promotion_hold, amqp):  # noqa: F811
    entry, successor = nodes.followers("held")
    conn = amqp(entry, vhost="held", **APP)
    conn.call(1, "confirm.select")
    with ThreadPoolExecutor() as pool:
        moved = pool.submit(move, "held", successor)
        until(lambda: DELAYED in successor.log, "the promotion to begin")
        await_waiting_relay(entry)
        conn.publish(1, "", "q")
        entry.api("DELETE", "connections/username/app")
        promotion_hold.unlink()
        moved.result()
    conn.expect(1, "basic.ack", timeout=WAIT_SECONDS)
    conn.expect_connection_close(320, timeout=WAIT_SECONDS)
    assert ready_count(amqp(entry, vhost="held", **APP), 1, "q") == 1


def test_a_leader_that_is_elected_in_place_of_the_successor_gets_the_handoff(
        nodes, gate, promotion_hold, amqp):  # noqa: F811
    leader = nodes.leader("held")
    entry, successor = nodes.followers("held")
    conn = amqp(entry, vhost="held", **ADA)
    conn.publish(1, "", "q", b"transient")
    witness = amqp1_session(leader.address("amqp"), "held")
    conn.send(1, "queue.declare", queue="slow", durable=True)
    gate.await_check()
    with ThreadPoolExecutor() as pool:
        pool.submit(leader.api, "POST", "cluster/transfers", {"vhost": "held", "node": successor.name})
        witness.conn.expect("close")
        witness.conn.sock.close()
        successor.pause()
        gate.opened.set()
        await_waiting_relay(entry)
        # The old leader exports its state, and is then absent from the election.
        time.sleep(2)
        leader.pause()
        successor.kill()
        successor.start()
        until(lambda: DELAYED in entry.log + successor.log, "the election")
        leader.resume()
    nodes.wait_for(lambda statuses: all(one["running"] for status in statuses for one in status["nodes"]), "all nodes")
    promotion_hold.unlink()
    assert get_all(amqp(entry, vhost="held", **APP), 1, "q") == [b"transient"]


def test_the_messages_behind_a_denied_backlog_need_no_check_after_connack(node, backend, gate):  # noqa: F811
    server = node(backend.settings, **PATIENT)
    gate.opened.set()
    device = server.mqtt("c", **ADA, **durable(5))
    device.subscribe(("slow", 1), ("denied", 1))
    device.disconnect()
    publish(server, "denied", b"forbidden")
    publish(server, "slow", b"permitted")
    gate.denied.add("denied")
    device = server.mqtt("c", **ADA, **durable(5))
    gate.opened.clear()
    assert device.payloads(1) == [b"permitted"]


def amqp1_session(place, vhost="/"):
    conn = rawamqp1.Conn.open(place, **ADA, hostname=f"vhost:{vhost}")
    conn.sock.settimeout(WAIT_SECONDS)
    return conn.session()


def send_slowly(sender):
    return sender.send(rawamqp1.message(to="/exchanges/amq.topic/slow"))


@pytest.mark.parametrize("waiting", ["message", "attach", "other session"])
def test_an_amqp1_session_that_ends_during_a_lookup_takes_and_stores_nothing(nodes, gate, amqp, waiting):  # noqa: F811
    leader = nodes.leader()
    conn = amqp(leader)
    for queue in ("denied", "permitted", "slow"):
        declare(conn, 1, queue)
    conn.call(1, "queue.bind", queue="slow", exchange="amq.topic", routing_key="#")
    ended = amqp1_session(leader.address("amqp"))
    other = ended.conn.session()
    ended.receiver("/queues/permitted", snd_settle_mode=rawamqp1.SETTLED)
    ended.receiver("/queues/denied")
    if waiting == "attach":
        ended.send("attach", name="slow", handle=2, role=True,
                   source=rawamqp1.Composite("source", address="/queues/slow"))
    else:
        send_slowly((ended if waiting == "message" else other).sender(None))
    gate.await_check()
    gate.denied.add("denied")
    leader.ctl("clear_auth_backend_cache")
    ended.conn.expect("end")
    put(conn, "permitted", b"1", b"2")
    gate.opened.set()
    other.sync()
    assert get_all(conn, 1, "permitted") == [b"1", b"2"]
    slow = conn.call(1, "queue.declare", queue="slow", passive=True)
    assert (slow.message_count, slow.consumer_count) == (int(waiting == "other session"), 0)


@pytest.mark.parametrize("has_backlog", [True, False])
def test_a_settled_link_takes_nothing_behind_an_oversized_message(node, backend, gate, has_backlog):  # noqa: F811
    server = node(backend.settings, **PATIENT)
    conn = server.amqp()
    channel = conn.channel()
    declare(conn, channel, "q")
    one = amqp1_session(conn.sock.getpeername())
    link = one.receiver("/queues/q", 0, snd_settle_mode=rawamqp1.SETTLED, max_message_size=1000)
    bodies = [b"first", b"." * 2000, b"1", b"2", b"3"]
    if has_backlog:
        put(conn, "q", *bodies)
    link.grant(100)
    if not has_backlog:
        send_slowly(one.sender(None))
        gate.await_check()
        conn.send_bytes(b"".join(conn.publish_frames(channel, "", "q", body) for body in bodies))
    link.expect("detach")
    assert len(link.received()) == 1
    assert get_all(conn, channel, "q") == bodies[2:]


def test_a_settled_link_stores_no_offset_behind_an_oversized_message(node, backend, gate):  # noqa: F811
    conn = node(backend.settings, **PATIENT).amqp()
    declare(conn, conn.channel(), "s", arguments={"x-queue-type": "stream"})
    put(conn, "s", b"first", b"." * 2000, b"next", b"last")
    start = "rabbitmq:stream-offset-spec"
    named = {"filters": {start: rawamqp1.Described(rawamqp1.Symbol(start), "first")},
             "properties": rawamqp1.symbols({"x-stream-consumer-name": "c"}), "snd_settle_mode": rawamqp1.SETTLED}
    one = amqp1_session(conn.sock.getpeername())
    one.receiver("/queues/s", max_message_size=1000, **named).expect("detach")
    assert one.receiver("/queues/s", **named).receive().body == b"next"


def test_an_oversized_message_uses_no_attempt_of_the_messages_behind_it(node, backend, gate):  # noqa: F811
    conn = node(backend.settings, **PATIENT).amqp()
    channel = conn.channel()
    declare(conn, channel, "q", arguments={"x-queue-type": "quorum", "x-delivery-limit": 0})
    behind = [b"%d" % number for number in range(40)]
    put(conn, "q", *[b"sent"] * 5, b"." * 2000, *behind)
    amqp1_session(conn.sock.getpeername()).receiver("/queues/q", max_message_size=1000).expect("detach")
    assert get_all(conn, channel, "q") == behind


WITHOUT_HANDOFF = pytest.mark.parametrize(
    "nodes", [{"cluster_keep_connections": "false", "cluster_node_timeout_ms": 1500, "stop_seconds": 10}],
    indirect=True)


@contextlib.contextmanager
def delayed_transfer(nodes, gate, successor):
    """The consumer of `q` is closed at once, and the transfer waits 3 seconds for another client."""
    leader = nodes.leader()
    busy, consumer = (amqp1_session(leader.address("amqp")) for _ in range(2))
    consumer.receiver(consumer.declare("q", {"x-expires": 2500}, durable=True))
    send_slowly(busy.sender(None))
    gate.await_check()
    with ThreadPoolExecutor() as pool:
        pool.submit(leader.api, "POST", "cluster/transfers", {"vhost": "/", "node": successor.name})
        consumer.conn.expect("close")
        yield


@WITHOUT_HANDOFF
def test_nothing_expires_during_a_transfer_without_a_handoff(nodes, gate, amqp):  # noqa: F811
    successor = nodes.followers()[0]
    device = device_of(successor, **ADA, **session(2))
    with delayed_transfer(nodes, gate, successor):
        until(lambda: nodes.leader() is successor, "the transfer")
        device_of(successor, present=True, **ADA, **session(2)).disconnect()
        assert ready_count(amqp(successor), 1, "q") == 0
    device.abort()


@WITHOUT_HANDOFF
def test_a_cancelled_transfer_admits_clients_again(nodes, gate, amqp):  # noqa: F811
    leader = nodes.leader()
    successor = nodes.followers()[0]
    with delayed_transfer(nodes, gate, successor):
        successor.kill()
        assert ready_count(amqp(leader), 1, "q") == 0


@pytest.mark.timeout(900)
@pytest.mark.parametrize("nodes", [{"stop_seconds": 6}], indirect=True)
def test_a_stop_waits_as_long_as_virtual_hosts_move(nodes, gate):
    """Eight moves run at once and wait 3 seconds each, so these take more than 20 seconds."""
    stopped, entry, _ = nodes
    names = [f"v{number}" for number in range(64)]
    for name in names:
        entry.api("PUT", f"vhosts/{name}", {})
    nodes.wait_until_replicated()
    senders = []
    for name in names:
        if nodes.leader(name) is not stopped:
            move(name, stopped)
        one = amqp1_session(entry.address("amqp"), name)
        senders.append(one.sender(None))
        senders[-1].publish(b"transient", header={}, to=one.declare("q", durable=True))
    for sender in senders:
        send_slowly(sender)
    stopped.process.terminate()
    stopped.process.wait(WAIT_SECONDS)
    gate.opened.set()
    for name in names:
        assert len(amqp1_session(entry.address("amqp"), name).receiver("/queues/q", 0).drain()) == 1
