"""MQTT bridges from Menzil to a real mosquitto, and to another Menzil."""

import contextlib
import random
import signal
import time
import types

import pytest

import broker
import rawmqtt
from cluster import Cluster
from mqtt_node import node  # noqa: F401
from support import neighbours
from support.cluster_traffic import move
from support.failover import configured_cluster
from support.links import Site, Wire, first_copies, numbers
from support.neighbours import STATE
from support.polling import until
from tls_fixtures import complaint, menzil, pki  # noqa: F401

VERSIONS = ["mqttv31", "mqttv311", "mqttv50"]


@pytest.fixture
def hub(tmp_path):
    with neighbours.mosquitto(tmp_path, neighbours.debian_mosquitto(), "max_queued_messages 0") as (address, _):
        yield address


def bridge_to(address, topics, version="mqttv311", more=""):
    return (f'[[mqtt_bridges]]\nname = "up"\naddress = "{address[0]}:{address[1]}"\ntopic = {topics!r}\n'
            f'remote_clientid = "edge"\nrestart_timeout = 1\nbridge_protocol_version = "{version}"\n{more}')


def status(edge, **wanted):
    return until(lambda: (found := edge.api().get("mqtt/bridges")[0]).items() >= wanted.items() and found)


@pytest.mark.parametrize("version", VERSIONS)
def test_a_publish_arrives_once_on_each_side(node, hub, version):
    with neighbours.watcher(hub, STATE) as state:
        edge = node(bridge_to(hub, ["# both 1"], version))
        assert state.payloads(1) == [b"1"]
        neighbours.check_exchange(hub, edge.address(), "site")
        edge.kill9()
        assert state.payloads(1) == [b"0"]


def test_a_connection_section_maps_topics(node, hub, tmp_path):
    edge = node()
    edge.stop()
    (tmp_path / "mosquitto.conf").write_text(
        f"listener {edge.mqtt_port} 127.0.0.1\nallow_anonymous true\nconnection up\naddress {hub[0]}:{hub[1]}\n"
        'clientid edge\ntopic sensors/# out 1 "" east/\ntopic # in 1 commands/ east/commands/\n')
    edge.settings = ["--config", tmp_path / "mosquitto.conf"]
    with neighbours.watcher(hub, STATE) as state, neighbours.watcher(hub, "east/sensors/#") as at_hub:
        edge.start()
        assert state.payloads(1) == [b"1"]
        with neighbours.watcher(edge.address(), "commands/#") as at_edge:
            for topic in "private/1", "sensors/1":
                neighbours.send(edge.address(), topic)
            neighbours.send(hub, "east/commands/stop")
            assert (at_hub.message().topic, at_edge.message().topic) == ("east/sensors/1", "commands/stop")


class Hub:
    """A mosquitto that saves its state after every 100 changes, behind a wire."""

    def __init__(self, folder, *lines, wire=Wire):
        self.folder, self.lines, self.running = folder, lines, contextlib.ExitStack()
        self.start()
        host, port = self.address
        self.wire = wire(types.SimpleNamespace(server=types.SimpleNamespace(host=host, port=port)))

    def start(self):
        self.address, self.process = self.running.enter_context(neighbours.mosquitto(
            self.folder, neighbours.debian_mosquitto(), "max_queued_messages 0", "persistence true",
            f"persistence_location {self.folder}/", "autosave_on_changes true", "autosave_interval 100", *self.lines))

    def restart(self, how):
        self.process.send_signal(how)
        self.process.wait(60)
        self.start()
        self.wire.target = self.address

    def close(self):
        self.wire.close()
        self.running.close()


