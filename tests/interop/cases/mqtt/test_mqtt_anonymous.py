"""Anonymous clients and a user named `anonymous` are distinct."""

import pytest

from mqtt_fixtures import durable
from mqtt_node import node as stopped_node, puback  # noqa: F401
from support.killed_node import node  # noqa: F401
from support.releases import upgraded
from test_access import rabbit_hash
from test_catalog import ALL
from test_mqtt_access import GUEST

NAMESAKE = {"user": "anonymous", "password": "pw"}
SESSIONS = "mqtt/sessions/%2F"


def add_namesake(api, permissions=ALL):
    api.put("users/anonymous", {"password_hash": rabbit_hash("sha256"), "tags": "management"})
    api.put("permissions/%2F/anonymous", permissions)


def store(menzil, client_id, **login):
    client = menzil.mqtt(client_id, **durable(5), **login)
    client.subscribe(("t", 1))
    client.disconnect()
    menzil.mqtt(**GUEST).publish("t", b"stored", 1)


@pytest.mark.parametrize("settings", [{}, {"mqtt_anonymous_user": ""}])
@pytest.mark.parametrize("owner, other", [({}, NAMESAKE), (NAMESAKE, {})])
def test_neither_resumes_the_session_of_the_other(node, settings, owner, other):
    menzil = node(**settings)
    add_namesake(menzil.api())
    for client_id in "kept", "taken":
        store(menzil, client_id, **owner)
    menzil.crash()
    menzil.mqtt("taken", present=False, **durable(5), **other).silence()
    assert menzil.mqtt("kept", present=True, **durable(5), **owner).payloads(1) == [b"stored"]


def test_with_an_empty_setting_the_user_does_not_affect_anonymous_clients(node):
    menzil = node(mqtt_anonymous_user="")
    api = menzil.api()
    store(menzil, "device")
    add_namesake(api, ALL | {"write": "", "read": ""})
    api.put("user-limits/anonymous/max-connections", {"value": 1})
    menzil.crash()
    clients = [menzil.mqtt(level=5) for _ in range(2)]
    assert puback(clients[0], "t", b"second") == 0
    assert puback(menzil.mqtt(level=5, **NAMESAKE), "t") == 0x87
    api.delete("users/anonymous")
    assert puback(clients[1], "t", b"third") == 0
    assert menzil.mqtt("device", present=True, **durable(5)).payloads(3) == [b"stored", b"second", b"third"]


def test_by_default_the_user_lends_permissions_and_limits_but_owns_no_sessions(node):
    menzil = node()
    api = menzil.api()
    add_namesake(api, ALL | {"write": "^mqtt-"})
    store(menzil, "device")
    client = menzil.mqtt(level=5)
    assert puback(client, "t") == 0x87
    api.put("user-limits/anonymous/max-connections", {"value": 1})
    assert menzil.knock().reason == 0x97
    api.delete("users/anonymous")
    assert client.closed() == 0x87 and menzil.knock().reason == 0x87
    assert puback(menzil.mqtt(level=5, **GUEST), "t") == 0x10
    add_namesake(api)
    assert menzil.mqtt("device", present=True, **durable(5)).payloads(1) == [b"stored"]


def test_the_api_and_amqp_headers_show_the_plain_name(node):
    menzil = node(mqtt_sender_headers="true")
    api = menzil.api()
    add_namesake(api)
    store(menzil, "device")
    store(menzil, "named", **NAMESAKE)
    shown = {one["client_id"]: (one["user"], one["anonymous"]) for one in api.get(SESSIONS)}
    assert (shown["device"], shown["named"]) == (("anonymous", True), ("anonymous", False))
    assert [one["client_id"] for one in api.as_user(**NAMESAKE).get(SESSIONS)] == ["named"]
    conn = menzil.amqp()
    conn.call(conn.channel(), "queue.declare", queue="q", durable=True)
    conn.call(1, "queue.bind", queue="q", exchange="amq.topic", routing_key="t")
    menzil.mqtt().publish("t", b"", 1)
    assert conn.call(1, "basic.get", queue="q").props["headers"]["x-mqtt-user"] == "anonymous"


@pytest.mark.parametrize("login, is_owner", [({}, True), (NAMESAKE, False)])
def test_an_anonymous_session_of_release_0_1_0_is_not_given_to_a_new_user(tmp_path, login, is_owner):
    with upgraded("anonymous", tmp_path) as menzil:
        add_namesake(menzil.api())
        menzil.crash()
        client = menzil.mqtt("device", present=is_owner, **durable(4), **login)
        assert client.payloads(is_owner) == [b"stored"] * is_owner
        client.silence()


def test_a_user_of_release_0_1_0_keeps_its_session_and_still_restricts_anonymous_clients(tmp_path):
    with upgraded("anonymous-user", tmp_path) as menzil:
        menzil.api().put("user-limits/anonymous/max-channels", {"value": 9})
        assert puback(menzil.mqtt(level=5), "t") == 0x87
        for client_id, login in ("device", {}), ("named", NAMESAKE):
            assert menzil.mqtt(client_id, present=True, **durable(4), **login).payloads(1) == [b"stored"]
        menzil.crash()
        assert puback(menzil.mqtt(level=5), "t") == 0x87
        menzil.mqtt("device", present=False, **durable(4), **NAMESAKE)
        menzil.mqtt("named", present=False, **durable(4))
