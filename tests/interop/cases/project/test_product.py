"""Short runs of the product test. Together, these seeds have every kind of place, route and fault.

On 0.3.0, seed 88 finds that a viewer takes the dead letters that wait for a route, and that moved ones are dropped.
"""

import pytest

from support import fault_run


@pytest.mark.parametrize("seed", [88, 157, 196])
def test_every_confirmed_message_is_accounted_for(seed):
    status, output = fault_run.run("product", "--seed", seed, "--steps", 5)
    assert status == 0, output
