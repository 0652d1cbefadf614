"""What each release stored opens with all its contents.

releases/write made the files. Its virtual host `checkpointed` is read from checkpoints and cold files, `logged` from
the log. The broker's clock is set to an hour after the writing, or to two days after, when every timer has ended.
"""

import contextlib
import decimal
import json
import tarfile

import pytest

import rawamqp
import rawamqp1
import rawmqtt
import rawstream
from command_line import menzil
from conftest import arrival, deaths, declare, get_all, settled_publish
from support.releases import FOUNDER, RELEASES, RESTARTED, opened, unpack

SOURCES = {
    "0.1.0": ["data", RESTARTED, "backup", FOUNDER],
    "0.2.0": [RESTARTED, "backup", "member"],
    "0.3.0": [RESTARTED, "backup", "member", "continuous-backup"],
}
HOUR, DAY = 3600, 86_400
FOR_EVER = rawmqtt.prop(0x11, 0xFFFFFFFF, "i")
ALL_PROPERTIES = {
    "delivery_mode": 2, "content_type": "text/plain", "content_encoding": "identity", "priority": 3,
    "correlation_id": "c", "reply_to": "r", "message_id": "m", "timestamp": 7, "type": "t", "app_id": "a",
    "headers": {**{tag: rawamqp.V(tag, 7) for tag in "bBsuIilfdT"}, "x": rawamqp.V("x", b"\0\xff"),
                "D": decimal.Decimal("1.25"), "nested": [None, True, {"": []}]},
}


def sources_since(first):
    """The newest come first: pytest shares a node among the tests that have it at the same index."""
    releases = list(reversed(SOURCES))
    return [f"{release} {source}" for release in releases[:releases.index(first) + 1] for source in SOURCES[release]]


def since(first):
    return pytest.mark.parametrize("node", sources_since(first), indirect=True)


@pytest.fixture(scope="module", params=sources_since("0.1.0"))
def node(request):
    release, source = request.param.split(" ", 1)
    with opened(source, HOUR, release) as one:
        yield one


# A stored member has a fixed address, so it cannot run beside that of `node`.
@pytest.fixture(scope="module", params=[one for one in sources_since("0.1.0") if "member" not in one])
def later_node(request):
    release, source = request.param.split(" ", 1)
    with opened(source, 2 * DAY, release) as one:
        yield one


class Host:
    """Clients of one virtual host, which log in as the stored user of the same name."""

    def __init__(self, node, name):
        self.node, self.name, self.clients = node, name, []
        self.conn = self.amqp(name, "secret")

    def amqp(self, user, password):
        conn = rawamqp.Conn.open(rawamqp.Target(self.node.host, self.node.port, user, password, self.name))
        self.clients.append(conn)
        conn.call(conn.channel(), "confirm.select")
        return conn

    def mqtt(self, client_id="", level=5, present=None):
        self.clients.append(rawmqtt.Client.connect(
            self.node.host, self.node.mqtt_port, client_id, level, present, clean=not client_id,
            user=f"{self.name}:{self.name}", password="secret", properties=FOR_EVER if client_id else b""))
        return self.clients[-1]

    def publish(self, exchange, key, body, **properties):
        assert settled_publish(self.conn, 1, exchange, key, body, properties).name == "basic.ack"

    def get(self, queue, no_ack=True):
        return self.conn.call(1, "basic.get", queue=queue, no_ack=no_ack)

    def drain(self, queue):
        return get_all(self.conn, 1, queue)

    def replay(self, exchange, **arguments):
        queue = f"new-{exchange}"
        declare(self.conn, 1, queue)
        self.conn.call(1, "queue.bind", queue=queue, exchange=exchange, routing_key="#", arguments=arguments)
        return self.drain(queue)

    def retained(self, topic_filter):
        client = self.mqtt()
        client.subscribe((topic_filter, 2))
        client.publish(topic_filter.replace("#", "end"), b"end", 2)
        found = {}
        while (message := client.message()).payload != b"end":
            found[message.topic] = message
        return found

    def close(self):
        for client in self.clients:
            client.abort()


@pytest.fixture(params=["checkpointed", "logged"])
def host_name(request):
    return request.param


@pytest.fixture
def host(node, host_name):
    with contextlib.closing(Host(node, host_name)) as one:
        yield one


@pytest.fixture
def later(later_node, host_name):
    with contextlib.closing(Host(later_node, host_name)) as one:
        yield one


