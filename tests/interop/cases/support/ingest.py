"""Brokers with ingest rules, on each sink."""

import contextlib

import pytest

from management import path
from postgres import Postgres


@pytest.fixture(scope="module")
def postgres_server():
    with contextlib.closing(Postgres()) as server:
        yield server


@pytest.fixture
def postgres(postgres_server):
    """Running, and without the schemas of earlier tests."""
    postgres_server.start()
    for schema in postgres_server.psql("select nspname from pg_namespace where nspname like 'menzil%'"):
        postgres_server.psql(f'set client_min_messages = error; drop schema "{schema}" cascade')
    return postgres_server


@pytest.fixture(params=["sqlite", "postgres"])
def sink(request):
    """The settings that choose it."""
    return {"ingest_url": request.getfixturevalue("postgres").url} if request.param == "postgres" else {}


def find(node, collection, vhost="/", **query):
    return node.api().post(path("collections", vhost, collection, "find"), query)


def values(node, collection, field="payload", vhost="/"):
    return [document[field] for document in find(node, collection, vhost, limit=0)]


def put_rule(node, name, vhost="/", **rule):
    return node.api().put(path("ingest-rules", vhost, name), {"collection": name, **rule})
