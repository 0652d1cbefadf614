"""`menzil migrate` from real RabbitMQ nodes: Debian's 3.10 and conda-forge's 4.2."""

import contextlib
import socket
import time

import pytest

import broker
import install
import management
import serve
from mqtt_node import node  # noqa: F401
from support.migration import BLOCKED, migrate, names, report

ALL = {"configure": ".*", "write": ".*", "read": ".*"}
ERLANG = "base asn1 crypto eldap inets mnesia os-mon public-key runtime-tools ssl syntax-tools tools xmerl"
PLUGINS = "management", "consistent_hash_exchange", "jms_topic_exchange", "shovel", "federation", "stomp"
MESSAGES = [("orders", "eu.paid", {}), ("orders", "us.paid", {"size": "big"}),
            ("orders", "us.new", {}), ("orders", "x", {})]


def debian_rabbitmq(monkeypatch):
    root = install.unpacked("rabbitmq-server", *(f"erlang-{name}" for name in ERLANG.split())).resolve()
    server, erlang = broker.RabbitMq(), root / "usr/lib/erlang"
    # Debian's launcher has the installed location built in.
    (server.folder / "erl").write_text((erlang / "bin/erl").read_text().replace("/usr/lib/erlang", str(erlang)))
    (server.folder / "erl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{server.folder}:{erlang}/bin", prepend=":")
    server.binary = next(root.glob("usr/lib/rabbitmq/lib/*/sbin/rabbitmq-server"))
    server._prepare()
    return server


@pytest.fixture(params=["debian", "conda"])
def rabbitmq(request, monkeypatch):
    with contextlib.closing(debian_rabbitmq(monkeypatch) if request.param == "debian" else serve.RabbitMq4()) as server:
        (server.folder / "plugins").write_text(f"[{','.join(f'rabbitmq_{name}' for name in PLUGINS)}].\n")
        stomp_port = broker.free_port()
        with (server.folder / "rabbitmq.conf").open("a") as file:
            file.write(f"stomp.listeners.tcp.1 = 127.0.0.1:{stomp_port}\ncollect_statistics_interval = 500\n")
        server.start()
        with socket.create_connection((server.host, stomp_port)) as stomp:
            stomp.sendall(b"CONNECT\naccept-version:1.2\nlogin:guest\npasscode:guest\n\n\0")
            yield server


def populate(api):
    api.put("vhosts/shop")
    api.put("users/ada", {"password": "old secret", "tags": "management"})
    api.put("users/bob", {"password": "älter", "tags": "", "hashing_algorithm": "rabbit_password_hashing_sha512"})
    api.put("users/device", {"password_hash": "", "tags": ""})
    for name in ("guest", "ada", "bob"):
        api.put(f"permissions/shop/{name}", ALL)
    api.put("topic-permissions/shop/bob", {"exchange": "orders", "write": "^eu", "read": ""})
    api.put("vhost-limits/shop/max-queues", {"value": 2000})
    api.put("policies/shop/ttl",
            {"pattern": "^(?!amq\\.).*paid", "apply-to": "queues", "definition": {"message-ttl": 900_000}})
    api.put("operator-policies/shop/cap", {"pattern": "^eu", "apply-to": "queues", "definition": {"max-length": 100}})
    api.put("parameters/federation-upstream/shop/up", {"value": {"uri": "amqp://u:hidden@127.0.0.1:1"}})
    for name, kind, fields in [("orders", "topic", {"arguments": {"alternate-exchange": "rest"}}),
                               ("rest", "fanout", {}),
                               ("sizes", "headers", {"internal": True}), ("ring", "x-consistent-hash", {}),
                               ("jms", "x-jms-topic", {})]:
        api.put(f"exchanges/shop/{name}", {"type": kind, "durable": True, **fields})
    for name, arguments in {"eu": {"x-max-priority": 3}, "paid": {"x-queue-type": "quorum"}, "big": {}, "rest": {},
                            "log": {"x-queue-type": "stream"}, "once": {"x-message-deduplication": True}}.items():
        api.put(f"queues/shop/{name}", {"durable": True, "arguments": arguments})
    for path, key, arguments in [("orders/q/eu", "eu.#", {}), ("orders/q/paid", "*.paid", {}),
                                 ("orders/e/sizes", "us.paid", {}), ("sizes/q/big", "", {"size": "big"}),
                                 ("rest/q/rest", "", {}), ("ring/q/log", "1", {})]:
        api.post(f"bindings/shop/e/{path}", {"routing_key": key, "arguments": arguments})
    # More than a page.
    api.post("definitions", {"exchanges": [{"vhost": "shop", "name": f"x{number}", "type": "direct", "durable": True,
                                            "auto_delete": False, "arguments": {}} for number in range(600)]})


def publish(api):
    for exchange, key, headers in MESSAGES:
        assert api.post(f"exchanges/shop/{exchange}/publish", management.message(key, key, headers=headers))["routed"]


def drain(api):
    body = {"count": 10, "ackmode": "ack_requeue_false", "encoding": "auto"}
    return {name: [one["payload"] for one in api.post(f"queues/shop/{name}/get", body)]
            for name in ("eu", "paid", "big", "rest")}


def test_users_log_in_and_messages_route_as_before(rabbitmq, node):
    source = management.Api(rabbitmq.host, rabbitmq.admin_port)
    populate(source)
    publish(source)
    url, before = f"http://guest:guest@127.0.0.1:{rabbitmq.admin_port}", source.get("definitions")
    deadline = time.monotonic() + 120
    while True:
        found = report("--from", url, code=BLOCKED)
        blockers, differences = names(found["blockers"]), names(found["differences"])
        is_complete = "not_checked" not in differences
        if is_complete and differences.get("messages") == ["big", "eu", "paid", "rest"]:
            break
        assert time.monotonic() < deadline, differences
        time.sleep(0.5)
    assert "auth_backends" not in differences and "stomp" in differences["listeners"]
    assert not {"rabbitmq_stomp"} & set(blockers.pop("missing_plugins", []))
    assert blockers == {"refused": ["jms"], "deduplication": ["once"]}
    assert differences["paused_links"] == ["up"]
    assert differences["hash_exchanges"] == ["ring"] and differences["no_password"] == ["device"]
    assert ("delivery_limit" in differences) == found["source"]["version"].startswith("3.")
    assert found["source"]["exchanges"] == len(source.get("exchanges")) > 600

    target = node()
    words = "--from", url, "--apply", "--skip-blockers", "--data-dir", target.data
    text = migrate(*words).stdout
    print(text)
    assert "hidden" not in text
    assert report(*words)["import"]["new"] == 0
    assert source.get("definitions") == before

    target.amqp(vhost="shop", user="bob", password="älter")
    ada = target.api("ada", "old secret")
    publish(ada)
    assert drain(ada) == drain(source) == {"eu": ["eu.paid"], "paid": ["eu.paid", "us.paid"],
                                           "big": ["us.paid"], "rest": ["us.new", "x"]}
