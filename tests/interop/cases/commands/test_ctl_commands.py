"""Every command of RabbitMQ 4.3's tools and plugins works, has no effect, or is refused by name."""

import contextlib
import http.server
import json
import select
import socket
import subprocess
import threading

import pytest

import rawmqtt
import rawstomp
import rawstream
from cluster import Cluster
from command_line import Ctl, binary, menzil
from management import message
from mqtt_node import Node, node  # noqa: F401
from test_mqtt_websocket import Socket, frame
from tls_fixtures import logs_in, pki  # noqa: F401

WORKING = """
    activate_free_disk_space_monitoring activate_stream_consumer add_signing_key add_super_stream add_uaa_key add_user
    add_vhost alarms authenticate_user autocomplete await_online_nodes await_online_quorum_plus_one await_startup
    certificates change_password check_alarms check_certificate_expiration
    check_for_quorum_queues_without_an_elected_leader check_if_any_deprecated_features_are_used
    check_if_cluster_has_classic_queue_mirroring_policy check_if_metadata_store_is_initialized
    check_if_metadata_store_is_initialized_with_data check_if_new_quorum_queue_replicas_have_finished_initial_sync
    check_if_node_is_mirror_sync_critical check_if_node_is_quorum_critical check_local_alarms check_port_connectivity
    check_port_listener check_protocol_listener check_running check_virtual_hosts cipher_suites clear_global_parameter
    clear_operator_policy clear_parameter clear_password clear_permissions clear_policy clear_topic_permissions
    clear_user_limits clear_vhost_limits close_all_connections close_all_user_connections close_connection
    cluster_status consistent_hash_exchange_ring_state consume_event_stream coordinator_status
    deactivate_free_disk_space_monitoring delete_queue delete_shovel delete_super_stream delete_user delete_vhost
    disable_auth_attempt_source_tracking disable_vhost_deletion_protection discover_peers drain
    enable_auth_attempt_source_tracking enable_feature_flag enable_vhost_deletion_protection environment
    export_definitions federation_status forget_cluster_node has_reached_target_cluster_size hash_password
    import_definitions is_booting is_running list_bindings list_channels list_connections list_consumers
    list_deprecated_features list_exchanges list_feature_flags list_global_parameters list_mqtt_connections
    list_network_interfaces list_node_auth_attempt_stats list_operator_policies
    list_operator_policies_with_classic_queue_mirroring list_parameters list_permissions list_policies
    list_policies_that_match list_policies_with_classic_queue_mirroring list_queues list_stomp_connections
    list_stream_connections list_stream_consumer_groups list_stream_consumers list_stream_group_consumers
    list_stream_publishers list_stream_tracking list_topic_permissions list_unresponsive_queues list_user_limits
    list_user_permissions list_user_topic_permissions list_users list_vhost_limits list_vhosts list_web_mqtt_connections
    listeners log_location log_tail log_tail_stream memory_breakdown message_size_stats metadata_store_status
    node_health_check observer os_env peek ping post_upgrade purge_queue quorum_status rebalance report
    reset_node_auth_attempt_metrics reset_offset reset_stats_db resolve_hostname restart_federation_link restart_shovel
    restart_vhost resume_listeners revive server_version set_cluster_name set_disk_free_limit set_global_parameter
    set_log_level set_operator_policy set_parameter set_permissions set_permissions_globally set_policy
    set_topic_permissions set_user_limits set_user_tags set_vhost_limits set_vhost_tags set_vm_memory_high_watermark
    shovel_status shutdown start_app status stop stop_app stream_status suspend_listeners tls_versions trace_off
    trace_on transfer_leadership update_vhost_metadata version wait
    clear_auth_backend_cache force_reset reset
""".split()
WITHOUT_EFFECT = """
    force_boot force_checkpoint force_gc reclaim_quorum_memory reconcile_vhosts
    remove_classic_queue_mirroring_from_policies rename_cluster_node restart_stream rotate_logs update_cluster_nodes
""".split()
# By a word of the reason.
REFUSED = {
    "Erlang": """command_line_arguments decode decrypt_conf_value encode encrypt_conf_value erlang_cookie_hash
        erlang_cookie_sources erlang_version eval eval_file exec list_ciphers list_hashes maybe_stuck remote_shell
        resolver_info runtime_thread_stats""",
    "whole virtual hosts": "add_member add_replica delete_member delete_replica grow grow_to_count shrink",
    "Khepri": "force_standalone_khepri_boot",
    "menzil cluster token": "join_cluster",
    "trust store": "list_trust_store_certificates refresh_trust_store",
}
SECRET = "hunter2-hunter2"


