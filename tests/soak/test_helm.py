"""The Helm chart and the plain manifests on a real API server, and their pods under Podman."""

import contextlib
import json
import re
import socket
import ssl
import subprocess
import time

import pika
import pytest
from api_server import control_plane
from command_line import binary
from podman import IMAGE, Podman, until
from pods import Pods

import install

SINGLE, CLUSTER = install.ROOT / "packaging" / "kubernetes.yaml", install.ROOT / "packaging" / "kubernetes-cluster.yaml"
RELEASE_0_2_0 = "9576dd49"
LOGIN = {"username": "app", "password": "secret", "cluster-secret": "a-secret-of-this-test"}
ORDERS = {"queues": [{"vhost": "/", "name": "orders", "durable": True}]}
LOCAL_IMAGE = dict(zip(("repository", "tag"), IMAGE.split(":")))


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with control_plane(tmp_path_factory.mktemp("control-plane")) as client:
        yield client


@pytest.fixture
def kube(server):
    return server.new_namespace()


@pytest.fixture(scope="module")
def podman():
    with Podman() as podman:
        podman.build()
        yield podman


@pytest.fixture
def pods(kube, podman, tmp_path):
    pods = Pods(kube, podman, tmp_path)
    yield pods
    for name in pods.running:
        print(f"--- {name}\n{pods.logs(name)}")
    podman.clear()


def wait_for_pods(kube, *names):
    until(lambda: kube.names("pods") == sorted(names), f"exactly the pods {names}")


def pod_names(nodes, name="menzil"):
    return [f"{name}-{number}" for number in range(nodes)]


def claims(kube):
    return {one["metadata"]["name"]: one["metadata"]["uid"] for one in kube.get("persistentvolumeclaims")}


def uninstall(kube):
    kube.run("helm", "uninstall", "menzil")
    wait_for_pods(kube)


@pytest.fixture(scope="module")
def with_bad_secrets(server):
    kube = server.new_namespace()
    kube.create_secret("no-password", {"username": "app"})
    kube.create_secret("short", LOGIN | {"cluster-secret": "short"})
    kube.create_secret("no-ca", {"tls.crt": "a", "tls.key": "b"})
    return kube


@pytest.mark.parametrize("values, key", [
    ("nodes=2", "nodes"),
    ("nodes=null", "nodes"),
    ("replicas=3", "replicas"),
    ("image.pullPolicy=Sometimes", "image.pullPolicy"),
    ("image.repository=menzil:latest", "image.repository"),
    ("storage.size=10GB", "storage.size"),
    ("resources.limits.memory=1GB", "resources.limits.memory"),
    ("service.type=Public", "service.type"),
    ("tls.enabled=true", "tls.*enabled"),
    ("tls.requireClientCertificates=true", "tls.requireClientCertificates"),
    ("tls.existingSecret=missing", "tls.existingSecret"),
    ("tls.existingSecret=no-ca,tls.requireClientCertificates=true", "tls.existingSecret.*ca.crt"),
    ("auth.username=guest", "auth.username"),
    ("auth.password=a,auth.existingSecret=short", "auth.password"),
    ("auth.existingSecret=no-password", "auth.existingSecret.*password"),
    ("nodes=3,auth.existingSecret=short", "auth.existingSecret.*16 characters"),
    ("definitions.content=shop.json", "definitions.content"),
    ("definitions.existingConfigMap=missing", "definitions.existingConfigMap"),
    ("definitions.existingConfigMap=a,definitions.existingSecret=b", "one of definitions"),
    ("settings.log_levle=debug", "settings.*log_levle"),
    ("settings.log_level=loud", "settings.log_level"),
    ("settings.channel_max=0", "settings.channel_max"),
    ("settings.data_dir=/tmp/data", "settings.*data_dir"),
    ("extraEnv[0].name=MENZIL_DATA_DIR,extraEnv[0].value=/tmp/data", "extraEnv.*MENZIL_DATA_DIR"),
    ("extraSecrets[0]=missing", "extraSecrets"),
    (r"podLabels.app\.kubernetes\.io/name=other", "podLabels"),
])
def test_a_wrong_value_fails_the_installation_and_is_named(with_bad_secrets, values, key):
    kube = with_bad_secrets
    assert re.search(key, kube.helm("install", {}, "--set", values, fails=True))
    assert kube.names("statefulsets,services,secrets") == ["no-ca", "no-password", "short"]


