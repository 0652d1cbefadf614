"""Users and virtual hosts of a node of the case's own: beside the settings, over MQTT, after a crash."""

import base64
import hashlib
import os
import subprocess

import command_line
import pytest
from conftest import declare, get_all, put
from mqtt_fixtures import durable
from mqtt_node import node, puback, user_entry  # noqa: F401
from test_access import rabbit_hash

import management
import rawmqtt

ALL = {"configure": ".*", "write": ".*", "read": ".*"}
ADA = {"user": "ada", "password": "pw"}


def add_ada(api, vhost="%2F", tags="management"):
    api.put("users/ada", {"password_hash": rabbit_hash("sha256"), "tags": tags})
    api.put(f"permissions/{vhost}/ada", ALL)


def journal(menzil, verb):
    return subprocess.check_output([os.environ["INTEROP_BINARY"], "journal", verb, menzil.data], text=True)


def logs_in(menzil, user, password):
    return menzil.api(user, password).request("GET", "whoami").status == 200


def test_what_was_answered_is_on_disk(node):
    menzil = node()
    api = menzil.api()
    with menzil.killed_behind_a_slow_disk():
        api.put("users/ada", {"password": "pw", "tags": "management"})
        api.put("cluster-name", {"name": "north"})
        api.put("vhosts/new")
    assert logs_in(menzil, "ada", "pw")
    assert menzil.amqp(vhost="new").start.server_properties["cluster_name"] == "north"
    stored = api.get("users/ada")
    assert stored["hashing_algorithm"] == "argon2id"
    with menzil.killed_behind_a_slow_disk():
        api.delete("vhosts/new")
        api.delete("users/ada")
    assert not logs_in(menzil, "ada", "pw") and len(api.get("vhosts")) == 1
    menzil.stop()
    journal(menzil, "verify")
    dump = journal(menzil, "dump")
    assert "Catalogued section=user" in dump and "VirtualHostDeleted" in dump
    assert stored["password_hash"] not in dump + menzil.log_tail()


@pytest.mark.parametrize("crashes", [False, True])
def test_a_deleted_virtual_host_gives_its_space_back_and_leaves_nothing_to_the_next(node, until, crashes):
    menzil = node(segment_bytes="1 MiB", checkpoint_bytes="1 MiB", checkpoint_seconds=1)
    api = menzil.api()
    api.put("vhosts/old")
    conn = menzil.amqp(vhost="old")
    declare(conn, conn.channel(), "q")
    put(conn, "q", *[bytes(20_000)] * 400, bytes(2 << 20), props={"delivery_mode": 2})
    conn.call(1, "basic.get", queue="q")
    filled = sorted(menzil.data.glob("segment-*"))[:9]
    assert len(filled) == 9
    api.delete("vhosts/old")
    if crashes:
        menzil.crash()
    until(lambda: not any(one.exists() for one in filled), "segments are set free")
    api.put("vhosts/new")
    conn = menzil.amqp(vhost="new")
    declare(conn, conn.channel(), "q")
    declare(conn, 1, "brief", arguments={"x-expires": 1})
    until(lambda: len(api.get("definitions/new")["queues"]) == 1, "its timer runs")
    put(conn, "q", b"new", props={"delivery_mode": 2})
    menzil.crash()
    conn = menzil.amqp(vhost="new")
    assert get_all(conn, conn.channel(), "q") == [b"new"]
    assert [one["name"] for one in api.get("vhosts")] == ["/", "new"]


