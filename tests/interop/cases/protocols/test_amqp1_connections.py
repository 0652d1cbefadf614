"""AMQP 1.0: logins, permissions, limits, alarms, bad input and monitoring."""

import struct
import time

import pytest

import broker
import management
from management import path
from mqtt_node import node  # noqa: F401
from rawamqp1 import (
    ACCEPTED, AMQP_HEADER, SASL_HEADER, Closed, Composite, Conn, Described, Raw, Symbol, encode, frame, message,
    symbols,
)
from support.amqp1 import QUORUM, STREAM, bodies, ending, opened, queue, refusal, session, session_on  # noqa: F401
from test_oauth2 import HEAD, issuer  # noqa: F401
from tls_fixtures import dial, pki  # noqa: F401


def test_the_handshake(opened, target):
    conn = opened(hostname="vhost:/", channel_max=5)
    assert set(conn.mechanisms) == {"PLAIN", "AMQPLAIN", "ANONYMOUS"} and conn.opened.channel_max == 5
    assert set(conn.opened.offered_capabilities) == {"LINK_PAIR_V1_0", "ANONYMOUS-RELAY", "menzil.message_ids"}
    conn.close()
    opened(mechanism="ANONYMOUS").close()
    for options in {"password": "wrong"}, {"mechanism": "GSSAPI"}:
        with pytest.raises(PermissionError, match="1"):
            opened(**options)
    for fields, condition in [({"hostname": "vhost:none"}, "not-found"), ({"idle_time_out": 10}, "not-allowed"),
                              ({"max_frame_size": 511}, "frame-size-too-small")]:
        assert ending(opened(**fields).expect, "begin") == ("close", condition)
    place = target.host, target.port
    assert Conn(place).log_in("PLAIN", b"guest\0guest\0guest") == 0
    assert Conn(place).log_in("PLAIN", b"other\0guest\0guest") == 1
    plain = Conn(place)
    plain.sock.sendall(AMQP_HEADER)
    assert plain.take(8) == SASL_HEADER and plain.sock.recv(1) == b""


def test_a_pipelined_handshake_in_single_bytes_with_a_challenge(target):
    conn = Conn((target.host, target.port))
    for byte in b"".join([
        SASL_HEADER, frame(Composite("sasl-init", mechanism="PLAIN")),
        frame(Composite("sasl-response", response=b"\0guest\0guest")), AMQP_HEADER,
        frame(Composite("open", container_id="c")), frame(Composite("close")),
    ]):
        conn.sock.sendall(bytes([byte]))
    assert conn.take(8) == SASL_HEADER and conn.expect("sasl-outcome").code == 0 and conn.take(8) == AMQP_HEADER
    assert not conn.expect("close").error
    assert [one.kind for one in conn.inbox] == ["sasl-mechanisms", "sasl-challenge", "open"]


def test_tls_with_a_client_certificate_and_the_product_setting(node, pki):
    own = node(**pki.settings, tls_client_ca=pki.ca, amqp_mechanisms="PLAIN,EXTERNAL", product="RabbitMQ",
               tls_login_from="common_name")
    conn = Conn.open(dial(own, "amqp-tls", pki.context(pki.guest)), mechanism="EXTERNAL", password="")
    assert conn.opened.properties["product"] == "RabbitMQ"
    session = conn.session()
    assert session.sender(session.declare("q")).publish(user_id=b"guest") == ACCEPTED
    with pytest.raises(PermissionError):
        session_on(own, mechanism="EXTERNAL")


