"""STOMP on one node: destinations, acknowledgements, transactions, errors and WebSocket."""

import os
import queue
import subprocess

import pytest
import stomp as stomp_py

import rawstomp
from management import path
from support.polling import until
from support.stomp_clients import bodies, drain, menzil, raw, stomp, web  # noqa: F401

DURABLE = {"durable": "true", "auto_delete": "false"}


@pytest.mark.parametrize("kind", [stomp_py.Connection10, stomp_py.Connection11, stomp_py.Connection12])
def test_stomp_py_sends_receives_and_commits(menzil, name, kind):
    frames, destination = queue.Queue(), f"/queue/{name()}"

    class Listener(stomp_py.ConnectionListener):
        on_message = on_receipt = on_error = staticmethod(frames.put)

    connection = kind([menzil.place("stomp")], **{} if kind is stomp_py.Connection10 else {"vhost": "/"})
    connection.set_listener("", Listener())
    connection.connect("guest", "guest", wait=True)
    connection.subscribe(destination, id="1", ack="client-individual")
    connection.send(destination, "grüß\0", headers={"colour": "red"}, persistent="true")
    message = frames.get(timeout=60)
    assert (message.body, message.headers["colour"], message.headers["destination"]) == ("grüß\0", "red", destination)
    transaction = connection.begin()
    names = [message.headers["message-id"], *["1"] * (kind is stomp_py.Connection11)]
    connection.ack(*names, transaction=transaction)
    connection.send(destination, "next", transaction=transaction)
    connection.commit(transaction, receipt="committed")
    assert frames.get(timeout=60).headers == {"receipt-id": "committed"}
    assert frames.get(timeout=60).body == "next"
    connection.disconnect(receipt="bye")
    assert frames.get(timeout=60).headers == {"receipt-id": "bye"}
    assert drain(menzil, destination.removeprefix("/queue/")) == [b"next"]


def test_headers_stay_text_on_their_way_to_amqp_and_back(menzil, stomp, name):
    client, queue_name = stomp(), name()
    client.call("SEND", b"out", destination=queue_name, persistent="true", priority=3, timestamp=7, amqp_message_id="m",
                correlation_id="a:b", count="007", flag="true", **{"a:\n": "\\ü\r"})
    with menzil.amqp() as conn:
        channel = conn.channel()
        got = conn.call(channel, "basic.get", queue=queue_name, no_ack=True).props
        headers = {key: value.value for key, value in got.pop("headers").entries if value.tag == "S"}
        assert headers == {"count": "007", "flag": "true", "a:\n": "\\ü\r", "receipt": "call"}
        assert got == {"delivery_mode": 2, "priority": 3, "timestamp": 7, "message_id": "m", "correlation_id": "a:b"}
        forged = {"ack": "x", "user-id": "root", "content-length": "1", "nul": "\0", "nested": {}, "reply-to": "x"}
        properties = {"reply_to": "q", "headers": forged | {"n": -5, "t": "a\n\nb"}}
        conn.publish(channel, "", queue_name, b"\0\xff", properties)
        client.call("SUBSCRIBE", destination=queue_name, id="s")
        message = client.expect("MESSAGE")
    assert message.body == b"\0\xff" and message.headers.pop("message-id").startswith("T_s@@session-")
    assert message.headers == {"subscription": "s", "destination": f"/queue/{queue_name}", "redelivered": "false",
                               "n": "-5", "t": "a\n\nb", "reply-to": "/reply-queue/q", "content-length": "2"}


def test_topics_reach_mqtt_and_back(menzil, stomp):
    client, device = stomp(), menzil.mqtt()
    with device.sock:
        device.subscribe(("down/#", 0))
        client.call("SUBSCRIBE", destination="/topic/up.*", id="s")
        device.publish("up/7", b"reading")
        message = client.expect("MESSAGE")
        assert (message["destination"], message.body) == ("/topic/up.7", b"reading")
        client.send("SEND", b"command", destination="/topic/down.7")
        assert device.payloads(1) == [b"command"]


