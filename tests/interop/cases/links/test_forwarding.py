"""What was on disk stays on disk wherever Menzil moves it, and clients cannot change the state of a link."""

import contextlib
import gzip
import struct

import pytest

import rawamqp
import rawamqp1
import rawstream
from command_line import menzil
from management import path
from mqtt_node import node  # noqa: F401
from support.amqp1 import start_at
from support.links import Site, Wire, ends, numbers
from support.polling import until

PROTOCOLS = ["local", "amqp091", "amqp10"]
STREAM, QUORUM = {"x-queue-type": "stream"}, {"x-queue-type": "quorum"}
BODIES = numbers(0, 20)


@pytest.fixture
def here(node):
    return Site(node())


@pytest.fixture
def there(node):
    return Site(node())


def stream_client(site, *login):
    return contextlib.closing(rawstream.Client.open(site.server.place("stream"), *login))


def append(site, stream, entries):
    with stream_client(site) as client:
        client.declare_publisher(stream)
        assert client.publish_entries(dict(enumerate(entries, 1))) == {rawstream.OK}


def crash(site):
    # The reply waits for everything written before it.
    site.declare("barrier")
    site.call("queue.delete", queue="barrier")
    site.server.crash()


def pause(site, verb="pause"):
    site.api.put(f"parameters/shovel/%2F/s/{verb}")
    site.reaches(**{"paused": True} if verb == "pause" else {"state": "running"})


def reader(site, **permissions):
    site.api.put("users/reader", {"password": "pw", "tags": "management"})
    site.api.put("permissions/%2F/reader", {"configure": "^$", "write": "^$", "read": ".*"} | permissions)
    return {"user": "reader", "password": "pw"}


def refusal(site, login, method, **arguments):
    with site.server.amqp(**login) as conn, pytest.raises(rawamqp.ChannelClosed) as closed:
        conn.call(conn.channel(1), "basic.qos", prefetch_count=100)
        conn.call(1, method, **arguments)
    return closed.value.event.reply_text


def offsets(site):
    return {one["name"]: one["offset"] for one in site.api.get("queues/%2F/a/stream")["stored_offsets"]}


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_shovel_stores_what_its_source_had_on_disk(here, protocol):
    kinds = {"stream": STREAM, "quorum": QUORUM, "delayed": {}, "classic": {}}
    here.call("exchange.declare", exchange="later", type="x-delayed-message", durable=True,
              arguments={"x-delayed-type": "fanout"})
    for kind, arguments in kinds.items():
        here.declare(kind, arguments, exchange=kind == "delayed" and "later")
        here.declare(f"from-{kind}")
        here.shovel(kind, **ends(protocol, "src", here.uri, kind), **ends(protocol, "dest", here.uri, f"from-{kind}"))
        here.reaches(kind, state="running")
    append(here, "stream", map(rawstream.entry, BODIES))
    here.publish("quorum", BODIES, delivery_mode=1)
    here.publish("classic", BODIES, delivery_mode=1)
    here.publish("", BODIES, "later", delivery_mode=1, headers={"x-delay": 1})
    for kind in kinds:
        here.reaches(kind, forwarded=len(BODIES), pending=0)
        here.api.delete(f"parameters/shovel/%2F/{kind}")
    crash(here)
    assert {kind: here.bodies(f"from-{kind}") for kind in kinds} == dict.fromkeys(kinds, BODIES) | {"classic": []}


def test_federation_stores_what_its_upstream_had_on_disk(here, there):
    here.declare("b", exchange="amq.fanout")
    here.federate("^amq.fanout$", "exchanges", up={"uri": there.uri, "queue_type": "quorum"})
    here.links_run()
    until(lambda: there.bound_keys("amq.fanout"))
    there.publish("", BODIES, "amq.fanout", delivery_mode=1)
    until(lambda: here.length("b") == len(BODIES))
    there.server.kill9()
    crash(here)
    assert here.bodies("b") == BODIES


