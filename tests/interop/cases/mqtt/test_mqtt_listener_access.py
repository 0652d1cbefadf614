"""Mount points, files for each listener and dynamic security. Mosquitto too must pass the cases with `start`."""

import contextlib
import json

import pytest

import rawmqtt
from command_line import menzil
from mqtt_node import node, puback  # noqa: F401
from support.neighbours import HOST
from support.real_mosquitto import (
    connect, dynamic_security_plugin, hashed, is_admitted, mosquitto, password_file, reserved_ports, resume,
    unsubscribe,
)

DENIED = 0x87


@pytest.fixture
def ports():
    with reserved_ports(3) as reserved:
        yield reserved


@pytest.fixture(params=["mosquitto", "menzil"])
def start(request, node, tmp_path, ports):
    """Starts a broker whose last listener has the last of `ports`."""
    with contextlib.ExitStack() as running:
        if request.param == "menzil":
            yield node
        else:
            yield lambda text: running.enter_context(mosquitto(tmp_path, text, ports[-1]))


def listeners(ports, *sections):
    lines = (f"listener {port} {HOST}\n{section}\n" for port, section in zip(ports, sections, strict=True))
    return "per_listener_settings true\n" + "".join(lines)


def subscriber(port, topic_filter, user=None, **options):
    client = connect(port, "", user, **options)
    assert client.subscribe((topic_filter, 1)) == [1]
    return client


def topics_until_end(client):
    topics = []
    while (topic := client.message(finish=True).topic).split("/")[-1] != "end":
        topics.append(topic)
    return topics


OPEN = "allow_anonymous true"


def tenants(ports):
    return listeners(ports, f"{OPEN}\nmount_point a/", f"{OPEN}\nmount_point b/", OPEN)


def test_a_mount_point_confines_messages_wills_and_retained_messages(node, ports):
    """Mosquitto 2.0.20 passes this too. Debian's 2.0.11 leaves the mount point in the topics that it sends."""
    node(tenants(ports))
    a, _, root = ports
    outside = connect(root)
    for topic in "a/kept", "b/kept", "kept":
        outside.publish(topic, b"x", 1, retain=True)
    watchers = [subscriber(port, "#") for port in ports]
    assert watchers[0].message(finish=True).topic == "kept" and watchers[0].subscribe(("$SYS/broker/#", 1)) == [1]
    alias = rawmqtt.prop(0x23, 1, "h")
    dying = connect(a, will=("gone", b"", 1, False))
    dying.publish("$SYS/t", b"", 1, properties=alias)
    dying.publish("", b"." * 1_500_000, 1, properties=alias)
    dying.abort()
    assert [watchers[0].message(finish=True).topic for _ in range(3)] == ["$SYS/t", "$SYS/t", "gone"]
    for topic in "a/end", "b/end":
        outside.publish(topic, b"", 1)
    assert topics_until_end(watchers[0]) == [] and topics_until_end(watchers[1]) == ["kept"]
    assert topics_until_end(watchers[2])[3:] == ["a/$SYS/t", "a/$SYS/t", "a/gone"]


def test_shared_subscriptions_and_sessions_stay_within_a_mount_point(node, ports):
    server = node(tenants(ports))
    a, b, root = ports
    members, outside = [subscriber(port, "$share/g/#") for port in (a, b)], connect(root)
    session = resume(a, "device")
    session.subscribe(("#", 1))
    session.disconnect()
    for topic in "a", "a/", "a/1", "b/2", "a/end", "b/end":
        outside.publish(topic, b"", 1)
    assert [topics_until_end(one) for one in members] == [["1"], ["2"]]
    assert [unsubscribe(members[0], "$share/g/#") for _ in range(2)] == [0, 0x11]
    server.crash()
    session = resume(a, "device", present=True)
    assert topics_until_end(session) == ["1"]
    session.disconnect()
    connect(root).publish("a/secret", b"", 1)
    resume(b, "device", present=False).silence()
    assert server.knock().reason == DENIED


def with_own_files(ports, folder):
    for name, text in {"a": "user ada\ntopic a/#\n", "b": "user ada\ntopic b/#\nuser bob\ntopic b/#\n"}.items():
        (folder / f"{name}.acl").write_text(text)
    first, second = password_file(folder / "a.pw", ada="pw"), password_file(folder / "b.pw", ada="other", bob="pw")
    return listeners(ports, f"password_file {first}\nacl_file {folder}/a.acl",
                     f"password_file {second}\nacl_file {folder}/b.acl", OPEN)