@pytest.fixture(scope="module")
def ctl(tmp_path_factory):
    """One broker for all cases that leave it as they found it."""
    settings = ["segment_bytes=4 MiB", "event_virtual_host=/", "stream=127.0.0.1:0", "stomp=127.0.0.1:0",
                "mqtt_ws=127.0.0.1:0", "stomp_ws=127.0.0.1:0"]
    server = Node(tmp_path_factory.mktemp("ctl") / "data", settings, ["env", f"RABBITMQ_ERLANG_COOKIE={SECRET}"])
    with contextlib.closing(server):
        server.configure(f'[ldap]\nbind_password = "{SECRET}"\n[auth_http]\nuser_path = "https://h/?k={SECRET}"')
        server.start()
        yield Ctl(server)


def following(ctl, *words):
    return subprocess.Popen([binary(), "ctl", "--data-dir", ctl.node.data, *words], stdout=subprocess.PIPE, text=True)


def test_every_command_is_known_and_says_if_it_does_nothing():
    assert set(WORKING) <= set(menzil("ctl", "autocomplete").split())
    assert menzil("ctl", "autocomplete", "trace_o").split() == ["trace_off", "trace_on"]
    listed = {line.split()[0] for line in menzil("ctl", "help", "--list-commands").splitlines()}
    assert {*WORKING, *WITHOUT_EFFECT} <= listed and "join_cluster" not in listed
    said = menzil("ctl", "forget_cluster_node", "--offline", "rabbit@b", code=64)
    assert "`menzil ctl forget_cluster_node rabbit@b`" in said and "menzil cluster recover" in said
    for name in WITHOUT_EFFECT:
        assert f"{name} has no effect" in menzil("ctl", name, "--vhost-pattern", ".*", "q")
    for reason, names in REFUSED.items():
        for name in names.split():
            said = menzil("ctl", name, "rabbit@b", code=64)
            assert f"{name} is not supported" in said and reason in said


@pytest.mark.parametrize("line, expected", [
    ("observer", "Queues"),
    ("is_booting", "fully booted"),
    ("has_reached_target_cluster_size", "has been reached"),
    ("check_if_any_deprecated_features_are_used", "Nothing to check"),
    ("check_if_cluster_has_classic_queue_mirroring_policy", "Nothing to check"),
    ("check_if_new_quorum_queue_replicas_have_finished_initial_sync", "Nothing to check"),
    ("list_deprecated_features --used --formatter json", "[]"),
    ("list_policies_with_classic_queue_mirroring --formatter json", "[]"),
    ("list_operator_policies_with_classic_queue_mirroring --formatter json", "[]"),
    ("list_unresponsive_queues --queue-timeout 1 --local --formatter json", "[]"),
    ("metadata_store_status", "\tleader\tvoter"),
    ("discover_peers", "No peers"),
    ("restart_vhost -p /", "already running"),
    ("reset_stats_db", "Resetting"),
    ("reset_stats_db --all", "Resetting"),
    ("status --unit GB", " gb, watermark "),
    ("memory_breakdown --unit megabytes", "other_system: "),
    ("tls_versions -q", "tlsv1.3\ntlsv1.2\n"),
    ("cipher_suites --format openssl --all", "\nECDHE-RSA-AES256-GCM-SHA384\n"),
    ("resolve_hostname 127.0.0.1 --address-family IPv4 -q", "127.0.0.1\n"),
    ("list_network_interfaces", "addr: 127.0.0.1"),
    ("rebalance all --vhost-pattern .* --queue-pattern ^.*", "Rebalancing"),
    ("rebalance quorum --vhost-pattern ^/$ --queue-pattern absent", "vhosts []"),
    ("delete_vhost / --dry-run", "nothing was done"),
])
def test_commands_that_report(ctl, line, expected):
    assert expected.lower() in ctl(*line.split()).lower()


