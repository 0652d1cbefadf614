"""The back-ends behind features, against a web service and OpenLDAP. See CONTRIBUTING.md.

Of a binary without the feature all that is seen is that it says so.
"""

import json
import select
import socket
import threading

from support import ldap_directory
import pytest
from mqtt_node import node, puback, user_entry  # noqa: F401
from support.failover import Scene, configured_cluster
from support.logins import outcomes
from tls_fixtures import complaint, dial, logs_in, may, pki  # noqa: F401
from web_service import web_service

import rawamqp
import rawmqtt
import rawresp

PATTERN = 'user_dn_pattern = "uid=${username},o=acme"\n'
RIGHTS = """scopes = ["configure:*/{username}.*"]
groups."cn=ops,o=acme" = ["tag:monitoring", "configure:*/*"]
groups."cn=gone,o=acme" = ["tag:administrator"]
"""


def needs(backend, folder):
    if "does not include it" in complaint(folder, f'auth_backends = ["{backend}"]'):
        pytest.skip(f"built without auth-{backend}: `make backends` runs it")


@pytest.mark.parametrize("backend, table", [("http", "[auth_http]"), ("ldap", "ldap.servers")])
def test_what_is_missing_is_named(tmp_path, backend, table):
    said = complaint(tmp_path, f'auth_backends = ["internal", "{backend}"]')
    assert f"--features auth-{backend}" in said or table in said


@pytest.mark.parametrize("method", ["post", "get"])
def test_a_web_service_decides(node, pki, tmp_path, method):
    needs("http", tmp_path)
    asked, over, alice = [], threading.Event(), {"user": "alice", "password": "p&w =ü"}
    odd = {"fails": (500, "allow"), "mumbles": "allowed", "floods": "allow" + " " * 2**20, "hangs": "allow"}

    def answer(path, form):
        asked.append((path, form))
        if form["username"] == "hangs":
            over.wait()
        if path == "/user":
            is_right = form.get("password") in (None, alice["password"])
            return odd.get(form["username"], "allow management" if is_right else "deny wrong")
        return "deny" if "secret" in form.values() else "allow"

    with web_service(pki, answer) as url:
        paths = "".join(f'{kind}_path = "{url}/{kind}"\n' for kind in ["user", "vhost", "resource", "topic"])
        broker = node(f'[auth_http]\nhttp_method = "{method}"\n{paths}', auth_backends="http,internal", auth_ca=pki.ca,
                      auth_timeout_seconds=2, virtual_hosts="/,secret", resp="127.0.0.1:0")
        with broker.amqp(**alice) as conn:
            assert [may(conn, "queue.declare", queue=name, durable=True) for name in ("q", "secret")] == [True, False]
            assert [may(conn, "queue.bind", queue="q", exchange="amq.topic", routing_key=key)
                    for key in ("open", "secret")] == [True, False]
            channel, before = conn.channel(), len(asked)
            for _ in range(100):
                conn.publish(channel, "", "q")
            assert conn.call(channel, "queue.declare", queue="q", durable=True).message_count == 100
            assert len(asked) == before + 1
        common = {"username": "alice", "vhost": "/", "tags": "management"}
        assert ("/vhost", common | {"ip": "127.0.0.1"}) in asked
        assert ("/resource", common | {"resource": "queue", "name": "q", "permission": "configure"}) in asked
        with pytest.raises(rawamqp.ConnectionClosed, match="530"):
            broker.amqp(**alice, vhost="secret")
        client = broker.mqtt("c", 5, **alice)
        assert [puback(client, topic) for topic in ("open", "secret")] == [0, 0x87]
        assert list(client.subscribe(("open", 0), ("secret", 0))) == [0, 0x87]
        client.publish("open", b"heard")
        assert client.message().payload == b"heard"
        bus = rawresp.Client(broker.place("resp"))
        bus.sock.sendall(rawresp.request("AUTH", *alice.values())
                         + b"PUBLISH secret x\nPUBLISH open x\nSUBSCRIBE open secret\nSUBSCRIBE open\n")
        replies = [one.text[:6] if isinstance(one, rawresp.Error) else one for one in bus.until_pong()]
        assert replies == ["OK", "NOPERM", 1, "NOPERM", [b"subscribe", b"open", 1]]
        assert broker.api().as_user(*alice.values()).get("whoami")["tags"] == ["management"]
        rights = [broker.api().as_user(*alice.values()).get("rights/%2F", queue=name) for name in ("q", "secret")]
        assert [one["read"] for one in rights] == [True, False]
        for user, password in [("alice", "wrong"), ("alice", ""), *((user, "x") for user in odd)]:
            assert not logs_in(broker, 320 if user in odd else 403, user=user, password=password), user
        over.set()
    assert logs_in(broker), "the next of the chain, while the first is away"
    assert broker.knock(**alice).reason == 0x88
    assert "p&w" not in broker.logged() and "p%26w" not in broker.logged()


