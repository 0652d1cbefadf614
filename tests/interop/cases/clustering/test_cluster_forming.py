"""`menzil cluster init`, the settings for joining, and clusters that form unattended."""

import shutil
import socket
import stat
import subprocess
import tarfile

import pytest

import broker
import rawamqp
from cluster import Cluster, group
from command_line import NO_PORTS, menzil
from conftest import declare, get_all, put
from mqtt_node import Node as SingleNode
from support.node_starts import refused, start_together, stop_at
from test_o09_previous_release import FOLDERS, LAST, check

SECRET = "a-secret-of-this-test"
SMALL = ["segment_bytes=1048576"]


@pytest.fixture
def cluster():
    with Cluster(0, SMALL) as empty:
        yield empty
        empty.print_logs()


def init(node, address=None, code=0):
    return node.run("cluster", "init", "--data-dir", node.data, "--cluster", address or node.cluster_address, code=code)


def test_init_refuses_bad_addresses_and_other_directories(cluster):
    node = cluster.new_node()
    with socket.create_server((node.host, 0)) as taken:
        for address, fix in [("node1", "write HOST:PORT"), ("0.0.0.0:25672", "use this host's name"),
                             (f"{node.host}:{taken.getsockname()[1]}", "stop the process that uses the port")]:
            assert fix in init(node, address, code=1)
            assert not node.data.exists()
    node.data.mkdir()
    (node.data / "thesis.txt").touch()
    assert "an empty or new directory" in init(node, code=1)
    assert [path.name for path in node.data.iterdir()] == ["thesis.txt"]


def test_a_single_node_becomes_a_member_only_by_init(cluster):
    node, backup = cluster.new_node(["node_name=first@example"]), cluster.new_node()
    node.start()
    assert node.api().get("nodes")[0]["name"] == "first@example"
    assert "in use by another server" in init(node, code=1)
    assert "menzil cluster init" in node.run("cluster", "token", "--data-dir", node.data, code=1)
    node.run("backup", "--data-dir", node.data, backup.data)
    assert "menzil restore" in init(backup, code=1)
    node.stop()
    address = ["--cluster", node.cluster_address]
    assert "does not belong to a cluster" in refused(node, *address)
    peers = ["--set", f"cluster_peers={node.cluster_address}", "--set", f"cluster_secret={SECRET}"]
    assert "has the data of a single node" in refused(node, *address, *peers)
    assert not (node.data / "cluster").exists()

    # What a crash leaves before `init` has written the credentials.
    (node.data / "cluster").mkdir()
    (node.data / "cluster" / "founding").touch()
    (node.data / "cluster" / "credentials.json.new").write_text("{")
    node.start()
    assert node.status() == {"enabled": False}
    node.stop()
    node.init()
    assert node.name == "first@example"
    assert "in use by another server" in init(node, code=1) + refused(node)
    node.stop()
    assert "already belongs to a cluster" in init(node, code=1)
    assert f"belongs to the member {node.name}" in refused(node, "--cluster", backup.cluster_address)
    node.start(*address, "--join", "ignored")


def test_init_creates_a_private_directory(cluster):
    node = cluster.new_node()
    init(node)
    modes = [stat.S_IMODE((node.data / name).stat().st_mode) for name in (".", "cluster", "cluster/credentials.json")]
    assert modes == [0o700, 0o700, 0o600]


@pytest.mark.parametrize("archive", sorted(path.name for path in FOLDERS.glob("*.tar.gz")))
def test_init_keeps_everything_that_an_earlier_release_wrote(archive, tmp_path_factory, until):
    server = SingleNode(tmp_path_factory.mktemp("old"), ["segment_bytes=65536"])
    with tarfile.open(FOLDERS / archive) as files:
        for member in files:
            (server.data / member.name).write_bytes(files.extractfile(member).read())
    try:
        with broker.reserve_port(server.host) as port:
            menzil("cluster", "init", "--data-dir", server.data, "--cluster", "{}:{}".format(*port.getsockname()))
            server.start()
            assert menzil("cluster", "token", "--data-dir", server.data).startswith("menzil1_")
            until(lambda: "leading a virtual host" in server.logged(), "a leader")
            assert check(server, until) == [LAST]
    finally:
        server.kill9()
        server.close()