def test_the_chart_installs_with_every_option(kube):
    values = {
        "nodes": 3, "checkReferences": False, "image": {"pullSecrets": ["registry"]}, "storage": {"className": "fast"},
        "auth": {"existingSecret": "later"}, "tls": {"existingSecret": "tls", "allowPlaintext": True},
        "definitions": {"existingSecret": "objects"}, "settings": {"guest": True}, "extraSecrets": ["ldap"],
        "extraEnv": [{"name": "TZ", "value": "UTC"}], "service": {"type": "NodePort", "annotations": {"a": "1"}},
        "nodeSelector": {"disk": "ssd"}, "tolerations": [{"operator": "Exists"}], "podLabels": {"a": "1"},
        "podAnnotations": {"b": "2"}, "priorityClassName": "system-cluster-critical", "affinity": {"nodeAffinity": {}},
        "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "ScheduleAnyway"}]}
    for key in "podMonitor", "rules":
        error = kube.helm("install", values | {"prometheus": {key: True}}, release="shop", fails=True)
        assert f"prometheus.{key}" in error
    for kind in "PodMonitor", "PrometheusRule":
        # Stand-ins for the Prometheus Operator's definitions.
        plural, schema = f"{kind.lower()}s", {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
        kube.kubectl("create", "--filename", "-", input=json.dumps({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": f"{plural}.monitoring.coreos.com"},
            "spec": {"group": "monitoring.coreos.com", "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
                     "versions": [{"name": "v1", "served": True, "storage": True,
                                   "schema": {"openAPIV3Schema": schema}}]}}))
    until(lambda: len(kube.kubectl("api-resources", "--api-group=monitoring.coreos.com", "-oname").split()) == 2,
          "the new resources")
    kube.helm("install", values | {"prometheus": {"podMonitor": True, "rules": True}}, release="shop")
    wait_for_pods(kube, *pod_names(3, "shop-menzil"))
    assert kube.names("podmonitors,prometheusrules,poddisruptionbudgets") == ["shop-menzil"] * 3
    spec = kube.get("pod", "shop-menzil-0")["spec"]
    for key in "nodeSelector", "priorityClassName", "affinity", "topologySpreadConstraints":
        assert spec[key] == values[key]
    assert kube.get("persistentvolumeclaim", "data-shop-menzil-0")["spec"]["storageClassName"] == "fast"


@pytest.mark.parametrize("nodes, other", [(1, 3), (3, 1)])
def test_the_secret_and_the_volumes_survive_upgrades_and_a_reinstallation(kube, nodes, other):
    values = {"nodes": nodes}
    kube.helm("install", values)
    wait_for_pods(kube, *pod_names(nodes))
    assert kube.names("poddisruptionbudgets") == ["menzil"] * (nodes == 3)
    secret, volumes = kube.get("secret", "menzil")["data"], claims(kube)

    kube.helm("upgrade", values | {"settings": {"log_format": "json"}})
    kube.run("helm", "rollback", "menzil")
    for change, key in [({"nodes": other}, "nodes"), ({"storage": {"size": "20Gi"}}, "storage.size"),
                        ({"storage": {"className": "fast"}}, "storage.className"),
                        ({"auth": {"password": "new"}}, "auth.password"),
                        ({"auth": {"username": "new"}}, "auth.username")]:
        assert f": {key} " in kube.helm("upgrade", values | change, fails=True)

    # `helm template` cannot see the installation, so the API server must refuse these.
    apply = ["apply", "--dry-run=server", "--filename", "-"]
    error = kube.kubectl(*apply, input=kube.helm("template", {"nodes": other}), fails=True)
    assert "field is immutable when `immutable` is set" in error
    assert "updates to statefulset spec for fields other than" in error

    uninstall(kube)
    assert f"set nodes={nodes}" in kube.helm("install", {"nodes": other}, fails=True)
    kube.helm("install", values)
    wait_for_pods(kube, *pod_names(nodes))
    assert (kube.get("secret", "menzil")["data"], claims(kube)) == (secret, volumes)

    kube.kubectl("delete", "secret", "menzil")
    assert "auth.existingSecret" in kube.helm("upgrade", values, fails=True)
    kube.helm("upgrade", values | {"auth": {"password": "the current one"}})

    # The guide's command that deletes all data. No controller here removes the claims' finalizers.
    uninstall(kube)
    deleted = kube.kubectl("delete", "pvc,secret", "-l", "app.kubernetes.io/name=menzil", "--wait=false", "-oname")
    assert deleted.split() == [*(f"persistentvolumeclaim/{name}" for name in volumes), "secret/menzil"]


def test_both_manifests_fit_in_one_namespace(kube):
    for manifest in SINGLE, CLUSTER:
        kube.kubectl("create", "--validate=strict", "--filename", manifest)
    wait_for_pods(kube, "menzil-single-0", *pod_names(3))
    assert len(claims(kube)) == 4
    for service, selected in ("menzil-single", ["menzil-single-0"]), ("menzil", pod_names(3)):
        selector = ",".join(map("=".join, kube.get("service", service)["spec"]["selector"].items()))
        assert [pod["metadata"]["name"] for pod in kube.get("pods", "--selector", selector)] == selected


@pytest.mark.parametrize("manifest, nodes", [(SINGLE, 1), (CLUSTER, 3)], ids=["single", "cluster"])
def test_a_message_survives_the_way_from_the_manifest_of_0_2_0_to_the_chart(kube, pods, manifest, nodes):
    def apply(text):
        kube.kubectl("apply", "--filename", "-", input=text.replace("image: menzil\n", f"image: {IMAGE}\n"))
        pods.roll_out("menzil")

    kube.create_secret("menzil", LOGIN)
    apply(subprocess.check_output(["git", "show", f"{RELEASE_0_2_0}:packaging/{manifest.name}"], cwd=install.ROOT,
                                  text=True))
    pods.exec("menzil-0", "menzil", "ctl", "declare", "queue", "name=orders", "durable=true")
    publish(pods, "menzil-0", LOGIN)
    volumes = claims(kube)

    # The upgrade step in the header of kubernetes.yaml.
    apply(manifest.read_text().replace("menzil-single", "menzil"))
    assert kube.names("statefulsets") == ["menzil"]

    # The steps of docs/guides/kubernetes.md.
    kube.kubectl("delete", "--filename", "-", input=manifest.read_text().replace("menzil-single", "menzil"))
    wait_for_pods(kube)
    for name in list(pods.running):
        pods.kill(name)
    kube.helm("install", {"nodes": nodes, "image": LOCAL_IMAGE, "auth": {"existingSecret": "menzil"}})
    pods.roll_out("menzil")
    assert claims(kube) == volumes
    assert receive(pods, "menzil-0", LOGIN) == b"kept"


@contextlib.contextmanager
def channel(pods, name, login, tls=None):
    """Connects to a pod, again and again while its virtual host has no leader."""
    parameters = pika.ConnectionParameters(
        pods.address(name), 5671 if tls else 5672, ssl_options=tls and pika.SSLOptions(tls, "menzil"),
        credentials=pika.PlainCredentials(login["username"], login["password"]))

    def connect():
        try:
            return pika.BlockingConnection(parameters)
        except pika.exceptions.AMQPConnectionError as error:
            assert "320" in repr(error), error
            time.sleep(0.5)

    with pods.podman.network(), until(connect, "a leader") as connection:
        yield connection.channel()


def publish(pods, name, login, tls=None):
    with channel(pods, name, login, tls) as opened:
        opened.confirm_delivery()
        opened.basic_publish("", "orders", b"kept", pika.BasicProperties(delivery_mode=2), mandatory=True)


def receive(pods, name, login, tls=None):
    """The message stays in the queue."""
    with channel(pods, name, login, tls) as opened:
        return opened.basic_get("orders")[2]


def test_one_node_keeps_a_confirmed_message_through_a_kill_and_a_reinstallation(kube, pods):
    kube.kubectl("create", "configmap", "objects", f"--from-literal=orders.json={json.dumps(ORDERS)}")
    values = {"image": LOCAL_IMAGE, "definitions": {"existingConfigMap": "objects"}}
    kube.helm("install", values)
    pods.roll_out("menzil")
    publish(pods, "menzil-0", pods.secret("menzil"))
    pods.kill("menzil-0")
    uninstall(kube)
    kube.helm("install", values)
    pods.roll_out("menzil")
    assert receive(pods, "menzil-0", pods.secret("menzil")) == b"kept"


def test_three_nodes_with_tls_keep_a_confirmed_message_through_an_upgrade_and_the_loss_of_a_node(kube, pods, tmp_path):
    pki = tmp_path / "pki"
    subprocess.run([binary(), "tls", "dev", "--dir", pki, "--host", "menzil", "--client", "app"], check=True,
                   capture_output=True)
    kube.create_secret("tls", {key: (pki / file).read_text() for key, file in
                               [("tls.crt", "server.pem"), ("tls.key", "server.key"), ("ca.crt", "ca.pem")]})
    values = {"nodes": 3, "image": LOCAL_IMAGE, "definitions": {"content": ORDERS},
              "tls": {"existingSecret": "tls", "requireClientCertificates": True}}
    kube.helm("install", values)
    pods.roll_out("menzil")
    until(lambda: kube.get("poddisruptionbudget", "menzil")["status"]["disruptionsAllowed"] == 1, "the budget")
    login, tls = pods.secret("menzil"), ssl.create_default_context(cafile=pki / "ca.pem")

    address = pods.address("menzil-1")
    with pods.podman.network():
        for port in 5672, 1883, 5552, 15672:
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection((address, port))
        with tls.wrap_socket(socket.create_connection((address, 5671)), server_hostname="menzil") as anonymous:
            with pytest.raises(ssl.SSLError, match="CERTIFICATE_REQUIRED"):
                anonymous.recv(1)
    tls.load_cert_chain(pki / "client-app.pem", pki / "client-app.key")
    publish(pods, "menzil-1", login, tls)

    kube.helm("upgrade", values | {"settings": {"log_format": "json", "connections_max": 2_000}})
    pods.roll_out("menzil")
    for name in pod_names(3):
        assert "connections_max = 2000\n" in pods.exec(name, "menzil", "server", "--print-config")
    assert pods.secret("menzil") == login

    pods.exec("menzil-0", "menzil", "ctl", "await_online_quorum_plus_one")
    pods.kill("menzil-0")
    assert receive(pods, "menzil-2", login, tls) == b"kept"
