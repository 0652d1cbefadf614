"""The program under the names of RabbitMQ's tools and of mosquitto. Exit codes are those of RabbitMQ 4.2.5."""

import base64
import contextlib
import hashlib
import json
import os
import re
import signal
import subprocess
import tempfile
import tomllib
from pathlib import Path

import pytest

import rawmqtt
import rawstream
from broker import reserve_port, speaks_amqp
from mqtt_node import node  # noqa: F401
from support.polling import until
from support.shell import Shell


@pytest.fixture
def sh(tmp_path):
    shell = Shell(tmp_path)
    shell.env["MENZIL_SEGMENT_BYTES"] = "4 MiB"
    return shell


@pytest.fixture
def server(sh, node):
    one = node()
    sh.env["MENZIL_DATA_DIR"] = str(one.data)
    return one


def only_amqp(sh, port=0):
    sh.env |= {"MENZIL_AMQP": f"127.0.0.1:{port}", "MENZIL_MQTT": "off", "MENZIL_HTTP": "off", "MENZIL_METRICS": "off"}


def test_clients_see_the_rabbitmq_release_and_its_feature_flags(sh, server):
    api = server.api()
    overview, properties = api.get("overview"), server.amqp().start.server_properties
    assert properties["version"] == overview["rabbitmq_version"] == "4.3.0"
    assert properties["product_version"] == overview["product_version"]
    flags = {flag["name"]: flag["state"] for flag in api.get("feature-flags")}
    assert {"quorum_queue", "rabbitmq_4.3.0"} <= flags.keys() and set(flags.values()) == {"enabled"}
    assert "stream_queue" in flags
    for name, status, code in ("rabbitmq_4.3.0", 204, 0), ("absent", 400, 64):
        assert api.request("PUT", f"feature-flags/{name}/enable", {}).status == status
        sh(f"rabbitmqctl enable_feature_flag {name}", code)
    assert sh("rabbitmq-diagnostics -q server_version") == "4.3.0\n"


def test_probes_and_hooks_succeed(sh, server):
    for line in f"""rabbitmq-diagnostics -q ping
            rabbitmq-diagnostics check_port_connectivity --quiet -t 10
            rabbitmq-diagnostics -q -q check_local_alarms -n rabbit@127.0.0.1
            rabbitmq-diagnostics --erlang-cookie -SECRET --longnames -n rabbit@localhost status
            rabbitmq-diagnostics check_if_metadata_store_is_initialized_with_data
            rabbitmq-queues check_if_node_is_quorum_critical
            rabbitmq-queues rebalance all
            rabbitmq-upgrade post_upgrade
            rabbitmqctl node_health_check
            rabbitmqctl await_online_nodes 1
            rabbitmqctl wait --pid {server.process.pid}
            rabbitmqctl wait -P {server.process.pid} --timeout 60
            rabbitmqctl wait --timeout 60 /var/lib/rabbitmq/mnesia/rabbit@host.pid
            rabbitmqctl list_users --table-headers
            rabbitmq-upgrade await_online_quorum_plus_one -t 604800
            rabbitmq-upgrade await_online_synchronized_mirror -t 604800
            rabbitmq-upgrade drain -t 604800""".splitlines():
        sh(line)
    assert sh("rabbitmqctl eval 'rabbit_nodes:reached_target_cluster_size().'") == "true\n"
    assert sh("rabbitmqctl eval 'rabbit:is_serving().'") == "false\n"
    name = server.api().get("overview")["node"]
    assert f"\nRunning Nodes\n\n{name}\n" in sh("rabbitmqctl cluster_status")
    cluster = json.loads(sh("rabbitmqctl cluster_status --formatter json"))
    assert (cluster["running_nodes"], cluster["partitions"]) == ([name], {})


def test_the_probes_of_the_cluster_size_agree(sh, node):
    server = node(cluster_size_hint=3)
    sh.env["MENZIL_DATA_DIR"] = str(server.data)
    assert server.api().request("GET", "health/checks/reached-target-cluster-size").status == 503
    assert sh("rabbitmqctl eval 'rabbit_nodes:reached_target_cluster_size().'") == "false\n"
    assert "3" in sh("rabbitmq-upgrade has_reached_target_cluster_size", 69)


