"""Two hours of the product test, with consecutive seeds from a random one. PRODUCT_SECONDS sets another duration."""

import os

from support import fault_run


def test_every_confirmed_message_is_accounted_for():
    status, _ = fault_run.run("product", "--seconds", os.environ.get("PRODUCT_SECONDS", 7200))
    assert status == 0
