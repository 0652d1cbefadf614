"""The queues and sessions of a client that the broker refuses do not expire."""

import base64
import hashlib
import json
import time

import pytest

import rawamqp
import rawmqtt
from cluster import Cluster
from conftest import declare
from mqtt_node import node as start_node, user_entry  # noqa: F401
from support.cluster_traffic import move
from support.expiry import (  # noqa: F401
    EXPIRY_SECONDS, LOGIN, broker, expire_all, fill, outlast_expiry, permit, queues, session,
)
from support.polling import until
from support.stops import amqp, binary  # noqa: F401
from test_oauth2 import issuer  # noqa: F401

HOUR = {"x-expires": 3_600_000}


def on_hold(api):
    listed = api.get("queues") + api.get("mqtt/sessions")
    return {one.get("client_id") or one["name"] for one in listed if one["on_hold"]}


@pytest.mark.parametrize("cause", ["configure", "max-connections", "max-channels"])
def test_a_refusal_renews_only_the_queues_that_the_user_has_read(broker, amqp, cause):  # noqa: F811
    conn = amqp(broker, **LOGIN)
    for queue in "read", "declared":
        fill(conn, queue)
    conn.call(1, "basic.get", queue="read")
    conn.abort()
    if cause == "configure":
        permit(broker, configure="^$")
    else:
        broker.api("PUT", f"user-limits/app/{cause}", {"value": 0})
    expire_all(broker, EXPIRY_SECONDS * 1000)

    def is_other_expired():
        with pytest.raises((rawamqp.ChannelClosed, rawamqp.ConnectionClosed)):
            declare(amqp(broker, **LOGIN), 1, "replies")
        return "declared" not in queues(broker)

    until(is_other_expired, "the expiry of the other queue")
    assert queues(broker) == {"read": 1}
    until(lambda: not queues(broker), "the expiry after the last refusal")


def abandon(conn, queue):
    declare(conn, 1, queue, arguments=HOUR)
    conn.call(1, "basic.get", queue=queue)
    conn.abort()


def is_refused(conn, queue):
    try:
        declare(conn, 1, queue)
    except (rawamqp.ChannelClosed, rawamqp.ConnectionClosed):
        return True
    finally:
        conn.abort()
    return False


def test_abandoned_queues_expire_while_max_queues_refuses_their_user(broker, amqp):  # noqa: F811
    abandon(amqp(broker, **LOGIN), "old")
    broker.api("PUT", "vhost-limits/%2F/max-queues", {"value": 1})
    assert is_refused(amqp(broker, **LOGIN), "new")
    expire_all(broker, EXPIRY_SECONDS * 1000)
    until(lambda: not is_refused(amqp(broker, **LOGIN), "new"), "room for the queue")


def test_a_queue_that_only_refusals_keep_is_reported_until_a_new_one_replaces_it(broker, amqp):  # noqa: F811
    permit(broker, configure="^(old|new)$")
    abandon(amqp(broker, **LOGIN), "old")
    expire_all(broker, EXPIRY_SECONDS * 1000)

    def is_reported():
        return any(one["kind"] == "on_hold" for one in broker.api("GET", "doctor")["findings"])

    until(lambda: is_refused(amqp(broker, **LOGIN), "other") and is_reported(), "the finding")
    abandon(amqp(broker, **LOGIN), "new")
    until(lambda: is_refused(amqp(broker, **LOGIN), "other") and "old" not in queues(broker), "the expiry")
    assert "new" in queues(broker)


def test_a_new_queue_does_not_replace_one_on_which_its_reader_is_refused(broker, amqp):  # noqa: F811
    for queue in "wanted", "old":
        abandon(amqp(broker, **LOGIN), queue)
    permit(broker, configure="^new$")
    expire_all(broker, EXPIRY_SECONDS * 1000)

    def is_reported():
        return any(one["kind"] == "on_hold" for one in broker.api("GET", "doctor")["findings"])

    until(lambda: is_refused(amqp(broker, **LOGIN), "wanted") and is_reported(), "the finding")
    abandon(amqp(broker, **LOGIN), "new")
    until(lambda: is_refused(amqp(broker, **LOGIN), "wanted") and "old" not in queues(broker), "the expiry")
    assert "wanted" in queues(broker)


