"""An HTTP authentication backend whose answers a test controls."""

import types

import pytest

from test_auth_backends import needs, service_paths
from web_service import web_service

PATIENT = {"auth_backends": "internal,http", "auth_timeout_seconds": 60}


@pytest.fixture
def backend(pki, tmp_path):
    """A backend with topic checks. It allows everything until a test replaces `answer`."""
    needs("http", tmp_path)
    service = types.SimpleNamespace(answer=lambda *_: "allow")
    with web_service(pki, lambda path, form: service.answer(path, form)) as url:
        service.settings = f'{service_paths(url)}topic_path = "{url}/topic"\nca = "{pki.ca}"\n'
        yield service
