"""The doctor's repairs again, each until its finding is gone. For discarded messages that takes five minutes."""

from support.repair_cases import outcomes, test_the_fix_clears_the_finding_and_loses_nothing  # noqa: F401

IS_PATIENT = True