@pytest.mark.parametrize("check, route, failing, passed", [
    ("check_if_any_deprecated_features_are_used", "deprecated-features/used", [{"name": "culprit"}], "No deprecated"),
    *(("check_if_cluster_has_classic_queue_mirroring_policy", route,
       [{"name": "culprit", "definition": {"ha-mode": "all"}}, {"name": "fine", "definition": {}}], "No policy")
      for route in ("policies", "operator-policies")),
    ("check_if_new_quorum_queue_replicas_have_finished_initial_sync", "cluster",
     {"enabled": True, "vhosts": [{"name": "culprit", "learners": ["b"]}, {"name": "fine", "learners": []}]},
     "have finished"),
])
def test_checks_fail_on_what_the_server_reports(check, route, failing, passed):
    """The API is a mock: only RabbitMQ has the first two problems, and the third passes too quickly."""
    answers = {"/api/overview": {"product_name": "RabbitMQ"}, "/api/cluster": {"enabled": True}}

    class Api(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            body = json.dumps(answers.get(self.path, [])).encode()
            self.send_response(200)
            self.send_header("Content-Length", len(body))
            self.send_header("Connection", "close")
            self.end_headers()
            self.wfile.write(body)

    with http.server.HTTPServer(("127.0.0.1", 0), Api) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            words = "ctl", "--url", f"http://127.0.0.1:{server.server_port}", check
            assert passed in menzil(*words)
            answers[f"/api/{route}"] = failing
            assert menzil(*words, code=69).strip().endswith('["culprit"]')
        finally:
            server.shutdown()


def test_every_column_of_rabbitmqctl_is_accepted(ctl):
    for verb, columns in {
        "queues": """name durable auto_delete arguments policy operator_policy effective_policy_definition pid owner_pid
            exclusive exclusive_consumer_pid exclusive_consumer_tag messages_ready messages_unacknowledged messages
            messages_ready_ram messages_unacknowledged_ram messages_ram messages_persistent message_bytes
            message_bytes_ready message_bytes_unacknowledged message_bytes_ram message_bytes_persistent
            head_message_timestamp disk_reads disk_writes consumers consumer_utilisation consumer_capacity memory state
            type leader members online""",
        "connections": """pid name port host peer_port peer_host ssl ssl_protocol ssl_key_exchange ssl_cipher ssl_hash
            peer_cert_subject peer_cert_issuer peer_cert_serial_number peer_cert_validity state channels protocol
            auth_mechanism user vhost container_id timeout frame_max channel_max client_properties recv_oct recv_cnt
            send_oct send_cnt send_pend connected_at""",
        "channels": """pid connection name number user vhost transactional confirm consumer_count
            messages_unacknowledged messages_uncommitted acks_uncommitted messages_unconfirmed prefetch_count""",
        "consumers": "queue_name channel_pid consumer_tag ack_required prefetch_count active activity_status arguments",
    }.items():
        ctl(f"list_{verb}", *columns.split())


def test_socket_reads_and_writes_are_counted(ctl, until):
    def counts():
        rows = ctl.rows("list_connections", "peer_port", "recv_cnt", "send_cnt")
        return next([int(cell) for cell in row[1:]] for row in rows if int(row[0]) == conn.sock.getsockname()[1])

    with ctl.node.amqp() as conn:
        until(lambda: counts()[1] >= 3)  # The three replies of the handshake are counted after they are written.
        reads, writes = counts()
        for _ in range(3):
            conn.channel()
        until(lambda: counts() == [reads + 3, writes + 3])


def test_persistent_messages_and_those_in_memory_are_counted(node):
    server, many = node(body_cache_bytes="64 KiB"), 5000
    ctl = Ctl(server)
    with server.amqp() as conn:
        channel = conn.channel()
        conn.call(channel, "queue.declare", queue="short", exclusive=True)
        for _ in range(3):
            conn.publish(channel, "", "short", b"12345")
        conn.call(channel, "basic.get", queue="short")
        columns = "messages_ram,messages_ready_ram,messages_unacknowledged_ram,message_bytes_ram,disk_reads"
        assert ctl.rows("list_queues", columns) == [["3", "2", "1", "15", ""]]
        conn.call(channel, "queue.delete", queue="short")
        # These exceed the cache, so transient messages are paged out.
        for name, kind, modes in [("empty", "classic", []), ("long", "classic", [2, 1] * many),
                                  ("mixed", "classic", [2, 1, 1]), ("quorum", "quorum", [2, 1]),
                                  ("stream", "stream", [1]), ("transient", "classic", [1] * many)]:
            conn.call(channel, "queue.declare", queue=name, durable=name != "transient", exclusive=name == "transient",
                      arguments={"x-queue-type": kind})
            for mode in modes:
                conn.publish(channel, "", name, b"12345", {"delivery_mode": mode})
        conn.call(channel, "basic.get", queue="mixed")
        assert ctl.rows("list_queues", "name", "messages", "messages_persistent", "message_bytes_persistent") == [
            [name, str(count), str(persistent), str(5 * persistent)] for name, count, persistent in [
                ("empty", 0, 0), ("long", 2 * many, many), ("mixed", 3, 1), ("quorum", 2, 2), ("stream", 1, 1),
                ("transient", many, 0)]]
        rows = {name: cells for name, *cells in ctl.rows("list_queues", "name", columns)}
        assert rows["empty"] == ["0", "0", "0", "0", ""] and rows["stream"] == [""] * 5
        for name in "long", "transient":
            total, ready, unacknowledged, size = map(int, rows[name][:4])
            assert total == ready < many and unacknowledged == 0 and size == 5 * total
        assert server.api().get("queues")[2]["messages_persistent"] == 1


def test_reports_hide_secrets_and_stay_on_the_server(ctl):
    report = ctl("report")
    for part in "Uptime", 'event_virtual_host = "/"', "RABBITMQ_ERLANG_COOKIE=[hidden]", "amq.topic":
        assert part in report
    assert SECRET not in report
    assert ctl.json("environment")["settings"]["ldap"]["bind_password"] == "[hidden]"
    url = f"http://{ctl.node.listening['http']}"
    for words in ["environment"], ["os_env"], ["add_signing_key", "k", "--json", "{}"]:
        assert "--data-dir" in menzil("ctl", "--url", url, *words, code=77)
    assert "Uptime" in menzil("ctl", "--url", url, "report")


def test_certificates_are_listed(node, pki):
    server = node(tls_certificate=pki.folder / "server.pem", tls_key=pki.folder / "server.key", amqp_tls="127.0.0.1:0")
    listed = Ctl(server).json("certificates")["certificates"]
    assert listed and listed == server.api().get("nodes")[0]["certificates"]


def test_the_log_is_read_and_followed(ctl):
    assert ctl.json("log_location")["paths"] == [str((ctl.node.folder / "log").resolve())]
    with following(ctl, "log_tail_stream") as tail:
        try:
            assert "Streaming" in tail.stdout.readline()
            ctl("set_log_level", "notice")
            assert any("log level set" in line for line in tail.stdout)
        finally:
            tail.kill()
    lines = ctl("-q", "log_tail", "-N", 3)
    assert len(lines.splitlines()) == 3 and lines in ctl.node.logged()
    ctl("log_tail_stream", "--duration", 0)


def test_a_renamed_log_file_is_replaced(node, tmp_path, until):
    log = tmp_path / "menzil.log"
    ctl = Ctl(node(log_file=log))
    old = log.rename(tmp_path / "old.log")
    ctl("rotate_logs")
    ctl("set_log_level", "info")
    until(lambda: log.exists() and "log level set" in log.read_text())
    assert "log level set" not in old.read_text()


def test_events_are_printed_without_a_binding(ctl, until):
    api = ctl.node.api()
    ctl("consume_event_stream", "-d", 0)

    def has_printed():
        api.put("exchanges/%2F/watched", {"type": "direct"})
        api.delete("exchanges/%2F/watched")
        return select.select([events.stdout], [], [], 0)[0]

    with following(ctl, "consume_event_stream", "--pattern", "^exchange_deleted") as events:
        try:
            until(has_printed)
            assert not api.get("exchanges/%2F/amq.rabbitmq.event/bindings/source")
            event = json.loads(events.stdout.readline())
        finally:
            events.kill()
    assert (event["event"], event["name"]) == ("exchange_deleted", "watched")


def test_a_position_in_the_events_reports_a_restart(node, until):
    server = node(event_virtual_host="/")
    start = server.api().get("events/%2F")
    server.api().put("users/ada", {"tags": ""})
    until(lambda: "user.created" in str(server.api().get("events/%2F", after=start["next"])["events"]))
    assert start["events"] == [] and not server.api().get("events/%2F", after=start["next"])["has_gap"]
    server.stop()
    server.start()
    assert server.api().get("events/%2F", after=start["next"])["has_gap"]


def test_virtual_hosts_get_tags_and_protection(ctl):
    ctl("add_vhost", "kept", "--description", "d")
    ctl("set_vhost_tags", "kept", "a", "b")
    for protect, unprotect in [
        (["enable_vhost_deletion_protection"], ["disable_vhost_deletion_protection"]),
        (["update_vhost_metadata", "--protected-from-deletion"],
         ["update_vhost_metadata", "--protected-from-deletion=false"]),
    ]:
        ctl(*protect, "kept")
        ctl("delete_vhost", "kept", code=69)
        ctl(*unprotect, "kept")
        rows = ctl.rows("list_vhosts", "name,description,tags,protected_from_deletion")
        assert ["kept", "d", "[a, b]", "false"] in rows
    ctl("delete_vhost", "kept")
    ctl("restart_vhost", "-p", "kept", code=69)


def test_an_unchanged_file_is_not_imported_again(ctl):
    for text, is_imported in ("", True), ("", False), (" ", True):
        ctl("import_definitions", "--skip-if-unchanged", input='{"vhosts": [{"name": "once"}]}' + text)
        assert ctl.node.api().request("DELETE", "vhosts/once").status == (204 if is_imported else 404)


def test_suspended_listeners_keep_their_clients(ctl):
    with ctl.node.amqp() as conn:
        ctl("suspend_listeners")
        try:
            assert ctl.node.api().request("GET", "health/checks/is-in-service").status == 503
            assert ctl.node.knock().reason != 0
            conn.channel()
        finally:
            ctl("resume_listeners")
    assert logs_in(ctl.node)


def test_disk_monitoring_is_turned_off_and_on_and_stop_can_be_repeated(node):
    ctl = Ctl(node())
    ctl("set_disk_free_limit", "900000GB")
    for verb, alarms in ("deactivate", "(none)"), ("deactivate", "(none)"), ("activate", "disk"):
        ctl(f"{verb}_free_disk_space_monitoring")
        assert ctl("alarms") == f"Alarms: {alarms}\n"
    assert "event_virtual_host" in ctl("consume_event_stream", code=69)
    over_tls = ["ctl", "--url", f"https://{ctl.node.host}:{ctl.node.ports['http']}", "stop", "--idempotent"]
    assert "cannot reach" in menzil(*over_tls, code=69)
    ctl("stop", "--idempotent")
    assert ctl.node.process.wait(60) == 0
    assert "not running" in ctl("stop", "--idempotent")
    assert "not running" in menzil(*over_tls)


def test_logins_are_counted_by_protocol_and_by_source(ctl):
    ctl("reset_node_auth_attempt_metrics")
    assert logs_in(ctl.node)
    ctl("enable_auth_attempt_source_tracking")
    assert not logs_in(ctl.node, user="eve", password="wrong")
    assert ctl.rows("list_node_auth_attempt_stats") == [["amqp091", "2", "1", "1"]]
    assert ctl.rows("list_node_auth_attempt_stats", "--by-source") == [["127.0.0.1", "eve", "amqp091", "1", "1", "0"]]
    ctl("disable_auth_attempt_source_tracking")
    assert ctl.json("list_node_auth_attempt_stats", "--by-source")["attempts"] == []


def test_queues_and_exchanges_are_inspected(ctl):
    api = ctl.node.api()
    api.put("vhosts/inspect")
    api.put("exchanges/inspect/ring", {"type": "x-consistent-hash"})
    for name, weight in ("a", "1"), ("b", "2"):
        api.put(f"queues/inspect/{name}", {"durable": True})
        api.post(f"bindings/inspect/e/ring/q/{name}", {"routing_key": weight})
    for number in 1, 2, 3:
        body = message("a", str(number) * 500) | {"properties": {"timestamp": number}}
        api.post("exchanges/inspect/amq.default/publish", body)
    assert ["payload (max 64 bytes)", "2" * 64] in ctl.rows("peek", "a", 2, "-p", "inspect")
    assert "no message" in ctl("peek", "a", 4, "-p", "inspect", code=69)
    assert ctl.rows("list_queues", "-p", "inspect", "--local", "name", "messages", "head_message_timestamp") == [
        ["a", "3", "1"], ["b", "0", ""]]
    assert ctl.rows("list_queues", "-p", "inspect", "--offline") == []
    ring = ctl.json("consistent_hash_exchange_ring_state", "ring", "-p", "inspect")
    assert ring["buckets"] == {"0": "a", "1": "b", "2": "b"}
    ctl("consistent_hash_exchange_ring_state", "amq.topic", code=65)
    for name, pattern, priority, target in [("low", ".", 1, "all"), ("high", "^a$", 2, "classic_queues"),
                                            ("other", "^b", 3, "queues"), ("quorum", ".", 4, "quorum_queues")]:
        ctl("set_policy", "-p", "inspect", name, pattern, '{"max-length":9}', "--priority", priority,
            "--apply-to", target)
    for kind, names in ("queue", ["high", "low"]), ("exchange", ["low"]):
        rows = ctl.rows("list_policies_that_match", "a", "-p", "inspect", "--object-type", kind)
        assert [row[1] for row in rows] == names
    assert ["101 B - 1000 B", "3"] in [row[:2] for row in ctl.rows("message_size_stats")]


def test_connections_are_listed_by_protocol(ctl):
    with contextlib.ExitStack() as clients:
        clients.callback(ctl.node.mqtt("plain").abort)
        web = Socket(ctl.node.place("mqtt-ws"))
        clients.callback(web.sock.close)
        connect = rawmqtt.text("MQTT") + bytes([4, 2, 0, 0]) + rawmqtt.text("web")
        web.sock.sendall(frame(2, rawmqtt.packet(0x10, connect)))
        assert web.sock.recv(1)
        stomp = clients.enter_context(socket.create_connection(ctl.node.place("stomp"), 60))
        stomp.sendall(b"CONNECT\naccept-version:1.2\nlogin:guest\npasscode:guest\n\n\0")
        assert stomp.recv(1) == b"C"
        assert ctl.rows("list_mqtt_connections", "client_id,clean_sess,will_msg") == [["plain", "true", "false"]]
        assert [one["client_id"] for one in ctl.json("list_web_mqtt_connections", "--verbose")] == ["web"]
        assert ctl.rows("list_stomp_connections", "peer_host", "peer_port", "protocol", "version", "auth_login") == [
            ["127.0.0.1", str(stomp.getsockname()[1]), "STOMP 1.2", "1.2", "guest"]]
        browser = rawstomp.WebSocketClient(socket.create_connection(ctl.node.place("stomp-ws"), 60))
        clients.enter_context(browser).connect()
        rows = ctl.rows("list_stomp_connections", "peer_port", "protocol", "version")
        assert len(rows) == 2 and [str(browser.sock.getsockname()[1]), "Web STOMP 1.2", "1.2"] in rows


def test_a_streams_status_shows_its_tracking(ctl):
    with contextlib.closing(rawstream.Client.open(ctl.node.place("stream"))) as client:
        client.create("tracked")
        client.declare_publisher("tracked", "sensor")
        client.store_offset("reader", "tracked", 0)
        client.publish_entries({7: rawstream.entry(b"x")})
        rows = ctl.rows("stream_status", "tracked", "--tracking")
        assert rows == [["offset", "reader", "0"], ["writer", "sensor", "7"]]
    ctl("stream_status", "absent", "--tracking", code=65)


def test_a_protected_shovel_is_deleted_only_by_force(ctl):
    shovel = {"src-uri": "amqp://", "src-queue": "from", "dest-uri": "amqp://", "dest-queue": "to"}
    for name, more in ("plain", {}), ("protected", {"internal": True}):
        ctl("set_parameter", "shovel", name, json.dumps(shovel | more))
    ctl("delete_shovel", "protected", code=69)
    for name in "plain", "protected":
        ctl("delete_shovel", name, "--force")
    assert ctl.rows("list_parameters") == []
    ctl("delete_shovel", "plain", "--force", code=69)


def test_super_streams_and_their_consumer_groups(ctl):
    ctl("add_super_stream", "orders", "--routing-keys", "a,b", "--max-age", "PT10M30S", "--max-length-bytes", "2gb",
        "--stream-max-segment-size-bytes", "500mb", "--leader-locator", "balanced", "--initial-cluster-size", 1)
    arguments = ctl.node.api().get("queues/%2F/orders-b")["arguments"]
    assert (arguments["x-max-age"], arguments["x-max-length-bytes"]) == ("630s", 2_000_000_000)
    with contextlib.closing(rawstream.Client.open(ctl.node.place("stream"))) as client:
        for number in 0, 1:
            client.subscribe("orders-b", subscription=number,
                             properties={"name": "g", "single-active-consumer": "true", "super-stream": "orders"})
        client.subscribe("orders-a", subscription=2)
        name = "{}:{} -> {}:{}".format(*client.sock.getsockname(), *client.sock.getpeername())
        assert ctl("list_stream_connections", "-q", "--formatter", "table", "conn_name,client_properties") == (
            f'conn_name\tclient_properties\n{name}\t[{{"product","rawstream"}}]\n')
        assert ctl.rows("list_stream_connections", "subscriptions", "connection_state") == [["3", "running"]]
        assert ctl.rows("list_stream_consumer_groups") == [["orders-b", "g", "1", "2"]]
        group = "--stream", "orders-b", "--reference"
        assert [row[:2] for row in ctl.rows("list_stream_group_consumers", *group, "g")] == [["0", name], ["1", name]]
        ctl("activate_stream_consumer", *group, "g")
        ctl("activate_stream_consumer", *group, "absent", code=69)


def test_leaders_move_as_asked_and_a_member_is_not_reset():
    with Cluster(3, ["segment_bytes=1 MiB"]) as cluster:
        cluster[0].api().put("queues/%2F/q", {"durable": True})
        asked, wanted = cluster.followers()
        asked.ctl("transfer_leadership", "q", wanted.name)
        assert cluster.leader() is wanted
        assert wanted.ctl("-s", "list_queues", "--local", "name") == "q\n"
        assert asked.ctl("-s", "list_queues", "--local", "name") == ""
        assert wanted.name in asked.ctl("transfer_leadership", "q", "rabbit@absent", code=69)
        assert asked.ctl("-s", "metadata_store_status").count("\tvoter") == 3

        for name in "ab":
            api = asked.api()
            api.put(f"vhosts/{name}")
            api.put(f"queues/{name}/in-{name}", {"durable": True})
        cluster.wait_until_replicated()
        assert "have finished" in asked.ctl("check_if_new_quorum_queue_replicas_have_finished_initial_sync")
        assert asked.status()["vhosts"][0]["learners"] == []
        for name in "ab":
            asked.ctl("transfer_leadership", "-p", name, f"in-{name}", wanted.name)
        for patterns in ["--vhost-pattern", "^a$"], ["--queue-pattern", "^in-", "--vhost-pattern", "b"]:
            asked.ctl("rebalance", "all", *patterns)
            assert {cluster.leader(name) for name in "/ab"} == {wanted}
        asked.ctl("rebalance", "all", "--queue-pattern", "^in-")
        assert cluster.leader("a") is not cluster.leader("b") and cluster.leader() is wanted

        asked.ctl("stop_app", "--force")
        assert "forget_cluster_node" in asked.ctl("force_reset", code=64)
        assert wanted.ctl("-s", "list_queues", "name") == "q\n"