@pytest.mark.parametrize("cause", ["will", "max-connections"])
def test_a_refused_connect_renews_only_the_session_of_its_owner(start_node, cause):  # noqa: F811
    server = start_node(user_entry("app", password="secret") + user_entry("other", password="secret"))
    api = server.api()
    server.mqtt("device", 5, **session(3600), **LOGIN).disconnect()
    for user in "app", "other":
        if cause == "will":
            api.put(f"permissions/%2F/{user}", {"configure": ".*", "write": "^$", "read": ".*"})
        else:
            api.put(f"user-limits/{user}/max-connections", {"value": 0})

    def expiry_after_refusal(**login):
        assert server.knock("device", will=("will", b"gone", 1, False), **session(3600), **LOGIN | login)
        return api.get("mqtt/sessions")[0].get("expires_at")

    until(lambda: api.get("mqtt/sessions")[0].get("expires_at"), "the disconnect")
    before = api.get("mqtt/sessions")[0]["expires_at"]
    time.sleep(1)
    assert expiry_after_refusal(password="wrong") == expiry_after_refusal(user="other") == before
    until(lambda: expiry_after_refusal() > before, "the renewal")


def test_refused_connects_do_not_postpone_a_will(start_node):  # noqa: F811
    server = start_node(user_entry("app", password="secret"))
    api = server.api()
    api.put("queues/%2F/wills", {"durable": True})
    api.post("bindings/%2F/e/amq.topic/q/wills", {"routing_key": "will"})
    will = ("will", b"gone", 1, False, b"\x18" + (3).to_bytes(4))
    server.mqtt("device", 5, will=will, **session(3600), **LOGIN).abort()
    api.put("user-limits/app/max-connections", {"value": 0})
    until(lambda: server.knock("device", **LOGIN) and api.get("queues/%2F/wills")["messages"], "the will")


def test_queues_first_read_with_a_cleared_password_are_on_hold_after_a_crash(broker, amqp):  # noqa: F811
    conn = amqp(broker, **LOGIN)
    broker.ctl("clear_password", "app")
    for queue, method in ("polled", "basic.get"), ("consumed", "basic.consume"):
        declare(conn, 1, queue, arguments=HOUR)
        conn.call(1, method, queue=queue)
    declare(conn, 1, "unread", arguments=HOUR)
    broker.kill()
    broker.start()
    assert on_hold(broker.api()) == {"polled", "consumed"}


def test_a_policy_that_adds_an_expiry_holds_the_queues_read_with_a_cleared_password(broker, amqp):  # noqa: F811
    conn = amqp(broker, **LOGIN)
    broker.ctl("clear_password", "app")
    for queue in "consumed", "unread":
        declare(conn, 1, queue)
    conn.call(1, "basic.consume", queue="consumed")
    broker.ctl("set_policy", "expiry", ".*", '{"expires": 3600000}')
    declare(conn, 1, "later")
    broker.kill()
    broker.start()
    assert on_hold(broker.api()) == {"consumed"}


def test_a_cleared_password_begins_holds_also_for_clients_that_leave_later(broker, amqp):  # noqa: F811
    conn = amqp(broker, **LOGIN)
    for queue in "idle", "polled":
        declare(conn, 1, queue, arguments=HOUR)
        conn.call(1, "basic.get", queue=queue)
    online, offline = (rawmqtt.Client.connect(*broker.address("mqtt"), name, clean=False, **LOGIN)
                       for name in ("online", "offline"))
    offline.disconnect()
    broker.ctl("clear_password", "app")
    conn.call(1, "basic.get", queue="polled")
    assert "idle" in on_hold(broker.api())
    online.ping()
    online.disconnect()
    conn.abort()
    until(lambda: on_hold(broker.api()) == {"idle", "polled", "online", "offline"}, "the holds")


@pytest.mark.parametrize("cause", ["transfer", "kill"])
def test_a_login_with_a_cleared_password_ends_no_hold_on_the_next_leader(amqp, cause):  # noqa: F811
    with Cluster(3, [], binary()) as cluster:
        entry, other = cluster.followers()
        entry.api("PUT", "users/app", {"password": "secret", "tags": ""})
        permit(entry)
        cluster.wait_until_replicated()
        conn = amqp(entry, **LOGIN)
        for queue, method in ("polled", "basic.get"), ("consumed", "basic.consume"):
            declare(conn, 1, queue, arguments=HOUR)
            conn.call(1, method, queue=queue)
        device = rawmqtt.Client.connect(*entry.address("mqtt"), "device", clean=False, **LOGIN)
        entry.ctl("clear_password", "app")
        held = {"polled", "consumed", "device"}
        until(lambda: on_hold(entry.api()) == held, "the holds")
        conn.call(1, "basic.get", queue="polled")
        cluster.wait_until_replicated()
        leader = cluster.leader()
        if cause == "transfer":
            move("/", other)
        else:
            leader.kill()
        until(lambda: cluster.leader() is not leader, "the next leader")
        conn.call(1, "basic.get", queue="polled")
        device.subscribe(("a", 1))
        assert on_hold(entry.api()) == held


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("has_backend", [False, True])
def test_users_removed_from_the_settings_get_holds(start_node, issuer, has_backend, restarts):  # noqa: F811
    common = issuer.settings if has_backend else ""
    server = start_node(common + user_entry("app", password="secret"))
    server.api().put("users/admin", {"password": "secret", "tags": "administrator"})
    logins = {"app": "secret", "guest": "guest"} | ({"external": issuer.token()} if has_backend else {})
    for user, password in logins.items():
        with server.amqp(user=user, password=password) as conn:
            declare(conn, conn.channel(1), user, arguments=HOUR)
            conn.call(1, "basic.get", queue=user)
        server.mqtt(f"{user}-device", clean=False, user=user, password=password).disconnect()
    server.configure("guest = false\n" + common)
    if restarts:
        server.crash()
    else:
        server.reload()
    assert on_hold(server.api().as_user("admin", "secret")) == {"app", "guest", "app-device", "guest-device"}


