"""Clusters and clients for the tests of connections that stay open when their leader changes."""

import contextlib
import itertools
import json
import queue

import paho.mqtt.client as paho

import rawamqp
import rawmqtt
from cluster import Cluster
from support.polling import until
from test_oauth2 import Issuer

WAIT = 60
PERSISTENT = {"delivery_mode": 2}
STORED = {"clean": False, "properties": b"\x11\0\0\x10\0"}
NUMBERS = itertools.count()


class Scene:
    """The nodes' roles at the start of a test."""

    def __init__(self, cluster, pki=None):
        for node in cluster:
            node.resume()
            if not node.alive():
                node.start()
        cluster.wait_until_replicated()
        self.cluster, self.pki, self.name, self.cleanup = cluster, pki, f"n{next(NUMBERS)}", contextlib.ExitStack()
        self.leader = cluster.leader()
        self.entry, self.third = [node for node in cluster if node is not self.leader]
        self.nodes = self.leader, self.entry, self.third

    def amqp(self, node, **options):
        conn = rawamqp.Conn.open(node.target(), timeout=WAIT, **options)
        self.cleanup.callback(conn.abort)
        conn.channel(1)
        conn.call(1, "confirm.select", timeout=WAIT)
        return conn

    def mqtt(self, node, client_id="", **options):
        client = rawmqtt.Client.connect(*node.address("mqtt"), client_id, level=5, **options)
        self.cleanup.callback(client.abort)
        return client

    def paho(self, node, listener):
        """A subscriber of its own topic that never reconnects, and the payloads that it receives."""
        client = paho.Client(paho.CallbackAPIVersion.VERSION2, reconnect_on_failure=False,
                             transport="websockets" if "ws" in listener else "tcp")
        if listener in ("mqtt-tls", "mqtt-wss"):
            client.tls_set_context(self.pki.context(self.pki.guest))
        client.ws_set_options("/ws")
        seen, topic = queue.Queue(), f"{self.name}/{node.port}/{listener}"
        client.on_message = lambda _client, _data, message: seen.put(message.payload)
        client.connect_timeout = WAIT
        client.connect(*place(node, listener))
        client.subscribe(topic, 2)
        client.loop_start()
        self.cleanup.callback(client.loop_stop)
        self.cleanup.callback(client.disconnect)

        def echo(payload):
            client.publish(topic, payload, 2)
            assert seen.get(timeout=WAIT) == payload, topic
        return echo

    def move(self, to, **options):
        until(lambda: to.api("POST", "cluster/transfers", {"vhost": "/", "node": to.name, **options})["moved"])
        assert self.cluster.leader() is to

    def kill_leader(self):
        self.cluster.leader().kill()


def place(node, listener):
    return node.host, int(node.listening[listener].rsplit(":", 1)[1])


def confirmed(conn, exchange, key, body=b"", **properties):
    conn.publish(1, exchange, key, body, properties)
    return conn.expect(1, "basic.ack", timeout=WAIT).delivery_tag


def delivered(conn, count, channel=1):
    return [conn.expect(channel, "basic.deliver", timeout=WAIT) for _ in range(count)]


def ready(conn, name):
    return conn.call(1, "queue.declare", queue=name, passive=True, timeout=WAIT).message_count


def numbered(count, start=0):
    return [b"%d" % number for number in range(start, start + count)]


def await_confirms(conn, last, seen=0):
    while seen < last:
        ack = conn.expect(1, "basic.ack", timeout=WAIT)
        assert ack.delivery_tag == seen + 1 or ack.multiple and ack.delivery_tag > seen
        seen = ack.delivery_tag
    assert seen == last


class SharedKeyIssuer(Issuer):
    """Generates no key pairs."""

    def __init__(self, folder):
        self.folder = folder
        (folder / "shared").write_text(json.dumps(self.jwk("shared")))

    def settings(self):
        return ('auth_backends = ["oauth2", "internal"]\n[oauth2]\nresource_server_id = "mq"\n'
                f'signing_keys.shared = "{self.folder / "shared"}"\n')


@contextlib.contextmanager
def configured_cluster(folder, text, *settings):
    (folder / "menzil.toml").write_text(text)
    # With the longest timeout, a busy machine causes no election that a test has not planned.
    with Cluster(0, ["cluster_node_timeout_ms=5000", *settings]) as cluster:
        nodes = [cluster.new_node() for _ in range(3)]
        for node in nodes:
            node.settings += ["--config", str(folder / "menzil.toml")]
        nodes[0].init()
        for node in nodes[1:]:
            node.join(nodes[0].token())
        yield cluster
