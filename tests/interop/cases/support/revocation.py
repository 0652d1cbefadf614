"""Ways to revoke and restore an MQTT user's access to a topic."""

import rawmqtt
from mqtt_fixtures import durable
from test_catalog import ADA, ALL
from test_mqtt_access import GUEST, OF_GUEST, rule

ONE_AT_A_TIME = rawmqtt.prop(0x21, 1, "h")


def revoke(menzil, how):
    """Takes the topic `secret` from ada. She keeps `open`, except by "cleared" and "deleted"."""
    api = menzil.api()
    if how == "topic":
        api.put("topic-permissions/%2F/ada", {"exchange": "amq.topic", "write": ".*", "read": "^open"})
    elif how == "cleared":
        api.delete("permissions/%2F/ada")
    elif how == "deleted":
        api.delete("users/ada")
    elif how == "reload":
        menzil.reload(OF_GUEST + rule("readwrite", "open"))
    else:
        menzil.stop()
        menzil.configure(OF_GUEST + rule("readwrite", "open"))
        menzil.start()


def restore(menzil, how):
    if how == "topic":
        menzil.api().delete("topic-permissions/%2F/ada")
    elif how == "cleared":
        menzil.api().put("permissions/%2F/ada", ALL)
    else:
        menzil.reload("")


def publish(menzil, topic, *payloads, qos=1):
    client = menzil.mqtt(level=5, **GUEST)
    for payload in payloads:
        client.publish(topic, payload, qos)
    client.disconnect()


def session(menzil):
    return menzil.api().get("mqtt/sessions/%2F/c")


def receive_first(menzil):
    """Resumes the session with one message in flight."""
    client = menzil.mqtt("c", 5, clean=False, properties=durable(5)["properties"] + ONE_AT_A_TIME, **ADA)
    return client, client.message()