def test_short_flags_and_default_columns_are_those_of_rabbitmq(sh, node):
    server = node(stream="127.0.0.1:0", virtual_hosts="/,other")
    sh.env["MENZIL_DATA_DIR"] = str(server.data)
    server.api().put("queues/%2F/q", {"durable": True})
    sh("rabbitmqctl delete_queue q -e -u --force")
    assert server.api().get("queues") == []
    with contextlib.closing(rawstream.Client.open(server.place("stream"), vhost="other")):
        assert re.fullmatch(r"node\tconn_name\n\S+@\S+\t.* -> .*\n", sh("rabbitmqctl -q list_stream_connections"))
        assert sh("rabbitmqctl -q list_stream_connections -p /") == ""
    assert sh("rabbitmq-plugins version") == "4.3.0\n"


def test_beside_a_password_u_names_the_user_as_in_release_0_2_0(sh, server):
    server.api().put("queues/%2F/q", {"durable": True})
    sh("rabbitmqctl delete_queue q -u guest --password wrong", 77)
    sh("rabbitmqctl delete_queue q -u guest --password guest")
    assert server.api().get("queues") == []


def test_cluster_commands_are_refused_and_delete_nothing(sh, server):
    sh("rabbitmqctl add_vhost kept")
    for verb in "reset", "force_reset":
        assert "nothing was deleted" in sh(f"rabbitmqctl {verb}", 64)
    sh("rabbitmqctl stop_app")
    sh("rabbitmq-diagnostics check_in_service", 69)
    assert "force_reset" in sh("rabbitmqctl -q help --list-commands")
    assert "menzil cluster token" in sh("rabbitmqctl join_cluster --ram rabbit@other", 64)
    sh("rabbitmqctl eval 'halt().'", 64)
    sh("rabbitmqctl start_app")
    server.amqp().close()
    assert "kept" in sh("rabbitmqctl list_vhosts")
    assert "1 of 2" in sh("rabbitmqctl await_online_nodes 2", 70)
    sh("rabbitmqctl -n rabbit@192.0.2.1 ping", 69)


def test_the_commands_of_ansible_modules_read_back_what_they_set(sh, server):
    """tests/soak/test_ansible.py runs the modules themselves."""
    def ctl(line):
        return sh(f"rabbitmqctl -q -n rabbit {line}")

    assert re.search("RabbitMQ version: (.*)", ctl("status"))[1] == "4.3.0"
    assert json.loads(ctl("status --formatter json"))["rabbitmq_version"] == "4.3.0"
    assert "quorum_queue\tenabled" in ctl("list_feature_flags").splitlines()
    ctl("add_vhost shop")
    ctl("trace_on -p shop")
    assert "shop\ttrue" in ctl("list_vhosts name tracing").splitlines()
    ctl("add_user ada ''")
    ctl("clear_password ada")
    ctl("set_user_tags ada monitoring")
    assert {"user": "ada", "tags": ["monitoring"]} in json.loads(ctl("list_users --formatter json"))
    assert json.loads(ctl("list_user_topic_permissions ada --formatter json")) == []
    ctl("""set_policy -p shop p '^a\\.' '{"max-length": 5}' --priority 2 --apply-to queues""")
    assert ctl("list_policies -p shop").splitlines()[1:] == ['shop\tp\t^a\\.\tqueues\t{"max-length":5}\t2']
    assert ctl("-p shop list_vhost_limits") == "\n"
    ctl("""-p shop set_vhost_limits '{"max-connections": -1, "max-queues": 5}'""")
    assert json.loads(ctl("-p shop list_vhost_limits")) == {"max-connections": -1, "max-queues": 5}
    assert ctl("list_user_limits --user ada") == "{}\n"
    ctl("""set_user_limits ada '{"max-connections": 3}'""")
    ctl("clear_user_limits ada max-channels")
    assert json.loads(ctl("list_user_limits --user ada")) == {"max-connections": 3}
    ctl("""set_global_parameter region '"north"'""")
    assert 'region\t"north"' in ctl("list_global_parameters").splitlines()


