"""The delivery of alerts in a storm, on a full disk, and across kills and changes of leader.

ALERT_DEVICES sets the number of devices.
"""

import contextlib
import os
import threading
import time

import pytest
import rawmqtt
from cluster import Cluster
from mqtt_node import Node, node  # noqa: F401
from support.alert_receiver import COLLECTION, PAUSED, RULE, WARM, listed, pause_queue, receiver, send_reading  # noqa: F401
from support.polling import until
from support.system_events import GUEST, event, subscribed
from test_full_disk import SETTINGS, Publisher, small_disk  # noqa: F401

DEVICES = int(os.environ.get("ALERT_DEVICES", "10000"))


def wait_for_devices(receiver, alert, status, count):
    until(lambda: len({one["topic"] for one in receiver.alerts(f"{COLLECTION}:{alert}", status)}) == count,
          f"{count} alerts that are {status}", limit=600, pause=1)


def test_a_fleet_goes_silent(node, receiver):
    broker = node(alert_url=receiver.url)
    api = broker.api()
    api.put("ingest-rules/%2F/readings", RULE | {"alerts": [WARM, {"name": "dead", "silent_seconds": 30}]})
    client = broker.mqtt("fleet")
    for device in range(DEVICES):
        client.publish(f"cold/{device}", b'{"celsius": 4}', int(device % 100 == 99))
    until(lambda: api.get("collections/%2F")[0]["count"] == DEVICES)
    sent_at = time.monotonic()
    send_reading(api, 0, 12)
    receiver.wait(f"{COLLECTION}:warm")
    delay = receiver.times[-1] - sent_at
    first = len(receiver.times)
    wait_for_devices(receiver, "dead", "firing", DEVICES)
    times = receiver.times
    per_minute = max(sum(start <= other <= start + 60 for other in times) for start in times)
    print(f"One alert took {delay:.2f} s. {DEVICES} took {times[-1] - times[first]:.0f} s and {len(times) - first} "
          f"requests, with at most {per_minute} in a minute.")
    assert per_minute <= 10
    assert max(len(body["text"]) for body in receiver.bodies()) < 4000


def test_a_receiver_with_a_size_limit_gets_smaller_requests(node, receiver):
    receiver.status = lambda request: 413 if len(request.body) > 50_000 else 200
    api = node(alert_url=receiver.url).api()
    for number in range(130):
        pause_queue(api, f"queue-{number}-{'x' * 60}")
    until(lambda: len(receiver.alerts("vhost:/:queue")) >= 100)
    receiver.wait("vhost:/:other:other-objects:queue_paused")
    assert not receiver.alerts("vhost:/:queue", "resolved")


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_full_disk_is_reported(small_disk, receiver, is_killed):
    settings = ["disk_free_limit=0", f"alert_url={receiver.url}", *SETTINGS]
    with contextlib.closing(Node(small_disk / "data", settings)) as broker:
        broker.start()
        broker.api().put("queues/%2F/q", {"durable": True})
        with contextlib.suppress(OSError):
            (small_disk / "ballast").write_bytes(bytes(32 << 20))
        publisher = Publisher(broker)
        publisher.fill()
        alarm = until(lambda: [alert for alert in receiver.alerts() if alert["kind"] == "alarm"])[0]
        if is_killed:
            broker.kill9()
        (small_disk / "ballast").unlink()
        if is_killed:
            broker.start()
        receiver.wait(alarm["key"], "resolved")


def test_a_lost_quorum_ends_after_a_restart(receiver):
    with Cluster(3, [f"alert_url={receiver.url}"]) as cluster:
        last, *others = cluster
        for member in others:
            member.kill()
        key = receiver.wait(f"node:{last.name}:no_quorum")["key"]
        last.kill()
        for member in *others, last:
            member.start()
        receiver.wait(key, "resolved")


def test_an_unreliable_receiver_gets_everything_across_failovers(receiver):
    receiver.status = lambda _: 503 if len(receiver.times) % 3 == 0 else 200
    with Cluster(3, [f"alert_url={receiver.url}"]) as cluster:
        cluster.leader().api().put("ingest-rules/%2F/readings", RULE)
        for turn in range(4):
            leader = cluster.leader()
            for device in range(20 * turn, 20 * turn + 20):
                for celsius in 12, 4:
                    send_reading(leader.api(), device, celsius)
            time.sleep(0.3 * turn)
            leader.kill()
            cluster.leader()
            leader.start()
            cluster.wait_until_replicated()
        for status in "firing", "resolved":
            wait_for_devices(receiver, "warm", status, 80)


def test_a_late_request_of_a_former_leader_is_corrected(receiver):
    held, released = threading.Event(), threading.Event()

    def hold_first_end(request):
        if b"cold/a" in request.body and not held.is_set():
            held.set()
            released.wait(120)
        return 200

    with Cluster(3, [f"alert_url={receiver.url}"]) as cluster:
        old = cluster.leader()
        old.api().put("ingest-rules/%2F/readings", RULE)
        send_reading(old.api(), "a", 12)
        key = receiver.wait(f"{COLLECTION}:warm")["key"]
        receiver.status = hold_first_end
        send_reading(old.api(), "a", 4)
        until(held.is_set)
        old.pause()
        send_reading(cluster.leader().api(), "a", 15)
        until(lambda: receiver.alerts(key)[-1].get("peak") == 15)
        released.set()
        until(lambda: receiver.alerts(key)[-1]["status"] == "resolved")
        old.resume()
        until(lambda: receiver.alerts(key)[-1]["status"] == "firing")


def test_a_finding_moves_with_its_leader(receiver):
    with Cluster(3, [f"alert_url={receiver.url}"]) as cluster:
        api = cluster[0].api()
        pause_queue(api)
        api.put("ingest-rules/%2F/readings", RULE)
        send_reading(api, "a", 12)
        api.put("queues/%2F/idle", {"durable": True})
        api.put("policies/%2F/idle", {"pattern": "^idle$", "apply-to": "queues",
                                      "definition": {"alert-min-consumers": 1, "alert-after": "20s"}})
        start = receiver.wait("vhost:/:queue:idle")
        time.sleep(5)
        cluster[0].ctl("move_leader", cluster.followers()[0].name)
        time.sleep(35)
        assert listed(api)[start["key"]]["since"] == start["since"]
        until(lambda: len(receiver.alerts("vhost:/:queue")) >= 4, "the new leader to repeat both starts")
        assert [alert["status"] for alert in receiver.alerts("vhost:/:queue")] == ["firing"] * 4
        assert not receiver.alerts(COLLECTION, "resolved")
        api.put("queues/%2F/jobs/resume")
        receiver.wait(PAUSED, "resolved")
        api.delete("vhosts/%2F")
        receiver.wait(start["key"], "resolved")
        receiver.wait(COLLECTION, "resolved")


def test_the_alerts_of_the_cluster_reach_the_subscribers_of_another_leader():
    with Cluster(3) as cluster:
        leader, victim = cluster.followers(None)
        leader.ctl("move_leader", leader.name)
        client = rawmqtt.Client.connect(*leader.address("mqtt"), "watcher", 5, **GUEST)
        subscribed(client, "$SYS/alerts/node_down/#")
        victim.kill()
        until(lambda: listed(leader.api(), "cluster:node_down"), pause=0.5)
        assert event(client)["object"] == victim.name
