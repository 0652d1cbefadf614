"""QoS 0 subscribers that stop reading, next to one that keeps up."""

import socket
from dataclasses import dataclass

import rawmqtt
from mqtt_node import Node

PAYLOAD_BYTES = 10 << 10
BURST = 20


@dataclass
class Outcome:
    peak_bytes: int
    dropped: int
    stuck: list[rawmqtt.Client]


def stuck_subscriber(menzil: Node, client_id: str, topic_filter: str, **login: str) -> rawmqtt.Client:
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    # A small segment size also keeps the broker's send buffer small.
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
    sock.connect(menzil.address())
    client = menzil.mqtt(client_id, sock=sock, **login)
    client.subscribe((topic_filter, 0))
    return client


def flood(menzil: Node, filters: list[str], count: int, qos: int = 0) -> Outcome:
    """Publishes to the topics t/N in turn, one for each filter, in lockstep with a subscriber that must get all."""
    stuck = [stuck_subscriber(menzil, f"stuck{number}", one) for number, one in enumerate(filters)]
    prompt, publisher = menzil.mqtt("prompt"), menzil.mqtt("publisher")
    prompt.subscribe(("t/#", 0))
    peak_bytes = 0
    for first in range(0, count, BURST):
        sent = {number: (b"%d" % number).ljust(PAYLOAD_BYTES) for number in range(first, first + BURST)}
        for number, payload in sent.items():
            publisher.publish(f"t/{number % len(filters)}", payload, qos, wait=False)
        assert prompt.payloads(BURST) == list(sent.values())
        assert all(publisher.ack(rawmqtt.PUBACK) for _ in range(qos * BURST))
        peak_bytes = max(peak_bytes, menzil.resident_bytes("RssAnon"))
        is_throttled = "approaching a memory or disk limit" in menzil.logged()
        assert not is_throttled, f"after {first} messages, at {peak_bytes >> 20} MiB"
    return Outcome(peak_bytes, menzil.virtual_host()["counters"]["session_limit_dropped"], stuck)
