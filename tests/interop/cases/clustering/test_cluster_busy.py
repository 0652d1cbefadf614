"""A node that is busy with one virtual host stays a member, and goes on serving the others."""

import concurrent.futures
import re
import time
from pathlib import Path
from urllib.parse import quote

import pytest

import management
import rawamqp
from cluster import Cluster, group
from command_line import binary
from support.cluster_traffic import add_vhost, metric, move
from support.failover import PERSISTENT, WAIT, confirmed, ready
from support.polling import until

DELAYED = "delaying a promotion for a test"
EXPORT_DELAYED = "delaying an export for a test"


def with_transient_message(node, vhost):
    until(lambda: any(one["vhost"] == vhost for one in node.api("GET", "permissions")), "the permissions")
    conn = rawamqp.Conn.open(node.target(vhost), timeout=WAIT)
    conn.channel(1)
    conn.call(1, "confirm.select", timeout=WAIT)
    name = conn.call(1, "queue.declare", exclusive=True, timeout=WAIT).queue
    confirmed(conn, "", name, b"transient")
    return conn, name


def test_a_promotion_of_five_seconds_closes_nothing_and_delays_no_other_virtual_host(monkeypatch, tmp_path):
    if DELAYED.encode() not in Path(binary()).read_bytes():
        pytest.skip("only a debug build can delay a promotion")
    monkeypatch.setenv("MENZIL_TEST_SLOW_PROMOTIONS", str(tmp_path))
    with concurrent.futures.ThreadPoolExecutor() as pool, Cluster(3, ["cluster_node_timeout_ms=3000"]) as cluster:
        for vhost in "moved", "slow":
            add_vhost(cluster[0], vhost)
        cluster.wait_until_replicated()
        leader, successor = cluster.leader("slow"), cluster.followers("slow")[0]
        move("/", successor)
        move("moved", leader)
        owners = [with_transient_message(node, vhost) for node in cluster for vhost in ("/", "slow")]
        others = [with_transient_message(successor, vhost)[0] for vhost in ("/", "moved")]
        for conn in others:
            conn.call(1, "queue.declare", queue="stored", durable=True, timeout=WAIT)
        terms = {vhost: group(successor.status(), vhost)["term"] for vhost in ("/", "slow")}

        (tmp_path / "slow").touch()
        slow_move = pool.submit(move, "slow", successor)
        until(lambda: DELAYED in successor.log, "the promotion to begin")
        end = time.monotonic() + 5
        successor.api("PUT", "users/late", {"password": "late-password", "tags": ""})
        move("moved", successor)
        is_over = False
        while not is_over:
            time.sleep(0.1)
            is_over = time.monotonic() > end
            for conn in others:
                confirmed(conn, "", "stored", **PERSISTENT)
        (tmp_path / "slow").unlink()

        slow_move.result()
        assert [ready(conn, name) for conn, name in owners] == [1] * len(owners)
        assert cluster.leader("slow") is successor
        assert [group(successor.status(), vhost)["term"] - term for vhost, term in terms.items()] == [0, 1]
        assert metric(cluster, "menzil_cluster_transient_losses_total") == 0


def test_a_close_does_not_overlook_a_connection_between_two_leaders(monkeypatch, tmp_path):
    if DELAYED.encode() not in Path(binary()).read_bytes():
        pytest.skip("only a debug build can delay a promotion")
    monkeypatch.setenv("MENZIL_TEST_SLOW_PROMOTIONS", str(tmp_path))
    monkeypatch.setenv("MENZIL_TEST_SLOW_EXPORTS", str(tmp_path / "export"))
    timeouts = ["cluster_node_timeout_ms=5000", "cluster_leader_wait_seconds=600"]
    with concurrent.futures.ThreadPoolExecutor() as pool, Cluster(3, timeouts) as cluster:
        cluster[0].api("PUT", "users/app", {"password": "app-password", "tags": "monitoring"})
        add_vhost(cluster[0], "slow")
        cluster.wait_until_replicated()
        leader, (entry, successor) = cluster.leader("slow"), cluster.followers("slow")
        conn, _ = with_transient_message(entry, "slow")
        path = "connections/" + quote(until(lambda: entry.api("GET", "connections"))[0]["name"])
        (tmp_path / "export").touch()
        (tmp_path / "slow").touch()
        slow_move = pool.submit(move, "slow", successor)
        until(lambda: EXPORT_DELAYED in leader.log, "the export to begin")
        statuses = [entry.api().request("DELETE", path).status]

        (tmp_path / "export").unlink()
        until(lambda: DELAYED in successor.log, "the promotion to begin")
        app = management.Api(*leader.address("http"), "app", "app-password")
        own_close = pool.submit(app.request, "DELETE", "connections/username/app")
        statuses += [entry.api().request("DELETE", path).status, own_close.result().status]
        (tmp_path / "slow").unlink()
        slow_move.result()
        assert statuses == [503] * 3
        until(lambda: entry.api().request("DELETE", path).status != 503, "the close")
        conn.expect_connection_close(320, "Closed via management", timeout=WAIT)


def test_the_polls_of_a_move_leave_one_audit_record(monkeypatch, tmp_path):
    if EXPORT_DELAYED.encode() not in Path(binary()).read_bytes():
        pytest.skip("only a debug build can delay an export")
    delay = tmp_path / "delay"
    monkeypatch.setenv("MENZIL_TEST_SLOW_EXPORTS", str(delay))
    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster:
        leader, successor = cluster.leader(), cluster.followers()[0]
        delay.touch()
        for _ in range(3):
            assert not leader.api("POST", "cluster/transfers", {"vhost": "/", "node": successor.name})["moved"]
        delay.unlink()
        until(lambda: [one["action"] for one in leader.api("GET", "audit")].count("cluster.transfer.requested") == 1,
              "a single record")


@pytest.mark.parametrize("is_noticed", [False, True])
def test_a_majority_that_is_lost_just_before_the_export_closes_no_direct_client(monkeypatch, tmp_path, is_noticed):
    if EXPORT_DELAYED.encode() not in Path(binary()).read_bytes():
        pytest.skip("only a debug build can delay an export")
    delay = tmp_path / "delay"
    monkeypatch.setenv("MENZIL_TEST_SLOW_EXPORTS", str(delay))
    with Cluster(3, ["cluster_node_timeout_ms=2000"]) as cluster:
        leader, (successor, third) = cluster.leader(), cluster.followers()
        conn, name = with_transient_message(leader, "/")
        # Without the third node, no leader can be elected that lacks the end of the log.
        third.stop()
        delay.touch()
        request = {"vhost": "/", "node": successor.name}
        until(lambda: EXPORT_DELAYED in leader.log or leader.api("POST", "cluster/transfers", request)["moved"],
              "the move")
        start = len(leader.log)
        successor.pause()
        if not is_noticed:
            delay.unlink()
        until(lambda: re.search("lost the majority|the move was interrupted", leader.log[start:]), "the interruption")
        delay.unlink(missing_ok=True)
        time.sleep(0.1)
        successor.resume()
        assert ready(conn, name) == 1
