"""Rules of topics, and their reload."""

import pytest
from mqtt_fixtures import BOTH_LEVELS, durable
from mqtt_node import node, puback, user_entry  # noqa: F401

import rawmqtt

GUEST = {"user": "guest", "password": "guest"}
ADA = {"user": "ada", "password": "pw"}


def rule(access, topics, more=""):
    return f'[[mqtt_topics]]\nfilter = "{topics}"\naccess = "{access}"\n{more}\n'


OF_GUEST = rule("readwrite", "#", 'users = ["guest"]')
RULES = (OF_GUEST + rule("read", "news/#") + rule("write", "inbox/+") + rule("readwrite", "own/{client_id}/#")
         + rule("readwrite", "home/{username}") + rule("deny", "news/secret/#", 'users = ["anonymous"]')
         + rule("deny", "news/old", "code = 0x80"))


def test_a_denied_publish_is_told_counted_logged_once_and_goes_nowhere(node):
    menzil = node(RULES)
    watcher, client = menzil.mqtt("w", **GUEST), menzil.mqtt("c", 5)
    watcher.subscribe(("#", 0))
    client.publish("news/" + "long" * 10_000, b"x")
    assert puback(client, "news/a", retain=True, properties=rawmqtt.prop(0x23, 1, "h")) == 0x87
    assert puback(client, "", properties=rawmqtt.prop(0x23, 1, "h")) == 0x87, "by its alias"
    assert puback(client, "news/a", bytes(3 << 20)) == 0x87, "in parts"
    assert client.ack(rawmqtt.PUBREC, client.publish("own/w", b"x", 2, wait=False)).reason == 0x87
    assert puback(client, "inbox/a") == 0
    assert watcher.message().topic == "inbox/a"
    assert menzil.stats()["connections"]["mqtt_denied"] == 5
    (line,) = [line for line in menzil.log_tail().splitlines() if "publish denied" in line]
    assert "client_id=c " in line and len(line) < 1000
    assert menzil.knock(will=("news/a", "gone", 0, False)).reason == 0x87
    assert menzil.knock(will=("inbox/a", "gone", 0, False)).reason == 0


def test_a_denied_subscription_is_logged_once_with_what_it_needs(node, until):
    menzil = node(RULES)
    menzil.api().put("permissions/%2F/guest", {"configure": "", "write": ".*", "read": ".*"})
    for client in menzil.mqtt("c"), menzil.mqtt("g", **GUEST):
        for _ in range(2):
            client.subscribe(("news/secret/a", 0))
    until(lambda: "mqtt-subscription-" in menzil.log_tail())
    by_rule, _ = [line for line in menzil.log_tail().splitlines() if "subscription denied" in line]
    assert "mqtt_topics" in by_rule and "news/secret/a" in by_rule


def test_before_5_a_denied_publish_closes_or_is_not_answered(node):
    menzil = node(RULES + '[mqtt_listeners.calm]\naddress = "127.0.0.1:0"\ndenied_before_5 = "silent"')
    with pytest.raises(rawmqtt.Closed):
        menzil.mqtt("c").publish("news/a", b"x", 1)
    client = menzil.mqtt("c", at="calm")
    client.publish("news/a", b"x", 1, wait=False)
    client.publish("inbox/a", b"the next PUBACK is this one's", 1)


@BOTH_LEVELS
def test_a_subscription_needs_something_to_read_and_a_shared_one_everything(node, level):
    client, no = node(RULES).mqtt("c", level), 0x87 if level == 5 else 0x80
    wanted = {"news/a": 1, "#": 1, "inbox/a": no, "news/secret/+": no, "$SYS/#": no, "news/old": 0x80,
              "$share/g/news/a": 1, "$share/g/news/+/a": no, "$share/g/own/+": no, "$share/g/inbox/a": no}
    assert dict(zip(wanted, client.subscribe(*[(one, 1) for one in wanted]))) == wanted


@pytest.mark.parametrize("qos", [0, 1, 2])
def test_a_wider_filter_brings_nothing_denied_be_it_retained_live_bridged_or_queued(node, qos):
    menzil = node(RULES, mqtt_in_flight_max=2, delivery_credit_bytes=4096, mqtt_queue_qos0="true")
    source = menzil.mqtt("s", **GUEST)

    def publish(last, **options):
        """More than the window and the credit hold, so that what is withheld has to free both."""
        for number in range(5):
            for topic in ("news/secret", "inbox"):
                source.publish(f"{topic}/{number}", bytes(2000), qos, **options)
        source.publish("news/z", last, qos, **options)
        source.silence()

    publish(b"retained", retain=True)
    client = menzil.mqtt("c", **durable(5))
    client.subscribe(("#", qos))
    assert client.payloads(1) == [b"retained"]
    publish(b"live")
    assert client.payloads(1) == [b"live"]
    conn = menzil.amqp()
    channel = conn.channel()
    for key in ("news.secret", "news.z"):
        conn.publish(channel, "amq.topic", key, key.encode())
    assert client.payloads(1) == [b"news.z"]
    client.disconnect()
    publish(b"queued")
    assert menzil.mqtt("c", **durable(5)).payloads(1) == [b"queued"]


