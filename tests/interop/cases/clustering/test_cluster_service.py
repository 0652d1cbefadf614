"""What holds for a cluster as a whole: readiness, user limits, links between leaders, and a member's identity."""

import re
import shutil
import socket
import subprocess

import pytest

import broker
import rawamqp
from cluster import WAIT_SECONDS, Cluster
from management import Api, path
from support.cluster_traffic import SMALL_FILES, add_vhost, channel, publish, stored
from support.polling import until

EVERYTHING = {"configure": ".*", "write": ".*", "read": ".*"}


@pytest.fixture(scope="module")
def shared():
    with Cluster(3) as cluster:
        add_vhost(cluster[0], "v")
        yield cluster


@pytest.fixture
def cluster(shared):
    """Different nodes lead `/` and `v`."""
    for node in shared:
        if not node.running:
            node.start()
    shared.wait_until_replicated()
    if shared.leader() is shared.leader("v"):
        shared[0].ctl("rebalance")
    assert shared.leader() is not shared.leader("v")
    yield shared
    shared.print_logs()


def add_user(cluster, name, tags=""):
    api = cluster[0].api()
    api.put(f"users/{name}", {"password": "secret", "tags": tags})
    for vhost in "%2F", "v":
        api.put(f"permissions/{vhost}/{name}", EVERYTHING)
    return api.as_user(name, "secret")


def refusal(work):
    """The reason for which the connection was closed, or None."""
    try:
        work()
    except rawamqp.ConnectionClosed as closed:
        return closed.reply_text
    return None


def readiness(node):
    return Api(*node.address("http"), None).request("GET", "health/checks/ready-to-serve-clients").status


def findings(answer, kind):
    return [one["text"] for one in answer["findings"] if one["kind"] == kind]


def test_user_limits_count_over_the_whole_cluster(cluster):
    add_user(cluster, "limited")
    for name, value in ("max-connections", 2), ("max-channels", 3):
        cluster[0].api().put(f"user-limits/limited/{name}", {"value": value})

    def connect(vhost):
        return rawamqp.Conn.open(cluster[2].target(vhost, "limited", "secret"), timeout=WAIT_SECONDS)

    with connect("/") as first:
        first.channel(), first.channel()
        with connect("v") as second:
            for vhost in "/", "v":
                assert "user connection limit (2) is reached" in str(refusal(lambda: connect(vhost)))  # noqa: B023
            second.channel()
            assert "user limit of 3" in str(refusal(second.channel))
        until(lambda: not refusal(lambda: connect("/").close()), "the closed connection to be free")


def shovel(api, name, source, destination):
    """Defines it in `/`. An end is a virtual host and a queue."""
    value = {}
    for side, (vhost, queue) in ("src", source), ("dest", destination):
        value |= {f"{side}-uri": "amqp://" if vhost == "/" else f"amqp:///{vhost}", f"{side}-queue": queue}
    api.put(f"parameters/shovel/%2F/{name}", {"value": value})


def length(cluster, queue, vhost):
    answer = cluster.running()[0].api().request("GET", path("queues", vhost, queue))
    return answer.json.get("messages") if answer.status == 200 else None


def link(cluster, name):
    return next((one for one in cluster.running()[0].api().get("shovels") if one["name"] == name), {})


def test_a_local_link_works_whichever_nodes_lead_its_ends(cluster):
    api = add_user(cluster, "mover", "policymaker")
    shovel(api, "out", ("/", "first"), ("v", "second"))
    shovel(api, "back", ("v", "second"), ("/", "third"))
    bodies = [b"", b"large" * 600_000, *(b"%d" % number for number in range(50))]
    publish(cluster, "first", bodies)
    until(lambda: length(cluster, "third", "/") == len(bodies), "the messages")
    assert stored(cluster, "third", remove=True) == set(bodies)

    # An alarm on the destination's leader holds a burst back, and the failure of that node loses none of it.
    other = cluster.leader("v")
    for node in cluster.followers():
        node.api().put("watermarks", {"memory_high_watermark": 0})
    bodies = [b"%d" % number for number in range(3000)]
    with rawamqp.Conn.open(cluster.leader().target()) as conn:
        number = conn.channel()
        for body in bodies:
            conn.publish(number, "", "first", body, {"delivery_mode": 2})
        conn.call(number, "queue.declare", queue="first", passive=True, timeout=WAIT_SECONDS)
    until(lambda: "low on memory" in str(link(cluster, "out")) or cluster.leader("v") is not other, "the alarm")
    for node in cluster:
        node.api().put("watermarks", {"memory_high_watermark": 0.6})
    until(lambda: length(cluster, "third", "/"), "the first messages")
    other.kill()
    until(lambda: length(cluster, "third", "/") == len(bodies), "the rest")
    until(lambda: length(cluster, "first", "/") == length(cluster, "second", "v") == 0, "the acknowledgements")
    with channel(cluster.leader()) as opened:
        deliveries = opened.consume("third", auto_ack=True, inactivity_timeout=WAIT_SECONDS)
        assert {next(deliveries)[2] for _ in bodies} == set(bodies)
    for name in "out", "back":
        cluster.running()[0].api().delete(f"parameters/shovel/%2F/{name}")


