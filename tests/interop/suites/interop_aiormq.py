"""A pytest plugin with the broker's fixtures, which aiormq's source distribution uses but does not contain."""

import os
from types import SimpleNamespace

import pytest
from yarl import URL  # type: ignore[import-not-found]


@pytest.fixture
def amqp_direct_url() -> URL:
    return URL(os.environ["AMQP_URL"])


@pytest.fixture
def rabbitmq_container() -> SimpleNamespace:
    return SimpleNamespace(ports={"5671/tcp": 5671})