def test_each_listener_has_its_own_users_and_rules(start, ports, tmp_path):
    start(with_own_files(ports, tmp_path))
    logins = [("ada", "pw"), ("ada", "other"), ("bob", "pw"), (None, None)]
    assert [[is_admitted(port, *login) for login in logins] for port in ports] == [
        [True, False, False, False], [False, True, True, False], [True] * 4]
    clients = [subscriber(ports[0], "#", "ada"), subscriber(ports[1], "#", "ada", password="other")]
    outside = connect(ports[2])
    for topic in "a/1", "b/2", "c/3", "a/end", "b/end":
        outside.publish(topic, b"", 1)
    assert [topics_until_end(one) for one in clients] == [["a/1"], ["b/2"]]
    assert [[puback(one, topic) for topic in ("a/x", "b/x")] for one in clients] == [[0, DENIED], [DENIED, 0]]


def test_users_and_sessions_of_one_listener_reach_no_other(node, ports, tmp_path):
    server = node(text := with_own_files(ports, tmp_path), guest="true")
    a, b, root = ports
    session = resume(a, "device", "ada")
    session.subscribe(("#", 1))
    session.disconnect()
    server.crash()
    for topic in "a/1", "b/1":
        connect(root).publish(topic, b"", 1)
    assert server.api().get("mqtt/sessions/%2F/device")["queued"] == 1
    resume(b, "device", "ada", password="other", present=False).silence()
    assert not is_admitted(server.mqtt_port, "ada") and not is_admitted(server.mqtt_port)
    with pytest.raises(Exception, match="(?i)refused|403|closed"):
        server.amqp(user="ada", password="pw")

    connected = connect(b, "", "bob")
    password_file(tmp_path / "b.pw", ada="other")
    server.reload()
    assert connected.closed() == DENIED
    assert "restart" in server.reload(text.replace(f"listener {a} ", "listener 0 "))
    assert puback(connect(a, "", "ada"), "b/x") == DENIED


def test_a_session_that_moves_gets_the_rules_of_its_new_listener(node, ports, tmp_path):
    users = f"password_file {password_file(tmp_path / 'pw', ada='pw')}"
    (tmp_path / "acl").write_text("user ada\ntopic public/#\n")
    server = node(listeners(ports, users, f"{users}\nacl_file {tmp_path}/acl", OPEN), guest="true")
    wide, narrow, root = ports
    session = resume(wide, "device", "ada")
    session.subscribe(("#", 1), ("$share/g/secret/#", 1))
    session.disconnect()
    outside = connect(root)
    outside.publish_all([("secret/1", b""), ("public/1", b""), ("public/end", b"")])
    delayed = "public/will", b"", 1, True, rawmqtt.prop(0x18, 999, "i")
    session = resume(narrow, "device", "ada", present=True, will=delayed)
    assert topics_until_end(session) == ["public/1"]
    session.disconnect(4)
    (tmp_path / "acl").write_text("user ada\ntopic read public/#\n")
    server.stop()
    server.start()
    connect(root).publish_all([("secret/2", b""), ("public/2", b"")])
    listed = server.api().get("mqtt/sessions/%2F/device")
    assert (listed["queued"], listed["will"]) == (1, False)
    assert resume(narrow, "device", "ada", present=True).message().topic == "public/2"


def acl(kind, topic, allow=True, priority=0):
    return {"acltype": kind, "topic": topic, "allow": allow, "priority": priority}


SEND, RECEIVE, PATTERN, LITERAL = "publishClientSend", "publishClientReceive", "subscribePattern", "subscribeLiteral"
SECURITY = {
    "defaultACLAccess": {SEND: False, RECEIVE: True, "subscribe": False, "unsubscribe": True},
    "anonymousGroup": "guests",
    "roles": [
        {"rolename": "all", "acls": [acl(SEND, "#"), acl(SEND, "$CONTROL/#"), acl(PATTERN, "#")]},
        {"rolename": "no-secrets", "acls": [
            acl(SEND, "s/#", False), acl(SEND, "s/ok", True, 5), acl(RECEIVE, "s/#", False),
            acl(PATTERN, "s/#", False, 9), acl(LITERAL, "s/+"), acl("unsubscribePattern", "p/#", False)]},
        {"rolename": "public", "acls": [acl(SEND, "p/+"), acl(PATTERN, "p/#")]},
    ],
    "groups": [
        {"groupname": "guests", "roles": [{"rolename": "public"}]},
        {"groupname": "careful", "roles": [{"rolename": "no-secrets"}], "clients": [
            {"username": "grouped", "priority": 1}, {"username": "tied"}, {"username": "admin", "priority": 9}]},
        {"groupname": "any", "roles": [{"rolename": "all"}],
         "clients": [{"username": "grouped"}, {"username": "tied"}]},
    ],
    "clients": [{"username": name, **hashed("pw"), **more} for name, more in {
        "admin": {"roles": [{"rolename": "all"}]},
        "ranked": {"roles": [{"rolename": "all"}, {"rolename": "no-secrets", "priority": 0}]},
        "grouped": {}, "tied": {}, "plain": {}, "off": {"disabled": True}, "bound": {"clientid": "only"},
    }.items()] + [{"username": "certified"}],
}


