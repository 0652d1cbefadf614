"""Keys of rabbitmq.conf whose effect a client or an operator's script can observe."""

import json
import socket
import tomllib

import pika
import pytest

import management
import rawmqtt
import rawstream
from cluster import Cluster
from command_line import menzil
from support.config_files import PORTS, Directory, logs_in, printed, started
from support.polling import until

TARGET_SIZE = "health/checks/reached-target-cluster-size"
SITE = "https://app.example"
CONF = f"""
cluster_name = north
cluster_tags.region = eu
node_tags.rack = r1
cluster_formation.target_cluster_size_hint = 3
product.name = Shop Broker
product.version = 7.1
total_memory_available_override_value = 64GB
management.path_prefix = /rabbit
management.cors.allow_origins.1 = {SITE}
management.cors.allow_origins.2 = *
management.cors.max_age = 60
management.http.max_body_size = 2000
stream.max_connections = 0
management.hsts.policy = max-age=31536000; includeSubDomains
management.csp.policy = default-src 'self'
management.headers.frame_options = SAMEORIGIN
management.restrictions.operator_policy_changes.disabled = TRUE
management.require_auth_for_api_reference = true
prometheus.path = /prom
prometheus.return_per_object_metrics = true
prometheus.authentication.enabled = true
default_queue_type = quorum
default_users.probe.vhost_pattern = ^tenant
default_users.probe.password = example
default_users.probe.tags = monitoring,management
default_users.probe.write = ^$
default_limits.vhosts.1.pattern = ^tenant
default_limits.vhosts.1.max_queues = 7
default_policies.operator.caps.vhost_pattern = ^tenant
default_policies.operator.caps.message_ttl = 1h
default_policies.operator.caps.max_length_bytes = 1MB
credential_validator.validation_backend = rabbit_credential_validator_min_password_length
credential_validator.min_length = 6
vhost_max = 3
runtime_parameters.limits.federation-upstream-set = 1
consumer_max_per_channel = 1
channel_max_per_node = 20
consumer_timeout = 200
message_interceptors.incoming.set_header_timestamp.overwrite = true
message_interceptors.incoming.set_header_routing_node.overwrite = false
mqtt.message_interceptors.incoming.set_client_id_annotation.enabled = true
mqtt.disconnect_on_unauthorized = false
deprecated_features.permit.transient_nonexcl_queues = false
deprecated_features.permit.queue_master_locator = false
deprecated_features.permit.global_qos = false
exchange_types.local_random.enabled = false
queue_types.stream.enabled = false
quorum_queue.property_equivalence.relaxed_checks_on_redeclaration = true
listeners.tcp.1 = 127.0.0.1:0
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with started(Directory(tmp_path_factory.mktemp("keys")), CONF, RABBITMQ_NODENAME="rabbit@one") as one:
        yield one


@pytest.fixture
def channel(server):
    with server.connect() as connection:
        yield connection.channel()


@pytest.fixture
def here(tmp_path):
    return Directory(tmp_path)


def test_every_key_is_applied_and_the_printed_settings_are_the_same(server, here):
    assert "has no effect" not in server.here.log()
    settings = printed(here, CONF)
    here.write("menzil.toml", here.run("--config", "rabbitmq.conf", "--print-config").stdout)
    assert tomllib.loads(here.run("--config", "menzil.toml", "--print-config").stdout) == settings


def test_one_node_has_not_reached_a_target_size_of_three(server):
    answer = server.api.request("GET", TARGET_SIZE)
    assert (answer.status, answer.json["online"], answer.json["target"]) == (503, 1, 3)


def test_the_overview_has_names_and_tags(server):
    expected = {"cluster_name": "north", "cluster_tags": {"region": "eu"}, "node_tags": {"rack": "r1"},
                "product_name": "Shop Broker", "product_version": "7.1", "node": "rabbit@one",
                "default_queue_type": "quorum", "is_op_policy_updating_enabled": False}
    assert server.api.get("overview", columns=",".join(expected)) == expected
    assert server.api.get("watermarks")["memory_total"] == 64 * 10**9


def test_the_api_and_the_console_are_served_under_the_prefix(server):
    def get(path):
        return server.api.request("GET", path)

    assert get("/rabbit/api/health/checks/local-alarms").status == get("health/checks/local-alarms").status == 200
    assert get("/rabbit/api/vhosts/%2F?columns=name").json == {"name": "/"}
    assert get("/rabbit").headers["Location"] == "/rabbit/"
    assert get("/rabbit/api").headers["Location"] == "/rabbit/api/docs"
    script = get("/rabbit/").body.decode().split('src="./')[1].split('"')[0]
    assert get(f"/rabbit/{script}").status == 200
    assert get("/rabbitx/api/overview").status == 404
    assert server.api.get("overview")["contexts"][0]["path"] == "/rabbit"


def test_configured_headers_replace_the_usual_ones(server):
    headers = server.api.request("GET", "/").headers
    assert headers.get_all("Strict-Transport-Security") == ["max-age=31536000; includeSubDomains"]
    assert headers.get_all("Content-Security-Policy") == ["default-src 'self'"]
    assert headers.get_all("X-Frame-Options") == ["SAMEORIGIN"]
    assert headers["X-Content-Type-Options"] == "nosniff"


def test_a_listed_origin_may_make_changes(server):
    page = {"Origin": SITE, "Sec-Fetch-Site": "cross-site"}
    asked = page | {"Access-Control-Request-Method": "PUT", "Access-Control-Request-Headers": "authorization"}
    headers = server.api.as_user(None).request("OPTIONS", "exchanges/%2F/x", headers=asked).headers
    assert (headers["Access-Control-Allow-Headers"], headers["Access-Control-Max-Age"]) == ("authorization", "60")
    answer = server.api.request("PUT", "exchanges/%2F/x", {"type": "direct"}, page)
    assert (answer.status, answer.headers["Access-Control-Allow-Origin"]) == (201, SITE)
    assert answer.headers["Access-Control-Allow-Credentials"] == "true"


def test_any_other_origin_gets_no_credentials_no_forms_and_no_loopback_user(server):
    page = {"Origin": "https://other.example", "Sec-Fetch-Site": "cross-site"}
    server.api.put("users/web", {"password": "example", "tags": "administrator"})
    web = server.api.as_user("web", "example")
    answer = web.request("PUT", "global-parameters/a", {"value": 1}, page)
    assert (answer.status, answer.headers["Access-Control-Allow-Origin"]) == (201, "*")
    assert "Access-Control-Allow-Credentials" not in answer.headers
    assert web.request("POST", "definitions", {}, page | {"Content-Type": "text/plain"}).status == 403
    assert web.request("PUT", "global-parameters/a", {"value": 1}, page | {"Origin": "null"}).status == 403
    assert server.api.request("GET", "overview", headers=page).status == 401


def test_metrics_need_a_login_and_list_every_queue_at_their_path(server, channel):
    channel.queue_declare("measured", durable=True)
    metrics = management.Api("127.0.0.1", server.ports["metrics"])
    for path in "/metrics", "/prom", "/prom/per-object":
        assert metrics.as_user(None).request("GET", path).status == 401
        assert b'queue="measured"' in metrics.request("GET", path).body
    assert server.api.as_user(None).request("GET", "openapi.json").status == 401


def test_the_default_queue_type_applies_and_a_redeclaration_is_relaxed(server, channel):
    channel.queue_declare("typed", durable=True)
    channel.queue_declare("typed", durable=True, arguments={"x-queue-type": "classic"})
    assert server.api.get("queues/%2F/typed")["type"] == "quorum"


def test_new_virtual_hosts_get_defaults_up_to_the_limit(server):
    api = server.api
    api.put("vhosts/tenant1")
    api.post("definitions", {"vhosts": [{"name": "tenant2", "metadata": {"default_queue_type": "undefined"}}]})
    for vhost in "tenant1", "tenant2":
        assert api.get(f"vhosts/{vhost}")["default_queue_type"] == "quorum"
        assert api.get(f"vhost-limits/{vhost}")[0]["value"] == {"max-queues": 7}
        assert api.get(f"permissions/{vhost}/probe")["write"] == "^$"
        policy = api.get(f"operator-policies/{vhost}/caps")
        assert policy["definition"] == {"message-ttl": 3_600_000, "max-length-bytes": 1 << 20}
    assert api.get("users/probe")["tags"] == ["monitoring", "management"]
    assert logs_in(server.ports, "probe", "example", "tenant1") and not logs_in(server.ports, "probe", "example")
    assert api.get("operator-policies/%2F") == []
    assert "vhost limit of 3 is reached" in api.request("PUT", "vhosts/fourth", {}).json["reason"]


def test_the_api_refuses_short_passwords_operator_policies_and_parameters_over_the_limit(server):
    answer = server.api.request("PUT", "users/short", {"password": "12345", "tags": ""})
    assert (answer.status, answer.json["reason"]) == (400, "minimum required password length is 6")
    policy = {"pattern": "^none$", "definition": {"max-length": 1}}
    assert server.api.request("PUT", "operator-policies/%2F/p", policy).status == 405
    assert server.api.request("DELETE", "operator-policies/%2F/p").status == 405
    ctl = ["ctl", "--data-dir", server.here.path / "data"]
    menzil(*ctl, "set_operator_policy", "p", policy["pattern"], json.dumps(policy["definition"]))
    menzil(*ctl, "clear_operator_policy", "p")
    upstreams = {"value": [{"upstream": "u"}]}
    for name, status in ("one", 201), ("one", 204), ("two", 400):
        answer = server.api.request("PUT", f"parameters/federation-upstream-set/%2F/{name}", upstreams)
        assert answer.status == status, answer
    assert "is limited to 1" in answer.json["reason"]


def test_published_messages_are_stamped(server, channel):
    channel.queue_declare("stamped", durable=True)
    channel.queue_bind("stamped", "amq.topic", "stamped")
    channel.confirm_delivery()
    own = pika.BasicProperties(timestamp=1, headers={"timestamp_in_ms": 1, "x-routed-by": "edge", "a": "b"})
    for properties in None, None, own:
        channel.basic_publish("", "stamped", b"", properties)
    rawmqtt.Client.connect("127.0.0.1", server.ports["mqtt"], "sensor").publish("stamped", b"", qos=1)
    routed = {"x-routed-by": "rabbit@one"}
    for headers in routed, routed, {"x-routed-by": "edge", "a": "b"}, routed | {"x-opt-mqtt-client-id": "sensor"}:
        _, properties, _ = channel.basic_get("stamped", auto_ack=True)
        assert properties.headers.items() >= headers.items()
        assert properties.timestamp == properties.headers["timestamp_in_ms"] // 1000 > 1_700_000_000


def test_a_denied_mqtt_publish_leaves_the_connection_open(server):
    server.api.put("users/reader", {"password": "example", "tags": ""})
    server.api.put("permissions/%2F/reader", {"configure": ".*", "write": "^$", "read": ".*"})
    client = rawmqtt.Client.connect("127.0.0.1", server.ports["mqtt"], "reader", user="reader", password="example")
    client.publish("denied", b"", qos=1)
    client.ping()


def test_the_consumer_timeout_applies_to_queues_without_one(server, channel):
    cancelled = []
    channel.add_on_cancel_callback(cancelled.append)
    channel.queue_declare("slow", durable=True)
    channel.basic_publish("", "slow", b"")
    channel.basic_consume("slow", lambda *_: None)
    until(lambda: channel.connection.process_data_events(0.05) or cancelled)
    channel.basic_get("slow")
    until(lambda: channel.connection.process_data_events(0.05) or channel.is_closed)


def test_global_qos_is_treated_as_a_limit_for_each_consumer(server, channel):
    channel.queue_declare("limited", durable=True)
    channel.basic_qos(prefetch_count=5, global_qos=True)
    channel.basic_consume("limited", lambda *_: None)
    assert server.api.get("queues/%2F/limited")["consumer_details"][0]["prefetch_count"] == 5


@pytest.mark.parametrize("feature, declare", [
    ("transient_queues", lambda channel: channel.queue_declare("q")),
    ("stream_queues", lambda channel: channel.queue_declare("q", durable=True, arguments={"x-queue-type": "stream"})),
    ("queue_master_locator",
     lambda channel: channel.queue_declare("q", exclusive=True, arguments={"x-queue-master-locator": "min-masters"})),
    ("local_random_exchanges", lambda channel: channel.exchange_declare("e", "x-local-random")),
])
def test_a_disabled_feature_is_refused_by_name(channel, feature, declare):
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match=f"406.*disabled_features lists {feature}"):
        declare(channel)


def test_consumers_and_channels_are_limited(server):
    connection = server.connect()
    channel = connection.channel()
    queue = channel.queue_declare("", exclusive=True).method.queue
    channel.basic_consume(queue, lambda *_: None)
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker, match="530.*consumers per channel"):
        channel.basic_consume(queue, lambda *_: None)
    connection = server.connect()
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker, match=r"530.*node 'rabbit@one'.*limit of 20"):
        for _ in range(21):
            connection.channel()


def test_a_protocols_connections_and_request_bodies_are_limited(server):
    with socket.create_connection(("127.0.0.1", server.ports["stream"]), timeout=60) as refused:
        assert refused.recv(1) == b""
    assert "connections_max is reached" in server.here.log()
    assert server.api.request("PUT", "global-parameters/large", {"value": "x" * 2000}).status == 413


def test_the_log_is_copied_to_a_rotated_file(here):
    conf = "log.dir = logs\nlog.file = broker.log\nlog.file.rotation.size = 1\nlog.file.rotation.count = 2\n"
    with started(here, conf) as server:
        server.api.get("overview")
    files = [here.path / "logs" / f"broker.log{end}" for end in (".1", ".0")]
    assert "".join(file.read_text() for file in files) in here.log()
    assert not (here.path / "logs" / "broker.log.2").exists()


def test_unchanged_definitions_are_skipped_and_old_virtual_hosts_keep_their_defaults(here):
    def queues(server):
        return [queue["name"] for queue in server.api.get("queues")]

    conf = "management.load_definitions = definitions.json\ndefinitions.skip_if_unchanged = true\n"
    conf += "default_policies.operator.caps.max_length = 9\n"
    here.write("definitions.json", json.dumps({"queues": [{"vhost": "/", "name": "q", "durable": True}]}))
    with started(here, conf) as server:
        server.api.delete("queues/%2F/q")
        server.api.delete("operator-policies/%2F/caps")
    # A log file that cannot be written does not stop the start either.
    with started(here, conf + "default_queue_type = quorum\nlog.dir = definitions.json\nlog.file = log\n") as server:
        assert queues(server) == server.api.get("operator-policies") == []
        assert server.api.get("vhosts/%2F")["default_queue_type"] == "classic"
        assert "cannot write log_file" in here.log()
    here.write("definitions.json", json.dumps({"queues": [{"vhost": "/", "name": "r", "durable": True}]}))
    with started(here, conf) as server:
        assert queues(server) == ["r"]


def test_basic_auth_is_refused_and_ctl_validates_passwords(here):
    conf = ("management.disable_basic_auth = true\ncredential_validator.regexp = ^[a-z]+[0-9]$\n"
            "credential_validator.validation_backend = rabbit_credential_validator_password_regexp\n")
    with started(here, conf) as server:
        assert "basic auth disabled" in server.api.request("GET", "overview").json["reason"]
        assert server.api.request("POST", "login", {"username": "guest", "password": "guest"}).status == 401
        ctl = ["ctl", "--data-dir", here.path / "data", "add_user", "ada"]
        menzil(*ctl, "example1")
        assert "does not match the validator" in menzil(*ctl[:-1], "bob", "example", code=69)


def test_a_cluster_takes_its_name_and_defaults_from_the_settings():
    settings = ["segment_bytes=1048576", "cluster_size_hint=2", "default_queue_type=quorum"]
    with Cluster(0, settings) as cluster:
        first = cluster.new_node()
        first.init()
        assert first.api().request("GET", TARGET_SIZE).status == 503
        cluster.join(["cluster_name=north"])
        until(lambda: first.api().get("cluster-name")["name"] == "north")
        assert first.api().request("GET", TARGET_SIZE).status == 200
        assert first.api().get("vhosts/%2F")["default_queue_type"] == "quorum"


def test_stamps_and_disabled_features_apply_to_stomp_and_stream_clients(here):
    conf = ("stomp.listeners.tcp.1 = 127.0.0.1:0\nqueue_types.stream.enabled = false\n"
            "message_interceptors.incoming.set_header_timestamp.overwrite = false\n")
    with started(here, conf) as server:
        with socket.create_connection(("127.0.0.1", server.ports["stomp"]), timeout=60) as client:
            client.sendall(b"CONNECT\n\n\0SUBSCRIBE\ndestination:/queue/a\nid:1\n\n\0SEND\ndestination:/queue/a\n\n\0")
            assert any(line.startswith(b"timestamp_in_ms:") for line in client.makefile("rb"))
        with pytest.raises(rawstream.Refused) as refused:
            rawstream.Client.open(("127.0.0.1", server.ports["stream"])).create("s")
        assert refused.value.code == 0x11


def test_stomp_keys_and_plugins_become_settings(here):
    settings = printed(here, "stomp.default_vhost = shop\nstomp.max_frame_size = 17MiB\nweb_stomp.port = 8080\n"
                             "web_stomp.ws_frame = binary\nweb_stomp.allow_origins.1 = https://a.example\n"
                             "stomp.default_user = app\nstomp.default_pass = example\n")
    assert settings.items() >= {
        "stomp": "127.0.0.1:61613", "stomp_ws": "*:8080", "stomp_virtual_host": "shop", "stomp_frame_max": "17 MiB",
        "stomp_ws_frame": "binary", "stomp_default_user": "app", "stomp_anonymous": "loopback",
        "stomp_ws_origins": ["https://a.example"]}.items()
    assert printed(here, "", RABBITMQ_ENABLED_PLUGINS="rabbitmq_stomp")["stomp"] == "127.0.0.1:61613"
    for plugin, addresses in [("web_stomp", ["*:1", "127.0.0.1:15674"]), ("stomp", ["*:1", "off"]),
                              ("mqtt", ["off", "off"])]:
        here.write("enabled_plugins", f"[rabbitmq_{plugin}].")
        settings = printed(here, "stomp.listeners.tcp.1 = 1\n")
        assert [settings["stomp"], settings["stomp_ws"]] == addresses


def test_sizes_and_booleans_have_the_same_spellings_everywhere(server, here):
    settings = printed(here, "mqtt.ssl_cert_login = FALSE\nproxy_protocol = No\nmax_message_size = 16 MiB\n",
                       MENZIL_GUEST="Off", MENZIL_STREAM_FRAME_MAX="2MB")
    assert settings.items() >= {"guest": False, "message_bytes_max": "16 MiB", "stream_frame_max": "2000000 B"}.items()
    rule = {"collection": "c", "topic": "t", "max_bytes": "1 GiB", "split": "ON"}
    server.api.put("ingest-rules/%2F/r", rule)
    assert server.api.get("ingest-rules/%2F")[0].items() >= {"max_bytes": 1 << 30, "split": True}.items()
    bad = rule | {"vhost": "/", "name": "r", "max_bytes": "much"}
    for request in ("PUT", "ingest-rules/%2F/r", bad), ("POST", "definitions", {"ingest_rules": [bad]}):
        reason = server.api.request(*request).json["reason"]
        assert 'ingest rule "r": max_bytes: it must be a whole number of bytes' in reason


@pytest.mark.parametrize("line, words", [
    ("default_users.a.reed = x", "rabbitmq.conf:1: default_users.a.reed: unknown key"),
    ("default_users.a.read = (", "default_users.a.read"),
    ("default_policies.operator.p.max_length = -1", "default_policies.p: "),
    ("default_policies.operator.p.expires = soon", "write a duration"),
    ("management.path_prefix = /a b", "rabbitmq.conf:1: http_path_prefix"),
    ("credential_validator.validation_backend = rabbit_credential_validator_password_regexp",
     "set credential_validator.regexp"),
])
def test_a_bad_value_stops_the_start_before_anything_is_stored(here, line, words):
    here.write("rabbitmq.conf", line)
    done = here.run("--config", "rabbitmq.conf", **PORTS)
    assert done.returncode and words in done.stderr
    assert not (here.path / "data").exists()
