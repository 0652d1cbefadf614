"""The image's entrypoint, links and defaults."""

import subprocess
import tomllib

import pytest

from support.container import DOCKERFILE, container, volume  # noqa: F401

MOSQUITTO_CONF = "listener 1999 127.0.0.1\nallow_anonymous true\n"


@pytest.fixture
def file(tmp_path_factory):
    def _file(text):
        path = tmp_path_factory.mktemp("file") / "file"
        path.write_text(text)
        path.chmod(0o644)
        return path
    return _file


@pytest.mark.parametrize("command", [[], ["server"], ["menzil", "server"]])
def test_the_defaults(container, command):
    one = container()
    ready = one.start(*command)
    assert [ready[key] for key in ("amqp", "mqtt", "http", "metrics", "data")] == [
        "0.0.0.0:5672", "0.0.0.0:1883", "0.0.0.0:15672", "0.0.0.0:15692", "/var/lib/menzil"]
    one.run("ctl", "add_vhost", "shop")
    assert "shop" in one.exec("rabbitmqctl", "list_vhosts")
    one.stop()
    assert ("Server startup complete\n" in one.logged()) == (command[:1] != ["menzil"])


def test_the_version_label_is_current(container):
    assert f'image.version="{container().run("--version").split()[1]}"' in DOCKERFILE


@pytest.mark.parametrize("variables, loopback_users", [
    ({"RABBITMQ_DEFAULT_USER": "guest", "RABBITMQ_DEFAULT_PASS": "secret"}, []),
    ({"RABBITMQ_DEFAULT_PASS": "guest"}, []),
    ({"RABBITMQ_DEFAULT_PASS": "secret"}, ["guest"]),
    ({"RABBITMQ_DEFAULT_PASS": "guest", "RABBITMQ_DEFAULT_USER": "app"}, ["guest"]),
    ({"RABBITMQ_DEFAULT_PASS": "guest", "MENZIL_LOOPBACK_USERS": "guest"}, ["guest"]),
])
def test_guest_stays_local_unless_a_variable_names_it(container, variables, loopback_users):
    settings = container(MENZIL_GUEST="true", **variables).run("--print-config")
    assert tomllib.loads(settings)["loopback_users"] == loopback_users


def test_mosquitto_passwd(container, file):
    path = "/mosquitto/config/passwords"
    one = container({"/mosquitto/config/mosquitto.conf": file(f"listener 1883\npassword_file {path}\n")})
    assert "-c creates it" in one.run("mosquitto_passwd", "-b", path, "ada", "old", code=1)
    one.run("mosquitto_passwd", "-b", "-c", path, "ada", "old")
    one.run("mosquitto_passwd", path, "ad.", input="other\n")
    one.run("mosquitto_passwd", "-b", path, "ada", "new one")
    before = one.run("cat", path)
    assert [line.split(":")[0] for line in before.splitlines()] == ["ad.", "ada"]
    for words in ["-cU", path], ["-cb", path, "a:b", "secret"], ["-cb", path, "bob", ""], ["-cD", path, "ada"]:
        one.run("sh", "-c", '! mosquitto_passwd "$@"', "sh", *words)
    assert one.run("cat", path) == before
    one.run("mosquitto_passwd", "-D", path, "ad.")
    assert one.run("cat", path) == before.partition("\n")[2]
    one.start()
    for password, reason in ("new one", "for MQTT only"), ("old", "wrong password"):
        assert reason in one.exec("rabbitmqctl", "authenticate_user", "ada", password, code=65)


def test_mosquitto_passwd_hashes_the_plain_passwords_of_a_file(container, file):
    path = "/mosquitto/config/passwords"
    one = container({"/mosquitto/config/mosquitto.conf": file(f"listener 1883\npassword_file {path}\n")})
    one.run("sh", "-c", f"cat >{path}", input="ada:first\nbob:\n")
    assert "password is empty" in one.run("mosquitto_passwd", "-U", path, code=2)
    assert one.run("cat", path) == "ada:first\nbob:\n"
    one.run("sh", "-c", f"cat >{path}", input="# note: kept\r\nada:with: colon\r\nbob:second")
    one.run("mosquitto_passwd", "-U", path)
    hashed = one.run("cat", path)
    one.run("mosquitto_passwd", "-U", path)
    assert one.run("cat", path) == hashed and hashed.startswith("# note: kept\nada:$argon2id")
    one.start()
    for user, password in ("ada", "with: colon"), ("bob", "second"):
        assert "for MQTT only" in one.exec("rabbitmqctl", "authenticate_user", user, password, code=65)


@pytest.mark.parametrize("path", ["/docker-entrypoint.sh", "/usr/local/bin/docker-entrypoint.sh"])
def test_a_script_in_place_of_the_entrypoint_runs_once(container, file, path):
    script = file("echo preparing >&2\nexec /usr/sbin/mosquitto -c /mosquitto-no-auth.conf\n")
    one = container({path: script})
    one.start("sh", path, entrypoint=False)
    assert one.logged().count("preparing") == 1


def test_a_second_container_finds_the_server_on_a_shared_volume(container, volume):
    shared = {"/var/lib/rabbitmq": volume()}
    broker = container(shared)
    broker.start()
    container(shared).exec("rabbitmqctl", "add_vhost", "shop")
    assert "shop" in broker.exec("rabbitmqctl", "list_vhosts")


