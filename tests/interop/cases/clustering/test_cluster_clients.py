"""Clients of a cluster: any node serves any protocol, and a minority refuses them.

Without `cluster_keep_connections`, a failover closes them; test_cluster_failover.py covers the default.
"""

import contextlib
import itertools
import os
import queue
import socket

import paho.mqtt.client as paho
import pika
import pytest
import redis

import rawamqp
import rawmqtt
import rawresp
from cluster import Cluster
from support.polling import until
from tls_fixtures import Pki

WAIT = 60
PERSISTENT = {"delivery_mode": 2}
LOST = "vhost '/' has lost its leader"
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def pki(tmp_path_factory):
    return Pki(tmp_path_factory.mktemp("cluster") / "tls")


@pytest.fixture(scope="module")
def shared(pki):
    settings = pki.settings | {"resp": "127.0.0.1:0", "resp_tls": "127.0.0.1:0", "tls_client_ca": pki.ca,
                               "amqp_mechanisms": "PLAIN,EXTERNAL", "tls_login_from": "common_name",
                               "proxy_listeners": "resp_tls,amqp_tls", "proxy_trusted": "127.0.0.1"}
    with Cluster(3, [f"{key}={value}" for key, value in settings.items()]) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def closing():
    with Cluster(3, ["resp=127.0.0.1:0", "cluster_keep_connections=false"]) as cluster:
        yield cluster


class Scene:
    """The nodes' roles at the start of one attempt at a test."""

    def __init__(self, cluster, pki):
        for node in cluster:
            node.resume()
            if not node.alive():
                node.start()
        cluster.wait_until_replicated()
        self.cluster, self.pki, self.name = cluster, pki, f"n{next(NUMBERS)}"
        self.events, self.cleanup = self.count_events(), contextlib.ExitStack()
        self.leader = cluster.leader()
        self.entry, self.third = [node for node in cluster if node is not self.leader][:2]

    def count_events(self):
        logs = "".join(node.log for node in self.cluster)
        return logs.count("leading a virtual host") + logs.count("node is unreachable")

    def amqp(self, node, **options):
        conn = rawamqp.Conn.open(node.target(), timeout=WAIT, **options)
        self.cleanup.callback(conn.abort)
        conn.channel(1)
        return conn

    def mqtt(self, node, client_id="", **options):
        client = rawmqtt.Client.connect(*node.address("mqtt"), client_id, level=5, **options)
        self.cleanup.callback(client.abort)
        return client

    def resp(self, node):
        return self.cleanup.enter_context(contextlib.closing(rawresp.Client(place(node, "resp"))))

    def pika(self, node, **options):
        parameters = pika.ConnectionParameters(*node.address("amqp"), stack_timeout=WAIT, **options)
        connection = pika.BlockingConnection(parameters)
        self.cleanup.callback(quietly, connection.close)
        return connection.channel()

    def clients(self, node):
        amqp, mqtt, resp = self.amqp(node), self.mqtt(node), self.resp(node)
        assert resp.call("SUBSCRIBE", self.name)[0] == b"subscribe"
        return amqp, mqtt, resp


def scenario(planned=0, cluster="shared"):
    """Repeats a failed test if the cluster had more elections and outages than planned, as on a busy machine."""
    def decorate(test):
        def run(request, pki):
            shared = request.getfixturevalue(cluster)
            for attempts_left in (2, 1, 0):
                scene = Scene(shared, pki)
                try:
                    with scene.cleanup:
                        return test(scene)
                except (Exception, pytest.fail.Exception):
                    shared.print_logs(25)
                    if not attempts_left or scene.count_events() <= scene.events + planned:
                        raise
        run.__name__ = test.__name__
        return run
    return decorate


def quietly(close):
    with contextlib.suppress(pika.exceptions.AMQPError):
        close()


def place(node, listener):
    return node.host, int(node.listening[listener].rsplit(":", 1)[1])


