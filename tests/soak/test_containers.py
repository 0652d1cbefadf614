"""The image in Podman: its build, its data, the Compose files and Testcontainers' modules."""

import contextlib
import logging
import os
import shutil
import subprocess
from pathlib import Path

import pika
import pytest
from podman import IMAGE, Podman, until

import install
import management

PACKAGING = install.ROOT / "packaging"
CLIENTS = Path(__file__).parent / "containers"
APP = ["-e", "MENZIL_DEFAULT_USER=app", "-e", "MENZIL_DEFAULT_PASS=secret"]
BODIES = [b"order %d" % number for number in range(100)]

logging.getLogger("pika").setLevel(logging.CRITICAL)


@pytest.fixture(scope="module")
def engine():
    with Podman() as podman:
        podman.build("--output", podman.folder / "image.tar")
        yield podman


@pytest.fixture(scope="module")
def recent(engine):
    """A recent Podman with the image from the archive. Testcontainers for Node waits for every port that the API
    lists under PortBindings, where Debian 12's Podman also lists the unpublished ones."""
    with Podman("5.8.2") as podman:
        podman("load", "-i", engine.folder / "image.tar")
        yield podman


@pytest.fixture
def podman(engine):
    yield engine
    engine.clear()


def start(podman, *options):
    podman("run", "-d", "--name", "menzil", "-p", "5672:5672", "-p", "15672:15672", *options, IMAGE)
    podman.wait_until_healthy("menzil")


@contextlib.contextmanager
def channel_of(podman, login="app:secret", port=5672):
    with podman.network(), pika.BlockingConnection(pika.URLParameters(f"amqp://{login}@127.0.0.1:{port}")) as client:
        yield client.channel()


def publish(podman, **where):
    with channel_of(podman, **where) as channel:
        channel.confirm_delivery()
        channel.queue_declare("orders", durable=True)
        for body in BODIES:
            channel.basic_publish("", "orders", body, pika.BasicProperties(delivery_mode=2))


def stored(podman, **where):
    """The bodies in the queue, which keeps them. None while the broker is unavailable."""
    with contextlib.suppress(pika.exceptions.AMQPConnectionError), channel_of(podman, **where) as channel:
        return list(iter(lambda: channel.basic_get("orders")[2], None))


def test_the_scripts_pass_shellcheck():
    scripts = [PACKAGING / name for name in ("build-image", "image/base", "image/mosquitto_passwd")]
    scripts += (PACKAGING / "image" / "drop-in").iterdir()
    subprocess.run([install.conda("shellcheck", "0.11.0") / "bin" / "shellcheck", *scripts], check=True)


def test_the_image_has_labels_licences_and_certificates(podman):
    labels = {name.removeprefix("org.opencontainers.image."): text
              for name, text in podman.inspect(IMAGE)["Labels"].items()}
    assert podman("run", "--rm", IMAGE, "--version").split()[1] == labels["version"]
    assert labels["licenses"] == "MIT OR Apache-2.0" and labels["revision"]
    for name in "LICENSE-APACHE", "LICENSE-MIT":
        assert podman("run", "--rm", IMAGE, "cat", f"/usr/share/doc/menzil/{name}") == (install.ROOT / name).read_text()
    assert podman("run", "--rm", IMAGE, "cat", "/etc/ssl/certs/ca-certificates.crt").count("\n-----BEGIN") > 100


def test_the_archive_is_small_and_keeps_the_health_check(engine, recent):
    archive = engine.folder / "image.tar"
    print(f"{archive.stat().st_size} bytes")
    assert archive.stat().st_size < 60_000_000
    start(recent)
    recent.clear()


def test_an_arm64_image_is_built_without_emulation(podman, tmp_path):
    """Debian's `echo` for ARM64 takes the place of the binary."""
    install.debian(("qemu-aarch64", "qemu-user"))
    base = subprocess.check_output([PACKAGING / "image" / "base", "arm64"], text=True).strip()
    subprocess.run(["tar", "-xf", base, "./usr/bin/echo"], cwd=tmp_path, check=True)
    build = [PACKAGING / "build-image", "--binary", tmp_path / "usr/bin/echo", "--tag", "arm", "--arch"]
    assert "echo is not a Linux program for amd64" in podman.run(*build, "amd64", code=2)
    podman.run(*build, "arm64", env={"IMAGE_BASE": "debootstrap"})
    assert podman.inspect("arm")["Architecture"] == "arm64"
    root = podman("image", "mount", "arm").strip()
    assert podman.run("qemu-aarch64", "-L", root, f"{root}/usr/local/bin/menzil", "hello") == "hello\n"
    assert podman.run("stat", "--format=%u", f"{root}/var/lib/menzil") == "10001\n"


