"""The Compose file and the Kubernetes manifest of a cluster, and `make cluster`.

The nodes run as processes with the manifests' variables. Loopback addresses stand in for the host names.
"""

import json
import os
import re
import signal
import subprocess

import pytest

import install
import management
from cluster import WAIT_SECONDS, Cluster, group
from command_line import binary
from support.node_starts import start_together

PACKAGING = install.ROOT / "packaging"
SECRETS = {"username": "app", "password": "secret", "cluster-secret": "a-secret-of-this-test"}


@pytest.fixture
def form(tmp_path):
    """Starts a node for each set of variables, and returns them once all three vote."""
    with Cluster(0) as cluster:
        def _form(environments):
            nodes = [cluster.new_node() for _ in environments]
            addresses = {one["MENZIL_CLUSTER"]: node.cluster_address for one, node in zip(environments, nodes)}
            for number, (environment, node) in enumerate(zip(environments, nodes)):
                script = "".join(f"export {name}='{value}'\n" for name, value in environment.items())
                script = re.sub(r"[\w.-]+:25672", lambda found: addresses[found[0]], script)
                node.binary = tmp_path / f"menzil{number}"
                node.binary.write_text(f"#!/bin/sh\n{script}export MENZIL_DATA_DIR={node.data}\n"
                                       f'exec {os.path.abspath(binary())} "$@"\n')
                node.binary.chmod(0o755)
                node.status = lambda node=node: management.Api(*node.address("http"), "app", "secret").get("cluster")
            start_together(nodes)
            cluster.wait_until_replicated()
            assert sorted(group(nodes[0].status())["online"]) == sorted(node.name for node in nodes)
            assert len(nodes) == 3
            return nodes

        yield _form
        cluster.print_logs()


def run(node, command):
    assert command[0] == "menzil"
    node.run(*command[1:])


def test_the_compose_file_forms_a_cluster(form):
    compose = install.conda("docker-compose", "5.5.1") / "bin" / "docker-compose"
    variables = {"MENZIL_DEFAULT_PASS": SECRETS["password"], "MENZIL_CLUSTER_SECRET": SECRETS["cluster-secret"]}
    text = subprocess.check_output([compose, "-f", PACKAGING / "compose-cluster.yaml", "config", "--format", "json"],
                                   env=os.environ | variables)
    services = json.loads(text)["services"]
    assert all(service["environment"]["MENZIL_CLUSTER"] == f"{name}:25672" for name, service in services.items())
    for node, service in zip(form([service["environment"] for service in services.values()]), services.values()):
        run(node, service["healthcheck"]["test"][1:])


def pod_variables(spec, pod):
    variables = {}
    for item in spec["env"]:
        source = item.get("valueFrom", {})
        if "secretKeyRef" in source:
            variables[item["name"]] = SECRETS[source["secretKeyRef"]["key"]]
        elif source:
            variables[item["name"]] = {"metadata.name": pod}[source["fieldRef"]["fieldPath"]]
        else:
            variables[item["name"]] = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], item["value"])
    return variables


def test_the_kubernetes_manifest_forms_a_cluster_and_its_probes_pass(form):
    requirements = install.ROOT / "tests" / "soak" / "kubernetes-validate.requirements"
    python, manifest = install.python("kubernetes-validate", requirements), PACKAGING / "kubernetes-cluster.yaml"
    subprocess.run([python, python.parent / "kubernetes-validate", "--strict", manifest], check=True)
    to_json = "import json, sys, yaml; json.dump(list(yaml.safe_load_all(sys.stdin)), sys.stdout)"
    _, headless, _, stateful_set = json.loads(subprocess.check_output([python, "-c", to_json],
                                                                      input=manifest.read_bytes()))
    service, (spec,) = headless["metadata"]["name"], stateful_set["spec"]["template"]["spec"]["containers"]
    pods = [f"{stateful_set['metadata']['name']}-{number}" for number in range(stateful_set["spec"]["replicas"])]
    environments = [pod_variables(spec, pod) for pod in pods]
    assert stateful_set["spec"]["serviceName"] == service
    assert [one["MENZIL_CLUSTER"] for one in environments] == [f"{pod}.{service}:25672" for pod in pods]
    nodes = form(environments)
    for node in nodes:
        for probe in spec["startupProbe"], spec["livenessProbe"], spec["lifecycle"]["preStop"]:
            run(node, probe["exec"]["command"])
        assert node.api().as_user("nobody").get(spec["readinessProbe"]["httpGet"]["path"]) == {"status": "ok"}

    # A pod without a quorum starts, and is not restarted.
    for node in nodes:
        node.kill()
    nodes[0].start()
    for probe in spec["startupProbe"], spec["livenessProbe"]:
        run(nodes[0], probe["exec"]["command"])


def test_make_cluster_stops_on_ctrl_c_and_keeps_its_data(tmp_path):
    """In a network namespace, because the ports are fixed."""
    install.debian(("ip", "iproute2"))
    command = ["unshare", "--map-root-user", "--net", "sh", "-ec", 'ip link set lo up; exec "$@"', "sh",
               install.ROOT / "scripts" / "local-cluster", binary(), tmp_path]
    for verb in ["add_vhost", "kept"], ["delete_vhost", "kept"]:
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as script:
            try:
                lines = [script.stdout.readline() for _ in range(4)]
                assert "amqp://127.0.0.1:5674" in lines[2] and "ready" in lines[3], lines
                subprocess.run([binary(), "ctl", "--data-dir", tmp_path / "3", *verb], check=True)
            finally:
                script.send_signal(signal.SIGINT)
            assert script.wait(WAIT_SECONDS) == 0
        assert not any(os.path.exists(f"/proc/{pid}") for pid in re.findall(r"pid (\d+)", "".join(lines)))