@pytest.mark.parametrize("failing", ["/user", "/vhost"])
def test_a_failing_web_service_is_no_refusal(node, pki, tmp_path, failing):
    needs("http", tmp_path)
    with web_service(pki, lambda path, _: (500, "") if path == failing else "allow management") as url:
        paths = "".join(f'{kind}_path = "{url}/{kind}"\n' for kind in ["user", "vhost", "resource"])
        broker = node(f"[auth_http]\n{paths}", auth_backends="http", auth_ca=pki.ca)
        assert outcomes(broker, "ada", "pw") == [320, 3, 503]


def service_paths(url):
    return "[auth_http]\n" + "".join(f'{kind}_path = "{url}/{kind}"\n' for kind in ["user", "vhost", "resource"])


def test_a_web_service_gets_the_session_over_one_connection_with_a_client_certificate(node, pki, tmp_path):
    needs("http", tmp_path)
    logins, connections = [], []

    def answer(path, form):
        if path == "/user":
            logins.append(form)
        return "allow"

    with web_service(pki, answer, client_ca=pki.ca, connections=connections) as url:
        settings = f'{service_paths(url)}ca = "{pki.ca}"\n'
        assert not logs_in(node(settings, auth_backends="http"), 320)
        assert "both certificate and key" in complaint(
            tmp_path, f'auth_backends = ["http"]\n{settings}key = "{pki.guest}.key"')
        broker = node(f'{settings}certificate = "{pki.guest}.pem"\nkey = "{pki.guest}.key"', auth_backends="http",
                      virtual_hosts="/,plant", tls_client_ca=pki.ca, tls_login_from="common_name",
                      mqtt_certificate_login="true", **pki.settings)
        assert broker.knock("d1", user="plant:ada", password="pw").reason == 0
        assert broker.knock("d2", sock=dial(broker, "mqtt-tls", pki.context(pki.guest))).reason == 0
        assert logins == [{"username": "ada", "password": "pw", "vhost": "plant", "client_id": "d1"},
                          {"username": "guest", "vhost": "/", "client_id": "d2"}]
        assert len(connections) == 1
        socket.socket.shutdown(connections[0], socket.SHUT_RDWR)
        assert logs_in(broker), "a connection that the service closed is replaced"


def test_a_request_that_cannot_be_checked_closes_its_connection(node, pki, tmp_path):
    needs("http", tmp_path)
    is_down = threading.Event()
    with web_service(pki, lambda *_: (500, "") if is_down.is_set() else "allow") as url:
        broker = node(service_paths(url), auth_backends="http", auth_ca=pki.ca)
        client = broker.mqtt("c", 5, user="ada", password="pw")
        with broker.amqp() as conn:
            assert may(conn, "queue.declare", queue="known", durable=True)
            is_down.set()
            assert may(conn, "queue.declare", queue="known", durable=True)
            client.publish("t", qos=1, wait=False)
            with pytest.raises(rawamqp.ConnectionClosed, match="320"):
                conn.call(conn.channel(), "queue.declare", queue="q", durable=True)
            assert client.expect(rawmqtt.DISCONNECT)[0] == 0x8B
        is_down.clear()
        with broker.amqp() as conn:
            assert may(conn, "queue.declare", queue="q", durable=True)


@pytest.fixture
def slapd(pki, tmp_path):
    needs("ldap", tmp_path)
    with ldap_directory.serve(tmp_path, ldap_directory.server_certificate(pki.folder)) as urls:
        yield urls