def test_commands_of_menzil_and_other_programs(container):
    one = container()
    assert one.run("--version").startswith("menzil ")
    assert "Usage: menzil top" in one.run("top", "--help")
    assert one.run("sh", "-c", 'echo "$0" "$(id -u)"', "two  words") == "two  words 10001\n"
    assert one.run("bash", input="echo $((1 + 1))") == "2\n"
    assert "unrecognized subcommand" in one.run("sever", code=2)
    for name in ("rabbitmqctl", "rabbitmq-diagnostics", "rabbitmq-plugins", "rabbitmq-queues", "rabbitmq-streams",
                 "rabbitmq-upgrade", "rabbitmqadmin"):
        assert one.run("readlink", "-f", f"/usr/local/bin/{name}") == "/usr/local/bin/menzil\n"


@pytest.mark.parametrize("path, command", [
    ("/etc/menzil/menzil.toml", []),
    ("/etc/menzil/menzil.toml", ["--log-level", "info"]),
    ("/own.toml", ["--config", "/own.toml"]),
    ("/own.toml", ["server", "--config", "/own.toml"]),
])
def test_a_file_overrides_the_defaults(container, volume, file, path, command):
    ready = container({path: file('mqtt = "off"\ndata_dir = "/srv"\n'), "/srv": volume()}).start(*command)
    assert (ready["mqtt"], ready["amqp"], ready["data"]) == ("off", "0.0.0.0:5672", "/srv")


def test_commands_find_a_data_directory_that_a_flag_names(container, volume):
    data = volume()
    one = container({"/srv": data})
    one.start("--data-dir", "/srv")
    one.exec("menzil", "stats")
    one.exec("rabbitmqctl", "shutdown")
    assert one.server.wait(120) == 0 and (data / "format").exists()


@pytest.mark.parametrize("path, command, entrypoint", [
    ("/etc/rabbitmq/rabbitmq.conf", [], True),
    ("/etc/rabbitmq/conf.d/20-own.conf", [], True),
    ("/etc/rabbitmq/rabbitmq.conf", ["rabbitmq-server"], True),
    ("/etc/rabbitmq/conf.d/20-own.conf", ["rabbitmq-server"], False),
    ("/etc/rabbitmq/rabbitmq.conf", ["sh", "-c", "exec docker-entrypoint.sh rabbitmq-server"], True),
])
def test_in_place_of_rabbitmq(container, volume, file, path, command, entrypoint):
    data = volume(999, 999, 0o1777)
    one = container({path: file("listeners.tcp.default = 5999\n"), "/var/lib/rabbitmq": data})
    assert one.start(*command, entrypoint=entrypoint)["amqp"].endswith(":5999")
    assert (data / "menzil" / "format").exists()


@pytest.mark.parametrize("command", [
    [],
    ["mosquitto", "-c", "/mosquitto/config/mosquitto.conf"],
    ["/usr/sbin/mosquitto", "-c", "/mosquitto/config/mosquitto.conf"],
])
def test_in_place_of_mosquitto(container, volume, file, command):
    data = volume(1883, 1883)
    one = container({"/mosquitto/config/mosquitto.conf": file(MOSQUITTO_CONF), "/mosquitto/data": data}, user=1883)
    assert "127.0.0.1:1999" in one.start(*command).values()
    assert " mosquitto version 2.1.2 running\n" in one.logged()
    assert (data / "menzil" / "format").exists()


def test_the_configuration_without_authentication_of_the_mosquitto_image(container):
    ready = container().start("mosquitto", "-c", "/mosquitto-no-auth.conf")
    assert any(address.endswith(":1883") for address in ready.values())


@pytest.mark.parametrize("mount, below", [
    ("/var/lib/rabbitmq/mnesia", "menzil"),
    ("/var/lib/rabbitmq/mnesia/rabbit@host", "menzil"),
    ("/mosquitto", "data/menzil"),
])
def test_data_is_stored_on_the_mounted_volume(container, volume, mount, below):
    data = volume()
    container({mount: data, "/var/lib/menzil": volume()}).start()
    assert (data / below / "format").exists()


@pytest.mark.parametrize("mount", ["/var/lib/menzil", "/var/lib/rabbitmq"])
def test_existing_data_is_used_when_a_volume_is_added(container, volume, mount):
    data = volume()
    first = container({mount: data})
    first.start()
    first.exec("rabbitmqctl", "add_vhost", "shop")
    first.stop()
    second = container({mount: data, "/var/lib/rabbitmq/mnesia": volume()})
    second.start()
    assert "shop" in second.exec("rabbitmqctl", "list_vhosts")


@pytest.mark.parametrize("mount, owner, mode, fix", [
    ("/var/lib/menzil", 0, 0o755, "`chown -R 10001 /var/lib/menzil`;"),
    ("/var/lib/menzil", 0, 0o700, "`chown -R 10001 /var/lib/menzil`;"),
    ("/var/lib/rabbitmq", 999, 0o755, "`install -d -o 10001 -m 700 /var/lib/rabbitmq/menzil`, or run the server as"),
])
def test_a_volume_of_another_user_is_refused_with_advice(container, volume, mount, owner, mode, fix):
    error = container({mount: volume(owner, owner, mode)}).run(code=1)
    assert f"the server runs as user 10001, but {mount} belongs to user {owner}: run {fix}" in error
    assert "fsGroup" in error


def test_the_advice_for_a_volume_with_fs_group_keeps_the_server_in(container, volume):
    data = volume(0, 10001, 0o2775)
    one = container({"/var/lib/menzil": data})
    one.start()
    one.stop()
    assert "`chmod o= DIR`" in one.logged()
    subprocess.run(["chmod", "o=", data], check=True)
    one.start()
    one.stop()
    assert "other local users" not in one.logged()