def test_commands_without_a_server(sh):
    assert sh("rabbitmqctl version") == sh("rabbitmqctl --version") == "4.3.0\n"
    sh("rabbitmqctl force_boot")
    sh("rabbitmqctl nonsense", 64)
    sh("rabbitmq-diagnostics -q ping", 69)
    sh("rabbitmqctl wait -t 1 absent.pid", 75)
    with subprocess.Popen(["true"]) as ended:
        pass
    assert "not running" in sh(f"rabbitmqctl wait --pid {ended.pid}", 69)
    for flag, digest in ("", hashlib.sha256), ("--hashing-algorithm SHA512", hashlib.sha512):
        _, line = sh(f"rabbitmqctl hash_password şifre {flag}").splitlines()
        stored = base64.b64decode(line)
        assert stored[4:] == digest(stored[:4] + "şifre".encode()).digest()
    assert len({sh("rabbitmqctl -q hash_password a") for _ in range(3)}) > 1


def test_plugins_are_recorded_without_a_server(sh):
    file = sh.folder / "enabled_plugins"
    assert sh("rabbitmq-plugins list -E -m") == 'Listing plugins with pattern ".*" ...\n'
    file.write_text("[].")
    sh("rabbitmq-plugins is_enabled rabbitmq_web_mqtt", 69)
    done = sh.run("rabbitmq-plugins enable --offline rabbitmq_management rabbitmq_web_mqtt")
    assert re.search("restart.*rabbitmq_web_mqtt", done.stderr)
    assert "inactive" in sh.run("rabbitmq-plugins -n rabbit enable --online rabbitmq_tracing").stderr
    assert "unchanged" in sh("rabbitmq-plugins enable rabbitmq_management")
    assert "rabbitmq_sharding" in sh("rabbitmq-plugins enable rabbitmq_mqtt rabbitmq_sharding", 70)
    assert file.read_text() == "[rabbitmq_management,rabbitmq_tracing,rabbitmq_web_mqtt].\n"
    assert sh("rabbitmq-plugins list -E -m -s") == "rabbitmq_management\nrabbitmq_tracing\nrabbitmq_web_mqtt\n"
    assert re.fullmatch(r"\[E\*] rabbitmq_management +4.3.0\n\[E ] rabbitmq_tracing +4.3.0\n",
                        sh("rabbitmq-plugins -q list -E 'manage|tracing'"))
    sh("rabbitmq-plugins is_enabled rabbitmq_web_mqtt rabbitmq_consistent_hash_exchange")
    sh("rabbitmq-plugins disable rabbitmq_tracing rabbitmq_sharding")
    sh("rabbitmq-plugins is_enabled rabbitmq_tracing", 69)
    sh("rabbitmq-plugins set rabbitmq_prometheus")
    assert [one["name"] for one in json.loads(sh("rabbitmq-plugins list -E --formatter json"))["plugins"]] == [
        "rabbitmq_prometheus"]
    assert str(file) in sh("rabbitmq-plugins directories -s")
    sh("rabbitmq-plugins enable", 64)
    file.write_text("{rabbitmq_mqtt}")
    assert str(file) in sh("rabbitmq-plugins enable rabbitmq_management", 65)
    assert file.read_text() == "{rabbitmq_mqtt}"


def test_enabling_a_plugin_in_the_image_keeps_the_management_api(sh):
    (sh.folder / "defaults.toml").touch()
    sh.env["MENZIL_DEFAULTS"] = "defaults.toml"
    sh("rabbitmq-plugins enable --offline rabbitmq_mqtt")
    assert (sh.folder / "enabled_plugins").read_text() == (
        "[rabbitmq_management,rabbitmq_mqtt,rabbitmq_prometheus,rabbitmq_stream].\n")


def listeners(sh):
    """Those that the next start opens."""
    settings = tomllib.loads(sh("rabbitmq-server --print-config"))
    return {name for name in ("http", "mqtt", "stream", "metrics", "stomp", "stomp_ws") if settings[name] != "off"}


def test_the_first_change_of_plugins_keeps_the_other_listeners(sh):
    (sh.folder / "rabbitmq.conf").write_text("stream.listeners.tcp.1 = 127.0.0.1:5552\n")
    before = listeners(sh)
    assert before == {"http", "mqtt", "stream", "metrics"}
    for line, expected in [("enable --offline rabbitmq_amqp1_0", before), ("disable rabbitmq_mqtt", before - {"mqtt"}),
                           ("enable rabbitmq_stomp", before | {"stomp"}), ("set rabbitmq_management", {"http"})]:
        sh(f"rabbitmq-plugins {line}")
        assert listeners(sh) == expected, line
        (sh.folder / "enabled_plugins").unlink()
    assert re.search("restart.*open.*rabbitmq_web_stomp", sh.run("rabbitmq-plugins enable rabbitmq_web_stomp").stderr)
    assert listeners(sh) >= before | {"stomp_ws"}


