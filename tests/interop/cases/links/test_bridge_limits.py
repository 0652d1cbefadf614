"""A bridge obeys the other broker's CONNACK and its own options, and restores retained messages."""

import contextlib
import json
import select
import socket
import time

import pika
import pytest

import rawmqtt
from mqtt_node import node  # noqa: F401
from rawmqtt import PUBACK, PUBCOMP, PUBREC, PUBREL, SUBSCRIBE, UNSUBSCRIBE, prop
from support import neighbours
from support.cluster_traffic import move
from support.failover import configured_cluster
from support.links import Site, numbers
from support.polling import until

SESSION_EXPIRY, ASSIGNED_ID, KEEP_ALIVE, RECEIVE_MAX, ALIAS_MAX = 0x11, 0x12, 0x13, 0x21, 0x22
QOS_MAX, RETAINS, PACKET_MAX, WILDCARDS, IDENTIFIERS, SHARES = 0x24, 0x25, 0x27, 0x28, 0x29, 0x2A


class Peer(rawmqtt.Client):
    """The broker's side of one connection, after the bridge's CONNECT."""

    def __init__(self, listener):
        sock, (self.source, _) = listener.accept()
        super().__init__(None, None, sock=sock)
        _, body = rawmqtt.split_value("t", self.expect(rawmqtt.CONNECT))
        self.level, self.is_bridge, self.flags, body = body[0] & 0x7F, body[0] > 0x7F, body[1], body[4:]
        if self.level == 5:
            properties, body = rawmqtt.split_properties(body)
            self.asked = rawmqtt.properties_of(properties)
        self.client_id = rawmqtt.split_value("t", body)[0]

    def answer(self, told=None, present=False, code=0):
        properties = b"".join(prop(key, value, rawmqtt.PROPERTY_KINDS[key]) for key, value in (told or {}).items())
        self.send(0x20, bytes([present, code]) + self.properties(properties))
        return self

    def request(self, kind, code=1):
        """Answers a SUBSCRIBE or UNSUBSCRIBE without properties. Returns its filter, and its options if any."""
        body = self.expect(kind)
        self.send(kind + 1 << 4, body[:2] + self.properties() + bytes([code]))
        return rawmqtt.split_value("t", body[2 + (self.level == 5):])


def table(name, **keys):
    keys = {"name": name, "remote_clientid": name, "restart_timeout": 1} | keys
    return "[[mqtt_bridges]]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items())


def status(edge, condition, name="up"):
    return until(lambda: next(
        (one for one in edge.api().get("mqtt/bridges") if one["name"] == name and condition(one)), None))


@pytest.fixture
def listen():
    with contextlib.ExitStack() as stack:
        def _listen(port=0):
            listener = stack.enter_context(socket.create_server(("127.0.0.1", port)))
            listener.settimeout(rawmqtt.PATIENCE_SECONDS)
            return listener, f"127.0.0.1:{listener.getsockname()[1]}"

        yield _listen


@pytest.fixture
def scripted(node, listen):
    """An edge with an MQTT 5.0 bridge, and the listener that it connects to."""
    def _start(*topics, **keys):
        listener, address = listen()
        usual = {"bridge_protocol_version": "mqttv50", "notifications": False, "bridge_attempt_unsubscribe": False}
        edge = node(table("up", address=address, topic=topics, **usual | keys))
        # The local session has its subscriptions once the bridge has closed it again.
        until(lambda: [one for one in edge.api().get("mqtt/sessions") if not one["connected"]])
        return edge, listener

    return _start


