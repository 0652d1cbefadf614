"""Runs the pods of a Kubernetes namespace under Podman, in place of a kubelet and the cluster's DNS.

A real kubelet changes kernel settings of the whole machine, so the tests cannot start one.
"""

import base64
import copy
import http.client
import json
import os
import re
import ssl
from pathlib import Path
from typing import Any

from api_server import Client
from podman import Podman, until

NETWORK = "pods"


class Pods:
    """Volumes are directories in `folder`, named after their claims."""

    def __init__(self, client: Client, podman: Podman, folder: Path) -> None:
        self.client, self.podman, self.folder = client, podman, folder
        #: The pods that run, by name, as the API server had them at their start.
        self.running: dict[str, Any] = {}
        self._ready: set[str] = set()
        podman("network", "create", NETWORK)

    def roll_out(self, name: str) -> None:
        """Follows the controller until all pods of a StatefulSet are current and ready."""
        def is_done() -> bool:
            self.sync()
            found = self.client.get("statefulset", name)
            status, replicas = found["status"], found["spec"]["replicas"]
            return bool(status.get("observedGeneration") == found["metadata"]["generation"]
                        and status.get("updatedReplicas") == status.get("readyReplicas") == replicas)

        until(is_done, f"the pods of {name}")

    def sync(self) -> None:
        """Stops deleted pods, starts new ones, and reports those that have become ready."""
        wanted = {pod["metadata"]["uid"]: pod for pod in self.client.get("pods")}
        for name, pod in list(self.running.items()):
            if pod["metadata"]["uid"] not in wanted:
                self._stop(name)
        for pod in wanted.values():
            if pod["metadata"]["name"] not in self.running:
                self._start(pod)
        for name in sorted(self.running.keys() - self._ready):
            assert self.podman.inspect(f"{name}-menzil")["State"]["Running"], self.logs(name)
            if all(self.probe(name, probe) for probe in ("startupProbe", "readinessProbe", "livenessProbe")):
                status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
                self.client.kubectl("patch", "pod", name, "--subresource=status", "--patch",
                                    json.dumps({"status": status}))
                self._ready.add(name)

    def kill(self, name: str) -> None:
        """Ends a pod with SIGKILL. The next `sync` starts it again."""
        self.podman("pod", "rm", "--force", "--time", "0", name)
        del self.running[name]
        if name in self._ready:
            self._ready.remove(name)

    def probe(self, name: str, kind: str) -> bool:
        (container,) = self.running[name]["spec"]["containers"]
        if "exec" in container[kind]:
            command = ["sh", "-c", '"$@" >/dev/null 2>&1; echo $?', "sh", *container[kind]["exec"]["command"]]
            return self.podman("exec", f"{name}-menzil", *command, code=None) == "0\n"
        request = container[kind]["httpGet"]
        (port,) = [one["containerPort"] for one in container["ports"] if one["name"] == request["port"]]
        if request["scheme"] == "HTTPS":
            # A kubelet does not verify the certificate either.
            connection: http.client.HTTPConnection = http.client.HTTPSConnection(
                self.address(name), port, timeout=10, context=ssl._create_unverified_context())
        else:
            connection = http.client.HTTPConnection(self.address(name), port, timeout=10)
        with self.podman.network():
            try:
                connection.request("GET", request["path"])
                return connection.getresponse().status == 200
            except OSError:
                return False
            finally:
                connection.close()

    def exec(self, name: str, *command: str) -> str:
        return self.podman("exec", f"{name}-menzil", *command)

    def logs(self, name: str) -> str:
        return self.podman.logs(f"{name}-menzil")

    def address(self, name: str) -> str:
        return str(self.podman.inspect(f"{name}-menzil")["NetworkSettings"]["Networks"][NETWORK]["IPAddress"])

    def secret(self, name: str) -> dict[str, str]:
        return {key: base64.b64decode(value).decode() for key, value in self.client.get("secret", name)["data"].items()}

    def _stop(self, name: str) -> None:
        spec = self.running[name]["spec"]
        if hook := spec["containers"][0].get("lifecycle"):
            self.exec(name, *hook["preStop"]["exec"]["command"])
        self.podman("stop", "--time", str(spec["terminationGracePeriodSeconds"]), f"{name}-menzil")
        assert self.podman.inspect(f"{name}-menzil")["State"]["ExitCode"] == 0, self.logs(name)
        self.kill(name)

    def _start(self, pod: Any) -> None:
        name, spec = pod["metadata"]["name"], copy.deepcopy(pod["spec"])
        (container,) = spec["containers"]
        container["env"] = [{"name": key, "value": value} for key, value in self._variables(name, container).items()]
        # Podman would publish the ports on the host.
        del container["ports"]
        spec["volumes"] = [{"name": volume["name"], "hostPath": {"path": str(self._volume(pod, volume))}}
                           for volume in spec["volumes"]]
        spec["restartPolicy"] = "Never"
        network = NETWORK
        service = self.client.get("service", spec["subdomain"])["spec"]
        if service["clusterIP"] == "None" and service.get("publishNotReadyAddresses"):
            assert service["selector"].items() <= pod["metadata"]["labels"].items()
            network += f":alias={spec['hostname']}.{spec['subdomain']}"
        played = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
        # Podman takes a file `menzil` in its working directory for the image's build context.
        self.podman.run("env", "--chdir", self.folder, "podman", "kube", "play", "--network", network, "-",
                        input=json.dumps(played))
        self.running[name] = pod
        # Unless its MAC address is set, a bridge changes it with its ports, and the pods lose DNS until ARP notices.
        (bridge,) = json.loads(self.podman.run("ip", "-json", "link", "show", "type", "bridge"))
        self.podman.run("ip", "link", "set", bridge["ifname"], "address", bridge["address"])

    def _variables(self, name: str, container: Any) -> dict[str, str]:
        variables: dict[str, str] = {}
        for item in container["env"]:
            source = item.get("valueFrom", {})
            if reference := source.get("secretKeyRef"):
                variables[item["name"]] = self.secret(reference["name"])[reference["key"]]
            elif source:
                variables[item["name"]] = {"metadata.name": name}[source["fieldRef"]["fieldPath"]]
            else:
                variables[item["name"]] = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], item["value"])
        return variables

    def _volume(self, pod: Any, volume: Any) -> Path:
        claim = volume.get("persistentVolumeClaim", {}).get("claimName")
        path = self.folder / (claim or f"{pod['metadata']['uid']}-{volume['name']}")
        if not path.exists():
            path.mkdir()
            os.chown(path, 0, pod["spec"]["securityContext"]["fsGroup"])
            path.chmod(0o2770)
        files = {}
        if "secret" in volume:
            files = self.secret(volume["secret"]["secretName"])
        elif "configMap" in volume:
            files = self.client.get("configmap", volume["configMap"]["name"])["data"]
        for key, text in files.items():
            (path / key).write_text(text)
        return path
