"""The Redis bus, with redis-py, paho-mqtt and raw sockets."""


import paho.mqtt.client as paho
import pytest
import redis

from conftest import get_all
from mqtt_node import node  # noqa: F401
from rawresp import Client, Error, Push, request
from support.revocation import restore, revoke
from test_blocked_publishers import alarm, metric
from test_catalog import add_ada
from test_mqtt_access import OF_GUEST, rule
from test_mqtt_paho import Client as Paho
from tls_fixtures import ANY_PORT
from support.redis_bus import bus, connect, transact  # noqa: F401

# Requests, and the bytes that Redis 7.0 answers them with.
DIALOGUES = [
    (b"PING\r\nping a\n\r\n*0\r\nSELECT 0\r\nSELECT 99\r\n",
     b"+PONG\r\n$1\r\na\r\n+OK\r\n-ERR DB index is out of range\r\n"),
    (b"""ECHO "a b\\x41\\n"\r\nECHO 'it\\'s'\r\nECHO ""\r\n""", b"$5\r\na bA\n\r\n$4\r\nit's\r\n$0\r\n\r\n"),
    (b"PUBLISH a\r\nHELLO 4\r\nHELLO 3 AUTH a\r\n",
     b"-ERR wrong number of arguments for 'publish' command\r\n-NOPROTO unsupported protocol version\r\n"
     b"-ERR Syntax error in HELLO option 'AUTH'\r\n"),
    (b"AUTH nobody x\r\nPING\r\n", b"-WRONGPASS invalid username-password pair or user is disabled.\r\n+PONG\r\n"),
    (b"CLIENT GETNAME\r\nCLIENT SETNAME n\r\nCLIENT GETNAME\r\nCLIENT SETNAME 'a b'\r\n",
     b"$-1\r\n+OK\r\n$1\r\nn\r\n-ERR Client names cannot contain spaces, newlines or special characters.\r\n"),
    (b"UNSUBSCRIBE\r\nPUNSUBSCRIBE x\r\n",
     b"*3\r\n$11\r\nunsubscribe\r\n$-1\r\n:0\r\n*3\r\n$12\r\npunsubscribe\r\n$1\r\nx\r\n:0\r\n"),
    (b"SUBSCRIBE a a\r\nPSUBSCRIBE a*\r\nPING\r\nUNSUBSCRIBE\r\nUNSUBSCRIBE\r\nRESET\r\nPING\r\nPUBLISH a x\r\n",
     b"*3\r\n$9\r\nsubscribe\r\n$1\r\na\r\n:1\r\n" * 2 + b"*3\r\n$10\r\npsubscribe\r\n$2\r\na*\r\n:2\r\n"
     b"*2\r\n$4\r\npong\r\n$0\r\n\r\n*3\r\n$11\r\nunsubscribe\r\n$1\r\na\r\n:1\r\n"
     b"*3\r\n$11\r\nunsubscribe\r\n$-1\r\n:1\r\n+RESET\r\n+PONG\r\n:0\r\n"),
    (b"EXEC\r\nDISCARD\r\nMULTI\r\nEXEC\r\n",
     b"-ERR EXEC without MULTI\r\n-ERR DISCARD without MULTI\r\n+OK\r\n*0\r\n"),
    (b"MULTI\r\nPING\r\nMULTI\r\nPUBLISH a x\r\nECHO e\r\nPING p\r\nEXEC\r\n",
     b"+OK\r\n+QUEUED\r\n-ERR MULTI calls can not be nested\r\n" + b"+QUEUED\r\n" * 3 +
     b"*4\r\n+PONG\r\n:0\r\n$1\r\ne\r\n$1\r\np\r\n"),
    (b"MULTI\r\nPUBLISH a\r\nPING\r\nEXEC\r\nEXEC\r\n",
     b"+OK\r\n-ERR wrong number of arguments for 'publish' command\r\n+QUEUED\r\n"
     b"-EXECABORT Transaction discarded because of previous errors.\r\n-ERR EXEC without MULTI\r\n"),
]
# A pattern, the channels that it matches in Redis, and some that it does not.
GLOBS = [
    ("*", ["a", "a/b/c", "/"], []),
    ("s/*", ["s/", "s/1", "s/1/2"], ["s", "t/1", "s1/2"]),
    ("s/*/t", ["s/1/t", "s/1/2/t", "s//t"], ["s/t", "s/1/u"]),
    ("news.*", ["news.art", "news.a/b"], ["news", "newsXart"]),
    ("h?llo", ["hello", "h/llo"], ["hllo", "héllo"]),
    ("h[ae]llo", ["hallo", "hello"], ["hillo"]),
    ("h[^e]llo", ["hallo"], ["hello", "hllo"]),
    ("[a-c][z-x]", ["ax", "cz"], ["dx", "a-"]),
    (r"a\*[\]]", ["a*]"], ["ab]"]),
    ("a[bc", ["ab"], ["a[bc"]),
    ("a\\", ["a\\"], ["a"]),
    ("plain", ["plain"], ["plain/x"]),
    ("*a" * 12 + "b", ["a" * 12 + "b"], ["a" * 5000]),
]


