"""Which messages become documents, and what happens when a sink is slow, dead or restored."""

import json
import os
import pathlib
import shutil
import signal
import subprocess

import pika
import pytest
import redis

import install
from mqtt_fixtures import durable
from mqtt_node import node, puback  # noqa: F401
from support.ingest import find, postgres, postgres_server, put_rule, sink, values  # noqa: F401

QUOTA_EXCEEDED, NO_SUBSCRIBERS = 0x97, 0x10
PERSISTENT = pika.BasicProperties(delivery_mode=2)


def channel_of(own):
    channel = pika.BlockingConnection(pika.ConnectionParameters(own.host, own.port)).channel()
    channel.confirm_delivery()
    return channel


def listed(own, collection):
    return next(one for one in own.api().get("collections/%2F") if one["name"] == collection)


def mosquitto_pub(own, topic, payload):
    subprocess.run(["mosquitto_pub", "-p", str(own.mqtt_port), "-q", "1", "-t", topic, "-m", payload], check=True)


def curl(own, route, body=None):
    command = ["curl", "-sSf", "-u", "guest:guest", f"http://{own.host}:{own.ports['http']}/api/{route}"]
    return json.loads(subprocess.check_output(command + (["-d", body] if body else []), timeout=60))


@pytest.mark.parametrize("crashes", [False, True])
def test_five_publishes_and_three_queries(node, sink, crashes, monkeypatch):
    monkeypatch.setenv("MENZIL_INGEST", "sensors/#:sensor_readings,fleet/+/pos:pings")
    own = node(**sink)
    for topic, payload in [
        ("sensors/greenhouse/temp", '{"value": 27.3, "unit": "C"}'),
        ("sensors/greenhouse/humidity", '{"value": 71, "unit": "%"}'),
        ("sensors/garage/temp", "18.9"),
        ("fleet/u42/pos", '{"lat": 41.0151, "lon": 28.9795, "speed": 34}'),
        ("chat/general", '{"msg": "not mapped"}'),
    ]:
        mosquitto_pub(own, topic, payload)
    if crashes:
        own.crash()
    assert [(one["name"], one["count"]) for one in curl(own, "collections/%2F")] == [
        ("pings", 1), ("sensor_readings", 3)]
    readings = curl(own, "collections/%2F/sensor_readings/find", "{}")
    ids, times = ([one.pop(field) for one in readings] for field in ("_id", "_received_at"))
    assert ids == sorted(set(ids)) and ids[-1] < 2**53 and times == [one // 1000 for one in ids]
    assert readings == [
        {"value": 27.3, "unit": "C", "_topic": "sensors/greenhouse/temp"},
        {"value": 71, "unit": "%", "_topic": "sensors/greenhouse/humidity"},
        {"payload": 18.9, "_topic": "sensors/garage/temp"},
    ]
    warm = curl(own, "collections/%2F/sensor_readings/find", '{"filter": {"value": {"$gte": 25}}}')
    assert [(one["_topic"], one["value"]) for one in warm] == [
        ("sensors/greenhouse/temp", 27.3), ("sensors/greenhouse/humidity", 71)]
    (ping,) = curl(own, "collections/%2F/pings/find", "{}")
    assert (ping["lat"], ping["lon"], ping["speed"], ping["_topic"]) == (41.0151, 28.9795, 34, "fleet/u42/pos")
    own.crash()
    assert values(own, "sensor_readings", "_id") == ids


def test_one_publish_reaches_mqtt_redis_a_queue_and_a_collection(node):
    own = node(ingest="sensors/#:sensor_readings", resp="127.0.0.1:0")
    host, port = own.place("resp")
    topic, payload = "sensors/boiler/temp", '{"value": 91.5, "unit": "C"}'
    channel = channel_of(own)
    channel.queue_declare("temp-alerts", durable=True)
    channel.queue_bind("temp-alerts", "amq.topic", "sensors.*.temp")
    subscriber = own.mqtt("live")
    subscriber.subscribe(("sensors/+/temp", 1))
    pubsub = redis.Redis(host, port, decode_responses=True).pubsub()
    pubsub.psubscribe("sensors/*")
    assert pubsub.get_message(timeout=60)["type"] == "psubscribe"
    command = ["redis-cli", "-p", str(port), "subscribe", topic]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as cli:
        try:
            assert [cli.stdout.readline().strip() for _ in range(3)] == ["subscribe", topic, "1"]
            mosquitto_pub(own, topic, payload)
            assert [cli.stdout.readline().strip() for _ in range(3)] == ["message", topic, payload]
        finally:
            cli.kill()
    assert pubsub.get_message(timeout=60)["data"] == payload
    assert subscriber.payloads(1) == [payload.encode()]
    redis.Redis(host, port).publish("sensors/boiler/pressure", '{"value": 2}')
    own.crash()
    assert channel_of(own).basic_get("temp-alerts")[2] == payload.encode()
    assert values(own, "sensor_readings", "value") == [91.5, 2]


def test_a_publish_is_one_record_and_is_stored_once_in_each_collection(node):
    own = node(ingest="a/#:one,a/+:one,#:two")
    put_rule(own, "by-key", collection="one", exchange="amq.topic", binding_key="a.*")
    put_rule(own, "three", exchange="amq.topic")
    channel = channel_of(own)
    channel.queue_declare("q", durable=True)
    channel.queue_bind("q", "amq.topic", "a.#")
    assert puback(own.mqtt(level=5), "a/b", b"1") == 0
    channel.basic_publish("amq.topic", "a.c", b"2")
    assert values(own, "one", "_topic") == values(own, "two", "_topic") == ["a/b", "a/c"]
    assert [(one["_exchange"], one["_routing_key"], "_topic" in one) for one in find(own, "three")] == [
        ("amq.topic", "a.b", False), ("amq.topic", "a.c", False)]
    own.kill9()
    dump = subprocess.check_output([os.environ["INTEROP_BINARY"], "journal", "dump", own.data], text=True)
    assert len([line for line in dump.splitlines() if "published" in line.lower()]) == 2, dump
    own.start()
    assert [one["name"] for one in own.api().get("queues")] == ["q"]
    assert channel_of(own).queue_declare("q", passive=True).method.message_count == 1, "the second was transient"


def test_every_kind_of_publish_is_on_disk_when_it_is_acknowledged(node, postgres):
    own = node(ingest="t/#:all", ingest_url=postgres.url)
    assert find(own, "all") == []
    postgres.kill9()
    client, channel = own.mqtt(level=5), channel_of(own)
    for qos in (0, 1, 2):
        client.publish("t/mqtt", b"%d" % qos, qos)
    channel.basic_publish("amq.topic", "t.transient", b"3", mandatory=True)
    channel.basic_publish("amq.topic", "t.large", b'"%s"' % (b"x" * 3_000_000), PERSISTENT)
    transactional = channel.connection.channel()
    transactional.tx_select()
    transactional.basic_publish("amq.topic", "t.rolled-back", b"0")
    transactional.tx_rollback()
    transactional.basic_publish("amq.topic", "t.tx", b"4")
    transactional.basic_publish("amq.topic", "t.tx", b"5")
    transactional.tx_commit()
    own.crash()
    own.stop()
    own.start()
    postgres.start()
    assert values(own, "all") == [0, 1, 2, 3, "x" * 3_000_000, 4, 5]


def test_a_topic_rule_sees_what_a_subscriber_sees(node, until):
    own = node(ingest="#:all,$SYS/broker/version:system", mqtt_sys_interval_seconds=1)
    subscriber = own.mqtt("subscriber")
    subscriber.subscribe(("#", 1))
    channel = channel_of(own)
    channel.exchange_declare("front", "fanout")
    channel.exchange_bind("amq.topic", "front")
    channel.exchange_declare("later", "x-delayed-message", arguments={"x-delayed-type": "fanout"})
    channel.exchange_bind("amq.topic", "later")
    channel.queue_declare("dying", arguments={"x-message-ttl": 0, "x-dead-letter-exchange": "amq.topic"})
    steps = [
        lambda: own.mqtt().publish("retained", b"1", 1, retain=True),
        lambda: own.mqtt().publish("l/" * 150 + "ong", b"2", 1),
        lambda: channel.basic_publish("front", "through.front", b"3"),
        lambda: channel.basic_publish("later", "due", b"4", pika.BasicProperties(headers={"x-delay": 20})),
        lambda: channel.basic_publish("", "dying", b"5"),
        lambda: own.mqtt("gone", will=("will", b"6", 1, False)).abort(),
    ]
    topics = []
    for step in steps:
        step()
        topics.append(subscriber.message(finish=True).topic)
    channel.basic_publish("amq.direct", "elsewhere", b"0")
    assert values(own, "all", "_topic") == topics
    assert values(own, "all") == [1, 2, 3, 4, 5, 6]
    until(lambda: find(own, "system"))


def test_a_will_that_a_crash_left_is_stored(node, until):
    own = node(ingest="will:wills")
    _connected = own.mqtt("sensor", will=("will", b"1", 1, False), **durable(4))
    own.crash()
    until(lambda: values(own, "wills") == [1])
    own.crash()
    assert values(own, "wills") == [1]


def test_an_exchange_rule_acts_whenever_its_exchange_exists(node):
    own = node()
    put_rule(own, "paid", exchange="orders", binding_key="paid")
    put_rule(own, "fanned", exchange="amq.fanout", binding_key="")
    put_rule(own, "direct", exchange="amq.default", binding_key="jobs")
    channel = channel_of(own)
    channel.queue_declare("rest")
    channel.queue_bind("rest", "amq.fanout")
    for number in (b"1", b"2"):
        channel.exchange_declare("orders", "direct", arguments={"alternate-exchange": "amq.fanout"})
        channel.basic_publish("orders", "paid", number)
        channel.basic_publish("orders", "refunded", b"0")
        channel.exchange_delete("orders", if_unused=True)
    channel.basic_publish("", "jobs", b"3", mandatory=True)
    with pytest.raises(pika.exceptions.UnroutableError):
        channel.basic_publish("", "other", b"0", mandatory=True)
    assert (values(own, "paid"), values(own, "fanned"), values(own, "direct")) == ([1, 2], [1, 0, 2, 0], [3])
    assert channel.queue_declare("rest", passive=True).method.message_count == 4


def test_a_rule_applies_from_its_creation_to_its_deletion(node, sink):
    own = node(**sink)
    client = own.mqtt(level=5)
    assert puback(client, "t", b"1") == NO_SUBSCRIBERS
    put_rule(own, "c", topic="t")
    assert puback(client, "t", b"2") == 0
    assert own.api().request("DELETE", "collections/%2F/c").status == 400
    own.api().delete("ingest-rules/%2F/c")
    assert puback(client, "t", b"3") == NO_SUBSCRIBERS
    own.crash()
    assert values(own, "c") == [2]
    own.api().delete("collections/%2F/c")
    assert own.api().get("collections/%2F") == []
    put_rule(own, "c", topic="t")
    own.crash()
    own.mqtt().publish("t", b"4", 1)
    assert values(own, "c") == [4]


def test_a_refused_publish_is_in_no_collection_so_that_its_repetition_is_stored_once(node):
    own = node(ingest="t:c")
    channel = channel_of(own)
    channel.queue_declare("full", arguments={"x-max-length": 0, "x-overflow": "reject-publish"})
    channel.queue_bind("full", "amq.topic", "t")
    assert puback(own.mqtt(level=5), "t", b"1") == QUOTA_EXCEEDED
    with pytest.raises(pika.exceptions.NackError):
        channel.basic_publish("amq.topic", "t", b"2")
    client = own.mqtt()
    client.publish("t", b"3")
    client.ping()
    assert values(own, "c") == [3], "nobody repeats QoS 0"


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP])
def test_a_dead_sink_costs_publishers_nothing_until_the_backlog_is_full(node, postgres, until, how):
    own = node(ingest_url=postgres.url, ingest_wait_seconds=1)
    put_rule(own, "strict", topic="strict", backlog_max=50)
    put_rule(own, "lossy", topic="lossy", backlog_max=50, overflow="drop")
    until(lambda: own.api().request("POST", "collections/%2F/lossy/count").status == 200)
    postgres.send(how)
    client = own.mqtt(level=5)
    try:
        assert [puback(client, "strict", b"%d" % n) for n in range(52)] == [0] * 50 + [QUOTA_EXCEEDED] * 2
        assert all(puback(client, "lossy", b"%d" % n) < 0x80 for n in range(53))
        with pytest.raises(pika.exceptions.NackError):
            channel_of(own).basic_publish("amq.topic", "strict", b"0")
        answer = own.api().request("POST", "collections/%2F/strict/find")
        assert (answer.status, answer.json["lag"]) == (503, 50)
        metrics = own.api().request("GET", "/metrics/per-object").body.decode()
        assert 'menzil_ingest_refused_total{vhost="/",collection="strict"} 3\n' in metrics
        assert 'menzil_ingest_dropped_total{vhost="/",collection="lossy"} 3\n' in metrics
        until(lambda: "collection=lossy count=" in own.logged())
        until(lambda: any(alert["key"] == "vhost:/:collection:lossy:messages_discarded"
                          for alert in own.api().get("alerts")["alerts"]))
        if how == signal.SIGKILL:
            until(lambda: "publishes are refused" in own.logged())
            until(lambda: {("collection_backlog", "strict"), ("messages_discarded", "lossy")} <= {
                (one["kind"], one["object"]) for one in own.api().get("doctor")["findings"]})
    finally:
        postgres.kill9() if how == signal.SIGKILL else postgres.send(signal.SIGCONT)
    postgres.start()
    until(lambda: all(one["count"] == 50 for one in own.api().get("collections/%2F")))
    assert values(own, "strict") == values(own, "lossy") == list(range(50))
    assert puback(client, "strict") == 0
    assert postgres.psql("select topic, doc->>'payload' from menzil.lossy order by id limit 1") == ["lossy|0"]


