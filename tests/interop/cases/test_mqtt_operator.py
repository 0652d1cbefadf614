"""An operator lists and deletes sessions and retained messages."""

from command_line import Ctl
from management import path
from mqtt_fixtures import durable
from mqtt_node import node  # noqa: F401
from test_catalog import ADA

import rawmqtt

SESSIONS, RETAINED = "mqtt/sessions/%2F", "mqtt/retained/%2F"


def store(menzil, client_id, **login):
    client = menzil.mqtt(client_id, 5, properties=rawmqtt.prop(0x11, 3600, "i"), **login)
    client.subscribe(("t", 1))
    client.send(0xE0)
    client.closed()


def test_sessions_are_listed_and_stay_deleted_through_a_crash(node):
    menzil = node()
    ctl, api = Ctl(menzil), menzil.api()
    for client_id in ("a/+ ü", "b", "c"):
        store(menzil, client_id)
    live = menzil.mqtt("live", will=("gone", b"will", 1, True), **durable(5))
    live.publish("t", b"12345", 1)
    assert ctl.rows("list_mqtt_sessions")[2:] == [["c", "false", "1", "1", "3600"], ["live", "true", "0", "0", "4294967295"]]
    assert ctl.rows("list_mqtt_subscriptions", "a/+ ü") == [["t", "1", "false", "false", ""]]
    page = api.get("mqtt/sessions", page=2, page_size=1)
    (second,) = page["items"]
    assert (page["total_count"], second["client_id"], second["queued_bytes"]) == (4, "b", 8)
    assert second["expires_at"] - second["disconnected_at"] == 3_600_000

    ctl("delete_mqtt_session", "a/+ ü")
    assert "MQTT session" in ctl("delete_mqtt_session", "a/+ ü", code=65)
    assert api.request("DELETE", SESSIONS).status == 400
    assert ctl.json("delete_mqtt_sessions", "--away-seconds", 3000) == {"deleted": 0}
    assert ctl.json("delete_mqtt_sessions", "--away-seconds", 0) == {"deleted": 2}
    store(menzil, "kept")
    with menzil.killed_behind_a_slow_disk():
        api.delete(f"{SESSIONS}/live")
        assert live.closed() == 0x98
    assert ctl.rows("list_mqtt_sessions", "client_id") == [["kept"]]
    assert ctl.rows("list_retained") == [["gone", "1", "4"]]


def test_retained_messages_are_listed_in_pages_and_deleted_by_filter(node):
    menzil = node()
    ctl, api, client = Ctl(menzil), menzil.api(), menzil.mqtt()
    topics = [f"r/{number:03}/{kind}" for number in range(600) for kind in "ab"]
    for half in (topics[::2], topics[1::2]):
        client.publish_all([(topic, b"x") for topic in half], retain=True)
    assert ctl.rows("list_retained", "topic") == [[topic] for topic in topics]
    assert api.get(RETAINED, filter="r/+/b", after="r/007/b", page_size=2)["next"] == "r/009/b"
    assert api.get(RETAINED, filter="r/+/c") == {"items": [], "next": None}
    assert api.request("GET", RETAINED, page_size=0).status == 400
    for wrong in ("", "r/#/a", "$share/g/#", "r\0"):
        assert api.request("DELETE", RETAINED, filter=wrong).status == 400
    with menzil.killed_behind_a_slow_disk():
        assert ctl.json("delete_retained", "r/+/a") == {"deleted": 600}
    assert ctl.rows("list_retained", "--filter", "r/#", "topic") == [[topic] for topic in topics[1::2]]


def test_without_tags_a_user_has_only_its_own_sessions(node):
    menzil = node()
    api, ada = menzil.api(), menzil.api().as_user(**ADA)
    api.put("users/ada", {"password": ADA["password"], "tags": "management"})
    api.put("permissions/%2F/ada", {"configure": ".*", "write": ".*", "read": ".*"})
    store(menzil, "own", **ADA)
    store(menzil, "other")
    assert [one["client_id"] for one in ada.get(SESSIONS)] == ["own"]
    for method in ("GET", "DELETE"):
        assert ada.request(method, f"{SESSIONS}/other").status == 404
        assert ada.request(method, RETAINED, filter="#").status == 401
    api.put("users/ada", {"password": ADA["password"], "tags": "monitoring"})
    assert ada.delete(SESSIONS, away_seconds=0) == {"deleted": 1}
    assert [one["client_id"] for one in ada.get(SESSIONS)] == ["other"]
    assert ada.request("DELETE", RETAINED, filter="#").status == 401


def test_anonymous_clients_are_not_those_of_the_user_that_they_count_as(node, until):
    menzil, login = node(), {"user": "anonymous", "password": "pw"}
    api, namesake = menzil.api(), menzil.api().as_user(**login)
    api.put("users/anonymous", {"password": "pw", "tags": "management"})
    api.put("permissions/%2F/anonymous", {"configure": ".*", "write": ".*", "read": ".*"})
    store(menzil, "away")
    live = menzil.mqtt("live")
    until(lambda: api.get("connections") and api.get("connections")[0]["client_properties"]["client_id"] == "live")
    connection = path("connections", api.get("connections")[0]["name"])
    assert namesake.get(SESSIONS) == namesake.get("connections") == []
    api.put("users/anonymous", {"password": "pw", "tags": "monitoring"})
    assert [namesake.request("DELETE", at).status for at in (connection, f"{SESSIONS}/live")] == [401, 404]
    assert namesake.delete(SESSIONS, away_seconds=0) == {"deleted": 0}
    own = menzil.mqtt("own", 5, **login)
    assert own.ping()
    namesake.delete("connections/username/anonymous")
    assert own.closed() == 0x98 and live.ping()


def test_a_page_may_end_on_a_topic_that_no_url_holds(node):
    menzil, topics = node(), [*(f"a/{number:03}" for number in range(999)), "b/" + "ü" * 30_000, "c"]
    menzil.mqtt().publish_all([(topic, b"x") for topic in topics], retain=True)
    assert Ctl(menzil).rows("list_retained", "topic") == [[topic] for topic in topics]