def assert_closed(clients, text, mqtt_code=0x8B):
    amqp, mqtt, resp = clients
    amqp.expect_connection_close(320, text, timeout=WAIT)
    disconnect = mqtt.expect(rawmqtt.DISCONNECT)
    assert disconnect[0] == mqtt_code and text.encode() in disconnect
    last = resp.rest()
    assert last.startswith(b"-LOADING ") and text.encode() in last and last.count(b"\n") == 1


def ready(conn, name):
    return conn.call(1, "queue.declare", queue=name, passive=True, timeout=WAIT).message_count


def confirmed(conn, exchange, key, body=b"", **properties):
    conn.publish(1, exchange, key, body, PERSISTENT | properties)
    conn.expect(1, "basic.ack", timeout=WAIT)


@scenario()
def test_pika_publishes_and_consumes_through_followers(scene):
    publisher, consumer = scene.pika(scene.entry), scene.pika(scene.third)
    publisher.confirm_delivery()
    publisher.queue_declare(scene.name, durable=True)
    bodies = [os.urandom(size) for size in (0, 100, 70_000, 3_000_000, 100)]
    for body in bodies:
        publisher.basic_publish("", scene.name, body, pika.BasicProperties(**PERSISTENT))
    deliveries = consumer.consume(scene.name, auto_ack=True, inactivity_timeout=WAIT)
    assert [body for _, _, body in itertools.islice(deliveries, len(bodies))] == bodies
    publisher.connection.close()
    with pytest.raises(pika.exceptions.AMQPConnectionError, match="vhost nowhere not found"):
        scene.pika(scene.entry, virtual_host="nowhere")


@scenario()
def test_paho_and_redis_use_every_listener_of_a_follower(scene):
    subscriber = redis.Redis(*place(scene.third, "resp"), socket_timeout=WAIT).pubsub()
    scene.cleanup.callback(subscriber.close)
    subscriber.subscribe(scene.name)
    assert subscriber.get_message(timeout=WAIT)["type"] == "subscribe"
    for listener in ("mqtt", "mqtt-tls", "mqtt-ws", "mqtt-wss", "http"):
        transport = "tcp" if listener in ("mqtt", "mqtt-tls") else "websockets"
        client, seen = paho.Client(paho.CallbackAPIVersion.VERSION2, transport=transport), queue.Queue()
        if listener in ("mqtt-tls", "mqtt-wss"):
            client.tls_set_context(scene.pki.context(scene.pki.guest))
        client.ws_set_options("/ws")
        client.on_message = lambda _client, _data, message, seen=seen: seen.put(message.payload)
        client.connect_timeout = WAIT
        client.connect(*place(scene.entry, listener))
        client.subscribe(scene.name, 2)
        client.loop_start()
        scene.cleanup.callback(client.loop_stop)
        scene.cleanup.callback(client.disconnect)
        payload = listener.encode() * 20_000
        client.publish(scene.name, payload, 1)
        assert seen.get(timeout=WAIT) == subscriber.get_message(timeout=WAIT)["data"] == payload


@scenario()
def test_the_leader_sees_the_address_and_certificate_of_a_client(scene):
    def dial(source):
        sock = socket.create_connection(place(scene.entry, "amqp-tls"), WAIT)
        sock.sendall(f"PROXY TCP4 {source} {source} 4711 5671\r\n".encode())
        return scene.pki.context(scene.pki.guest).wrap_socket(sock, server_hostname="localhost")

    scene.amqp(scene.entry, sock=dial("127.0.0.9"), mechanism="EXTERNAL", response=b"")
    [shown] = [one for one in scene.leader.api("GET", "connections") if one["peer_host"] == "127.0.0.9"]
    assert (shown["user"], shown["ssl"], shown["peer_port"]) == ("guest", True, 4711)
    assert "guest" in shown["peer_cert_subject"] and shown["port"] == place(scene.entry, "amqp-tls")[1]
    plain = scene.amqp(scene.entry).sock.getsockname()[1]
    assert [one["ssl"] for one in scene.leader.api("GET", "connections") if one["peer_port"] == plain] == [False]
    with pytest.raises(rawamqp.ConnectionClosed, match="403"):
        scene.amqp(scene.entry, sock=dial("192.0.2.1"))


