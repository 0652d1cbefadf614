"""A publish into a blocked backlog is stopped before it is stored, and continues in order and once.

The quota causes the blocks here, because it does not depend on the free space of the machine.
"""

import os
import resource

import pytest
from mqtt_node import node, puback  # noqa: F401
from test_blocked_publishers import CLOSE, SERVER_BUSY, metric
from tls_fixtures import ANY_PORT, pki  # noqa: F401

import rawamqp
import rawamqp1
import rawmqtt
import rawstream
from management import path
from support import redis_bus, stomp_clients
from support.amqp1 import session_on
from support.cluster_traffic import add_vhost, move
from support.failover import PERSISTENT, WAIT, Scene, await_confirms, configured_cluster, confirmed, delivered, ready
from support.http_backend import backend  # noqa: F401
from support.links import ALL, Site, numbers
from support.message_imports import line
from support.polling import until
from support.stored import has_stored

QUOTA = "vhost-limits/%2F/max-bytes"
NOTIFIED = {"capabilities": {"connection.blocked": True}}
NOT_AUTHORIZED = 0x87
LARGE = bytes(3 << 20)


def http_publish(api, key, payload="x"):
    message = {"routing_key": key, "payload": payload, "payload_encoding": "string", "properties": PERSISTENT}
    return api.request("POST", "exchanges/%2F/amq.default/publish", message)


def block(api):
    """Exceeds the quota with the queue `full`. The queue `q` gets the topic `t`."""
    for queue in "full", "q":
        api.put(f"queues/%2F/{queue}", {"durable": True})
    api.post("bindings/%2F/e/amq.topic/q/q", {"routing_key": "t"})
    until(lambda: http_publish(api, "full", "x" * 20_000).status == 200)
    api.put(QUOTA, {"value": 10_000})
    until(lambda: b"max-bytes" in http_publish(api, "full").body)


def wait_until_blocked(api, count):
    until(lambda: [one["state"] for one in api.get("connections")].count("blocked") == count)


def amqp(broker, mode="confirm.select", **options):
    conn = broker.amqp(**NOTIFIED, **options)
    conn.call(conn.channel(1), mode)
    return conn


def expect_blocked(conn):
    """On a busy machine, a stalled disk may block the connection first."""
    reason = conn.expect(0, "connection.blocked").reason
    assert "max-bytes" in reason or "does not answer" in reason


def blocked_publisher(broker, **options):
    conn = amqp(broker, **options)
    conn.publish(1, "", "q", b"waited")
    expect_blocked(conn)
    return conn


def test_every_protocol_waits_and_continues_in_order(node):
    broker = node(resp=ANY_PORT, stomp=ANY_PORT)
    api, site = broker.api(), Site(broker)
    block(api)
    conn, transaction, mqtt = amqp(broker), amqp(broker, "tx.select"), broker.mqtt()
    sender = session_on(broker).sender("/queues/q")
    stomp, redis = stomp_clients.raw(broker).connect(), redis_bus.connect(broker)
    stream = rawstream.Client.open(broker.place("stream"))
    stream.create("s")
    stream.declare_publisher("s")
    for number, body in enumerate(numbers(0, 3), 1):
        conn.publish(1, "", "q", b"a" + body)
        transaction.publish(1, "", "q", b"b" + body)
        mqtt.publish("t", b"c" + body, 1, wait=False)
        last_transfer = sender.send(rawamqp1.message(b"d" + body))
        stomp.send("SEND", b"e" + body, destination="/amq/queue/q")
        redis.sock.sendall(b"PUBLISH t f%s\r\n" % body)
        stream.send_entries({number: rawstream.entry(body)})
    transaction.send(1, "tx.commit")
    wait_until_blocked(api, 7)
    expect_blocked(conn)
    # The publishes are tried again after a second, which the clients must not notice.
    assert conn.drain(1.2) == []
    assert (site.length("q"), site.length("s")) == (0, 0)

    api.delete("queues/%2F/full/contents")
    conn.expect(0, "connection.unblocked")
    await_confirms(conn, 3)
    transaction.expect(1, "tx.commit-ok")
    assert sender.outcome(last_transfer) == rawamqp1.ACCEPTED
    by_protocol = sorted(site.bodies("q", 18), key=lambda body: body[0])
    assert by_protocol == [bytes([letter]) + body for letter in b"abcdef" for body in numbers(0, 3)]
    wait_until_blocked(api, 0)
    assert [body for _, body in stream.read_all("s")] == numbers(0, 3) and site.length("q") == 0


