"""`menzil migrate`, from a mock of RabbitMQ's management API and from Menzil. tests/soak has the real RabbitMQ."""

import base64
import contextlib
import http.server
import json
import ssl
import threading
import urllib.parse

import pytest

from mqtt_node import node  # noqa: F401
from support.migration import BLOCKED, migrate, names, report
from test_access import rabbit_hash
from test_o08_definitions import assert_routes, definitions
from tls_fixtures import pki  # noqa: F401

PASSWORD = "s3cr@t/#x"
HOSTILE = "a\x1b[2J\x9b\u202e\nb"


class Mock(http.server.BaseHTTPRequestHandler):
    """Has no method but GET."""

    def do_GET(self):
        url = urllib.parse.urlsplit(self.path)
        query = dict(urllib.parse.parse_qsl(url.query))
        status, body = 200, self.server.responses.get(url.path.removeprefix("/mq/api/"))
        if self.headers["Authorization"] != "Basic " + base64.b64encode(f"admin:{PASSWORD}".encode()).decode():
            status, body = 401, {"error": "not_authorized", "reason": "Not_Authorized"}
        elif body is None:
            status, body = 404, {"error": "Object Not Found", "reason": "Not Found"}
        elif "page" in query:
            page, size, columns = int(query["page"]), int(query["page_size"]), query["columns"].split(",")
            items = [{key: one[key] for key in columns if key in one} for one in body[(page - 1) * size:page * size]]
            body = {"items": items, "page": page, "page_count": -(-len(body) // size)}
        content = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Length", len(content))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_):
        pass


@pytest.fixture
def serve():
    """Gives the URL, with the login and a path prefix."""
    with contextlib.ExitStack() as stack:
        def _serve(responses, pki=None):
            server = stack.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), Mock))
            server.responses = responses
            if pki:
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                context.load_cert_chain(pki.folder / "server.pem", pki.folder / "server.key")
                server.socket = context.wrap_socket(server.socket, server_side=True)
            threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
            stack.callback(server.shutdown)
            login = f"admin:{urllib.parse.quote(PASSWORD, safe='')}"
            return f"{'https' if pki else 'http'}://{login}@127.0.0.1:{server.server_port}/mq"

        yield _serve


def queue(name, kind="classic", arguments=(), **state):
    return {"vhost": "/", "name": name, "type": kind, "durable": True, "arguments": dict(arguments),
            "messages": 0} | state


def exchange(name, kind, **fields):
    return {"vhost": "/", "name": name, "type": kind, "durable": True, "internal": False, "arguments": {}} | fields


def binding(source, destination, key="1"):
    return {"vhost": "/", "source": source, "destination": destination, "destination_type": "queue", "routing_key": key}


def policy(name, pattern, definition):
    return {"vhost": "/", "name": name, "pattern": pattern, "apply-to": "queues", "priority": 0,
            "definition": definition}


def user(name, **fields):
    return {"name": name, "password_hash": rabbit_hash("sha256"), "hashing_algorithm": "rabbit_password_hashing_sha256",
            "tags": ["management"]} | fields


def connection(name, protocol, login="guest", host="127.0.0.1"):
    return {"vhost": "/", "name": name, "protocol": protocol, "user": login, "peer_host": host}


def rabbitmq(queues=(), exchanges=(), connections=(), plugins=(), version="4.3.0", **sections):
    exported = {"users": [user("guest")], "vhosts": [{"name": "/"}], "queues": list(queues),
                "exchanges": [one for one in exchanges if not one["internal"]]}
    return {
        "overview": {"product_name": "RabbitMQ", "rabbitmq_version": version, "cluster_name": "rabbit@a",
                     "listeners": []},
        "definitions": exported | sections,
        "nodes": [{"name": "rabbit@a", "enabled_plugins": ["rabbitmq_management", *plugins]}],
        "queues": list(queues), "exchanges": list(exchanges), "connections": list(connections),
    }


