"""The program under the name rabbitmqadmin, with the command lines of its versions 1 and 2."""

import json

import pytest

from mqtt_node import node  # noqa: F401
from support.shell import Shell


@pytest.fixture
def server(node):  # noqa: F811
    return node()


@pytest.fixture
def admin(server, tmp_path):
    (tmp_path / "shell").mkdir()
    shell = Shell(tmp_path / "shell")
    shell.env["MENZIL_DATA_DIR"] = str(server.data)
    return lambda line, code=0: shell(f"rabbitmqadmin {line}", code)


def test_version_1(admin):
    admin("declare vhost name=shop")
    admin("declare permission vhost=shop user=guest configure=.* write=.* read=.*")
    admin("-p guest -V shop declare exchange name=orders type=topic")
    for name in "new", "paid":
        admin(f"declare queue --vhost=shop name={name} durable=true")
    admin("-V shop declare binding source=orders destination=new routing_key=new.#")
    assert admin("-V shop publish exchange=orders routing_key=new.1 payload=hello") == "Message published\n"
    assert admin("-f bash list queues name") == "new paid\n"
    assert admin("-q -f tsv list queues name messages") == "new\t1\npaid\t0\n"
    assert json.loads(admin("-V shop -f raw_json get queue=new"))[0]["payload"] == "hello"
    admin("-u guest -p wrong list queues", 77)


def test_version_2(admin, server):
    admin("queues declare --name orders --type quorum --durable true")
    assert server.api().get("queues/%2F/orders")["type"] == "quorum"
    admin("""policies declare --name short --pattern ^orders --apply-to queues --definition '{"max-length": 5}'""")
    admin("bindings declare --source amq.topic --destination-type queue --destination orders --routing-key new")
    admin("publish message --exchange amq.topic --routing-key new --payload --hello")
    assert "--hello" in admin("get messages --queue orders")
    assert admin("--non-interactive queues list") == "orders\t0\n"
    admin("definitions export --file saved.json")
    admin("queues delete --name orders")
    assert admin("delete queue --name orders", 65)
    admin("delete queue --name orders --idempotently")
    admin("definitions import --file saved.json")
    assert server.api().get("queues/%2F/orders")["policy"] == "short"
    admin("health_check local_alarms")


def test_an_unknown_option_changes_nothing(admin, server):
    assert "-c" in admin("-c other.conf declare queue name=q", 64)
    assert server.api().get("queues") == []
