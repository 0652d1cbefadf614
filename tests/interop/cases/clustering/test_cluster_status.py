"""What any node shows of its cluster. One cluster serves all cases, which run in order: it is healthy, then loses
a node, then its quorum."""

import json
import re
import time

import pytest

import install
from cluster import WAIT_SECONDS, Cluster, group
from management import Api
from watched import promtool

CLUSTER_FINDINGS = {"no_quorum", "no_leader", "node_down", "quorum_critical", "under_replicated", "lagging_follower"}


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3, ["segment_bytes=1 MiB"]) as cluster:
        cluster.scrapes = {}
        yield cluster
        cluster.print_logs()


def eventually(assertions):
    """Repeats until nothing fails, since a busy machine can cause an election at any time."""
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            return assertions()
        except Exception:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def check(node, name, status, api=None):
    answer = (api or node.api()).request("GET", f"health/checks/{name}")
    assert answer.status == status, (node, name, answer)
    return answer.json


def anonymous(node, listener="http"):
    return Api(*node.address(listener), None)


def metrics_page(node, scope="", **options):
    return anonymous(node, "metrics").request("GET", f"/metrics{scope}", **options).body.decode()


def metrics(node):
    lines = [line.rsplit(" ", 1) for line in metrics_page(node).split("\n") if line.startswith("menzil_cluster_")]
    return {series: float(value) for series, value in lines}


def kinds(answer):
    return {one["kind"] for one in answer["findings"]} & CLUSTER_FINDINGS


def test_every_node_shows_all_nodes_with_their_own_figures(cluster):
    names = sorted(node.name for node in cluster)

    def shown():
        for node in cluster:
            listed = node.api("GET", "nodes")
            assert [(one["name"], one["running"]) for one in listed] == [(name, True) for name in names]
            assert {one["name"]: one["db_dir"] for one in listed} == {each.name: str(each.data) for each in cluster}
            amqp = [one for one in node.api("GET", "overview")["listeners"] if one["protocol"] == "amqp"]
            assert sorted((one["node"], one["port"]) for one in amqp) == sorted((n.name, n.port) for n in cluster)
            status = node.status()
            assert (status["unavailable"], kinds(status), group(status)["state"]) == (None, set(), "healthy")
            assert [(one["replicas"], bool(one["version"])) for one in status["nodes"]] == [(1, True)] * 3
            assert sum(one["leaders"] for one in status["nodes"]) == 1
        other = cluster[0].api("GET", f"nodes/{cluster[1].name}", node_stats_age=10, node_stats_incr=5)
        assert other["db_dir"] == str(cluster[1].data) and "samples" in other["mem_used_details"]
        assert cluster[0].api("GET", f"nodes/{cluster[1].name}/memory")["memory"]["total"]["rss"] > 0

    eventually(shown)
    assert cluster[0].api().request("GET", "nodes/nobody@nowhere").status == 404


def test_durable_queues_have_the_replicas_of_their_virtual_host(cluster):
    names = sorted(node.name for node in cluster)

    def shown():
        leader = cluster.leader()
        leader.api("PUT", "queues/%2F/orders", {"durable": True, "type": "quorum"})
        leader.api("PUT", "queues/%2F/brief", {})
        queue = leader.api("GET", "queues/%2F/orders")
        assert (queue["node"], queue["leader"]) == (leader.name, leader.name)
        assert sorted(queue["members"]) == sorted(queue["online"]) == names
        listed = leader.api("GET", "queues/%2F")
        assert {one["name"]: "members" in one for one in listed} == {"orders": True, "brief": False}
        members = f"[{', '.join(queue['members'])}]"
        columns = leader.ctl("list_queues", "name", "leader", "members", "online")
        assert f"orders\t{leader.name}\t{members}\t{members}\n" in columns
        leader.api("PUT", "queues/%2F/orders", queue)
        assert leader.api("GET", "vhosts/%2F")["cluster_state"] == dict.fromkeys(names, "running")
        rows = json.loads(leader.ctl("quorum_status", "orders", "--formatter", "json"))
        assert {row["Node Name"]: row["Raft State"] for row in rows} == {
            name: "leader" if name == leader.name else "follower" for name in names}
        assert all(row["Commit Index"] > 0 for row in rows + leader.api("GET", "queues/quorum/%2F/orders/status"))
        assert "no queue" in leader.ctl("quorum_status", "missing", code=65)

    eventually(shown)


