"""STOMP logins and permissions: the default user, browsers, certificates, proxies and revocation."""

import base64

import pytest

import management
import rawstomp
import tls_fixtures
from management import path
from mqtt_node import node  # noqa: F401
from support.stomp_clients import LISTENERS, bodies, drain, menzil, raw, stomp, web  # noqa: F401
from tls_fixtures import pki  # noqa: F401

ALL = {"configure": ".*", "write": ".*", "read": ".*"}
NO_LOGIN = "Missing login or passcode header(s)"


def add_user(broker, user, **permissions):
    """Returns the headers with which the user logs in."""
    broker.api().put(path("users", user), {"password": "pw", "tags": ""})
    broker.api().put(path("permissions", "/", user), ALL | permissions)
    return {"login": user, "passcode": "pw"}


def outcome(broker, client, **headers):
    """The user that the client is connected as, or why it is refused."""
    with client:
        answer = client.log_in(**headers)
        if answer.command == "ERROR":
            return answer.body.decode()
        listed = broker.api().get("connections")
        return next(one["user"] for one in listed if one["client_properties"]["session_id"] == answer["session"])


@pytest.mark.parametrize("header", [{"origin": "https://example.com"}, {"host": "rebound.example.com"},
                                    {"x_forwarded_for": "192.0.2.1"}], ids=min)
def test_the_default_user_is_not_for_foreign_pages_or_proxies(menzil, header):
    assert outcome(menzil, web(menzil, origin="http://localhost:3000")) == "guest"
    assert outcome(menzil, web(menzil, **header)) == NO_LOGIN
    assert outcome(menzil, web(menzil, **header), login="guest", passcode="guest") == "non-loopback access denied"
    assert outcome(menzil, web(menzil, **header), **add_user(menzil, "ada")) == "ada"


def test_a_passcode_without_a_login_is_checked(menzil):
    assert outcome(menzil, web(menzil), passcode="guest") == "guest"
    assert "Access refused for user 'guest'" in outcome(menzil, web(menzil), passcode="wrong")


def test_certificates_proxies_and_origins(node, pki):
    broker = node(**LISTENERS, stomp_tls="127.0.0.1:0", stomp_wss="127.0.0.1:0", tls_client_ca=pki.ca,
                  tls_certificate=pki.settings["tls_certificate"], tls_key=pki.settings["tls_key"],
                  tls_client_optional="stomp_wss", tls_login_from="common_name", stomp_certificate_login="true",
                  stomp_default_user="kiosk", proxy_listeners="stomp", proxy_trusted="127.0.0.1",
                  stomp_ws_http_auth="true", stomp_ws_origins="https://example.com", stomp_ws_frame="binary")
    ada = add_user(broker, "ada")
    add_user(broker, "kiosk")

    def secure(listener, certificate):
        return tls_fixtures.dial(broker, listener, pki.context(certificate))

    def proxied(source):
        return rawstomp.Client(tls_fixtures.dial(broker, "stomp", first=b"PROXY TCP4 %s 127.0.0.1 1 2\r\n" % source))

    assert outcome(broker, rawstomp.Client(secure("stomp-tls", pki.guest))) == "guest"
    assert outcome(broker, rawstomp.Client(secure("stomp-tls", pki.guest)), **ada) == "ada"
    assert outcome(broker, rawstomp.WebSocketClient(secure("stomp-wss", None))) == "kiosk"
    assert outcome(broker, proxied(b"192.0.2.1")) == NO_LOGIN
    assert outcome(broker, proxied(b"192.0.2.1"), **ada) == "ada"
    basic = {"authorization": f"Basic {base64.b64encode(b'ada:pw').decode()}", "origin": "https://example.com"}
    assert outcome(broker, web(broker, **basic), login="", passcode="") == "ada"
    with web(broker, origin="https://example.org") as foreign, web(broker) as local:
        local.send("CONNECT")
        assert (foreign.status, local.read_message()[0]) == (403, rawstomp.BINARY)


