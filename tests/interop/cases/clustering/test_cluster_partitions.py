"""What a cluster does behind a partial partition. Each case runs in network namespaces of its own."""

import functools
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

import install
import rawamqp
from cluster import WAIT_SECONDS, group
from command_line import binary
from faults import network
from management import Api
from support.cluster_traffic import add_vhost, publish, stored
from support.polling import until

EVERYTHING = {"configure": ".*", "write": ".*", "read": ".*"}


def in_namespaces(size):
    """Runs the case in a new process, which routes between the nodes of the cluster that the case gets."""
    def decorate(case):
        def test():
            if os.getpid() == 1 and __name__ == "__main__":
                network.become_router()
                with network.Hosts(size, [], Path(sys.argv[2]), clustered=True) as cluster:
                    return case(cluster)
            install.debian(("ip", "iproute2"), ("faketime", "faketime"), ("unshare", "util-linux"))
            if subprocess.run([*network.UNSHARE, "ip", "link", "add", "type", "veth"]).returncode:
                pytest.skip("needs user, PID and network namespaces")
            command = [*network.UNSHARE, sys.executable, __file__, case.__name__, os.path.abspath(binary())]
            environment = os.environ | {"PYTHONPATH": f"{install.HERE / 'cases'}:{install.HERE}"}
            result = subprocess.run(command, env=environment, timeout=5 * WAIT_SECONDS,
                                    stderr=subprocess.PIPE, text=True)
            if result.returncode:
                pytest.fail(result.stderr)
            return None

        return test

    return decorate


def route(verb, some, others):
    for one in some:
        for other in others:
            network.ip(f"rule {verb} from {one.host} to {other.host} blackhole")
            network.ip(f"rule {verb} from {other.host} to {one.host} blackhole")


cut, heal = functools.partial(route, "add"), functools.partial(route, "delete")


def block(source, destination, verb="add"):
    """Acts as a one-sided firewall: the destination's own connections to the source keep working."""
    network.ip(f"rule {verb} from {source.host} to {destination.host} ipproto 6 dport {network.CLUSTER_PORT} blackhole")


def readiness(node):
    return Api(*node.address("http"), None).request("GET", "health/checks/ready-to-serve-clients").status


def runs_links(node):
    return "menzil_link_up{" in Api(*node.address("metrics"), None).request("GET", "/metrics/per-object").body.decode()


def serves(node, vhost):
    try:
        rawamqp.Conn.open(node.target(vhost), timeout=WAIT_SECONDS).abort()
    except rawamqp.ConnectionClosed:
        return False
    return True


@in_namespaces(5)
def test_a_deleted_user_stops_behind_a_partition(cluster):
    api = cluster[0].api()
    api.put("users/ada", {"password": "secret", "tags": "policymaker"})
    api.put("permissions/%2F/ada", EVERYTHING)
    publish(cluster, "orders", [b"kept"])
    api.as_user("ada", "secret").put("parameters/shovel/%2F/moves", {"value": {
        "src-uri": "amqp://", "src-queue": "from", "dest-uri": "amqp://", "dest-queue": "to"}})
    leader = cluster.leader()
    until(lambda: runs_links(leader), "the shovel")
    follower = next(node for node in cluster.followers() if node.name in group(leader.status())["members"])
    minority = [leader, follower]
    majority = [node for node in cluster if node not in minority]
    conn = rawamqp.Conn.open(leader.target("/", "ada", "secret"))

    cut(minority, majority)
    until(lambda: majority[0].api().request("DELETE", "users/ada").status in (204, 404), "the deletion")
    conn.expect_connection_close(320, timeout=60)
    until(lambda: not any(map(runs_links, minority)), "the shovel to stop")
    assert not any(serves(node, "/") for node in minority)

    heal(minority, majority)
    assert stored(cluster, "orders") == {b"kept"}