def test_plugins_without_a_directory_for_the_file(sh):
    sh.env["RABBITMQ_ENABLED_PLUGINS_FILE"] = str(sh.folder / "absent" / "enabled_plugins")
    assert "rabbitmq_management" in sh("rabbitmq-plugins list -E -m").split()
    assert "not recorded" in sh.run("rabbitmq-plugins enable rabbitmq_web_mqtt").stderr
    assert not (sh.folder / "absent").exists()


def test_rabbitmq_server_writes_its_pid_and_the_line_that_scripts_wait_for(sh):
    only_amqp(sh)
    pid_file = sh.folder / "run" / "pid"
    sh.env["RABBITMQ_PID_FILE"] = str(pid_file)
    with sh.server("rabbitmq-server", "Server startup complete") as process:
        sh(f"rabbitmqctl wait {pid_file}")
        sh("rabbitmq-server", 1)
        assert pid_file.read_text() == str(process.pid)
        sh(f"rabbitmqctl stop {pid_file}")
        assert process.wait(60) == 0
    assert not pid_file.exists()


@pytest.mark.parametrize("has_log", [True, False])
def test_a_detached_server_outlives_its_command(sh, has_log):
    logs = sh.folder / "logs"
    if has_log:
        logs.mkdir()
    sh.env |= {"RABBITMQ_LOG_BASE": str(logs), "RABBITMQ_PID_FILE": "pid"}
    with reserve_port("127.0.0.1") as reserved:
        only_amqp(sh, reserved.getsockname()[1])
        done = sh.run("rabbitmq-server -detached")
        pid = int((sh.folder / "pid").read_text())
        try:
            assert "Server startup complete" in ((logs / "menzil.log").read_text() if has_log else done.stderr)
            sh("rabbitmqctl set_log_level debug")
            assert speaks_amqp(*reserved.getsockname(), timeout=60)
            assert "did not start" in sh("rabbitmq-server -detached", 1)
            sh("rabbitmqctl shutdown")
        except BaseException:
            os.kill(pid, signal.SIGKILL)
            raise


MOSQUITTO_READY = r" mosquitto version [\d.]+ running$"


def test_mosquitto_without_a_file_opens_one_port_and_keeps_nothing(sh):
    del sh.env["MENZIL_DATA_DIR"]
    with sh.server("mosquitto -v -p 0", MOSQUITTO_READY) as process:
        listeners = process.listeners
        assert (listeners["amqp"], listeners["http"], listeners["metrics"]) == ("off",) * 3
        host, port = listeners["mqtt"].split(":")
        assert host == "127.0.0.1"
        rawmqtt.Client.connect(host, int(port), "anonymous", 4).abort()
    assert not os.path.exists(listeners["data"])


def test_mosquitto_without_persistence_starts_in_a_read_only_directory(sh):
    del sh.env["MENZIL_DATA_DIR"]
    sh.env |= {"MENZIL_AMQP": "off", "MENZIL_HTTP": "off", "MENZIL_METRICS": "off"}
    file = sh.folder / "mosquitto.conf"
    command = f"env -C /sys mosquitto -c {file} -p 0"
    file.write_text("persistence false\n")
    with sh.server(command, MOSQUITTO_READY) as process:
        assert os.stat(process.listeners["data"]).st_mode & 0o777 == 0o700
    assert not os.path.exists(process.listeners["data"])
    file.write_text("persistence true\n")
    assert "data directory ./data" in sh.run(command, 1).stderr


def test_two_mosquittos_without_persistence_share_a_working_directory(sh):
    del sh.env["MENZIL_DATA_DIR"]
    (sh.folder / "mosquitto.conf").write_text("allow_anonymous true\n")
    command = "mosquitto -c mosquitto.conf -p 0"
    with sh.server(command, MOSQUITTO_READY) as first, sh.server(command, MOSQUITTO_READY) as second:
        assert first.listeners["data"] != second.listeners["data"]

    # Another broker does not get the first one's messages, unless it is the same file under a new name.
    (sh.folder / "other.conf").write_text("allow_anonymous true\n")
    with sh.server("mosquitto -c other.conf -p 0", MOSQUITTO_READY) as other:
        assert other.listeners["data"] != first.listeners["data"]
    (sh.folder / "mosquitto.conf").unlink()
    with sh.server("mosquitto -c other.conf -p 0", MOSQUITTO_READY) as renamed:
        assert renamed.listeners["data"] == first.listeners["data"]


