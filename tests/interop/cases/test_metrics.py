"""What Prometheus and health checks are told."""

import json
import re

import install
import rawmqtt
from conftest import settled_publish
from management import Api
from watched import node, promtool  # noqa: F401

SETTINGS = ["index_page_entries=4", "index_bytes_max=0"]
AMQP, MQTT = '{protocol="amqp091"}', '{protocol="mqtt"}'
# The families that the dashboard RabbitMQ-Overview asks for.
OVERVIEW = """identity_info build_info erlang_uptime_seconds queue_messages_ready queue_messages_unacked queues channels
    connections global_publishers global_consumers resident_memory_limit_bytes process_resident_memory_bytes
    disk_space_available_bytes disk_space_available_limit_bytes process_max_fds process_open_fds message_size_bytes_sum
    message_size_bytes_count message_size_bytes_bucket queues_declared_total queues_created_total queues_deleted_total
    channels_opened_total channels_closed_total connections_opened_total connections_closed_total""".split() + [
    f"global_messages_{name}_total" for name in """received received_confirm routed confirmed unroutable_dropped
    unroutable_returned delivered delivered_consume_auto_ack delivered_consume_manual_ack delivered_get_auto_ack
    delivered_get_manual_ack get_empty redelivered acknowledged""".split()]


def names(metrics):
    return {series.split("{")[0] for series in metrics}


def test_counts_are_those_of_what_happened(node):
    conn = node.amqp("a", "b", confirms=True)
    for queue in "ab":
        conn.call(1, "queue.bind", queue=queue, exchange="amq.topic", routing_key="k.*")
    for number in range(100):
        settled_publish(conn, 1, "amq.topic", f"k.{number}", b"x" * 101, {"delivery_mode": 2})
    for _ in range(50):
        conn.call(1, "basic.get", queue="a", no_ack=True)
    client = node.mqtt("c", level=5)
    client.publish("nobody", b"x", qos=1)
    client.send(0x36, rawmqtt.text("qos/3") + b"\0\1\0")
    client.closed()
    refused = rawmqtt.Client(node.host, node.mqtt_port)
    refused.send_connect("", clean=False)
    refused.connack()
    refused.abort()
    topic = '{vhost="/",exchange="amq.topic"}'
    expected = {
        "rabbitmq_global_messages_received_total" + AMQP: 100,
        "rabbitmq_global_messages_confirmed_total" + AMQP: 100,
        "rabbitmq_global_messages_unroutable_dropped_total" + AMQP: 0,
        "rabbitmq_global_messages_unroutable_dropped_total" + MQTT: 1,
        "rabbitmq_global_messages_delivered_get_auto_ack_total": 50,
        'rabbitmq_message_size_bytes_bucket{protocol="amqp091",le="100.0"}': 0,
        'rabbitmq_message_size_bytes_bucket{protocol="amqp091",le="1e+06"}': 100,
        'rabbitmq_queue_messages_ready{vhost="/",queue="a"}': 50,
        "rabbitmq_global_publishers" + AMQP: 1,
        "menzil_exchange_publish_in_total" + topic: 101,
        "menzil_exchange_publish_out_total" + topic: 200,
        "menzil_exchange_routing_walks_total" + topic: 101,
        "menzil_published_bytes_total": 10101,
        "menzil_confirm_seconds_count" + MQTT: 1,
        "menzil_confirm_seconds_count" + AMQP: 100,
        "menzil_declare_seconds_count": 2,
        "menzil_bind_seconds_count": 2,
        'menzil_mqtt_reason_codes_total{packet="PUBACK",code="0x10",reason="No matching subscribers"}': 1,
        'menzil_mqtt_reason_codes_total{packet="DISCONNECT",code="0x81",reason="Malformed Packet"}': 1,
        'menzil_mqtt_reason_codes_total{packet="CONNACK",code="0x02",reason="Client Identifier not valid"}': 1,
    }
    found = node.metrics("/per-object")
    assert {series: found.get(series) for series in expected} == expected
    for series in ("menzil_exchange_routing_seconds_total" + topic, "menzil_exchange_bindings_visited_total" + topic,
                   "menzil_index_pages_out_total", "menzil_index_pages_in_total", "menzil_journal_syncs_total"):
        assert found[series] > 0, series
    assert node.metrics()["rabbitmq_queue_messages_ready"] == 150
    node.api().post("exchanges/%2F/amq.topic/publish",
                    {"routing_key": "k.1", "payload": "abc", "payload_encoding": "string", "properties": {}})
    assert node.metrics()["menzil_published_bytes_total"] == 10104


def test_neither_a_will_nor_what_is_retained_is_a_loss_of_amqp(node, until):
    def fates(protocol):
        found = node.metrics()
        return [found[f"rabbitmq_global_messages_{fate}_total{protocol}"] for fate in ("received", "routed", "unroutable_dropped")]

    node.mqtt("s").subscribe(("heard", 0))
    for topic in "heard", "unheard":
        node.mqtt(f"cut {topic}", will=(topic, "x", 1, False)).abort()
        node.mqtt(f"left {topic}", level=5, will=(topic, "x", 1, False)).disconnect(0x04)
    settled_publish(node.amqp(confirms=True), 1, "amq.topic", "r", b"x", {"headers": {"x-mqtt-retain": True}})
    until(lambda: fates(MQTT) == [4, 2, 2])
    assert fates(AMQP) == [1, 0, 0]
    for kind in "channel", "exchange":
        assert node.metrics()[f"rabbitmq_{kind}_messages_unroutable_dropped_total"] == 0


