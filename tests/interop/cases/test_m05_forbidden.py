"""M05, M17, M18: properties, texts and client identifiers that are not allowed (5.0 §2.2.2.2, §1.5.4, §3.1.3.1)."""

import pytest
from mqtt_fixtures import BOTH_LEVELS, FOR_EVER, durable, mqtt, mqtt_address, mqtt_socket  # noqa: F401

import rawmqtt
from rawmqtt import prop, text

MALFORMED, PROTOCOL_ERROR = 0x81, 0x82
# The standard leaves non-characters to the server; Menzil refuses them, as mosquitto does.
BAD_TEXTS = pytest.mark.parametrize("bad", [b"a\0b", b"\xed\xa0\x80", b"\xff\xfe", "\uffff".encode()],
                                    ids=["null", "surrogate", "no-utf8", "non-character"])


@pytest.fixture
def nothing_routed(mqtt):
    watcher = mqtt(level=5)
    watcher.subscribe(("#", 0x21))  # Without retained messages.
    yield
    mqtt().publish("end", b"end", 1)
    assert watcher.payloads(1) == [b"end"]


def assert_not_let_in(client, reason):
    try:
        assert (client.connack().reason, client.level) == (reason, 5)
    except (rawmqtt.Closed, ConnectionResetError):
        return
    assert client.closed() is None


@pytest.mark.parametrize("first, before, properties, behind, reason", [
    pytest.param(0x30, text("t"), prop(0x0B, 1, "v"), b"x", PROTOCOL_ERROR, id="publish-with-identifier"),
    pytest.param(0x30, text("t"), 2 * prop(0x03, "a", "t"), b"x", PROTOCOL_ERROR, id="publish-with-a-property-twice"),
    # §3.8.2.1.2 calls this a protocol error; mosquitto's packet sequences ask for 0x81 (ADR 0016).
    pytest.param(0x82, b"\0\1", prop(0x0B, 0, "v"), text("t") + b"\0", MALFORMED, id="subscribe-with-identifier-0"),
    pytest.param(0x36, text("t") + b"\0\1", b"", b"x", MALFORMED, id="publish-with-both-qos-bits"),
    pytest.param(0x38, text("t"), b"", b"x", MALFORMED, id="publish-with-dup-at-qos-0"),
])
def test_m05_a_forbidden_packet_ends_the_connection(mqtt, nothing_routed, first, before, properties, behind, reason):
    client = mqtt(level=5)
    client.send(first, before + client.properties(properties) + behind)
    assert client.closed() == reason


def test_m05_a_connect_with_a_property_twice_is_not_let_in(mqtt_socket, nothing_routed):
    client = mqtt_socket(5)
    client.send_connect("twice", will=("t", b"will", 1, False), properties=2 * prop(0x27, 1000, "i"))
    assert_not_let_in(client, PROTOCOL_ERROR)


@BOTH_LEVELS
@BAD_TEXTS
def test_m17_a_bad_text_in_connect(mqtt_socket, nothing_routed, level, bad):
    for options in ({"client_id": bad}, {"user": bad, "password": "guest"}, {"will": (bad, b"will", 1, False)}):
        client = mqtt_socket(level)
        client.send_connect(**options)
        assert_not_let_in(client, MALFORMED)


@BOTH_LEVELS
@BAD_TEXTS
def test_m17_a_bad_text_as_topic_name_or_filter(mqtt, nothing_routed, level, bad):
    none = b"\0" if level == 5 else b""
    for first, body in ((0x32, text(bad) + b"\0\1" + none), (0x82, b"\0\1" + none + text(bad) + b"\0"),
                        (0xA2, b"\0\1" + none + text(bad))):
        client = mqtt(level=level)
        client.send(first, body)
        if level == 5:
            assert client.expect(rawmqtt.DISCONNECT)[0] == MALFORMED
        with pytest.raises((rawmqtt.Closed, ConnectionResetError)):
            client.read()


@BOTH_LEVELS
def test_m17_a_byte_order_mark_is_a_character_like_others(mqtt, mqtt_socket, name, level):
    plain = name("t")
    marked = "\ufeff" + plain
    without, with_it = mqtt(plain, level), mqtt(marked, level)
    without.subscribe((plain, 1))
    with_it.subscribe((marked, 1))
    publisher = mqtt(level=level, will=(marked, b"will", 1, False))
    publisher.publish(plain, b"plain", 1)
    publisher.publish(marked, b"marked", 1)
    publisher.abort()
    assert [with_it.message()[:2] for _ in range(2)] == [(marked, b"marked"), (marked, b"will")]
    assert without.payloads(1) == [b"plain"]
    without.silence()
    stranger = mqtt_socket(level)
    stranger.send_connect(user="\ufeffguest", password="guest")
    assert stranger.connack().reason == (0x86 if level == 5 else 4)


@BOTH_LEVELS
@BAD_TEXTS
def test_m17_a_payload_is_no_text(mqtt, name, level, bad):
    topic, client = name("t"), mqtt(level=level)
    client.subscribe((topic, 1))
    for properties in (b"", prop(0x01, 0, "b")):
        client.publish(topic, bad, 1, properties=properties)
        assert client.payloads(1) == [bad]


def test_m18_no_identifier_before_5_needs_a_clean_session(mqtt, mqtt_socket, name):
    refused = mqtt_socket(4)
    refused.send_connect("", clean=False)
    assert refused.connack()[:2] == (False, 2)
    refused.closed()
    topic, one, other = name("t"), mqtt(""), mqtt("")
    one.subscribe((topic, 1))
    other.publish(topic, b"x", 1)
    assert one.payloads(1) == [b"x"]
    other.silence()


@pytest.mark.parametrize("clean", [False, True])
def test_m18_an_assigned_identifier_resumes_and_is_not_given_twice(mqtt, name, restart, clean):
    def nameless():
        return mqtt("", 5, present=False, clean=clean, properties=FOR_EVER)

    restart()  # So that a counter which begins anew at each start would give the same identifier again.
    topic, first = name("t"), nameless()
    [assigned] = first.told[0x12]
    assert nameless().told[0x12] != [assigned]
    first.subscribe((topic, 1))
    first.disconnect()
    mqtt().publish(topic, b"waited", 1)
    restart()
    assert nameless().told[0x12] != [assigned]
    assert mqtt(assigned, present=True, **durable(5)).payloads(1) == [b"waited"]
