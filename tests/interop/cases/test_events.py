"""The firehose and the event exchange; keys and headers are those that RabbitMQ 4.3 gives."""

import pytest
import rawamqp
from conftest import ready_count, settled_publish
from watched import node  # noqa: F401

SETTINGS = ["event_virtual_host=/"]


def listen(node, exchange, *keys):
    """A function that gives key, headers and body of the next message."""
    conn = node.amqp("heard")
    for key in keys:
        conn.call(1, "queue.bind", queue="heard", exchange=exchange, routing_key=key)
    conn.call(1, "basic.consume", queue="heard", no_ack=True)

    def hear():
        event = conn.expect(1, "basic.deliver")
        return event.routing_key, event.props["headers"].plain(), event.body
    return hear


def test_the_firehose_has_each_publish_and_delivery_while_it_is_on(node):
    node.api().put("vhosts/%2F", {"tracing": True})
    node.kill9()
    node.start()
    hear = listen(node, "amq.rabbitmq.trace", "#")
    conn = node.amqp("q", confirms=True)
    conn.call(1, "queue.bind", queue="q", exchange="amq.fanout")
    properties, large = {"delivery_mode": 2, "type": "t", "headers": {"a": 1}}, b"x" * 600_000
    settled_publish(conn, 1, "amq.fanout", "k", large, properties)
    common = {"channel": 1, "exchange_name": "amq.fanout", "routing_keys": ["k"], "properties": properties,
              "user": "guest", "vhost": "/", "node": node.api().get("overview")["node"],
              "connection": "%s:%d -> %s:%d" % (*conn.sock.getsockname(), *conn.sock.getpeername())}
    assert hear() == ("publish.amq.fanout", common | {"routed_queues": ["q"]}, large)
    conn.send(1, "basic.reject", delivery_tag=conn.call(1, "basic.get", queue="q").delivery_tag, requeue=True)
    conn.call(1, "basic.consume", queue="q", no_ack=True)
    for redelivered in (0, 1):
        assert hear() == ("deliver.q", common | {"redelivered": redelivered}, large)
    other = node.amqp(confirms=True)
    for _ in range(3):
        settled_publish(other, 1, "", "q")
        assert [hear()[0], hear()[0]] == ["publish.", "deliver.q"]
    node.api().put("vhosts/%2F", {"tracing": False})
    settled_publish(other, 1, "", "q")
    node.api().put("vhosts/%2F", {"tracing": True})
    node.mqtt("c").publish("a/b", b"of MQTT")
    key, headers, body = hear()
    assert (key, headers["routing_keys"], headers["routed_queues"], body) == ("publish.amq.topic", ["a.b"], [], b"of MQTT")


def test_a_trace_is_not_traced_however_often_it_died(node):
    node.api().put("vhosts/%2F", {"tracing": True})
    hear, conn = listen(node, "amq.rabbitmq.trace"), node.amqp()
    for queue, target in ("first", "second"), ("second", "heard"):
        conn.call(1, "queue.declare", queue=queue, durable=True,
                  arguments={"x-message-ttl": 0, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": target})
    conn.call(1, "queue.bind", queue="first", exchange="amq.rabbitmq.trace", routing_key="#")
    for body in b"1", b"2", b"3":
        conn.publish(1, "", "nowhere", body)
        assert hear()[2] == body


def test_a_trace_too_large_for_a_frame_is_dropped_and_counted(node):
    node.api().put("vhosts/%2F", {"tracing": True})
    hear = listen(node, "amq.rabbitmq.trace", "#")
    conn = node.amqp()
    conn.publish(1, "", "nowhere", b"first", {"headers": {"long": "x" * 131_000}})
    conn.publish(1, "", "nowhere", b"second")
    assert hear()[2] == b"second" and node.metrics()["menzil_traces_dropped_total"] == 1


def test_an_event_comes_without_a_header_that_could_stop_its_listener(node):
    hear, conn, deep = listen(node, "amq.rabbitmq.event", "exchange.created"), node.amqp(), 1

    def told(name, value):
        conn.call(1, "exchange.declare", exchange=name, type="topic", arguments={"a": value})
        while (headers := hear()[1])["name"] != name:
            pass
        return headers

    for _ in range(63):
        deep = [deep]
    for why, value in {"too large": "x" * 131_000, "a timestamp is out of range": [rawamqp.V("T", 2**63)],
                       "a number is not finite": rawamqp.V("f", float("inf")), "nested too deep": deep}.items():
        headers = told(why[:8], value)
        assert headers["arguments_omitted"] == why and "arguments" not in headers
    assert told("usual", {"b": 1})["arguments"] == {"a": {"b": 1}}


def test_the_life_of_a_connection_in_another_virtual_host(node):
    node.api().put("vhosts/other")
    hear = listen(node, "amq.rabbitmq.event", "*.*")
    conn = node.amqp("q", vhost="other")
    conn.call(1, "exchange.declare", exchange="x", type="topic", auto_delete=True)
    conn.call(1, "queue.bind", queue="q", exchange="x", routing_key="k")
    conn.call(1, "basic.consume", queue="q", consumer_tag="c")
    conn.call(1, "queue.unbind", queue="q", exchange="x", routing_key="k")
    conn.call(1, "queue.delete", queue="q")
    conn.abort()
    events = {}
    while "connection.closed" not in events:
        key, headers, _ = hear()
        if headers.get("vhost") == "other" and "node" in headers:
            assert key not in events and headers["user_who_performed_action"] == "guest"
            events[key] = headers
    assert list(events) == """connection.created channel.created queue.created exchange.created binding.created
        consumer.created binding.deleted exchange.deleted consumer.deleted queue.deleted channel.closed
        connection.closed""".split()
    assert events["queue.created"]["durable"] is True and events["queue.deleted"]["name"] == "q"
    assert events["binding.created"].items() >= {"source_name": "x", "destination_name": "q", "routing_key": "k"}.items()


def test_what_operators_do_alarms_and_refused_logins(node):
    hear = listen(node, "amq.rabbitmq.event", "#")

    def heard(wanted, **fields):
        while True:
            key, headers, _ = hear()
            assert "secret" not in str(headers)
            if key == wanted and headers.items() >= fields.items():
                return

    api = node.api()
    for kind, made, gone, target, body in [
            ("user", "created", "deleted", "users/n", {"password": "secret", "tags": ""}),
            ("vhost", "created", "deleted", "vhosts/n", {}),
            ("policy", "set", "cleared", "policies/%2F/n", {"pattern": "^z", "definition": {"max-length": 1}})]:
        api.put(target, body)
        heard(f"{kind}.{made}", name="n")
        api.delete(target)
        heard(f"{kind}.{gone}", name="n")
    with pytest.raises(rawamqp.ConnectionClosed):
        node.amqp(user="nobody", password="secret", capabilities={"authentication_failure_close": True})
    heard("user.authentication.failure", name="nobody")
    node.watermarks(memory_high_watermark=0)
    heard("alarm.set", source="memory")
    node.watermarks(memory_high_watermark=0.6)
    heard("alarm.cleared", source="memory")


def test_a_binding_for_events_outlives_a_crash_and_nobody_forges_one(node, until):
    node.amqp("kept").call(1, "queue.bind", queue="kept", exchange="amq.rabbitmq.event", routing_key="queue.deleted")
    node.kill9()
    node.start()
    conn = node.amqp("q")
    conn.call(1, "queue.delete", queue="q")
    until(lambda: ready_count(conn, 1, "kept") == 1)
    conn.publish(1, "amq.rabbitmq.event", "queue.deleted")
    conn.expect_close(1, 403)