def test_large_transactions_that_were_open_before_the_quota_was_reached_wait_at_their_commits(node):
    broker = node()
    api = broker.api()
    api.put("queues/%2F/q", {"durable": True})
    api.put(QUOTA, {"value": 1 << 20})
    connections = [amqp(broker, "tx.select") for _ in range(5)]
    for conn in connections:
        for _ in range(6):
            conn.publish(1, "", "q", bytes(100_000))
        conn.call(1, "queue.declare", queue="q", passive=True)
    for conn in connections[:2]:
        conn.call(1, "tx.commit")
    for conn in connections[2:]:
        conn.send(1, "tx.commit")
        expect_blocked(conn)
    assert api.get("queues/%2F/q")["messages"] == 12
    api.delete(QUOTA)
    for conn in connections[2:]:
        conn.expect(0, "connection.unblocked")
        conn.expect(1, "tx.commit-ok")
    assert api.get("queues/%2F/q")["messages"] == 30


def test_the_doctor_names_the_control_that_keeps_a_virtual_host_at_its_quota(node):
    api = node().api()
    block(api)
    api.put("queues/%2F/full/pause")

    def texts():
        return [one["text"] for one in api.get("doctor")["findings"] if one["kind"] == "publishers_blocked"]

    until(lambda: any("Queue 'full' cannot drain faster. It is paused." in text for text in texts()))


def test_large_messages_wait_in_their_sockets_or_are_limited(node):
    broker = node(stomp=ANY_PORT, **dict.fromkeys(
        ("message_bytes_max", "assembling_bytes_per_connection", "assembling_bytes_per_node"), "4 MiB"))
    api = broker.api()
    block(api)
    conn, mqtt = amqp(broker), broker.mqtt()
    frames, packet = conn.publish_frames(1, "", "q", LARGE), rawmqtt.packet(0x30, b"\0\1t" + LARGE[:500_000])
    conn.send_bytes(frames[:1000])
    mqtt.sock.sendall(packet[:1000])
    wait_until_blocked(api, 2)
    stomp = stomp_clients.raw(broker).connect()
    stomp.send("SEND", b"x" * 1_100_000, destination="/amq/queue/q")
    assert b"not enough memory" in stomp.expect("ERROR").body
    api.delete(QUOTA)
    conn.send_bytes(frames[1000:])
    await_confirms(conn, 1)
    mqtt.sock.sendall(packet[1000:])
    assert Site(broker).bodies("q", 2) == [LARGE, LARGE[:500_000]]


def test_consumers_refusals_and_deletions_do_not_wait(node):
    broker = node()
    api, mqtt = broker.api(), broker.mqtt(level=5)
    mqtt.publish("t", b"kept", 1, retain=True)
    block(api)
    assert puback(mqtt, "t", b"", retain=True) == 0
    mqtt.subscribe(("other", 1))
    assert puback(mqtt, "t") == 0
    getter, consumer = amqp(broker), amqp(broker)
    assert confirmed(consumer, "", "nowhere") == 1
    getter.call(1, "basic.get", queue="q", no_ack=True)
    consumer.call(1, "basic.consume", queue="q")
    assert (confirmed(getter, "", "full"), confirmed(consumer, "", "full")) == (1, 2)

    def is_throttled():
        confirmed(consumer, "", "full", LARGE[:1 << 20])
        return "flow" in [one["state"] for one in api.get("connections")]

    until(is_throttled)
    api.put("users/ada", {"password": "pw", "tags": ""})
    api.put("permissions/%2F/ada", ALL | {"write": "^mqtt-"})
    denied = amqp(broker, user="ada", password="pw")
    denied.publish(1, "", "q")
    denied.expect_close(1, 403)
    assert puback(broker.mqtt(level=5, user="ada", password="pw"), "t") == NOT_AUTHORIZED


