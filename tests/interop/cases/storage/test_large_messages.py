"""Memory for large messages: one body for all queues, a budget for reads, and memory returned when idle.

`make soak` runs these cases with messages of 100 MB.
"""

from support.large_message_cases import (  # noqa: F401
    SETTINGS, test_an_idle_broker_returns_its_memory, test_different_large_messages_are_read_within_the_watermark,
    test_the_queues_of_a_fan_out_share_one_body,
)
from watched import node  # noqa: F401