@pytest.mark.parametrize("version", ["mqttv311", "mqttv50"])
def test_a_hub_without_persistence_gets_the_retained_messages_again(node, tmp_path, version):
    with neighbours.mosquitto(tmp_path, neighbours.debian_mosquitto()) as (hub, process):
        edge = node(table("up", address=f"{hub[0]}:{hub[1]}", topic="# both 1", notification_topic="state",
                          bridge_protocol_version=version))
        status(edge, lambda one: one["state"] == "running")
        with neighbours.watcher(hub, "t") as reader:
            edge.mqtt().publish("t", b"kept", 1, retain=True)
            assert reader.payloads(1) == [b"kept"]
        status(edge, lambda one: one["forwarded"] > 0 and one["pending"] == 0)
        process.kill()
        process.wait()
        with neighbours.mosquitto(tmp_path, neighbours.debian_mosquitto(), f"listener {hub[1]} {hub[0]}") as (again, _):
            with neighbours.watcher(again, "t") as reader:
                assert reader.payloads(1) == [b"kept"]
            status(edge, lambda one: one["state"] == "running")
            for address, topic, payload in (again, "t", b"kept"), (edge.address(), "state", b"1"):
                with neighbours.watcher(address, topic) as late:
                    message = late.message()
                    assert (message.payload, message.retain) == (payload, True)


def test_a_resumed_session_gets_retained_messages_that_it_may_lack(scripted):
    edge, listener = scripted("out/# out 1", "both/# both 1", "in/# in 1")
    writer = edge.mqtt()

    def retained_until_fence(present):
        peer, topics = Peer(listener).answer(present=present), set()
        handling = {name: options[0] >> 4 for name, options in (peer.request(SUBSCRIBE) for _ in range(2))}
        assert handling == {b"in/#": 0, b"both/#": present}
        status(edge, lambda one: one["state"] == "running")
        writer.publish("out/fence", qos=1)
        while (topic := peer.message(finish=True).topic) != "out/fence":
            topics.add(topic)
        status(edge, lambda one: one["pending"] == 0)
        peer.abort()
        status(edge, lambda one: one["state"] == "error")
        until(lambda: not edge.api().get("mqtt/sessions/%2F/local.up")["connected"])
        return topics

    for topic in "out/1", "both/1":
        writer.publish(topic, b"x", 1, retain=True)
    assert retained_until_fence(present=False) == {"out/1", "both/1"}
    # The hub may have a newer value of both/1.
    assert retained_until_fence(present=True) == {"out/1"}
    writer.publish("both/2", b"x", 0, retain=True)
    writer.ping()
    assert retained_until_fence(present=True) == {"out/1", "both/1", "both/2"}


def test_a_mosquitto_with_limits_gets_all_that_it_can_take(node, tmp_path):
    """It refuses the will twice, for its QoS and for its retain flag."""
    with contextlib.ExitStack() as stack:
        hubs = [stack.enter_context(neighbours.mosquitto(tmp_path / name, neighbours.debian_mosquitto(), *lines))[0]
                for name, *lines in (("1", "max_qos 1", "message_size_limit 100"),
                                     ("0", "max_qos 0", "retain_available false", "max_packet_size 200"))]
        readers = [rawmqtt.Client.connect(*hub) for hub in hubs]
        for reader in readers:
            reader.subscribe(("a/#", 0))
        edge = node("".join(table(f"up{number}", address=f"{host}:{port}", topic="a/# out 2",
                                  bridge_protocol_version="mqttv50") for number, (host, port) in enumerate(hubs)))
        for name in "up0", "up1":
            status(edge, lambda one: one["state"] == "running", name)
        writer = edge.mqtt()
        for payload, qos in (b"two", 2), (b"x" * 300, 2), (b"one", 1):
            writer.publish("a/1", payload, qos, retain=True)
        for name, reader in zip(("up0", "up1"), readers, strict=True):
            assert reader.payloads(2) == [b"two", b"one"]
            found = status(edge, lambda one: one["lag"] == 0 and one["forwarded"] == 2, name)
            assert found["state"] == "running"
            assert 'dropped the message on "a/1" (QoS 2, 300 bytes' in found["last_error"]
        assert "its maximum QoS is 1" in edge.logged() and "it retains no messages" in edge.logged()
        until(lambda: "larger than the client accepts" in edge.logged())


def test_a_puback_for_qos_2_settles_the_message(scripted):
    """This is how RabbitMQ answers before MQTT 5.0."""
    edge, listener = scripted("t out 2", bridge_protocol_version="mqttv311")
    peer, writer = Peer(listener).answer(), edge.mqtt()
    for payload in numbers(0, 30):
        writer.publish("t", payload, 2)
        message = peer.message()
        assert (message.payload, message.qos) == (payload, 2)
        peer.send_ack(PUBACK, message.packet_id)
    assert status(edge, lambda one: one["forwarded"] == 30)["last_error"] is None
    assert edge.logged().count("it answers QoS 2 with PUBACK") == 1