def test_a_consumer_whose_connection_is_blocked_is_not_to_be_closed(node):
    broker = node()
    api, consumer = broker.api(), amqp(broker)
    api.put("queues/%2F/q", {"durable": True})
    assert [confirmed(consumer, "", "q") for _ in range(2)] == [1, 2]
    consumer.call(1, "basic.consume", queue="q")
    api.put("watermarks", {"disk_free_limit": 1 << 50})
    until(lambda: api.get("watermarks")["alarms"])
    consumer.publish(1, "", "q")
    wait_until_blocked(api, 1)
    fixes = until(lambda: [one["fix"] for one in api.get("doctor")["findings"] if one["kind"] == "stuck_consumer"],
                  limit=90)
    assert "Its connection is blocked" in fixes[0] and "close_connection" not in fixes[0]


def test_a_celery_task_that_another_task_submits_does_not_wait(node):
    broker = node()
    block(broker.api())
    conn = amqp(broker)
    conn.publish(1, "", "full", b"next", {"headers": {"parent_id": "c1b7"}})
    await_confirms(conn, 1)
    conn.publish(1, "", "full", b"first", {"headers": {"parent_id": None}})
    expect_blocked(conn)


def test_a_publish_that_awaits_a_backend_is_blocked_until_its_route_changes(node, backend):
    broker = node(backend.settings, auth_backends="internal,http")
    api, ada = broker.api(), {"user": "ada", "password": "pw"}
    block(api)
    conn, mqtt = amqp(broker, **ada), broker.mqtt(**ada)
    bind = rawamqp.encode_method("queue.bind", queue="q", exchange="amq.direct", routing_key="k")
    conn.send_bytes(rawamqp.encode_frame(1, 1, bind) + conn.publish_frames(1, "amq.direct", "k"))
    packet_id = mqtt.publish("t", b"x", 1, wait=False)
    wait_until_blocked(api, 2)
    assert Site(broker).length("q") == 0
    api.delete("queues/%2F/q")
    await_confirms(conn, 1)
    mqtt.ack(rawmqtt.PUBACK, packet_id)


@pytest.mark.parametrize("cause", ["quota", "alarm"])
def test_a_queue_that_a_blocked_publisher_renews_does_not_expire(node, cause):
    broker = node()
    api, site = broker.api(), Site(broker)
    conn = amqp(broker)
    conn.call(1, "queue.declare", queue="renewed", durable=True)
    conn.publish(1, "", "renewed", LARGE)
    await_confirms(conn, 1)
    if cause == "quota":
        api.put(QUOTA, {"value": 10_000})
    else:
        api.put("watermarks", {"disk_free_limit": "1000TB"})
    until(lambda: http_publish(api, "renewed").status == 503)
    stored = site.length("renewed")
    api.put("policies/%2F/expiry", {"pattern": "", "apply-to": "queues", "definition": {"expires": 5000}})
    declare = rawamqp.encode_method("queue.declare", queue="renewed", durable=True)
    conn.send_bytes(rawamqp.encode_frame(1, 1, declare) + conn.publish_frames(1, "", "renewed"))
    conn.expect(0, "connection.blocked")
    api.put("queues/%2F/unused", {"durable": True})
    until(lambda: api.request("GET", "queues/%2F/unused").status == 404, limit=60)
    assert site.length("renewed") == stored