@in_namespaces(3)
def test_a_node_that_is_cut_off_from_one_leader_is_not_ready(cluster):
    add_vhost(cluster[0], "a")
    cluster.wait_until_replicated()
    first, leader = cluster.leader(None), cluster.leader("a")
    (third,) = set(cluster) - {first, leader}
    conn = rawamqp.Conn.open(leader.target("a"), timeout=WAIT_SECONDS)
    term = group(leader.status(), "a")["term"]
    time.sleep(1)  # The group becomes idle.
    cut([leader], [third])
    until(lambda: readiness(third) == 503, "the readiness check to fail")
    assert not serves(third, "a") and serves(third, "/")
    assert readiness(first) == readiness(leader) == 200
    heal([leader], [third])
    until(lambda: readiness(third) == 200, "the readiness check to pass")
    assert group(leader.status(), "a")["term"] == term, "an idle leader with a majority was deposed"
    conn.channel(1)


@in_namespaces(4)
def test_a_leader_without_the_catalog_gives_its_virtual_host_to_a_node_that_has_it(cluster):
    add_vhost(cluster[0], "a")
    cluster.wait_until_replicated()
    first, leader = cluster.leader(None), cluster.leader("a")
    third, fourth = set(cluster) - {first, leader}
    conn = rawamqp.Conn.open(leader.target("a"), timeout=WAIT_SECONDS)
    # Every node loses one other node, so the catalog stays where it is.
    cut([third], [fourth])
    cut([leader], [first])
    until(lambda: group(first.status(), "a")["leader"] in (third.name, fourth.name), "the hand-over")
    assert serves(first, "a")
    conn.expect_connection_close(320, timeout=WAIT_SECONDS)

    successor = third if group(first.status(), "a")["leader"] == third.name else fourth

    def is_return_refused():
        answer = successor.api().request("POST", "cluster/transfers", {"vhost": "a", "node": leader.name})
        return b"does not reach a leader of the catalog" in answer.body

    until(is_return_refused, "the refusal of a move to the node without the catalog")
    assert serves(first, "a")


@in_namespaces(3)
def test_a_move_is_refused_if_the_successor_does_not_reach_an_entry_node(cluster):
    cluster.wait_until_replicated()
    leader, successor, entry = cluster.leader(), *cluster.followers()
    conn = rawamqp.Conn.open(entry.target(), timeout=WAIT_SECONDS)
    conn.channel(1)
    conn.call(1, "queue.declare", queue="mine", exclusive=True)
    cut([successor], [entry])

    def is_refused():
        answer = leader.api().request("POST", "cluster/transfers", {"vhost": "/", "node": successor.name})
        return b"has clients and does not answer" in answer.body

    until(is_refused, "the refusal")
    conn.call(1, "queue.declare", queue="mine", passive=True)


@in_namespaces(3)
def test_commands_notice_a_link_that_has_just_broken(cluster):
    cluster.wait_until_replicated()
    leader, first, second = cluster.leader(None), *cluster.followers(None)
    leader.api("PUT", "maintenance", {"close_connections": False, "force": True})
    cut([first], [second])
    for node in leader, first:
        assert "repair the network" in node.ctl("forget_cluster_node", leader.name, code=69)
    assert b"repair the network" in leader.api().request("PUT", "maintenance", {}).body


@in_namespaces(3)
def test_an_idle_catalog_moves_to_the_node_that_reaches_both_others(cluster):
    add_vhost(cluster[0], "a")
    cluster.wait_until_replicated()
    first, leader = cluster.leader(None), cluster.leader("a")
    (third,) = set(cluster) - {first, leader}
    conn = rawamqp.Conn.open(leader.target("a"), timeout=WAIT_SECONDS)
    time.sleep(1)  # The catalog becomes idle.
    cut([leader], [first])
    until(lambda: group(third.status(), None)["leader"] == third.name, "the catalog to move")
    time.sleep(12)  # A node without the catalog would close its virtual hosts in this time.
    conn.channel(1)
    assert serves(leader, "a") and serves(first, "/")
    assert "repair the network between the other nodes" in third.ctl("drain", code=69)
    assert "repair the network between the other nodes" in third.ctl("forget_cluster_node", third.name, code=69)
    assert third.api().request("GET", "health/checks/node-is-quorum-critical").status == 503


