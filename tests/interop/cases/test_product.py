"""Short runs of the product test. Together, these seeds have every kind of place, route and fault.

On 9576dd49, seed 29 finds that a shovel from a stream loses messages (N1), and seed 362 that peek omits some (K1).
"""

import fault_run
import pytest


@pytest.mark.parametrize("seed", [29, 288, 362])
def test_every_confirmed_message_is_accounted_for(seed):
    status, output = fault_run.run("product", "--seed", seed, "--steps", 4)
    assert status == 0, output
