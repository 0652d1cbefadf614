"""No action outruns its audit record, and nobody evicts the records of others."""

import contextlib
import json
import os
import pwd

import pytest

from command_line import Ctl, menzil
from conftest import declare, put
from management import Api
from mqtt_node import SYNCS, node  # noqa: F401
from support.audit_trail import full_node, trail  # noqa: F401
from test_access import rabbit_hash
from test_full_disk import Publisher, small_disk  # noqa: F401


def reader(api, user, vhost):
    """A user who may only read the queue `q`."""
    api.put(f"vhosts/{vhost}")
    api.put(f"queues/{vhost}/q", {"durable": True})
    api.put(f"users/{user}", {"password_hash": rabbit_hash("sha256"), "tags": "management"})
    api.put(f"permissions/{vhost}/{user}", {"configure": "^$", "write": "^$", "read": "^q$"})
    return api.as_user(user, "pw")


@pytest.mark.parametrize("users, vhosts", [("a", ["v"]), ("a", ["%2F", "v", "w", "x"]), ("abcde", ["v"])])
def test_a_user_or_virtual_host_evicts_only_its_own_records(node, users, vhosts):
    api = node(audit_records_max=10).api()
    clients = [(reader(api, user, vhost), vhost) for user in users for vhost in vhosts]
    api.put("queues/%2F/pay", {"durable": True})
    for _ in range(5):
        api.delete("queues/%2F/pay/contents")
    before = api.get("audit", user="guest", vhost="/")
    for client, vhost in clients:
        client.delete(f"queues/{vhost}/q/contents")
        for _ in range(15):
            client.post(f"queues/{vhost}/q/delete-messages", {"count": 0})
    assert api.get("audit", user="guest", vhost="/") == before
    assert len(trail(api, action="queue.purged", object="q")) == len(clients)
    counts = next(one for one in api.get("audit/status")["categories"] if one["name"] == "operation")
    assert counts["records"] <= 30
    assert counts["records"] + counts["evicted"] == 17 * len(clients) + 6


def test_a_move_that_a_crash_interrupts_has_a_record(node, until):
    server = node()
    conn = server.amqp()
    channel = conn.channel()
    for queue in "a", "b":
        declare(conn, channel, queue)
    put(conn, "a", *[b"x"] * 5000, props={"delivery_mode": 2})
    api = Api(server.data / "menzil.sock", user=None)
    with contextlib.closing(api.connect()) as request, server.fault(SYNCS, "delay_enter=500ms"):
        request.request("POST", "/api/queues/%2F/a/move", json.dumps({"to": "b"}))
        until(lambda: api.get("queues/%2F/b")["messages"], "the first moved message", pause=0.01)
        server.kill9()
    server.start()
    [record] = api.get("audit", action="messages.moved")
    assert record["details"]["to"] == "b"
    assert record["details"].get("outcome") == (None if "affected" in record["details"] else "unknown")


def test_a_refused_request_leaves_no_record_and_frees_no_id(node):
    api = node().api()
    for level in "warn", "loud", "info":
        api.request("PUT", "log-level", {"level": level})
    assert [(one["id"], one["details"]) for one in api.get("audit")] == [(3, {"level": "info"}), (1, {"level": "warn"})]


def test_stopping_traffic_and_taking_data_out_are_recorded_with_the_system_user(node, tmp_path):
    server = node()
    ctl = Ctl(server)
    with contextlib.closing(server.amqp().sock):
        ctl("close_all_connections", "maintenance")
    ctl("export_definitions", "-")
    menzil("backup", tmp_path / "backup", "--data-dir", server.data)
    ctl("stop_app")
    ctl("reset")
    server.crash()
    records = server.api().get("audit")
    assert {one["action"] for one in records} >= {
        "connection.closed", "definitions.exported", "backup.exported", "node.drained", "node.data.deleted"}
    assert {one["details"]["system_user"] for one in records} == {pwd.getpwuid(os.getuid()).pw_name}


def test_unbinding_is_recorded_except_for_exclusive_queues(node):
    server = node()
    conn = server.amqp()
    channel = conn.channel()
    for queue in "q", "own":
        declare(conn, channel, queue, exclusive=queue == "own")
        for method in "queue.bind", "queue.unbind", "queue.unbind":
            conn.call(channel, method, queue=queue, exchange="amq.topic", routing_key="k")
    for method in "exchange.bind", "exchange.unbind":
        conn.call(channel, method, destination="amq.fanout", source="amq.topic", routing_key="#")
    assert trail(server.api(), "details") == [
        ("binding.deleted", "amq.topic", {"kind": "q", "destination": "q", "routing_key": "k"}),
        ("binding.deleted", "amq.topic", {"kind": "e", "destination": "amq.fanout", "routing_key": "#"})]


def test_a_record_has_the_changed_values(node):
    server = node()
    api, host = server.api(), f"{server.host}:{server.port}"
    rule = {"collection": "docs", "topic": "#", "max_documents": 1}
    api.put("ingest-rules/%2F/rule", rule)
    api.post("vhosts/%2F/deletion/protection")
    api.put("parameters/shovel/%2F/out", {"value": {
        "src-uri": "amqp://", "src-queue": "a", "dest-uri": f"amqp://u:hunter2@{host}?heartbeat=5", "dest-queue": "b"}})
    assert trail(api, "details") == [
        ("ingest.rule.set", "rule", rule),
        ("vhost.updated", "/", {"protected_from_deletion": True}),
        ("parameter.set", "out", {"component": "shovel", "src-queue": "a", "dest-queue": "b", "dest-host": host})]


def test_a_full_disk_lets_an_operator_export_and_delete(full_node, until):
    api, conn = full_node.api(), full_node.amqp()
    declare(conn, conn.channel(), "q")
    publisher = Publisher(full_node)
    publisher.fill()
    publisher.conn.abort()
    api.get("definitions")
    assert api.request("POST", "queues/%2F/missing/delete-messages").status == 404
    assert api.post("queues/%2F/q/delete-messages", {"count": 1})["affected"] == 1
    api.delete("queues/%2F/q/contents")
    expected = [("definitions.exported", ""), ("messages.deleted", "q"), ("queue.purged", "q")]
    until(lambda: trail(api) == expected, "the records")
    assert trail(api, "details")[1][2] == {"affected": 1}


def test_a_stop_on_a_full_disk_logs_the_records_that_it_cannot_commit(full_node):
    conn = full_node.amqp()
    channel = conn.channel()
    for queue in "q", "empty", "last":
        declare(conn, channel, queue)
    publisher = Publisher(full_node)
    publisher.fill()
    publisher.conn.abort()
    # These fill the outbox of the virtual host.
    for _ in range(2100):
        conn.call(channel, "queue.purge", queue="empty")
    conn.call(channel, "queue.purge", queue="last")
    conn.abort()
    full_node.stop()
    assert any("queue.purged" in line and "last" in line for line in full_node.logged().splitlines())
