"""Only the broker publishes to the event exchange, the trace exchange and $SYS."""

import pytest

import rawamqp
import rawmqtt
from conftest import declare, get_all, put, ready_count, settled_publish
from management import message
from mqtt_node import node as stopped_node, puback  # noqa: F401
from support.killed_node import node  # noqa: F401
from support.releases import upgraded

EVENTS = "amq.rabbitmq.event"
KEY = "user.deleted"
OWN_EXCHANGES = pytest.mark.parametrize("exchange", [EVENTS, "amq.rabbitmq.trace"])


def listen(menzil, exchange, key=KEY):
    """A connection in confirm mode, and the queue `heard` bound to the exchange."""
    conn = menzil.amqp()
    declare(conn, conn.channel(), "heard")
    conn.call(1, "queue.bind", queue="heard", exchange=exchange, routing_key=key)
    conn.call(1, "confirm.select")
    return conn


def import_binding(menzil, source, destination, **arguments):
    binding = {"source": source, "vhost": "/", "destination": destination, "destination_type": "exchange",
               "routing_key": "#", "arguments": arguments}
    menzil.api().post("definitions", {"bindings": [binding]})


@OWN_EXCHANGES
def test_publishing_and_binding_are_refused(node, exchange):
    menzil = node(event_virtual_host="/")
    conn, api = listen(menzil, exchange), menzil.api()
    with pytest.raises(rawamqp.ChannelClosed, match="internal exchange"):
        conn.call(conn.channel(), "exchange.bind", source="amq.fanout", destination=exchange)
    channel = conn.channel()
    conn.call(channel, "tx.select")
    conn.publish(channel, exchange, KEY)
    conn.expect_close(channel, 403)
    assert api.request("POST", f"bindings/%2F/e/amq.fanout/e/{exchange}", {}).status >= 400
    assert api.request("POST", f"exchanges/%2F/{exchange}/publish", message(KEY)).status >= 400
    assert ready_count(conn, 1, "heard") == 0


@OWN_EXCHANGES
@pytest.mark.parametrize("by_policy", [False, True])
def test_an_alternate_exchange_forges_nothing(node, exchange, by_policy):
    menzil = node(event_virtual_host="/")
    conn, way = listen(menzil, exchange), {"alternate-exchange": exchange}
    if by_policy:
        menzil.api().put("policies/%2F/p", {"pattern": "^x$", "definition": way})
    conn.call(1, "exchange.declare", exchange="x", type="direct", arguments={} if by_policy else way)
    settled_publish(conn, 1, "x", KEY)
    assert ready_count(conn, 1, "heard") == 0


@OWN_EXCHANGES
def test_a_dead_letter_forges_nothing(node, until, exchange):
    menzil = node(event_virtual_host="/")
    conn = listen(menzil, exchange)
    declare(conn, 1, KEY, arguments={"x-dead-letter-exchange": exchange})
    put(conn, KEY, b"forged")
    conn.send(1, "basic.reject", delivery_tag=conn.call(1, "basic.get", queue=KEY).delivery_tag, requeue=False)
    assert ready_count(conn, 1, "heard") == 0
    until(lambda: "setting=x-dead-letter-exchange" in menzil.logged())


@OWN_EXCHANGES
def test_an_imported_binding_carries_no_publish_transaction_delay_or_replay(node, until, exchange):
    menzil = node(event_virtual_host="/")
    conn = listen(menzil, exchange)
    conn.call(1, "exchange.declare", exchange="kept", type="topic", durable=True, arguments={"x-retain-messages": 9})
    settled_publish(conn, 1, "kept", KEY, b"replayed")
    import_binding(menzil, "kept", exchange, **{"x-replay-from": "first"})
    conn.call(1, "exchange.declare", exchange="late", type="x-delayed-message", durable=True,
              arguments={"x-delayed-type": "topic"})
    declare(conn, 1, "due")
    conn.call(1, "queue.bind", queue="due", exchange="late", routing_key="#")
    for source in "late", "amq.topic":
        import_binding(menzil, source, exchange)
    settled_publish(conn, 1, "late", KEY, b"delayed", {"headers": {"x-delay": 1}})
    settled_publish(conn, 1, "amq.topic", KEY, b"published")
    channel = conn.channel()
    conn.call(channel, "tx.select")
    conn.publish(channel, "amq.topic", KEY, b"committed")
    conn.call(channel, "tx.commit")
    menzil.mqtt().publish("user/deleted", b"mqtt", 1)
    menzil.api().post("exchanges/%2F/amq.topic/publish", message(KEY, "http"))
    until(lambda: ready_count(conn, 1, "due") == 1)
    assert get_all(conn, 1, "heard") == []


def test_an_mqtt_listener_on_the_event_exchange_forges_nothing(node):
    menzil = node(event_virtual_host="/", mqtt_exchange=EVENTS)
    conn = listen(menzil, EVENTS)
    menzil.mqtt().publish("user/deleted", b"", 1)
    assert ready_count(conn, 1, "heard") == 0


def test_a_binding_of_release_0_1_0_opens_carries_nothing_and_can_be_removed(tmp_path, until):
    with upgraded("anonymous", tmp_path) as menzil:
        conn, api = listen(menzil, EVENTS, "binding.deleted"), menzil.api()
        settled_publish(conn, 1, "amq.fanout", "binding.deleted", b"forged")
        assert ready_count(conn, 1, "heard") == 0
        api.post("definitions", api.get("definitions"))
        conn.call(1, "exchange.unbind", source="amq.fanout", destination=EVENTS)
        assert until(lambda: get_all(conn, 1, "heard")) == [b""]


def test_events_still_pass_through_other_exchanges(node, until):
    menzil = node(event_virtual_host="/")
    conn = listen(menzil, "amq.fanout")
    conn.call(1, "exchange.bind", source=EVENTS, destination="amq.fanout", routing_key="queue.created")
    declare(conn, 1, "new")
    until(lambda: ready_count(conn, 1, "heard") > 0)


@pytest.mark.parametrize("translation", ["reversible", "plain"])
def test_nobody_publishes_to_sys(node, translation):
    menzil = node(mqtt_dollar_topics="true", mqtt_translation=translation)
    listener, client, conn = menzil.mqtt(), menzil.mqtt(level=5), listen(menzil, "amq.fanout")
    listener.subscribe(("$SYS/forged", 1), ("end", 1))
    assert puback(client, "$SYS/forged", properties=rawmqtt.prop(0x23, 1, "h")) == 0x87
    assert puback(client, "", properties=rawmqtt.prop(0x23, 1, "h")) == 0x87
    assert menzil.knock(will=("$SYS/forged", "will", 0, False)).reason == 0x87
    for key, headers in ("$SYS.forged", {"x-mqtt-retain": True}), ("other", {"CC": ["$SYS.forged"]}), ("end", {}):
        settled_publish(conn, 1, "amq.topic", key, key.encode(), {"headers": headers})
    assert listener.payloads(1) == [b"end"]
    assert menzil.api().get("mqtt/retained/%2F", filter="$SYS/#")["items"] == []
