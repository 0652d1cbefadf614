"""Clients that a stop, a drain or a lost permission locks out find their queues and sessions again."""

import pytest

from conftest import declare, get_all
from support.expiry import EXPIRING, LOGIN, broker, consume, device, outlast_expiry, permit, queues  # noqa: F401
from support.polling import until
from support.stomp_clients import raw
from support.stops import amqp, begin_drain  # noqa: F401


def test_queues_and_sessions_expire_only_after_a_drain(broker, amqp):  # noqa: F811
    conn = amqp(broker)
    consume(conn, "used", arguments=EXPIRING)
    online = [device(broker, "online"), device(broker, "gone")]
    device(broker, "asleep").disconnect()
    declare(conn, 1, "idle", arguments=EXPIRING)
    begin_drain(broker)
    conn.expect_connection_close(320)
    assert [one.closed() for one in online] == [0x8B, 0x8B]
    outlast_expiry()
    broker.api("DELETE", "maintenance")
    assert queues(broker) == {"used": 1, "idle": 0}
    for name in ("online", "asleep"):
        device(broker, name, present=True).disconnect()
    outlast_expiry()
    until(lambda: not queues(broker), "the expiry of the queues")
    until(lambda: not broker.api("GET", "mqtt/sessions"), "the expiry of the sessions")


def test_a_session_that_a_stop_has_closed_does_not_expire_while_the_node_is_down(broker):
    client = device(broker, "online")
    broker.stop()
    client.closed()
    outlast_expiry()
    broker.start()
    device(broker, "online", present=True).disconnect()


def test_a_lost_topic_permission_keeps_the_queue_of_a_stomp_subscription(broker):
    with raw(broker).connect(login="app", passcode="secret") as client:
        client.call("SUBSCRIBE", destination="/topic/a", id="a", durable="true", ack="client", x_queue_name="sub")
        client.send("SEND", b"kept", destination="/topic/a", persistent="true")
        client.expect("MESSAGE")
        broker.api("PUT", "topic-permissions/%2F/app", {"exchange": "amq.topic", "write": "^b", "read": "^b"})
        client.expect("ERROR")
    assert queues(broker) == {"sub": 1}


@pytest.mark.parametrize("loss", ["read", "read without cancel notifications", "user"])
def test_a_lost_permission_keeps_queues_until_a_consumer_returns(broker, amqp, loss):  # noqa: F811
    conn = amqp(broker, **LOGIN, capabilities=None if loss == "read" else {})
    consume(conn, "auto", auto_delete=True)
    consume(conn, "expiring", arguments=EXPIRING | {"x-queue-type": "quorum", "x-delivery-limit": 0})
    if loss == "user":
        broker.api("DELETE", "users/app")
    else:
        permit(broker, read="^$")
    until(lambda: not broker.api("GET", "consumers"), "the cancellation")
    conn.abort()
    until(lambda: not broker.api("GET", "connections"), "the close")
    (broker.kill if loss == "read" else broker.stop)()
    broker.start()
    outlast_expiry()
    assert queues(broker) == {"auto": 1, "expiring": 1}
    conn = amqp(broker)
    for queue in ("auto", "expiring"):
        conn.call(1, "basic.consume", queue=queue)
    conn.abort()
    until(lambda: not queues(broker), "the end of the hold")


def test_a_refused_publish_keeps_the_queues_of_its_channel(broker, amqp):  # noqa: F811
    conn = amqp(broker, **LOGIN)
    consume(conn, "auto", auto_delete=True)
    permit(broker, write="^$")
    conn.publish(1, "", "auto")
    conn.expect_close(1, 403)
    assert queues(broker) == {"auto": 1}


def test_a_session_does_not_expire_while_its_user_has_no_permissions(broker):
    client = device(broker, "revoked")
    broker.api("DELETE", "permissions/%2F/app")
    assert client.closed() == 0x87
    outlast_expiry()
    permit(broker)
    device(broker, "revoked", present=True).disconnect()


def test_a_close_through_the_api_deletes_no_durable_queue(broker, amqp):  # noqa: F811
    conn = amqp(broker, **LOGIN)
    consume(conn, "auto", auto_delete=True)
    broker.api("DELETE", "connections/username/app")
    conn.expect_connection_close(320)
    assert get_all(amqp(broker), 1, "auto") == [b"kept"]
