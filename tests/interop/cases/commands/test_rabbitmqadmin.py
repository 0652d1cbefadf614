"""The program under the name rabbitmqadmin, with the command lines of its versions 1 and 2."""

import json

import pytest

from mqtt_node import node  # noqa: F401
from support.shell import Shell
from tls_fixtures import Pki


@pytest.fixture
def server(node):  # noqa: F811
    return node()


@pytest.fixture
def admin(server, tmp_path):
    (tmp_path / "shell").mkdir()
    shell = Shell(tmp_path / "shell")
    shell.env["MENZIL_DATA_DIR"] = str(server.data)
    shell.env["HOME"] = str(tmp_path)

    def run(line, code=0, **variables):
        prefix = " ".join(f"RABBITMQADMIN_{name}={value}" for name, value in variables.items())
        return shell(f"env {prefix} rabbitmqadmin {line}", code)

    return run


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
    assert admin("-f bash -S messages list queues name") == "paid new\n"
    assert admin("-f bash list queues name --sort name -R") == "paid new\n"
    admin("-u guest -p wrong list queues", 77)


def test_a_message_is_removed_only_if_its_file_can_be_written(admin, tmp_path):
    admin("declare queue name=q")
    admin("publish routing_key=q payload=/wA= payload_encoding=base64")
    get = "get queue=q ackmode=ack_requeue_false payload_file="
    admin(f"{get}missing/body", 65)
    admin(f"{get}body count=2", 64)
    admin(f"{get}{tmp_path}/body")
    assert (tmp_path / "body").read_bytes() == b"\xff\0"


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


def test_the_file_and_the_variables_select_the_virtual_host_and_the_login(admin, server, tmp_path):
    for name in "file", "toml", "variable", "option":
        admin(f"declare vhost name={name}")
        admin(f"declare permission vhost={name} user=guest configure=.* write=.* read=.*")
    login = f"hostname = {server.host}\nport = {server.api().port}\npassword = x"
    (tmp_path / ".rabbitmqadmin.conf").write_text(f"[default]\ndeclare_vhost = file\n[wrong]\n{login}\n")
    (tmp_path / "other.conf").write_text('[prod]\nvirtual_host = "toml"\n')
    admin("declare queue name=q")
    admin(f"-c {tmp_path}/other.conf -N prod queues declare --name q")
    admin("queues declare --name q", TARGET_VHOST="variable")
    admin("queues declare --name q -V option", TARGET_VHOST="variable")
    assert admin("-f bash list queues vhost") == "file option toml variable\n"
    admin("-N wrong list queues", 77)
    admin("list queues", NODE_ALIAS="wrong", PASSWORD="guest")


def test_an_unknown_option_or_file_changes_nothing(admin, server):
    assert "-z" in admin("-z declare queue name=q", 64)
    assert "cannot read other.conf" in admin("-c other.conf declare queue name=q", 2)
    assert server.api().get("queues") == []


def test_the_tables_have_the_layout_of_version_1(admin):
    admin("declare queue name=orders")
    border = "+--------+----------+\n"
    assert admin("list queues") == f"{border}|  name  | messages |\n{border}| orders | 0        |\n{border}"
    assert admin("-f kvp list queues") == 'name="orders" messages="0"\n'
    separator = f"\n{'-' * 80}\n\n"
    assert admin("-f long list queues") == f"{separator}    name: orders\nmessages: 0\n{separator}"


def test_an_unknown_certificate_is_accepted_only_with_k(admin, node, tmp_path):  # noqa: F811
    pki = Pki(tmp_path / "tls")
    port = node(**pki.settings).listening["http-tls"].rpartition(":")[2]
    line = f"--ssl -P {port} -f bash list vhosts name"
    admin(line, 69)
    admin(f"--ssl-disable-hostname-verification {line}", 69)
    assert admin(f"-k {line}") == "/\n"
