"""The routes that list, index and query collections, on the SQLite sink, and `_mqtt` and `_amqp`."""

import base64
import contextlib
import http.client
import json
import socket
import sqlite3

import pytest

import rawmqtt
from conftest import declare, put
from mqtt_fixtures import durable
from mqtt_node import node  # noqa: F401
from support.readings import READINGS, add_rule, add_user, broker, fill, publish  # noqa: F401

AT = "collections/%2F/readings"
LOGIN = {"Authorization": "Basic Z3Vlc3Q6Z3Vlc3Q="}
QUERIES = [("find", {}), ("count", {}), ("aggregate", {"pipeline": []}), ("export", {})]


def statuses(api, collection):
    return {api.request("POST", f"collections/%2F/{collection}/{verb}", body).status for verb, body in QUERIES}


def sql(api, query):
    return api.request("POST", "sql/%2F", {"query": query})


@contextlib.contextmanager
def exporting(api, headers=LOGIN):
    with contextlib.closing(api.connect()) as connection:
        connection.request("POST", f"/api/{AT}/export", "{}", headers)
        with connection.getresponse() as response:
            assert response.status == 200
            yield response


def test_queries_see_acknowledged_messages(broker):
    api = broker.api()
    assert (api.post(f"{AT}/find"), api.post(f"{AT}/count")) == ([], {"count": 0})
    assert api.request("POST", f"{AT}/export").body == b""
    publish(broker, READINGS)
    found = api.post(f"{AT}/find")
    assert [{key: one[key] for key in one if key[0] != "_"} for one in found] == READINGS
    query = {"filter": {"temp": {"$gt": 0}}, "sort": {"temp": -1}, "skip": 1, "projection": {"temp": 1, "_id": 0}}
    assert api.post(f"{AT}/find", query) == [{"temp": 4}]
    assert api.post(f"{AT}/count", {"filter": {"room": "a"}}) == {"count": 2}
    pipeline = [{"$group": {"_id": "$room", "top": {"$max": "$temp"}}}, {"$sort": {"_id": 1}}]
    assert api.post(f"{AT}/aggregate", {"pipeline": pipeline}) == [{"_id": "a", "top": 9}, {"_id": "b", "top": 4}]
    export = api.request("POST", f"{AT}/export")
    assert export.headers.get_content_type() == "application/x-ndjson"
    assert [json.loads(line) for line in export.body.splitlines()] == found
    assert sql(api, "SELECT topic, count(*) AS n FROM readings GROUP BY 1").json == {
        "columns": ["topic", "n"], "rows": [["sensors/t", 3]]}


def test_a_form_is_read_as_json_and_sort_keys_keep_their_order(broker):
    publish(broker, READINGS)
    form = {"Content-Type": "application/x-www-form-urlencoded"}
    found = broker.api().request("POST", f"{AT}/find", '{"sort": {"temp": -1, "room": 1}}', form).json
    assert [one["temp"] for one in found] == [9, 4, -18.5]


def test_wrong_requests_name_their_mistake(broker):
    api = broker.api()
    for method, target, body, status, named in [
        ("POST", f"{AT}/find", "{", 400, "not_json"),
        ("POST", f"{AT}/count", "[]", 400, "not_json"),
        ("POST", f"{AT}/find", {"filter": {"a": {"$near": 1}}}, 400, "$near"),
        ("POST", f"{AT}/export", {"fliter": {}}, 400, "fliter"),
        ("POST", f"{AT}/aggregate", {"pipeline": [{"$lookup": {}}]}, 400, "$lookup"),
        ("POST", "collections/%2F/a%22b/find", {}, 400, "collection name"),
        ("POST", "collections/%2F/absent/find", {}, 404, "absent"),
        ("POST", "collections/%2F/READINGS/find", {}, 404, "READINGS"),
        ("POST", "collections/absent/readings/find", {}, 404, "vhost"),
        ("PUT", "collections/%2F/absent/indexes/a", None, 404, "absent"),
        ("PUT", "collections/%2F/_mqtt/indexes/a", None, 400, "cannot be changed"),
        ("DELETE", f"{AT}/indexes/absent", None, 404, "absent"),
        ("POST", "sql/%2F", {}, 400, "query"),
        ("POST", "sql/%2F", {"query": "SELEC 1"}, 400, "SELEC"),
    ]:
        answer = api.request(method, target, body)
        assert answer.status == status and named in answer.json["reason"], (target, body, answer)


