"""What a server shows of its continuous backup, and the commands for a standby.

The scenarios run at once, since they mostly wait for the doctor's next examination.
"""

import concurrent.futures
import contextlib
import re
import subprocess

import pytest

from cluster import Cluster
from command_line import Ctl, binary, menzil
from support.backup_status import BackedUp, Standby
from support.doctor_repairs import clears
from watched import node, promtool  # noqa: F401

KINDS = {"backup_behind", "backup_mismatch", "backup_retention", "started_empty"}
LAG = "menzil_backup_lag_seconds"
UPLOADED, FAILURES = "menzil_backup_uploaded_bytes_total", "menzil_backup_failures_total"


def findings(server):
    return [one for one in server.api().get("doctor")["findings"] if one["kind"] in KINDS]


@contextlib.contextmanager
def backed_up(folder, until, *settings):
    with contextlib.closing(BackedUp(folder, *settings)) as server:
        server.start()
        until(server.is_backed_up)
        yield server


@clears("backup_behind")
def a_store_that_fails(folder, until):
    with backed_up(folder, until) as server:
        ctl, api, status = Ctl(server), server.api(), server.status()
        assert status["enabled"] and status["url"] == str(server.store) and not status["encrypted"]
        assert f"backup {status['id']} " in menzil("restore", server.store, "--list")
        assert ctl("check_backup") == "The backup is up to date\n"
        assert server.metrics()[UPLOADED] > 0 and server.metrics()[FAILURES] == 0
        promtool("check", "metrics", text="".join(re.findall(r".*menzil_backup_.*\n", server.page())))

        server.remove_store()
        api.put("users/ada", {"password": "pw", "tags": "management"})
        # The first failure is a write, and each later one is a listing. They share their cause.
        cause = f"the directory {server.store} does not exist; create or mount it, or correct the path"
        assert cause in until(lambda: server.status()["error"]) and cause in ctl("check_backup", code=69)
        assert server.metrics()[LAG] > 0 and server.metrics()[FAILURES] > 0
        for check in "ready-to-serve-clients", "is-in-service", "alarms", "local-alarms", "virtual-hosts":
            assert api.get(f"health/checks/{check}") == {"status": "ok"}
        (finding,) = until(lambda: findings(server))
        assert finding["kind"] == "backup_behind" and cause in finding["text"]

        ada = api.as_user("ada", "pw")
        routes = {"backup/status": 401, "nodes": 401, "health/checks/backup": 503, "doctor": 200, "overview": 200}
        for route, code in routes.items():
            answer = ada.request("GET", route)
            assert answer.status == code and str(server.store) not in answer.body.decode(), route

        server.return_store()
        until(server.is_backed_up)
        until(lambda: not findings(server))


@clears("backup_retention")
def objects_that_cannot_be_deleted(folder, until):
    def write_until(condition):
        until(lambda: server.write(f"q{next(numbers)}") or condition(), pause=0.3)

    numbers = iter(range(1000))
    with backed_up(folder, until, "backup_retention_seconds=1") as server:
        # The store deletes nothing behind a symbolic link.
        writer, moved = server.store / server.status()["id"], folder / "moved"
        with server.paused():
            writer.rename(moved)
            writer.symlink_to(moved)
        write_until(lambda: findings(server))
        (finding,) = findings(server)
        assert finding["kind"] == "backup_retention" and "symbolic link" in finding["text"]
        until(server.is_backed_up)
        Ctl(server)("check_backup")

        with server.paused():
            writer.unlink()
            moved.rename(writer)
        write_until(lambda: not findings(server))


@clears("started_empty")
def an_empty_start_at_the_wrong_url(folder, until):
    key, wrong = folder / "the key", folder / "wrong"
    key.write_text("ab" * 32)
    wrong.mkdir()
    common = f"backup_key_file={key}", "restore_if_empty=true"
    with backed_up(folder, until, *common) as server:
        server.write("orders")
        server.stop()
        server.start()
        assert server.status()["encrypted"] and not server.status()["started_empty"]
        server.stop()
        server.data.rename(folder / "lost")

        server.configure(f"backup_url={wrong}", *common)
        server.start()
        (finding,) = until(lambda: findings(server))
        assert finding["kind"] == "started_empty" and str(wrong) in finding["text"]
        until(server.is_backed_up)
        (command,) = re.findall("`menzil (.*?)`", finding["fix"])
        assert server.status()["id"] in subprocess.check_output(["bash", "-c", f'"$0" {command}', binary()], text=True)

        server.stop()
        server.data.rename(folder / "moved")
        server.configure(f"backup_url={server.store}", *common)
        server.start()
        assert Ctl(server).rows("list_queues", "name") == [["orders"]]
        assert not server.status()["started_empty"] and not findings(server)


