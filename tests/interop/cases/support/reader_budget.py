"""A server with little memory, and HTTP clients that read slowly."""

import contextlib

import pytest

from slow_readers import SlowReaders
from support.message_actions import Site, started

MIB = 1 << 20
# With this watermark, a user's share is 25 MiB.
SETTINGS = {"memory_high_watermark": "200 MiB", "body_cache_bytes": 0}
BINARY = b"\xff" * MIB
EVICTED = "HTTP response ended because its client is slow"


@pytest.fixture
def site(tmp_path):
    with started(tmp_path, **SETTINGS) as node:
        yield Site(node)


@pytest.fixture
def readers():
    with contextlib.closing(SlowReaders()) as opened:
        yield opened