@pytest.mark.parametrize(("release", "version"), [("0.1.0", 2), ("0.2.0", 3), ("0.3.0", 3)])
def test_the_archives_have_every_kind_of_file(release, version):
    with tarfile.open(RELEASES / release / "data.tar.gz") as archive:
        assert {"format", "segment", "cold", "directory", "checkpoint"} <= {
            name.partition("-")[0] for name in archive.getnames()}
        assert archive.extractfile("format").read() == b"menzil journal %d\n" % version


def test_definitions_are_those_that_the_release_exported(node):
    """Virtual hosts, users, permissions, limits, parameters, policies, exchanges, queues and bindings.

    It is the first test of each node, because others declare queues."""
    name = "member-definitions.json" if node.source == "member" else "definitions.json"
    written = json.loads((RELEASES / node.release / name).read_text())
    found = node.api().get("definitions")
    for section, entries in written.items():
        if isinstance(entries, list):
            assert len(found[section]) == len(entries), section
            for entry in entries:
                assert any(entry.items() <= other.items() for other in found[section]), (section, entry)


def test_shovels_that_the_first_release_only_stored_load_paused():
    with opened("data", HOUR) as node:
        assert {(one["name"], one["paused"]) for one in node.api().get("shovels")} == {("kept", True)}


def test_passwords_permissions_and_limits_apply(host):
    api, limited = host.node.api(), f"{host.name}-limited"
    conn = host.amqp(limited, "test12")
    assert settled_publish(conn, 1, "amq.topic", "own.key").name == "basic.ack"
    conn.publish(1, "amq.topic", "other.key")
    conn.expect_close(1, 403)
    with pytest.raises(rawamqp.ChannelClosed, match="403"):
        declare(conn, conn.channel(), "other")
    for user, password in (limited, "wrong"), (f"{host.name}-deleted", "secret"):
        with pytest.raises(rawamqp.ConnectionClosed, match="403"):
            host.amqp(user, password)
    assert api.get(f"user-limits/{limited}")[0]["value"] == {"max-connections": 5, "max-channels": 6}
    assert api.get(f"vhost-limits/{host.name}")[0]["value"] == {"max-connections": 100, "max-queues": 200}
    assert api.get(f"vhosts/{host.name}-quorum")["tracing"] is True
    assert api.request("DELETE", f"vhosts/{host.name}").status == 412
    assert api.get("cluster-name") == {"name": "logged"}


def test_policies_apply(host):
    host.publish("", "by-policy", b"3")
    assert host.drain("by-policy") == [b"2", b"3"]


def test_bindings_route(host):
    for exchange, key, queue in [
        ("direct", "k", "of-direct"), ("fanout", "", "of-fanout"), ("topic", "a.k", "of-topic"),
        ("x-random", "", "of-x-random"), ("x-local-random", "", "of-x-local-random"), ("headers", "", "of-headers"),
        ("front", "inner", "of-internal"), ("front", "to the alternate exchange", "of-fanout"),
    ]:
        host.publish(exchange, key, exchange.encode(), headers={"colour": "red"})
        assert host.drain(queue) == [exchange.encode()]
    assert host.drain("unbound") == []


@pytest.mark.parametrize("exchange", ["x-consistent-hash", "x-modulus-hash"])
def test_keys_of_a_hash_exchange_keep_their_queues(host, exchange):
    before = [host.drain(f"of-{exchange}-{weight}") for weight in "123"]
    assert b"".join(sorted(sum(before, []))) == b"abcdefghijkl"
    for key in "abcdefghijkl":
        host.publish(exchange, key, key.encode())
    assert [host.drain(f"of-{exchange}-{weight}") for weight in "123"] == before


def test_exchanges_keep_their_retained_messages(host):
    assert host.replay("history") == [b"2", b"3"]
    assert host.replay("retains", **{"x-replay-from": "first"}) == [b"2", b"3"]
    assert host.replay("retains-by-policy", **{"x-replay-from": "first"}) == [b"1", b"2", b"3"]
    assert host.drain("replayed") == [b"2", b"3"]


def test_queues_have_their_messages_in_order(host):
    unacknowledged, properties = host.get("plain"), host.get("plain")
    assert (unacknowledged.body, unacknowledged.redelivered) == (b"unacknowledged", True)
    assert properties.header_payload == rawamqp.encode_header(len(b"properties"), ALL_PROPERTIES)
    expected = {
        "plain": [b"", bytes(range(256)) * 300], "backlog": [b"%d" % number for number in range(50)],
        "priorities": [b"9", b"5", b"1", b"0"], "groups": [b"a1", b"b1", b"a2"], "committed": [b"1", b"2"],
        "purged": [], "last": [b"last"],
    }
    if host.name == "checkpointed":
        expected |= {"cold": [b"cold %d" % number for number in range(8)], "churn": []}
    assert {queue: host.drain(queue) for queue in expected} == expected