def test_a_message_that_closes_the_connection_is_named_and_the_pause_is_kept(scripted):
    edge, listener = scripted("t out 2", bridge_protocol_version="mqttv311", restart_timeout=[1, 2])
    edge.mqtt().publish("t", b"x", 2)
    peer = Peer(listener).answer()
    peer.message()
    closed_at = time.monotonic()
    peer.abort()
    peer = Peer(listener)
    # A slow machine only makes the pause longer.
    assert time.monotonic() - closed_at >= 1
    assert 'without answering the message on "t" (QoS 2' in status(edge, lambda one: "error" in one)["error"]
    assert peer.answer().message().dup


def test_the_limits_of_a_connack_are_obeyed(scripted):
    edge, listener = scripted("t out 2", "a/# in 1", "$share/g/b in 1", "c in 2", "d" * 200 + " in 1",
                              bridge_receive_maximum=7, bridge_session_expiry_interval=600,
                              bridge_bind_address="127.0.0.2", bridge_max_packet_size=100)
    writer = edge.mqtt()
    for payload in b"x" * 150, *numbers(0, 3):
        writer.publish("t", payload, 2)
    peer = Peer(listener)
    assert (peer.source, peer.asked[RECEIVE_MAX], peer.asked[SESSION_EXPIRY]) == ("127.0.0.2", [7], [600])
    assert ALIAS_MAX not in peer.asked
    peer.answer({RECEIVE_MAX: 2, QOS_MAX: 1, KEEP_ALIVE: 2, SESSION_EXPIRY: 5, PACKET_MAX: 1000, ALIAS_MAX: 10,
                 WILDCARDS: 0, SHARES: 0, IDENTIFIERS: 0})
    name, options = peer.request(SUBSCRIBE)
    assert (name, options[0] & 3) == (b"c", 1)

    def next_message():
        while (packet := peer.read())[0] >> 4 == rawmqtt.PINGREQ:
            peer.send(0xD0)
        return peer.message_of(*packet)

    first, second = next_message(), next_message()
    # The bridge's own keep alive is a minute, and the third message must wait.
    peer.expect(rawmqtt.PINGREQ)
    peer.send_ack(PUBACK, first.packet_id)
    assert [(one.payload, one.qos, one.properties) for one in (first, second, next_message())] == [
        (payload, 1, b"") for payload in numbers(0, 3)]
    for text in "no wildcards", "no shared subscriptions", "exceeds the maximum packet size", "for only 5 seconds":
        assert text in edge.logged()


def test_a_release_is_completed_if_the_broker_no_longer_has_qos_2(scripted):
    edge, listener = scripted("t out 2")
    peer, writer = Peer(listener).answer(), edge.mqtt()
    writer.publish("t", b"first", 2)
    peer.send_ack(PUBREC, peer.message().packet_id)
    peer.ack(PUBREL)
    peer.abort()
    peer = Peer(listener).answer({QOS_MAX: 1, RECEIVE_MAX: 1}, present=True)
    writer.publish("t", b"second", 2)
    assert peer.message().payload == b"second"