def test_the_settings_keep_their_users_and_the_catalog_may_narrow_them(node):
    menzil = node(user_entry("ada"))
    api, owner = menzil.api(), management.Api(menzil.data / "menzil.sock", user=None)
    api.put("vhosts/new")
    assert api.get("users/ada/permissions") == [{"user": "ada", "vhost": "/", **ALL}]
    for target in ("users/ada", "vhosts/%2F"):
        assert "setting" in api.request("DELETE", target).json["reason"]
    api.delete("permissions/%2F/ada")
    api.put("permissions/new/ada", ALL)
    api.put("users/guest", {"password": "other", "tags": "administrator,protected"})
    menzil.amqp(password="other")
    assert not logs_in(menzil, "guest", "guest")
    assert menzil.api("guest", "other").request("DELETE", "users/guest").status == 400
    owner.delete("users/guest")
    menzil.crash()
    assert not logs_in(menzil, "guest", "guest")
    assert owner.get("permissions") == [{"user": "ada", "vhost": "new", **ALL}]
    conn = menzil.amqp(vhost="new", **ADA)
    menzil.reload("")
    conn.expect_connection_close(320)
    for user in ("ada", "guest"):
        owner.put(f"users/{user}", {"tags": "management"})
        assert not logs_in(menzil, user, "")
    assert owner.get("permissions") == [], "a new user inherits nothing by its name"


@pytest.mark.parametrize("before, after", [("md5", "argon2id"), ("argon2id", "sha256")])
def test_a_setting_has_passwords_hashed_anew_at_login(node, until, before, after):
    menzil = node(password_rehash="true", password_hashing=after)
    menzil.api().put("users/ada", {"password": "pw", "hashing_algorithm": before, "tags": "management"})
    assert menzil.api().get("users/ada")["hashing_algorithm"].endswith(before)
    assert logs_in(menzil, "ada", "pw")
    until(lambda: menzil.api().get("users/ada")["hashing_algorithm"].endswith(after))
    menzil.crash()
    assert logs_in(menzil, "ada", "pw") and not logs_in(menzil, "ada", "other")


def test_guessing_is_limited_and_counted(node):
    menzil = node(login_failures_max=2)
    api = menzil.api()
    add_ada(api)
    tried = ["stale", "stale", "stale", "pw", "guess", "pw"]
    assert [menzil.knock(user="ada", password=one).reason for one in tried] == [0x86, 0x86, 0x86, 0, 0x86, 0x9F]
    assert not logs_in(menzil, "ada", "pw")
    attempts = "auth/attempts/" + api.get("nodes")[0]["name"]
    assert {"protocol": "mqtt", "auth_attempts": 6, "auth_attempts_succeeded": 1, "auth_attempts_failed": 5} in api.get(attempts)
    api.delete(attempts)
    assert logs_in(menzil, "ada", "pw")


def test_mqtt_clients_have_their_users_permissions(node):
    menzil = node()
    api, own = menzil.api(), r"^own\.{client_id}(\.|$)"
    add_ada(api)
    source, client, away = menzil.mqtt("s"), menzil.mqtt("c", 5, **ADA), menzil.mqtt("d", **ADA, **durable(5))
    assert client.subscribe(("news", 1), ("own/c/#", 1)) + away.subscribe(("news", 1)) == [1, 1, 1]
    away.disconnect()
    api.put("topic-permissions/%2F/ada", {"exchange": "amq.topic", "write": own, "read": own})
    assert puback(client, "own/d") == 0x87
    assert client.subscribe(("own/+", 1), ("$share/g/#", 1), ("$share/g/own/c/+", 1)) == [0x87, 0x87, 1]
    assert menzil.mqtt("#", 5, **ADA).subscribe(("own/#", 1)) == [0x87]
    assert menzil.mqtt(".", 5, **ADA).subscribe(("own/c", 1)) == [0x87]
    assert menzil.knock("w", will=("news", "gone", 0, False), **ADA).reason == 0x87
    back = menzil.mqtt("d", **ADA, **durable(5))
    assert puback(back, "own/d") == 0x10
    source.publish("news", b"no more", 1)
    source.publish("own/c", b"still", 1)
    assert client.payloads(1) == [b"still"]
    back.silence()
    api.put("permissions/%2F/ada", ALL | {"configure": "", "write": "^mqtt-"})
    assert puback(client, "own/c") == 0x87 and client.subscribe(("own/c", 1)) == [0x87]
    api.delete("permissions/%2F/ada")
    assert client.expect(rawmqtt.DISCONNECT)[0] == 0x87
    assert menzil.knock(**ADA).reason == 0x87


