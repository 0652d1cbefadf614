"""The cases of test_large_messages.py with messages of 100 MB."""

import test_large_messages
from conftest import until  # noqa: F401
from test_large_messages import *  # noqa: F403

test_large_messages.SIZE = 100_000_000