def test_a_durable_subscription_uses_the_queue_that_rabbitmq_would(menzil, stomp):
    imported = "stomp-subscription-GRDeLs0KH32ugUep1D_0NA"
    menzil.api().put(path("queues", "/", imported), {"durable": True})
    first, second = stomp(), stomp()
    first.call("SEND", b"imported", destination=f"/amq/queue/{imported}")
    # RabbitMQ ignores x-overflow, so the imported queue does not have it.
    subscription = {"destination": "/topic/news.eu", "id": "sub-1", "x_overflow": "reject-publish"} | DURABLE
    first.call("SUBSCRIBE", **subscription)
    assert bodies(first.call("DISCONNECT")) == [b"imported"]
    second.call("SEND", b"missed", destination="/topic/news.eu")
    second.call("SUBSCRIBE", **subscription)
    assert bodies(second.call("UNSUBSCRIBE", id="sub-1", durable="true")) == [b"missed"]
    assert menzil.api().request("GET", path("queues", "/", imported)).status == 404


def test_a_temporary_queue_gets_the_replies(stomp, name):
    client, service, requests = stomp(), stomp(), name()
    service.call("SUBSCRIBE", destination=requests, id="s")
    for body in (b"1", b"2"):
        client.send("SEND", body, destination=requests, reply_to="/temp-queue/t")
    addresses = {request["reply-to"] for request in service.messages(2)}
    assert len(addresses) == 1 and min(addresses).startswith("/reply-queue/amq.gen-")
    service.send("SEND", b"reply", destination=min(addresses))
    reply = client.expect("MESSAGE")
    assert (reply["subscription"], reply.body) == ("/temp-queue/t", b"reply")


def test_acknowledgements_and_prefetch_belong_to_one_subscription(menzil, stomp, name):
    client, limited, other = stomp(), name(), name()
    for destination in (limited, other):
        for body in (b"1", b"2", b"3"):
            client.call("SEND", body, destination=destination)
    client.call("SUBSCRIBE", destination=limited, id="limited", ack="client", prefetch_count=1)
    assert bodies(client.call("SUBSCRIBE", destination=other, id="other", ack="client")) == [b"1"]
    _, second, third = client.messages(3)
    assert client.call("ACK", id=second["ack"]) == []
    client.send("NACK", id=third["ack"])
    again = client.expect("MESSAGE")
    assert (again.body, again["redelivered"]) == (b"3", "true")
    client.call("DISCONNECT")
    assert (drain(menzil, limited), drain(menzil, other)) == ([b"1", b"2", b"3"], [b"3"])


def test_an_id_from_an_earlier_connection_settles_nothing(menzil, stomp, name):
    first, second, destination = stomp(), stomp(), name()
    first.call("SEND", b"1", destination=destination)
    first.call("SUBSCRIBE", destination=destination, id="s", ack="client")
    stale = first.call("DISCONNECT")[0]["ack"]
    second.call("SUBSCRIBE", destination=destination, id="s", ack="client")
    second.send("ACK", id=second.expect("MESSAGE") and stale)
    assert second.expect("ERROR")["message"] == "Subscription not found"
    second.call("DISCONNECT")
    assert drain(menzil, destination) == [b"1"]


def test_headers_turn_on_queue_features(menzil, stomp, name):
    client, unique, short = stomp(), name(), name()
    for key in "aab":
        client.call("SEND", key.encode(), destination=unique, amqp_message_id=key, x_deduplication="true")
    assert drain(menzil, unique) == [b"a", b"b"]
    client.call("SEND", destination=short, x_max_length=1, x_overflow="reject-publish")
    client.send("SEND", destination=short, receipt="refused")
    error = client.expect("ERROR")
    assert (error["message"], error["receipt-id"]) == ("Message refused", "refused")


def test_a_deleted_queue_cancels_its_subscription_and_is_declared_again(menzil, stomp, name):
    client, destination = stomp(), name()
    client.call("SUBSCRIBE", destination=destination, id="s")
    menzil.api().delete(path("queues", "/", destination))
    error = client.expect("ERROR")
    assert (error["message"], error["subscription"]) == ("Server cancelled subscription", "s")
    client.call("SEND", b"kept", destination=destination)
    assert drain(menzil, destination) == [b"kept"]