def test_retention_deletes_the_oldest_documents(node, sink, until):
    own = node(**sink)
    put_rule(own, "few", topic="t", max_documents=3)
    put_rule(own, "small", topic="t", max_bytes=500)
    put_rule(own, "young", topic="t", max_age_seconds=1)
    own.mqtt().publish_all([("t", b"%d" % number) for number in range(100)])
    assert values(own, "few") == [97, 98, 99]
    small = values(own, "small")
    assert small == list(range(100))[-len(small):] and 400 < listed(own, "small")["bytes"] <= 500
    until(lambda: find(own, "young") == [])


def test_a_new_virtual_host_does_not_inherit_documents(node, postgres):
    own = node(ingest_url=postgres.url)
    for number in (1, 2):
        own.api().put("vhosts/shop")
        assert own.api().get("ingest-rules/shop") == []
        put_rule(own, "c", "shop", exchange="amq.direct")
        own.api().post("exchanges/shop/amq.direct/publish",
                       {"routing_key": "k", "payload": str(number), "payload_encoding": "string", "properties": {}})
        postgres.start()
        assert values(own, "c", vhost="shop") == [number]
        postgres.kill9()
        own.api().delete("vhosts/shop")
        own.crash()


@pytest.mark.parametrize("offset", ["+0", "-1h"])
def test_after_a_restore_the_sink_skips_nothing_and_reuses_no_id(node, postgres, tmp_path, monkeypatch, offset):
    own = node(ingest="t:c", ingest_url=postgres.url)
    assert find(own, "c") == []
    postgres.kill9()
    own.mqtt().publish("t", b"1", 1)
    own.stop()
    shutil.copytree(own.data, tmp_path / "earlier")
    postgres.start()
    own.start()
    own.mqtt().publish("t", b"2", 1)
    assert values(own, "c") == [1, 2]
    own.stop()
    postgres.kill9()
    own.data = tmp_path / "earlier"
    install.debian(("faketime", "faketime"))
    with monkeypatch.context() as patch:
        patch.setenv("LD_PRELOAD", str(next(pathlib.Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))))
        patch.setenv("FAKETIME", offset)
        patch.setenv("FAKETIME_DONT_FAKE_MONOTONIC", "1")
        own.start()
    own.mqtt().publish_all([("t", b"3"), ("t", b"4")])
    postgres.start()
    own.api().put("collections/%2F/_owner")
    assert values(own, "c") == [1, 2, 3, 4]
    own.crash()
    own.mqtt().publish("t", b"5", 1)
    assert values(own, "c") == [1, 2, 3, 4, 5]
    assert len(set(values(own, "c", "_id"))) == 5
    assert "the collection is newer than the journal" in own.logged()
    assert "lacks documents" not in own.logged()


