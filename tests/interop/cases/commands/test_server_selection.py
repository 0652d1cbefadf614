"""How commands select their server. Each case has its own network, so that it can use the default ports."""

import contextlib
import json
import os
import subprocess

import pytest

import install
from command_line import binary
from support.line_commands import running
from tls_fixtures import Pki

UNSHARE = ["unshare", "--net", "--mount"]
# The sockets of an installed server are reachable from every network.
SETUP = """ip link set lo up
ip address add 192.0.2.1/32 dev lo
for dir in /var/lib/menzil /run/menzil; do if [ -d $dir ]; then mount -t tmpfs none $dir; fi; done
echo ready; read -r _"""
USERS = {"ada": ["monitoring"], "manager": ["management"], "app": []}
PASSWORD, ESCAPED = "s3cret/@", "s3cret%2F%40"
DEFINITIONS = {
    "vhosts": [{"name": "/"}, {"name": "a/b"}],
    "users": [{"name": "guest", "password": "guest", "tags": ["administrator"]},
              *({"name": name, "password": PASSWORD, "tags": tags} for name, tags in USERS.items())],
    "permissions": [{"user": user, "vhost": vhost, "configure": ".*", "write": ".*", "read": ".*"}
                    for user in ["guest", *USERS] for vhost in ("/", "a/b")],
    "queues": [{"vhost": vhost, "name": "q", "durable": True} for vhost in ("/", "a/b")],
}
SET_POLICY = ["policy", "set", "p", "^q", '{"max-length": 5}']
PUBLISH = ["publish", "--queue", "q"]
CONSUME = ["consume", "--queue", "q", "--count", 1]


class Machine:
    def __init__(self, folder, stack):
        self.folder, self.stack = folder, stack
        self.holder = stack.enter_context(running([*UNSHARE, "sh", "-ec", SETUP]))
        assert self.holder.stdout.readline() == b"ready\n"
        (folder / "definitions.json").write_text(json.dumps(DEFINITIONS))

    def options(self, words, variables):
        command = ["nsenter", "--target", self.holder.pid, "--net", "--mount", f"--wd={self.folder}", *words]
        variables = {"PATH": os.environ["PATH"], "TMPDIR": self.folder, **variables}
        return list(map(str, command)), {name: str(value) for name, value in variables.items()}

    def spawn(self, ready, *words):
        command, env = self.options(words, {})
        process = self.stack.enter_context(running(command, env=env, stderr=subprocess.DEVNULL))
        assert any(ready in line for line in process.stdout)
        return process

    def server(self, name, **settings):
        settings = {"mqtt": "off", "stream": "off", "metrics": "off", "segment_bytes": 65536, "data_dir": name,
                    "definitions": "definitions.json", **settings}
        flags = (f"--set={key}={value}" for key, value in settings.items())
        return self.spawn(b"menzil ready", binary(), "server", *flags)

    def run(self, *words, code=0, **variables):
        """The output, followed by the error output."""
        command, env = self.options([binary(), *words], variables)
        done = subprocess.run(command, env=env, input="hi\n", capture_output=True, text=True, timeout=120)
        assert done.returncode == code and "s3cret" not in done.stderr, (words, done.stderr)
        return done.stdout + done.stderr

    def depth(self, name, vhost="/"):
        return int(self.run("ctl", "-s", "list_queues", "-p", vhost, "messages", "--data-dir", name))

    def has_policy(self, name):
        return bool(self.run("policy", "list", "--json", "--data-dir", name))


@pytest.fixture
def machine(tmp_path):
    if subprocess.run([*UNSHARE, "true"], capture_output=True).returncode:
        pytest.skip("needs root, for mount and network namespaces")
    install.debian(("ip", "iproute2"))
    with contextlib.ExitStack() as stack:
        yield Machine(tmp_path, stack)


@pytest.fixture
def pair(machine):
    """`data` has the default directory and ports. Returns the process of `other`."""
    machine.server("data")
    return machine.server("other", amqp="0.0.0.0:5673", http="0.0.0.0:15673", socket_link="link")


