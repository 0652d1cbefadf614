"""Menzil installed outside the checkout passes a confirmed message through a restart.

The tests share one run of `make dist` (see dist_files.py), and need an x86-64 machine."""

import contextlib
import hashlib
import json
import os
import re
import subprocess
import sys
import tarfile
import time
import zipfile
from pathlib import Path

import pika
import pytest

import broker
import dist_files
import install
from dist_files import ARM64, X86_64
from podman import Podman
from support.build_features import check_features

ROOT = Path(__file__).resolve().parents[2]
# Not target/, whose binary the other tests are using.
BUILD = os.environ | {"CARGO_TARGET_DIR": str(ROOT / "target" / "install")}
NAMES = ["mosquitto", "rabbitmq-diagnostics", "rabbitmq-plugins", "rabbitmq-queues", "rabbitmq-server",
         "rabbitmq-streams", "rabbitmq-upgrade", "rabbitmqadmin", "rabbitmqctl"]


@pytest.fixture(autouse=True)
def outside_the_checkout(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@contextlib.contextmanager
def channel_of(server):
    with pika.BlockingConnection(pika.ConnectionParameters(server.host, server.port)) as connection:
        yield connection.channel()


def confirm_one(channel, queue):
    channel.queue_declare(queue, durable=True)
    channel.confirm_delivery()
    channel.basic_publish("", queue, b"confirmed", pika.BasicProperties(delivery_mode=2))


def check_restart(binary, ctl):
    with contextlib.closing(broker.Menzil(binary)) as server:
        server.fresh()
        with channel_of(server) as channel:
            confirm_one(channel, "kept")
        server.kill9()
        server.start()
        assert "kept\t1" in subprocess.check_output([*ctl, "--data-dir", server.data, "list_queues"], text=True)
        with channel_of(server) as channel:
            assert channel.basic_get("kept", auto_ack=True)[2] == b"confirmed"


def output_of(*command):
    return subprocess.check_output(command, text=True)


def refusal_of(*command):
    done = subprocess.run(command, capture_output=True, text=True, errors="replace")
    assert done.returncode != 0, done.stdout
    return done.stderr


def image_contents(image):
    """The configuration of an OCI archive, and the digests of its files named `menzil`."""
    with tarfile.open(image) as outer:
        def blob(descriptor):
            return outer.extractfile("blobs/" + descriptor["digest"].replace(":", "/"))

        [entry] = json.load(outer.extractfile("index.json"))["manifests"]
        manifest = json.load(blob(entry))
        digests = []
        for layer in manifest["layers"]:
            with tarfile.open(fileobj=blob(layer)) as files:
                digests += [digest(files.extractfile(file).read()) for file in files
                            if file.isfile() and file.name.endswith("bin/menzil")]
        return json.load(blob(manifest["config"])), digests


def digest(content):
    return hashlib.sha256(content).hexdigest()


def test_the_checksums_cover_every_file():
    lines = subprocess.check_output(["sha256sum", "--check", "SHA256SUMS"], cwd=dist_files.directory(), text=True)
    kinds = [dist_files.archive, dist_files.deb, dist_files.image, dist_files.wheel]
    assert set(lines.splitlines()) == {f"{kind(each).name}: OK" for kind in kinds for each in (X86_64, ARM64)}


@pytest.mark.parametrize("platform", [X86_64, ARM64], ids=lambda platform: platform.name)
def test_every_package_has_the_same_stripped_binary(platform, tmp_path):
    binary = dist_files.unpack(platform, tmp_path) / "menzil"
    expected = digest(binary.read_bytes())
    elf = output_of("readelf", "--wide", "--file-header", "--sections", "--dynamic", "--version-info", binary)
    assert re.search(rf"Machine:.*{'X86-64' if platform == X86_64 else 'AArch64'}", elf)
    # .debug_gdb_scripts is a file name in a loaded section, which stripping keeps.
    assert not re.findall(r"\.symtab|\.debug_(?!gdb_scripts)\w+", elf)
    assert max(int(minor) for minor in re.findall(r"GLIBC_2\.(\d+)", elf)) <= 28
    assert set(re.findall(r"Shared library: \[(lib\w+)", elf)) <= {"libc", "libm", "libdl", "libpthread"}

    package = dist_files.deb(platform)
    subprocess.run(["dpkg-deb", "--extract", package, "deb"], check=True)
    assert digest(Path("deb/usr/bin/menzil").read_bytes()) == expected
    assert output_of("dpkg-deb", "--field", package, "Architecture").strip() == platform.arch
    assert f"libc6 (>= {dist_files.platforms.GLIBC})" in output_of("dpkg-deb", "--field", package, "Depends")

    with zipfile.ZipFile(dist_files.wheel(platform)) as wheel:
        assert [digest(wheel.read(name)) for name in wheel.namelist() if "/scripts/" in name] == [expected]

    configuration, digests = image_contents(dist_files.image(platform))
    assert (configuration["architecture"], digests) == (platform.arch, [expected])
    assert dist_files.image(platform).stat().st_size < 60_000_000


def test_the_optional_features(tmp_path):
    check_features(dist_files.runnable(X86_64, tmp_path), tmp_path / "features.toml")


def test_the_archive(tmp_path):
    subprocess.run([dist_files.unpack(X86_64, tmp_path) / "install", tmp_path / "bin"], check=True)
    binary = tmp_path / "bin" / "menzil"
    check_restart(binary, [binary, "ctl"])


def test_the_debian_package(tmp_path):
    """Unpacked, so that this machine gets no service; tests/service/run installs it under systemd."""
    root = tmp_path / "root"
    subprocess.run(["dpkg-deb", "--extract", dist_files.deb(X86_64), root], check=True)
    binary, links = root / "usr/bin/menzil", root / "usr/lib/menzil/bin"
    assert [path for path in root.glob("**/*bin/*") if path.parent != links] == [binary]
    assert {path.name: path.resolve() for path in links.iterdir()} == dict.fromkeys(NAMES, binary.resolve())
    check_restart(binary, [links / "rabbitmqctl"])


def test_the_image():
    image = dist_files.image(X86_64)
    parameters = pika.URLParameters("amqp://app:secret@127.0.0.1:5672/%2F")
    with Podman() as podman, podman.network():
        podman("load", "--input", image)
        podman("run", "--detach", "--pull=never", "--name=menzil", "--network=host", "--env=MENZIL_DEFAULT_USER=app",
               "--env=MENZIL_DEFAULT_PASS=secret", f"menzil:{dist_files.platforms.VERSION}")
        podman.wait_until_healthy("menzil")
        with pika.BlockingConnection(parameters) as connection:
            confirm_one(connection.channel(), "kept")
        podman("kill", "--signal=KILL", "menzil")
        podman("wait", "menzil")
        podman("start", "menzil")
        podman.wait_until_healthy("menzil")
        with pika.BlockingConnection(parameters) as connection:
            assert connection.channel().basic_get("kept", auto_ack=True)[2] == b"confirmed"


@pytest.fixture(scope="module")
def venv(tmp_path_factory):
    """The programs of a Python environment that has the wheel. They are not on PATH."""
    root = tmp_path_factory.mktemp("venv")
    subprocess.run([sys.executable, "-m", "venv", root], check=True)
    subprocess.run([root / "bin/pip", "install", "-q", dist_files.wheel(X86_64), install.pinned("pytest"),
                    install.pinned("pika")], check=True)
    return root / "bin"


def test_the_wheel(venv):
    check_restart(venv / "menzil", [venv / "menzil", "ctl"])


def test_uvx_runs_the_demo(tmp_path):
    uvx = install.python("uv", ROOT / "tests/soak/uv.requirements").with_name("uvx")
    command = [uvx, "--offline", "--from", dist_files.wheel(X86_64), "menzil", "demo", "--free-ports"]
    began = time.monotonic()
    with subprocess.Popen(command, env=os.environ | {"UV_CACHE_DIR": str(tmp_path / "empty")}, text=True,
                          stdout=subprocess.PIPE, start_new_session=True) as demo:
        try:
            url = next(found[0] for line in demo.stdout if (found := re.search(r"amqp://\S+", line)))
            with pika.BlockingConnection(pika.URLParameters(url)) as connection:
                channel = connection.channel()
                confirm_one(channel, "first")
                print(f"from the wheel to the first confirm: {time.monotonic() - began:.2f} s")
                assert channel.basic_get("first", auto_ack=True)[2] == b"confirmed"
        finally:
            broker.end_group(demo)


def test_the_pytest_fixture(venv, tmp_path):
    """Runs the guide's example and wheel/test_fixture.py, and prints how long each setup and teardown took."""
    example = re.search(r"```python\n(.*?)```", (ROOT / "docs/guides/testing.md").read_text(), re.DOTALL)[1]
    Path("test_guide.py").write_text(example)
    Path("test_fixture.py").write_text((ROOT / "tests/soak/wheel/test_fixture.py").read_text())
    subprocess.run([venv / "pytest", "-W", "error", "--durations=0", "test_guide.py", "test_fixture.py"],
                   env={"PATH": os.defpath}, check=True)


def test_packages_for_another_platform_are_refused(venv, tmp_path):
    refusal = refusal_of(dist_files.unpack(ARM64, tmp_path) / "install", tmp_path / "bin")
    assert "does not run on this machine (Linux x86_64)" in refusal
    assert "needs Linux on aarch64 with glibc 2.28 or later" in refusal
    assert not (tmp_path / "bin").exists()
    assert "not a supported wheel on this platform" in refusal_of(venv / "pip", "install", dist_files.wheel(ARM64))
    (tmp_path / "dpkg").mkdir()
    assert "package architecture (arm64) does not match system (amd64)" in refusal_of(
        "dpkg", "--no-act", "--admindir", tmp_path / "dpkg", "--install", dist_files.deb(ARM64))


@pytest.mark.parametrize(("platform", "refusal"), [
    ("windows-x86_64", "windows-x86_64 is not a supported platform; choose from linux-x86_64, linux-aarch64"),
    ("macos-arm64", "macos-arm64 cannot be built on linux"),
])
def test_make_dist_refuses_other_platforms(platform, refusal):
    assert refusal in refusal_of("make", "-C", ROOT, "dist", f"PLATFORMS={platform}")


def test_the_release_workflow_passes_actionlint():
    install.debian(("shellcheck", "shellcheck"))
    actionlint = install.conda("actionlint", "1.7") / "bin" / "actionlint"
    subprocess.run([actionlint, ROOT / ".github/workflows/release.yml"], check=True)


def test_cargo_install_from_git(tmp_path):
    """Installs the commit HEAD."""
    subprocess.run(["cargo", "install", "--locked", "--git", ROOT.as_uri(), "--root", tmp_path, "menzil"],
                   env=BUILD, check=True)
    binary = tmp_path / "bin" / "menzil"
    check_restart(binary, [binary, "ctl"])
