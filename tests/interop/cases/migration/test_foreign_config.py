"""A server started with RabbitMQ's or mosquitto's configuration files and variables."""

import json
import socket

import pytest

import management
import rawmqtt
from support.config_files import LOOPBACK, Directory, logs_in

# The user `sensor` with the password `secret`.
PASSWORDS = ("sensor:$7$101$mLmB353tltwM3LEh$GwC8aUStIDA5NVNaXJD2BPfZcXI+zuu0nSe7Mj5VTPXXdWMH+cBOSeTC9rdd+9eeX+xYub"
             "LRTywiJRqmBKduwg==\n")
COMPOSE = {"RABBITMQ_DEFAULT_USER": "app", "RABBITMQ_DEFAULT_PASS": "example", "RABBITMQ_DEFAULT_VHOST": "shop"}


@pytest.fixture
def here(tmp_path):
    return Directory(tmp_path)


def connack(port, host="127.0.0.1", **login):
    client = rawmqtt.Client(host, port)
    client.send_connect("client", **login)
    return client.connack()[1]


def test_the_default_user_is_created_once_and_replaces_guest(here):
    with here.server(**LOOPBACK, **COMPOSE) as ports:
        assert logs_in(ports, "app", "example", "shop")
        assert not logs_in(ports, "guest", "guest")
        api = management.Api("127.0.0.1", ports["http"], "app", "example")
        api.put("users/app", {"password": "changed", "tags": "administrator"})
    others = {"RABBITMQ_DEFAULT_USER": "other", "RABBITMQ_DEFAULT_VHOST": "more"}
    for variables in (COMPOSE, COMPOSE | others, {}):
        with here.server(**LOOPBACK, **variables) as ports:
            api = management.Api("127.0.0.1", ports["http"], "app", "changed")
            assert [user["name"] for user in api.get("users")] == ["app"]
            assert sorted(vhost["name"] for vhost in api.get("vhosts")) == ["/", "shop"]
            assert ("the default user is not created" in here.log()) == ("other" in variables.values())


def test_a_directory_that_was_used_without_a_default_user_keeps_guest(here):
    with here.server(**LOOPBACK):
        pass
    with here.server(**LOOPBACK, **COMPOSE) as ports:
        assert logs_in(ports, "guest", "guest")
        assert not logs_in(ports, "app", "example")


@pytest.mark.parametrize("key, users", [("management.load_definitions", ["ada", "app"]), ("load_definitions", ["ada"])])
def test_definitions_replace_the_default_user_as_in_rabbitmq(here, key, users):
    ada = {"name": "ada", "password": "example", "tags": ["administrator"]}
    here.write("definitions.json", json.dumps({"users": [ada]}))
    here.write("rabbitmq.conf", f"default_user = app\ndefault_pass = example\n{key} = definitions.json\n")
    with here.server("--config", "rabbitmq.conf", **LOOPBACK) as ports:
        api = management.Api("127.0.0.1", ports["http"], "ada", "example")
        assert [user["name"] for user in api.get("users")] == users


def test_definitions_may_refer_to_the_default_user_and_virtual_host(here):
    permission = {"user": "app", "vhost": "/", "configure": "", "write": "", "read": ".*"}
    queue = {"vhost": "shop", "name": "orders", "durable": True}
    here.write("definitions.json", json.dumps({"permissions": [permission], "queues": [queue]}))
    with here.server("--definitions", "definitions.json", **LOOPBACK, **COMPOSE) as ports:
        assert logs_in(ports, "app", "example")


def test_the_printed_toml_starts_the_same_server_without_showing_the_password(here):
    here.write("rabbitmq.conf", "default_user = app\ndefault_pass = 'ex#ample'\nnet_ticktime = 9\n")
    printed = here.run("--config", "rabbitmq.conf", "--print-config").stdout
    assert "ex#ample" not in printed and "# rabbitmq.conf:3: net_ticktime has no effect" in printed
    here.write("menzil.toml", printed)
    with here.server(MENZIL_CONFIG="menzil.toml", **LOOPBACK) as ports:
        assert logs_in(ports, "app", "ex#ample")


def test_a_port_alone_binds_every_address_and_a_quiet_log_still_reports_keys(here):
    here.write("rabbitmq.conf", "listeners.tcp.1 = 0\nlog.console.level = error\nnet_ticktime = 9\n")
    here.write("enabled_plugins", "[].")
    with here.server("--config", "rabbitmq.conf") as ports:
        assert list(ports) == ["amqp"]
        for host in ("127.0.0.1", "127.0.0.2"):
            socket.create_connection((host, ports["amqp"])).close()
    assert here.log().count("net_ticktime has no effect") == 1


def test_a_refused_file_leaves_no_data_directory(here):
    here.write("mosquitto.conf", "listener 0 127.0.0.1\npsk_file keys\n")
    done = here.run("--config", "mosquitto.conf")
    assert done.returncode == 2 and "mosquitto.conf:2: psk_file: this restricts access" in done.stderr
    assert not (here.path / "data").exists()


def test_mosquittos_listeners_admit_the_clients_that_mosquitto_would(here):
    here.write("passwords", PASSWORDS)
    here.write("mosquitto.conf", "per_listener_settings true\nlistener 0 127.0.0.1\npassword_file passwords\n"
                                 "listener 0 127.0.0.2\nallow_anonymous true\n")
    with here.server("--config", "mosquitto.conf") as ports:
        assert list(ports) == ["mqtt", "mqtt.port_0"]
        assert connack(ports["mqtt"], user="sensor", password="secret") == 0
        for login in ({}, {"user": "sensor", "password": "wrong"}, {"user": "guest", "password": "guest"}):
            assert connack(ports["mqtt"], **login) != 0
        for login in ({}, {"user": "anybody", "password": "anything"}):
            assert connack(ports["mqtt.port_0"], "127.0.0.2", **login) == 0


SAVED_AS = {
    "byte order mark": lambda text: text.encode("utf-8-sig"),
    "PowerShell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "UTF-16 without a mark": lambda text: text.encode("utf-16-be"),
    "CR": lambda text: text.replace("\n", "\r").encode(),
    "Latin-1": lambda text: text.encode("latin-1"),
    "trailing spaces": lambda text: text.replace("\n", " \t\n").encode(),
}


@pytest.mark.parametrize("text", [
    "heartbeat_seconds = 7 # Küche\n# Küche\nguest = false\n",
    "heartbeat = 7 # Küche\n# Küche\nloopback_users = none\n",
    "max_keepalive 7\n# Küche\nacl_file my acl\n",
])
def test_settings_files_are_read_however_they_are_saved(here, text):
    here.write("settings", text)
    clean = here.run("--config", "settings", "--print-config").stdout
    assert " = 7\n" in clean
    for name, save in SAVED_AS.items():
        here.write("settings", save(text))
        assert here.run("--config", "settings", "--print-config").stdout == clean, name


@pytest.mark.parametrize("text", ['\nvirtual_hosts = ["Küche"]\n', "\ndefault_user = Küche\n", "\nacl_file Küche\n"])
def test_a_value_in_latin_1_is_refused(here, text):
    here.write("settings", text.encode("latin-1"))
    done = here.run("--config", "settings", "--print-config")
    assert done.returncode == 2 and "settings:2: the line is not valid UTF-8" in done.stderr