@pytest.mark.parametrize("qos", [0, 1])
def test_outgoing_messages_continue_while_the_incoming_ones_are_blocked(scripted, qos):
    edge, listener = scripted("out out 2", "t in 1", bridge_session_expiry_interval=600)
    api, writer = edge.api(), edge.mqtt()
    api.put("queues/%2F/q", {"durable": True})
    api.post("bindings/%2F/e/amq.topic/q/q", {"routing_key": "t"})
    for payload in numbers(0, 3):
        writer.publish("out", payload, 2)
    peer = Peer(listener).answer({RECEIVE_MAX: 1})
    peer.request(SUBSCRIBE)
    peer.send_ack(PUBREC, peer.message().packet_id)
    released = peer.ack(PUBREL)
    api.put("watermarks", {"disk_free_limit": 1 << 50})
    until(lambda: api.get("watermarks")["alarms"])

    incoming = {number: str(number).encode().ljust(1 << 19) for number in range(1, 41)}
    for packet_id, payload in incoming.items():
        peer.publish("t", payload, qos, packet_id=packet_id, wait=False)
    peer.send_ack(PUBCOMP, released.packet_id)
    assert peer.payloads(2) == numbers(1, 3)
    dropped = status(edge, bool)["dropped"]
    assert (dropped > 0) == (qos == 0) == ("dropped incoming messages of QoS 0" in edge.logged())

    api.put("watermarks", {"disk_free_limit": 0})
    expected = list(incoming.values())[:len(incoming) - dropped]
    if qos:
        while (packet := peer.read())[0] >> 4 == PUBACK:
            del incoming[int.from_bytes(packet[1][:2], "big")]
        assert packet[0] >> 4 == rawmqtt.DISCONNECT and incoming
        peer.abort()
        peer = Peer(listener).answer(present=True)
        peer.request(SUBSCRIBE)
        for packet_id, payload in incoming.items():
            peer.publish("t", payload, qos, packet_id=packet_id, dup=True)
    site = Site(edge)
    assert site.bodies("q", len(expected)) == expected and site.length("q") == 0


def test_a_bridge_with_a_clean_session_keeps_blocked_incoming_messages_and_still_sends(scripted):
    edge, listener = scripted("out out 1", "t in 1", cleansession=True, local_cleansession=False)
    api, writer = edge.api(), edge.mqtt()
    api.put("queues/%2F/q", {"durable": True})
    api.post("bindings/%2F/e/amq.topic/q/q", {"routing_key": "t"})
    peer = Peer(listener).answer({RECEIVE_MAX: 1})
    peer.request(SUBSCRIBE)
    for payload in numbers(0, 2):
        writer.publish("out", payload, 1)
    first = peer.message()
    api.put("watermarks", {"disk_free_limit": 1 << 50})
    until(lambda: api.get("watermarks")["alarms"])

    incoming = [str(number).encode().ljust(1 << 19) for number in range(40)]
    for packet_id, payload in enumerate(incoming, 1):
        peer.publish("t", payload, 1, packet_id=packet_id, wait=False)
    peer.send_ack(PUBACK, first.packet_id)
    assert peer.payloads(1) == numbers(1, 2)
    api.put("watermarks", {"disk_free_limit": 0})
    assert Site(edge).bodies("q", len(incoming)) == incoming


def test_publishers_wait_for_a_broker_that_acknowledges_nothing(node, listen):
    listener, address = listen()
    bridge = table("up", address=address, topic="out out 1", bridge_protocol_version="mqttv50", notifications=False,
                   bridge_attempt_unsubscribe=False)
    edge = node("mqtt_session_messages_max = 100\n" + bridge)
    peer, writer = Peer(listener).answer({RECEIVE_MAX: 1}), edge.mqtt()
    status(edge, lambda one: one["state"] == "running")
    writer.publish("out", b"first", 1)
    assert peer.message().payload == b"first"
    assert "acknowledges no messages" in status(edge, lambda one: one["blocked"])["blocked"]

    writer.publish_all([("out", payload) for payload in numbers(0, 60)])
    until(lambda: "its publishers will wait" in edge.logged())
    for payload in numbers(60, 200):
        writer.publish("out", payload, 1, wait=False)
    until(lambda: [one for one in edge.api().get("connections") if one["state"] == "blocked"])
    edge.mqtt().publish("other", b"passes", 1)

    # A broker that blocks a client answers no PINGREQ, so the bridge connects again.
    peer.abort()
    peer = Peer(listener).answer({RECEIVE_MAX: 1}, present=True)
    assert peer.payloads(201) == [b"first", *numbers(0, 200)]
    status(edge, lambda one: not one["blocked"])


def test_the_first_burst_does_not_overflow_the_session_of_a_connected_bridge(node, listen):
    listener, address = listen()
    bridge = table("up", address=address, topic="out out 1", bridge_protocol_version="mqttv50", notifications=False,
                   bridge_attempt_unsubscribe=False)
    edge = node("mqtt_session_messages_max = 100\n" + bridge)
    peer = Peer(listener).answer({RECEIVE_MAX: 1})
    status(edge, lambda one: one["state"] == "running")
    with Site(edge).open() as conn:
        conn.call(1, "tx.select")
        for payload in numbers(0, 2000):
            conn.publish(1, "amq.topic", "out", payload, {"delivery_mode": 2})
        conn.call(1, "tx.commit")
    assert peer.payloads(2000) == numbers(0, 2000)