@pytest.mark.parametrize("how", ["permission", "cleared", "topic", "rule"])
def test_a_client_that_is_away_loses_a_will_that_is_forbidden(node, until, how):
    menzil = node()
    api = menzil.api()
    add_ada(api)
    for name, login in ("ada", ADA), ("other", {}):
        client = menzil.mqtt(name, will=("w", name, 1, False, rawmqtt.prop(0x18, 3600, "i")), **login, **durable(5))
        client.subscribe((name, 1))
        client.abort()
    until(lambda: not api.get("connections"))
    {"permission": lambda: api.put("permissions/%2F/ada", ALL | {"write": "^mqtt", "read": "^mqtt"}),
     "cleared": lambda: api.delete("permissions/%2F/ada"),
     "topic": lambda: api.put("topic-permissions/%2F/ada", {"exchange": "amq.topic", "write": "z", "read": "z"}),
     "rule": lambda: menzil.reload('[[mqtt_topics]]\nfilter = "#"\naccess = "readwrite"\nusers = ["anonymous"]')}[how]()
    if how == "rule":
        menzil.mqtt("waits for the disk, as a reload does not", **durable(5))
    menzil.crash()
    watcher = menzil.mqtt("w", 5)
    assert [puback(watcher, "ada"), puback(watcher, "other")] == [0x10, 0], "a revoked subscription collects nothing"
    watcher.subscribe(("w", 1))
    for name in "ada", "other":
        menzil.mqtt(name)
    assert watcher.payloads(1) == [b"other"], "the end of a session publishes the will that it has"


@pytest.mark.parametrize("wanted", ["t", "$share/g/t"])
def test_rights_that_are_back_before_the_client_cost_it_no_message(node, wanted):
    menzil = node()
    api, publisher = menzil.api(), menzil.mqtt("p")
    add_ada(api)
    client = menzil.mqtt("c", **ADA, **durable(5))
    client.subscribe((wanted, 1))
    client.disconnect()
    publisher.publish("t", b"before", 1)
    api.delete("permissions/%2F/ada")
    assert menzil.knock("c", **ADA, **durable(5)).reason == 0x87
    api.put("permissions/%2F/ada", ALL)
    publisher.publish("t", b"after", 1)
    assert menzil.mqtt("c", **ADA, **durable(5)).payloads(2) == [b"before", b"after"]


def test_an_mqtt_user_name_may_say_the_virtual_host(node):
    menzil = node()
    api, there = menzil.api(), {"user": "new:ada", "password": "pw"}
    api.put("vhosts/new")
    add_ada(api, "new")
    api.put("vhost-limits/new/max-connections", {"value": 1})
    menzil.mqtt("s").publish("t", b"of another", 1, retain=True)
    client = menzil.mqtt("c", will=("t", "gone", 1, True), **there, **durable(5))
    client.subscribe(("t", 1))
    client.silence()
    assert menzil.knock("other", **there).reason == 0x97
    api.delete("vhosts/new")
    client.expect(rawmqtt.DISCONNECT)


