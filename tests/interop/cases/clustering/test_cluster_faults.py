"""A short run of the fault test, with each of its main faults once. Clocks are skewed with faketime."""

from support.fault_run import fault_run

SEED = 7  # Most of its faults hit the leader.
FAULTS = ["clean_partition", "bridge_partition", "cannot_send", "cannot_receive", "cannot_connect", "pause", "kill",
          "skew_clock"]


def test_clients_see_no_violation_under_faults():
    status, output = fault_run("--faults", *FAULTS, seconds=1, seed=SEED)
    assert status == 0, output