def test_mosquittos_share_their_data_only_if_they_have_the_same_persistence_file(sh):
    del sh.env["MENZIL_DATA_DIR"]

    def server(name, persistence_file):
        (sh.folder / name).write_text(
            f"persistence true\npersistence_location {sh.folder}/db/\npersistence_file {persistence_file}\n")
        return sh.server(f"mosquitto -c {name} -p 0", MOSQUITTO_READY)

    with server("a.conf", "a.db") as first, server("b.conf", "b.db") as second:
        assert first.listeners["data"] == f"{sh.folder}/db/menzil"
        assert second.listeners["data"] == f"{sh.folder}/db/menzil-b.db"
    with server("copy.conf", "a.db") as same, server("a.conf", "renamed.db") as renamed:
        assert same.listeners["data"] == first.listeners["data"]
        assert renamed.listeners["data"] == f"{sh.folder}/db/menzil-renamed.db"
    for name in "a.conf", "copy.conf":
        (sh.folder / name).unlink()
    with server("b.conf", "b.db") as again, server("c.conf", "old/a.db") as third:
        assert again.listeners["data"] == second.listeners["data"]
        assert third.listeners["data"] == f"{sh.folder}/db/menzil-old%2Fa.db"
    with server("c.conf", "./old//new/../a.db") as respelt:
        assert respelt.listeners["data"] == third.listeners["data"]


def test_menzil_server_keeps_to_the_owner_of_a_data_directory_and_follows_a_reload(sh):
    del sh.env["MENZIL_DATA_DIR"]
    menzil = os.environ["INTEROP_BINARY"]
    sh.env |= {"MENZIL_MQTT": "127.0.0.1:0", "MENZIL_AMQP": "off", "MENZIL_HTTP": "off", "MENZIL_METRICS": "off",
               "MENZIL_READY_LINE": "Started"}

    def write(name, location):
        (sh.folder / location).mkdir(exist_ok=True)
        (sh.folder / f"{name}.conf").write_text(
            f"persistence true\npersistence_location {sh.folder}/{location}\npersistence_file {name}.db\n")

    def server(name):
        return sh.server(f"{menzil} server --config {name}.conf", "Started")

    for name in "ab":
        write(name, "old")
    with server("a"), server("b"):
        for name in "ab":
            sh(f"env MENZIL_CONFIG={name}.conf {menzil} ctl add_vhost of-{name}")
        write("a", "new")
        sh(f"{menzil} ctl --data-dir old/menzil reload")
    with server("a"):
        assert sh(f"env MENZIL_CONFIG=a.conf {menzil} ctl -s list_vhosts").split() == ["/", "of-a"]
    for name, keys in ("c", "persistence false"), ("a", "persistence true\npersistence_file other.db"):
        (sh.folder / f"{name}.conf").write_text(f"{keys}\npersistence_location {sh.folder}/new\n")
        with server(name):
            assert sh(f"env MENZIL_CONFIG={name}.conf {menzil} ctl -s list_vhosts").split() == ["/"]