def test_dead_letters_and_their_replay_stay_on_disk(here):
    def to(queue):
        return {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": queue}

    here.declare("dead")
    here.declare("full", to("dead") | {"x-max-length": 0, "x-overflow": "reject-publish-dlx"})
    here.declare("work", to("full"))
    here.declare("quorum", QUORUM | to("work") | {"x-message-ttl": 0})
    here.publish("quorum", BODIES, delivery_mode=1)
    until(lambda: here.length("work") == len(BODIES))
    crash(here)
    assert here.length("work") == len(BODIES)
    here.api.post("queues/%2F/work/get", {"count": 100, "ackmode": "reject_requeue_false"})
    until(lambda: here.length("dead") == len(BODIES))
    crash(here)
    here.call("queue.delete", queue="full")
    here.declare("full")
    assert here.api.post("queues/%2F/dead/replay", {"to": "queue"})["replayed"] == len(BODIES)
    crash(here)
    assert [(one.body, one.props["delivery_mode"]) for one in here.take("full")] == [(body, 1) for body in BODIES]


def test_a_dead_letter_from_disk_waits_for_an_offline_subscriber(here):
    client = here.server.mqtt("c", clean=False)
    client.subscribe(("t", 1))
    client.disconnect()
    here.declare("a", QUORUM | {"x-dead-letter-exchange": "amq.topic", "x-dead-letter-routing-key": "t",
                                "x-message-ttl": 0})
    here.publish("a", BODIES, delivery_mode=1)
    until(lambda: here.count("a") == 0)
    crash(here)
    assert here.api.get("mqtt/sessions/%2F/c")["queued"] == len(BODIES)


@pytest.mark.parametrize("arguments", [STREAM, {}], ids=["stream", "queue"])
def test_equal_messages_after_a_restore_are_not_duplicates(here, there, tmp_path, arguments):
    bodies = [b"equal"] * 20
    with contextlib.closing(Wire(there)) as wire:
        here.declare("a", arguments)
        here.shovel(src_queue="a", dest_uri=wire.uri, dest_queue="b")
        here.reaches(state="running")
        menzil("backup", tmp_path / "backup", "--data-dir", here.server.data)
        for life, drops in enumerate([None, "requests"], 1):
            here.server.kill9()
            here.server.data = tmp_path / f"life-{life}"
            menzil("restore", tmp_path / "backup", "--data-dir", here.server.data)
            here.server.start()
            here.reaches(state="running")
            wire.drops = drops
            here.publish("a", bodies)
            if drops:
                here.reaches(pending=len(bodies))
                wire.cut()
            here.reaches(forwarded=len(bodies), pending=0)
            assert there.length("b") == life * len(bodies)


@pytest.mark.parametrize("repairs", [False, True])
def test_the_end_of_a_stream_stays_beyond_stored_offsets(here, repairs):
    here.declare("a", STREAM)
    here.shovel(src_queue="a", dest_queue="b", dest_publish_properties={"delivery_mode": 1})
    here.reaches(state="running")
    here.publish("a", numbers(0, 9))
    here.publish("a", [b"to be damaged"])
    until(lambda: list(offsets(here).values()) == [9])
    here.declare("barrier")
    here.server.kill9()
    [segment] = [one for one in here.server.data.iterdir() if one.is_file() and b"to be damaged" in one.read_bytes()]
    with segment.open("r+b") as file:
        file.seek(segment.read_bytes().index(b"to be damaged"))
        file.write(b"DAMAGE")
    if repairs:
        menzil("journal", "repair", here.server.data)
    here.server.start()
    here.reaches(state="running")
    here.publish("a", [b"new", b"last"])
    until(lambda: here.length("b"))
    here.reaches(lag=0)
    arrived = [(one.props["headers"]["x-stream-offset"], one.body) for one in here.take("b")]
    assert arrived == [(10, b"new"), (11, b"last")]


@pytest.mark.parametrize("level", [4, 5])
def test_no_client_replaces_the_session_of_a_bridge(node, level):
    hub = node()
    edge = node(f'[[mqtt_bridges]]\nname = "up"\naddress = "127.0.0.1:{hub.mqtt_port}"\ntopic = "t out 1"\n'
                'remote_clientid = "edge"\n')
    api, subscriber = edge.api(), hub.mqtt()
    subscriber.subscribe(("t", 1))
    until(lambda: api.get("mqtt/bridges")[0]["state"] == "running")
    api.put("parameters/mqtt-bridge/%2F/up/pause")
    until(lambda: not api.get("mqtt/sessions/%2F/local.edge")["connected"])
    edge.mqtt().publish_all([("t", body) for body in BODIES])
    assert edge.knock("local.edge", level, user="guest", password="guest").reason == {4: 2, 5: 0x85}[level]
    assert "delete_mqtt_session" in edge.logged()
    api.delete("mqtt/sessions/%2F?away_seconds=0")
    api.put("parameters/mqtt-bridge/%2F/up/resume")
    assert subscriber.payloads(len(BODIES)) == BODIES


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_reader_cannot_change_the_offset_of_a_link(here, protocol):
    here.declare("a", STREAM)
    here.shovel(**ends(protocol, "src", here.uri, "a"), dest_queue="b")
    here.reaches(state="running")
    here.publish("a", [b"first"])
    [name] = until(lambda: offsets(here))
    pause(here)
    here.publish("a", BODIES)
    login = reader(here)
    crash(here)
    with stream_client(here, *login.values()) as client:
        client.store_offset(name, "a", 15)
        assert client.query(rawstream.QUERY_OFFSET, name, "a") == 0
    assert "reserved" in refusal(here, login, "basic.consume", queue="a", arguments={"x-stream-consumer-name": name})
    assert "configure access" in refusal(here, login, "basic.consume", queue="a",
                                         arguments={"x-menzil-message-ids": name})
    route = path("queues", "/", "a", "stream", "offsets", name)
    assert here.api.as_user(*login.values()).request("DELETE", route).status == 401
    pause(here, "resume")
    assert here.bodies("b", 21) == [b"first", *BODIES]


def test_other_offsets_do_not_evict_that_of_a_link(here):
    login = reader(here)
    here.declare("a", STREAM)
    here.shovel(src_uri=here.uri.replace("guest:guest", "reader:pw"), src_queue="a", dest_queue="b")
    here.reaches(state="running")
    pause(here)
    here.publish("a", BODIES)
    with stream_client(here, *login.values()) as client:
        for number in range(10_010):
            client.store_offset(f"r{number}", "a", 19)
        assert client.query(rawstream.QUERY_OFFSET, "r10009", "a") == 19
    assert sum(name.startswith("r") for name in offsets(here)) == 10_000
    pause(here, "resume")
    here.publish("a", [b"last"])
    bodies = []
    until(lambda: bodies.extend(here.bodies("b")) or b"last" in bodies)
    assert bodies == [*BODIES, b"last"]


def test_the_queue_of_a_link_needs_configure_permission(here):
    here.shovel(src_exchange="amq.fanout", dest_queue="b")
    here.reaches(state="running")
    pause(here)
    here.publish("", BODIES, "amq.fanout")
    [queue] = [one["name"] for one in here.api.get("queues") if one["name"].startswith("shovel-")]
    login = reader(here, write=".*")
    for method, more in [("queue.purge", {}), ("basic.get", {}), ("basic.consume", {}),
                         ("queue.unbind", {"exchange": "amq.fanout"})]:
        assert "configure access" in refusal(here, login, method, queue=queue, **more)
    api = here.api.as_user(*login.values())
    assert api.request("DELETE", path("queues", "/", queue, "contents")).status == 401
    assert api.request("POST", path("queues", "/", queue, "get"),
                       {"count": 5, "ackmode": "ack_requeue_false"}).status == 401
    pause(here, "resume")
    assert here.bodies("b", len(BODIES)) == BODIES


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_stream_publisher_does_not_choose_the_route(here, there, protocol):
    here.declare("a", STREAM)
    for queue in "a", "secret":
        there.declare(queue, exchange=queue == "secret" and "amq.fanout")
    here.shovel(**ends(protocol, "src", here.uri, "a"), dest_uri=there.uri)
    here.reaches(state="running")
    routes = [{"x-routing-key": "secret"}, {"x-exchange": "amq.fanout"}, {"x-cc": ["secret"], "x-kept": 1}]
    append(here, "a", [rawstream.sized(rawamqp1.message(b"m", annotations=route)) for route in routes])
    here.reaches(forwarded=len(routes))
    assert (there.length("a"), there.length("secret")) == (len(routes), 0)
    assert there.take("a")[-1].props["headers"]["x-kept"] == 1


@pytest.mark.parametrize("protocol", ["local", "amqp091"])
def test_a_shovel_waits_for_its_deleted_stream(here, protocol):
    here.declare("a", STREAM)
    here.shovel(**ends(protocol, "src", here.uri, "a"), dest_queue="b", reconnect_delay=1)
    here.reaches(state="running")
    here.publish("a", [b"old"])
    assert here.bodies("b", 1) == [b"old"]
    here.call("queue.delete", queue="a")
    until(lambda: here.length("a") is not None or "does not declare a stream" in here.status().get("reason", ""))
    here.declare("a", STREAM)
    here.publish("a", BODIES)
    assert here.bodies("b", len(BODIES)) == BODIES


def test_a_shovel_waits_for_its_deleted_destination_stream(here):
    here.declare("b", STREAM)
    here.shovel(src_queue="a", dest_queue="b", reconnect_delay=1)
    here.reaches(state="running")
    here.call("queue.delete", queue="b")
    here.publish("a", BODIES)
    until(lambda: here.length("b") is not None or "does not declare a stream" in here.status().get("reason", ""))
    here.declare("b", STREAM)
    assert [one.body for one in here.take("b", len(BODIES), {"x-stream-offset": "first"})] == BODIES


@pytest.mark.parametrize("protocol", ["amqp091", "amqp10"])
def test_headers_that_fit_no_frame_are_shortened(here, protocol):
    here.declare("a", STREAM)
    here.declare("b")
    application = {"large": "x" * 200_000, "small": "kept"}
    large = rawstream.sized(rawamqp1.message(b"m", application=application))
    batch = struct.pack(">BHI", 0x90, 1, len(large)) + rawstream.sized(gzip.compress(large))
    here.shovel(**ends(protocol, "src", here.uri, "a"), **ends(protocol, "dest", here.uri, "b"))
    here.reaches(state="running")
    append(here, "a", [large, batch])
    for one in here.take("a", 2, {"x-stream-offset": "first"}) + here.take("b", 2):
        headers = one.props["headers"]
        assert (one.body, headers["small"], headers["x-omitted-headers"]) == (b"m", "kept", 1)
    session = rawamqp1.Conn.open((here.server.host, here.server.port)).session()
    whole = session.receiver("/queues/a", filters=start_at(0)).receive()
    assert whole.bare == rawamqp1.Message(large[4:]).bare


@pytest.mark.parametrize("cluster_name", [None, "east"])
def test_an_import_leaves_no_queue_of_an_old_link(node, there, cluster_name):
    def own_queues(site):
        return [one["name"] for one in site.api.get("queues") if one["name"].startswith(("shovel-", "federation: "))]

    here = Site(node(), cluster_name)
    here.declare("b", exchange="amq.direct", key="k")
    here.shovel(src_exchange="amq.fanout", dest_queue="b")
    here.federate("^amq.direct$", "exchanges", up={"uri": "amqp://", "exchange": "amq.topic"})
    here.declare("federation: amq.topic -> eastern", exchange="amq.topic")
    here.reaches(state="running")
    here.links_run()
    exported = here.api.get("definitions")
    assert [one["name"] for one in exported["queues"]] == ["b", "federation: amq.topic -> eastern"]
    assert (exported["exchanges"], len(exported["bindings"])) == ([], 2)
    there.api.post("definitions", exported)
    there.reaches(state="running")
    there.links_run()
    assert len(own_queues(there)) == len(own_queues(here)) == 3
    there.publish("k", [b"shovelled"], "amq.fanout")
    there.publish("k", [b"federated"], "amq.topic")
    assert sorted(there.bodies("b", 2)) == [b"federated", b"shovelled"]
