"""The doctor's advice is safe to follow. The scenarios of doctor_repairs.py run at once, since they mostly wait."""

import concurrent.futures
import contextlib
import re

import pytest
from command_line import binary
from doctor_repairs import REPAIRS, SETTINGS, Repair

import broker as brokers
import install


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


def test_every_kind_of_finding_has_such_a_test(api):
    binary()
    kinds = set(api.get("openapi.json")["components"]["schemas"]["FindingKind"]["enum"])
    tests = install.ROOT / "tests"
    sources = "".join(file.read_text() for file in [*tests.glob("interop/cases/*.py"), *tests.glob("soak/*.py")])
    marked = set(re.findall(r"\w+", " ".join(re.findall(r"^@clears\(([^)]*)\)", sources, re.MULTILINE))))
    assert kinds == marked, "mark the test of each kind's fix with @clears; see doctor_repairs.py"