@scenario()
def test_an_mqtt_user_name_chooses_a_virtual_host_with_another_leader(scene):
    scene.entry.ctl("add_vhost", scene.name)
    scene.cleanup.callback(scene.entry.ctl, "delete_vhost", scene.name)
    scene.entry.ctl("set_permissions", "-p", scene.name, "guest", ".*", ".*", ".*")
    scene.cluster.wait_until_replicated()
    scene.events += 1
    clients = [scene.mqtt(node, user=f"{scene.name}:guest", password="guest") for node in scene.cluster]
    outsider = scene.mqtt(scene.entry)
    for client in (*clients, outsider):
        client.subscribe(("t", 0))
    clients[0].publish("t", b"inside", 1)
    assert [client.message().payload for client in clients] == [b"inside"] * 3
    outsider.silence()


@scenario()
def test_input_before_a_half_close_arrives(scene):
    subscriber, client = scene.mqtt(scene.leader), rawmqtt.Client(*scene.entry.address("mqtt"))
    subscriber.subscribe((scene.name, 0))
    client.send_connect(will=(scene.name, b"will", 0, False))
    for number in range(200):
        client.publish(scene.name, b"%d" % number)
    client.sock.shutdown(socket.SHUT_WR)
    assert subscriber.payloads(201) == [b"%d" % number for number in range(200)] + [b"will"]
    client.closed()


@scenario()
def test_local_random_prefers_the_node_of_the_publisher(scene):
    conns = [scene.amqp(node) for node in (scene.leader, scene.entry, scene.third)]
    conns[0].call(1, "exchange.declare", exchange=scene.name, type="x-local-random")
    for conn in conns:
        name = conn.call(1, "queue.declare", exclusive=True).queue
        conn.call(1, "queue.bind", queue=name, exchange=scene.name)
        conn.call(1, "basic.consume", queue=name, no_ack=True)
    for number, conn in enumerate(conns):
        for _ in range(20):
            conn.publish(1, scene.name, "", b"%d" % number)
    for number, conn in enumerate(conns):
        assert {conn.expect(1, "basic.deliver", timeout=WAIT).body for _ in range(20)} == {b"%d" % number}


def clear_disk_alarms(*nodes):
    """Waits until they have cleared, or the next test could find a majority without disk space."""
    for node in nodes:
        node.ctl("set_disk_free_limit", "50MB")
    until(lambda: not any(one["alarms"] for node in nodes for one in node.status()["nodes"]))


@scenario()
def test_a_majority_without_disk_space_blocks_publishers(scene):
    conn = scene.amqp(scene.entry)
    conn.call(1, "queue.declare", queue=scene.name, durable=True)
    conn.call(1, "confirm.select")
    before = scene.leader.log.count("too few cluster nodes have disk space")
    scene.cleanup.callback(clear_disk_alarms, scene.entry, scene.third)
    for node in (scene.entry, scene.third):
        node.ctl("set_disk_free_limit", "1000000GB")
    until(lambda: scene.leader.log.count("too few cluster nodes have disk space") > before)
    conn.publish(1, "", scene.name, b"", PERSISTENT)
    assert conn.expect(0, "connection.blocked", timeout=WAIT).reason == "low on disk"
    # The tunnel stops reading, too.
    with pytest.raises(rawamqp.Timeout):
        for _ in range(200):
            conn.send_bytes(rawamqp.encode_frame(rawamqp.FRAME_HEARTBEAT, 0, b"") * 131_072, timeout=0.5)
    scene.third.ctl("set_disk_free_limit", "50MB")
    conn.expect(0, "connection.unblocked", timeout=WAIT)
    conn.expect(1, "basic.ack", timeout=WAIT)