@pytest.mark.parametrize("is_killed", [False, True], ids=["stop", "kill"])
@pytest.mark.parametrize("change", ["location", "file", "earlier", "shared", "temporary", "filesystem"])
def test_the_data_moves_to_the_place_that_the_last_reload_names(sh, change, is_killed):
    del sh.env["MENZIL_DATA_DIR"]
    sh.env |= {"MENZIL_MQTT": "127.0.0.1:0", "MENZIL_AMQP": "off", "MENZIL_HTTP": "off", "MENZIL_METRICS": "off",
               "TMPDIR": str(sh.folder)}

    def write(name, location, file):
        location.mkdir(exist_ok=True)
        persistence = f"persistence true\npersistence_file {file}\n" if file else ""
        (sh.folder / name).write_text(f"{persistence}persistence_location {location}\n")

    def server(name):
        return sh.server(f"mosquitto -c {name}", "running")

    def ctl(process, command):
        return sh(f"{os.environ['INTEROP_BINARY']} ctl --data-dir {process.listeners['data']} {command}")

    with tempfile.TemporaryDirectory(dir="/dev/shm") as other_filesystem:
        old = Path(other_filesystem) / "old" if change == "filesystem" else sh.folder / "old"
        new = old if change == "file" else sh.folder / "new"
        # This broker has the usual directory in one of the places.
        neighbours = {"earlier": (new, "new.db"), "shared": (new, "other.db"), "temporary": (old, "other.db")}
        neighbour = neighbours.get(change)
        if neighbour:
            write("other.conf", *neighbour)
            with server("other.conf") as other:
                ctl(other, "add_vhost other")

        write("own.conf", old, None if change == "temporary" else "old.db")
        with server("own.conf") as first:
            ctl(first, "add_vhost own")
            write("own.conf", new, "new.db")
            ctl(first, "reload")
            assert "own" in sh(f"env MENZIL_CONFIG=own.conf {os.environ['INTEROP_BINARY']} ctl -s list_vhosts")
            if is_killed:
                first.kill()
        assert Path(first.listeners["data"]).exists() == (is_killed or change != "temporary")
        with server("own.conf") as second:
            assert ctl(second, "-s list_vhosts").split() == ["/", "own"]
            assert Path(second.listeners["data"]).resolve().parent == new
        if change in ("location", "file", "filesystem"):
            write("own.conf", old, "old.db")
            with server("own.conf") as returned:
                assert ctl(returned, "-s list_vhosts").split() == ["/", "own"]
        elif change == "earlier":
            assert (new / "menzil.replaced-1/format").exists()
        elif neighbour:
            with server("other.conf") as other:
                assert ctl(other, "-s list_vhosts").split() == ["/", "other"]


