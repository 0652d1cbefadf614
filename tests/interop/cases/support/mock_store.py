"""The fixtures `store` and `site`, for backup tests that use the S3 store in memory."""

import contextlib
import os
from unittest import mock

import pytest

from mock_s3 import MockS3
from support.backups import Servers, Store


class MockStore(MockS3, Store):
    pass


@pytest.fixture
def store():
    with MockStore() as one, mock.patch.dict(os.environ, one.environment(), clear=True):
        os.unsetenv("MENZIL_BINARY")  # As soak_plugin does.
        yield one


@pytest.fixture
def site(store):
    with contextlib.ExitStack() as cleanup:
        yield Servers(cleanup)
