"""The audit trail: what is recorded, that it is durable and bounded, and how it is searched."""

import csv
import io
import json

import rawamqp
import rawstream
from cluster import Cluster
from command_line import Ctl, menzil
from conftest import declare, put
from mqtt_node import node  # noqa: F401
from support.amqp1 import session_on
from support.audit_trail import full_node, trail  # noqa: F401
from test_full_disk import Publisher, small_disk  # noqa: F401

EVERYTHING = {"configure": ".*", "write": ".*", "read": ".*"}
STREAM = {"x-queue-type": "stream"}


def address_of(conn):
    return "{}:{}".format(*conn.sock.getsockname())


def create_and_delete(conn, *queues):
    channel = conn.channel()
    for queue in queues:
        declare(conn, channel, queue)
        conn.call(channel, "queue.delete", queue=queue)


def test_changes_are_recorded_without_secrets_and_outlive_their_virtual_host(node, tmp_path):
    (tmp_path / "start.json").write_text(json.dumps({"vhosts": [{"name": "shop"}]}))
    server = node(definitions=tmp_path / "start.json")
    api = server.api()
    assert trail(api, "protocol") == [
        ("definitions.imported", "", "definitions"), ("vhost.created", "shop", "definitions")]
    Ctl(server)("add_user", "ada", "hunter2")
    assert trail(api, "user", "protocol", "address", action="user.created") == [
        ("user.created", "ada", "menzil-ctl", "local-socket", None)]
    api.put("permissions/shop/guest", EVERYTHING)
    api.put("topic-permissions/shop/ada", {"exchange": "amq.topic", "write": "^w", "read": "^r"})
    api.put("vhost-limits/shop/max-queues", {"value": 7})
    api.put("policies/shop/cap", {"pattern": "^q", "definition": {"max-length": 9}}, priority="forged")
    api.put("parameters/federation-upstream/shop/up", {"value": {"uri": "amqp://u:hunter2@127.0.0.1:1"}})
    api.put("queues/shop/q", {"durable": True})
    api.delete("queues/shop/q")
    assert api.request("DELETE", "policies/shop/absent").status == 404
    assert api.request("PUT", "policies/shop/bad", {"pattern": "(", "definition": {}}).status == 400
    api.delete("vhosts/shop")
    assert trail(api, "details", vhost="shop", user="guest")[:8] == [
        ("permission.created", "guest", EVERYTHING),
        ("topic.permission.created", "ada", {"exchange": "amq.topic", "write": "^w", "read": "^r"}),
        ("vhost.limits.set", "shop", {"max-queues": 7}),
        ("policy.set", "cap", {"pattern": "^q", "definition": {"max-length": 9}}),
        ("parameter.set", "up", {"component": "federation-upstream", "host": "127.0.0.1:1"}),
        ("queue.declared", "q", {"durable": True}),
        ("queue.deleted", "q", {"messages": 0}),
        ("vhost.deleted", "shop", {})]
    everything = api.get("audit")
    assert "hunter2" not in json.dumps(everything)
    assert all(one["address"].startswith("127.0.0.1:") for one in everything if one["protocol"] == "http")

    menzil("backup", tmp_path / "backup", "--data-dir", server.data)
    menzil("restore", tmp_path / "backup", "--data-dir", tmp_path / "restored")
    server.stop()
    server.data = tmp_path / "restored"
    server.start()
    assert server.api().get("audit")[-len(everything):] == everything