def test_buildah_can_take_the_place_of_podman(podman, tmp_path):
    install.debian(("buildah", "buildah"))
    for program in Path("/usr/bin").iterdir():
        if program.name != "podman":
            (tmp_path / program.name).symlink_to(program)
    podman.run(PACKAGING / "build-image", "--binary", podman.folder / "menzil", "--tag", "of-buildah",
               "--arch", podman.inspect(IMAGE)["Architecture"], "--output", tmp_path / "image.tar",
               env={"PATH": str(tmp_path)})
    podman("rmi", "of-buildah")
    podman("load", "-i", tmp_path / "image.tar")
    assert "ping" in podman("inspect", "--format", "{{.HealthCheck.Test}}", "of-buildah")


def test_a_build_from_source_compiles_only_what_changed(podman, tmp_path):
    """Runs the Dockerfile on a workspace of two small crates, with this machine's compilers mounted."""
    for name in "Dockerfile", ".dockerignore", "LICENSE-APACHE", "LICENSE-MIT":
        shutil.copy(install.ROOT / name, tmp_path)
    shutil.copytree(PACKAGING / "image", tmp_path / "packaging" / "image")

    def write(name, text):
        """The files are older than the cache, like those of another checkout."""
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
        os.utime(tmp_path / name, (1, 1))

    def write_main(word):
        write("crates/menzil/src/main.rs", f'fn main() {{ println!("{word} {{}}", env!("MENZIL_COMMIT")) }}')

    write("Cargo.toml", '[workspace]\nresolver = "3"\nmembers = ["crates/*"]\n[profile.lto]\ninherits = "release"')
    write("crates/part/Cargo.toml", '[package]\nname = "part"\nedition = "2024"')
    write("crates/part/src/lib.rs", "")
    write("crates/menzil/Cargo.toml", '[package]\nname = "menzil"\nedition = "2024"\n[dependencies]\n'
          'part.path = "../part"\n[features]\nauth-ldap = []\nauth-http = []\notlp = []')
    write_main("first")
    subprocess.run(["cargo", "generate-lockfile", "--offline"], cwd=tmp_path, check=True)
    arch = podman.inspect(IMAGE)["Architecture"]
    base = subprocess.check_output([PACKAGING / "image" / "base", arch], text=True).strip()
    podman("import", base, "base")
    podman("import", "--change", "ENV PATH=/rust/bin:/usr/bin", base, "compilers")
    sysroot = subprocess.check_output(["rustc", "--print", "sysroot"], text=True).strip()
    mounts = [f"--volume={mount}:ro" for mount in ("/usr/bin:/usr/bin", "/usr/lib:/usr/lib", f"{sysroot}:/rust",
                                                   "/etc/alternatives:/etc/alternatives")]

    def build():
        log = podman("build", "--format=docker", "--pull-never", "--tag=compiled", "--build-arg=MENZIL_COMMIT=abc123",
                     "--build-arg=BASE=base", "--build-arg=NATIVE_BASE=base", "--build-arg=RUST=compilers",
                     *mounts, tmp_path, code=None)
        assert "Successfully tagged" in log, log
        compiled = [line.split()[1] for line in log.splitlines() if line.lstrip().startswith("Compiling ")]
        return compiled, podman("run", "--rm", "compiled", "--version")

    assert build() == (["part", "menzil"], "first abc123\n")
    write("README.md", "Not part of the build.")
    assert build() == ([], "first abc123\n")
    write_main("other")
    assert build() == (["menzil"], "other abc123\n")
    assert podman.inspect("compiled")["Config"]["User"] == "10001"
    assert "ping" in podman("inspect", "--format", "{{.HealthCheck.Test}}", "compiled")


@pytest.mark.parametrize("volume", ["/var/lib/menzil", "/var/lib/rabbitmq"])
def test_confirmed_messages_survive_kill_9_in_a_new_container(podman, volume):
    start(podman, "--read-only", "-v", f"data:{volume}", *APP)
    publish(podman)
    podman("kill", "--signal", "KILL", "menzil")
    assert podman("wait", "menzil") == "137\n"
    podman("rm", "--volumes", "menzil")
    start(podman, "--read-only", "-v", f"data:{volume}", *APP)
    assert stored(podman) == BODIES
    assert "orders" in podman("exec", "menzil", "rabbitmqctl", "list_queues")
    podman("stop", "--time", "120", "menzil")
    assert podman("wait", "menzil") == "0\n"