def with_blockers():
    responses = rabbitmq(
        [queue("orders"), queue("events", "stream"),
         *(queue(name, "stream", {"x-max-age": "week"}) for name in ("log", HOSTILE)),
         queue("once", arguments={"x-message-deduplication": True}), queue("mqtt-subscription-lampqos1")],
        [exchange("jms", "x-jms-topic"), exchange("inner", "fanout", internal=True)],
        [connection("c1", "AMQP 1-0"), connection("c2", "Web AMQP 1-0"), connection("c3", "MQTT 5-0"),
         connection("c4", "STOMP 1.2")],
        ["rabbitmq_sharding", "rabbitmq_stomp", "rabbitmq_mqtt"],
        users=[user("guest"), user("ada"), user("old", hashing_algorithm="custom_hashing")],
        vhosts=[{"name": "/"}, {"name": "odd", "metadata": {"default_queue_type": "odd"}}],
        permissions=[{"user": name, "vhost": vhost, "configure": "", "write": "", "read": ""}
                     for name, vhost in [("ada", "/"), ("old", "/"), ("guest", "odd")]],
        policies=[policy("mirror", "^none", {"mirrors": "all"}), policy("behind", "^x.*(?<!y)$", {"max-length": 1}),
                  policy("link", "^none", {"federation-upstream-set": "all"})],
        parameters=[{"vhost": "/", "component": "shovel", "name": "move", "value": {"src-uri": "amqp://u:hidden@a"}}],
        bindings=[binding("inner", "orders"), binding("jms", "orders"), binding("amq.topic", "log"),
                  binding("amq.topic", "mqtt-subscription-lampqos1")])
    return responses


def test_shovels_that_behave_differently_are_reported(serve):
    ends = {"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://h"}
    shovels = {"queue": {"dest-queue": "b"}, "exchange": {"dest-exchange": "x"},
               "address": {"dest-protocol": "amqp10", "dest-address": "b", "dest-properties": {"subject": "s"}}}
    url = serve(rabbitmq(parameters=[{"vhost": "/", "component": "shovel", "name": name, "value": ends | keys}
                                     for name, keys in shovels.items()]))
    differences = report("--from", url)["differences"]
    assert names(differences).items() >= {"shovel_unroutable": ["exchange"], "shovel_keys": ["address"]}.items()
    assert "dest-drop-unroutable" in str(differences)


def test_every_blocker_is_reported_with_its_objects(serve):
    responses = with_blockers()
    url, refused_hash = serve(responses), responses["definitions"]["users"][2]["password_hash"]
    assert names(report("--from", url, code=BLOCKED)["blockers"]) == {
        "refused": sorted(["odd", "old", "old", "guest", "mirror", "jms", "log", HOSTILE]),
        "refused_bindings": ["amq.topic -> log", "jms -> orders"],
        "inactive": ["move"],
        "deduplication": ["once"],
        "missing_plugins": ["rabbitmq_sharding"],
        "protocols": ["c2"],
    }
    assert names(report("--from", url, code=BLOCKED)["differences"])["amqp1_addresses"] == ["c1"]
    for flags in ([], ["--json"]):
        done = migrate("--from", url, *flags, code=BLOCKED)
        assert r"a\u001b[2J\u009b\u202e" in done.stdout
        for secret in ("\x1b", "\x9b", "\u202e", "\nb", "s3cr", "hidden", refused_hash):
            assert secret not in done.stdout + done.stderr


def test_differences_name_only_the_objects_that_they_concern(serve):
    responses = rabbitmq(
        [queue("plain", "classic", {"x-max-priority": 5}), queue("full", messages=7), queue("busy", consumers=2),
         queue("limited", "classic", {"x-delivery-limit": 3}), queue("quorum", "quorum"),
         queue("ranked", "quorum", {"x-overflow": "reject-publish-dlx", "x-delivery-limit": 5}),
         queue("tied", policy="b"), queue("temporary", auto_delete=True), queue("mqtt-subscription-lampqos1"),
         queue("down", messages=None), queue("amq.gen-1")],
        [exchange("ring", "x-consistent-hash"), exchange("atomic", "topic", arguments={"atomic-routing": True}),
         exchange("later", "x-delayed-message", arguments={"x-delayed-type": "direct"}, messages_delayed=4)],
        [connection("near", "AMQP 0-9-1"), connection("far", "AMQP 0-9-1", host="192.0.2.1"),
         connection("directory", "AMQP 0-9-1", "bob"), connection("link", "Direct 0-9-1", "none")],
        ["rabbitmq_auth_backend_ldap"], "3.13.7",
        users=[user("device", password_hash=""), user("guest")],
        policies=[policy("a", "^tied", {"max-length": 1}), policy("b", "^tied", {"max-length": 2})])
    responses["overview"]["listeners"] = [
        {"protocol": protocol, "ip_address": address, "port": port}
        for protocol, address, port in [("amqp", "127.0.0.1", 5672), ("amqp/ssl", "::", 5671),
                                        ("clustering", "::", 25672)]]
    responses["nodes"].append(responses["nodes"][0] | {"name": "rabbit@b"})
    assert names(report(MENZIL_FROM_URL=serve(responses))["differences"]) == {
        "cluster": ["rabbit@a", "rabbit@b"],
        "ignored": ["amq.gen-1"],
        "messages": ["full", "later"],
        "mqtt_sessions": ["mqtt-subscription-lampqos1"],
        "auto_delete": ["temporary"],
        "hash_exchanges": ["ring"],
        "exchange_arguments": ["atomic"],
        "queue_settings": ["limited", "ranked"],
        "other_policy": ["tied"],
        "delivery_limit": ["quorum"],
        "consumer_timeout": ["busy"],
        "listeners": ["amqp/ssl"],
        "auth_backends": ["bob", "rabbitmq_auth_backend_ldap"],
        "no_password": ["device"],
        "remote_guest": ["far"],
        "not_checked": ["down"],
    }
    assert names(report("--from", serve(rabbitmq(users=[])))["differences"]) == {"no_guest": ["guest"]}
    assert migrate("--from", serve(rabbitmq([queue("q", "quorum")]))).stdout.endswith("\n0 blockers, 0 differences.\n")