def fails(reply, start):
    return isinstance(reply, Error) and reply.text.startswith(start)


def listed(menzil):
    return [one for one in menzil.api().get("connections") if one["protocol"] == "RESP"]


def check_dialogues(address):
    for sent, expected in DIALOGUES:
        client = Client(address)
        client.sock.sendall(sent + b"QUIT\r\nPING\r\n")
        assert client.rest() == expected + b"+OK\r\n"


def check_globs(address):
    subscriber, publisher = Client(address), Client(address)
    for pattern, matching, others in GLOBS:
        assert subscriber.call("PSUBSCRIBE", pattern) == [b"psubscribe", pattern.encode(), 1]
        counts = [publisher.call("PUBLISH", channel, "x") for channel in matching + others]
        assert counts == [1] * len(matching) + [0] * len(others), pattern
        assert subscriber.until_pong() == [[b"pmessage", pattern.encode(), one.encode(), b"x"] for one in matching]
        assert subscriber.call("PUNSUBSCRIBE") == [b"punsubscribe", pattern.encode(), 0]


def test_it_is_off_by_default_and_named_in_the_ready_line_when_on(node):
    menzil = node()
    assert "resp" not in menzil.listening
    menzil.stop()
    menzil.settings += ["--resp", ANY_PORT]
    menzil.start()
    assert connect(menzil).call("PING") == "PONG"
    assert menzil.api().get("health/checks/protocol-listener/redis")["status"] == "ok"


def test_replies_and_patterns_are_those_of_redis(bus):
    address = bus().place("resp")
    check_dialogues(address)
    check_globs(address)


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_exchanges_messages_with_mqtt_and_amqp(bus, protocol):
    menzil = bus()
    client = redis.Redis(*menzil.place("resp"), protocol=protocol, username="guest", password="guest",
                         client_name="app", socket_timeout=60)
    device, amqp = Paho(menzil.address(), "device", paho.MQTTv5, "tcp"), menzil.amqp()
    amqp.call(amqp.channel(1), "queue.declare", queue="q", durable=True)
    amqp.call(1, "queue.bind", queue="q", exchange="amq.topic", routing_key="cmd.#")
    device.subscribe("cmd/#", 1)
    device.publish("s/1", b"retained", 1, retain=True)
    with client.pubsub() as pubsub:
        def received():
            message = pubsub.get_message(timeout=60)
            return message["type"], message["channel"], message["data"]

        pubsub.subscribe("s/1")
        pubsub.psubscribe("s/*")
        assert [received(), received()] == [("subscribe", b"s/1", 1), ("psubscribe", b"s/*", 2)]
        device.publish("s/1", b"\0\xff\r\n", 1)
        assert [received(), received()] == [("message", b"s/1", b"\0\xff\r\n"), ("pmessage", b"s/1", b"\0\xff\r\n")]
        amqp.publish(1, "amq.topic", "s.2", b"from AMQP")
        assert received() == ("pmessage", b"s/2", b"from AMQP")
        large = bytes(range(256)) * 12_000
        assert client.publish("s/3", large) == 1 and received() == ("pmessage", b"s/3", large)
    assert client.publish("cmd/valve", "open") == 1
    assert device.message().payload == b"open" and get_all(amqp, 1, "q") == [b"open"]
    with pytest.raises(redis.ResponseError, match="pub/sub bus"):
        client.get("key")
    for command in ("PUBSUB", "SPUBLISH", "SSUBSCRIBE"):
        with pytest.raises(redis.ResponseError, match=f"^unsupported command '{command}': the supported pub/sub"):
            client.execute_command(command, "a", "b")
    device.close()


