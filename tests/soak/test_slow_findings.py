"""Findings that take minutes to appear or to end."""

import contextlib
import itertools
import re
import time

import pika

import broker
from cluster import Cluster
from command_line import binary
from support.cluster_traffic import PERSISTENT, channel
from support.doctor_repairs import LINGER_SECONDS, WAIT_SECONDS, clears


def findings(api, kind):
    return [one for one in api.get("doctor")["findings"] if one["kind"] == kind]


def wait(condition, seconds):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(1)


def test_a_finding_states_the_growth_rate_of_a_queue_that_fills_in_bursts():
    with contextlib.closing(broker.Menzil(binary(), ["segment_bytes=1 MiB"])) as node:
        node.fresh()
        api, seconds, compared = node.api(), itertools.count(), []
        opened = pika.BlockingConnection(pika.ConnectionParameters(node.host, node.port)).channel()
        opened.queue_declare("jobs", durable=True)

        def compare():
            """Adds a burst every 11 s, and takes a message in between. A new sample can separate two responses."""
            for _ in range(200 if next(seconds) % 11 == 0 else 0):
                opened.basic_publish("", "jobs", b"")
            opened.basic_get("jobs", auto_ack=True)
            before = api.get("queues/%2F/jobs")["growth_rate"]
            time.sleep(0.2)
            found = findings(api, "growing_backlog")
            if found and before == api.get("queues/%2F/jobs")["growth_rate"]:
                compared.append((int(re.search(r"now by (\d+) messages a second", found[0]["text"])[1]), before))
            return len(compared) == 12

        wait(compare, WAIT_SECONDS)
        assert all(abs(stated - listed) <= 0.5 for stated, listed in compared), compared


@clears("transient_loss")
def test_the_report_of_a_possible_loss_ends_and_persistent_messages_stay():
    with Cluster(3) as cluster:
        entry = cluster.followers()[0]
        with channel(entry) as publisher:
            publisher.queue_declare("jobs", durable=True)
            for properties in None, PERSISTENT:
                publisher.basic_publish("", "jobs", b"", properties)
        cluster.leader().kill()
        cluster.leader()
        wait(lambda: findings(entry.api(), "transient_loss"), WAIT_SECONDS)
        wait(lambda: not findings(entry.api(), "transient_loss"), WAIT_SECONDS + LINGER_SECONDS)
        assert entry.api().get("queues/%2F/jobs")["messages"] == 1
