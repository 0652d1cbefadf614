"""The `$SYS` tree says what happened, and costs the disk nothing."""

from mqtt_fixtures import durable
from mqtt_node import node  # noqa: F401


def test_the_tree_counts_and_an_idle_broker_writes_nothing(node):
    own = node(mqtt_sys_interval_seconds=1, mqtt_session_messages_max=60)
    away = own.mqtt("away", **durable(4))
    away.subscribe(("t", 1), ("$SYS/broker/none", 1))
    away.disconnect()
    publisher = own.mqtt("publisher")
    publisher.publish_all([("t", b"12345")] * 63, retain=True)
    expected = {
        "clients/total": 3, "clients/connected": 2, "clients/disconnected": 1, "subscriptions/count": 3,
        "retained messages/count": 1, "store/messages/count": 61, "publish/messages/received": 63,
        "publish/bytes/received": 315, "publish/messages/dropped": 3,
    }
    expected = {f"$SYS/broker/{name}": str(count).encode() for name, count in expected.items()}
    watcher, told = own.mqtt("watcher", **durable(4)), {}
    watcher.subscribe(("$SYS/#", 1))

    def next_look():
        while (message := watcher.message()).topic != "$SYS/broker/uptime":
            told[message.topic] = message.payload

    for _ in range(30):
        next_look()
        if expected.items() <= told.items():
            break
    assert {topic: told[topic] for topic in expected} == expected
    with own.journal_costs() as costs:
        next_look()
    assert costs["records"] == 0
    assert float(told["$SYS/broker/load/publish/received/1min"]) > 0


def test_an_interval_of_0_means_no_tree(node):
    watcher = node(mqtt_sys_interval_seconds=0).mqtt()
    watcher.subscribe(("$SYS/#", 0))
    watcher.silence()