def test_indexes_and_deletion(broker):
    api = broker.api()
    assert [api.request("PUT", f"{AT}/indexes/gps.lat").status for _ in range(2)] == [201, 204]
    publish(broker, READINGS)
    [listed] = api.get("collections/%2F")
    assert listed.pop("bytes") > 0
    assert listed == {"name": "readings", "count": 3, "indexes": ["gps.lat"], "backlog": 0, "refused": 0,
                      "dropped": 0, "not_json": 0, "bad_times": 0, "series_skipped": 0, "series_bytes": None,
                      "error": None}
    assert api.request("DELETE", f"{AT}/indexes/gps.lat").status == 204
    assert api.request("DELETE", AT).status == 400, "a rule names it"
    api.delete("ingest-rules/%2F/readings")
    assert api.get("collections/%2F", columns="count,indexes") == [{"count": 3, "indexes": []}]
    assert [api.request("DELETE", AT).status for _ in range(2)] == [204, 404]
    assert api.get("collections/%2F") == [] and statuses(api, "readings") == {404}


def test_permissions_are_those_of_a_queue_of_the_same_name(broker):
    api = broker.api()
    add_rule(api, "secrets", "secrets/#")
    publish(broker, READINGS, "secrets/t")
    assert sql(api, "SELECT count(*) FROM secrets").json["rows"] == [[3]]
    ada = add_user(api, "ada", read="^(readings|SECRETS)$")
    assert [one["name"] for one in ada.get("collections/%2F")] == ["readings"]
    names = ["readings", "secrets", "absent", "SECRETS", "_mqtt", "_amqp"]
    assert [statuses(ada, name) for name in names] == [{200}, {401}, {401}, {404}, {401}, {401}]
    tables = ["readings", "secrets", "SECRETS", "readings JOIN secrets", "absent", "main.absent"]
    assert [sql(ada, f"SELECT count(*) FROM {table}").status for table in tables] == [200, 401, 401, 401, 401, 401]
    assert sql(api, "SELECT count(*) FROM absent").status == 400
    changes = [("PUT", f"{AT}/indexes/a"), ("DELETE", f"{AT}/indexes/a"), ("DELETE", AT)]
    assert [ada.request(*change).status for change in changes] == [401, 401, 401]
    bob = add_user(api, "bob", read="", configure="^readings$")
    assert [bob.request(*change).status for change in changes] == [201, 204, 400]
    api.put("vhosts/other")
    assert ada.request("GET", "collections/other").status == 401


def test_queries_work_in_maintenance_and_during_alarms(broker):
    api = broker.api()
    publish(broker, READINGS)
    api.put("watermarks", {"memory_high_watermark": 0})
    api.put("maintenance")
    assert statuses(api, "readings") == statuses(api, "_amqp") == {200}
    assert sql(api, "SELECT count(*) FROM readings").json["rows"] == [[3]]


def test_a_lagging_sink_answers_503_with_the_lag(broker, until):
    api = broker.api()
    publish(broker, READINGS)
    assert api.post(f"{AT}/count") == {"count": 3}
    [log] = broker.data.rglob("*-wal")
    with contextlib.closing(sqlite3.connect(str(log).removesuffix("-wal"))) as database:
        database.execute("BEGIN IMMEDIATE")
        publish(broker, READINGS[:2])
        answer = api.request("POST", f"{AT}/find")
        assert (answer.status, answer.json["error"], answer.json["lag"]) == (503, "unavailable", 2)
        assert answer.headers["Retry-After"] == "1"
        assert api.get("collections/%2F", columns="count,backlog") == [{"count": 3, "backlog": 2}]
    until(lambda: api.request("POST", f"{AT}/count").json == {"count": 5})


def test_the_list_reports_an_unreachable_sink(node):
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        broker = node(ingest_url=f"postgres://menzil@127.0.0.1:{refusing.getsockname()[1]}/menzil")
        api = broker.api()
        add_rule(api, "readings", "sensors/#")
        publish(broker, READINGS)
        [listed] = api.get("collections/%2F")
        assert (listed["count"], listed["backlog"]) == (None, 3) and "refused" in listed["error"]
        answer = sql(api, "SELECT 1")
        assert answer.status == 400 and "psql" in answer.json["reason"]


def test_long_results_are_streamed(broker):
    api, count = broker.api(), fill(broker)
    assert len(api.post(f"{AT}/find", {"projection": {"n": 1}})) == 1000
    answer = api.request("POST", f"{AT}/find", {"limit": 10**9})
    assert answer.headers["Transfer-Encoding"] == "chunked"
    assert [one["n"] for one in answer.json] == list(range(count))
    with exporting(api) as unread:
        assert api.post(f"{AT}/count") == {"count": count}
        assert [json.loads(line)["n"] for line in unread] == list(range(count))
    for _ in range(6):
        with exporting(api) as abandoned:
            assert abandoned.read(1) == b"{", "abandoned exports gave their turns back"


