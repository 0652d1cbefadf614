"""What the console's MQTT pages read: a session's connection, and the payloads and count of retained messages."""

import base64

from management import path
from mqtt_node import node  # noqa: F401
from test_mqtt_operator import RETAINED, SESSIONS, store


def payloads(api, **options):
    items = api.get(RETAINED, **{"truncate": 100, **options})["items"]
    return {one["topic"]: one.get("content", {}).get("payload") for one in items}


def test_sessions_name_their_connection_and_are_filtered_by_state(node):
    menzil = node()
    api = menzil.api()
    store(menzil, "offline")
    client = menzil.mqtt("online")
    client.publish("t", b"not queued")
    client.ping()
    (online,), (offline,) = (api.get(SESSIONS, connected=state) for state in ("true", "false"))
    assert api.get(path("connections", online["connection"]))["client_properties"] == {"client_id": "online"}
    assert (offline["client_id"], offline["connection"], offline["dropped_offline"]) == ("offline", None, 1)
    assert api.request("GET", SESSIONS, connected="maybe").status == 400


def test_payloads_are_truncated_and_survive_a_restart(node):
    menzil = node()
    api, client = menzil.api(), menzil.mqtt()
    for topic, payload in ("binary", b"\xff\x00"), ("large", b"x" * (8 << 20)), ("text", "grüß".encode()):
        client.publish(topic, payload, 1, retain=True)
    expected = {"binary": base64.b64encode(b"\xff\x00").decode(), "large": "x" * 100, "text": "grüß"}
    assert payloads(api) == expected
    menzil.crash()
    assert payloads(api) == expected
    assert payloads(api, filter="large", truncate=1 << 20) == {"large": "x" * (1 << 20)}
    assert payloads(api, filter="text", truncate=3) == {"text": "gr"}
    assert all("content" not in one for one in api.get(RETAINED)["items"])
    assert api.request("GET", RETAINED, truncate=(1 << 20) + 1).status == 400


def test_pages_with_payloads_are_short_and_counts_follow_the_filter(node):
    menzil = node()
    api = menzil.api()
    menzil.mqtt().publish_all([(f"{kind}/{number:03}", b"x") for kind in "ab" for number in range(150)], retain=True)
    page = api.get(RETAINED, truncate=10)
    assert (len(page["items"]), page["next"]) == (100, "a/099")
    assert api.get(f"{RETAINED}/count") == {"count": 300, "more": False}
    assert api.get(f"{RETAINED}/count", filter="+/007") == {"count": 2, "more": False}


def test_payloads_need_permissions_and_follow_reloaded_topic_rules(node):
    menzil = node()
    menzil.configure("")
    menzil.crash()
    api, client = menzil.api(), menzil.mqtt()
    for topic in "a/1", "a/2", "b/1":
        client.publish(topic, b"x", 1, retain=True)
    api.put("users/ada", {"password": "pw", "tags": "monitoring"})

    def readable():
        found = payloads(api.as_user("ada", "pw"))
        assert len(found) == 3
        return [topic for topic, payload in found.items() if payload]

    assert readable() == []
    api.put("permissions/%2F/ada", {"configure": "", "write": "", "read": "^other$"})
    assert readable() == []
    api.put("permissions/%2F/ada", {"configure": "", "write": "", "read": "^amq\\.topic$"})
    assert readable() == ["a/1", "a/2", "b/1"]
    api.put("topic-permissions/%2F/ada", {"exchange": "amq.topic", "write": "", "read": "^a\\."})
    assert readable() == ["a/1", "a/2"]
    menzil.reload('[[mqtt_topics]]\nfilter = "+/1"\naccess = "read"\n'
                  '[[mqtt_topics]]\nfilter = "a/{client_id}"\naccess = "read"\n')
    assert readable() == ["a/1"]
    menzil.crash()
    assert readable() == ["a/1"]
