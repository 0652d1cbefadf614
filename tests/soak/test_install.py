"""Menzil installed outside the checkout passes a confirmed message through a restart.

Each test makes a release build. PACKAGE=FILE.deb tests that package instead of building one."""

import contextlib
import os
import subprocess
from pathlib import Path

import pika
import pytest

import broker
import install

ROOT = Path(__file__).resolve().parents[2]
# Not target/, whose binary the other tests are using.
BUILD = os.environ | {"CARGO_TARGET_DIR": str(ROOT / "target" / "install")}
NAMES = ["mosquitto", "rabbitmq-diagnostics", "rabbitmq-plugins", "rabbitmq-queues", "rabbitmq-server",
         "rabbitmq-streams", "rabbitmq-upgrade", "rabbitmqctl"]


@contextlib.contextmanager
def channel_of(server):
    with pika.BlockingConnection(pika.ConnectionParameters(server.host, server.port)) as connection:
        yield connection.channel()


def check_restart(binary, ctl):
    with contextlib.closing(broker.Menzil(binary)) as server:
        server.fresh()
        with channel_of(server) as channel:
            channel.queue_declare("kept", durable=True)
            channel.confirm_delivery()
            channel.basic_publish("", "kept", b"confirmed", pika.BasicProperties(delivery_mode=2))
        server.kill9()
        server.start()
        assert "kept\t1" in subprocess.check_output([*ctl, "--data-dir", server.data, "list_queues"], text=True)
        with channel_of(server) as channel:
            assert channel.basic_get("kept", auto_ack=True)[2] == b"confirmed"


def check_features(binary, settings):
    """A build that lacks a feature does not start with its settings."""
    with contextlib.closing(broker.Menzil(binary)) as server, broker.reserve_port(server.host) as unused:
        address = f"{server.host}:{unused.getsockname()[1]}"
        settings.write_text(f"""
            auth_backends = ["ldap", "http"]
            log_otlp_url = "http://{address}/v1/logs"
            [ldap]
            servers = ["ldap://{address}"]
            user_dn_pattern = "cn=${{username}}"
            [auth_http]
            user_path = "http://{address}/user"
            vhost_path = "http://{address}/vhost"
            resource_path = "http://{address}/resource"
        """)
        server.settings = ["--config", settings]
        server.fresh()


@pytest.fixture
def package():
    if "PACKAGE" in os.environ:
        return Path(os.environ["PACKAGE"]).resolve()
    tools = install.STORE / "cargo-deb"
    subprocess.run(["cargo", "install", "--debug", "--locked", "--root", tools, "cargo-deb@3.8.0"], check=True)
    subprocess.run(["make", "deb"], cwd=ROOT, env=BUILD | {"PATH": f"{tools}/bin:{os.environ['PATH']}"}, check=True)
    return max((ROOT / "target" / "install" / "debian").glob("menzil_*.deb"), key=os.path.getmtime)


def test_the_debian_package(package, tmp_path, monkeypatch):
    """Unpacked, so that this machine gets no service; tests/service/run installs it under systemd."""
    root = tmp_path / "root"
    subprocess.run(["dpkg-deb", "--extract", package, root], check=True)
    monkeypatch.chdir(tmp_path)
    binary, links = root / "usr/bin/menzil", root / "usr/lib/menzil/bin"
    assert [path for path in root.glob("**/*bin/*") if path.parent != links] == [binary]
    assert {path.name: path.resolve() for path in links.iterdir()} == dict.fromkeys(NAMES, binary.resolve())
    check_restart(binary, [links / "rabbitmqctl"])
    check_features(binary, tmp_path / "features.toml")


def test_cargo_install_from_git(tmp_path, monkeypatch):
    """Installs the commit HEAD."""
    monkeypatch.chdir(tmp_path)
    subprocess.run(["cargo", "install", "--locked", "--git", ROOT.as_uri(), "--root", tmp_path, "menzil"],
                   env=BUILD, check=True)
    binary = tmp_path / "bin" / "menzil"
    check_restart(binary, [binary, "ctl"])