def test_a_token_is_renewed_on_the_management_link(node, issuer):
    own = node(issuer.settings)
    token = issuer.token(exp=time.time() + 4)
    renewed, left = session_on(own, password=token), session_on(own, password=token)
    assert renewed.manage("PUT", "/auth/tokens", issuer.token().encode()) == (204, None)
    assert ending(left.conn.expect, "begin") == ("close", "unauthorized-access")
    reading = renewed.conn.session()
    receiver = reading.receiver(renewed.declare("q"))
    to_queue, to_exchange = (renewed.conn.session().sender(one) for one in ("/queues/q", "/exchanges/amq.topic"))
    assert renewed.manage("PUT", "/auth/tokens", issuer.token(scope="mq.write:*/amq.topic").encode())[0] == 204
    assert ending(receiver.receive) == ending(to_queue.receive) == ("end", "unauthorized-access")
    assert to_exchange.publish().kind == "released"
    assert renewed.manage("PUT", "/auth/tokens", issuer.token(scope="mq.read:*/*").encode())[0] == 204
    assert ending(to_exchange.receive) == ("end", "unauthorized-access")
    other = issuer.token(sub="bob").encode()
    assert ending(renewed.manage, "PUT", "/auth/tokens", other) == ("close", "unauthorized-access")


def test_permissions_and_user_limits(api, opened, queue, name):
    user = name("user")
    api.put(path("users", user), {"password": "pw", "tags": ""})
    assert ending(opened(user=user, password="pw").expect, "begin") == ("close", "unauthorized-access")
    api.put(path("permissions", "/", user), {"configure": "", "write": "^amq.topic$", "read": ""})
    api.put(path("topic-permissions", "/", user), {"exchange": "amq.topic", "write": "^mine", "read": ""})
    conn = opened(user=user, password="pw")
    for attempt in [
        lambda one: one.sender(queue), lambda one: one.receiver(queue), lambda one: one.declare("q"),
        lambda one: one.receiver(None, terminus={"dynamic": True}), lambda one: one.sender(None).publish(to=queue),
        lambda one: one.sender("/exchanges/amq.topic/theirs").publish(),
        lambda one: one.sender("/exchanges/amq.topic/mine").publish(annotations={"x-cc": ["theirs"]}),
    ]:
        assert ending(attempt, conn.session()) == ("end", "unauthorized-access")
    sender = conn.session().sender("/exchanges/amq.topic/mine")
    # Only a new token has an idle sender checked again.
    api.put(path("permissions", "/", user), {"configure": "", "write": "", "read": ""})
    sender.session.sync()
    api.put(path("permissions", "/", user), {"configure": "", "write": "^amq.topic$", "read": ""})
    assert sender.publish(user_id=user.encode()).kind == "released"
    assert ending(sender.publish, user_id=b"guest") == ("detach", "unauthorized-access")
    api.put(path("user-limits", user, "max-channels"), {"value": 1})
    assert ending(conn.session) == ("close", "not-allowed")
    conn = opened(user=user, password="pw")
    api.put(path("user-limits", user, "max-connections"), {"value": 1})
    with pytest.raises(ConnectionError):
        opened(user=user, password="pw")
    api.delete(path("users", user))
    assert ending(conn.expect, "begin") == ("close", "forced")


@pytest.mark.parametrize("product", ["Menzil", "RabbitMQ"])
def test_a_refusal_that_clients_should_retry_only_closes_the_socket(node, issuer, until, product):
    with broker.reserve_port("127.0.0.1") as silent:
        own = node(HEAD + f'jwks_uri = "http://127.0.0.1:{silent.getsockname()[1]}/keys"\n', product=product)
        with pytest.raises(ConnectionError):
            session_on(own, password=issuer.token("RS256"))
    for restriction, body in ("vhost-limits/%2F/max-connections", {"value": 0}), ("maintenance", None):
        own.api().put(restriction, body)
        with pytest.raises(ConnectionError):
            Conn.open((own.host, own.port))
        own.api().delete(restriction)
        session_on(own).conn.close()
    with pytest.raises(PermissionError):
        session_on(own, password="wrong")
    with pytest.raises(ConnectionError if product == "RabbitMQ" else Closed):
        session_on(own, hostname="vhost:none")
    until(lambda: "maintenance mode" in own.logged() and "virtual host not found" in own.logged(), "the reasons")


