"""Alerts reach `alert_url` although a stop, a move, a silence or a broken route comes in between."""

import collections
import contextlib
import itertools
import resource

import pytest
from cluster import Cluster
from management import path
from mqtt_node import node  # noqa: F401
from support.alert_receiver import COLLECTION, RULE, listed, receiver, send_reading  # noqa: F401
from support.polling import until

import rawamqp
from conftest import settled_publish

WARM = f"{COLLECTION}:warm:cold/"


def drop_a_message(broker, exchange):
    """Returns the key of the alert that is due."""
    with rawamqp.Conn.open(f"{broker.host}:{broker.port}") as conn:
        conn.channel(1)
        conn.call(1, "confirm.select")
        settled_publish(conn, 1, exchange, "unbound", b"lost")
    return f"vhost:/:exchange:{exchange}:silent_loss"


def test_a_loss_just_before_a_stop_is_sent(node, receiver):
    broker = node(alert_url=receiver.url)
    listed(broker.api())
    key = drop_a_message(broker, "amq.direct")
    broker.stop()
    broker.start()
    receiver.wait(key)


def test_a_loss_just_before_its_binding_is_sent(node, receiver):
    broker = node(alert_url=receiver.url)
    api = broker.api()
    api.put("queues/%2F/late", {})
    key = drop_a_message(broker, "amq.direct")
    api.post("bindings/%2F/e/amq.direct/q/late", {"routing_key": "unbound"})
    receiver.wait(key)


def test_connections_leave_files_for_the_journal_and_for_alerts(node, receiver):
    broker = node(alert_url=receiver.url)
    resource.prlimit(broker.process.pid, resource.RLIMIT_NOFILE, (300, 300))
    with contextlib.ExitStack() as stack:
        with pytest.raises((rawamqp.Closed, OSError)):
            for _ in range(300):
                stack.callback(rawamqp.Conn.open(f"{broker.host}:{broker.port}").abort)
        until(lambda: any(alert["object"] == "file_descriptors" for alert in receiver.alerts()), pause=0.2)
        broker.api().put("queues/%2F/durable", {"durable": True})


def test_a_loss_just_before_a_move_is_sent(receiver):
    receiver.status = lambda _: 503
    with Cluster(3, [f"alert_url={receiver.url}"]) as cluster:
        leader, successor = cluster.leader(), cluster.followers()[0]
        key = drop_a_message(leader, "amq.direct")
        leader.ctl("move_leader", successor.name)
        receiver.status = lambda _: 200
        receiver.wait(key)


def test_an_unsent_start_outlasts_a_restart_without_a_quorum(receiver):
    receiver.status = lambda _: 503
    with Cluster(3, [f"alert_url={receiver.url}"]) as cluster:
        survivor, others = cluster.leader(), cluster.followers()
        for member in others:
            member.kill()
        until(lambda: any(b"no_quorum" in request.body for request in receiver.requests), pause=0.2)
        survivor.stop()
        receiver.status = lambda _: 200
        for member in cluster:
            member.start()
        receiver.wait(f"node:{survivor.name}:no_quorum")


def test_an_excursion_that_outlasts_its_silence_gets_its_start(node, receiver):
    api = node(alert_url=receiver.url).api()
    api.put("ingest-rules/%2F/readings", RULE)
    silence = path("alerts", "silences", WARM + "a")
    api.put(silence, {"seconds": 3600})
    for device in "ab":
        send_reading(api, device, 12)
    receiver.wait(WARM + "b")
    receiver.status = lambda request: 200 if b'"resolved"' in request.body else 503
    api.delete(silence)
    send_reading(api, "a", 4)
    receiver.wait(WARM + "a", "resolved")
    assert [alert["status"] for alert in receiver.alerts(WARM + "a")] == ["firing", "resolved"]


def test_a_node_that_needs_another_to_reach_the_receiver_says_so(receiver):
    with Cluster(3, [f"alert_url={receiver.url}"]) as cluster:
        sender = cluster.leader()
        answers = collections.defaultdict(lambda: itertools.cycle([None, 200]))
        receiver.status = lambda request: next(answers[request.body])
        for _ in range(2):
            assert "another node has sent" in sender.run("alerts", "test", "--data-dir", sender.data, code=1)
        assert "only through another node" in receiver.wait(f"node:{sender.name}:alert_delivery")["text"]