@scenario(planned=3, cluster="closing")
def test_what_survives_a_killed_leader(scene):
    name, conn = scene.name, scene.amqp(scene.entry)
    conn.call(1, "confirm.select")
    scene.leader.api().put(f"policies/%2F/{name}", {"pattern": f"^{name}-short$", "definition": {"max-length": 1}})
    conn.call(1, "exchange.declare", exchange=name, type="fanout", durable=True, arguments={"x-retain-messages": 9})
    conn.call(1, "exchange.declare", exchange=f"{name}-later", type="fanout", durable=True,
              arguments={"x-delayed": True})
    for suffix, arguments in (("short", {}), ("once", {"x-deduplication": True})):
        conn.call(1, "queue.declare", queue=f"{name}-{suffix}", durable=True, arguments=arguments)
        conn.call(1, "queue.bind", queue=f"{name}-{suffix}", exchange=name)
    conn.call(1, "queue.declare", queue=f"{name}-exclusive", exclusive=True)
    confirmed(conn, name, "", b"first", message_id="1")
    confirmed(conn, f"{name}-later", "", headers={"x-delay": 3_600_000})
    kept = {"clean": False, "properties": b"\x11\0\0\x10\0"}
    subscriber = scene.mqtt(scene.entry, f"{name}-subscriber", **kept)
    subscriber.subscribe((f"{name}/#", 2))
    subscriber.disconnect()
    publisher = scene.mqtt(scene.entry, f"{name}-publisher", will=(f"{name}/will", b"will", 1, False), **kept)
    publisher.publish(f"{name}/retained", b"retained", 1, retain=True)
    publisher.ack(rawmqtt.PUBREC, publisher.publish(f"{name}/two", b"two", 2, packet_id=7, wait=False))
    clients = scene.clients(scene.entry)

    scene.leader.kill()
    conn = scene.amqp(scene.entry)  # It waits for the election.
    assert_closed(clients, LOST)
    conn.call(1, "confirm.select")
    confirmed(conn, name, "", b"again", message_id="1")
    confirmed(conn, name, "", b"second", message_id="2")
    assert (ready(conn, f"{name}-once"), ready(conn, f"{name}-short")) == (2, 1)
    conn.call(1, "queue.declare", queue=f"{name}-exclusive", exclusive=True)
    conn.call(1, "queue.bind", queue=f"{name}-exclusive", exchange=name, arguments={"x-replay-from": "first"})
    assert conn.call(1, "basic.get", queue=f"{name}-exclusive", no_ack=True).body == b"first"
    assert len(scene.cluster.leader().api("GET", f"delays/%2F?exchange={name}-later")["delays"]) == 1
    subscriber = scene.mqtt(scene.third, f"{name}-subscriber", present=True, **kept)
    assert subscriber.payloads(3) == [b"retained", b"two", b"will"]
    publisher = scene.mqtt(scene.third, f"{name}-publisher", present=True, **kept)
    publisher.publish(f"{name}/two", b"two", 2, packet_id=7, dup=True)
    publisher.publish(f"{name}/last", b"last", 1)
    assert subscriber.payloads(1) == [b"last"]
    publisher.subscribe((f"{name}/retained", 0))
    assert publisher.message().payload == b"retained"


@scenario(planned=5, cluster="closing")
def test_a_silent_leader_loses_its_clients(scene):
    tunnelled, direct = scene.clients(scene.entry), scene.clients(scene.leader)
    scene.leader.pause()
    channel = scene.pika(scene.entry)  # Its first tunnel gets no answer.
    channel.queue_declare(scene.name, durable=True)
    assert_closed(tunnelled, LOST)
    scene.leader.resume()
    assert_closed(direct, LOST)