def test_a_connection_can_ignore_maintenance_and_its_messages_are_stamped(node, until):
    own = node(message_stamps="timestamp")
    staying, other = (session_on(own, properties={Symbol("ignore-maintenance"): flag}) for flag in (True, False))
    sender = staying.sender(address := staying.declare("q"))
    own.api().put("maintenance")
    assert ending(other.conn.expect, "begin") == ("close", "forced")
    assert sender.publish(b"m") == ACCEPTED
    found = staying.receiver(address).receive()
    assert found.annotations["x-opt-rabbitmq-received-time"] > 1_700_000_000_000 and not found.application
    until(lambda: own.api().get("maintenance")["connections"] == 0, "the drain")


def test_idle_timeouts_in_both_directions(node):
    own = node(heartbeat_seconds=1)
    conn = session_on(own, idle_time_out=1000).conn
    assert conn.opened.idle_time_out == 500
    assert ending(conn.expect, "begin") == ("close", "resource-limit-exceeded") and conn.heartbeats > 0


def test_a_closed_window_holds_little_while_memory_is_short(node, until):
    own = node()
    session = session_on(own)
    sender = session.sender(address := session.declare("q"))
    for _ in range(100):
        assert sender.publish(bytes(50_000)) == ACCEPTED
    own.api().put("watermarks", {"memory_high_watermark": 0})
    session.conn.expect("flow", holds=lambda found: found.incoming_window == 0)
    narrow = session.conn.session(window=1)
    narrow.receiver(address, 1000).receive()
    for _ in range(20):
        narrow.conn.session()
    assert own.api().get(path("queues", "/", "q"))["messages_unacknowledged"] < 30


def test_an_alarm_closes_the_windows_and_consumers_continue(node, until):
    own = node()
    session = session_on(own)
    sender = session.sender(address := session.declare("q"))
    assert sender.publish(b"before") == ACCEPTED
    own.api().put("watermarks", {"memory_high_watermark": 0})
    session.conn.expect("flow", holds=lambda found: found.incoming_window == 0)
    session.conn.sock.sendall(sender.frames(message(b"in flight")))
    receiver = session.receiver(address)
    assert [receiver.receive().body for _ in range(2)] == [b"before", b"in flight"]
    late = session.conn.session()
    assert late.begun.incoming_window == 0
    with_credit = late.sender(address)
    session.conn.sock.sendall(with_credit.frames(message()))
    assert ending(with_credit.outcome, 0) == ("end", "window-violation")
    session.conn.sock.sendall(sender.frames(message(bytes(300_000))))
    until(lambda: own.api().get("connections")[0]["state"] == "blocked", "a publisher that ignores the window")
    own.api().put("watermarks", {"memory_high_watermark": 0.6})
    session.conn.expect("flow", holds=lambda found: found.handle is None and found.incoming_window > 0)
    assert sender.publish(b"after") == ACCEPTED


