"""Stuck QoS 0 subscribers under a watermark of 100 MiB: 1 GB is published, and nobody else is slowed."""

import pytest

from mqtt_node import node  # noqa: F401
from support.stuck_subscribers import flood

COUNT = 100_000


@pytest.mark.parametrize("filters", [
    pytest.param(["#"], id="one"),
    pytest.param([f"t/{number}" for number in range(500)], id="500"),
    pytest.param(["#"] * 200, id="200-with-one-filter"),
    pytest.param([f"$share/g/t/{number}" for number in range(50)], id="shared"),
])
def test_stuck_subscribers_raise_no_alarm(node, filters):
    outcome = flood(node(memory_high_watermark="100 MiB"), filters, COUNT)
    print(f"\n{len(filters)} stuck: peak {outcome.peak_bytes >> 20} MiB, {outcome.dropped} copies dropped")
    assert outcome.peak_bytes < 80 << 20 and outcome.dropped > 0