def test_only_resp3_allows_other_commands_while_subscribed(bus):
    client = connect(bus())
    client.call("SUBSCRIBE", "a")
    assert fails(client.call("PUBLISH", "a", "x"), "ERR Can't execute 'publish'")
    client.call("UNSUBSCRIBE", "a")
    assert client.call("HELLO", "3")[b"proto"] == 3
    assert isinstance(client.call("SUBSCRIBE", "a"), Push)
    count, message = client.call("PUBLISH", "a", "x"), client.read()
    assert count == 1 and isinstance(message, Push) and message == [b"message", b"a", b"x"]


def test_subscriptions_that_share_a_filter_end_separately(bus):
    menzil = bus()
    subscriber, publisher = connect(menzil), connect(menzil)
    subscriber.send("SUBSCRIBE", "a/b")
    subscriber.send("PSUBSCRIBE", "a/b", "a/?", "a/*")
    subscriber.until_pong()
    patterns = [b"a/b", b"a/?", b"a/*"]
    assert publisher.call("PUBLISH", "a/b", "x") == 1
    by_pattern = [[b"pmessage", one, b"a/b", b"x"] for one in patterns]
    assert subscriber.until_pong() == [[b"message", b"a/b", b"x"], *by_pattern]
    subscriber.call("UNSUBSCRIBE", "a/b")
    for ended in (b"a/?", b"a/*", b"a/b"):
        assert publisher.call("PUBLISH", "a/b", "x") == 1
        assert [message[1] for message in subscriber.until_pong()] == patterns
        subscriber.call("PUNSUBSCRIBE", ended)
        patterns.remove(ended)
    assert publisher.call("PUBLISH", "a/b", "x") == 0


@pytest.mark.parametrize("protocol", [2, 3])
def test_the_default_pipeline_of_redis_py_publishes_once_or_not_at_all(bus, protocol):
    menzil = bus()
    watcher = connect(menzil)
    watcher.call("SUBSCRIBE", "t")
    pipeline = redis.Redis(*menzil.place("resp"), protocol=protocol, socket_timeout=60).pipeline()
    assert pipeline.publish("t", "1").publish("u", "x").ping().publish("t", "2").execute() == [1, 0, True, 1]
    with pytest.raises(redis.ResponseError, match="stores no keys"):
        pipeline.publish("t", "3").get("key").execute()
    assert [message[2] for message in watcher.until_pong()] == [b"1", b"2"]


def test_a_discarded_or_aborted_transaction_publishes_nothing(bus):
    menzil = bus(mqtt_packet_bytes_max=4096)
    watcher, client, publish = connect(menzil), connect(menzil), ["PUBLISH", "t", "x"]
    watcher.call("SUBSCRIBE", "t")
    for end, reply in (("DISCARD", "OK"), ("RESET", "RESET")):
        assert [client.call("MULTI"), client.call(*publish), client.call(end)] == ["OK", "QUEUED", reply]
        assert fails(client.call("EXEC"), "ERR EXEC without MULTI")
    for commands, error in (([["SUBSCRIBE", "a"]], "ERR Command 'SUBSCRIBE' not allowed"),
                            ([["AUTH", "guest", "guest"]], "ERR Command 'AUTH' not allowed"),
                            ([["PUBLISH", "/" * 200, "x"]], "ERR invalid channel"),
                            ([["PUBLISH", "$SYS/x", "x"]], "NOPERM"),
                            ([["ECHO", "x" * 2048]] * 2, "ERR transaction too large"),
                            ([["PING"]] * 10_000, "ERR transaction too large")):
        (*queued, refused), result = transact(client, publish, *commands)
        assert set(queued) == {"QUEUED"} and fails(refused, error) and fails(result, "EXECABORT")
    client.sock.sendall(b"MULTI\r\nPUBLISH t x\r\nQUIT\r\n")
    assert client.rest() == b"+OK\r\n+QUEUED\r\n+OK\r\n"
    assert watcher.until_pong() == []


