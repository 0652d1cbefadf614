"""Subscribers of the alerts and presence events under $SYS."""

import json
from typing import Any

import rawmqtt

GUEST = {"user": "guest", "password": "guest"}
PRESENCE = "$SYS/brokers/+/clients/+/+"


def subscribed(client: rawmqtt.Client, topic_filter: str) -> rawmqtt.Client:
    assert client.subscribe((topic_filter, 1)) == [1]
    return client


def event(client: rawmqtt.Client) -> Any:
    """The payload of the next message."""
    message = client.message()
    assert (message.qos, message.retain) == (0, False)
    return json.loads(message.payload)


def changes(client: rawmqtt.Client, client_id: str, count: int) -> list[str]:
    """The next events about a client: `connected`, or the reason of a departure."""
    found: list[str] = []
    while len(found) < count:
        if (one := event(client))["clientid"] == client_id:
            found.append(one.get("reason", "connected"))
    return found
