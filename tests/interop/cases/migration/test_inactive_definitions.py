"""Policy keys and arguments that RabbitMQ accepts and that have no effect here."""

import json
import os
import subprocess

import pytest

from conftest import ready_count
from mqtt_node import node  # noqa: F401


@pytest.mark.parametrize("key", ["federation-upstream", "federation-upstream-set", "federation-upstream-pattern"])
def test_a_federation_key_without_an_upstream_is_kept_and_the_other_keys_apply(node, tmp_path, key):
    server = node()
    definition = {key: "all", "max-length": 1}
    policy = {"vhost": "/", "name": "federate", "pattern": "^jobs", "definition": definition}
    file = tmp_path / "definitions.json"
    file.write_text(json.dumps({"policies": [policy]}))
    command = [os.environ["INTEROP_BINARY"], "definitions", "import", file, "--data-dir", server.data]
    report = subprocess.check_output(command, stderr=subprocess.STDOUT, text=True, timeout=120)
    assert "ignored" not in report and server.api().get("federation-links") == []
    server.api().put("policies/%2F/second", {"pattern": "^other", "definition": {key: "eu"}})

    server.crash()
    assert [one["definition"] for one in server.api().get("definitions")["policies"]] == [definition, {key: "eu"}]
    conn = server.amqp()
    channel = conn.channel()
    conn.call(channel, "queue.declare", queue="jobs", durable=True)
    for _ in range(2):
        conn.publish(channel, "", "jobs", b"")
    assert ready_count(conn, channel, "jobs") == 1


def test_policy_keys_are_validated_as_in_rabbitmq(node):
    api = node().api()
    api.put("policies/%2F/p", {"pattern": "", "definition": {"queue-master-locator": "min-masters"}})
    for kind, definition, reason in [
        ("policies", {"federation-upstream": 1}, "1 is not a valid federation upstream name"),
        ("policies", {"federation-upstream": "a", "federation-upstream-set": "b"}, "cannot specify"),
        ("policies", {"queue-master-locator": "x"}, "is not a valid master locator"),
        ("policies", {"ha-mood": "all"}, "are not recognised policy settings"),
        ("operator-policies", {"federation-upstream": "a"}, "are not recognised policy settings"),
    ]:
        answer = api.request("PUT", f"{kind}/%2F/p", {"pattern": "", "definition": definition})
        assert answer.status == 400 and reason in answer.json["reason"]


def test_arguments_of_another_kind_of_object_are_ignored_and_logged(node, until):
    server = node()
    server.api().post("definitions", {"queues": [
        {"vhost": "/", "name": "imported", "durable": True, "arguments": {"x-delayed-type": "direct"}}]})
    conn = server.amqp()
    channel = conn.channel()
    conn.call(channel, "exchange.declare", exchange="x", type="fanout", arguments={"x-deduplication-age": 5})
    conn.call(channel, "queue.declare", queue="q", arguments={"x-delayed": True})
    conn.call(channel, "queue.bind", queue="q", exchange="x", arguments={"x-retain-messages": 5})
    conn.call(channel, "basic.consume", queue="q", arguments={"x-group-header": "h"})
    conn.publish(channel, "x", "", b"now", {"headers": {"x-delay": 3_600_000}})
    assert conn.expect(channel, "basic.deliver").body == b"now"

    def lines():
        return [line for line in server.logged().splitlines() if "argument ignored" in line]

    until(lambda: len(lines()) == 4)
    for line, argument in zip(lines(), ["x-delayed-type", "x-deduplication-age", "x-delayed", "x-group-header"]):
        assert argument in line