def test_a_sink_that_lost_documents_is_reported(node, sink, request):
    own = node(ingest="t:c", **sink)
    own.mqtt().publish("t", b"1", 1)
    assert values(own, "c") == [1]
    if sink:
        request.getfixturevalue("postgres").psql("drop table menzil.c")
    else:
        own.stop()
        shutil.rmtree(own.data / "collections")
        subprocess.run([os.environ["INTEROP_BINARY"], "journal", "repair", own.data], check=True)
        own.start()
    own.mqtt().publish("t", b"2", 1)
    assert (values(own, "c"), listed(own, "c")["count"]) == ([2], 1)
    assert "the collection lacks documents that were stored earlier" in own.logged()


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_an_older_database_is_reported_although_messages_wait(node, postgres, tmp_path, has_checkpoint):
    own = node(ingest="t:c", ingest_url=postgres.url)
    own.mqtt().publish("t", b"1", 1)
    assert values(own, "c") == [1]
    dump = tmp_path / "dump"
    subprocess.run([postgres.programs / "pg_dump", "-Fc", "-n", "menzil", "-f", dump, postgres.url], check=True)
    own.mqtt().publish("t", b"2", 1)
    assert values(own, "c") == [1, 2]
    postgres.kill9()
    own.mqtt().publish("t", b"3", 1)
    if has_checkpoint:
        own.stop()
    else:
        own.kill9()
    postgres.start()
    subprocess.run([postgres.programs / "pg_restore", "--clean", "-d", postgres.url, dump], check=True)
    own.start()
    assert values(own, "c") == [1, 3]
    assert "the collection lacks documents that were stored earlier" in own.logged()