def test_purges_and_deletions_are_recorded_in_every_protocol(node):
    server = node(stream="127.0.0.1:0")
    api, conn = server.api(), server.amqp()
    channel = conn.channel()
    declare(conn, channel, "q")
    put(conn, "q", b"1", b"2")
    conn.call(channel, "queue.purge", queue="q")
    conn.call(channel, "exchange.declare", exchange="x", type="direct")
    conn.call(channel, "exchange.delete", exchange="x")
    assert trail(api, "user", "protocol", "address", "details") == [
        ("queue.purged", "q", "guest", "amqp091", address_of(conn), {"messages": 2}),
        ("exchange.deleted", "x", "guest", "amqp091", address_of(conn), {})]

    # None of these is recorded: an exclusive, an auto-delete and a missing queue, and a refusal.
    conn.call(channel, "queue.declare", queue="own", exclusive=True)
    conn.call(channel, "queue.purge", queue="own")
    conn.call(channel, "queue.delete", queue="own")
    declare(conn, channel, "auto", auto_delete=True)
    conn.call(channel, "basic.consume", queue="auto", consumer_tag="c")
    conn.call(channel, "basic.cancel", consumer_tag="c")
    conn.call(channel, "queue.delete", queue="missing")
    put(conn, "q", b"3")
    assert api.request("DELETE", "queues/%2F/q", **{"if-empty": "true"}).status == 400

    api.post("queues/%2F/q/replay")
    session_on(server).manage("DELETE", "/queues/q")
    declare(conn, channel, "s", arguments=STREAM)
    put(conn, "s", b"1", b"2")
    api.put("queues/%2F/s/stream/offsets/reader", {"offset": 1})
    api.post("queues/%2F/s/stream/truncate", {"before": 1})
    rawstream.Client.open(server.place("stream")).call(rawstream.DELETE, rawstream.string("s"))
    sensor = server.mqtt("sensor")
    sensor.publish("a/b", b"1", 1, retain=True)
    api.delete("mqtt/retained/%2F", filter="a/#")
    api.delete("mqtt/sessions/%2F/sensor")
    assert trail(api, "protocol", "details")[2:] == [
        ("messages.replayed", "q", "http", {"replayed": 0}),
        ("queue.deleted", "q", "amqp10", {"messages": 1}),
        ("stream.offset.set", "s", "http", {"consumer": "reader", "offset": 1}),
        ("stream.truncated", "s", "http", {"before": 1, "removed": 1}),
        ("queue.deleted", "s", "stream", {"messages": 1}),
        ("retained.deleted", "", "http", {"filter": "a/#", "deleted": 1}),
        ("session.deleted", "sensor", "http", {})]


def test_actions_on_messages_are_recorded_but_not_their_dry_runs(node):
    server = node()
    api, conn = server.api(), server.amqp()
    channel = conn.channel()
    for queue, arguments in ("a", {}), ("b", {}), ("s", STREAM):
        declare(conn, channel, queue, arguments=arguments)
    put(conn, "a", b"1", b"2", props={"delivery_mode": 2})
    put(conn, "s", b"1")
    api.post("message-traces/%2F", {"kind": "queue", "name": "a", "seconds": 60})
    api.post("queues/%2F/a/move", {"to": "b", "dry_run": True})
    api.post("queues/%2F/a/move", {"to": "b", "filter": {"key": None, "header": []}})
    api.get("queues/%2F/b/export")
    for mode in "ack_requeue_true", "ack_requeue_false":
        api.post("queues/%2F/b/get", {"count": 1, "ackmode": mode, "encoding": "auto"})
    api.post("queues/%2F/b/delete-messages")
    api.put("queues/%2F/s/stream/offsets/reader", {"offset": 0})
    for is_dry_run in "true", "false":
        api.post("queues/%2F/s/stream/offsets/reader/reset", {"to": "first"}, dry_run=is_dry_run)
    assert trail(api, "details", action="messages") == [
        ("messages.moved", "a", {"to": "b", "affected": 2}),
        ("messages.exported", "b", {}),
        ("messages.requeued", "b", {"messages": 1}),
        ("messages.consumed", "b", {"messages": 1}),
        ("messages.deleted", "b", {"affected": 1})]
    assert trail(api, action="trace") + trail(api, action="stream.offset.reset") == [
        ("trace.started", ""), ("stream.offset.reset", "s")]

    policy = {"pattern": "x", "definition": {"max-length": 1}}
    api.put("exchanges/%2F/later", {"type": "x-delayed-message", "arguments": {"x-delayed-type": "direct"}})
    api.post("control/set-policy", {"name": "p", "operator": True, **policy})
    api.post("control/clear-policy", {"name": "p", "operator": True})
    api.post("control/cancel-delays", {"exchange": "later", "ids": [1]})
    api.post("delays/%2F/later/cancel", {"ids": [1]})
    assert trail(api, "details")[-4:] == [
        ("policy.operator.set", "p", policy), ("policy.operator.cleared", "p", {}),
        *[("delayed.deleted", "later", {"cancelled": 0})] * 2]


def test_an_acknowledged_action_has_exactly_one_record_after_a_crash(node):
    server, expected = node(), []
    for number in range(2):
        # The second deletion falls into the collector's pause, so only the virtual host's log has it.
        create_and_delete(server.amqp(), f"a{number}", f"b{number}")
        server.api().put(f"policies/%2F/p{number}", {"pattern": "x", "definition": {"max-length": 1}})
        server.crash()
        expected += [("queue.deleted", f"a{number}"), ("queue.deleted", f"b{number}"), ("policy.set", f"p{number}")]
        assert trail(server.api()) == expected
    server.api().put("users/ada", {"password": "", "tags": ""})
    server.crash()
    assert trail(server.api()) == [*expected, ("user.created", "ada"), ("user.tags.set", "ada")]