def test_an_export_ends_with_the_permission(broker):
    api, count = broker.api(), fill(broker)
    add_user(api, "ada", read=".*")
    with exporting(api, {"Authorization": "Basic " + base64.b64encode(b"ada:pw").decode()}) as response:
        api.put("permissions/%2F/ada", {"configure": "", "write": "", "read": "^other$"})
        with pytest.raises(http.client.IncompleteRead) as failure:
            response.read()
    assert failure.value.partial.count(b"\n") < count


def state(broker, collection, kind, *fields, **conditions):
    query = {"filter": {"_kind": kind, **conditions}, "limit": 10**6}
    return [tuple(one.get(field) for field in fields)
            for one in broker.api().post(f"collections/%2F/{collection}/find", query)]


def test_mqtt_shows_durable_sessions_and_retained_messages(node):
    broker = node()
    worker, clean, sensor = broker.mqtt("worker", **durable(4)), broker.mqtt("clean"), broker.mqtt("sensor")
    for client in worker, clean:
        client.subscribe(("plant/+/alarm", 1))
    for room in 1, 2, 3:
        sensor.publish(f"plant/{room}/alarm", b'{"room": %d}' % room, 2)
    sensor.publish("plant/status", b"online", 1, retain=True)
    sensor.publish("plant/image", b"\xff\x00", 1, retain=True)
    worker.send_ack(rawmqtt.PUBACK, [worker.message() for _ in range(3)][1].packet_id)
    assert worker.ping()
    for _ in "unacknowledged", "ready after a crash":
        assert state(broker, "_mqtt", "retain", "topic", "payload", "encoding") == [
            ("plant/image", "/wA=", "base64"), ("plant/status", "online", None)]
        assert state(broker, "_mqtt", "sub", "client", "filter", "qos") == [("worker", "plant/+/alarm", 1)]
        assert state(broker, "_mqtt", "msg", "client", "seq", "topic", "payload", "qos") == [
            ("worker", room, f"plant/{room}/alarm", f'{{"room": {room}}}', 1) for room in (1, 3)]
        assert broker.api().post("collections/%2F/_mqtt/count") == {"count": 5}
        broker.crash()


def test_amqp_shows_durable_queues_and_persistent_messages(node):
    broker = node()
    api, conn = broker.api(), broker.amqp()
    channel, persistent = conn.channel(), {"content_type": "text/plain", "delivery_mode": 2}
    for name, is_durable in ("invoices", True), ("scratch", False):
        api.put(f"exchanges/%2F/{name}", {"type": "direct", "durable": is_durable})
        declare(conn, channel, name, durable=is_durable)
        api.post(f"bindings/%2F/e/invoices/q/{name}", {"routing_key": "k"})
        put(conn, name, b"invoice-1", b"invoice-2", b"invoice-3", props=persistent)
        put(conn, name, b"draft")
    conn.call(channel, "basic.get", queue="invoices", no_ack=True)
    conn.call(channel, "basic.get", queue="invoices")
    assert state(broker, "_amqp", "queue", "name") == [("invoices",)]
    assert state(broker, "_amqp", "exchange", "name", "type") == [("invoices", "direct")]
    assert state(broker, "_amqp", "bind", "exchange", "queue", "key") == [("invoices", "invoices", "k")]
    assert state(broker, "_amqp", "qmsg", "queue", "seq", "exchange", "rkey", "props", "body") == [
        ("invoices", seq, "", "invoices", "kAAKdGV4dC9wbGFpbgI=", body)
        for seq, body in [(2, "aW52b2ljZS0y"), (3, "aW52b2ljZS0z")]]
    assert api.post("collections/%2F/_amqp/count", {"filter": {"_kind": {"$in": ["queue", "qmsg"]}}}) == {"count": 3}
    untouched = conn.call(channel, "basic.get", queue="invoices")
    assert (untouched.body, untouched.redelivered) == (b"invoice-3", False)


def test_amqp_reads_long_queues_in_order_and_truncates_large_bodies(node):
    broker = node()
    conn, bodies = broker.amqp(), [b"%d" % n for n in range(2000)]
    channel = conn.channel()
    declare(conn, channel, "long")
    put(conn, "long", *bodies, b"x" * (3 << 19), props={"delivery_mode": 2})
    for _ in range(300):
        conn.call(channel, "basic.get", queue="long")
    for _ in "in memory", "on disk":
        found = state(broker, "_amqp", "qmsg", "body", "truncated_from", queue="long")
        assert [(base64.b64decode(body), size) for body, size in found] == [
            *((body, None) for body in bodies), (b"x" * (1 << 20), 3 << 19)]
        broker.crash()