def test_exec_checks_permissions_again(bus):
    menzil = bus()
    add_ada(menzil.api())
    watcher, client = connect(menzil), connect(menzil, "ada")
    watcher.call("PSUBSCRIBE", "*")
    assert client.call("MULTI") == "OK"
    assert [client.call("PUBLISH", channel, "x") for channel in ("open", "secret")] == ["QUEUED"] * 2
    menzil.api().put("topic-permissions/%2F/ada", {"exchange": "amq.topic", "write": "^open", "read": ".*"})
    assert fails(client.call("EXEC"), "EXECABORT Transaction discarded because of: NOPERM")
    assert watcher.until_pong() == []


def test_an_alarm_delays_the_whole_transaction(bus, until):
    menzil = bus()
    alarm(menzil)
    subscriber, publisher = connect(menzil), connect(menzil)
    subscriber.call("SUBSCRIBE", "t")
    publisher.sock.sendall(b"MULTI\r\nPING\r\nPUBLISH t x\r\nEXEC\r\n")
    until(lambda: metric(menzil, "menzil_connections_blocked") == 1)
    assert subscriber.until_pong() == []
    alarm(menzil, False)
    assert [publisher.read() for _ in range(4)] == ["OK", "QUEUED", "QUEUED", ["PONG", 1]]
    assert subscriber.until_pong() == [[b"message", b"t", b"x"]]


def test_a_refused_publish_is_an_error(bus):
    menzil = bus(message_bytes_max=1024)
    amqp, client = menzil.amqp(), connect(menzil)
    arguments = {"x-max-length": 1, "x-overflow": "reject-publish"}
    amqp.call(amqp.channel(1), "queue.declare", queue="q", durable=True, arguments=arguments)
    amqp.call(1, "queue.bind", queue="q", exchange="amq.topic", routing_key="t")
    assert client.call("PUBLISH", "t", "1") == 0
    assert fails(client.call("PUBLISH", "t", "2"), "ERR message refused")
    assert fails(client.call("PUBLISH", "u", "x" * 1025), "ERR the message exceeds message_bytes_max")
    refused, count = transact(client, ["PUBLISH", "t", "3"], ["PUBLISH", "u", "4"])[1]
    assert fails(refused, "ERR message refused") and count == 0
    assert get_all(amqp, 1, "q") == [b"1"]


def test_any_bytes_are_a_channel(bus):
    menzil = bus()
    exact, wide, publisher = connect(menzil), connect(menzil), connect(menzil)
    channels = [b"socket.io#/#", b"", b"#", b"a/+", b"a/b", b"a\0", b"\xff", b"a\r\n+OK", "\uf023".encode(),
                b"$share/g/a"]
    for count, channel in enumerate(channels, 1):
        assert exact.call("SUBSCRIBE", channel) == [b"subscribe", channel, count]
    patterns = {b"socket.io#/#*": channels[:1], b"?": [b"#", b"\xff"], b"a/+": [b"a/+"], b"$share/*": channels[-1:]}
    for pattern in patterns:
        wide.call("PSUBSCRIBE", pattern)
    assert publisher.call("PUBSUB", "NUMSUB", "#", "b") == [b"#", 1, b"b", 0]
    for channel in channels:
        assert publisher.call("PUBLISH", channel, "x") == 1 + any(channel in found for found in patterns.values())
    assert exact.until_pong() == [[b"message", channel, b"x"] for channel in channels]
    assert sorted(wide.until_pong()) == sorted([b"pmessage", pattern, channel, b"x"]
                                               for pattern, found in patterns.items() for channel in found)
    assert exact.call("UNSUBSCRIBE", "a\0") == [b"unsubscribe", b"a\0", len(channels) - 1]
    assert publisher.call("PUBLISH", "a\0", "x") == 0