def test_a_loop_of_deletions_evicts_only_its_own_category_and_the_trail_is_searched(node):
    server = node(audit_records_max=10)
    api, conn = server.api(), server.amqp()
    api.put("users/ada", {"password": "", "tags": ""})
    channel = conn.channel()
    for number in range(2499):
        conn.send(channel, "queue.declare", queue=f"q{number}", durable=True, nowait=True)
        conn.send(channel, "queue.delete", queue=f"q{number}", nowait=True)
    create_and_delete(conn, "=1+1\x1b[2J")
    status = {one["name"]: (one["records"], one["evicted"]) for one in api.get("audit/status")["categories"]}
    assert status == {"access": (2, 0), "configuration": (0, 0), "operation": (0, 0), "client": (10, 2490)}

    assert trail(api, object="q2498") == trail(api, search="Q2498") == [("queue.deleted", "q2498")]
    assert (len(trail(api, action="user")), trail(api, action="use"), trail(api, user="ada")) == (2, [], [])
    created = api.get("audit")[-1]["time"]
    assert (len(trail(api, since=created)), trail(api, until=created), trail(api, until="1d")) == (12, [], [])
    assert "since: expected a time" in api.request("GET", "audit", since="yesterday").json["reason"]

    def audit(*words):
        return menzil("audit", "--data-dir", server.data, *words)

    last_page = audit("--json", "--limit", 5, "--page", 3).splitlines()
    assert [json.loads(line)["action"] for line in last_page] == ["user.tags.set", "user.created"]
    assert "=1+1\\u{1b}[2J" in audit("--by", "guest", "--vhost", "/", "--since", "1h")
    rows = list(csv.DictReader(io.StringIO(audit("--csv", "--action", "queue"))))
    assert (len(rows), rows[0]["object"], rows[0]["details"]) == (10, "'=1+1\\u{1b}[2J", "messages=0")


def test_deletions_on_a_full_disk_succeed_and_are_recorded_once_there_is_room(full_node, until):
    api, conn = full_node.api(), full_node.amqp()
    channel = conn.channel()
    for queue in "q", "other":
        declare(conn, channel, queue)
    api.put("users/ada", {"password": "", "tags": ""})
    publisher = Publisher(full_node)
    publisher.fill()
    publisher.conn.abort()
    api.delete("users/ada")
    api.delete("queues/%2F/other")
    conn.call(channel, "queue.purge", queue="q")
    expected = [("user.deleted", "ada"), ("queue.deleted", "other"), ("queue.purged", "q")]
    until(lambda: trail(api)[2:] == expected, "the records")


def test_every_node_has_the_same_trail_with_the_address_of_a_forwarded_client(until):
    with Cluster() as cluster:
        cluster.wait_until_replicated()
        leader, (entry, other) = cluster.leader(), cluster.followers()
        entry.api().put("users/ada", {"password": "", "tags": ""})
        entry.api().put("policies/%2F/p", {"pattern": "x", "definition": {"max-length": 1}})
        assert trail(other.api())[-1] == ("policy.set", "p")
        assert all(one["address"].startswith("127.0.0.1:") for one in other.api().get("audit", user="guest"))

        entry.api().put("vhosts/shop")
        until(lambda: entry.api().request("PUT", "queues/shop/q", {"durable": True}).status < 300)
        entry.api().delete("queues/shop/q/contents")
        other.api().delete("vhosts/shop")
        assert trail(leader.api(), action="queue.purged") == [("queue.purged", "q")]

        conn = rawamqp.Conn.open(entry.target())
        create_and_delete(conn, "a", "b")
        leader.kill()
        expected = [("queue.deleted", queue, address_of(conn)) for queue in "ab"]
        cluster.leader(), cluster.leader(None)
        until(lambda: trail(other.api(), "address", action="queue.deleted") == expected, "the records")
        assert entry.api().get("audit") == other.api().get("audit")


def test_the_record_of_a_deleted_queue_counts_unacknowledged_messages_and_delayed_retries(node):
    server = node()
    with server.amqp() as conn:
        channel = conn.channel()
        retries = {"x-queue-type": "quorum", "x-delayed-retry-type": "all", "x-delayed-retry-min": 3_600_000}
        declare(conn, channel, "q", arguments=retries)
        put(conn, "q", b"delayed", b"unacknowledged", b"ready")
        for _ in range(2):
            conn.send(channel, "basic.get", queue="q")
            conn.expect(channel, "basic.get-ok")
        conn.send(channel, "basic.reject", delivery_tag=1, requeue=True)
        conn.call(channel, "queue.delete", queue="q")
    assert trail(server.api(), "details") == [("queue.deleted", "q", {"messages": 3})]
