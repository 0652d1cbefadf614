"""The records of the audit trail, and a node whose disk a test can fill."""

import pytest

import mqtt_node
from test_full_disk import SETTINGS


def trail(api, *fields, **search):
    """The action, the object and those fields of each record, oldest first."""
    return [tuple(one[field] for field in ("action", "object", *fields)) for one in api.get("audit", **search)][::-1]


@pytest.fixture
def full_node(small_disk):
    server = mqtt_node.Node(small_disk / "data", ["disk_free_limit=0", *SETTINGS])
    server.start()
    yield server
    server.close()