@pytest.mark.parametrize("version", ["mqttv311", "mqttv50"])
@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("is_outgoing", [True, False])
def test_cuts_and_kills_lose_nothing(node, tmp_path, version, qos, is_outgoing):
    """QoS 2 also has no duplicates.

    A mosquitto that is killed forgets what it has acknowledged, so as a destination or with QoS 2 it gets SIGTERM.
    """
    count, chance = 1500, random.Random(f"{version} {qos} {is_outgoing}")
    with contextlib.closing(Hub(tmp_path / "hub")) as hub:
        edge = node(bridge_to(hub.wire.listener.getsockname(), [f"t both {qos}"], version, "rate_limit = 500"))

        def address(is_source):
            return edge.address() if is_source == is_outgoing else hub.address

        status(edge, state="running")
        reader = rawmqtt.Client.connect(*address(False), "reader", clean=False)
        reader.subscribe(("t", qos))
        reader.disconnect()
        hub.wire.cut(stays_down=True)
        status(edge, state="error")
        writer = rawmqtt.Client.connect(*address(True))
        for payload in numbers(0, count):
            writer.publish("t", payload, qos)
        hub.restart(signal.SIGTERM)
        edge.crash()
        status(edge, lag=count if is_outgoing else 0)
        hub.wire.is_up = True
        how = signal.SIGTERM if is_outgoing or qos == 2 else signal.SIGKILL
        for fault in chance.sample([hub.wire.cut, hub.wire.cut, edge.crash, lambda: hub.restart(how)], 4):
            wanted = status(edge)["forwarded"] + chance.randrange(20, 150)
            # On a busy machine, all messages may have crossed by now.
            with contextlib.suppress(AssertionError):
                until(lambda wanted=wanted: status(edge)["forwarded"] > wanted, limit=5)
            fault()
        status(edge, state="running", lag=0)
        reader, got = rawmqtt.Client.connect(*address(False), "reader", clean=False), []
        while not got or got[-1] != b"%d" % (count - 1):
            got += reader.payloads(1)
        print(f"{version}, QoS {qos}, {'out' if is_outgoing else 'in'}: {len(got) - count} duplicates")
        assert (got if qos == 2 else first_copies(got)) == numbers(0, count)


def edge_with_backlog(node, hub, version, payloads, qos=2, queue_arguments=None):
    """The hub has collected the messages for the bridge, which takes them to the session `reader` and a queue."""
    edge = node(bridge_to(hub.wire.listener.getsockname(), [f"t in {qos}"], version))
    status(edge, state="running")
    Site(edge).declare("q", queue_arguments, "amq.topic", "t")
    reader = rawmqtt.Client.connect(*edge.address(), "reader", clean=False)
    reader.subscribe(("t", 2))
    reader.disconnect()
    hub.wire.cut(stays_down=True)
    status(edge, state="error")
    writer = rawmqtt.Client.connect(*hub.address)
    for payload in payloads:
        writer.publish("t", payload, 2)
    hub.wire.is_up = True
    return edge


@pytest.mark.parametrize("padding", [0, 6000])
def test_a_backlog_of_qos_2_arrives_on_one_connection(node, tmp_path, padding):
    """mosquitto 2.0.11 soon sends all of it at once. With padding, it exceeds what may wait in the bridge."""
    payloads = [number + b" " * padding for number in numbers(0, 6000)]
    with contextlib.closing(Hub(tmp_path / "hub", "autosave_interval 0")) as hub:
        edge = edge_with_backlog(node, hub, "mqttv311", payloads)
        status(edge, forwarded=len(payloads))
        assert len(hub.wire.sockets) == 2
        assert rawmqtt.Client.connect(*edge.address(), "reader", clean=False).payloads(len(payloads)) == payloads


@pytest.mark.parametrize("qos", [1, 2])
def test_a_full_queue_gets_each_message_once(node, tmp_path, qos):
    with contextlib.closing(Hub(tmp_path / "hub")) as hub:
        limit = {"x-max-length": 5, "x-overflow": "reject-publish"}
        edge, got = edge_with_backlog(node, hub, "mqttv311", numbers(0, 15), qos, limit), []
        until(lambda: "is full" in status(edge).get("error", ""))
        while len(got) < 15:
            got += Site(edge).bodies("q", 5)
        assert sorted(got, key=int) == numbers(0, 15)
        if qos == 2:
            reader = rawmqtt.Client.connect(*edge.address(), "reader", clean=False)
            assert reader.payloads(15) == got
            reader.silence()


