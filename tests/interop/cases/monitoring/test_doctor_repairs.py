"""The doctor's advice is safe to follow. The scenarios are in support/doctor_repairs.py."""

import re

import install
from command_line import binary
from support.repair_cases import outcomes, test_the_fix_clears_the_finding_and_loses_nothing  # noqa: F401


def test_every_kind_of_finding_has_such_a_test(api):
    binary()
    kinds = set(api.get("openapi.json")["components"]["schemas"]["FindingKind"]["enum"])
    tests = install.ROOT / "tests"
    sources = "".join(file.read_text() for file in [*tests.glob("interop/cases/**/*.py"), *tests.glob("soak/*.py")])
    marked = set(re.findall(r"\w+", " ".join(re.findall(r"^@clears\(([^)]*)\)", sources, re.MULTILINE))))
    assert kinds == marked, "mark the test of each kind's fix with @clears; see support/doctor_repairs.py"