def test_guest_is_refused_with_the_variable_that_admits_it(podman):
    start(podman)
    with pytest.raises(pika.exceptions.AMQPConnectionError, match=r"403.*RABBITMQ_DEFAULT_USER=guest.*loopback_users"):
        publish(podman, login="guest:guest")
    until(lambda: "RABBITMQ_DEFAULT_USER=guest" in podman.logs("menzil"), "the advice in the log")
    with pytest.raises(pika.exceptions.AMQPConnectionError, match="403.*see the broker logfile"):
        publish(podman, login="guest:wrong")
    with podman.network():
        answer = management.Api("127.0.0.1", 15672, "guest", "guest").request("GET", "whoami")
    assert answer.status == 401 and "RABBITMQ_DEFAULT_USER=guest" in answer.json["reason"]


@pytest.mark.parametrize("variable", ["RABBITMQ_DEFAULT_USER=guest", "RABBITMQ_DEFAULT_PASS=guest",
                                      "MENZIL_LOOPBACK_USERS="])
def test_a_variable_admits_guest(podman, variable):
    start(podman, "-e", variable)
    publish(podman, login="guest:guest")
    assert stored(podman, login="guest:guest") == BODIES


def compose(podman, file, *words):
    program = install.conda("docker-compose", "5.5.1") / "bin" / "docker-compose"
    variables = {"MENZIL_DEFAULT_PASS": "secret", "MENZIL_CLUSTER_SECRET": "a-secret-of-this-test"}
    return podman.run(program, "-f", PACKAGING / file, *words, env=variables)


def compose_up(podman, file):
    compose(podman, file, "up", "-d")
    containers = sorted(podman("ps", "--all", "--format", "{{.Names}}").split())
    for container in containers:
        podman.wait_until_healthy(container)
    return containers


def test_the_compose_file_keeps_messages_when_its_container_is_replaced(podman):
    compose_up(podman, "compose.yaml")
    publish(podman)
    compose(podman, "compose.yaml", "down")
    compose_up(podman, "compose.yaml")
    assert stored(podman) == BODIES


def test_the_compose_cluster_forms_and_survives_a_killed_node(podman):
    first, *others = compose_up(podman, "compose-cluster.yaml")

    def is_replicated():
        with podman.network():
            status = management.Api("127.0.0.1", 15672, "app", "secret").get("cluster")
        groups = [status["catalog"], *status["vhosts"]]
        return len(groups) == 2 and all(group["settled"] and len(group["online"]) == 3 for group in groups)

    until(is_replicated, "three voters")
    for container in first, *others:
        assert "another cluster" not in podman.logs(container)
    publish(podman)
    podman("kill", "--signal", "KILL", first)
    for port in 5673, 5674:
        assert until(lambda: stored(podman, port=port), "a new leader") == BODIES


# Ryuk is an image that would have to be pulled. The other two apply if the tests themselves run in a container.
TESTCONTAINERS = {"TESTCONTAINERS_RYUK_DISABLED": "true", "TESTCONTAINERS_HOST_OVERRIDE": "127.0.0.1",
                  "TESTCONTAINERS_CONNECTION_MODE": "docker_host"}


@pytest.mark.parametrize("module", ["rabbitmq", "rabbitmq-with-user", "mosquitto"])
def test_testcontainers_for_python(podman, module):
    python = install.python("testcontainers", CLIENTS / "requirements.txt")
    assert podman.run(python, CLIENTS / "with_testcontainers.py", module, IMAGE, env=TESTCONTAINERS) == "hello\n"


@pytest.mark.parametrize("module", ["rabbitmq", "mosquitto", "mosquitto-with-user"])
def test_testcontainers_for_node(recent, module):
    variables = TESTCONTAINERS | {"NODE_PATH": str(install.npm("testcontainers-node", CLIENTS) / "node_modules")}
    node = install.conda("nodejs", "22.22.2") / "bin" / "node"
    assert recent.run(node, CLIENTS / "with_testcontainers.js", module, IMAGE, env=variables) == "hello\n"
