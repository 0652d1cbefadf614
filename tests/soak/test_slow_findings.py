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
from support.doctor_repairs import LINGER_SECONDS, WAIT_SECONDS, clears, follow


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


@clears("busy_vhost")
def test_a_second_virtual_host_takes_half_of_the_load():
    with contextlib.closing(broker.Menzil(binary(), [])) as node:
        node.fresh()
        api, numbers = node.api(), itertools.count()

        def application(vhost):
            """Its bindings are costly to match, so one publisher keeps the virtual host locked."""
            opened = pika.BlockingConnection(pika.ConnectionParameters(node.host, node.port, vhost)).channel()
            opened.queue_declare("jobs", durable=True)
            for number in range(1000):
                opened.queue_bind("jobs", "amq.topic", f"#.{number % 32}.#.{number // 32}.#.z")
            return opened

        def publish_until(is_reported, *applications):
            deadline, words = time.monotonic() + WAIT_SECONDS, ".".join(map(str, [*range(32)] * 2))
            while bool(found := findings(api, "busy_vhost")) != is_reported:
                assert time.monotonic() < deadline, found
                for opened in applications:
                    for number in itertools.islice(numbers, 200):
                        opened.basic_publish("amq.topic", f"{words}.{number}.z", b"")
                    assert opened.queue_purge("jobs").method.message_count == 200
            return found

        first = application("/")
        (finding,) = publish_until(True, first)
        assert finding["vhost"] == "/"
        follow(finding["fix"], node.data, NAME="second")
        api.put("permissions/second/guest", dict.fromkeys(("configure", "write", "read"), ".*"))
        publish_until(False, first, application("second"))