def test_a_stream_is_read_from_an_offset_with_a_filter(stomp, name):
    client, stream = stomp(), name()
    for value in "abab":
        client.call("SEND", destination=stream, x_queue_type="stream", x_stream_filter_value=value)
    client.call("SUBSCRIBE", destination=stream, id="s", ack="client", prefetch_count=9, x_stream_offset="offset=1",
                x_stream_filter="b,c")
    assert [message["x-stream-offset"] for message in client.messages(2)] == ["1", "3"]


def test_a_subscription_gets_the_history_of_its_exchange(menzil, stomp, name):
    client, exchange = stomp(), name()
    menzil.api().put(path("exchanges", "/", exchange), {"type": "x-recent-history"})
    client.call("SEND", b"old", destination=f"/exchange/{exchange}")
    client.write(rawstomp.encode("SUBSCRIBE", {"destination": f"/exchange/{exchange}", "id": "s", "receipt": "1"})
                 + rawstomp.encode("SEND", {"destination": f"/exchange/{exchange}"}, b"new"))
    assert client.expect("RECEIPT") and bodies(client.messages(2)) == [b"old", b"new"]


@pytest.mark.parametrize("cause", ["Bad transaction", "precondition_failed", "Transaction too large"])
def test_a_transaction_that_fails_changes_nothing(menzil, stomp, name, cause):
    client, source, target, full = stomp(), name(), name(), name()
    client.call("SEND", destination=full, x_max_length=1, x_overflow="reject-publish")
    client.call("SEND", b"in", destination=source)
    client.call("SUBSCRIBE", destination=source, id="s", ack="client")
    client.send("BEGIN", transaction="t")
    client.send("ACK", id=client.expect("MESSAGE")["ack"], transaction="t")
    client.send("SEND", b"out", destination=target, transaction="t", receipt="never")
    destination = "/no/where" if cause == "Bad transaction" else full
    body = b"x" * 70_000 * (cause == "Transaction too large")
    client.write(rawstomp.encode("SEND", {"destination": destination, "transaction": "t"}, body)
                 + rawstomp.encode("COMMIT", {"transaction": "t"}) + rawstomp.encode("DISCONNECT", {}))
    if cause == "Bad transaction":
        assert client.expect("ERROR")["message"] == "Unknown destination"
    assert client.last_error()[0] == cause
    assert (drain(menzil, source), drain(menzil, target)) == ([b"in"], [])


def test_a_commit_fails_if_its_queue_has_been_deleted(menzil, stomp, name):
    client, source, target = stomp(), name(), name()
    client.call("SEND", b"in", destination=source)
    client.call("SUBSCRIBE", destination=source, id="s", ack="client")
    client.send("BEGIN", transaction="t")
    client.send("SEND", b"out", destination=target, transaction="t", receipt="never")
    client.call("ACK", id=client.expect("MESSAGE")["ack"], transaction="t")
    menzil.api().delete(path("queues", "/", target))
    client.send("COMMIT", transaction="t")
    assert f"queue '{target}' has been deleted" in client.expect("ERROR").body.decode()
    client.call("DISCONNECT")
    assert drain(menzil, source) == [b"in"]


def test_the_first_refused_send_without_a_receipt_gets_an_error(menzil, stomp, name):
    client, destination, before = stomp(), name(), menzil.virtual_host()["counters"]["refused"]
    for body in (b"1", b"2", b"3"):
        client.send("SEND", body, destination=destination, x_max_length=1, x_overflow="reject-publish")
    assert client.expect("ERROR")["message"] == "Message refused" and client.call("DISCONNECT") == []
    assert menzil.virtual_host()["counters"]["refused"] == before + 2


@pytest.mark.parametrize(("value", "delivered"), [("TRUE", "true"), ("1", "true"), ("0", None)])
def test_other_spellings_of_persistent_are_understood(stomp, name, value, delivered):
    client, destination = stomp(), name()
    client.call("SUBSCRIBE", destination=destination, id="s")
    client.send("SEND", destination=destination, persistent=value)
    assert client.expect("MESSAGE").headers.get("persistent") == delivered