@clears("backup_mismatch")
def a_cluster_whose_members_differ(folder, until):
    setting = f"backup_url={folder / 'store'}"
    with Cluster(0, ["segment_bytes=1 MiB"]) as cluster:
        cluster.new_node([setting]).init()
        first, second, third = cluster[0], cluster.join([setting]), cluster.join()
        cluster.wait_until_replicated()
        until(lambda: all(one.api("GET", "backup/status")["state"] == "current" for one in (first, second)))
        states = {one["name"]: one["backup"]["state"] for one in third.api("GET", "nodes")}
        assert states == {first.name: "current", second.name: "current", third.name: "off"}

        (folder / "store").rename(folder / "away")
        first.api("PUT", "queues/%2F/orders", {"durable": True})
        until(lambda: [one["kind"] for one in findings(third)].count("backup_behind") == 2)
        texts = [one["text"] for one in findings(first)]
        assert len(texts) == 3, texts
        for part in f"backup of node {first.name} ", f"backup of node {second.name} ", f"{third.name} has none":
            assert any(part in text for text in texts), texts

        (folder / "away").rename(folder / "store")
        third.stop()
        third.start("--set", setting)
        cluster.wait_until_replicated()
        until(lambda: not findings(first))


def a_standby_is_shown_and_promoted(folder, until):
    with backed_up(folder, until) as server, contextlib.closing(Standby(server.store)) as standby:
        ctl = Ctl(standby)
        server.write("orders")
        backup = server.status()["id"]
        server.stop()
        until(lambda: ctl.json("standby_status")["is_ready"])
        shown = ctl("standby_status")
        assert f"Standby of: {server.store}\nBackup: {backup}\nReady for promotion: yes\nLag: " in shown
        for words in ["list_queues"], ["status"], ["ping"], ["check_backup"], ["await_startup", "-t", 1]:
            assert "standby" in ctl(*words, code=69)
        assert "standby" in menzil("doctor", "--data-dir", standby.data, code=1)

        with subprocess.Popen([binary(), "ctl", "--data-dir", standby.data, "await_startup"]) as waiting:
            assert re.search(r"^Restored until: \d{4}-\d\d-\d\dT", ctl("promote"), re.MULTILINE)
            assert ctl.rows("list_queues", "name") == [["orders"]]
        assert waiting.returncode == 0
        assert "this server is not a standby" in ctl("promote", code=69)


SCENARIOS = [a_store_that_fails, objects_that_cannot_be_deleted, an_empty_start_at_the_wrong_url,
             a_cluster_whose_members_differ, a_standby_is_shown_and_promoted]


@pytest.fixture(scope="module")
def pool():
    with concurrent.futures.ThreadPoolExecutor(len(SCENARIOS)) as pool:
        pool.outcomes = {}
        yield pool


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda one: one.__name__)
def test_scenario(scenario, pool, request, tmp_path_factory, until):
    if not pool.outcomes:
        selected = [item.callspec.params["scenario"] for item in request.session.items
                    if item.module is request.module and "scenario" in item.fixturenames]
        pool.outcomes = {one: pool.submit(one, tmp_path_factory.mktemp("backup"), until) for one in selected}
    pool.outcomes[scenario].result()


def test_a_server_without_a_backup_says_so(node):
    ctl, status = Ctl(node), node.api().get("backup/status")
    assert (status["enabled"], status["state"], status["url"], status["lag_seconds"]) == (False, "off", None, None)
    assert "backup_url is not set" in ctl("check_backup", code=69)
    assert "menzil_backup_" not in node.page()
    for method, route, command in ("GET", "standby", "standby_status"), ("POST", "standby/promote", "promote"):
        assert node.api().request(method, route).status == 409
        assert "this server is not a standby" in ctl(command, code=69)
