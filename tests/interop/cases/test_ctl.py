"""`menzil ctl`. The transcript has what `rabbitmqctl -q` of RabbitMQ 4.3 printed, and its exit codes; made by
    PYTHONPATH=tests/interop python tests/interop/cases/test_ctl.py tests/differential/oracle ctl
"""

import json
import os
import pathlib
import re
import shlex
import subprocess
import sys

import pytest
from command_line import Ctl, binary, menzil
from conftest import declare, put
from mqtt_node import node  # noqa: F401

TRANSCRIPT = pathlib.Path(__file__).parent.parent / "rabbitmqctl.transcript"


def transcript(*program):
    """Rows come in no order, and complaints are everybody's own."""
    lines = []
    for words in re.findall(r"^\$ (.*)", TRANSCRIPT.read_text(), re.M):
        done = subprocess.run([*program, *shlex.split(words)], capture_output=True, text=True, timeout=120)
        said = [f"exit {done.returncode}"] if done.returncode else sorted(filter(None, done.stdout.splitlines()))
        lines += [f"$ {words}", *said]
    return "\n".join(lines) + "\n"


@pytest.fixture
def ctl(node):
    server = node()
    yield Ctl(server)
    server.kill9()


def test_it_answers_as_rabbitmqctl_did(ctl):
    assert transcript(binary(), "ctl", "-q", "--data-dir", ctl.node.data) == TRANSCRIPT.read_text()


def test_who_may_not_see_the_node_is_told_so(ctl):
    api = ctl.node.api()
    api.put("users/ada", {"password": "pw", "tags": "management"})
    for verb in "check_port_connectivity", "listeners", "status", "alarms":
        assert "monitoring" in menzil("ctl", "--url", f"http://ada:pw@{api.host}:{api.port}", verb, code=77)


def test_every_column_is_one_that_the_api_has(ctl):
    conn = ctl.node.amqp()
    channel = conn.channel()
    declare(conn, channel, "q", durable=False, exclusive=True)
    put(conn, "q", b"1", b"2")
    conn.call(channel, "basic.qos", prefetch_count=1)
    conn.call(channel, "basic.consume", queue="q", exclusive=True)
    conn.call(channel, "queue.bind", queue="q", exchange="amq.topic", arguments={"a": [1, "x"], "b": True})
    ctl("set_policy", "p", ".", '{"max-length":9,"alternate-exchange":"x","delivery-rate":"50/s","max-unacked":1}')
    ctl("set_operator_policy", "o", ".", '{"max-length":8}')
    ctl("update_vhost_metadata", "/", "--description", "d", "--default-queue-type", "classic")
    empty = []
    for kind in ("queues", "exchanges", "bindings", "consumers", "connections", "channels", "vhosts"):
        columns = ctl("help", f"list_{kind}").split("Default columns:")[1].replace("Other columns:", "").split()
        rows = ctl.json(f"list_{kind}", *columns)
        empty += [(kind, column) for column in columns
                  if all(row[column] == "" for row in rows) and not column.startswith(("ssl_", "peer_cert_"))]
    # See test_cluster_status.py and test_ctl_commands.py. No queue has disk counters of its own.
    assert empty == [*(("queues", column) for column in ("leader", "members", "online", "head_message_timestamp")),
                     ("queues", "disk_reads"), ("queues", "disk_writes"),
                     ("connections", "container_id")]
    assert ['[{"a",[1,"x"]},{"b",true}]'] in ctl.rows("list_bindings", "arguments")
    assert ctl("list_queues").splitlines()[2:] == ["name\tmessages", "q\t2"]


def test_a_name_is_neither_a_path_nor_a_column(ctl):
    name = "../a\tb\x1b[2J?%ğ"
    ctl("declare", "queue", f"name={name}")
    assert ctl.rows("list_queues", "name") == [["../a\\tb\\u{1b}[2J?%ğ"]]
    assert ctl.json("list_queues", "name") == [{"name": name}]
    assert "empty" in ctl("delete_queue", "", code=64)
    ctl("delete_queue", name)