def test_timers_have_not_ended_after_an_hour(host):
    expected = {"ttl": [b"by queue"], "expiration": [b"by message"], "expired": [], "leased": [], "retried": [],
                "of-delayed": [], "of-delaying": []}
    assert {queue: host.drain(queue) for queue in expected} == expected
    host.mqtt("expiring", present=True)


def test_timers_have_ended_after_two_days(later, until):
    def bodies(queue, count):
        return [arrival(later.conn, 1, queue, until).body for _ in range(count)]

    assert sorted(bodies("expired", 2)) == [b"by message", b"by queue"]
    assert bodies("of-delayed", 2) == bodies("of-delaying", 2) == [b"first", b"second"]
    assert bodies("retried", 1) == [b"retried"]
    assert later.replay("retains", **{"x-replay-from": "first"}) == []
    later.publish("", "deduplicated", b"again", message_id="consumed")
    assert later.drain("deduplicated") == [b"waiting", b"again"]
    later.mqtt("expiring", present=False)
    offline = later.mqtt("offline", present=True)
    assert offline.payloads(2) == [b"one", b"two"]
    offline.silence()
    assert list(later.retained("retained/#")) == ["retained/kept"]
    assert until(lambda: later.retained("will/#").get("will/delayed")).payload == b"delayed"


def test_deduplication_keys_are_remembered(host):
    for key in "consumed", "waiting", "new":
        host.publish("", "deduplicated", b"again " + key.encode(), message_id=key)
    assert host.drain("deduplicated") == [b"waiting", b"again new"]


def test_delivery_counts_go_on(host, until):
    rejected = host.get("dead")
    assert (rejected.body, deaths(rejected)) == (b"rejected", [("quorum", "rejected", 1)])
    for count in 2, 3:
        failed = host.get("quorum", no_ack=False)
        assert (failed.body, failed.props["headers"]["x-delivery-count"]) == (b"failed twice", count)
        host.conn.send(1, "basic.reject", delivery_tag=failed.delivery_tag, requeue=True)
    assert deaths(arrival(host.conn, 1, "dead", until)) == [("quorum", "delivery_limit", 1)]


def test_a_dead_letter_still_waits_for_its_target(host, until):
    assert host.drain("waiting") == []
    assert host.get("full").body == b"occupant"
    letter = arrival(host.conn, 1, "full", until)
    assert (letter.body, deaths(letter)) == (b"waiting", [("waiting", "rejected", 1)])


def test_an_offline_session_has_its_messages_and_subscriptions(host):
    offline = host.mqtt("offline", present=True)
    one, two, expiring = (offline.message() for _ in range(3))
    assert [(m.topic, m.payload, m.qos) for m in (one, two, expiring)] == [
        ("offline/1", b"one", 1), ("offline/2", b"two", 2), ("offline/3", b"expiring", 1)]
    assert rawmqtt.properties_of(one.properties) == {0x03: [b"text/plain"], 0x26: [(b"k", b"v")], 0x0B: [42]}
    assert DAY - 2 * HOUR < rawmqtt.properties_of(expiring.properties)[0x02][0] < DAY
    publisher = host.mqtt()
    publisher.publish("removed", b"not subscribed", 1)
    publisher.publish("offline/4", b"retain as published", 2, retain=True)
    assert offline.message()[:5] == ("offline/4", b"retain as published", 2, False, True)
    host.mqtt("ended", present=False)


def test_deliveries_in_flight_resume_with_their_packet_identifiers(host):
    receiver = host.mqtt("receiver", level=4, present=True)
    assert sorted(receiver.read() for _ in range(3)) == [
        (0x3A, rawmqtt.text("in-flight") + b"\0\1qos 1"), (0x3C, rawmqtt.text("in-flight") + b"\0\2qos 2"),
        (rawmqtt.PUBREL << 4 | 2, b"\0\3")]
    receiver.silence()


def test_a_received_qos_2_message_is_not_taken_twice(host):
    sender = host.mqtt("sender", present=True)
    sender.publish("once", b"unreleased", 2, packet_id=8, dup=True)
    sender.publish("once", b"new", 2, packet_id=7)
    assert host.drain("of-mqtt") == [b"released", b"unreleased", b"new"]


