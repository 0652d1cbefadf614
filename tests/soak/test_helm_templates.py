"""What the Helm chart renders without an API server, and that the plain manifests agree with it."""

import base64
import json
import subprocess
import tomllib

import pytest
from api_server import CHART, Client
from command_line import binary

import install


@pytest.fixture
def offline(tmp_path):
    return Client(tmp_path)


def render(client, values, *words, **options):
    return client.parse(client.helm("template", values, *words, **options))


def yaml_file(client, path):
    lines = "".join(f"  {line}\n" for line in path.read_text().splitlines())
    return client.parse(f"apiVersion: test/v1\nkind: File\nmetadata: {{name: one}}\nspec:\n{lines}")["File/one"]["spec"]


def pod_spec(objects, name="menzil"):
    return objects[f"StatefulSet/{name}"]["spec"]["template"]["spec"]


def test_the_chart_passes_lint_and_works_as_a_package(offline, tmp_path):
    for values in "nodes=1", "nodes=3,tls.existingSecret=tls,prometheus.rules=true,prometheus.podMonitor=true":
        offline.run("helm", "lint", "--strict", CHART, "--set", values)
    offline.run("helm", "package", CHART, "--destination", tmp_path)
    (package,) = tmp_path.glob("menzil-*.tgz")
    assert "alert: MenzilDown" in offline.run("helm", "template", package, "--set", "prometheus.rules=true")


@pytest.mark.parametrize("file, name, nodes", [("kubernetes.yaml", "menzil-single", 1),
                                               ("kubernetes-cluster.yaml", "menzil", 3)])
def test_the_manifest_is_what_the_chart_renders(offline, file, name, nodes):
    manifest = offline.parse((install.ROOT / "packaging" / file).read_text())
    chart = render(offline, {"nodes": nodes, "auth": {"existingSecret": name}}, release=name)
    assert chart[f"Service/{name}"]["spec"].pop("type") == "ClusterIP"
    (container,) = pod_spec(chart, name)["containers"]
    container["image"] = container["image"].partition(":")[0]
    if nodes == 1:
        # The field is immutable, and the manifest of release 0.2.0 has the default.
        del chart[f"StatefulSet/{name}"]["spec"]["podManagementPolicy"]
    assert {key: one["spec"] for key, one in manifest.items()} == {key: one["spec"] for key, one in chart.items()}


def test_the_prometheus_objects_have_the_rules_and_jobs_of_the_monitoring_directory(offline, tmp_path):
    objects = render(offline, {"prometheus": {"rules": True, "podMonitor": True, "labels": {"release": "ours"}}})
    rules, monitor = objects["PrometheusRule/menzil"], objects["PodMonitor/menzil"]
    assert rules["metadata"]["labels"]["release"] == monitor["metadata"]["labels"]["release"] == "ours"
    assert rules["spec"] == yaml_file(offline, install.ROOT / "monitoring" / "alerts.yml")
    (tmp_path / "rules.json").write_text(json.dumps(rules["spec"]))
    subprocess.run([install.promtool(), "check", "rules", tmp_path / "rules.json"], check=True)

    jobs = yaml_file(offline, install.ROOT / "monitoring" / "prometheus.yml")["scrape_configs"]
    endpoints = monitor["spec"]["podMetricsEndpoints"]
    assert ([(one["relabelings"][0]["replacement"], one.get("path"), one.get("params")) for one in endpoints]
            == [(one["job_name"], one.get("metrics_path"), one.get("params")) for one in jobs])
    ports = {one["name"]: one["containerPort"] for one in pod_spec(objects)["containers"][0]["ports"]}
    assert {ports[one["port"]] for one in endpoints} == {15692}


def test_every_setting_reaches_the_server_unchanged(offline, tmp_path):
    def printed(*words):
        return tomllib.loads(subprocess.check_output([binary(), "server", "--print-config", *words], text=True))

    allowed = json.loads((CHART / "values.schema.json").read_text())["properties"]["settings"]["properties"]
    defaults = printed()
    listeners = {name + suffix for name in ("amqp", "mqtt", "stream", "http") for suffix in ("", "_tls")}
    assert {key for key in defaults.keys() - allowed.keys() if not key.startswith(("cluster", "default_", "tls_"))} \
        <= listeners | {"metrics", "data_dir", "socket_link", "definitions", "node_name"}

    changed = {"connections_max": 1_000_000, "memory_high_watermark": 0.5, "mqtt_response_information": 'a "<é>" \\',
               "mqtt_listeners": {"edge": {"address": "0.0.0.0:1884", "connections_max": 5}}}
    settings = {key: value for key, value in defaults.items() if key in allowed} | changed
    secret = render(offline, {"settings": settings})["Secret/menzil-settings"]
    (tmp_path / "menzil.toml").write_bytes(base64.b64decode(secret["data"]["menzil.toml"]))
    assert repr(sorted(tomllib.loads((tmp_path / "menzil.toml").read_text()).items())) \
        == repr(sorted(json.loads(json.dumps(settings, sort_keys=True)).items()))
    assert printed("--config", tmp_path / "menzil.toml")["connections_max"] == 1_000_000


def test_a_backup_gets_its_credentials_its_key_and_a_web_identity(offline):
    role = {"eks.amazonaws.com/role-arn": "arn:aws:iam::1:role/backup"}
    variable = {"name": "AWS_SECRET_ACCESS_KEY", "valueFrom": {"secretKeyRef": {"name": "store", "key": "secret"}}}
    settings = {"backup_url": "s3://bucket/shop", "backup_key_file": "/etc/menzil/secrets/backup/key",
                "restore_if_empty": True}
    objects = render(offline, {"settings": settings, "extraEnv": [variable], "extraSecrets": ["backup"],
                               "serviceAccount": {"annotations": role}})
    file = base64.b64decode(objects["Secret/menzil-settings"]["data"]["menzil.toml"])
    assert tomllib.loads(file.decode()) == settings
    assert objects["ServiceAccount/menzil"]["metadata"]["annotations"] == role
    assert pod_spec(objects)["serviceAccountName"] == "menzil"
    (container,) = pod_spec(objects)["containers"]
    assert variable in container["env"]
    assert "/etc/menzil/secrets/backup" in [one["mountPath"] for one in container["volumeMounts"]]


@pytest.mark.parametrize("key, value", [("backup_url", "/tmp/backup"), ("restore_if_empty", True),
                                        ("standby", "s3://bucket")])
def test_backup_settings_that_cannot_work_are_refused(offline, key, value):
    values = {"nodes": 3, "settings": {"backup_url": "s3://bucket", key: value}}
    assert f"settings.{key} " in offline.helm("template", values, fails=True)


def test_a_service_outside_the_cluster_has_neither_metrics_nor_plaintext_beside_tls(offline):
    def ports(tls):
        service = {"type": "LoadBalancer", "extraPorts": [{"name": "resp", "port": 6379}]}
        objects = render(offline, {"service": service, "tls": tls})
        return {one["port"] for one in objects["Service/menzil"]["spec"]["ports"]}

    plain, encrypted = {5672, 1883, 5552, 15672, 6379}, {5671, 8883, 5551, 15671, 6379}
    assert ports({}) == plain
    assert ports({"existingSecret": "tls"}) == encrypted
    assert ports({"existingSecret": "tls", "allowPlaintext": True}) == plain | encrypted