def secured(folder, ports, content=None, more=""):
    (folder / "security.json").write_text(json.dumps(content or SECURITY))
    plugin = f"{OPEN}\nplugin {dynamic_security_plugin()}\nplugin_opt_config_file {folder}/security.json\n{more}"
    return listeners(ports[1:], plugin, OPEN)


def test_dynamic_security_decides_by_priority(start, ports, tmp_path):
    start(secured(tmp_path, ports))
    port, root = ports[1:]
    logins = [("admin", "pw"), ("admin", "no"), ("off", "pw"), ("bound", "pw"), ("bound", "pw", "only"),
              ("certified", "pw"), ("unknown", "pw"), (None, None)]
    assert [is_admitted(port, *login) for login in logins] == [True, False, False, False, True, False, False, True]

    def allowed(user):
        client = connect(port, "", user)
        sends = [topic for topic in ("p/1", "p/1/2", "s/1", "s/ok", "$x") if puback(client, topic) != DENIED]
        filters = [one for one in ("#", "p/+", "s/#", "s/+", "s/1", "$SYS/x") if client.subscribe((one, 1)) == [1]]
        stays = unsubscribe(client, "p/+") == DENIED
        client.disconnect()
        return sends, filters, stays

    everything = ["p/1", "p/1/2", "s/1", "s/ok"], ["#", "p/+", "s/#", "s/+", "s/1", "$SYS/x"], True
    careful = ["p/1", "p/1/2", "s/ok"], ["#", "p/+", "s/+", "$SYS/x"], True
    assert {user: allowed(user) for user in ("admin", "ranked", "grouped", "tied", "plain", None)} == {
        "admin": everything, "tied": everything, "ranked": careful, "grouped": careful,
        "plain": ([], [], False), None: (["p/1"], ["p/+"], False)}
    outside = connect(root)
    outside.publish("s/kept", b"x", 1, retain=True)
    reader = subscriber(port, "#", "ranked")
    outside.publish_all([("s/1", b""), ("p/1", b""), ("end", b"")])
    assert topics_until_end(reader) == ["p/1"]


def test_dynamic_security_leaves_the_rest_to_the_other_files(start, ports, tmp_path):
    (tmp_path / "acl").write_text("user extra\ntopic e/#\nuser ranked\ntopic s/#\nuser plain\ntopic e/#\n")
    users = password_file(tmp_path / "pw", extra="pw", certified="pw", admin="other")
    start(secured(tmp_path, ports, more=f"password_file {users}\nacl_file {tmp_path}/acl"))
    assert is_admitted(ports[1], "certified") and not is_admitted(ports[1], "admin", "other")
    found = {user: [puback(connect(ports[1], "", user), topic) != DENIED for topic in ("e/1", "s/1")]
             for user in ("extra", "ranked", "plain")}
    assert found == {"extra": [True, False], "ranked": [True, False], "plain": [True, False]}


def test_an_unusable_entry_of_dynamic_security_costs_only_that_entry(node, ports, tmp_path):
    content = json.loads(json.dumps(SECURITY)) | {"anonymousGroup": "absent"}
    content["clients"] += [{"username": "typed", "disabled": "no", **hashed("pw")}, {"username": "plain"}, {}]
    content["clients"][0]["roles"].append({"rolename": "absent"})
    content["groups"][0]["clients"] = [{"username": "absent"}]
    content["roles"][0]["acls"] += [acl("send", "#"), {"acltype": SEND, "allow": True}]
    content["roles"][0]["acls"] += [acl(SEND, "x"), acl(SEND, "x", False, 5)]
    content["roles"].append(content["roles"][1])
    content["groups"][0]["roles"] = None
    server = node(secured(tmp_path, ports, content), guest="true")
    assert [is_admitted(ports[1], user) for user in ("admin", "typed", "plain")] == [True, False, False]
    assert [puback(connect(ports[1], "", user), "p/1") == DENIED for user in ("admin", None)] == [False, True]
    assert puback(connect(ports[1], "", "admin"), "x") == DENIED
    [finding] = [one for one in server.api().get("doctor")["findings"] if one["kind"] == "not_applied"]
    assert "without 8 items" in finding["text"] and 'client "admin": there is no role' in finding["text"]


