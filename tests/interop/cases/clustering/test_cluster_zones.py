"""Replicas and the catalog's voters are in distinct zones, so a cluster survives the loss of one."""

from cluster import Cluster, group
from management import path
from support.cluster_api import done
from support.doctor_repairs import ClusterRepair, clears, follow


def form(cluster, zones):
    cluster.new_node([f"cluster_zone={zones[0]}"]).init()
    for zone in zones[1:]:
        cluster.join([f"cluster_zone={zone}"])
    wait_for_zones(cluster, zones)


def wait_for_zones(cluster, zones):
    cluster.wait_for(lambda statuses: all([node["zone"] for node in status["nodes"]] == list(zones)
                                          for status in statuses), f"the zones {zones}")
    cluster.wait_until_replicated()


def voter_zones(cluster, vhost):
    status = cluster.leader(vhost).status()
    return "".join(sorted(node["zone"] for node in status["nodes"] if node["name"] in group(status, vhost)["members"]))


@clears("zone_majority")
def test_six_nodes_confirm_in_every_virtual_host_after_the_loss_of_any_zone():
    with Cluster(0) as cluster:
        form(cluster, "aabbcc")
        run, first = ClusterRepair(cluster), cluster[0]
        for vhost in run.VHOSTS[1:]:
            done(first.api(), "PUT", path("vhosts", vhost), {})
            done(first.api(), "PUT", path("permissions", vhost, "guest"),
                 dict.fromkeys(("configure", "write", "read"), ".*"))
        cluster.wait_until_replicated()
        assert [voter_zones(cluster, vhost) for vhost in run.VHOSTS] == ["aab", "abc", "abc"]
        assert f"Node: {first.name}, zone: a" in first.ctl("cluster_status")
        run.publish(b"first")

        finding = run.found("zone_majority")["zone_majority"]
        assert finding["text"] == "The loss of zone 'a' would leave vhost '/' without a majority of replicas."
        follow(finding["fix"], first.data)
        run.cleared("zone_majority")
        for start in 0, 2, 4:
            zone = cluster.nodes[start:start + 2]
            for node in zone:
                node.kill()
            cluster.leader(None)
            run.publish(b"%d" % start)
            for node in zone:
                node.start()
            cluster.wait_until_replicated()
        run.check()

        removed = max(cluster.nodes[2:], key=lambda node: node.name in group(first.status())["members"])
        first.ctl("forget_cluster_node", removed.name)
        removed.kill()
        cluster.wait_until_replicated()
        assert [voter_zones(cluster, vhost) for vhost in run.VHOSTS] == ["abc"] * 3


def test_the_catalog_follows_a_zone_that_changes_or_is_removed():
    with Cluster(0) as cluster:
        form(cluster, "abca")
        assert voter_zones(cluster, None) == "abc"
        last = cluster[3]
        for zone in "d", None:
            last.stop()
            last.start("--set", f"cluster_zone={zone or ''}")
            wait_for_zones(cluster, [*"abc", zone])
            assert len(last.status()["catalog"]["members"]) == 4
