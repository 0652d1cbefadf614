"""The address to which a cluster sends the clients of the stream protocol."""

import contextlib
import struct

import rawstream
from cluster import Cluster


def stream_address(node):
    """Asks `node` where the stream is."""
    with contextlib.closing(rawstream.Client.open(node.address("stream"))) as client:
        answer = client.call(rawstream.METADATA, struct.pack(">I", 1) + rawstream.string("events"))
    brokers, _, length = struct.unpack_from(">IHH", answer)
    assert brokers == 1
    host, port = struct.unpack_from(f">{length}sI", answer, 8)
    return host.decode(), port


def test_clients_are_sent_to_the_leader_only_if_it_advertises_a_host():
    with Cluster(0, ["cluster_node_timeout_ms=5000"]) as cluster:
        cluster.new_node(["stream_advertised_host=first"]).init()
        first = cluster[0]
        with contextlib.closing(rawstream.Client.open(first.address("stream"))) as client:
            client.create("events")
        second = cluster.join(["stream_advertised_host=second", "stream_advertised_port=7000"])
        third = cluster.join()
        for leader, expected in (first, ("first", first.ports["stream"])), (second, ("second", 7000)), (third, None):
            cluster.wait_until_replicated()
            first.ctl("move_leader", leader.name)
            assert cluster.leader() is leader
            for node in cluster:
                assert stream_address(node) == (expected or node.address("stream"))