def test_a_reply_reaches_a_queue_with_any_name(menzil, stomp, name):
    client, requests, replies = stomp(), name(), name("a%2Fb/c")
    menzil.api().put(path("queues", "/", replies), {"durable": True})
    client.call("SUBSCRIBE", destination=requests, id="s")
    client.send("SEND", destination=requests, reply_to=replies)
    client.call("SEND", b"reply", destination=client.expect("MESSAGE")["reply-to"])
    got = menzil.api().post(path("queues", "/", replies, "get"), {"count": 1, "ackmode": "ack_requeue_false",
                                                                  "encoding": "auto"})
    assert [message["payload"] for message in got] == ["reply"]


def test_a_large_body_arrives_whole(menzil, stomp, name):
    client, destination, body = stomp(), name(), bytes(range(256)) * 3000
    client.call("SEND", body, destination=destination, persistent="true", content_length=len(body))
    assert drain(menzil, destination) == [body]


@pytest.mark.parametrize(("data", "message", "cause"), [
    (b"SEND\nno colon\n\n\0", "Malformed frame", "'no colon' has no colon"),
    (b"SEND\ncontent-length:1\n\nab\0", "Malformed frame", "content-length"),
    (b"SEND\ncontent-length:9999999999\n\n", "Frame too large", "raise stomp_frame_max"),
    (b"SEND\n\n" + b"x" * (1 << 20), "Frame too large", "raise stomp_frame_max"),
    (b"SEND\n" + b"a:b\n" * 20_000, "Frame too large", "headers are larger than 65536 bytes"),
    (b"SUBSCRIBE\ndestination:/exchange/none\nid:1\ndurable:true\nauto-delete:false\nexclusive:false\n"
     b"x-queue-name:left\n\n\0", "not_found", "NOT_FOUND - no exchange 'none' in vhost '/'"),
    (b"SEND\ndestination:/topic/a\nuser-id:root\n\n\0", "precondition_failed", "user_id"),
], ids=lambda value: value[:20] if isinstance(value, str) else "")
def test_a_fatal_error_names_its_cause(menzil, stomp, data, message, cause):
    client = stomp()
    client.write(data)
    said, detail = client.last_error()
    assert said == message and cause in detail, detail
    assert menzil.api().request("GET", "queues/%2F/left").status == 404


@pytest.mark.parametrize(("data", "cause"), [
    (b"SEND\ndestination:a\n\n\0", "log in using CONNECT first"),
    (b"CONNECT\naccept-version:2.0\n\n\0", "Supported versions are 1.0,1.1,1.2"),
    (b"CONNECT\nheart-beat:soon\n\n\0", "two numbers"),
    (b"CONNECT\nlogin:guest\npasscode:wrong\n\n\0", "Access refused for user 'guest'"),
    (b"CONNECT\nhost:other\n\n\0", "Virtual host 'other' access denied"),
    (b"CONNECT\n\n" + b"x" * 70_000, "raise stomp_initial_frame_max"),
], ids=lambda value: value[:20] if isinstance(value, str) else "")
def test_a_failed_connect_closes_the_connection(menzil, data, cause):
    with raw(menzil) as client:
        client.write(data)
        assert cause in client.last_error()[1]


def test_an_invalid_header_leaves_the_connection_open(stomp):
    client = stomp()
    for headers in ({"priority": "high"}, {"type": "x" * 256}, {"message_id": "1"}, {"x_max_length": "many"},
                    {"persistent": "yes"}):
        client.send("SEND", destination=f"invalid-{min(headers)}", receipt="r", **headers)
        error = client.expect("ERROR")
        assert (error["message"], error["receipt-id"]) == ("Invalid header", "r")
        assert min(headers).replace("_", "-").encode() in error.body


def test_a_priority_above_255_is_the_highest(stomp):
    client = stomp()
    client.send("SEND", destination="/queue/highest-priority", receipt="r", priority="300")
    client.expect("RECEIPT")
    client.send("SUBSCRIBE", destination="/queue/highest-priority", id="1")
    assert client.expect("MESSAGE")["priority"] == "255"