def test_blocked_publishers_leave_slots_and_can_be_closed(node):
    broker = node(connections_max=5, blocked_linger_seconds=0)
    api = broker.api()
    block(api)
    api.put("users/ada", {"password": "pw", "tags": ""})
    api.put("permissions/%2F/ada", ALL)
    revoked = blocked_publisher(broker, user="ada", password="pw")
    gone, closed, last = (blocked_publisher(broker) for _ in range(3))
    late = broker.mqtt(level=5)
    late.publish("t")
    assert late.closed() == SERVER_BUSY
    late.abort()
    gone.send_bytes(CLOSE)
    gone.abort()
    api.delete("users/ada")
    revoked.expect_connection_close(320)
    name = next(one["name"] for one in api.get("connections") if one["peer_port"] == closed.sock.getsockname()[1])
    api.delete(path("connections", name))
    closed.expect_connection_close(320)
    until(lambda: metric(broker, "menzil_connections_ended_blocked_total") == 4)
    api.delete(QUOTA)
    await_confirms(last, 1)
    assert ready(last, "q") == 1


def test_blocked_publishers_leave_some_of_the_open_files(node):
    broker = node()
    block(broker.api())
    resource.prlimit(broker.process.pid, resource.RLIMIT_NOFILE, (150, 150))
    publishers = []
    # The limit leaves 135 files for sockets, and a fifth of those are reserved.
    while len(os.listdir(f"/proc/{broker.process.pid}/fd")) < 120:
        publishers.append(broker.mqtt(level=5))
    publishers[0].publish("t")
    publishers[-1].publish("t")
    assert publishers[-1].closed() == SERVER_BUSY
    wait_until_blocked(broker.api(), 1)
    assert amqp(broker).call(1, "basic.get", queue="full").name == "basic.get-ok"


def test_requests_that_add_messages_fail_and_moves_continue(node):
    broker = node()
    api, site = broker.api(), Site(broker)
    block(api)
    for route, body in [("mqtt/publish/%2F", {"topic": "t", "payload": "x"}), ("queues/%2F/q/import", line("x")),
                        ("queues/%2F/full/copy", {"to": "q", "count": 1})]:
        assert b"max-bytes" in api.request("POST", route, body).body, route
    assert site.length("q") == 0
    api.post("queues/%2F/full/move", {"to": "q", "count": 1})
    site.shovel(src_queue="q", dest_queue="drained")
    assert site.bodies("drained", 1) == [b"x" * 20_000]


def test_links_wait_and_name_no_backlog_of_another_virtual_host(node):
    remote = node()
    broker = node(f'[[mqtt_bridges]]\nname = "up"\naddress = "{remote.host}:{remote.mqtt_port}"\ntopic = ["t in 1"]\n')
    api, here, there = broker.api(), Site(broker), Site(remote)
    until(lambda: api.get("mqtt/bridges")[0]["state"] == "running")
    block(api)
    add_vhost(broker, "other")
    for vhost, name in ("%2F", "own"), ("other", "foreign"):
        there.declare(name)
        there.publish(name, numbers(0, 3))
        shovel = {"src-uri": there.uri, "src-queue": name, "dest-uri": "amqp:///%2F", "dest-queue": name}
        api.put(f"parameters/shovel/{vhost}/{name}", {"value": shovel})
    publisher = remote.mqtt()
    for body in numbers(0, 3):
        publisher.publish("t", body, 1)

    def reasons():
        found = {one["name"]: one["error"] or "" for one in api.get("links")}
        return len(found) == 3 and all("max-bytes" in reason for reason in found.values()) and found

    assert {name for name, reason in until(reasons).items() if "10000" in reason} == {"own", "up"}
    assert [here.length(queue) for queue in ("q", "own", "foreign")] == [0] * 3
    api.delete(QUOTA)
    assert [here.bodies(queue, 3) for queue in ("q", "own", "foreign")] == [numbers(0, 3)] * 3


@pytest.fixture
def scene(tmp_path):
    with configured_cluster(tmp_path, "") as cluster:
        scene = Scene(cluster)
        with scene.cleanup:
            yield scene


