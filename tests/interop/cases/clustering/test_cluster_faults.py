"""A short run of the fault test, with each fault once. Clocks are skewed with faketime."""

from support.fault_run import fault_run

SEED = 7  # Most of its faults hit the leader.


def test_clients_see_no_violation_under_faults():
    status, output = fault_run(seconds=1, seed=SEED)
    assert status == 0, output