def test_all_pages_are_read_and_the_text_shows_ten_objects(serve):
    url = serve(rabbitmq([queue(f"q{number}", messages=1) for number in range(1001)]))
    assert len(set(names(report("--from", url)["differences"])["messages"])) == 1001
    text = migrate("--from", url).stdout
    assert text.count("- queue ") == 10 and "and 991 more" in text


def test_blockers_stop_the_import_unless_they_are_skipped(serve, node):
    target = node()
    api, words = target.api(), ["--from", serve(with_blockers()), "--apply", "--data-dir", target.data]
    before = api.get("definitions")
    assert "nothing was imported" in migrate(*words, code=BLOCKED).stderr
    assert api.get("definitions") == before

    text = migrate(*words, "--skip-blockers").stdout
    assert "skipped queue 'log' in '/'" in text and "skipped binding 'amq.topic -> log' in '/'" in text
    api = target.api("ada", "pw")
    assert sorted(one["name"] for one in api.get("queues")) == ["events", "once", "orders"]
    assert [one["destination"] for one in api.get("bindings") if one["source"]] == ["orders"]
    again = report(*words, "--skip-blockers")["import"]
    assert again["new"] == 0 and len(again["skipped"]) == 10


def test_a_conflict_in_the_target_imports_nothing(serve, node):
    target = node()
    target.api().put("queues/%2F/b", {"durable": True, "arguments": {"x-max-length": 1}})
    before = target.api().get("definitions")
    done = migrate("--from", serve(rabbitmq([queue("a"), queue("b")])), "--apply", "--data-dir", target.data, code=1)
    assert 'the import failed: queues[1] "b"' in done.stderr
    assert target.api().get("definitions") == before


def test_from_one_menzil_to_another(node):
    source, target = node(), node()
    source.api().post("definitions", definitions("shop"))
    migrate("--from", f"http://127.0.0.1:{source.ports['http']}/#/queues", "--apply", "--port", target.ports["http"])
    assert target.api().get("definitions") == source.api().get("definitions")
    assert_routes(target.amqp(vhost="shop", user="shop-md5", password="pw"))


def test_failures_name_the_fix_and_not_the_password(serve, pki):
    url, secure = serve(rabbitmq()), serve(rabbitmq(), pki)
    migrate("--from", secure, "--from-ca-file", pki.ca)
    for words, code, fix in [
        (["--from", secure], 1, "--from-ca-file"),
        (["--from", url.replace("admin", "other")], 1, "administrator tag"),
        (["--from", url.removesuffix("/mq")], 1, "path prefix"),
        (["--from", serve({"overview": b"<html>"})], 1, "not from RabbitMQ's management API"),
        (["--from", url, "--apply", "--url", url], 1, "the target is not Menzil"),
        (["--from", url.replace("http", "amqp")], 2, "http://HOST:15672"),
        ([url], 2, "unexpected argument"),
        ([], 2, "MENZIL_FROM_URL"),
    ]:
        done = migrate(*words, code=code)
        assert fix in done.stderr and "s3cr" not in done.stdout + done.stderr, done.stderr