def test_a_sighup_during_the_start_reloads_afterwards(sh):
    os.mkfifo(sh.folder / "pid")
    (sh.folder / "mosquitto.conf").write_text("listener 0 127.0.0.1\nallow_anonymous true\npid_file pid\n")
    with subprocess.Popen(["mosquitto", "-c", "mosquitto.conf"], env=sh.env, cwd=sh.folder, text=True,
                          stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as server:
        try:
            # The start cannot end before its PID file has a reader.
            until((sh.folder / "data/format").exists)
            server.send_signal(signal.SIGHUP)
            (sh.folder / "pid").read_text()
            assert any("reloaded users" in line for line in server.stderr)
        finally:
            server.terminate()


def test_a_command_finds_a_node_by_its_name_without_its_variables(sh):
    del sh.env["MENZIL_DATA_DIR"]
    only_amqp(sh)

    def node(name):
        variables = f"RABBITMQ_NODENAME={name} RABBITMQ_MNESIA_BASE={sh.folder}/{name}"
        return sh.server(f"env {variables} rabbitmq-server", "Server startup complete")

    with node("rabbit"), node("hare"):
        for name in "rabbit", "hare":
            sh(f"rabbitmqctl -n {name} add_vhost of-{name}")
        assert sh("rabbitmqctl -s list_vhosts").split() == ["/", "of-rabbit"]
        with_other_base = f"env RABBITMQ_MNESIA_BASE={sh.folder}/rabbit rabbitmqctl -s -n hare list_vhosts"
        assert sh(with_other_base).split() == ["/", "of-hare"]


def test_a_node_has_no_default_plugins_only_if_another_has_their_ports(sh):
    del sh.env["MENZIL_DATA_DIR"]
    sh.env |= {"MENZIL_AMQP": "127.0.0.1:0", "MENZIL_MQTT": "off", "MENZIL_METRICS": "off", "MENZIL_STREAM": "off"}
    reserved = reserve_port("127.0.0.1")
    port = reserved.getsockname()[1]
    (sh.folder / "rabbitmq.conf").write_text(f"management.tcp.ip = 127.0.0.1\nmanagement.tcp.port = {port}\n")

    def node(name):
        variables = f"RABBITMQ_NODENAME={name} RABBITMQ_MNESIA_BASE={sh.folder}/{name}"
        return sh.server(f"env {variables} rabbitmq-server", "Server startup complete")

    with reserved, contextlib.ExitStack() as first:
        first.enter_context(node("rabbit"))
        with node("hare") as hare:
            assert hare.listeners["http"] == "off"
            first.close()
            with node("rabbit") as again:
                assert again.listeners["http"] != "off"
            sh("rabbitmq-plugins -n hare enable rabbitmq_shovel")
    assert (sh.folder / "enabled_plugins").read_text().strip() == "[rabbitmq_shovel]."


def test_each_node_name_has_its_own_data_and_commands(sh):
    del sh.env["MENZIL_DATA_DIR"]
    only_amqp(sh)
    (sh.folder / "rabbitmq-env.conf").write_text(f"MNESIA_BASE={sh.folder}/m\nPID_FILE={sh.folder}/pid\n")
    with sh.server("rabbitmq-server", "Server startup complete") as rabbit:
        assert (sh.folder / "pid").read_text() == str(rabbit.pid)
        for command in "rabbitmqctl -n hare", "env RABBITMQ_NODENAME=hare rabbitmqctl":
            sh(f"{command} add_vhost of-hare", 69)
        for name, mode in ("rabbit", "online"), ("hare", "offline"), ("rabbit@192.0.2.1", "offline"):
            assert json.loads(sh(f"rabbitmq-plugins -n {name} --formatter json enable rabbitmq_shovel"))["mode"] == mode
        with sh.server("env RABBITMQ_NODENAME=hare rabbitmq-server", "Server startup complete") as hare:
            assert hare.listeners["data"] == f"{sh.folder}/m/menzil-hare"
            sh(f"env RABBITMQ_MNESIA_BASE={sh.folder}/m rabbitmqctl -n hare add_vhost of-hare")
            assert "of-hare" in sh("env RABBITMQ_NODENAME=hare rabbitmqctl list_vhosts")
            assert "of-hare" not in sh("rabbitmqctl list_vhosts") + sh("rabbitmqctl -n rabbit@localhost list_vhosts")

    (sh.folder / "rabbitmq.conf").touch()
    menzil = os.environ["INTEROP_BINARY"]
    as_hare = f"env RABBITMQ_NODENAME=hare MENZIL_READY_LINE=Started {menzil} server --config rabbitmq.conf"
    assert tomllib.loads(sh(f"{as_hare} --print-config"))["data_dir"] == hare.listeners["data"]
    with sh.server(as_hare, "Started") as native:
        assert native.listeners["data"] == hare.listeners["data"]

    # The owner of an earlier release's data is unknown, so nobody can take it from the others.
    (sh.folder / "m/menzil/.owner").unlink()
    for name in "fox", "rabbit":
        with sh.server(f"env RABBITMQ_NODENAME={name} rabbitmq-server", "Server startup complete") as later:
            assert later.listeners["data"] == rabbit.listeners["data"]


@pytest.mark.parametrize("script", [
    "ENABLED_PLUGINS_FILE={0}/other_plugins\nMNESIA_BASE='{0}/m' # data\n",
    "B={0}; ENABLED_PLUGINS_FILE=$B/other_plugins\nMNESIA_BASE=${{M:-$B/m}}\nif false; then\nMNESIA_BASE=/sys\nfi\n",
], ids=["plain", "shell"])
def test_the_commands_read_rabbitmq_env_conf_as_the_server_does(sh, script):
    for name in "MENZIL_DATA_DIR", "RABBITMQ_ENABLED_PLUGINS_FILE":
        sh.env.pop(name, None)
    plugins = sh.folder / "other_plugins"
    plugins.write_text("[].")
    (sh.folder / "rabbitmq-env.conf").write_text(script.format(sh.folder))
    with sh.server("rabbitmq-server", "Server startup complete") as process:
        assert process.listeners["data"] == f"{sh.folder}/m/menzil"
        sh("rabbitmqctl add_vhost found")
        assert '"online"' in sh("rabbitmq-plugins enable --formatter json rabbitmq_shovel")
    sh("rabbitmq-plugins enable --offline rabbitmq_trust_store")
    assert plugins.read_text() == "[rabbitmq_shovel,rabbitmq_trust_store].\n"


def test_mosquitto_prefers_the_listener_of_its_file(sh):
    (sh.folder / "mosquitto.conf").write_text("listener 18831 127.0.0.1\nallow_anonymous true\n")
    done = sh.run("mosquitto -c mosquitto.conf -p 18832 --test-config")
    assert "127.0.0.1:18831" in done.stdout and "18832" not in done.stdout and "-p is ignored" in done.stderr
    (sh.folder / "mosquitto.conf").write_text("allow_anonymous true\n")
    assert "127.0.0.1:18832" in sh("mosquitto -c mosquitto.conf -p 18832 --test-config")
