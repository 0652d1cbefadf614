"""The cases of test_large_messages.py with messages of 100 MB."""

from conftest import until  # noqa: F401
from support import large_message_cases
from support.large_message_cases import *  # noqa: F403
from watched import node  # noqa: F401

large_message_cases.SIZE = 100_000_000
