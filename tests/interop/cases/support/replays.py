"""Dead letters and captured messages to replay, and their destinations."""

import rawmqtt
from support.message_imports import line, post
from support.messages import PERSISTENT


def history(*origins):
    return {"headers": {"x-death": [
        {"queue": queue, "reason": "rejected", "exchange": exchange, "routing-keys": ["key"], "count": 4}
        for queue, exchange in origins]}}


def replay(api, queue, **body):
    return api.post(f"queues/%2F/{queue}/replay", body)


def capture(site, bodies):
    site.queue("captured")
    post(site.api, "captured", [line(body, exchange="amq.topic", routing_key="key", properties=PERSISTENT)
                                for body in bodies])


def bind(site, queue, *bodies, **arguments):
    site.queue(queue, *bodies, **arguments)
    site.api.post(f"bindings/%2F/e/amq.topic/q/{queue}", {"routing_key": "key"})


def subscriber(site, name, topic_filter, qos, packet_bytes_max=1000):
    """A client with a persistent session."""
    client = rawmqtt.Client.connect(site.node.host, site.node.mqtt_port, name, level=5, clean=False,
                                    properties=b"\x11\0\0\x10\0\x27" + packet_bytes_max.to_bytes(4, "big"))
    client.subscribe((topic_filter, qos))
    return client
