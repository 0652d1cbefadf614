"""Podman for tests, as root: its own storage, and its own network, mounts and processes.

The network has no route to the machine's, and its name server knows no name. Ports that containers publish are
therefore always free. Reach them with `Podman.run`, or from this process inside `Podman.network`.
"""

import contextlib
import ctypes
import functools
import json
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import install
from support import polling

IMAGE = "localhost/menzil:latest"
DROP_IN_IMAGE = "localhost/menzil:drop-in"
WAIT_SECONDS = 300
NAME_SERVER = "10.53.0.1"
CLONE_NEWNET = 0x40000000
PACKAGES = [("podman", "podman"), ("runc", "runc"), ("catatonit", "catatonit"), ("iptables", "iptables"),
            ("/usr/lib/podman/netavark", "netavark"), ("/usr/lib/podman/aardvark-dns", "aardvark-dns"),
            ("dnsmasq", "dnsmasq-base"), ("debootstrap", "debootstrap"), ("ip", "iproute2"), ("strip", "binutils")]

# crun refuses hybrid control groups, and the other defaults need systemd.
CONTAINERS_CONF = """
[containers]
log_driver = "k8s-file"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
helper_binaries_dir = ["{prefix}/lib/podman", "/usr/lib/podman", "/usr/libexec/podman"]
[network]
network_backend = "netavark"
network_config_dir = "{folder}/networks"
"""
STORAGE_CONF = """
[storage]
driver = "overlay"
graphroot = "{folder}/storage"
runroot = "/run/containers/storage"
"""
# Without a name server, Podman adds public ones, and look-ups hang. When this shell ends, so does every process
# in its namespaces.
SETUP = f"""
ip link set lo up
ip address add {NAME_SERVER}/32 dev lo
echo nameserver {NAME_SERVER} >resolv.conf
mount --bind resolv.conf /etc/resolv.conf
mount -t tmpfs run /run
mount -t tmpfs shm /dev/shm
dnsmasq --conf-file=/dev/null --no-resolv --no-hosts --address=/#/ --bind-interfaces --listen-address={NAME_SERVER}
podman system service --time 0 "$DOCKER_HOST" >service.log 2>&1 &
echo ready
read -r _
"""

until = functools.partial(polling.until, limit=WAIT_SECONDS, pause=0.2)


