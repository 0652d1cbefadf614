"""Offline MQTT sessions stay small when a broadcast has to rebuild each of them."""

import contextlib
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import rawmqtt
from cluster import Node
from support.stops import binary

SESSIONS = 10_000
MESSAGE_EXPIRY = 2


def test_broadcasts_that_change_the_timers_of_offline_sessions_take_little_memory():
    with contextlib.closing(Node(binary())) as node:
        def connect(name, **options):
            return rawmqtt.Client.connect(*node.address("mqtt"), name, user="guest", password="guest", **options)

        def create_session(number):
            client = connect(f"device-{number}", clean=False)
            client.subscribe(("all", 1))
            client.disconnect()

        def memory_bytes():
            status = Path(f"/proc/{node.process.pid}/status").read_text()
            return int(re.findall(r"RssAnon:\s*(\d+)", status)[0]) << 10

        node.start()
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(create_session, range(SESSIONS)))
        publisher = connect("publisher", level=5)
        before = memory_bytes()
        for seconds in (4000, 3000, 2000):
            publisher.publish("all", b"x", 1, properties=rawmqtt.prop(MESSAGE_EXPIRY, seconds, "i"))
        growth = (memory_bytes() - before) // SESSIONS
        print(f"{growth} bytes for each session")
        assert growth < 1000
