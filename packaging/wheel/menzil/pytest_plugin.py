"""The fixtures that pytest loads through the wheel's entry point."""

import sys
from collections.abc import Iterator

import pytest

from menzil import Broker


@pytest.fixture
def menzil_settings() -> dict[str, object]:
    """The settings of `menzil_broker`. Override or parametrize this fixture to change them."""
    return {}


@pytest.fixture
def menzil_broker(menzil_settings: dict[str, object]) -> Iterator[Broker]:
    """An empty Menzil broker on free ports, for this test alone."""
    with Broker(menzil_settings) as broker:
        yield broker
        # pytest shows this if the test has failed.
        sys.stderr.write(broker.log())
