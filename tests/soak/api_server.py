"""A Kubernetes control plane on loopback, with kubectl and Helm. It has no scheduler and no kubelet."""

import contextlib
import itertools
import json
import secrets
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from podman import until

import install

CHART = install.ROOT / "packaging" / "helm" / "menzil"
CONTROLLERS = "statefulset,serviceaccount,garbagecollector,disruption"
PACKAGES = {"etcd": ("etcd", "3.4"), "helm": ("kubernetes-helm", "4.2"), "kubectl": ("kubernetes-client", "1.34"),
            "kube-apiserver": ("kubernetes-server", "1.34"), "kube-controller-manager": ("kubernetes-server", "1.34")}
_NAMESPACE_NUMBERS = itertools.count()


def program(name: str) -> Path:
    return install.conda(*PACKAGES[name]) / "bin" / name


class Client:
    """Runs kubectl and Helm in one namespace. Without the file `folder/kubeconfig`, they have no server."""

    def __init__(self, folder: Path, namespace: str = "default") -> None:
        self.folder, self.namespace = folder, namespace
        self.environment = {"HOME": str(folder), "KUBECONFIG": str(folder / "kubeconfig")}

    def run(self, name: str, *words: str | Path, input: str = "", fails: bool = False) -> str:
        """Returns the output, or the error output of a command that is to fail."""
        done = subprocess.run([program(name), "--namespace", self.namespace, *words], input=input,
                              env=self.environment, capture_output=True, text=True, timeout=300)
        assert bool(done.returncode) == fails, (words, done.stdout, done.stderr)
        return done.stderr if fails else done.stdout

    def kubectl(self, *words: str | Path, **options: Any) -> str:
        return self.run("kubectl", *words, **options)

    def helm(self, verb: str, values: object, *words: str, release: str = "menzil", fails: bool = False) -> str:
        """Runs `install`, `upgrade` or `template` on the chart."""
        return self.run("helm", verb, release, CHART, "--values", "-", *words, input=json.dumps(values), fails=fails)

    def get(self, *words: str) -> Any:
        """One object, or the list of those of a kind."""
        found = json.loads(self.kubectl("get", *words, "--output", "json"))
        return found.get("items", found)

    def names(self, kind: str) -> list[str]:
        return sorted(one["metadata"]["name"] for one in self.get(kind))

    def create_secret(self, name: str, data: dict[str, str]) -> None:
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": data}
        self.kubectl("create", "--filename", "-", input=json.dumps(secret))

    def parse(self, manifest: str) -> dict[str, Any]:
        """The objects of a YAML text, by `Kind/name`. Needs no server."""
        text = self.kubectl("patch", "--local", "--filename", "-", "--type", "merge", "--patch", "{}",
                            "--output", "json", input=manifest)
        objects = json.loads("[" + text.replace("}\n{", "},{") + "]")
        return {f"{one['kind']}/{one['metadata']['name']}": one for one in objects}

    def new_namespace(self) -> "Client":
        """A namespace that admits only pods of the Pod Security level `restricted`."""
        name, labels = f"test-{next(_NAMESPACE_NUMBERS)}", {"pod-security.kubernetes.io/enforce": "restricted"}
        namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}
        self.kubectl("create", "--filename", "-", input=json.dumps(namespace))
        client = Client(self.folder, name)
        until(lambda: client.names("serviceaccounts"), "the default service account")
        return client


@contextlib.contextmanager
def control_plane(folder: Path) -> Iterator[Client]:
    """Starts etcd, the API server and the controller manager. Their logs are in `folder`."""
    install.debian(("openssl", "openssl"))
    programs = {name: program(name) for name in PACKAGES}
    etcd, etcd_peer, port = _free_ports(3)
    token, client = secrets.token_hex(16), Client(folder)
    (folder / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    subprocess.run(["openssl", "genrsa", "-out", folder / "accounts.key", "2048"], check=True, capture_output=True)
    (folder / "kubeconfig").touch(0o600)
    (folder / "kubeconfig").write_text(json.dumps({
        "apiVersion": "v1", "kind": "Config", "current-context": "test",
        "clusters": [{"name": "test", "cluster": {"server": f"https://127.0.0.1:{port}",
                                                  "certificate-authority": "certificates/apiserver.crt"}}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}]}))
    processes: list[subprocess.Popen[bytes]] = []

    def start(name: str, *flags: str) -> None:
        with open(folder / f"{name}.log", "w") as log:
            processes.append(subprocess.Popen([programs[name], *flags], cwd=folder, stdout=log, stderr=log))

    def is_ready() -> bool:
        assert all(process.poll() is None for process in processes), f"see the logs in {folder}"
        return (folder / "certificates" / "apiserver.crt").exists() and not subprocess.run(
            [programs["kubectl"], "get", "--raw", "/readyz"], env=client.environment, capture_output=True).returncode

    try:
        start("etcd", "--data-dir=etcd", f"--listen-client-urls=http://127.0.0.1:{etcd}",
              f"--advertise-client-urls=http://127.0.0.1:{etcd}", f"--listen-peer-urls=http://127.0.0.1:{etcd_peer}")
        start("kube-apiserver", f"--etcd-servers=http://127.0.0.1:{etcd}", f"--secure-port={port}",
              "--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none",
              "--cert-dir=certificates", "--token-auth-file=tokens.csv", "--authorization-mode=RBAC",
              "--service-account-issuer=menzil-tests", "--service-account-key-file=accounts.key",
              "--service-account-signing-key-file=accounts.key", "--service-cluster-ip-range=10.96.0.0/16")
        until(is_ready, "the API server")
        start("kube-controller-manager", "--kubeconfig=kubeconfig", "--secure-port=0", "--leader-elect=false",
              f"--controllers={CONTROLLERS}")
        yield client
    finally:
        for process in processes:
            process.kill()
            process.wait()


def _free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]
