"""The drop-in image in Podman, with the mounts, users and commands of deployments of the originals."""

import pytest
from podman import DROP_IN_IMAGE as IMAGE
from podman import Podman, until

MOSQUITTO_CONF = """
listener 1883
allow_anonymous true
persistence true
persistence_location /mosquitto/data/
log_dest file /mosquitto/log/mosquitto.log
"""


@pytest.fixture(scope="module")
def engine():
    with Podman() as podman:
        podman.build_drop_in()
        yield podman


@pytest.fixture
def podman(engine):
    yield engine
    engine.clear()


@pytest.fixture
def config(tmp_path):
    """The option that mounts a folder with `mosquitto.conf`."""
    folder = tmp_path / "config"
    folder.mkdir()
    (folder / "mosquitto.conf").write_text(MOSQUITTO_CONF)
    return f"--volume={folder}:/mosquitto/config"


def start(podman, *options, image=IMAGE, command=()):
    podman("run", "-d", "--name", "broker", "--hostname", "broker", *options, image, *command)

    def is_ready():
        assert podman.inspect("broker")["State"]["Running"], podman.logs("broker")
        return "menzil ready" in podman.logs("broker")

    until(is_ready, "the server")


def shell(podman, script, **options):
    return podman("exec", "broker", "sh", "-ec", script, **options)


def server_status(podman):
    lines = shell(podman, "cat /proc/1/status").splitlines()
    return {name: value.split() for name, _, value in (line.partition(":") for line in lines)}


def assert_runs_as(podman, user):
    status = server_status(podman)
    assert status["Uid"] == status["Gid"] == [str(user)] * 4
    assert int(status["CapEff"][0], 16) == 0


def retained(podman):
    return shell(podman, "mosquitto_sub -t fridge -C 1 -W 60")


def test_mosquitto_gets_folders_that_belong_to_root(podman, config, tmp_path):
    for name in "data", "log":
        (tmp_path / name).mkdir(mode=0o700)
    mounts = [config, f"--volume={tmp_path}/data:/mosquitto/data", f"--volume={tmp_path}/log:/mosquitto/log"]
    start(podman, *mounts)
    assert_runs_as(podman, 1883)
    shell(podman, "mosquitto_pub -t fridge -m warm -r -q 1")
    podman("rm", "--force", "--volumes", "--time", "0", "broker")
    start(podman, *mounts)
    assert retained(podman) == "warm\n"
    assert "listening" in (tmp_path / "log" / "mosquitto.log").read_text()


@pytest.mark.parametrize("options", [[], ["--user=1883:1883"]])
def test_without_a_mount_the_data_is_on_an_anonymous_volume(podman, config, options):
    start(podman, config, *options)
    shell(podman, "mosquitto_pub -t fridge -m warm -r -q 1")
    [volume] = podman("volume", "ls", "--quiet").split()
    podman("rm", "--force", "--time", "0", "broker")
    start(podman, config, *options, f"--volume={volume}:/var/lib/menzil")
    assert retained(podman) == "warm\n"


def test_a_data_folder_alone_selects_mosquitto(podman, tmp_path):
    (tmp_path / "data").mkdir(mode=0o700)
    start(podman, f"--volume={tmp_path}/data:/mosquitto/data")
    assert_runs_as(podman, 1883)
    assert (tmp_path / "data" / "menzil" / "format").exists()


def test_a_file_that_only_root_can_read_is_used(podman, config, tmp_path):
    folder = tmp_path / "config"
    (folder / "more").mkdir()
    (folder / "mosquitto.conf").rename(folder / "more" / "main.conf")
    (folder / "mosquitto.conf").write_text("include_dir /mosquitto/config/more\n")
    (folder / "more" / "main.conf").chmod(0o600)
    start(podman, f"{config}:ro")
    assert "reloaded" in shell(podman, "menzil ctl reload")
    (folder / "more" / "main.conf").write_text(MOSQUITTO_CONF + "# changed\n")
    assert "only a copy" in shell(podman, "! menzil ctl reload 2>&1")
    assert_runs_as(podman, 1883)
    shell(podman, "mosquitto_pub -t fridge -m warm -r -q 1")
    assert retained(podman) == "warm\n"


@pytest.mark.parametrize("options, line, user", [
    (["--user=1000:1000"], "", 1000),
    (["--env=PUID=1234", "--env=PGID=1234"], "", 1234),
    ([], "user nobody\r\n", 65534),
])
def test_the_deployment_can_choose_the_user(podman, config, tmp_path, options, line, user):
    (tmp_path / "config" / "mosquitto.conf").write_text(line + MOSQUITTO_CONF)
    start(podman, config, *options)
    assert_runs_as(podman, user)


