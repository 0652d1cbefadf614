"""Draining messages that are scattered over the journal reads at most three times their bytes."""

import pytest

from support.backlogs import read_ratio
from watched import node  # noqa: F401


@pytest.mark.parametrize("priorities, size, rotate", [
    (10, 100, False), (255, 100, True), (255, range(200, 400), False),
])
def test_many_priorities(node, priorities, size, rotate):  # noqa: F811
    assert read_ratio(node, 1, 20_000, size, priorities, rotate) <= 3


@pytest.mark.parametrize("size", [300, range(200, 400)])
def test_many_queues(node, size):  # noqa: F811
    assert read_ratio(node, 200, 20_000, size) <= 3
