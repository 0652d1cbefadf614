"""Searching, sorting and paging in the lists of the HTTP API."""

import functools

import pytest

from mqtt_fixtures import durable
from mqtt_node import node  # noqa: F401

ALL = {"configure": ".*", "write": ".*", "read": ".*"}


@pytest.fixture
def api(node):
    broker, clients = node(), []
    api = broker.api()
    api.put("vhosts/shop")
    for number, (user, label) in enumerate([("zoe", "Billing"), ("ada", "mailer"), ("max", "audit")]):
        api.put(f"users/{user}", {"password": "pw", "tags": "", "limits": {"max-channels": 9}})
        api.put(f"permissions/%2F/{user}", ALL)
        api.put(f"policies/%2F/{user}", {"pattern": label, "definition": {"max-length": 9}})
        conn = broker.amqp(user=user, password="pw", client_properties={"connection_name": label})
        channel = conn.channel()
        conn.call(channel, "queue.declare", queue=f"queue-{9 - number}", durable=True)
        conn.call(channel, "queue.bind", queue=f"queue-{9 - number}", exchange="amq.topic", routing_key=f"key-{user}")
        conn.call(channel, "basic.qos", prefetch_count=9 - number)
        conn.call(channel, "basic.consume", queue=f"queue-{9 - number}", consumer_tag=f"tag-{number}")
        clients.append(conn)
    for client_id, user in ("sensor", "zoe"), ("pump", "max"):
        clients.append(broker.mqtt(client_id, user=user, password="pw", **durable(5)))
    clients[-1].subscribe(("t", 1))
    yield api


def at(item, path):
    return functools.reduce(lambda value, key: (value or {}).get(key), path.split("."), item)


def without_output_counters(items):
    """The broker counts output after it has written it, so a client can have a reply that is not yet counted."""
    counters = {"send_cnt", "send_oct", "send_pend"}
    return [{key: value for key, value in item.items() if key not in counters} for item in items]


def test_search_looks_at_more_than_the_name(api):
    for route, search, field, expected in [
        ("connections", "billing", "user", ["zoe"]),
        ("connections", "SENS", "client_properties.client_id", ["sensor"]),
        ("connections", "ada", "client_properties.connection_name", ["mailer"]),
        ("channels", "mailer", "user", ["ada"]),
        ("channels", "max", "user", ["max"]),
        ("consumers", "queue-8", "consumer_tag", ["tag-1"]),
        ("consumers", "tag-2", "queue.name", ["queue-7"]),
        ("bindings", "key-zoe", "destination", ["queue-9"]),
        ("bindings", "queue-7", "source", ["", "amq.topic"]),
        ("permissions", "zo", "user", ["zoe"]),
        ("permissions", "shop", "user", ["guest"]),
        ("policies", "audit", "name", ["max"]),
        ("mqtt/sessions", "zoe", "client_id", ["sensor"]),
    ]:
        for options in {"search": search}, {"search": f"({search}|^none$)", "use_regex": "true"}:
            page = api.get(route, page=1, **options)
            assert [at(one, field) for one in page["items"]] == expected, (route, options)
            assert page["total_count"] > page["filtered_count"] == len(expected)
    assert api.get("connections", page=1, name="billing")["items"] == []
    assert len(api.get("connections", search="billing")) == 1
    assert api.request("GET", "connections", search="(", use_regex="true").json["reason"].startswith("search: ")


def test_every_scalar_field_sorts_like_its_value(api):
    for route in ("connections", "channels", "consumers", "bindings", "exchanges", "mqtt/sessions", "users", "policies",
                  "permissions", "user-limits", "exchanges/%2F/amq.topic/bindings/source",
                  "queues/%2F/queue-9/bindings"):
        items = api.get(route, disable_stats="true")
        fields = {key for one in items for key, value in one.items() if isinstance(value, (str, int))}
        for field in sorted(fields - {"send_pend"}) + ["client_properties.connection_name", "queue.name"]:
            page = api.get(route, page=1, sort=field, sort_reverse="true")
            values = [at(one, field) for one in page["items"]]
            present = [value for value in values if value is not None]
            assert (len(values), present) == (len(items), sorted(present, reverse=True)), (route, field)
        second_page = api.get(route, page=2, page_size=1, disable_stats="true")["items"]
        assert without_output_counters(second_page) == without_output_counters(items[1:2])