def test_addresses_of_version_1(node):
    own = node(amqp1_address_v1="true", amqp1_bare_filters="false")
    session, api = session_on(own), own.api()
    receiver = session.receiver("a%2Fb", 0)
    for address in "a%2Fb", "/queue/a%2Fb", "/amq/queue/a%2Fb", "/queue", "/queues/a%2Fb":
        assert session.sender(address).publish(address, subject="a/b") == ACCEPTED
        assert bodies(receiver.drain()) == [address]
    assert session.sender("/queue/kept", {"durable": 2}).attached.target.address == "/queue/kept"
    assert {one["name"]: one["durable"] for one in api.get("queues")} == {"a/b": False, "kept": True}
    assert session.sender(session.declare("quorum", QUORUM).removeprefix("/queues/")).publish() == ACCEPTED

    subscribers = [session.receiver(address, 0) for address in ("/topic/k.*", "/exchange/amq.topic/k.*")]
    for address in "/topic/k.1", "/exchange/amq.topic/k.2":
        assert session.sender(address).publish(subject="ignored") == ACCEPTED
    by_subject = session.sender("/exchange/amq.topic")
    assert [by_subject.publish(subject=key).kind for key in ("k.3", "other", None)] == ["accepted", *["released"] * 2]
    for one in subscribers:
        assert [found.annotations["x-routing-key"] for found in one.drain()] == ["k.1", "k.2", "k.3"]
        one.detach()
    assert by_subject.publish(subject="k" * 256).kind == "released"
    assert ending(by_subject.receive) == ("detach", "precondition-failed")

    for address, condition in [
        ("/amq/queue/none", "not-found"), ("/exchange/none/k", "not-found"), ("amq.mine", "unauthorized-access"),
        ("", "invalid-field"), ("a/b", "invalid-field"), ("/topic/", "invalid-field"), ("q" * 256, "invalid-field"),
    ]:
        assert ending(session.sender, address) == ending(session.receiver, address) == ("detach", condition), address
    api.put("users/ada", {"password": "pw", "tags": ""})
    for configure, write, read, address in [
        ("", ".*", ".*", "new"), (".*", "", "", "new"), ("", ".*", ".*", "/topic/k"), (".*", "", ".*", "/topic/k"),
        (".*", ".*", "^amq.gen", "/topic/k"),
    ]:
        api.put("permissions/%2F/ada", {"configure": configure, "write": write, "read": read})
        assert ending(session_on(own, user="ada", password="pw").receiver, address) == ("end", "unauthorized-access")
    assert {one["name"] for one in api.get("queues")} == {"a/b", "kept", "quorum"}
    bare = {"rabbitmq:stream-offset-spec": "first"}
    assert "amqp1_bare_filters" in refusal(session.receiver, session.declare("s", STREAM), 0, bare).description


def nested(depth):
    value = []
    for _ in range(depth):
        value = [value]
    return value


def transfer(**fields):
    return Composite("transfer", **{"handle": 0, "delivery_id": 0, "delivery_tag": b"t", **fields})


def attach(handle, **fields):
    return frame(Composite("attach", name="n", handle=handle, role=False, target=Composite("target"), **fields))


def flow(**fields):
    return frame(Composite("flow", incoming_window=1, next_outgoing_id=0, outgoing_window=1, **fields))


BAD_INPUT = {
    "huge frame": (struct.pack(">IBBH", 2**32 - 1, 2, 0, 0), "close", "framing-error"),
    "short frame": (struct.pack(">IBBH", 4, 2, 0, 0), "close", "framing-error"),
    "data offset": (struct.pack(">IBBH", 8, 9, 0, 0), "close", "framing-error"),
    "SASL frame": (frame(Composite("sasl-init", mechanism="PLAIN")), "close", "framing-error"),
    "channel": (frame(Composite("end"), 64), "close", "framing-error"),
    "no performative": (frame("text"), "close", "decode-error"),
    "unknown performative": (frame(Described(0x19, [])), "close", "decode-error"),
    "huge list": (frame(Raw(b"\0\x53\x13\xD0\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF")), "close", "decode-error"),
    "missing field": (frame(Composite("flow")), "close", "decode-error"),
    "cut identifiers": (flow(handle=0, properties=symbols({"x-menzil-message-ids": bytes(11)})), "close",
                        "decode-error"),
    "deep attach": (attach(1, properties=symbols({"deep": nested(40)})), "close", "decode-error"),
    "second begin": (frame(Composite("begin", next_outgoing_id=0)), "close", "illegal-state"),
    "handle in use": (attach(0), "end", "handle-in-use"),
    "handle too high": (attach(256), "end", "framing-error"),
    "unattached transfer": (frame(transfer(handle=9), 0, message()), "end", "unattached-handle"),
    "unattached flow": (flow(handle=9), "end", "unattached-handle"),
    "future transfer": (flow(next_incoming_id=7), "end", "window-violation"),
    "unknown outcome": (frame(Composite("disposition", role=True, first=0, state=Described(0x34, []))), "end",
                        "invalid-field"),
    "no delivery-id": (frame(transfer(delivery_id=None), 0, message()), "detach", "invalid-field"),
    "other delivery-id": (frame(transfer(more=True)) + frame(transfer(delivery_id=1)), "detach", "invalid-field"),
    "message format": (frame(transfer(message_format=1), 0, message()), "detach", "not-implemented"),
    "no sections": (frame(transfer(), 0, b"text"), "detach", "decode-error"),
    "huge section": (frame(transfer(), 0, b"\0\x53\x75\xB0\xFF\xFF\xFF\xFF"), "detach", "decode-error"),
    "deep section": (frame(transfer(), 0, message(application={"deep": nested(40)})), "detach", "decode-error"),
    "large properties": (frame(transfer(), 0, message(subject="s" * 125_000)), "detach", "resource-limit-exceeded"),
    "beyond credit": (frame(transfer(settled=True), 0, encode(Described(0x77, None))) * 1001, "detach",
                      "transfer-limit-exceeded"),
}