class Podman:
    """A context manager. Calling it runs `podman` with the given arguments, and returns the output.

    It is Debian's Podman, or that `version` of conda-forge's."""

    def __init__(self, version: str | None = None) -> None:
        if os.geteuid():
            raise install.Missing("the tests with Podman need root")
        install.debian(*PACKAGES)
        prefix = install.conda("podman", version) if version else Path("/usr")
        # The path of a socket must be short, so this is not pytest's directory.
        self.folder = Path(tempfile.mkdtemp(prefix="podman-"))
        for name, text in ("containers.conf", CONTAINERS_CONF), ("storage.conf", STORAGE_CONF):
            (self.folder / name).write_text(text.format(folder=self.folder, prefix=prefix))
        (self.folder / "tmp").mkdir()
        self.environment = {
            "PATH": (f"{prefix}/bin:" if version else "") + os.environ["PATH"],
            "HOME": str(self.folder), "TMPDIR": str(self.folder / "tmp"),
            "CONTAINERS_CONF": str(self.folder / "containers.conf"),
            "CONTAINERS_STORAGE_CONF": str(self.folder / "storage.conf"),
            "DOCKER_HOST": f"unix://{self.folder}/api.sock"}
        self._holder = subprocess.Popen(
            ["unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child", "sh", "-ec", SETUP],
            cwd=self.folder, env=self.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._holder.stdout and self._holder.stdout.readline() == b"ready\n", "cannot create the namespaces"
        self._namespaces = Path(f"/proc/{self._holder.pid}/ns")
        #: The prefix that runs a command in the namespaces. It needs `environment`.
        self.inside = ["nsenter", f"--net={self._namespaces}/net", f"--mount={self._namespaces}/mnt",
                       f"--pid={self._namespaces}/pid_for_children", f"--wdns={self.folder}"]
        until((self.folder / "api.sock").exists, "Podman's API")

    def __enter__(self) -> "Podman":
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self.clear()
        finally:
            self._holder.communicate()
            shutil.rmtree(self.folder)

    def __call__(self, *words: str | Path, **options: Any) -> str:
        return self.run("podman", *words, **options)

    def run(self, *words: str | Path, code: int | None = 0, input: str = "",
            env: dict[str, str] | None = None) -> str:
        """Runs a program in the namespaces, and checks its exit code unless `code` is None.

        Returns its output, followed by its error output unless `code` is 0."""
        done = subprocess.run([*self.inside, *words], env=self.environment | (env or {}), input=input,
                              capture_output=True, text=True, timeout=3 * WAIT_SECONDS)
        assert code in (None, done.returncode), f"{words} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
        return done.stdout if code == 0 else done.stdout + done.stderr

    def build(self, *options: str | Path, tag: str = IMAGE) -> str:
        """Builds the image of MENZIL_BINARY with packaging/build-image, and returns its tag."""
        arch = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
        # This step downloads, so it runs outside the namespaces.
        subprocess.run([install.ROOT / "packaging" / "image" / "base", arch], check=True, stdout=subprocess.DEVNULL)
        binary = self.folder / "menzil"
        subprocess.run(["strip", "-o", binary, os.environ["MENZIL_BINARY"]], check=True)
        self.run(install.ROOT / "packaging" / "build-image", "--binary", binary, "--arch", arch, "--tag", tag, *options)
        return tag

    def build_drop_in(self) -> str:
        """Builds the drop-in image of MENZIL_BINARY, and returns its tag.

        The build installs packages, so it runs in the machine's network, with a storage of its own."""
        arch = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
        folder = self.folder / "drop-in"
        folder.mkdir()
        (folder / "storage.conf").write_text(STORAGE_CONF.format(folder=folder))
        subprocess.run(["strip", "-o", folder / "menzil", os.environ["MENZIL_BINARY"]], check=True)
        variables = {"CONTAINERS_STORAGE_CONF": str(folder / "storage.conf"), "IMAGE_BASE": "debootstrap"}
        subprocess.run(
            ["unshare", "--mount", "sh", "-ec", 'mount -t tmpfs run /run; mount -t tmpfs shm /dev/shm; exec "$@"', "sh",
             install.ROOT / "packaging" / "build-image", "--binary", folder / "menzil", "--arch", arch,
             "--variant", "drop-in", "--tag", DROP_IN_IMAGE, "--output", folder / "image.tar"],
            env=self.environment | variables, check=True)
        self("load", "-i", folder / "image.tar")
        return DROP_IN_IMAGE

    def inspect(self, name: str) -> Any:
        return json.loads(self("inspect", name))[0]

    def logs(self, container: str) -> str:
        return self("logs", container, code=None)

    def wait_until_healthy(self, container: str) -> None:
        """Without systemd, Podman runs no health check by itself."""
        def is_healthy() -> bool:
            assert self.inspect(container)["State"]["Running"], self.logs(container)
            check = [*self.inside, "podman", "healthcheck", "run", container]
            return subprocess.run(check, env=self.environment, capture_output=True).returncode == 0

        until(is_healthy, f"the health check of {container}")

    def clear(self) -> None:
        """Removes all pods, containers, volumes and networks. Images stay."""
        self("pod", "rm", "--all", "--force", "--time", "0")
        self("rm", "--all", "--force", "--time", "0")
        self("volume", "rm", "--all", "--force")
        self("network", "prune", "--force")

    @contextlib.contextmanager
    def network(self) -> Iterator[None]:
        """Moves this thread into the network, together with the threads and processes that it starts meanwhile."""
        with open("/proc/thread-self/ns/net") as outside, open(self._namespaces / "net") as inside:
            _enter(inside.fileno())
            try:
                yield
            finally:
                _enter(outside.fileno())


def _enter(namespace: int) -> None:
    """Python has os.setns only since 3.12."""
    if ctypes.CDLL(None, use_errno=True).setns(namespace, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot enter the network namespace")