def test_rabbitmqadmins_verbs(ctl):
    ctl("declare", "exchange", "name=x", "type=direct")
    ctl("declare", "queue", "name=q", "queue_type=classic", 'arguments={"x-max-length":5}')
    ctl("declare", "binding", "source=x", "destination=q", "routing_key=k")
    ctl("publish", "exchange=x", "routing_key=k", "payload=a=b")
    ctl("publish", "routing_key=q", input="piped")
    assert [one["payload"] for one in ctl.json("get", "queue=q", "count=5")] == ["a=b", "piped"]
    assert ctl.rows("list", "queues", "name", "arguments.x-max-length", "messages") == [["q", "5", "2"]]
    ctl("delete", "binding", "source=x", "destination_type=queue", "destination=q", "properties_key=k")
    assert "NOT routed" in ctl("publish", "exchange=x", "routing_key=k", "payload=")
    assert "name=" in ctl("delete", "queue", code=64)
    assert "-V" in ctl("purge", "queue", "-p", "shop", "name=q", code=64)
    assert "-V" in menzil("ctl", "-P", ctl.node.ports["http"], "--password", "guest", "purge", "queue", "-p", "shop", "name=q", code=64)
    ctl("delete_queue", "q", "--if-empty", code=69)
    ctl("purge", "queue", "name=q")
    ctl("delete_queue", "q", "--if-empty")


def test_definitions_go_out_and_come_back(ctl, tmp_path):
    ctl("add_user", "ada", input="secret\n")
    ctl("set_permissions_globally", "ada", "", "", ".*")
    ctl("set_global_parameter", "colour", '"red"')
    ctl("export_definitions", tmp_path / "all.json")
    assert (tmp_path / "all.json").stat().st_mode & 0o077 == 0
    ctl("delete_user", "ada")
    ctl("clear_global_parameter", "colour")
    ctl("import_definitions", tmp_path / "all.json")
    assert json.loads(ctl("export_definitions", "-")) == json.loads((tmp_path / "all.json").read_text())
    ctl("authenticate_user", "ada", "secret")
    assert "queues[0]" in ctl("import_definitions", input='{"queues":[{}]}', code=69)


def test_an_import_says_what_it_passed_over(ctl):
    file = {"queus": [{}], "users": [{"name": "ada", "password": "pw", "tags": []}], "queues": [{"vhost": "shop", "name": "q"}],
            "parameters": [{"vhost": "/", "component": "shovel", "name": "s", "value": {}}]}
    done = subprocess.run([binary(), "ctl", "-q", "--data-dir", ctl.node.data, "import_definitions", "-p", "/"],
                          input=json.dumps(file), capture_output=True, text=True, check=True)
    assert set(re.findall(r"ignored: (.*) \(1\)", done.stderr)) == {"queus", "users", "the vhost of objects", "parameters of shovel"}


def test_mistakes_are_told_with_their_fix(ctl):
    assert "settings; unknown policy key" in ctl("set_policy", "p", ".", '{"x-max-length":1}', code=69)
    policy = {"vhost": "/", "name": "p", "pattern": ".", "definition": {"ha-mode": "most"}}
    assert "valid ha-mode" in ctl("import_definitions", input=json.dumps({"policies": [policy]}), code=69)
    assert "outside" in menzil("backup", "a/b", "--data-dir", ctl.node.data, cwd=ctl.node.data, code=1)
    assert not (ctl.node.data / "a").exists()


def test_connections_are_closed_with_the_reason(ctl, until):
    for words in (["close_connection"], ["close_all_connections"], ["close_all_user_connections", "guest"]):
        conn = ctl.node.amqp()
        ctl(*words, *(ctl.rows("list_connections", "pid")[0] if words == ["close_connection"] else []), "go away")
        conn.expect_connection_close(320, "go away")
        conn.abort()
        until(lambda: not ctl.rows("list_connections"))


def test_checks_pass_and_fail(ctl, until):
    for check in ("running", "alarms", "local_alarms", "virtual_hosts", "port_connectivity", "certificate_expiration",
                  f"port_listener {ctl.node.port}", "protocol_listener mqtt"):
        ctl(*f"check_{check}".split())
    ctl("check_port_listener", 1, code=69)
    assert ctl.json("status")["pid"] == ctl.node.process.pid
    ctl("set_vm_memory_high_watermark", "absolute", "1MB")
    until(lambda: ctl("alarms") == "Alarms: memory\n")
    assert "memory" in ctl("check_local_alarms", code=69)
    ctl.node.kill9()
    ctl("ping", code=69)
    with subprocess.Popen([binary(), "ctl", "await_startup", "--data-dir", ctl.node.data]) as waiting:
        ctl.node.start()
    assert waiting.returncode == 0