def test_blocked_publishers_continue_after_a_move_and_a_crash(scene):
    block(scene.leader.api())
    survivors = scene.leader, scene.third
    conns = [scene.amqp(node, **NOTIFIED) for node in survivors]
    clients = [scene.mqtt(node) for node in survivors]
    qos = rawamqp.encode_frame(1, 1, rawamqp.encode_method("basic.qos"))
    changes = lambda: scene.move(scene.entry), scene.kill_leader
    for number, change in enumerate(changes):
        until(lambda: b"max-bytes" in http_publish(scene.third.api(), "full").body)
        for index, (conn, client) in enumerate(zip(conns, clients, strict=True)):
            conn.send_bytes(conn.publish_frames(1, "", "q", b"a%d%d" % (index, number), PERSISTENT, chunk=2) + qos)
            client.publish("t", b"m%d%d" % (index, number), 1, wait=False)
        wait_until_blocked(scene.third.api(), 4)
        change()
    until(lambda: scene.third.api().request("DELETE", QUOTA).status in (204, 404))
    for conn in conns:
        await_confirms(conn, 2)
    conns[0].call(1, "basic.consume", queue="q", no_ack=True, timeout=WAIT)
    by_publisher = sorted((one.body for one in delivered(conns[0], 8)), key=lambda body: body[:2])
    assert by_publisher == b"a00 a01 a10 a11 m00 m01 m10 m11".split()


@pytest.mark.parametrize("change", ["move", "crash"])
def test_the_next_leader_keeps_a_queue_that_a_blocked_publisher_has_renewed(scene, change):
    block(scene.leader.api())
    conn = scene.amqp(scene.entry, **NOTIFIED)
    queue = {"queue": "renewed", "durable": True, "arguments": {"x-expires": 8000}}
    declare = rawamqp.encode_frame(1, 1, rawamqp.encode_method("queue.declare", **queue))
    conn.send_bytes(declare + declare + conn.publish_frames(1, "", "q", b"waits", PERSISTENT))
    api = scene.third.api()
    wait_until_blocked(api, 1)
    if change == "move":
        scene.move(scene.third)
    else:
        scene.kill_leader()
    later = {"durable": True, "arguments": {"x-expires": 12_000}}
    until(lambda: api.request("PUT", "queues/%2F/later", later).status in (201, 204))
    until(lambda: "later" not in [one["name"] for one in api.get("queues")], "the expiry of another queue")
    assert "renewed" in [one["name"] for one in api.get("queues")]


@pytest.mark.parametrize(("change", "place"), [("move", "entry"), ("move", "leader"), ("crash", "entry")])
def test_the_next_leader_expires_only_the_large_queue_that_no_blocked_publisher_has_renewed(scene, change, place):
    api, conn = scene.third.api(), scene.amqp(getattr(scene, place), **NOTIFIED)
    expiring = {"durable": True, "arguments": {"x-expires": 15_000}}
    for queue in "renewed", "abandoned":
        api.put(f"queues/%2F/{queue}", expiring)
        until(lambda queue=queue: http_publish(api, queue, "x" * 2000).status == 200)
    others = [scene.amqp(scene.third) for _ in range(10)]
    for one in [*others, conn]:
        one.call(1, "queue.declare", queue="renewed", passive=True)
    block(api)
    conn.publish(1, "", "q", b"waits", PERSISTENT)
    wait_until_blocked(api, 1)
    if change == "move":
        scene.move(scene.third)
    else:
        scene.kill_leader()
    until(lambda: api.request("PUT", "queues/%2F/later", expiring).status in (201, 204))
    until(lambda: "later" not in [one["name"] for one in api.get("queues")], "the expiry of a later queue")
    assert sorted(one["name"] for one in api.get("queues")) == ["full", "q", "renewed"]


def test_a_link_on_another_node_waits_unless_it_only_moves_messages(scene):
    api, conn = scene.leader.api(), scene.amqp(scene.leader)
    block(api)
    add_vhost(scene.leader, "other")
    scene.cluster.wait_until_replicated()
    if scene.cluster.leader("other") is scene.leader:
        move("other", scene.third)
    api.put("queues/other/source", {"durable": True})
    api.post("queues/other/source/import", line("new"))
    api.put("queues/%2F/drained", {"durable": True})
    for vhost, source, destination in ("other", "source", "q"), ("%2F", "full", "drained"):
        shovel = {"src-uri": f"amqp:///{vhost}", "src-queue": source, "dest-uri": "amqp:///%2F",
                  "dest-queue": destination}
        api.put(f"parameters/shovel/other/{source}", {"value": shovel})
    until(lambda: ready(conn, "drained") > 0)
    until(lambda: any("max-bytes" in (one["error"] or "") for one in api.get("links")))
    assert ready(conn, "q") == 0
    api.delete(QUOTA)
    until(lambda: ready(conn, "q") == 1)