@scenario(planned=4)
def test_the_clients_of_a_silent_node_release_what_they_hold(scene):
    held, other = scene.amqp(scene.entry), scene.amqp(scene.leader)
    held.call(1, "queue.declare", queue=f"{scene.name}-exclusive", exclusive=True)
    held.call(1, "queue.declare", queue=scene.name, durable=True)
    held.call(1, "confirm.select")
    confirmed(held, "", scene.name, b"held")
    assert held.call(1, "basic.get", queue=scene.name).body == b"held"
    other.call(1, "basic.consume", queue=scene.name)
    scene.entry.pause()
    assert other.expect(1, "basic.deliver", timeout=WAIT).redelivered
    other.call(1, "queue.declare", queue=f"{scene.name}-exclusive", exclusive=True)
    scene.entry.resume()
    held.expect_connection_close(320, timeout=WAIT)


@scenario(planned=2)
def test_a_minority_confirms_nothing_and_says_why(scene):
    clients, closing = scene.clients(scene.leader), scene.amqp(scene.leader)
    publisher = scene.resp(scene.leader)
    assert publisher.call("PUBLISH", "t", "x") == 0
    clients[0].call(1, "queue.declare", queue=scene.name, durable=True)
    clients[0].call(1, "confirm.select")
    scene.entry.pause()
    scene.third.pause()
    clients[0].publish(1, "", scene.name, b"", PERSISTENT)
    clients[1].publish("t", b"", 1, wait=False)
    publisher.send("PUBLISH", "t", "x")
    closing.publish(1, "", scene.name, b"", PERSISTENT)
    closing.send(0, "connection.close", reply_code=200)
    assert_closed(clients, LOST)
    assert not clients[0].inbox
    closing.expect_connection_close(320, LOST, timeout=WAIT)
    assert not closing.inbox and publisher.rest().startswith(b"-LOADING")

    reason = "no quorum.*this node reaches 1 of 3 cluster nodes"
    mqtt, resp = rawmqtt.Client(*scene.leader.address("mqtt"), level=5), scene.resp(scene.leader)
    mqtt.send_connect()
    resp.send("PING")
    with pytest.raises(pika.exceptions.AMQPConnectionError, match=f"320.*{reason}"):
        scene.pika(scene.leader)
    answer = mqtt.connack()
    assert answer.reason == 0x88 and b"no quorum" in answer.properties
    assert resp.read().text.startswith("LOADING no quorum")


@scenario(planned=3, cluster="closing")
def test_a_stopping_leader_closes_its_clients_and_hands_over(scene):
    conns = [scene.amqp(node) for node in (scene.leader, scene.entry)]
    scene.leader.process.terminate()
    for conn in conns:
        conn.expect_connection_close(320, timeout=WAIT)
        conn.abort()
    scene.pika(scene.entry).queue_declare(scene.name, durable=True)
    scene.leader.stop()


@scenario(planned=3)
def test_a_new_node_knows_users_and_counts_and_closes_its_tunnels(scene):
    scene.leader.ctl("add_user", scene.name, "secret")
    scene.leader.ctl("set_permissions", scene.name, ".*", ".*", ".*")
    node = scene.cluster.join(["connections_max=3"])
    scene.amqp(node, user=scene.name, password="secret").close()
    until(lambda: node.api("GET", "stats")["connections"]["open"] == 0)
    clients = scene.clients(node)
    with pytest.raises((rawamqp.Closed, ConnectionError)):
        scene.amqp(node)
    assert node.api("GET", "maintenance")["connections"] == 3
    node.api().put("maintenance")
    assert_closed(clients, "maintenance mode", mqtt_code=0x9C)
    node.ctl("revive")
    until(lambda: node.api("GET", "stats")["connections"]["open"] == 0)
    clients = scene.clients(node)
    node.process.terminate()
    assert_closed(clients, "shutdown")