def test_ways_to_the_server(ctl, tmp_path):
    port = ctl.node.ports["http"]
    ctl("add_user", "ada", "p@ss")
    ctl("set_user_tags", "ada", "monitoring")
    menzil("ctl", "ping", env=os.environ | {"MENZIL_URL": f"http://ada:p%40ss@127.0.0.1:{port}/"})
    menzil("ctl", "ping", env=os.environ | {"MENZIL_DATA_DIR": str(ctl.node.data)})
    menzil("ctl", "-P", port, "-u", "ada", "-p", "p@ss", "show", "overview")
    assert "p@ss" not in menzil("ctl", "list_users", "--url", f"http://ada:p@ss@127.0.0.1:{port}", code=77)
    assert "--url" in ctl("-n", "rabbit@elsewhere", "ping", code=69)
    (tmp_path / "rabbitmqctl").symlink_to(binary())
    subprocess.run([tmp_path / "rabbitmqctl", "-n", "rabbit@localhost", "ping"], cwd=ctl.node.data.parent, check=True)


def test_names_that_are_paths_too_and_verbs_with_nothing_to_do(ctl):
    ctl("declare", "queue", "name=q")
    ctl("add_vhost", "detailed")
    assert ctl.rows("list_queues", "-p", "detailed") == []
    for name in "without-permissions", "bulk-delete":
        ctl("add_user", name, "pw")
    ctl("enable_feature_flag", "all")
    done = subprocess.run([binary(), "ctl", "--data-dir", ctl.node.data, "delete_user", "gust"], capture_output=True, check=True)
    assert b'no user "gust"' in done.stderr


def test_the_other_commands_find_the_folder_too(ctl):
    env = os.environ | {"MENZIL_DATA_DIR": str(ctl.node.data)}
    ctl("declare", "queue", "name=q")
    for words in "stats", "policy list", "delays list", "explain route --exchange amq.default --key q":
        menzil(*words.split(), env=env)
    assert "server running" not in menzil("policy", "effective", "nosuch", env=env, code=1)


def test_completions_and_the_manual_have_the_verbs():
    subprocess.run(["bash", "-n"], input=menzil("completions", "bash"), text=True, check=True)
    assert all("set_vhost_limits" in menzil(*words) for words in (["man"], ["completions", "zsh"]))


def test_stop_ends_when_the_folder_is_free_and_is_not_for_the_network(ctl):
    assert ctl.node.api().request("POST", "stop").status == 403
    ctl("shutdown")
    assert " stopped " in ctl.node.logged()
    menzil("journal", "verify", ctl.node.data)
    assert ctl.node.process.wait(60) == 0
    ctl("stop", code=69)


def test_the_log_level_changes_at_once(ctl, until):
    for level, lines in ("error", 0), ("warning", 0), ("debug", 1):
        ctl("set_log_level", level)
        ctl("revive")
        assert ctl.node.logged().count("revived") == lines
    ctl.node.amqp().close()
    until(lambda: "Z debug " in ctl.node.logged())
    assert ctl.node.logged().count("log level set") == 3
    ctl("set_log_level", "loud", code=64)


def test_a_user_without_a_tag_is_told_the_verb(ctl):
    ctl("add_user", "ada", "pw")
    assert "set_user_tags" in menzil("ctl", "--url", f"http://ada:pw@{ctl.node.listening['http']}", "list_queues", code=77)


if __name__ == "__main__":
    TRANSCRIPT.write_text(transcript(*sys.argv[1:]))


def test_a_quiet_publish_still_warns_of_an_unrouted_message(ctl):
    ctl("declare", "queue", "name=q")
    for key, warning in ("q", ""), ("nowhere", "Message published but NOT routed\n"):
        command = [binary(), "ctl", "--data-dir", ctl.node.data, "-q", "publish", f"routing_key={key}", "payload=x"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120)
        assert (done.returncode, done.stdout, done.stderr) == (0, "", warning)