def test_every_page_is_clean_whatever_things_are_called(node):
    node.amqp('a"} 1\\', "\0", "ş").call(1, "exchange.declare", exchange='x"', type="x-modulus-hash")
    node.api().request("PUT", "vhosts/a%0Ab")
    groups = ["queue_metrics", "queue_consumer_count", "menzil_exchanges", "exchange_names", "node_metrics"]
    for scope in ("", "/per-object", "/detailed"):
        assert node.metrics(scope, family=groups)
        promtool("check", "metrics", text=node.page(scope, family=groups))


def test_dashboards_find_their_families(node, tmp_path):
    node.kill9()
    node.settings = ["--set", f"backup_url={tmp_path / 'store'}"]
    node.start()
    assert {f"rabbitmq_{name}" for name in OVERVIEW} <= names(node.metrics())
    panels = json.loads((install.ROOT / "monitoring" / "dashboard.json").read_text())["panels"]
    queries = [target["expr"].replace("$__rate_interval", "1m") for panel in panels for target in panel.get("targets", [])]
    page = node.page("/per-object")
    for name in re.findall(r"(\w+?)(?:_bucket|_sum|_count)?\{", " ".join(queries)):
        assert f"# TYPE {name} " in page or name.startswith("menzil_cluster_")  # See test_cluster_status.py.
    rules = [{"record": f"query{at}", "expr": query} for at, query in enumerate(queries)]
    (tmp_path / "rules").write_text(json.dumps({"groups": [{"name": "all", "rules": rules}]}))
    promtool("check", "rules", tmp_path / "rules")
    promtool("check", "config", install.ROOT / "monitoring" / "prometheus.yml")


def test_detailed_has_what_was_asked_for(node):
    node.amqp("a", "b")
    always = {"rabbitmq_identity_info", "rabbitmq_build_info"}
    assert names(node.metrics("/detailed")) == always
    assert names(node.metrics("/detailed", family="queue_coarse_metrics", vhost="other")) == always
    found = node.metrics("/detailed", family="queue_consumer_count", vhost="/", queue="a")
    assert found['rabbitmq_detailed_queue_consumers{vhost="/",queue="a"}'] == 0 and len(found) == 4


def test_counters_do_not_fall_with_a_virtual_host(node):
    node.api().put("vhosts/gone")
    settled_publish(node.amqp("q", vhost="gone", confirms=True), 1, "", "q")
    received = "rabbitmq_global_messages_received_total" + AMQP
    assert node.metrics()[received] == 1
    node.api().delete("vhosts/gone")
    node.metrics("/detailed")
    assert node.metrics()[received] == node.metrics()[received] == 1


def test_no_counter_falls_with_what_it_counted(node, until):
    for count, total in (3, 3), (1, 4):
        conn = node.amqp("q", confirms=True)
        conn.call(1, "exchange.declare", exchange="x", type="fanout", auto_delete=True)
        conn.call(1, "queue.bind", queue="q", exchange="x")
        for _ in range(count):
            settled_publish(conn, 1, "x", "")
            conn.call(1, "basic.get", queue="q", no_ack=True)
        node.metrics("/detailed", family="exchange_metrics", vhost="other")
        before = node.metrics()
        conn.call(1, "queue.delete", queue="q")
        conn.close()
        until(lambda: node.metrics()["rabbitmq_connections"] == 0)
        after = node.metrics()
        assert [series for series in before if "_total" in series and after[series] < before[series]] == []
        assert {after[f"rabbitmq_{kind}_messages_published_total"] for kind in ("channel", "exchange", "queue")} == {total}


def test_the_api_wants_a_monitor_and_the_port_of_metrics_has_no_api(node):
    api = node.api()
    api.put("users/plain", {"password": "p", "tags": "management"})
    for target in ("/metrics", "/metrics/per-object", "watermarks"):
        callers = api, api.as_user(None), api.as_user("plain", "p")
        assert [caller.request("GET", target).status for caller in callers] == [200, 401, 401]
    assert Api(node.host, node.ports["metrics"]).request("GET", "whoami").status == 404


def test_health_checks(node):
    api = node.api()

    def check(name, caller=api):
        return caller.request("GET", f"health/checks/{name}")

    for name in f"""alarms local-alarms virtual-hosts port-listener/{node.port} protocol-listener/AMQP091,mqtt,prometheus
            certificate-expiration/1/days node-is-quorum-critical is-in-service below-node-connection-limit
            ready-to-serve-clients reached-target-cluster-size metadata-store/initialized/with-data
            quorum-queues-without-elected-leaders/vhost/%2F/pattern/q""".split():
        assert (check(name).status, check(name).json.get("status")) == (200, "ok"), name
    assert (check("port-listener/1").status, check("port-listener/1").json["missing"]) == (503, 1)
    assert check("protocol-listener/amqp,stomp").json["missing"] == ["stomp"]
    assert check("port-listener/x").status == check("certificate-expiration/1/ages").status == 400
    assert check("alarms", api.as_user(None)).status == 401
    node.watermarks(memory_high_watermark=0)
    assert (check("alarms").status, check("local-alarms").json["alarms"][0]["resource"]) == (503, "memory")
    assert "\nmenzil_drained 0\n" in node.page()
    api.put("maintenance")
    assert "\nmenzil_drained 1\n" in node.page()
    assert check("is-in-service", api.as_user(None)).status == check("ready-to-serve-clients").status == 503