def test_a_throttled_amqp1_sender_gets_little_credit_beside_a_receiver(node):
    broker = node()
    block(broker.api())
    session = session_on(broker)
    session.receiver("/queues/full", 1).receive()
    sender = session.sender("/queues/q")
    for _ in range(40):
        assert sender.publish(bytes(10_000)) == rawamqp1.ACCEPTED
        assert sender.credit <= 13


@pytest.mark.parametrize("link", ["federation", "shovel"])
def test_two_sites_that_forward_to_each_other_continue_at_their_quotas(node, link):
    sites = [Site(node(), name) for name in "ab"]
    pairs = [(sites[0], sites[1]), (sites[1], sites[0])]
    for site in sites:
        site.call("exchange.declare", exchange="x", type="topic", durable=True)
        site.declare("latest", {"x-max-length": 1}, "x", "#")
        site.declare("unconsumed", exchange="x", key="rare")
        site.declare("out", exchange="amq.fanout")

    def control(verb):
        for site in sites:
            site.api.put(f"parameters/federation-upstream/%2F/other/{verb}", {})
            until(lambda site=site: site.api.get("federation-links")[0]["paused"] == (verb == "pause"))

    if link == "federation":
        for site, other in pairs:
            site.federate("^x$", "exchanges", other={"uri": other.uri})
            site.links_run()
            until(lambda other=other: other.bound_keys("x") == ["#", "rare"])
        control("pause")
    for site in sites:
        for _ in range(10):
            site.publish("rare", [bytes(10_000)], "x" if link == "federation" else "amq.fanout")
            site.publish("usual", [bytes(10_000)] * 19, "x" if link == "federation" else "amq.fanout")
        site.api.put(QUOTA, {"value": 2_000_000})
    if link == "federation":
        control("resume")
    else:
        for site, other in pairs:
            site.shovel(src_queue="out", dest_uri=other.uri, dest_exchange="x")
    for site in sites:
        until(lambda site=site: site.length("unconsumed") == (20 if link == "federation" else 10))


def test_a_blocked_queue_link_leaves_the_messages_to_the_upstream(node):
    up, down = Site(node(), "up"), Site(node(), "down")
    up.declare("work", {"x-max-unacked": 1})
    down.declare("work")
    down.federate("^work$", "queues", other={"uri": up.uri})
    down.links_run()
    block(down.api)
    up.publish("work", numbers(0, 50))
    worker = down.open()
    worker.call(1, "basic.consume", queue="work", no_ack=True)
    until(lambda: "max-bytes" in str(down.api.get("links")))
    assert up.length("work") >= 49
    with up.open() as conn:
        conn.call(1, "basic.consume", queue="work", no_ack=True)
        assert [conn.expect(1, "basic.deliver").body for _ in range(50)] == numbers(0, 50)

    up.publish("work", numbers(50, 60))
    down.api.delete(QUOTA)
    assert [worker.expect(1, "basic.deliver").body for _ in range(10)] == numbers(50, 60)


def test_a_restart_allows_no_new_excess_over_the_quota(node):
    broker = node()
    block(broker.api())

    def publish_as_consumer(body):
        conn = amqp(broker)
        conn.call(1, "basic.consume", queue="q")
        conn.publish(1, "", "full", body, PERSISTENT)
        return conn

    publish_as_consumer(bytes(17 << 20)).expect(1, "basic.ack")
    until(lambda: has_stored(broker, b"quota-block"), "the stored block")
    broker.stop()
    broker.start()
    expect_blocked(publish_as_consumer(b"more"))