@pytest.mark.parametrize("options, user", [([], 999), (["--user=1000:1000"], 1000), (["--read-only"], 999)])
def test_rabbitmq_is_the_default(podman, options, user):
    start(podman, *options)
    assert_runs_as(podman, user)
    assert "Server startup complete" in podman.logs("broker")
    shell(podman, "rabbitmqadmin declare queue name=q; rabbitmqadmin publish routing_key=q payload=hello")
    assert "hello" in shell(podman, "rabbitmqadmin -u guest -p guest get queue=q")


@pytest.mark.parametrize("volume", ["/var/lib/rabbitmq", "/mosquitto/data"])
def test_correcting_owners_follows_no_link(podman, config, tmp_path, volume):
    data, outside = tmp_path / "data", tmp_path / "outside"
    for folder in data, outside:
        folder.mkdir()
        (folder / "file").touch()
    (data / "to-folder").symlink_to("/outside")
    (data / "to-file").symlink_to("/outside/file")
    options = [config] if volume == "/mosquitto/data" else []
    start(podman, *options, f"--volume={data}:{volume}", f"--volume={outside}:/outside")
    assert (data / "file").stat().st_uid != 0
    assert outside.stat().st_uid == (outside / "file").stat().st_uid == 0


def test_a_command_prepares_as_root_and_the_server_does_not_stay_root(podman, config):
    script = """
        mkdir /run/mosquitto
        printf 'ada:secret\\n' >/run/mosquitto/passwords
        mosquitto_passwd -U /run/mosquitto/passwords
        printf 'listener 1883\\npassword_file /run/mosquitto/passwords\\n' >/run/mosquitto/own.conf
        chown -R mosquitto:mosquitto /run/mosquitto
        exec mosquitto -c /run/mosquitto/own.conf"""
    start(podman, config, command=["/bin/ash", "-ec", script])
    assert_runs_as(podman, 1883)
    shell(podman, "mosquitto_pub -u ada -P secret -t fridge -m warm -q 1")
    assert "not authorised" in shell(podman, "mosquitto_pub -t fridge -m warm", code=5)


@pytest.mark.parametrize("path, is_mosquitto, command", [
    ("/docker-entrypoint.sh", True, "/usr/sbin/mosquitto -c /mosquitto/config/mosquitto.conf"),
    ("/usr/local/bin/docker-entrypoint.sh", False, "rabbitmq-server"),
])
def test_a_replaced_entrypoint_gets_the_default_command(podman, config, tmp_path, path, is_mosquitto, command):
    script = tmp_path / "entrypoint"
    script.write_text('#!/bin/sh\necho "preparing $*"\nexec "$@"\n')
    script.chmod(0o755)
    start(podman, f"--volume={script}:{path}", *([config] if is_mosquitto else []))
    assert podman.logs("broker").count(f"preparing {command}\n") == 1


def test_a_derived_image_runs_the_usual_instructions(podman, tmp_path):
    (tmp_path / "Dockerfile").write_text(f"""
        FROM {IMAGE}
        RUN echo 'heartbeat = 7' >/etc/rabbitmq/rabbitmq.conf && chown rabbitmq:rabbitmq /etc/rabbitmq/rabbitmq.conf
        RUN gosu rabbitmq rabbitmq-plugins enable --offline rabbitmq_stomp && apt-get check && ls $RABBITMQ_HOME/plugins
    """)
    podman("build", "--isolation=chroot", "--pull-never", "--tag=derived", tmp_path)
    start(podman, image="derived")
    shell(podman, "nc -z 127.0.0.1 61613; wget -q -O /dev/null http://127.0.0.1:15672/; openssl version")


def test_a_plugin_opens_its_port_at_once(podman):
    start(podman)
    shell(podman, "nc -z 127.0.0.1 15675", code=1)
    shell(podman, "rabbitmq-plugins enable rabbitmq_web_mqtt; nc -z 127.0.0.1 15675")


def test_a_second_container_manages_the_server_through_a_shared_volume(podman):
    start(podman, "--volume=state:/var/lib/rabbitmq")
    podman("run", "--rm", "--volume=state:/var/lib/rabbitmq", "--entrypoint=rabbitmqctl", IMAGE,
           "-n", "rabbit@broker", "add_vhost", "shop")
    assert "shop" in shell(podman, "rabbitmqctl list_vhosts")


def test_guest_stays_local_until_the_variable_admits_it(podman):
    request = ["run", "--rm", "--network=brokers", IMAGE, "rabbitmqadmin", "-H", "broker", "list", "vhosts"]
    podman("network", "create", "brokers")
    start(podman, "--network=brokers")
    assert "RABBITMQ_DEFAULT_USER=guest" in podman(*request, code=77)
    podman("rm", "--force", "--time", "0", "broker")
    start(podman, "--network=brokers", "--env=RABBITMQ_DEFAULT_USER=guest")
    assert "/" in podman(*request)