@pytest.mark.parametrize("version", ["mqttv311", "mqttv50"])
def test_qos_2_that_one_queue_of_the_hub_refuses_reaches_the_others_once(node, version):
    hub = node()
    Site(hub).declare("full", {"x-max-length": 1, "x-overflow": "reject-publish"}, "amq.topic", "t")
    Site(hub).declare("other", None, "amq.topic", "t")
    edge = node(bridge_to(hub.address(), ["t out 2"], version))
    status(edge, state="running")
    writer = edge.mqtt()
    for payload in numbers(0, 2):
        writer.publish("t", payload, 2)
    status(edge, state="error")
    assert Site(hub).bodies("full", 1) + Site(hub).bodies("full", 1) == numbers(0, 2)
    assert Site(hub).bodies("other") == numbers(0, 2)


def test_a_refused_message_does_not_repeat_those_behind_it(node):
    hub = node()
    Site(hub).declare("q", {"x-max-length": 1, "x-overflow": "reject-publish"}, "amq.topic", "refused")
    neighbours.send(hub.address(), "refused")
    edge = node(bridge_to(hub.address(), ["refused out 1", "t out 1"], "mqttv50"))
    status(edge, state="running")
    with neighbours.watcher(hub.address(), "t") as reader:
        edge.mqtt().publish_all([("refused", b"late"), *(("t", payload) for payload in numbers(0, 5))])
        assert reader.payloads(5) == numbers(0, 5)
        until(lambda: "refuses a message" in status(edge).get("error", ""))
        assert Site(hub).bodies("q", 1) + Site(hub).bodies("q", 1) == [b"x", b"late"]
        neighbours.send(edge.address(), "t")
        assert reader.payloads(1) == [b"x"]


class WireThatLosesPubcomp(Wire):
    """Once, it loses what the bridge sends from its first PUBCOMP on. `open` counts the PUBRECs that came before."""

    open, has_lost = 0, False

    def _copy(self, source, sink, is_answer):
        if is_answer or self.has_lost:
            super()._copy(source, sink, is_answer)
            return
        with contextlib.suppress(OSError), source.makefile("rb") as packets:
            # The bridge sends no packet of 128 bytes or more here.
            while header := packets.read(2):
                packet, kind = header + packets.read(header[1]), header[0] >> 4
                self.open += (kind == rawmqtt.PUBREC and not self.has_lost) - (kind == rawmqtt.PUBCOMP)
                self.has_lost |= kind == rawmqtt.PUBCOMP
                if not self.has_lost:
                    sink.sendall(packet)


@pytest.mark.parametrize("version", ["mqttv311", "mqttv50"])
def test_a_restarted_mosquitto_repeats_no_released_message(node, tmp_path, version):
    """After a restart, mosquitto publishes all but 20 of its messages in flight again, even after their PUBREL."""
    with contextlib.closing(Hub(tmp_path / "hub", wire=WireThatLosesPubcomp)) as hub:
        edge = edge_with_backlog(node, hub, version, numbers(0, 200))
        until(lambda: hub.wire.has_lost and hub.wire.open <= 0)
        hub.restart(signal.SIGTERM)
        assert rawmqtt.Client.connect(*edge.address(), "reader", clean=False).payloads(200) == numbers(0, 200)


@pytest.mark.parametrize("is_outgoing", [True, False])
def test_a_rate_limit_paces_each_direction(node, hub, is_outgoing):
    edge = node(bridge_to(hub, ["t both 1"], more="rate_limit = 50"))
    status(edge, state="running")
    source, destination = (edge.address(), hub) if is_outgoing else (hub, edge.address())
    with neighbours.watcher(destination, "t") as reader:
        began, writer = time.monotonic(), rawmqtt.Client.connect(*source)
        for payload in numbers(0, 60):
            writer.publish("t", payload, 1)
        assert reader.payloads(60) == numbers(0, 60)
        # A slow machine only lowers the rate.
        assert 50 * (time.monotonic() - began) + 5 >= 60


@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize("is_outgoing", [True, False])
def test_a_backlog_does_not_hold_back_the_other_direction(node, qos, is_outgoing):
    hub = node()
    edge = node(bridge_to(hub.address(), ["t both 1", "back both 1"], more="rate_limit = 200"))
    status(edge, state="running")
    source, destination = (edge, hub) if is_outgoing else (hub, edge)
    with neighbours.watcher(source.address(), "back") as reader:
        writer, other = source.mqtt(), destination.mqtt()
        # Pipelined, or on a slow disk the bridge would forward them as fast as they are published.
        for payload in numbers(0, 4000):
            writer.publish("t", payload, qos, wait=False)
        for _ in range(4000 * qos):
            writer.ack(rawmqtt.PUBACK)
        other.publish_all(("back", payload) for payload in numbers(0, 250))
        assert reader.payloads(250) == numbers(0, 250)
        assert status(edge)["forwarded"] < 4000 and status(edge)["pending"] > 0


