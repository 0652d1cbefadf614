"""`menzil restore --trial`, the links that an ordinary restore names, and the audit records of restores."""

import contextlib
import os
import re
import select
import signal
import socket

import pytest

from support.backups import WAIT_SECONDS, lose, read, refused_start, save, status, write
from support.doctor_repairs import clears
from support.links import Site, numbers
from support.mock_store import site, store  # noqa: F401
from support.polling import until
from support.readings import add_rule

REFUSAL = "this server is a trial restore"
LINKS = ["shovel 'pull' in virtual host '/'", "federation upstream 'up' in virtual host '/'"]


class Tripwire:
    """A TCP port and a UDP port that stand for other systems."""

    def __init__(self, cleanup):
        self.tcp = cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.udp = cleanup.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        self.udp.bind(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.tcp.getsockname()[1]}"

    def was_contacted(self):
        return bool(select.select([self.tcp, self.udp], [], [], 0)[0])


def configure(node, text):
    (node.folder / "menzil.toml").write_text(text)
    node.settings += ["--config", node.folder / "menzil.toml"]


def restored(site, source, *options, **settings):
    """A server on a restored directory, which has not started yet."""
    node = site.new(**settings)
    node.said = node.run("restore", source, "--data-dir", node.data, *options)
    return node


def back_up(node, *bodies):
    save(node, *bodies)
    until(lambda: status(node)["restorable_until"], "the base")


def add_links(node, upstream):
    for name in "pull", "paused", "deleted":
        Site(node).shovel(name, src_uri=upstream.uri, src_queue=name, dest_queue="pulled")
    node.ctl("pause_shovel", "paused")
    node.ctl("delete_shovel", "deleted")
    Site(node).federate("^amq.fanout$", "exchanges", up={"uri": upstream.uri})
    Site(node).reaches("pull", state="running")
    Site(node).links_run()


def names_the_links(text):
    return all(link in text for link in LINKS) and not any(word in text for word in ("'paused'", "'deleted'", "guest@"))


def kinds(node):
    return {finding["kind"] for finding in node.api().get("doctor")["findings"]}


def records(node, action="backup.restored"):
    until(lambda: not (node.data / "restore-receipt").exists(), "the audit record")
    return node.api().get("audit", action=action)


@clears("trial_restore")
def test_a_trial_with_the_settings_of_production_connects_to_nothing(site, store, tmp_path):
    upstream, node, wire = Site(site.start()), site.start(store), Tripwire(site.cleanup)
    add_links(node, upstream)
    back_up(node, b"kept")
    lose(node)
    until(lambda: not upstream.api.get("connections"))
    upstream.publish("pull", numbers(0, 10))
    queues = len(upstream.api.get("queues"))

    trial = restored(site, store.url, "--trial")
    configure(trial, f"""
        backup_url = "{store.url}"
        restore_if_empty = true
        definitions = "https://{wire.address}/definitions.json"
        ingest_url = "postgres://menzil@{wire.address}/menzil"
        log_syslog = ["host=127.0.0.1", "port={wire.udp.getsockname()[1]}"]
        log_otlp_url = "http://{wire.address}"
        trace_otlp_url = "http://{wire.address}"
        [[shovels]]
        name = "static"
        src-uri = "amqp://{wire.address}"
        src-queue = "a"
        dest-uri = "amqp://"
        dest-queue = "a"
        [[mqtt_bridges]]
        name = "cloud"
        address = "{wire.address}"
        topic = ["# both 1"]
    """)
    requests = store.count()
    trial.start()
    assert "trial" in trial.said and REFUSAL in trial.log and status(trial)["trial"]
    trial.process.send_signal(signal.SIGHUP)
    until(lambda: "reloaded users" in trial.log)
    assert "needs a restart" not in trial.log
    trial.ctl("resume_shovel", "paused")
    assert all(REFUSAL in Site(trial).failure(name) for name in ("pull", "paused", "static"))
    assert REFUSAL in str(trial.api().get("federation-links")) and REFUSAL in str(trial.api().get("mqtt/bridges"))
    until(lambda: "trial_restore" in kinds(trial))
    add_rule(trial.api(), "readings", "#")
    until(lambda: f"PostgreSQL at {wire.address}: {REFUSAL}" in trial.log)
    trial.ctl("clear_parameter", "federation-upstream", "up")
    assert "trial" in trial.run("backup", store.url, "--data-dir", trial.data, code=1)
    trial.run("backup", tmp_path / "plain", "--data-dir", trial.data)
    assert read(trial) == [b"kept"] and [one["details"]["trial"] for one in records(trial)] == [True]
    trial.stop()
    assert not wire.was_contacted() and store.count() == requests
    assert upstream.length("pull") == 10 and len(upstream.api.get("queues")) == queues

    replacement = site.restore(store)
    assert names_the_links(replacement.said) and "trial_restore" not in kinds(replacement)
    assert Site(replacement).bodies("pulled", 10) == numbers(0, 10)


