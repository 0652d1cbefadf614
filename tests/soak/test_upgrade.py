"""A cluster of release 0.2.0 is upgraded node by node. EARLIER_BINARY names a build of it, or else it is built."""

import os
import sys

from series_fixtures import RULE, check, documents, fleet, with_times
from test_cluster_documents import ask, eventually
from test_cluster_series import ready, send, wait_for_equal_copies

import install
from cluster import Cluster


def release_0_2_0():
    sys.path.insert(0, str(install.ROOT / "scripts"))
    from benchmark.runner import build_commit
    return os.environ.get("EARLIER_BINARY") or build_commit("9576dd49")


def test_series_begin_once_every_member_can_read_them():
    at = "ingest-rules/%2F/readings"
    with Cluster(3, binary=release_0_2_0()) as cluster:
        ask(cluster, "PUT", at, {"collection": "readings", "topic": "site/#"})
        for number, node in enumerate(cluster):
            assert cluster[0].api().request("PUT", at, RULE).status >= 400
            send(cluster.leader(), fleet(number, 100))
            node.stop()
            node.binary = type(node.binary)(os.environ["MENZIL_BINARY"])
            node.start()
            cluster.wait_until_replicated()
        eventually(lambda: cluster[0].api().request("PUT", at, RULE).status < 400)
        docs = documents(ready(cluster))
        assert len(docs) == 300
        check(ready(cluster), with_times(docs))
        wait_for_equal_copies(cluster)