def searching(folder):
    (folder / "password").write_text("secret\n")
    return f'dn_lookup_base = "o=acme"\nbind_dn = "uid=bob,o=acme"\nbind_password_file = "{folder}/password"\n'


@pytest.mark.parametrize("way", ["plain", "starttls", "ldaps"])
def test_a_directory_decides(node, pki, slapd, tmp_path, way):
    how = {"plain": PATTERN, "starttls": PATTERN + "use_starttls = true\n", "ldaps": searching(tmp_path)}[way]
    settings = f'[ldap]\nservers = ["ldap://127.0.0.1:1", "{slapd[way == "ldaps"]}"]\n{how}{RIGHTS}'
    broker = node(settings, auth_backends="ldap,internal", auth_ca=pki.ca)
    for user, rights in [("alice", [True, True]), ("bob", [True, False]), ("doe, j (x)", [False, False])]:
        with broker.amqp(user=user, password="secret") as conn:
            assert [may(conn, "queue.declare", queue=name, durable=True) for name in ("bob.q", "q")] == rights
    assert broker.api().as_user("alice", "secret").get("whoami")["tags"] == ["monitoring"]
    assert broker.knock(user="alice", password="secret").reason == 0
    for user, password in [("alice", "wrong"), ("alice", ""), ("al*", "secret"), ("alice)(uid=*", "secret"), ("", "")]:
        assert not logs_in(broker, user=user, password=password), user
    assert logs_in(broker)
    assert logs_in(node(settings, auth_backends="ldap"), 320, user="bob", password="secret") == (way == "plain"), \
        "without auth_ca its certificate is a stranger's"


def test_only_a_directory_in_auth_unverified_may_have_any_certificate(node, slapd):
    settings = f'[ldap]\nservers = ["{slapd[1]}"]\n{PATTERN}{RIGHTS}'
    assert logs_in(node(settings, auth_backends="ldap", auth_unverified="ldap"), user="bob", password="secret")
    broker = node(settings, auth_backends="ldap", auth_unverified="auth_http")
    assert not logs_in(broker, 320, user="bob", password="secret")


def test_groups_are_searched_by_the_account_that_is_named_for_them(node, slapd):
    def tags(setting):
        broker = node(f'[ldap]\nservers = ["{slapd[0]}"]\n{PATTERN}{setting}\n{RIGHTS}', auth_backends="ldap")
        return ldap_directory.tags(broker.api(), "alice") or set()

    assert "monitoring" in tags('group_bind_dn = "uid=bob,o=acme"\ngroup_bind_password = "secret"')
    assert "monitoring" in tags('group_bind = "as_user"')
    assert "monitoring" not in tags('group_bind = "anon"')


def test_a_directory_login_continues_on_the_next_leader(slapd, tmp_path):
    settings = f'auth_backends = ["ldap", "internal"]\n[ldap]\nservers = ["{slapd[0]}"]\n{PATTERN}{RIGHTS}'
    with configured_cluster(tmp_path, settings) as cluster, (scene := Scene(cluster)).cleanup:
        conns = [scene.amqp(node, user="bob", password="secret") for node in (scene.leader, scene.third)]
        for change in lambda: scene.move(scene.entry), scene.kill_leader:
            change()
            cluster.leader()
            for conn in conns:
                assert [may(conn, "queue.declare", queue=name, durable=True) for name in ("bob.q", "q")] == [True, False]


def test_proof_and_rights_from_different_places(node, pki, slapd, tmp_path):
    settings = f'[ldap]\nservers = ["{slapd[0]}"]\n{searching(tmp_path)}{RIGHTS}' + user_entry("bob")
    broker = node(settings, auth_backends="ldap+internal,internal+ldap")
    assert not logs_in(broker, user="alice", password="secret")
    for password, is_allowed in [("secret", True), ("pw", False)]:
        with broker.amqp(user="bob", password=password) as conn:
            assert may(conn, "queue.declare", queue="q", durable=True) == is_allowed
    broker = node(settings, **pki.settings, auth_backends="ldap", tls_client_ca=pki.ca, tls_login_from="common_name",
                  amqp_mechanisms="EXTERNAL")
    assert logs_in(broker, sock=dial(broker, "amqp-tls", pki.context(pki.guest)), mechanism="EXTERNAL")