def test_a_bridge_counts_what_its_session_drops(node, listen):
    listener, address = listen()
    listener.close()
    edge = node("mqtt_session_messages_max = 100\n" + table("up", address=address, topic="out out 1"))
    status(edge, lambda one: one["state"] == "error")
    edge.mqtt().publish_all([("out", payload) for payload in numbers(0, 130)])
    status(edge, lambda one: one["dropped"] == 30)


def test_publishers_wait_for_a_bridge_whose_socket_is_full_of_qos_0(node, listen):
    listener, address = listen()
    bridge = table("up", address=address, topic="out out 1", bridge_protocol_version="mqttv50", notifications=False,
                   bridge_attempt_unsubscribe=False)
    edge = node("mqtt_session_messages_max = 100\n" + bridge)
    peer, writer = Peer(listener).answer(), edge.mqtt()
    status(edge, lambda one: one["state"] == "running")

    def has_backlog():
        if "its publishers will wait" in edge.logged():
            return True
        writer.publish("out", bytes(1 << 18))
        writer.ping()
        return False

    until(has_backlog, pause=0.005)
    assert "more than half full" in status(edge, lambda one: one["blocked"])["blocked"]
    peer.abort()


def test_a_transaction_beyond_the_limit_of_a_waiting_bridge_survives_a_crash(node, listen):
    listener, address = listen()
    bridge = table("up", address=address, topic="out out 1", bridge_protocol_version="mqttv50", notifications=False,
                   bridge_attempt_unsubscribe=False)
    edge = node("mqtt_session_messages_max = 100\n" + bridge)
    peer = Peer(listener).answer({RECEIVE_MAX: 1})
    status(edge, lambda one: one["state"] == "running")
    edge.mqtt().publish_all([("out", payload) for payload in numbers(0, 60)])
    until(lambda: "its publishers will wait" in edge.logged())
    with pika.BlockingConnection(pika.ConnectionParameters(edge.host, edge.port)) as connection:
        channel = connection.channel()
        channel.tx_select()
        for payload in numbers(60, 200):
            channel.basic_publish("amq.topic", "out", payload, pika.BasicProperties(delivery_mode=2))
        channel.tx_commit()

    edge.kill9()
    peer.abort()
    edge.start()
    assert "has not answered CONNECT" in status(edge, lambda one: one["blocked"])["blocked"]
    until(lambda: "has not answered CONNECT" in str(edge.api().get("doctor")))
    assert Peer(listener).answer(present=True).payloads(200) == numbers(0, 200)


def test_publishers_keep_waiting_if_the_leader_moves_while_a_bridge_connects(listen, tmp_path):
    listener, address = listen()
    bridge = table("up", address=address, topic="out out 1", bridge_protocol_version="mqttv50", notifications=False,
                   bridge_attempt_unsubscribe=False)
    limits = 'mqtt_session_messages_max = 100\nmqtt_session_limit = "drop-newest"\n'
    with configured_cluster(tmp_path, limits + bridge) as cluster:
        cluster.wait_until_replicated()

        def status_of_bridge():
            return next(iter(cluster.leader().api("GET", "mqtt/bridges")), {})

        def answer_last_connect():
            """The listener may also have connections that a node has given up."""
            while True:
                with contextlib.suppress(OSError, EOFError, rawmqtt.Closed):
                    peer = Peer(listener)
                    if not select.select([peer.sock], [], [], 0)[0]:
                        return peer.answer({RECEIVE_MAX: 1}, present=True)

        peer = answer_last_connect()
        until(lambda: status_of_bridge().get("state") == "running")
        writer = rawmqtt.Client.connect(*cluster.leader().address("mqtt"))
        writer.publish_all([("out", payload) for payload in numbers(0, 60)])
        until(lambda: "its publishers will wait" in cluster.leader().log)
        for payload in numbers(60, 300):
            writer.publish("out", payload, 1, wait=False)
        for _ in range(4):
            move("/", cluster.followers()[0])
            until(lambda: "has not answered CONNECT" in str(status_of_bridge()))
        peer.abort()
        assert answer_last_connect().payloads(300) == numbers(0, 300)