def test_heart_beats_are_sent_and_expected(menzil):
    with raw(menzil) as silent, raw(menzil) as listening:
        assert silent.log_in(heart_beat="300,0")["heart-beat"] == "0,1000"
        assert listening.log_in(heart_beat="0,1999")["heart-beat"] == "1000,0"
        assert (listening.input or listening.receive()).startswith(b"\n")
        assert silent.last_error() == ("Timeout", "The client has missed two heart-beats")


def test_an_alarm_blocks_a_sender_but_not_a_subscriber(menzil, stomp, name):
    sender, subscriber, destination, api = stomp(), stomp(), name(), menzil.api()
    sender.call("SEND", b"before", destination=destination)
    api.put("watermarks", {"disk_free_limit": "1000TB"})
    try:
        until(lambda: api.request("GET", "health/checks/alarms").status == 503)
        sender.send("SEND", b"blocked", destination=destination, receipt="later")
        until(lambda: "blocked" in [one["state"] for one in api.get("connections")])
        subscriber.call("SUBSCRIBE", destination=destination, id="s")
        assert bodies(subscriber.call("BEGIN", transaction="t")) == [b"before"]
    finally:
        api.put("watermarks", {"disk_free_limit": "1MB"})
    assert sender.expect("RECEIPT") and subscriber.expect("MESSAGE").body == b"blocked"


def test_clients_are_listed_counted_and_closed(menzil, stomp):
    def received():
        metrics = menzil.api().as_user(None)
        metrics.port = menzil.ports["metrics"]
        series = b'\nrabbitmq_global_messages_received_total{protocol="stomp"} '
        return int(metrics.request("GET", "/metrics").body.split(series)[1].split()[0])

    api, before = menzil.api(), received()
    until(lambda: menzil.stats()["connections"]["open"] == 0)
    client = stomp(accept_version="1.0,1.1")
    with web(menzil).connect() as browser:
        browser.call("SEND", destination="/topic/counted")
        listed = {one["protocol"]: one for one in api.get("connections")}
        assert sorted(listed) == ["STOMP 1.1", "Web STOMP 1.2"] and received() == before + 1
        assert [menzil.stats()["connections"][key] for key in ("stomp", "stomp_ws")] == [1, 1]
        command = [os.environ["INTEROP_BINARY"], "ctl", "--data-dir", menzil.data, "list_stomp_connections", "protocol"]
        assert "Web STOMP" in subprocess.check_output(command, text=True)
    api.delete(path("connections", listed["STOMP 1.1"]["name"]), headers={"X-Reason": "enough"})
    assert client.last_error() == ("connection_forced", "CONNECTION_FORCED - enough")


def test_each_frame_is_one_websocket_message_of_a_fitting_type(menzil, stomp, name):
    sender, destination = stomp(), name()
    sent = [b"small", "ü".encode() * 300_001, b"\xff", b"\xff" * 5000]
    for body in sent:
        sender.call("SEND", body, destination=destination)
    with web(menzil, "/ws?token=1", sec_websocket_protocol="v10.stomp, v12.stomp") as client:
        assert "sec-websocket-protocol: v12.stomp" in client.head
        frames = b"CONNECT\n\n\0" + rawstomp.encode("SUBSCRIBE", {"destination": destination})
        client.write(frames[:4])
        client.write(frames[4:], rawstomp.BINARY)
        assert client.read_message()[1].startswith(b"CONNECTED\n")
        for body, kind in zip(sent, [rawstomp.TEXT] * 2 + [rawstomp.BINARY] * 2, strict=True):
            opcode, payload = client.read_message()
            assert opcode == kind and payload.startswith(b"MESSAGE\n") and payload.endswith(b"\n\n" + body + b"\0\n")
        client.write(b"ping", rawstomp.PING)
        assert client.read_message() == (rawstomp.PONG, b"ping")
        client.write(rawstomp.encode("SEND", {"destination": f"{destination}-last"}, b"last"))
        client.write(b"\x03\xe8", rawstomp.CLOSE)
        assert client.read_message() == (rawstomp.CLOSE, b"\x03\xe8")
    assert drain(menzil, f"{destination}-last") == [b"last"]
    with web(menzil, "/other") as client:
        assert client.status == 404
