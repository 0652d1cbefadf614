"""The test that runs the scenarios of doctor_repairs.py, all at once because they mostly wait."""

import concurrent.futures
import contextlib

import pytest

import broker as brokers
from command_line import binary
from support.doctor_repairs import REPAIRS, SETTINGS, Repair


@pytest.fixture(scope="module")
def outcomes(request):
    """Starts the selected scenarios. A module with `IS_PATIENT` waits until each finding is gone."""
    is_patient = getattr(request.module, "IS_PATIENT", False)
    selected = [item.callspec.params["scenario"] for item in request.session.items
                if item.module is request.module and "scenario" in item.fixturenames]
    with contextlib.closing(brokers.Menzil(binary(), SETTINGS)) as broker:
        broker.fresh()
        with concurrent.futures.ThreadPoolExecutor(len(selected)) as pool:
            yield {one: pool.submit(one, Repair(broker, one.__name__, is_patient)) for one in selected}


@pytest.mark.parametrize("scenario", REPAIRS, ids=lambda one: one.__name__)
def test_the_fix_clears_the_finding_and_loses_nothing(outcomes, scenario):
    outcomes[scenario].result()