def test_a_healthy_cluster_passes_its_checks(cluster):
    def passed():
        leader = cluster.leader()
        for node in cluster:
            for name in ("ready-to-serve-clients", "node-is-quorum-critical", "virtual-hosts", "is-in-service",
                         "metadata-store/initialized/with-data", "quorum-queues-without-elected-leaders/all-vhosts"):
                check(node, name, 200)
            check(node, "is-leader/%2F", 200 if node is leader else 503, anonymous(node))
        check(leader, "is-leader/missing", 503, anonymous(leader))
        node = cluster.followers()[0]
        node.ctl("check_if_node_is_quorum_critical")
        node.ctl("await_online_nodes", 3)
        status = json.loads(node.ctl("cluster_status", "--formatter", "json"))
        assert status["running_nodes"] == status["disk_nodes"] == sorted(each.name for each in cluster)
        assert (status["partitions"], status["alarms"], group(status)["leader"]) == ({}, [], leader.name)
        assert leader.port in [one["port"] for one in status["listeners"][leader.name]]
        assert f"Virtual host /: {leader.name}, 3 of 3 replicas online\n" in node.ctl("cluster_status")
        cluster.scrapes["healthy"] = scrape = metrics(leader)
        assert scrape["menzil_cluster_nodes_reachable"] == 3 and scrape["menzil_cluster_leader_changes_total"] > 0
        assert scrape["menzil_cluster_groups_under_replicated"] == scrape["menzil_cluster_groups_without_leader"] == 0
        assert scrape["menzil_cluster_has_quorum"] == 1

    eventually(passed)


def test_an_alarm_on_one_node_fails_only_the_cluster_wide_check_of_the_others(cluster):
    raised, other = cluster[0], cluster[1]
    raised.api("PUT", "watermarks", {"memory_high_watermark": 0})

    def seen():
        assert check(other, "alarms", 503)["alarms"] == [{"node": raised.name, "resource": "memory"}]
        assert [one["alarms"] for one in other.status()["nodes"]] == [["memory"], [], []]

    eventually(seen)
    check(other, "local-alarms", 200)
    raised.api("PUT", "watermarks", {"memory_high_watermark": 0.6})
    eventually(lambda: check(other, "alarms", 200))


def test_a_silent_node_is_down_and_makes_the_others_critical(cluster):
    down = cluster.followers()[0]
    down.pause()
    node = cluster.running()[0]

    def shown():
        leader = cluster.leader()
        leader.api("PUT", "queues/%2F/more", {"durable": True})
        assert {"name": down.name, "type": "disc", "running": False} in node.api("GET", "nodes")
        assert sorted(leader.api("GET", "queues/%2F/more")["online"]) == sorted(n.name for n in cluster.running())
        assert leader.api("GET", "vhosts/%2F")["cluster_state"][down.name] == "nodedown"
        for each in cluster.running():
            check(each, "ready-to-serve-clients", 200)
            assert [one["name"] for one in check(each, "node-is-quorum-critical", 503)["queues"]] == ["catalog", "*"]
            assert group(each.status())["lag_entries"][down.name] > 0
        assert "the catalog and vhost '/'" in node.ctl("check_if_node_is_quorum_critical", code=69)
        text = node.ctl("cluster_status")
        assert f"2 of 3 replicas online, offline: {down.name}\n" in text and f"Node {down.name} is down" in text
        cluster.scrapes["down"] = scrape = metrics(leader)
        assert scrape[f'menzil_cluster_peer_reachable{{peer="{down.name}"}}'] == 0
        assert scrape[f'menzil_cluster_peer_lag_entries{{peer="{down.name}"}}'] > 0
        assert scrape["menzil_cluster_groups_quorum_critical"] == 2 and scrape["menzil_cluster_has_quorum"] == 1

    eventually(shown)
    assert "2 of 3 nodes" in eventually(lambda: node.ctl("await_online_nodes", 3, "--timeout", 1, code=75))


