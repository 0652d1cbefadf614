"""An hour of the fault test, with a random seed. FAULTS_SECONDS and FAULTS_SEED choose others."""

from support.fault_run import fault_run


def test_clients_see_no_violation_under_faults():
    status, _ = fault_run(seconds=3600)
    assert status == 0
