"""The image without a container engine: its files, user and variables in a chroot with its own mounts and network.

The machine's /usr stands in for the base image."""

import json
import os
import pathlib
import re
import select
import shlex
import subprocess

import pytest

import install
from command_line import binary

DOCKERFILE = (install.ROOT / "Dockerfile").read_text().replace("\\\n", " ")
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
SETUP = """
ip link set lo up
for dir in usr/bin usr/lib usr/lib64; do
    if [ -d /$dir ]; then mkdir -p $dir; mount --bind -o ro /$dir $dir; ln -s $dir .; fi
done
mkdir -p usr/sbin usr/local/bin etc dev/shm proc image
mount -t tmpfs -o mode=1777 shm dev/shm
mount --rbind /proc proc
touch dev/null usr/local/bin/menzil
mount --bind /dev/null dev/null
mount --bind -o ro "$1" usr/local/bin/menzil
mount --bind -o ro "$2" image
chroot . /bin/sh /image/install
"""


def instruction(name):
    return re.search(rf"^{name} (.*)", DOCKERFILE, re.MULTILINE)[1]


class Container:
    """`volumes` maps a path in the container to a file or directory of the machine."""

    def __init__(self, root, volumes, environment, user):
        if subprocess.run(["unshare", "--mount", "--net", "true"], capture_output=True).returncode:
            pytest.skip("needs root, for mount and network namespaces")
        install.debian(("ip", "iproute2"))
        root.chmod(0o755)
        self.root, self.server = root, None
        self.user = user or instruction("USER")
        self.environment = dict(word.split("=") for word in instruction("ENV").split()) | {"PATH": PATH} | environment
        script = SETUP
        for target, source in volumes.items():
            create = "mkdir -p" if source.is_dir() else f"mkdir -p .{pathlib.Path(target).parent}; touch"
            script += f"{create} .{target}; mount --bind {shlex.quote(str(source))} .{target}\n"
        # This shell holds the namespaces until its input ends.
        self.holder = subprocess.Popen(
            ["unshare", "--mount", "--net", "sh", "-ec", script + "echo mounted; read -r _", "sh",
             os.path.abspath(binary()), install.ROOT / "packaging" / "image"],
            cwd=root, stdin=subprocess.PIPE, stdout=subprocess.PIPE, umask=0o022)
        assert self.holder.stdout.readline() == b"mounted\n"

    def _command(self, words):
        return ["nsenter", "--target", str(self.holder.pid), "--mount", "--net",
                "chroot", f"--userspec={self.user}:{self.user}", "--groups=", self.root,
                "/usr/bin/env", "-i", *(f"{key}={value}" for key, value in self.environment.items()), *words]

    def exec(self, *words, code=0, **options):
        """As `docker exec`. Returns the output, or the error output of a command that is to fail."""
        done = subprocess.run(self._command(words), capture_output=True, text=True, timeout=120, **options)
        assert done.returncode == code, (words, done.stdout, done.stderr)
        return done.stderr if code else done.stdout

    def run(self, *words, **options):
        """As `docker run`, for a command that ends by itself."""
        return self.exec(*json.loads(instruction("ENTRYPOINT")), *words, **options)

    def start(self, *words, entrypoint=True):
        """As `docker run -d`. Returns the fields of the ready line, once the health check has passed."""
        words = [*json.loads(instruction("ENTRYPOINT")), *words] if entrypoint else words
        with open(self.root / "log", "w") as log:
            self.server = subprocess.Popen(self._command(words), stdout=subprocess.PIPE, stderr=log, text=True)
        assert select.select([self.server.stdout], [], [], 120)[0], self.logged()
        line = self.server.stdout.readline()
        assert line.startswith("menzil ready "), self.logged()
        self.exec(*json.loads(instruction("HEALTHCHECK").partition("CMD")[2]))
        return dict(word.split("=", 1) for word in line.split()[2:])

    def stop(self):
        self.server.terminate()
        assert self.server.wait(120) == 0, self.logged()

    def logged(self):
        return (self.root / "log").read_text()

    def close(self):
        if self.server:
            self.server.kill()
            self.server.communicate()
        self.holder.communicate()


@pytest.fixture
def container(tmp_path_factory):
    started = []

    def _container(volumes=None, user=None, **environment):
        # Without guest, commands cannot fall back on the HTTP API.
        environment = {"MENZIL_GUEST": "false", "MENZIL_SEGMENT_BYTES": "65536"} | environment
        started.append(Container(tmp_path_factory.mktemp("root"), volumes or {}, environment, user))
        return started[-1]

    yield _container
    for one in started:
        one.close()


@pytest.fixture
def volume(tmp_path_factory):
    def _volume(owner=10001, group=10001, mode=0o700):
        path = tmp_path_factory.mktemp("volume")
        if os.geteuid():
            pytest.skip("needs root, to change the owner of a directory")
        os.chown(path, owner, group)
        path.chmod(mode)
        return path
    return _volume