BAD = [
    ("users/u", {"tags": "", "pasword": "x"}, "pasword"),
    ("users/u", {"password": "x"}, "tags"),
    ("users/u", {"tags": 5}, "tags"),
    ("users/u", {"tags": "", "password_hash": "c2hvcnQ="}, "password_hash"),
    ("users/u", {"tags": "", "password": "x", "hashing_algorithm": "rot13"}, "hashing_algorithm"),
    ("users/u", {"tags": "", "limits": {"max-queues": 1}}, "max-queues"),
    ("users/" + "u" * 256, {"tags": ""}, "name"),
    ("vhosts/v", {"default_queue_type": "lazy"}, "default_queue_type"),
    ("vhosts/v", "{", "not_json"),
    ("permissions/%2F/ada", ALL | {"write": "["}, "write"),
    ("permissions/%2F/ada", ALL | {"read": "a{999}{999}"}, "read"),
    ("permissions/%2F/ada", {"read": "", "write": ""}, "configure"),
    ("permissions/%2F/u", ALL, "vhost_or_user_not_found"),
    ("topic-permissions/%2F/ada", {"exchange": "amq.topic", "write": "", "read": "("}, "read"),
    ("topic-permissions/%2F/ada", {"exchange": "amq.topik", "write": "", "read": ""}, "exchange"),
    ("vhost-limits/%2F/max-queues", {"value": "many"}, "value"),
    ("user-limits/ada/max-dogs", {"value": 1}, "max-dogs"),
    ("parameters/shovel/%2F/s", {"value": {}}, "src-uri"),
    ("parameters/spade/%2F/s", {"value": {}}, "component"),
    ("global-parameters/cluster_name", {"value": 5}, "cluster_name"),
]

OF_ADMINISTRATORS = [
    *[("GET", target, None) for target in ("users", "users/guest", "permissions", "definitions", "definitions/%2F")],
    *[("DELETE", target, None) for target in ("users/guest", "vhosts/%2F", "permissions/%2F/guest", "user-limits/ada/x",
                                              "topic-permissions/%2F/ada", "parameters/vhost-limits/%2F/limits")],
    ("PUT", "users/ada", {"tags": "administrator"}), ("PUT", "vhosts/v", {}), ("PUT", "permissions/%2F/ada", ALL),
    ("PUT", "vhost-limits/%2F/max-queues", {"value": 1}), ("POST", "definitions", {}), ("POST", "definitions/%2F", {}),
]


def test_bad_input_names_its_field_and_changes_nothing(node):
    menzil = node()
    api = menzil.api()
    add_ada(api, tags="monitoring,policymaker")
    before = api.get("definitions")
    for target, body, field in BAD:
        answer = api.request("PUT", target, body)
        assert answer.status == 400 and field in answer.json["reason"], (target, body, answer)
    for request in OF_ADMINISTRATORS:
        assert menzil.api(**ADA).request(*request).status == 401, request
    assert api.request("POST", "definitions", headers={"Content-Length": str(1 << 30)}).status == 413
    assert api.get("definitions") == before
    assert "control" in api.request("PUT", management.path("users", "a\nforged"), {"tags": ""}).json["reason"]
    api.put("users/a", {"tags": "b\nforged"})
    api.put(management.path("global-parameters", "a\nforged"), {"value": 1})
    assert "\nforged" not in menzil.log_tail()


def test_the_settings_make_no_virtual_host_with_a_control_character(tmp_path):
    words = ["--data-dir", tmp_path, *command_line.NO_PORTS, "--set", "segment_bytes=65536", "--set", "virtual_hosts=a\tb"]
    assert 'virtual_hosts: "a\\tb"' in command_line.menzil("server", *words, code=1)


def test_a_guess_that_is_as_long_as_a_token_is_limited_too(node, tmp_path):
    salt = b"twelve bytes"
    hashed = b"$".join(map(base64.b64encode, (salt, hashlib.pbkdf2_hmac("sha512", b"pw", salt, 101))))
    (tmp_path / "passwords").write_bytes(b"ada:$7$101$" + hashed)
    menzil = node(login_failures_max=2, mqtt_password_file=tmp_path / "passwords")
    # To HMAC these are the same keys as without their zeros.
    tried = [one.ljust(128, "\0") for one in ("pw", "one", "two", "pw")]
    assert [menzil.knock(user="ada", password=one).reason for one in tried] == [0, 0x86, 0x86, 0x9F]
