"""The fault test on brokers whose result is known, which shows that it neither misses nor invents violations."""

import re
import shutil

from support.fault_run import fault_run


def test_a_single_node_has_no_violations():
    status, output = fault_run("--nodes", "1", "--unclustered", seconds=60)
    assert status == 0 and "no violations" in output


def test_independent_nodes_are_not_mistaken_for_a_cluster():
    status, output = fault_run("--unclustered", seconds=20)
    assert status == 1
    for kind in "confirm from a minority", "half fan-out", "non-linearizable topology":
        assert f"VIOLATION {kind}" in output
    shutil.rmtree(re.search(r"logs are in (.*)", output)[1])