def test_settings_change_the_defaults(node):
    broker = node(**LISTENERS, virtual_hosts="/,chat", stomp_virtual_host="chat", stomp_exchange="amq.direct",
                  stomp_nack_requeue="false", stomp_hide_server="true", stomp_anonymous="never", stomp_ws_path="/chat")
    with raw(broker) as anonymous, web(broker, "/chat") as client:
        assert anonymous.log_in().body.decode() == NO_LOGIN
        assert "server" not in client.log_in(login="guest", passcode="guest").headers
        client.call("SUBSCRIBE", destination="/topic/k", id="s", ack="client")
        broker.api().post("exchanges/chat/amq.direct/publish", management.message("k", "once"))
        client.call("NACK", id=client.expect("MESSAGE")["ack"])
        assert client.call("DISCONNECT") == []


def test_a_client_that_does_not_log_in_is_closed(node):
    with raw(node(**LISTENERS, stomp_login_timeout_seconds=1)) as client:
        assert "stomp_login_timeout_seconds" in client.last_error()[1]


def test_an_implicit_connect_is_not_for_http_requests(node):
    broker = node(**LISTENERS, stomp_implicit_connect="true")
    with raw(broker) as client, raw(broker) as browser:
        client.call("SEND", b"implicit", destination="q")
        browser.write(b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\n\0SEND\ndestination:q\n\nforged\0")
        assert browser.last_error()[0] == "Illegal command"
    assert drain(broker, "q") == [b"implicit"]
    broker.api().put("users/guest", {"password": "changed", "tags": "administrator"})
    with raw(broker) as client:
        client.send("SEND", destination="q")
        assert client.last_error() == ("Bad CONNECT", "Access refused for user 'guest'")


@pytest.mark.parametrize(("command", "headers", "refused"), [
    ("SEND", {"destination": "/queue/other"}, "configure access to queue 'other'"),
    ("SEND", {"destination": "/exchange/amq.direct"}, "write access to exchange 'amq.direct'"),
    ("SEND", {"destination": "/topic/other"}, "write access to topic 'other'"),
    ("SEND", {"destination": "/topic/bob", "reply_to": "/temp-queue/t"}, "configure access to queue 'amq.gen-"),
    ("SUBSCRIBE", {"destination": "/amq/queue/other"}, "read access to queue 'other'"),
    ("SUBSCRIBE", {"destination": "/topic/#"}, "read access to topic '#'"),
    ("SUBSCRIBE", {"destination": "/exchange/amq.topic/#"}, "read access to topic '#'"),
])
def test_each_frame_needs_its_permissions(menzil, stomp, command, headers, refused):
    own = r"^(stomp-subscription-|amq\.topic$)"
    login = add_user(menzil, "bob", configure=own, write=own, read=own)
    menzil.api().put("topic-permissions/%2F/bob", {"exchange": "amq.topic", "write": "^bob", "read": "^{username}"})
    client = stomp(**login)
    client.call("SUBSCRIBE", destination="/topic/bob", id="own")
    client.send("SEND", b"allowed", destination="/topic/bob")
    assert bodies(client.messages(1)) == [b"allowed"]
    client.send(command, **headers)
    message, detail = client.last_error()
    assert message == "access_refused" and refused in detail, detail


def test_revoked_permissions_apply_to_subscriptions_and_open_transactions(menzil, stomp, name):
    client, destination, api = stomp(**add_user(menzil, "eve")), name(), menzil.api()
    client.call("SUBSCRIBE", destination="/topic/secret", id="topic")
    client.call("SUBSCRIBE", destination=destination, id="queue")
    client.call("BEGIN", transaction="t")
    client.send("SEND", destination=destination, transaction="t")
    client.call("SUBSCRIBE", destination="/topic/public", id="public")
    api.put("topic-permissions/%2F/eve", {"exchange": "amq.topic", "write": "", "read": "^public$"})
    assert client.expect("ERROR")["subscription"] == "topic"
    api.put("permissions/%2F/eve", {"configure": ".*", "write": "^stomp-", "read": "^(stomp-|amq)"})
    assert client.expect("ERROR")["subscription"] == "queue"
    stomp().call("SEND", b"still", destination="/topic/public")
    assert bodies(client.messages(1)) == [b"still"]
    client.send("COMMIT", transaction="t")
    assert client.last_error()[0] == "access_refused" and drain(menzil, destination) == []
    client = stomp(login="eve", passcode="pw")
    api.delete("users/eve")
    assert client.last_error() == ("connection_forced", "CONNECTION_FORCED - user 'eve' is deleted")