def test_a_minority_says_why_it_cannot_serve(cluster):
    node, other = cluster.running()
    other.kill()

    def shown():
        reason = check(node, "ready-to-serve-clients", 503, anonymous(node))["reason"]
        assert reason == "no quorum: this node reaches 1 of 3 cluster nodes"
        assert check(node, "virtual-hosts", 503)["virtual-hosts"] == ["/"]
        assert kinds(node.status()) == {"no_quorum", "node_down"}
        assert {"no_quorum", "node_down"} <= kinds(node.api("GET", "doctor"))

    eventually(shown)
    check(node, "is-leader/%2F", 503)
    check(node, "is-in-service", 200)
    check(node, "quorum-queues-without-elected-leaders/vhost/%2F/pattern/x", 503)
    assert [one["name"] for one in node.api("GET", "nodes") if one["running"]] == [node.name]
    assert "Virtual host /: no leader, 1 of 3 replicas online" in node.ctl("cluster_status")
    remote = node.run("ctl", "--url", "http://guest:guest@{}:{}".format(*node.address("http")), "cluster_status")
    assert "SERIOUS: " in remote and f"Node: {node.name}, interface: " in remote
    assert node.ctl("quorum_status", "orders").count("noproc") == 2
    assert "no leader" in node.ctl("check_for_quorum_queues_without_an_elected_leader", "x", code=69)
    assert node.ctl("eval", "rabbit:is_running().") == "true\n"
    cluster.scrapes["minority"] = metrics(node)


def test_alerts_and_panels_fit_the_real_metrics(cluster, tmp_path):
    """Each scrape from above is repeated for 20 minutes. Rarer states are made from the healthy one."""
    def changed(name, values):
        return {series: values if series.startswith(f"menzil_cluster_{name}") else value
                for series, value in cluster.scrapes["healthy"].items()}

    scenes = [
        (changed("peer_clock_offset", 0), []),
        (cluster.scrapes["down"], ["NodeDown", "UnderReplicated"]),
        (cluster.scrapes["minority"], ["NodeDown", "NoQuorum"]),
        (changed("groups_without_leader", 1), ["NoLeader"]),
        (changed("peer_replicas_behind", 1), ["FollowerLags"]),
        (changed("peer_clock_offset", -30), ["ClockSkew"]),
        (changed("elections_total", "0+1x20"), ["FrequentElections"]),
    ]
    tests = [{
        "interval": "1m",
        "input_series": [{"series": name, "values": value if isinstance(value, str) else f"{value}x20"}
                         for name, value in scrape.items()],
        "promql_expr_test": [{
            "expr": 'group by(alertname) (ALERTS{alertstate="firing"})', "eval_time": "20m",
            "exp_samples": [{"labels": f'{{alertname="MenzilCluster{name}"}}', "value": 1} for name in firing]}],
    } for scrape, firing in scenes]
    monitoring = install.ROOT / "monitoring"
    (tmp_path / "test").write_text(json.dumps({"rule_files": [str(monitoring / "alerts.yml")], "tests": tests}))
    page = metrics_page(cluster.running()[0], "/detailed", family="menzil_cluster")
    used = set(re.findall(r"menzil_cluster_\w+", (monitoring / "dashboard.json").read_text()))
    assert used and used <= set(re.findall(r"# TYPE (\w+)", page))
    promtool("check", "metrics", text=page)
    promtool("test", "rules", tmp_path / "test")