def test_every_command_finds_a_server_on_the_default_port(machine):
    for words in ["stats"], PUBLISH, CONSUME:
        assert "no server was found" in machine.run(*words, code=1)
    machine.server("elsewhere", amqp="127.0.0.1:0")
    for words in (["stats"], SET_POLICY, ["delays", "list"], ["definitions", "import", "definitions.json"],
                  ["explain", "route", "--key", "q"], PUBLISH):
        machine.run(*words, MENZIL_URL="", MENZIL_DATA_DIR="")
    assert machine.run(*CONSUME) == "hi\n" and machine.has_policy("elsewhere")
    assert "using http://guest@127.0.0.1:15672" in machine.run("stats", MENZIL_SOCKET_LINK="none")


def test_a_demo_is_found_on_any_port_but_last(machine):
    machine.spawn(b"Ctrl-C", binary(), "demo", "--free-ports")
    machine.run("ctl", "declare", "queue", "name=q")
    machine.run(*PUBLISH)
    assert machine.run(*CONSUME) == "hi\n" and "payment-retries" in machine.run("policy", "list")
    server = machine.server("elsewhere")
    assert machine.run("policy", "list") == "there are no policies\n"
    server.kill()
    server.wait()
    (first,) = machine.folder.glob("menzil-demo-*")
    machine.spawn(b"Ctrl-C", binary(), "demo", "--free-ports")
    assert f"--data-dir {first}/data" in machine.run(*PUBLISH, code=1)
    os.chown(first, 10001, 10001)
    assert "NO_ROUTE" in machine.run(*PUBLISH, code=1)


def test_a_demo_on_the_default_ports_can_be_stopped(machine):
    demo = machine.spawn(b"Ctrl-C", binary(), "demo")
    machine.run("ctl", "stop")
    assert demo.wait() == 0


def test_a_named_server_is_used_and_never_replaced(machine, pair):
    (machine.folder / "other.toml").write_text('data_dir = "other"\n')
    names = [{"MENZIL_URL": "http://127.0.0.1:15673"}, {"MENZIL_DATA_DIR": "other"}, {"MENZIL_SOCKET_LINK": "link"},
             {"MENZIL_SOCKET_LINK": "other/menzil.sock"}, {"MENZIL_CONFIG": "other.toml"}]
    commands = [SET_POLICY, PUBLISH, [*SET_POLICY, "--username", "guest"]]
    for variables in names:
        for words in commands:
            machine.run(*words, **variables)
    assert machine.depth("other") == len(names) and machine.has_policy("other")
    pair.kill()
    pair.wait()
    for variables in names:
        for words in commands:
            assert "cannot reach" in machine.run(*words, code=1, **variables)
        machine.run("ctl", "purge_queue", "q", code=69, **variables)
    assert "cannot reach" in machine.run(*PUBLISH, "--data-dir", "other", code=1)
    assert "none.toml" in machine.run(*PUBLISH, code=1, MENZIL_CONFIG="none.toml")
    assert machine.depth("data") == 0 and not machine.has_policy("data")


def test_precedence_for_publish(machine, pair):
    variables = {"MENZIL_AMQP_URL": "amqp://127.0.0.1:5673", "MENZIL_URL": "http://127.0.0.1:15672"}
    machine.run(*PUBLISH, **variables)
    machine.run(*PUBLISH, "--vhost", "a/b", "--username", "app", "--password", PASSWORD, **variables)
    assert (machine.depth("other"), machine.depth("other", "a/b"), machine.depth("data")) == (1, 1, 0)
    machine.run(*PUBLISH, "--data-dir", "data", **variables)
    machine.run(*PUBLISH, "--url", "http://127.0.0.1:1", "--url", "http://localhost:15672/api/", **variables)
    assert (machine.depth("other"), machine.depth("data")) == (1, 2)


def test_the_login_of_the_api_is_used_for_amqp(machine, pair):
    def url(user, port=15673):
        return ["--url", f"http://{user}:{ESCAPED}@192.0.2.1:{port}"]

    machine.run(*PUBLISH, *url("ada"), "--vhost", "a/b")
    assert machine.run(*CONSUME, *url("ada"), "--vhost", "a/b") == "hi\n"
    assert "--vhost" in machine.run(*PUBLISH, *url("ada"), "--vhost", "none", code=1)
    assert "--url amqp://" in machine.run(*PUBLISH, *url("app"), code=1)
    assert "--username" in machine.run(*PUBLISH, "--username", "nobody", code=1)
    # This user does not see the listeners, and the default port is right for only one of the servers.
    manager = f"http://manager:{ESCAPED}@127.0.0.1"
    assert "another broker" in machine.run(*PUBLISH, "--url", f"{manager}:15673", code=1)
    machine.run(*PUBLISH, "--url", f"{manager}:15672")
    assert (machine.depth("other"), machine.depth("data")) == (0, 1)