def test_channels_with_wildcards_do_not_pass_topic_rules(bus):
    menzil = bus(OF_GUEST + rule("readwrite", "open/+") + rule("deny", "open/secret", 'users = ["anonymous"]'))
    guest, reader, writer = connect(menzil, "guest", "guest"), connect(menzil), connect(menzil)
    for channel in ("#", "+/a", "open/#/a", "$share/g/open/a", "open\uf02fa", "open/secret"):
        for command in (["SUBSCRIBE", channel], ["PUBLISH", channel, "x"], ["PUBSUB", "NUMSUB", channel]):
            assert fails(writer.call(*command), "NOPERM"), command
    for channel in ("open/#", "open/+"):
        reader.call("SUBSCRIBE", channel)
    assert [guest.call("PUBLISH", channel, "x") for channel in ("open/secret", "open/a", "open/#")] == [0, 0, 1]
    assert reader.until_pong() == [[b"message", b"open/#", b"x"]]


def test_names_and_subscriptions_beyond_the_limits_change_nothing(bus):
    menzil = bus(mqtt_subscriptions_max=300)
    client = connect(menzil)
    for channel in (b"/" * 200, b"#" * 30_000):
        assert fails(client.call("PUBLISH", channel, "x"), "ERR invalid channel")
        assert fails(client.call("SUBSCRIBE", "good", channel), "ERR invalid channel")
    for pattern in ("/" * 200 + "*", "*" + "a" * 128, "a" * 1025):
        assert fails(client.call("PSUBSCRIBE", "good", pattern), "ERR invalid pattern")
    assert fails(client.call("PUBLISH", "$SYS/x", "x"), "NOPERM")
    assert fails(client.call("PSUBSCRIBE", *map(str, range(257))), "ERR too many patterns")
    assert fails(client.call("SUBSCRIBE", *map(str, range(301))), "ERR too many subscriptions")
    assert client.call("PING") == "PONG" and client.call("PUBLISH", "good", "x") == 0


def test_malformed_requests_and_browsers_are_disconnected(bus):
    menzil = bus()
    watcher = connect(menzil)
    watcher.call("PSUBSCRIBE", "*")
    for sent in (b"*1\r\n" * 10_000, b"*99999999\r\n", b"*" + b"1" * 99, b"*1\r\n$-5\r\n", b"*1\r\n$1\r\nabc\r\n",
                 b"*1\r\n$18446744073709551615\r\n", b"*1\r\n$20000000\r\n", b"x" * 70_000, b'ECHO "a\r\n'):
        client = connect(menzil)
        client.sock.sendall(sent)
        assert fails(client.read(), "ERR Protocol error") and client.rest() == b"", sent[:30]
    for start, replies in ((b"POST / HTTP/1.1\r\n", 0), (b"PUT / HTTP/1.1\r\nHost: localhost\r\n", 1)):
        client = connect(menzil)
        client.sock.sendall(start + b"\r\nPUBLISH a x\r\n")
        assert client.rest().count(b"\n") == replies
    assert watcher.until_pong() == []


def test_a_large_first_request_needs_the_right_to_be_anonymous(bus):
    assert connect(bus()).call("PUBLISH", "a", bytes(2 << 20)) == 0
    client = connect(bus(mqtt_anonymous="never"))
    client.sock.sendall(request("PUBLISH", "a", bytes(2 << 20))[:99])
    assert fails(client.read(), "ERR Protocol error: a request before AUTH")


def test_logins_follow_the_rules_of_mqtt(bus):
    menzil = bus(mqtt_anonymous="never", login_failures_max=2)
    add_ada(menzil.api())
    menzil.api().put("users/default", {"password": "secret", "tags": ""})
    client = connect(menzil)
    for command in (["PING"], ["HELLO", "3"], ["SUBSCRIBE", "a"], ["PUBLISH", "a", "x"]):
        assert fails(client.call(*command), "NOAUTH")
    assert fails(client.call("AUTH", "secret"), "WRONGPASS")
    menzil.api().put("permissions/%2F/default", {"configure": "", "write": "", "read": ""})
    assert client.call("AUTH", "secret") == "OK" and fails(client.call("PUBLISH", "a", "x"), "NOPERM")
    assert client.call("HELLO", "3", "AUTH", "ada", "pw", "SETNAME", "app")[b"proto"] == 3
    assert client.call("PUBLISH", "a", "x") == 0
    assert [(one["user"], one["client_properties"]["connection_name"]) for one in listed(menzil)] == [("ada", "app")]
    assert client.call("RESET") == "RESET" and fails(client.call("PING"), "NOAUTH")
    assert all(fails(client.call("AUTH", "ada", guess), "WRONGPASS") for guess in "12")
    assert fails(client.call("AUTH", "ada", "pw"), "ERR login refused, try again later")