@pytest.mark.parametrize("has_backend", [False, True])
def test_a_session_that_the_files_refuse_is_put_on_hold(start_node, issuer, has_backend, tmp_path):  # noqa: F811
    salt = bytes(12)
    secret = {"salt": base64.b64encode(salt).decode(), "iterations": 101,
              "password": base64.b64encode(hashlib.pbkdf2_hmac("sha512", b"secret", salt, 101)).decode()}

    def write(file, **users):
        clients = [{"username": user, "roles": [], **secret, **more} for user, more in users.items()]
        (tmp_path / file).write_text(json.dumps({"clients": clients, "roles": [], "groups": []}))

    write("a", disabled={}, renamed={}, moved={}, kept={})
    write("b", moved={})
    listeners = "".join(f'[mqtt_listeners.{name}]\naddress = "127.0.0.1:0"\n'
                        f'dynamic_security_file = "{tmp_path / name}"\n' for name in "ab")
    server = start_node((issuer.settings if has_backend else "") + listeners)
    for user in "disabled", "renamed", "moved", "kept":
        server.mqtt(user, at="a", clean=False, user=user, password="secret").disconnect()
    until(lambda: not server.api().get("connections"), "the disconnects")
    write("a", disabled={"disabled": True}, renamed={"clientid": "other"}, kept={})
    server.reload()
    assert on_hold(server.api()) == {"disabled", "renamed", "moved"}


def test_deleting_a_stored_user_spares_the_sessions_that_moved_to_a_backend(start_node, issuer):  # noqa: F811
    server = start_node(issuer.settings)
    server.api().put("users/alice", {"password": "secret", "tags": ""})
    server.api().put("permissions/%2F/alice", dict.fromkeys(("configure", "write", "read"), ".*"))
    for name in "moved", "stored":
        client = server.mqtt(name, clean=False, user="alice", password="secret")
        client.subscribe(("a", 1))
        client.disconnect()
    server.mqtt("moved", clean=False, present=True, user="alice", password=issuer.token()).disconnect()
    server.crash()
    server.api().delete("permissions/%2F/alice")
    server.api().delete("users/alice")
    server.mqtt("publisher").publish("a", b"kept", 1)
    assert [one["client_id"] for one in server.api().get("mqtt/sessions") if one["user"] == "alice"] == ["moved"]
    assert not on_hold(server.api())
    assert server.mqtt("moved", clean=False, user="alice", password=issuer.token()).message().payload == b"kept"


def test_a_temporary_redirection_executes_the_input_and_expires_no_session(start_node):  # noqa: F811
    server = start_node(mqtt_publishes_per_second=2)
    api = server.api()
    api.put("queues/%2F/q", {"durable": True})
    api.post("bindings/%2F/e/amq.topic/q/q", {"routing_key": "a"})
    client = server.mqtt("online", 5, **session(EXPIRY_SECONDS))
    # Fifty small writes exceed the congestion window, so some could still be in the client's kernel at the reload.
    client.sock.sendall(rawmqtt.packet(0x30, b"\0\1a\0x") * 50)
    server.mqtt("offline", 5, **session(EXPIRY_SECONDS)).disconnect()
    server.reload('mqtt_redirect = "temporary"\nmqtt_server_reference = "127.0.0.1:1"\n')
    assert client.closed() == 0x9C
    assert api.get("queues/%2F/q")["messages"] == 50
    outlast_expiry()
    assert len(api.get("mqtt/sessions")) == 2
    server.reload("")
    until(lambda: not api.get("mqtt/sessions"), "the expiry of the sessions")
