"""With `if-messages-at-most`, a deletion destroys no more messages than its user has counted."""

import pytest

from conftest import put
from mqtt_fixtures import durable
from mqtt_node import node  # noqa: F401
from test_mqtt_access import GUEST


def assert_holds_two(api, route, **query):
    def delete(bound):
        return api.request("DELETE", route, **query, **{"if-messages-at-most": bound})

    assert [delete(bound).status for bound in ("1", "0", "", "-1")] == [409, 409, 400, 400]
    assert "nothing was deleted" in delete("1").json["reason"]
    answer = delete("2")
    assert answer.status in (200, 204)
    return answer


@pytest.mark.parametrize("kind", ["classic", "quorum", "stream"])
def test_a_queue_counts_its_ready_and_unacknowledged_messages(node, kind):
    server = node()
    server.api().put("queues/%2F/q", {"durable": True, "arguments": {"x-queue-type": kind}})
    with server.amqp() as conn:
        put(conn, "q", b"a", b"b")
        if kind != "stream":
            conn.call(conn.channel(), "basic.get", queue="q")
        assert_holds_two(server.api(), "queues/%2F/q")
    assert server.api().get("queues") == []


def test_a_session_and_retained_messages_are_kept_beyond_the_bound(node):
    server = node()
    away = server.mqtt("away", **GUEST, **durable(5))
    away.subscribe(("a/#", 1))
    away.disconnect()
    for topic in "a/1", "a/2":
        server.mqtt(level=5, **GUEST).publish(topic, b"x", 1, retain=True)
    assert_holds_two(server.api(), "mqtt/sessions/%2F/away")
    assert assert_holds_two(server.api(), "mqtt/retained/%2F", filter="a/#").json == {"deleted": 2}