def test_the_clean_session_of_a_bridge_prevents_a_move(tmp_path, listen):
    listener, address = listen()
    bridge = table("up", address=address, topic="out out 1", cleansession=True, notifications=False,
                   bridge_attempt_unsubscribe=False)
    with configured_cluster(tmp_path, bridge) as cluster:
        cluster.wait_until_replicated()
        leader, other = cluster.leader(), cluster.followers()[0]
        peer = Peer(listener).answer()
        until(lambda: [one["state"] for one in leader.api("GET", "mqtt/bridges")] == ["running"])
        rawmqtt.Client.connect(*leader.address("mqtt")).publish_all([("out", payload) for payload in numbers(0, 5)])
        assert "5 messages in a clean MQTT session" in leader.ctl("move_leader", other.name, code=69)
        assert peer.payloads(5) == numbers(0, 5)


def test_a_full_session_does_not_disconnect_its_bridge(node, listen):
    listener, address = listen()
    bridge = table("up", address=address, topic="out out 0", bridge_protocol_version="mqttv50", notifications=False,
                   bridge_attempt_unsubscribe=False)
    edge = node('mqtt_session_messages_max = 10\nmqtt_session_limit = "disconnect"\n' + bridge)
    peer, writer = Peer(listener).answer(), edge.mqtt()
    status(edge, lambda one: one["state"] == "running")

    def bridge_session():
        return next(one for one in edge.api().get("mqtt/sessions") if one["client_id"] == "local.up")

    def has_dropped():
        writer.publish("out", bytes(1 << 18))
        writer.ping()
        return bridge_session()["dropped"] > 10

    until(has_dropped, pause=0.005)
    assert bridge_session()["connected"] and "link failed" not in edge.logged()
    peer.abort()


def test_the_backlog_that_ends_with_a_clean_session_is_reported(node, listen):
    listener, address = listen()
    edge = node(table("up", address=address, topic="out out 1", bridge_protocol_version="mqttv50", notifications=False,
                      bridge_attempt_unsubscribe=False, cleansession=True))
    peer = Peer(listener).answer({RECEIVE_MAX: 1})
    status(edge, lambda one: one["state"] == "running")
    edge.mqtt().publish_all([("out", payload) for payload in numbers(0, 5)])
    peer.abort()
    assert status(edge, lambda one: one["dropped"])["dropped"] == 5
    until(lambda: "dropped 5 unacknowledged outgoing messages" in edge.logged())


def test_a_lost_session_is_reported_and_its_packet_identifiers_are_free(scripted):
    edge, listener = scripted("t in 2")
    with neighbours.watcher(edge.address(), "t") as reader:
        for payload in b"first", b"second":
            peer = Peer(listener).answer()
            peer.request(SUBSCRIBE, code=2)
            peer.publish("t", payload, 2, packet_id=1, wait=False)
            peer.ack(PUBREC)
            assert reader.payloads(1) == [payload]
            if payload == b"first":
                peer.abort()
        peer.send_ack(PUBREL, 1)
        peer.ack(PUBCOMP, 1)
    assert edge.logged().count("has lost a bridge's session") == 1


def test_the_connect_adapts_to_the_broker(scripted):
    edge, listener = scripted("t out 1", notifications=True)
    Peer(listener).answer({ASSIGNED_ID: "a"}).abort()
    peer = Peer(listener)
    assert peer.client_id == b"a"
    # A broker that changes every identifier finds the session only by the configured one.
    peer.answer({ASSIGNED_ID: "b"})
    peer = Peer(listener)
    assert peer.client_id == b"up"
    peer.answer({0x1C: "elsewhere:1883"}, code=0x9D)
    assert '"elsewhere:1883"' in status(edge, lambda one: "code 157" in one.get("error", ""))["error"]
    for level, is_bridge in (5, False), (4, True):
        peer = Peer(listener)
        assert (peer.level, peer.is_bridge) == (level, is_bridge)
        peer.send(0x20, b"\0\1")
    peer = Peer(listener).answer()
    assert (peer.level, peer.is_bridge, peer.message().payload) == (4, False, b"1")
    assert "it has no MQTT 5.0" in edge.logged()


