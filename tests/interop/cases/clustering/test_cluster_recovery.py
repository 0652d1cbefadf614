"""One virtual host is recovered from its last replica, while the others keep running."""

import contextlib
import shutil

import pika

from cluster import Cluster, group
from support.cluster_traffic import PERSISTENT, add_vhost, channel, publish, stored
from support.polling import until
from support.readings import add_rule

REFUSED = 69
LISTENERS = ["--amqp=127.0.0.1:0", *(f"--{name}=off" for name in ("mqtt", "http", "metrics", "stream"))]


def findings(node):
    return {one["kind"]: one["fix"] for one in node.status()["findings"]}


def documents(node):
    answer = node.api().request("POST", "sql/%2F", {"query": "SELECT doc ->> 'n' FROM readings"})
    return answer.json.get("rows")


def test_a_virtual_host_that_has_lost_two_replicas_is_recovered_alone():
    with Cluster(5) as cluster:
        for name in "abcd":
            add_vhost(cluster[0], name)
        cluster.wait_until_replicated()
        add_rule(cluster[0].api(), "readings", "sensors/#")
        for name in "abcd":
            publish(cluster, "orders", [name.encode()], name)
        status, leader = cluster[0].status(), cluster.leader()
        wiped, survivor = (node for node in cluster.followers() if node.name in group(status)["members"])
        assert "needs no recovery" in survivor.ctl("recover_vhost", "/", "--accept-data-loss", code=REFUSED)

        # The survivor stores the last message, and does not learn that it is committed.
        wiped.kill()
        bodies = [b"%d" % number for number in range(20)]
        with contextlib.suppress(pika.exceptions.StreamLostError), channel(leader) as opened:
            opened.basic_publish("amq.topic", "sensors.a", b'{"n": 1}')
            until(lambda: documents(leader) == [[1]], "the document")
            opened.queue_declare("orders", durable=True)
            for body in bodies:
                opened.basic_publish("", "orders", body, PERSISTENT)
            leader.kill()
        lost = {wiped.name, leader.name}
        down = [one["name"] for one in status["vhosts"] if lost <= set(one["members"])]
        working = next(name for name in "abcd" if name not in down)
        asked = next(node for node in cluster.running() if node is not survivor)
        cluster.leader(None)
        until(lambda: "no_leader" in findings(asked), "the finding")

        with channel(cluster.leader(working), working) as bystander:
            assert "may have a more recent replica" in asked.ctl("recover_vhost", "/", code=REFUSED)
            shutil.rmtree(wiped.data)
            wiped.join(asked.token())
            assert "The node is leaving" in asked.ctl("-t", 30, "forget_cluster_node", leader.name, "--force")
            until(lambda: [one["running"] for one in asked.status()["nodes"]].count(True) == 4, "the new node")
            report = asked.ctl("recover_vhost", "/", code=REFUSED)
            assert f"its replica on {survivor.name}" in report and "are lost" in report and leader.name in report
            assert group(asked.status())["leader"] is None and len(asked.status()["nodes"]) == 6

            for name in down:
                asked.ctl("recover_vhost", name, "--accept-data-loss")
            cluster.wait_until_replicated()
            bystander.basic_publish("", "orders", working.encode(), PERSISTENT)
        until(lambda: not findings(asked), "the findings to clear")
        assert [one["state"] for one in asked.status()["nodes"]] == ["member"] * 4

        # The old leader is refused, and the new replicas work without the survivor.
        assert "removed from the cluster" in leader.run("server", "--data-dir", leader.data, *LISTENERS, code=1)
        survivor.kill()
        assert stored(cluster, "orders") == set(bodies)
        survivor.start()
        cluster.wait_until_replicated()
        until(lambda: documents(asked) == [[1]], "the recovered document")
        for name in "abcd":
            assert stored(cluster, "orders", name) == {name.encode()}