def test_a_port_that_leads_to_another_broker_is_not_used(machine):
    machine.server("data")
    machine.server("other", amqp="127.0.0.2:5672", http="127.0.0.1:15673")
    machine.run(*PUBLISH, "--url", "http://127.0.0.1:15673")
    assert (machine.depth("other"), machine.depth("data")) == (1, 0)
    # The socket of a server in a container is on a shared volume, but its ports are not published.
    inner = Machine(machine.folder, machine.stack)
    inner.server("inner")
    assert "127.0.0.1:5672 belongs to another broker" in machine.run(*PUBLISH, "--data-dir", "inner", code=1)
    assert machine.depth("data") == 0


def test_tls_is_kept(machine):
    pki = Pki(machine.folder / "tls")
    files = {key: pki.settings[key] for key in ("tls_certificate", "tls_key")}
    machine.server("data", amqp="off", amqp_tls="0.0.0.0:0", http_tls="127.0.0.1:15671", **files)
    machine.server("plain", http="off", http_tls="127.0.0.1:15673", **files)
    machine.run(*PUBLISH, "--url", "https://localhost:15671", "--ca-file", pki.ca)
    assert machine.run(*CONSUME, "--ca-file", pki.ca) == "hi\n"
    said = machine.run(*PUBLISH, "--url", "https://localhost:15673", "--ca-file", pki.ca, code=1)
    assert "no amqps listener" in said and machine.depth("plain") == 0


def test_bench_takes_a_url_unless_its_own_flags_name_the_broker(machine):
    machine.server("data", mqtt="127.0.0.1:1883", stream="127.0.0.1:5552")
    machine.server("other", amqp="127.0.0.1:0", mqtt="0.0.0.0:0", stream="127.0.0.1:0", http="127.0.0.1:15673")
    url = f"http://ada:{ESCAPED}@127.0.0.1:15673"

    def loaded(*words, **variables):
        """The servers that got messages."""
        def counts():
            return {name: sum(one["counters"]["published"] for one in json.loads(
                machine.run("stats", "--json", "--data-dir", name))["virtual_hosts"]) for name in ("data", "other")}
        before = counts()
        machine.run("bench", *words, "--messages", 100, "--quiet", **variables)
        return [name for name, count in counts().items() if count > before[name]]

    for command in "amqp", "amqp1", "mqtt", "stream":
        assert loaded(command, "--url", url, MENZIL_URL="http://127.0.0.1:15672") == ["other"], command
    assert loaded("amqp") == ["data"]
    assert loaded("amqp", MENZIL_URL=url) == ["other"]
    assert loaded("amqp", MENZIL_URL=url, MENZIL_AMQP_URL=f"amqp://app:{ESCAPED}@127.0.0.1/a%2Fb") == ["data"]
    assert loaded("mqtt", MENZIL_URL=url, MENZIL_AMQP_URL="amqp://127.0.0.1") == ["other"]
    assert loaded("amqp", "--uri", "amqp://127.0.0.1", f"--url={url}") == ["data"]
    assert loaded("mqtt", "--connect=127.0.0.1", MENZIL_URL=url) == ["data"]
    machine.run("bench", "stream", "--url", url, "--password", "wrong", code=1)
    assert "cannot reach" in machine.run("bench", "amqp", code=1, MENZIL_URL="http://127.0.0.1:15674")
    assert "no mqtt/ssl listener" in machine.run("bench", "mqtt", "--tls", "--url", url, code=1)
    assert "http://HOST" in machine.run("bench", "mqtt", "--url", "amqp://127.0.0.1", code=2)
    assert "--url" in machine.run("bench", "amqp", "--help", MENZIL_URL="http://127.0.0.1:15674")


def test_bench_keeps_tls(machine):
    pki = Pki(machine.folder / "tls")
    files = {key: pki.settings[key] for key in ("tls_certificate", "tls_key")}
    machine.server("data", amqp="off", amqp_tls="127.0.0.1:0", mqtt_tls="127.0.0.1:0",
                   http_tls="127.0.0.1:15671", **files)
    for command in "amqp", "mqtt":
        machine.run("bench", command, "--url", "https://localhost:15671", "--ca-file", pki.ca, "--messages", 100)
    assert "requires TLS" in machine.run("bench", "amqp1", "--url", "amqps://localhost", code=2)