def test_a_refused_subscription_is_requested_again_while_the_other_lines_work(scripted):
    edge, listener = scripted("t out 1 a/ b/", "s in 1", "s out 1", bridge_attempt_unsubscribe=True)
    peer = Peer(listener).answer(present=True)
    assert peer.request(UNSUBSCRIBE, code=0x11) == (b"b/t", b"")
    assert peer.request(SUBSCRIBE, code=0x87)[0] == b"s"
    assert '"s"' in status(edge, lambda one: one["state"] == "running" and one["blocked"])["blocked"]
    [finding] = until(lambda: [str(one) for one in edge.api().get("doctor")["findings"]
                               if one["kind"] == "link_failing"])
    assert "runs without a subscription" in finding and "moves no messages" not in finding
    assert peer.request(SUBSCRIBE)[0] == b"s"
    status(edge, lambda one: not one["blocked"])
    edge.mqtt().publish("a/t", b"x", 1)
    assert peer.message().topic == "b/t"


@pytest.mark.parametrize(("other", "is_fatal"), [([], False), (["t out 1"], True)])
def test_a_refused_subscription_is_an_error_if_it_is_fatal_or_the_only_line(scripted, other, is_fatal):
    edge, listener = scripted("s in 1", *other, bridge_fatal_sub_errors=is_fatal)
    peer = Peer(listener).answer()
    peer.request(SUBSCRIBE, code=0x87)
    assert 'refuses the subscription "s": code 135' in status(edge, lambda one: "error" in one)["error"]


@pytest.mark.parametrize("line, topics", [
    ('u/# out 1 "" site/', ["u/state", "site/u/state"]),
    ("u/# out 1", ["u/state"]),
])
def test_an_out_line_forwards_the_state_as_in_mosquitto(scripted, line, topics):
    edge, listener = scripted(line, notifications=True, notification_topic="u/state")
    peer = Peer(listener).answer()
    states = [peer.message() for _ in topics]
    assert [(one.topic, one.payload, one.retain) for one in states] == [(topic, b"1", True) for topic in topics]
    edge.mqtt().publish("u/next", b"next", qos=1)
    assert peer.message().payload == b"next"


def test_a_topic_that_the_prefixes_make_invalid_stops_nothing(scripted):
    edge, listener = scripted('# out 1 a/ ""', bridge_outgoing_retain=False, notifications=True)
    peer = Peer(listener).answer()
    state = peer.message()
    assert (state.payload, state.retain, peer.flags & 0x24) == (b"1", False, 4)
    edge.mqtt().publish_all([("a/", b"lost"), ("a/b", b"x")], retain=True)
    message = peer.message()
    assert (message.topic, message.retain) == ("b", False)
    assert "no valid topic" in status(edge, lambda one: one["last_error"])["last_error"]


def test_a_bridge_returns_to_its_first_address_unless_it_is_round_robin_or_once(node, listen):
    listeners = {name: (listen(), listen()) for name in ("up", "round", "once")}
    keys = {"up": {}, "round": {"round_robin": True}, "once": {"start_type": "once"}}
    edge = node("".join(table(name, address=[first[1], second[1]], topic="t", notifications=False, **keys[name])
                        for name, (first, second) in listeners.items()))
    (once, _), (unused, _) = listeners.pop("once")
    Peer(once).abort()
    peers = {}
    for name in "round", "up":
        (first, _), (second, _) = listeners[name]
        Peer(first).abort()
        peers[name] = Peer(second).answer()
    first.accept()[0].close()
    assert peers["up"].expect(rawmqtt.DISCONNECT) == b""
    peers["up"].abort()
    assert Peer(first).client_id == b"up"
    assert "start_type is once" in status(edge, lambda one: "error" in one, "once")["error"]
    for listener in once, unused, listeners["round"][0][0]:
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()