def test_incomplete_settings_name_the_fix(cluster, tmp_path):
    node = cluster.new_node()
    address, peers = ["--cluster", node.cluster_address], ["--set", f"cluster_peers={node.cluster_address}"]
    for flags, fix in [
        (["--join", "x"], "add --cluster HOST:PORT"),
        ([*address, "--join", "x"], "menzil cluster token"),
        ([*address, *peers], "set cluster_secret"),
        ([*address, *peers, "--set", "cluster_secret=short"], "at least 16 characters"),
        ([*address, *peers, "--set", f"cluster_secret_file={tmp_path}/none"], f"{tmp_path}/none"),
    ]:
        assert fix in refused(node, *flags)
    assert "remove one" in refused(node, "--set", "cluster_secret=a", "--set", "cluster_secret_file=b", code=2)
    assert "without spaces" in refused(node, "--set", "node_name=a b", code=2)
    printed = menzil("server", *NO_PORTS, "--join", "hidden", "--set", "cluster_secret=hidden", "--print-config")
    assert "hidden" not in printed


def unattended_nodes(cluster, count, secret):
    nodes = [cluster.new_node([secret]) for _ in range(count)]
    peers = ",".join(node.cluster_address for node in nodes)
    for node in nodes:
        node.settings += ["--cluster", node.cluster_address, "--set", f"cluster_peers={peers}"]
    return nodes


def test_a_node_with_peers_serves_nobody_alone_and_stops_on_sigterm(cluster):
    first, _ = unattended_nodes(cluster, 2, f"cluster_secret={SECRET}")
    assert stop_at(first, "waiting for a peer to form the cluster") == (0, "")
    init(first)
    assert stop_at(first, "waiting for another node of cluster_peers") == (0, "")


def test_three_nodes_form_a_cluster_and_a_wiped_founder_replaces_itself(cluster, tmp_path):
    (tmp_path / "secret").write_text(SECRET + "\n")
    first, second, _ = nodes = unattended_nodes(cluster, 3, f"cluster_secret_file={tmp_path}/secret")
    start_together(nodes)
    cluster.wait_until_replicated()
    assert not any("another cluster" in node.log for node in nodes)
    before = first.status()
    assert len({node.name for node in nodes}) == len(group(before)["members"]) == 3
    with rawamqp.Conn.open(cluster.leader().target()) as conn:
        declare(conn, conn.channel(), "kept")
        put(conn, "kept", b"message", props={"delivery_mode": 2})

    first.kill()
    shutil.rmtree(first.data)
    start_together([first])
    assert first.status()["cluster_id"] == before["cluster_id"]
    old_ids = {node["id"] for node in before["nodes"]}
    cluster.wait_for(lambda statuses: all({node["id"] for node in status["nodes"]} - old_ids for status in statuses),
                     "the new ID")
    cluster.wait_until_replicated()
    assert [node["name"] for node in first.status()["nodes"] if node["state"] == "member"].count(first.name) == 1

    # The majority now needs the new node.
    second.kill()
    with rawamqp.Conn.open(cluster.leader().target()) as conn:
        assert get_all(conn, conn.channel(), "kept") == [b"message"]
    assert not any(SECRET in node.log for node in nodes)


def test_a_node_that_waits_to_join_is_not_taken_for_one_of_another_cluster(cluster, until):
    """A member connects to such a node at every first start, but only for a moment. Here the node keeps waiting."""
    member = cluster.new_node()
    member.init()
    node, absent = cluster.join(), cluster.new_node()
    node.kill()
    shutil.rmtree(node.data)
    settings = ["--stream=off", "--cluster", node.cluster_address, "--set", f"cluster_secret={SECRET}",
                "--set", f"cluster_peers={absent.cluster_address},{node.cluster_address}"]
    with subprocess.Popen([node.binary, "server", "--data-dir", node.data, *NO_PORTS, *settings],
                          stderr=subprocess.PIPE, text=True) as waiting:
        try:
            until(lambda: "waiting to join a cluster" in member.log or "another cluster" in member.log, "a warning")
        finally:
            waiting.terminate()
        log = waiting.stderr.read()
    assert "another cluster" not in member.log + log and "refused a connection" not in log

    shutil.rmtree(node.data)
    node.init()
    until(lambda: "it has a certificate of another cluster" in member.log, "the warning about a foreign certificate")