def test_an_end_on_another_node_has_the_permissions_of_its_creator(cluster):
    api = add_user(cluster, "writer", "policymaker")
    cluster[0].api().put("topic-permissions/v/writer", {"exchange": "amq.topic", "write": "^own", "read": ""})
    api.put("parameters/shovel/%2F/topics", {"value": {
        "src-uri": "amqp://", "src-queue": "foreign", "dest-uri": "amqp:///v", "dest-exchange": "amq.topic"}})
    publish(cluster, "foreign", [b"refused"])
    until(lambda: "access to topic 'foreign'" in str(link(cluster, "topics")), "the refusal")
    api.delete("parameters/shovel/%2F/topics")
    until(lambda: stored(cluster, "foreign") == {b"refused"}, "the message to return")


def test_federation_binds_on_a_local_upstream_that_another_node_leads(cluster):
    api, source = cluster.running()[0].api(), "exchanges/v/amq.direct/bindings/source"
    api.put("queues/%2F/federated", {"durable": True})
    for key in "abc":
        api.post("bindings/%2F/e/amq.direct/q/federated", {"routing_key": key})
    api.put("parameters/federation-upstream/%2F/v", {"value": {"uri": "amqp:///v"}})
    api.put("policies/%2F/federate", {"pattern": "^amq.direct$", "definition": {"federation-upstream": "v"}})
    until(lambda: [one["status"] for one in api.get("federation-links")] == ["running"], "the link")
    assert sorted(one["routing_key"] for one in api.get(source)) == list("abc")
    api.delete("policies/%2F/federate")
    api.delete("parameters/federation-upstream/%2F/v")
    until(lambda: api.get(source) == [], "the link to remove its bindings")


def test_a_shovel_that_only_a_follower_has_is_a_finding(cluster, tmp_path):
    config = tmp_path / "menzil.toml"
    config.write_text('[[shovels]]\nname="set"\nsrc-uri="amqp://"\nsrc-queue="in"\ndest-uri="amqp://"\ndest-queue="out"')

    def add_shovel(node):
        node.stop()
        node.settings += ["--config", config]
        node.start()
        cluster.wait_until_replicated()

    def reported():
        return findings(follower.api().get("doctor"), "link_failing")

    follower = cluster.followers()[0]
    add_shovel(follower)
    publish(cluster, "in", [b"waits"])
    until(lambda: f"does not run, because {cluster.leader().name} leads" in str(reported()), "the finding")
    for node in set(cluster) - {follower}:
        add_shovel(node)
    until(lambda: not reported() and length(cluster, "out", "/"), "the finding to clear")
    assert stored(cluster, "out") == {b"waits"}


def test_the_advised_start_refuses_an_empty_volume():
    with Cluster(0) as cluster:
        node = cluster.new_node()
        advice = node.run("cluster", "init", "--data-dir", node.data, "--cluster", node.cluster_address)
        flags = re.search("`menzil server --data-dir [^ `]+(.*)`", advice)[1].split()
        assert flags == ["--cluster", node.cluster_address]
        node.start(*flags)
        node.stop()
        assert "the setting cluster is missing" not in node.log
        node.start()
        node.stop()
        assert "the setting cluster is missing" in node.log

        shutil.rmtree(node.data)
        node.data.mkdir()
        listeners = [f"--{name}=off" for name in ("mqtt", "http", "metrics", "stream")]
        refused = node.run("server", "--data-dir", node.data, *flags, *listeners, "--amqp=127.0.0.1:0", code=1)
        assert "check that its volume is mounted" in refused


@pytest.fixture
def small_disk(tmp_path):
    mount = ["mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", tmp_path]
    mounted = subprocess.run(mount, capture_output=True, text=True)
    if mounted.returncode:
        pytest.skip(f"needs a small file system, and mounting one failed: {mounted.stderr.strip()}")
    yield tmp_path
    subprocess.run(["umount", "-l", tmp_path], check=False)


def test_a_leader_that_cannot_commit_refuses_logins_and_is_not_ready(small_disk):
    redis = broker.free_port()
    with Cluster(2, [*SMALL_FILES, "disk_free_limit=0", "journal_pending_bytes_max=1 MiB"]) as cluster:
        full = cluster.new_node([f"resp=127.0.0.1:{redis}"])
        full.data = full.data_dir = small_disk / "data"
        full.join(cluster[0].token())
        cluster.wait_until_replicated()
        bodies = [b"%d" % number + b"." * 200_000 for number in range(120)]
        publish(cluster, "orders", bodies)
        leader = cluster.leader()
        (other,) = set(cluster) - {leader, full}
        other.kill()

        def login(node):
            return str(refusal(lambda: rawamqp.Conn.open(node.target(), timeout=30).channel()))

        for node in leader, full:
            until(lambda: "cannot commit" in login(node), "a refusal")  # noqa: B023
            until(lambda: readiness(node) == 503, "the readiness check to fail")  # noqa: B023
        with socket.create_connection(("127.0.0.1", redis), WAIT_SECONDS) as sock:
            sock.sendall(b"SUBSCRIBE news\r\n")
            assert re.match(b"-LOADING .*cannot commit", sock.recv(1000))
        assert "cannot commit" in str(findings(full.status(), "no_leader"))

        other.start()
        until(lambda: not findings(leader.status(), "no_leader") and readiness(leader) == 200, "the finding to clear")
        assert stored(cluster, "orders") == set(bodies)
