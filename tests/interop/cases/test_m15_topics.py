"""M15, M20: topics that begin with `$` (MQTT-4.7.2-1), and dots within a level (§4.7)."""

from conftest import arrival
from mqtt_fixtures import BOTH_LEVELS, mqtt, mqtt_address  # noqa: F401
from mqtt_node import node  # noqa: F401

WILDCARDS = [("#", 1), ("+/#", 1), ("+", 1), ("+/+", 1)]


@BOTH_LEVELS
def test_m15_only_a_filter_that_names_a_dollar_topic_matches_it(node, level):
    own = node(mqtt_dollar_topics="true")
    publisher, wild, both = (own.mqtt(level=level) for _ in range(3))
    publisher.publish_all([("$x/r", b"retained"), ("$x", b"retained, one level")], retain=True)
    wild.subscribe(*WILDCARDS)
    both.subscribe(*WILDCARDS, ("$x/+", 1))
    publisher.publish_all([("$x/a", b"live"), ("$x", b"one level"), ("x/$a", b"not the first level")])
    assert wild.payloads(1) == [b"not the first level"]
    assert both.payloads(3) == [b"retained", b"live", b"not the first level"]
    wild.silence()
    both.silence()


def test_m15_sys_goes_on_beside_wildcards_and_never_through_them(node):
    own = node(mqtt_sys_interval_seconds=1)
    wild, both = ([own.mqtt(level=level) for level in (4, 5)] for _ in range(2))
    for client in wild + both:
        client.subscribe(*WILDCARDS)
    for client in both:
        client.subscribe(("$SYS/#", 0))
    for client in both:
        uptimes = set()
        while len(uptimes) < 2:
            message = client.message()
            assert message.topic.startswith("$SYS/")
            if message.topic == "$SYS/broker/uptime" and not message.retain:
                uptimes.add(message.payload)
    late = own.mqtt()
    late.subscribe(("$SYS/broker/version", 0))
    assert late.message().retain
    for client in wild:
        client.subscribe(*WILDCARDS)  # Now that the tree is retained.
    own.mqtt().publish("end", b"end", 1)
    assert [client.message().topic for client in wild] == ["end", "end"]


@BOTH_LEVELS
def test_m20_a_dot_is_no_separator_live_or_retained(mqtt, level):
    publisher, dotted, slashed = (mqtt(level=level) for _ in range(3))
    topics = ["T/Eq.Down", "foo.bar/x.y"]
    publisher.publish_all(((topic, b"retained") for topic in topics), retain=True)
    dotted.subscribe(("T/+", 1), ("foo.bar/+", 1))
    slashed.subscribe(("T/Eq/Down", 1), ("foo/+/+", 1), ("foo/bar/#", 1))
    assert sorted(dotted.message()[:2] for _ in topics) == [(topic, b"retained") for topic in topics]
    publisher.publish_all((topic, b"live") for topic in [*topics, "foo/bar/x"])
    assert [dotted.message()[:2] for _ in topics] == [(topic, b"live") for topic in topics]
    assert slashed.message().topic == "foo/bar/x"
    dotted.silence()


def test_m20_topics_and_routing_keys_stand_for_each_other_without_loss(conn, mqtt, name, until):
    channel, queue, client = conn.channel(), name(), mqtt()
    conn.call(channel, "queue.declare", queue=queue, exclusive=True)
    conn.call(channel, "queue.bind", queue=queue, exchange="amq.topic", routing_key="cities.*")
    client.subscribe(("cities/+", 0))
    for topic, key in (("cities/london", "cities.london"), ("cities/st.ives", "cities.st%2Eives"),
                       ("cities/st%2Eives", "cities.st%252Eives"), ("cities/biel%2Fbienne", "cities.biel/bienne")):
        client.publish(topic, b"from MQTT", 1)
        conn.publish(channel, "amq.topic", key, b"from AMQP")
        for payload in (b"from MQTT", b"from AMQP"):
            got = arrival(conn, channel, queue, until)
            assert (got.routing_key, got.body) == (key, payload)
            assert client.message()[:2] == (topic, payload)