def test_other_spellings_of_a_name_bring_no_more_guesses(node, slapd):
    broker = node(f'[ldap]\nservers = ["{slapd[0]}"]\n{PATTERN}{RIGHTS}', auth_backends="ldap", login_failures_max=2)
    tries = [("BOB", "secret"), ("Bob", "1"), ("bob ", "2"), ("boB", "secret")]
    assert [logs_in(broker, user=user, password=password) for user, password in tries[:3]] == [True, False, False]
    assert not logs_in(broker, 320, user=tries[3][0], password=tries[3][1])


def lookup_settings(servers, tag_of_group):
    keys = {"servers": servers, "scopes": ["tag:management"], **ldap_directory.LOOKUP,
            **{f'groups."{group}"': [f"tag:{tag}"] for group, tag in tag_of_group.items()}}
    return "[ldap]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items())


def test_users_look_up_their_own_entry_and_nested_groups_count(node, pki, slapd):
    groups = {**ldap_directory.TAG_OF_GROUP, ldap_directory.REFERRED_GROUP: "administrator"}
    broker = node(lookup_settings([slapd[1]], groups) + f'ca = "{pki.ca}"', auth_backends="ldap")
    ldap_directory.assert_logins(broker.api())
    broker = node(lookup_settings([slapd[0]], {"cn=level8,o=acme": "near", "cn=level9,o=acme": "far"}),
                  auth_backends="ldap")
    assert ldap_directory.tags(broker.api(), "erin") == {"management", "near"}


def test_a_server_that_hangs_is_skipped(node, slapd):
    with socket.create_server(("127.0.0.1", 0)) as hanging:
        servers = [f"ldap://127.0.0.1:{hanging.getsockname()[1]}", slapd[0]]
        broker = node(lookup_settings(servers, ldap_directory.TAG_OF_GROUP), auth_backends="ldap", auth_timeout_seconds=8)
        ldap_directory.assert_logins(broker.api())
        assert f"server={servers[0]}" in broker.logged()
        hanging.accept()[0].close()
        assert not select.select([hanging], [], [], 0)[0], "later logins begin with the other server"


def test_an_anonymous_lookup_with_a_client_certificate(node, pki, tmp_path):
    needs("ldap", tmp_path)
    tls = f"{ldap_directory.server_certificate(pki.folder)}TLSCACertificateFile {pki.ca}\nTLSVerifyClient demand\n"
    with ldap_directory.serve(tmp_path, tls, anonymous="read") as (_, ldaps):
        settings = lookup_settings([ldaps], ldap_directory.TAG_OF_GROUP) + f'dn_lookup_bind = "anon"\nca = "{pki.ca}"\n'
        assert not logs_in(node(settings, auth_backends="ldap"), 320, user="dave", password="secret")
        api = node(f'{settings}certificate = "{pki.guest}.pem"\nkey = "{pki.guest}.key"', auth_backends="ldap").api()
        assert ldap_directory.tags(api, "dave") == {"management", "policymaker"}
        assert ldap_directory.tags(api, "dave", "wrong") is None
        assert ldap_directory.tags(api, "frank") is None


def test_the_password_for_searches_in_any_encoding(node, slapd, tmp_path):
    head = f'[ldap]\nservers = ["{slapd[0]}"]\n{RIGHTS}'
    settings = head + searching(tmp_path)
    for content in "secret\r\n".encode("utf-16"), "secret \r\r".encode("utf-8-sig"):
        (tmp_path / "password").write_bytes(content)
        assert logs_in(node(settings, auth_backends="ldap"), user="alice", password="secret")
    inline = head + 'dn_lookup_base = "o=acme"\nbind_dn = "uid=bob,o=acme"\nbind_password = "secret"'
    assert logs_in(node(inline, auth_backends="ldap"), user="alice", password="secret")
    (tmp_path / "password").write_bytes(b"s\xe9cret")
    assert "password:1: the line is not valid UTF-8" in complaint(tmp_path, f'auth_backends = ["ldap"]\n{settings}')