@pytest.mark.parametrize("case", BAD_INPUT)
def test_bad_input_ends_only_what_it_concerns(opened, queue, bystander, case):
    data, *expected = BAD_INPUT[case]
    conn = opened()
    session = conn.session()
    sender, neighbour = session.sender(queue), conn.session().sender(queue)
    conn.sock.sendall(data)
    closed = refusal(sender.receive)
    assert [closed.scope, closed.condition.rpartition(":")[2]] == expected and closed.description
    if closed.scope != "close":
        assert neighbour.publish() == ACCEPTED
    if closed.scope == "detach":
        session.sync()
        session.next_id = 2000
        assert session.sender(queue).publish() == ACCEPTED


def test_the_limits_of_sessions_links_and_incomplete_messages(node):
    own = node(amqp1_sessions_max=2, amqp1_links_max=3, message_bytes_max="1 MiB",
               assembling_bytes_per_connection="1 MiB")
    session = session_on(own)
    assert (session.conn.opened.channel_max, session.begun.handle_max) == (1, 2)
    first, second = session.sender(None), session.sender(None)
    for link in first, second:
        link.send(bytes(600_000), more=True)
    assert ending(second.receive) == ("detach", "resource-limit-exceeded")
    first.session.conn.sock.sendall(frame(transfer(more=True, delivery_id=None), 0, bytes(112_200)) * 4)
    assert ending(first.receive) == ("detach", "message-size-exceeded")


def test_the_api_and_the_metrics_show_connections_and_links(node, until):
    own = node()
    api, session = own.api(), session_on(own, container_id="billing", properties=symbols({"product": "test"}))
    sender = session.sender(address := session.declare("q"), name="out")
    assert [sender.publish(b"12345") for _ in range(3)] == [ACCEPTED] * 3
    session.receiver(address, 2, name="in").receive()
    [listed] = api.get("connections")
    assert [listed[key] for key in ("protocol", "container_id", "client_name", "client_properties")] == [
        "AMQP 1-0", "billing", "billing", {"product": "test"}]
    [shown] = api.get(path("connections", listed["name"], "sessions"))
    incoming, outgoing = shown["incoming_links"][1], shown["outgoing_links"][1]
    assert (incoming["link_name"], incoming["target_address"], incoming["delivery_count"]) == ("out", address, 3)
    assert (outgoing["queue_name"], outgoing["credit"], shown["outgoing_unsettled_deliveries"]) == ("q", 0, 2)
    assert api.get(path("channels", outgoing["channel_name"]))["messages_unacknowledged"] == 2
    assert [one["consumer_tag"] for one in api.get("consumers")] == ["in"]
    metrics = management.Api(*own.place("metrics")).request("GET", "/metrics").body.decode()
    for protocol, count in ("amqp10", 3), ("amqp091", 0):
        assert f'rabbitmq_global_messages_received_total{{protocol="{protocol}"}} {count}\n' in metrics
    api.delete(path("connections", listed["name"]), headers={"X-Reason": "enough"})
    assert refusal(sender.receive).description == "Connection forced: enough"
    until(lambda: api.get("queues/%2F/q")["messages_ready"] == 3, "the requeue")
    session = session_on(own)
    own.stop()
    assert ending(session.conn.expect, "begin") == ("close", "forced")