def test_names_fill_one_level_and_open_nothing_else(node):
    menzil = node(RULES + rule("read", "{client_id}/broker/#") + rule("deny", "inbox/{client_id}") + user_entry("ada"))
    ada = menzil.mqtt("c", 5, **ADA)
    wanted = {"own/c/x": 0x10, "own/d/x": 0x87, "home/ada": 0x10, "home/bob": 0x87, "inbox/c": 0x87, "inbox/d": 0x10}
    assert {topic: puback(ada, topic) for topic in wanted} == wanted
    assert puback(menzil.mqtt("d", 5), "home/anonymous") == 0x87
    assert puback(menzil.mqtt("{username}", 5, **ADA), "own/ada") == 0x87
    for client_id in ("+", "#", "c/x"):
        client = menzil.mqtt(client_id, 5)
        assert [puback(client, "own/c/x"), *client.subscribe(("own/#", 0))] == [0x87, 0x87]
        assert puback(client, "inbox/d") == 0x87, "such a name is no way around a denial"
    assert menzil.mqtt("$SYS", 5).subscribe(("$SYS/broker/#", 0)) == [0x87]


def test_another_user_gets_nothing_of_a_session_whose_identifier_it_takes(node):
    menzil = node()
    owner = menzil.mqtt("c", **durable(4), **GUEST)
    owner.subscribe(("t", 1))
    owner.publish("t", b"private", 1)
    menzil.crash()
    assert menzil.mqtt("c", present=True, **durable(4), **GUEST).message().payload == b"private"
    other = menzil.mqtt("c", present=False, **durable(5))
    assert puback(other, "t") == 0x10
    other.silence()


def test_a_reload_takes_and_gives_rights_of_clients_that_are_connected(node):
    menzil = node()
    source, client = menzil.mqtt("s", 5, **GUEST), menzil.mqtt("c", 5, will=("wills", "gone", 0, False))
    away = menzil.mqtt("away", **durable(5))
    away.subscribe(("$share/g/jobs", 1))
    away.disconnect()
    client.subscribe(("t/+", 1), ("$share/g/jobs", 1))
    source.subscribe(("wills", 0), ("$share/g/jobs", 1))
    menzil.reload(OF_GUEST + rule("read", "t/open"))
    assert puback(client, "t/open") == 0x87
    away = menzil.mqtt("away", present=True, **durable(5))
    source.publish_all([("t/shut", b"no"), ("t/open", b"yes")] + [("jobs", b"job")] * 6)
    assert client.payloads(1) == [b"yes"]
    assert source.payloads(6) == [b"job"] * 6, "none was lent to members that may not read them"
    said = menzil.reload(rule("all", "#"))
    assert "not reloaded" in said and "menzil.toml:3" in said
    assert puback(client, "t/open") == 0x87
    assert "needs a restart" in menzil.reload("mqtt_qos_max = 1")
    client.publish("t/shut", b"again", 1)
    assert client.payloads(1) == [b"again"]
    client.disconnect(0x04)
    source.publish("wills", b"none came before")
    assert source.payloads(1) == [b"none came before"]


def test_a_reload_ends_connections_whose_password_is_gone(node):
    stays = user_entry("eve")
    menzil = node(user_entry("ada") + user_entry("bob") + stays)
    ada, bob, eve = (menzil.mqtt(user, 5, user=user, password="pw") for user in ("ada", "bob", "eve"))
    menzil.reload(user_entry("ada", password="new") + stays)
    assert (ada.closed(), bob.closed()) == (0x87, 0x87)
    eve.silence()
    assert [menzil.knock(user="ada", password=one).reason for one in ("pw", "new")] == [0x86, 0]


def test_a_denied_publish_is_logged_with_what_denied_it(node, until):
    menzil = node(RULES)

    def is_denied(topic, why, **login):
        assert puback(menzil.mqtt("c", 5, **login), topic) == 0x87
        until(lambda: why in menzil.logged(), why)

    is_denied("$SYS/a", "only the server")
    is_denied("news/a", "needs write access in mqtt_topics")
    is_denied("news/secret/a", "denies news/secret/")
    menzil.api().put("topic-permissions/%2F/guest", {"exchange": "amq.topic", "write": "", "read": ""})
    is_denied("inbox/a", "needs the topic permission write", **GUEST)
    menzil.api().put("permissions/%2F/guest", {"configure": "", "write": "", "read": ""})
    is_denied("inbox/a", "needs write on the exchange", **GUEST)