def test_no_subscription_gets_past_dynamic_security(node, ports, tmp_path):
    server = node(secured(tmp_path, ports), guest="true")
    port, root = ports[1:]
    filters = ("$share/g/p/#", 1), ("$share/g/s/1", 1), ("$share/g/#", 1)
    assert connect(port, "", "ranked").subscribe(*filters) == [1, DENIED, DENIED]
    assert puback(connect(port, "", "admin"), "$CONTROL/dynamic-security/v1") == DENIED
    assert server.knock(at=f"port_{port}", will=("s/1", b"", 0, False)).reason == DENIED

    session = resume(root, "moving")
    session.subscribe(("s/#", 1), ("p/#", 1))
    session.disconnect()
    outside = connect(root)
    outside.publish_all([("s/1", b""), ("p/1", b""), ("p/end", b"")])
    assert topics_until_end(resume(port, "moving", present=True)) == ["p/1"]

    online, offline = subscriber(port, "s/1", "tied"), resume(port, "offline", "tied")
    offline.subscribe(("s/1", 1))
    offline.disconnect()
    disabled = connect(port, "", "admin")
    changed = json.loads(json.dumps(SECURITY))
    changed["groups"][2]["clients"], changed["clients"][0]["Disabled"] = [], True
    changed["roles"][1]["acls"] = []
    server.reload(secured(tmp_path, ports, changed))
    assert disabled.closed() == DENIED
    online.silence()
    outside.publish("s/1", b"", 1)
    online.silence()
    assert server.api().get("mqtt/sessions/%2F/offline")["queued"] == 0


@pytest.mark.parametrize("content, why", [
    ('{"clients": [', "invalid JSON"), ("[]", "expected an object"),
    ('{"roles": [{"rolename": "r", "acls": [{"acltype": "send", "topic": "a"}]}]}', '"send" is not an acltype'),
])
def test_a_bad_dynamic_security_file_stops_the_start(tmp_path, content, why):
    (tmp_path / "security.json").write_text(content)
    (tmp_path / "mosquitto.conf").write_text(
        f"listener 0 {HOST}\nplugin mosquitto_dynamic_security.so\nplugin_opt_config_file security.json\n")
    error = menzil("server", "--config", "mosquitto.conf", "--data-dir", "data", cwd=tmp_path, code=1)
    assert "security.json: " in error and why in error


@pytest.mark.parametrize("level", [3, 4])
def test_a_denied_publish_before_5_is_acknowledged_and_discarded(start, ports, tmp_path, level):
    (tmp_path / "acl").write_text("topic read #\ntopic write end\n")
    server = start(listeners(ports[1:], f"{OPEN}\nacl_file {tmp_path}/acl", OPEN))
    watcher, client = subscriber(ports[2], "#"), connect(ports[1], "old", level=level)
    for qos in 0, 1, 2:
        client.publish("denied", b"x", qos, retain=True)
    client.publish("end", b"", 1)
    assert topics_until_end(watcher) == []
    assert server is None or "publish denied" in server.logged()


@pytest.mark.parametrize("stays_connected", [True, False])
def test_a_refused_move_lifts_no_suspension(node, ports, tmp_path, stays_connected):
    """The first listener grants wide filters, and the second lets a client receive whatever it has subscribed to."""
    (tmp_path / "acl").write_text("topic p/#\n")
    plugin = secured(tmp_path, ports).removeprefix("per_listener_settings true\n")
    server = node(listeners(ports[:1], f"{OPEN}\nacl_file {tmp_path}/acl") + plugin, guest="true")
    session = resume(ports[0], "device")
    assert session.subscribe(("#", 1)) == [1]
    session = resume(ports[1], "device", present=True)
    if not stays_connected:
        session.disconnect()
    assert server.knock("device", at=f"port_{ports[0]}", clean=False, will=("s", b"", 0, False)).reason == DENIED
    assert puback(connect(ports[2]), "s/1") == 0x10
    session = resume(ports[0], "device", present=True)
    connect(ports[2]).publish("p/1", b"", 1)
    assert session.message().topic == "p/1"
