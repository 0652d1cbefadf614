"""Topic permissions apply to the routes that show or cancel the messages of an exchange."""

import pytest

from support.message_actions import shared, site  # noqa: F401
from support.messages import user


def restricted_user(api, exchange, arguments, headers, is_durable=True, pattern="^own"):
    """Publishes with the keys `own` and `secret`, and returns a user who may use only the first."""
    api.put(f"exchanges/%2F/{exchange}", {"type": "topic", "durable": is_durable, "arguments": arguments})
    if "x-delay" in headers:
        api.post(f"bindings/%2F/e/{exchange}/q/q", {"routing_key": "#"})
    for key in "own", "secret":
        message = {"routing_key": key, "payload": "a", "payload_encoding": "string"}
        api.post(f"exchanges/%2F/{exchange}/publish", message | {"properties": {"headers": headers}})
    ada = user(api, "ada", read=".*", write=".*")
    api.put("topic-permissions/%2F/ada", {"exchange": exchange, "write": pattern, "read": pattern})
    return ada


@pytest.mark.parametrize("pattern", ["^own", "^(?!secret)"])
@pytest.mark.parametrize("is_durable", [True, False])
def test_a_delayed_message_with_a_forbidden_key_is_neither_listed_nor_cancelled(site, is_durable, pattern):
    site.api.request("DELETE", "exchanges/%2F/later")
    site.queue("q")
    ada = restricted_user(site.api, "later", {"x-delayed": True}, {"x-delay": 900_000}, is_durable, pattern)
    own, secret = (one["id"] for one in site.api.get("delays/%2F")["delays"])
    assert [one["id"] for one in ada.get("delays/%2F")["delays"]] == [own]
    assert ada.request("POST", "delays/%2F/later/cancel", {"ids": [own, secret]}).status == 401
    assert ada.post("delays/%2F/later/cancel", {"ids": [own, 1]}) == {"cancelled": [own], "absent": ["1"]}
    assert [one["id"] for one in site.api.get("delays/%2F")["delays"]] == [secret]


def test_a_forbidden_unroutable_key_is_not_shown(site, until):
    ada = restricted_user(site.api, "events", {}, {})
    until(lambda: "secret" in str(site.api.get("doctor")))
    for route in "unroutable", "unroutable/%2F", "exchanges/%2F/events/unroutable", "doctor":
        shown = str(ada.get(route))
        assert "'own'" in shown and "secret" not in shown, route
