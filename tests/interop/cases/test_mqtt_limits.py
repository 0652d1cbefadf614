"""Limits of rates, and of the number of sessions."""

from mqtt_fixtures import durable
from mqtt_node import node  # noqa: F401
from test_mqtt_listeners import listener

import rawmqtt


def test_a_storm_of_clients_is_refused_at_its_listener_alone(node):
    menzil = node(listener("connects_per_second = 1"))
    menzil.mqtt(at="own")
    for level, code in ((5, 0x9F), (4, 3)):
        assert any(menzil.knock(level=level, at="own").reason == code for _ in range(100))
    assert [menzil.knock().reason for _ in range(5)] == [0] * 5


def test_a_client_over_its_rates_loses_nothing(node):
    menzil = node(listener("publishes_per_second = 500", 'bytes_per_second = "2 MiB"'))
    subscriber = menzil.mqtt()
    subscriber.subscribe(("t", 0))
    for sent in ([b"%d" % number for number in range(650)], [bytes(2500 << 10), b"behind"]):
        menzil.mqtt(at="own").publish_all([("t", payload) for payload in sent])
        assert subscriber.payloads(len(sent)) == sent


def test_with_the_most_sessions_only_their_clients_come_in(node):
    menzil = node(mqtt_sessions_max=2)
    menzil.mqtt("stored", **durable(5)).abort()
    menzil.crash()
    live = menzil.mqtt("live", 5)
    assert [menzil.knock("new", level).reason for level in (5, 4)] == [0x97, 3]
    menzil.mqtt("stored", present=True, **durable(5))
    again = menzil.mqtt("live")
    assert live.closed() == 0x8E
    menzil.api().delete("mqtt/sessions/%2F/stored")
    assert menzil.knock("new").reason == 0 and again.ping()


def watched_with_will(menzil, **options):
    watcher = menzil.mqtt()
    watcher.subscribe(("#", 0))
    return watcher, menzil.mqtt("hasty", will=("gone", b"will", 0, False), **options)


def test_keep_alive_counts_again_once_a_client_has_waited_for_its_rate(node):
    watcher, client = watched_with_will(node(mqtt_publishes_per_second=5), keep_alive=2)
    client.sock.sendall(rawmqtt.packet(0x30, b"\0\1tx") * 25)
    assert watcher.payloads(26) == [b"x"] * 25 + [b"will"]


def test_what_a_client_sent_before_it_went_is_taken_though_answers_cannot_be_written(node):
    menzil = node(mqtt_publishes_per_second=20)
    watcher, client = watched_with_will(menzil)
    client.sock.sendall(b"".join(rawmqtt.packet(0x32, b"\0\1t\0%cx" % number) for number in range(1, 41)) + b"\xe0\0")
    client.abort()
    assert watcher.payloads(40) == [b"x"] * 40
    menzil.mqtt("hasty").publish("t", b"no will before this")
    assert watcher.payloads(1) == [b"no will before this"]
