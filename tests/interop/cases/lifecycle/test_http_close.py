"""A stop or a planned change of leader waits for the HTTP requests that are in progress."""

import contextlib
import json
import time

import costly_inputs as costly
from management import message
from support.closing_nodes import cluster, pki, settings, single, slow_disk  # noqa: F401
from support.stops import begin_drain, begin_stop


def fill(broker, queue, payload):
    broker.api("PUT", f"queues/%2F/{queue}", {"durable": True})
    body = message(queue) | {"payload": payload, "properties": {"delivery_mode": 2}}
    for _ in range(8):
        broker.api("POST", "exchanges/%2F/amq.default/publish", body)


def begin_get(broker, queue):
    body = {"count": 8, "ackmode": "ack_requeue_false"}
    return contextlib.closing(costly.begin(broker.api(), f"queues/%2F/{queue}/get", body))


def read_during_stop(entry, stopped):
    fill(entry, "large", "x" * 500_000)
    with begin_get(entry, "large") as connection:
        response = connection.getresponse()
        begin_stop(stopped)
        time.sleep(1.5)
        messages = json.load(response)
    assert stopped.process.wait(60) == 0
    stopped.start()
    return messages


def test_a_stop_waits_for_a_slow_reader_of_removed_messages(single):
    assert len(read_during_stop(single, single)) == 8


def test_a_leader_that_stops_finishes_a_forwarded_response(cluster):
    cluster.wait_until_replicated()
    assert len(read_during_stop(cluster.followers()[0], cluster.leader())) == 8


def test_a_get_during_a_change_of_leader_returns_its_messages_or_leaves_them(cluster):
    cluster.wait_until_replicated()
    leader = cluster.leader()
    entry = cluster.followers()[0]
    fill(entry, "small", "x")
    with slow_disk(leader), begin_get(entry, "small") as connection:
        begin_drain(leader)
        response = connection.getresponse()
        received = len(json.load(response)) if response.status == 200 else 0
    leader.ctl("revive")
    cluster.wait_until_replicated()
    assert received == 8 or entry.api("GET", "queues/%2F/small")["messages"] == 8
