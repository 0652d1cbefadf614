"""The Compose files, the Kubernetes manifests and the packaging scripts, checked by their validators."""

import json
import os
import subprocess

import install
from support.container import container, volume  # noqa: F401

PACKAGING = install.ROOT / "packaging"


def test_the_scripts_pass_shellcheck():
    names = "image/entrypoint", "image/install", "archive/install", "debian/postinst"
    scripts = [PACKAGING / name for name in names]
    subprocess.run([install.conda("shellcheck", "0.11.0") / "bin" / "shellcheck", *scripts], check=True)


def test_the_compose_file_is_valid_and_starts_a_server(container):
    compose = install.conda("docker-compose", "5.5.1") / "bin" / "docker-compose"
    text = subprocess.check_output([compose, "-f", PACKAGING / "compose.yaml", "config", "--format", "json"],
                                   env=os.environ | {"MENZIL_DEFAULT_PASS": "secret"})
    service = json.loads(text)["services"]["menzil"]
    one = container(**service["environment"])
    one.start()
    one.exec(*service["healthcheck"]["test"][1:])
    one.exec("rabbitmqctl", "authenticate_user", "app", "secret")


def test_the_kubernetes_manifest_is_valid_and_its_probes_pass(container, volume):
    requirements = install.ROOT / "tests" / "soak" / "kubernetes-validate.requirements"
    python, manifest = install.python("kubernetes-validate", requirements), PACKAGING / "kubernetes.yaml"
    subprocess.run([python.parent / "kubernetes-validate", "--strict", manifest], check=True)
    to_json = "import json, sys, yaml; json.dump(list(yaml.safe_load_all(sys.stdin)), sys.stdout)"
    _, stateful_set = json.loads(subprocess.check_output([python, "-c", to_json], input=manifest.read_bytes()))
    pod = stateful_set["spec"]["template"]["spec"]
    (spec,), security = pod["containers"], pod["securityContext"]
    environment = {item["name"]: item.get("value") or item["valueFrom"]["secretKeyRef"]["key"] for item in spec["env"]}
    volumes = {spec["volumeMounts"][0]["mountPath"]: volume(0, security["fsGroup"], 0o2775)}
    one = container(volumes, security["runAsUser"], MENZIL_PORT="tcp://10.0.0.1:5672", **environment)
    one.start()
    for probe in "startupProbe", "livenessProbe", "readinessProbe":
        one.exec(*spec[probe]["exec"]["command"])
    one.exec("rabbitmqctl", "authenticate_user", "username", "password")