def test_a_silent_client_stays_only_if_it_may_be_anonymous(bus, until):
    assert connect(bus(mqtt_anonymous="never", handshake_timeout_seconds=1)).rest() == b""
    menzil = bus(handshake_timeout_seconds=1)
    client = connect(menzil)
    until(lambda: [one["user"] for one in listed(menzil)] == ["anonymous"])
    menzil.api().delete("connections/username/anonymous")
    assert client.rest() == b""
    until(lambda: menzil.api().get("mqtt/sessions") == [])


def test_patterns_deliver_only_what_the_topic_rules_allow(bus):
    menzil = bus(OF_GUEST + rule("read", "news/#") + rule("deny", "news/secret", 'users = ["anonymous"]'))
    client, publisher = connect(menzil), connect(menzil, "guest", "guest")
    assert fails(client.call("SUBSCRIBE", "news/a", "other"), "NOPERM")
    assert fails(client.call("PUBLISH", "news/a", "x"), "NOPERM")
    client.call("PSUBSCRIBE", "*")
    assert [publisher.call("PUBLISH", channel, "x") for channel in ("other", "news/secret", "news/a")] == [0, 0, 1]
    assert client.until_pong() == [[b"pmessage", b"*", b"news/a", b"x"]]


def test_a_second_login_applies_its_permissions_to_the_subscriptions(bus):
    menzil = bus()
    add_ada(menzil.api())
    revoke(menzil, "topic")
    client, publisher = connect(menzil), connect(menzil)
    client.call("HELLO", "3")
    client.call("SUBSCRIBE", "secret")
    for user, password, count in (("ada", "pw", 0), ("guest", "guest", 1)):
        assert client.call("AUTH", user, password) == "OK"
        assert publisher.call("PUBLISH", "secret", "x") == len(client.until_pong()) == count


@pytest.mark.parametrize("how", ["topic", "reload", "cleared", "deleted"])
def test_a_revocation_applies_to_a_connected_subscriber(bus, how):
    menzil = bus()
    add_ada(menzil.api())
    client, publisher = connect(menzil, "ada"), connect(menzil, "guest", "guest")
    client.send("SUBSCRIBE", "secret", "open")
    client.send("PSUBSCRIBE", "s*")
    client.until_pong()
    revoke(menzil, how)
    if how in ("cleared", "deleted"):
        assert client.rest() == b""
        return
    assert fails(client.call("SUBSCRIBE", "secret"), "NOPERM")
    assert [publisher.call("PUBLISH", channel, "x") for channel in ("secret", "open")] == [0, 1]
    assert client.until_pong() == [[b"message", b"open", b"x"]]
    restore(menzil, how)
    assert client.until_pong() == []
    assert publisher.call("PUBLISH", "secret", "x") == 1 and len(client.until_pong()) == 2


def test_an_alarm_blocks_publishers_and_not_subscribers(bus, until):
    menzil = bus()
    alarm(menzil)
    subscriber, publisher = connect(menzil), connect(menzil)
    subscriber.call("SUBSCRIBE", "t")
    publisher.sock.sendall(b"PUBLISH t x\r\nPING\r\n")
    until(lambda: metric(menzil, "menzil_connections_blocked") == 1)
    assert subscriber.until_pong() == []
    alarm(menzil, False)
    assert [publisher.read(), publisher.read(), subscriber.read()] == [1, "PONG", [b"message", b"t", b"x"]]


def test_a_slow_subscriber_is_bounded_and_its_drops_are_counted(bus):
    menzil = bus(mqtt_session_messages_max=100)
    slow, publisher, count = connect(menzil), connect(menzil), 2000
    slow.send("PSUBSCRIBE", "t*", "*t")
    slow.until_pong()
    for number in range(count):
        assert publisher.call("PUBLISH", "t", str(number).ljust(32 << 10)) == 1
    dropped = menzil.virtual_host()["counters"]["session_limit_dropped"]
    assert dropped > count // 2
    got = [int(slow.read()[3]) for _ in range(2 * (count - dropped))]
    assert got[::2] == got[1::2] == sorted(set(got)) and got[-1] == count - 1 and slow.until_pong() == []