@in_namespaces(3)
def test_the_catalog_leaves_a_node_that_another_cannot_hear(cluster):
    cluster.wait_until_replicated()
    first = cluster.leader(None)
    second, third = set(cluster) - {first}
    block(first, second)
    until(lambda: group(third.status(), None)["leader"] == third.name, "the catalog to move")


@in_namespaces(3)
def test_logins_succeed_once_a_one_sided_firewall_is_removed(cluster):
    cluster.wait_until_replicated()
    leader, entry = cluster.leader(), cluster.followers()[0]
    conns = [rawamqp.Conn.open(entry.target(), timeout=WAIT_SECONDS) for _ in range(2)]
    block(entry, leader)
    for conn in conns:
        conn.send(1, "channel.open")  # Each trunk now has output to retransmit.
    time.sleep(16)  # The leader drops the trunks, and TCP's next retransmission is 10 seconds away.
    block(entry, leader, "delete")
    until(lambda: all(node["running"] for node in leader.status()["nodes"]), "the reconnection")
    assert serves(entry, "/")


@in_namespaces(3)
def test_a_deleted_user_stops_on_a_node_that_only_receives(cluster):
    leader = cluster.leader(None)
    follower, third = set(cluster) - {leader}
    leader.api().put("users/ada", {"password": "secret", "tags": "administrator"})
    ada = follower.api().as_user("ada", "secret")
    until(lambda: ada.request("GET", "users").status == 200, "the user")
    block(follower, leader)
    block(follower, third)
    time.sleep(3)  # The leader stops sending entries to the follower.
    until(lambda: leader.api().request("DELETE", "users/ada").status in (204, 404), "the deletion")
    until(lambda: ada.request("GET", "users").status in (401, 503), "the refusal")


@in_namespaces(3)
def test_a_node_that_resumes_does_not_trust_its_old_users(cluster):
    leader = cluster.leader(None)
    follower, third = set(cluster) - {leader}
    leader.api().put("users/ada", {"password": "secret", "tags": "administrator"})
    ada = follower.api().as_user("ada", "secret")
    until(lambda: ada.request("GET", "users").status == 200, "the user")
    follower.pause()
    cut([follower], [leader, third])
    until(lambda: leader.api().request("DELETE", "users/ada").status in (204, 404), "the deletion")
    time.sleep(11)  # Old permissions apply for 10 seconds.
    follower.resume()
    time.sleep(0.2)
    follower.pause()  # A second pause must not count as time in which the node heard from the leader.
    time.sleep(2.2)
    follower.resume()
    assert [ada.request("GET", "users").status for _ in range(2)] == [503, 503]


@in_namespaces(3)
def test_a_replaced_leader_that_only_receives_does_not_trust_its_old_users(cluster):
    leader = cluster.leader(None)
    second, third = set(cluster) - {leader}
    leader.api().put("users/ada", {"password": "secret", "tags": "administrator"})
    ada = leader.api().as_user("ada", "secret")
    until(lambda: ada.request("GET", "users").status == 200, "the user")
    time.sleep(2)  # The catalog becomes idle.
    leader.pause()
    block(leader, second)
    block(leader, third)
    until(lambda: second.api().request("DELETE", "users/ada").status in (204, 404), "the deletion")
    time.sleep(11)  # Old permissions apply for 10 seconds.
    leader.resume()
    assert {ada.request("GET", "users").status for _ in range(2)} <= {401, 503}


if __name__ == "__main__":
    globals()[sys.argv[1]]()