def test_in_a_cluster_a_bridge_follows_the_leader(hub, tmp_path):
    (tmp_path / "bridge.toml").write_text(bridge_to(hub, ["t out 2"], more="rate_limit = 100"))
    with Cluster(3) as cluster:
        for one in cluster:
            one.stop()
        for one in cluster:
            one.start("--config", str(tmp_path / "bridge.toml"))
        cluster.wait_until_replicated()
        first, follower = cluster.leader(), cluster.followers()[0]
        [before] = until(lambda: [one for one in follower.api("GET", "mqtt/bridges") if one["state"] == "running"])
        reader = rawmqtt.Client.connect(*hub)
        reader.subscribe(("t", 2))
        writer = rawmqtt.Client.connect(*first.address("mqtt"))
        for payload in numbers(0, 300):
            writer.publish("t", payload, 2)
        first.kill()
        assert reader.payloads(300) == numbers(0, 300)
        cluster.leader()
        [after] = until(lambda: follower.api("GET", "mqtt/bridges"))
        assert after["node"] != before["node"]


def test_a_planned_change_of_leader_repeats_no_bridged_message(hub, tmp_path):
    with configured_cluster(tmp_path, bridge_to(hub, ["t out 1"], more="rate_limit = 200")) as cluster:
        cluster.wait_until_replicated()
        first, followers = cluster.leader(), cluster.followers()
        until(lambda: [one for one in first.api("GET", "mqtt/bridges") if one["state"] == "running"])
        reader = rawmqtt.Client.connect(*hub)
        reader.subscribe(("t", 0))
        writer = rawmqtt.Client.connect(*first.address("mqtt"))
        for successor in followers:
            for payload in numbers(0, 300):
                writer.publish("t", payload, 1)
            move("/", successor)
            assert reader.payloads(300) == numbers(0, 300)
        assert not any("link failed" in one.log for one in cluster)


def test_a_bridge_to_menzil_over_tls_carries_properties_and_can_be_paused(node, pki):
    hub = node(**pki.settings)
    login = f'bridge_cafile = "{pki.ca}"\nremote_username = "guest"\nremote_password = "guest"\n'
    edge = node(bridge_to(("localhost", hub.place("mqtt-tls")[1]), ["# both 1"], "mqttv50", login))
    status(edge, state="running")
    reader, large = hub.mqtt(level=5), b"x" * 600_000
    reader.subscribe(("t", 1))
    edge.api().put("parameters/mqtt-bridge/%2F/up/pause")
    edge.crash()
    status(edge, state="paused")
    content_type = b"\x03" + rawmqtt.text("text/plain")
    edge.mqtt(level=5).publish("t", large, 1, properties=content_type)
    reader.silence()
    status(edge, lag=1)
    edge.api().put("parameters/mqtt-bridge/%2F/up/resume")
    got = reader.message()
    assert (got.payload, got.properties) == (large, content_type)
    with neighbours.watcher(edge.address(), "back") as at_edge:
        hub.mqtt().publish("back", large, 1)
        assert at_edge.message().payload == large


def test_errors_name_the_fix_and_no_password(node, tmp_path):
    hub = node()
    edge = node(bridge_to(hub.address(), ["#"], more='remote_username = "guest"\nremote_password = "hidden"\n'))
    assert "check remote_username" in status(edge, state="error")["error"] and "hidden" not in edge.logged()
    address = "127.0.0.1", broker.free_port()
    assert "mqtt_bridges: entry 1: topic: " in complaint(tmp_path, bridge_to(address, ["a sideways"]))
    assert "entry 1: keep_alive: " in complaint(tmp_path, bridge_to(address, ["#"], more="keep_alive = 5"))
    assert "keep_alive: " in menzil("server", "--config", tmp_path / "wrong.toml", "--print-config").stderr
