"""`--format json` of `menzil publish` and `menzil consume`."""

import json
import struct

import pytest

import rawamqp
from conftest import get_all, put
from rawamqp import V
from support.line_commands import failures, node  # noqa: F401

JSON = ["--format", "json"]


def take(node):
    return node.amqp().call(1, "basic.get", queue="q", no_ack=True)


def test_every_type_survives_a_round_trip(node):
    deep = {"\udcff": 1}
    for _ in range(50):
        deep = {"$deep": deep}
    scalars = [V("t", True), V("b", -1), V("B", 255), V("s", -3), V("u", 4), V("I", -5), V("i", 2**32 - 1),
               V("l", -2**63), V("l", 1), V("f", 0.1), V("f", float("nan")), V("f", float("-inf")), V("d", 1.0),
               V("d", -0.0), V("d", 5e-324), V("d", 1e300), V("d", struct.unpack(">d", b"\xff\xf8\0\0\0\0\0\7")[0]),
               V("D", (2, -1999)), V("S", "ğ\n\0"), V("S", b"\xff"), V("x", b"text"), V("T", 2**64 - 1), None]
    headers = [("z", scalars), ("a", {"y": {}, "x": [[]]}), ("tag", {"$i32": 1}), ("deep", deep),
               ("twice", rawamqp.Table([("k", 1), ("k", 2)]))]
    props = {"content_type": b"\xfe", "content_encoding": "", "headers": rawamqp.Table(headers), "delivery_mode": 1,
             "priority": 9, "correlation_id": "c", "reply_to": "r", "expiration": "600000", "message_id": b"\xff\0",
             "timestamp": 2**64 - 1, "type": "t", "user_id": "guest", "app_id": "a", "cluster_id": "l"}
    messages = [(bytes(range(256)), props), (b"", {"message_id": "no delivery mode", "headers": {}})]
    for body, one in messages:
        put(node.amqp(), "q", body, props=one)
    node.publish(node.consume(2, *JSON), *JSON)
    for body, one in messages:
        copy = take(node)
        assert (copy.body, rawamqp.encode_properties(copy.props)) == (body, rawamqp.encode_properties(one))


def test_common_values_are_plain_json(node):
    headers = {"s": "x", "n": 5, "f": 1.5, "b": True, "v": None, "list": [1, {"a": "b"}], "small": {"$i32": 5}}
    line = {"exchange": "", "routing_key": "q", "payload": "ğ", "payload_encoding": "string",
            "properties": {"delivery_mode": 2, "message_id": "m", "headers": headers}}
    node.publish((json.dumps(line) + "\n").encode() * 2, *JSON)
    assert json.loads(node.consume(1, *JSON)) == line
    stored = take(node).props["headers"]
    assert [stored.tag(name) for name in stored] == list("SldtVAI")


def test_defaults_and_overrides(node):
    lines = b'\xef\xbb\xbf{}\r\n\n  \n'
    lines += b'{"exchange": "x", "routing_key": "k", "payload_encoding": "base64", "payload": "/w=="}'
    assert "2 lines confirmed" in node.publish(lines, *JSON, "--exchange", "", "--key", "q")
    for body in b"", b"\xff":
        message = take(node)
        assert (message.body, message.props["delivery_mode"], len(message.props["message_id"])) == (body, 2, 36)


def test_a_bad_line_fails_alone_and_names_the_fix(node):
    bad = {
        "hello": "one object per line",
        "[1]": "not an object",
        '{"payload": "a"} x': "trailing characters",
        '{"body": "a"}': "body: unknown field; use exchange",
        '{"id": 1}': "id: unknown field",
        '{"payload": "a", "payload_bytes": 2}': "without truncate",
        '{"payload": {"a": 1}}': "payload: expected a string",
        '{"payload": "a", "payload_encoding": "hex"}': '"string" or "base64"',
        '{"payload": "a", "payload_encoding": "base64"}': "padding",
        '{"properties": {"colour": 1}}': "put other values in headers",
        '{"properties": {"priority": 256}}': "priority: expected a whole number",
        '{"properties": {"expiration": 5}}': "expiration: expected a string",
        '{"properties": {"message_id": "%s"}}' % ("x" * 256): "255",
        '{"properties": {"headers": {"a": {"$int": 1}}}}': "a: $int: unknown type; use $i8",
        '{"properties": {"headers": {"a": 9223372036854775808}}}': "range of i64",
        '{"properties": {"headers": {"a": %s}}}' % ("[" * 10000 + "]" * 10000): "64 levels",
    }
    lines = "".join(f'{line}\n{{"payload": "good"}}\n' for line in bad)
    failed = failures(node.publish(lines.encode(), *JSON, "--key", "q", code=1))
    assert sorted(failed) == list(range(1, 2 * len(bad), 2))
    for index, named in enumerate(bad.values()):
        assert named in failed[2 * index + 1]
    assert node.depth() == len(bad)


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_the_json_of_the_api_and_the_console_is_read(node, end):
    props = {"message_id": "m", "delivery_mode": 1, "headers": {"list": [{"a": "}]\""}]}}
    put(node.amqp("from"), "from", b"\xff", props=props)
    put(node.amqp(), "from", b"plain", props={})
    got = node.api().post("queues/%2F/from/get", {"count": 2, "ackmode": "ack_requeue_true", "encoding": "auto"})
    peeked = node.api().get("queues/%2F/from/messages")
    copied = [{key: one[key] for key in ("routing_key", "properties", "payload", "payload_encoding")} for one in peeked]
    for text in [json.dumps(got), json.dumps(got, indent=2), json.dumps(peeked), "\n".join(map(json.dumps, got)),
                 "\ufeff\n" + "\n".join(json.dumps(one, indent=2) for one in copied)]:
        node.publish(text.replace("\n", end).encode(), *JSON, "--queue", "q")
        first = json.loads(node.consume(1, *JSON))
        assert (first["payload"], first["properties"], take(node).body) == ("/w==", props, b"plain")
    assert node.publish(b"[]", *JSON) == "menzil: 0 messages confirmed\n"


def test_failures_in_an_array_name_the_message(node):
    def publish(text, *words):
        return node.publish(text, *JSON, "--queue", "q", *words, code=1)

    errors = publish(b'[{"payload": "a"}, {"body": 1}, {"payload": "far too long"}, {"payload": "b"}]',
                     "--line-bytes-max", 20)
    assert sorted(failures(errors, "message")) == [2, 3] and errors.endswith("2 messages confirmed, 2 failed\n")
    for rest, named in [(b', {"payload" 1}, {}]', "message 2 is invalid JSON"), (b", 5]", "must be a JSON object"),
                        (b",", "no closing ]"), (b', {"payload": "' + b"x" * 300_000, "--line-bytes-max")]:
        errors = publish(b'[{"payload": "c"}' + rest, "--line-bytes-max", 20)
        assert named in errors and "message 2 and later: not read" in errors
    assert get_all(node.amqp(), 1, "q") == [b"a", b"b", *[b"c"] * 4]


def test_an_indented_object_is_sent_before_the_input_ends(node, until):
    with node.spawn("publish", *JSON, "--queue", "q") as publisher:
        publisher.stdin.write(b'{\n  "payload": "a"\n}\n{\n')
        until(node.depth)


def test_scattered_failures_are_all_named(node):
    lines = b'{"routing_key": "q"}\n{"routing_key": "none"}\n' * 500
    assert sorted(failures(node.publish(lines, *JSON, code=1))) == list(range(2, 1001, 2))