@pytest.mark.parametrize("backend", ["oauth2", "http", "ldap"])
def test_a_trial_refuses_the_logins_that_need_another_server(site, tmp_path, backend):
    node, wire = site.start(), Tripwire(site.cleanup)
    node.run("backup", tmp_path / "plain", "--data-dir", node.data)
    trial = restored(site, tmp_path / "plain", "--trial")
    paths = "".join(f'{name}_path = "http://{wire.address}"\n' for name in ("user", "vhost", "resource"))
    configure(trial, f'auth_backends = ["{backend}"]\n' + {
        "oauth2": f'[oauth2]\nresource_server_id = "mq"\njwks_uri = "https://{wire.address}"',
        "http": f"[auth_http]\n{paths}",
        "ldap": f'[ldap]\nservers = ["ldaps://{wire.address}"]\nuser_dn_pattern = "uid=${{username}}"',
    }[backend])
    trial.start()
    token = "eyJhbGciOiJSUzI1NiIsImtpZCI6ImsifQ.e30.AAAA"  # {"alg":"RS256","kid":"k"}
    for password in "guest", token:
        assert trial.api().as_user("guest", password).request("GET", "whoami").status in (401, 503)
    until(lambda: trial.log.count(REFUSAL) > 1, "the backend's error")
    assert not wire.was_contacted()
    trial.ctl("list_queues")


def test_the_trial_of_a_cluster_ignores_the_original_nodes(site, store, tmp_path):
    cluster, wire = site.cluster(2, store), Tripwire(site.cleanup)
    add_links(cluster.leader(), Site(site.start()))
    for node in cluster.nodes:
        back_up(node, b"kept")
    node.run("backup", tmp_path / "plain", "--data-dir", node.data)
    ordinary = restored(site, tmp_path / "plain")
    ordinary.init()
    assert names_the_links(ordinary.said) and names_the_links(ordinary.log)
    for source in store.url, tmp_path / "plain":
        trial = restored(site, source, "--trial", backup_url=store.url, cluster=node.cluster_address,
                         cluster_peers=f"{wire.address},{node.cluster_address}", cluster_secret="5e" * 32)
        trial.init()
        assert len(records(trial)) == 1 and REFUSAL in Site(trial).failure("pull")
        assert read(trial) == [b"kept"] * 2 and not wire.was_contacted()
    assert "trial" in trial.api().request("POST", "cluster/tokens").json["reason"]


def test_a_failed_trial_cannot_be_started_and_marks_no_other_data(site, store):
    node = site.start(store)
    back_up(node, b"kept")
    assert "not empty" in node.run("restore", store.url, "--data-dir", node.data, "--trial", code=1)
    assert not list(node.data.glob("*trial*"))
    lose(node)
    store.fail("GET .*/block/", status=403, code="AccessDenied")
    node.run("restore", store.url, "--data-dir", node.data, "--trial", code=1)
    store.recover()
    assert "has not finished" in refused_start(node, "--set", "restore_if_empty=true")
    node.run("restore", store.url, "--data-dir", node.data)
    node.start()
    assert not status(node)["trial"] and read(node) == [b"kept"]


def test_a_restore_is_audited_once_wherever_its_first_start_ends(site, store):
    node = site.start(store)
    back_up(node, b"kept")
    copy = restored(site, store.url)
    receipt = (copy.data / "restore-receipt").read_bytes()
    copy.start()
    copy.kill()
    copy.start()
    [record] = records(copy)
    assert record["details"].items() >= {"source": store.url, "backup": status(node)["id"]}.items()
    assert record["details"]["system_user"] and record["category"] == "operation"
    copy.kill()
    (copy.data / "restore-receipt").write_bytes(receipt)  # As after a crash between the commit and the removal.
    copy.start()
    assert records(copy) == [record]


def test_the_audit_record_has_the_absolute_source_and_the_restore_point(site, tmp_path):
    node, backup = site.start(), tmp_path.resolve() / "plain"
    write(node, b"dropped")
    node.run("backup", backup, "--data-dir", node.data)
    position = re.search(r"to (1:\d+)", node.run("restore", backup, "--list"))[1]
    copy = restored(site, os.path.relpath(backup), "--before", position)
    copy.start()
    assert records(copy)[0]["details"].items() >= {"source": str(backup), "before": position}.items()


def test_automatic_restores_and_promotions_name_their_links_and_are_audited(site, store, tmp_path):
    node = site.start(store)
    add_links(node, Site(site.start()))
    back_up(node, b"kept")
    lose(node)
    standby = site.standby().follow(store.url)
    standby.catch_up()
    assert names_the_links(standby.ctl("promote")) and names_the_links(standby.log)

    # This server fails to start after its promotion, because its definitions have disappeared.
    (tmp_path / "definitions").write_text("{}")
    unlucky = site.standby(definitions=tmp_path / "definitions").follow(store.url)
    unlucky.catch_up()
    (tmp_path / "definitions").unlink()
    with contextlib.suppress(ConnectionError):
        unlucky.local.post("standby/promote", {})
    assert unlucky.process.wait(WAIT_SECONDS) == 1
    (tmp_path / "definitions").write_text("{}")
    unlucky.start()
    assert len(records(unlucky, "standby.promoted")) == 1

    node.start("--set", "restore_if_empty=true")
    assert names_the_links(node.log) and [one["details"]["restore_if_empty"] for one in records(node)] == [True]