def test_a_shared_subscription_has_its_backlog_and_its_member(host):
    member = host.mqtt("member", present=True)
    host.mqtt().publish("jobs", b"new", 1)
    assert member.payloads(3) == [b"given back", b"waiting", b"new"]
    member.silence()


def test_retained_messages_and_wills(host, until):
    retained = host.retained("retained/#")
    assert {topic: (m.payload, m.qos) for topic, m in retained.items()} == {
        "retained/kept": (b"kept", 2), "retained/expiring": (b"expiring", 1)}
    assert rawmqtt.properties_of(retained["retained/kept"].properties) == {0x03: [b"text/plain"]}
    wills = until(lambda: host.retained("will/#"))
    assert {topic: m.payload for topic, m in wills.items()} == {"will/connected": b"connected"}


@since("0.2.0")
def test_a_stream_has_its_messages_offsets_and_publishers(node, host_name):
    address = node.host, node.ports["stream"]
    with contextlib.closing(rawstream.Client.open(address, host_name, "secret", host_name)) as client:
        assert client.read_all("stream") == [(number, b"%d" % number) for number in range(4)]
        assert client.query(rawstream.QUERY_OFFSET, "reader", "stream") == 2
        assert client.query(rawstream.QUERY_SEQUENCE, "publisher", "stream") == 7


@since("0.2.0")
def test_a_message_of_amqp_1_0_has_its_sections(node, host_name):
    address = node.host, node.port
    with contextlib.closing(rawamqp1.Conn.open(address, host_name, "secret", hostname=f"vhost:{host_name}")) as conn:
        message = conn.session().receiver("/queues/amqp1").receive()
    assert (message.body, message.properties.subject) == (["a", "value"], "subject")


@since("0.2.0")
def test_collections_and_shovels_continue(node, host_name, until):
    with contextlib.closing(Host(node, host_name)) as host:
        host.mqtt().publish("documents", b'{"n": 3}', 1)
        assert [one["n"] for one in host.node.api().post(f"collections/{host_name}/documents/find")] == [0, 1, 2, 3]
        host.publish("", "to-shovel", b"new")
        assert arrival(host.conn, 1, "shovelled", until).body == b"new"


@since("0.3.0")
def test_series_have_the_readings_that_retention_deleted(node, host_name):
    (day,) = node.api().get(f"series/{host_name}/readings", field="temp", step="1d")
    assert [day[name] for name in ("count", "min", "max", "avg", "last")] == [3, 2, 9, 5, 9]


@since("0.3.0")
def test_a_quorum_queue_has_its_priorities(node, host_name):
    with contextlib.closing(Host(node, host_name)) as host:
        assert host.drain("quorum-priorities") == [b"31", b"9", b"1"]


@since("0.3.0")
def test_the_audit_trail_has_its_records(node):
    name = "member-audit.json" if node.source == "member" else "audit.json"
    written = json.loads((RELEASES / node.release / name).read_text())
    found = {one["id"]: one for one in node.api().get("audit")}
    assert {one["category"] for one in written} >= {"access", "configuration", "client"}
    assert [one for one in written if not one.items() <= found.get(one["id"], {}).items()] == []


@pytest.mark.parametrize("command", [["messages", "import"], ["publish", "--format", "json", "--queue"]],
                         ids=["import", "publish"])
def test_an_export_is_restored(command):
    with opened("data", HOUR, "0.3.0") as node, rawamqp.Conn.open(rawamqp.Target(node.host, node.port)) as conn:
        declare(conn, conn.channel(), "q")
        menzil(*command, "q", RELEASES / "0.3.0" / "export.jsonl", "--data-dir", node.data)
        first = conn.call(1, "basic.get", queue="q", no_ack=True)
        assert first.header_payload == rawamqp.encode_header(len(b"properties"), ALL_PROPERTIES)
        assert get_all(conn, 1, "q") == [b"", bytes(range(256)) * 300]


@pytest.mark.parametrize("release", ["0.2.0", "0.3.0"])
def test_an_outbox_is_sent(release, tmp_path):
    unpack("outbox", tmp_path / "outbox", release)
    with opened("data", HOUR, release) as node, rawamqp.Conn.open(rawamqp.Target(node.host, node.port)) as conn:
        declare(conn, conn.channel(), "q")
        menzil("publish", "--url", node.uri, "--key", "q", "--outbox", tmp_path / "outbox" / "outbox.db", input="3\n")
        assert get_all(conn, 1, "q") == [b"1", b"2", b"3"]
