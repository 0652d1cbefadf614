"""The ages of the oldest messages. A single node is restarted with faketime, so that its messages are hours old."""

import contextlib
import datetime
import re
import time

import pytest

import fake_clock
import rawamqp
import rawmqtt
from cluster import Cluster
from command_line import Ctl, binary, menzil
from conftest import declare, get_all, settled_publish
from management import Api, path
from support.cluster_traffic import PERSISTENT, channel
from support.doctor_repairs import clears, follow
from support.polling import until
from support.releases import opened

HOUR = 3600
DURABLE = {"delivery_mode": 2}
AGES = "oldest_ready_seconds", "oldest_unacknowledged_seconds"


@contextlib.contextmanager
def running(data, hours):
    """A node whose clock starts at this hour, and a connection in confirm mode. The node is killed in the end."""
    with contextlib.closing(fake_clock.Node(binary(), ["segment_bytes=65536"], hours * HOUR)) as node:
        node.data = data
        node.start()
        conn = rawamqp.Conn.open(f"{node.host}:{node.port}")
        conn.call(conn.channel(1), "confirm.select")
        with contextlib.closing(conn.sock):
            yield node, conn
        node.kill9()


def send(conn, queue, body=b"", **properties):
    assert settled_publish(conn, 1, "", queue, body, DURABLE | properties).name == "basic.ack"


def hours_of(item):
    return [None if item[field] is None else item[field] // HOUR for field in AGES]


def queue_of(api, name, vhost="/"):
    return api.get(path("queues", vhost, name))


def arrivals(api, name, **options):
    """The arrival times of the browsed messages, in seconds since 1970."""
    messages = api.get(path("queues", "/", name, "messages"), **options)
    return [one["arrived_at"] and datetime.datetime.fromisoformat(one["arrived_at"]).timestamp() for one in messages]


def hours_of_arrivals(api, name, **options):
    return [(at - fake_clock.EPOCH) // HOUR for at in arrivals(api, name, **options)]


def old_queues(api):
    return {one["object"]: one for one in api.get("doctor")["findings"] if one["kind"] == "old_messages"}


@pytest.fixture(scope="module")
def aged(tmp_path_factory):
    """Half an hour into hour 5. Messages of hour 0 are in a checkpoint, and those of hour 2 in the log."""
    data = tmp_path_factory.mktemp("ages") / "data"
    with running(data, 0) as (node, conn):
        declare(conn, 1, "dead")
        declare(conn, 1, "jobs", arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"})
        declare(conn, 1, "ranked", arguments={"x-max-priority": 5})
        declare(conn, 1, "stream", arguments={"x-queue-type": "stream"})
        for queue in "jobs", "jobs", "ranked", "stream":
            send(conn, queue)
        away = rawmqtt.Client.connect(node.host, node.mqtt_port, "away", clean=False)
        away.subscribe(("t", 1))
        away.disconnect()
        node.stop()
        assert "section=arrivals" in menzil("journal", "dump", data)
    with running(data, 2) as (node, conn):
        declare(conn, 1, "unread")
        conn.send(1, "basic.reject", delivery_tag=conn.call(1, "basic.get", queue="jobs").delivery_tag, requeue=False)
        for queue in "jobs", "unread":
            send(conn, queue, b"second")
        send(conn, "ranked", priority=5)
        sensor = rawmqtt.Client.connect(node.host, node.mqtt_port, "sensor")
        sensor.publish("t", qos=1)
        sensor.disconnect()
        menzil("backup", data.parent / "backup", "--data-dir", data)
    with running(data, 5.5) as started:
        yield started


def test_ages_survive_a_stop_and_a_crash(aged):
    api = aged[0].api()
    listed = api.get("queues", sort="oldest_ready_seconds", sort_reverse="true")
    assert [hours_of(one)[0] for one in listed] == [5, 5, 3, 3, None]
    assert {one["name"] for one in listed[:2]} == {"jobs", "ranked"} and listed[-1]["name"] == "stream"
    assert not any(one["oldest_ready_is_lower_bound"] for one in listed)
    assert [hours_of_arrivals(api, name) for name in ("jobs", "ranked", "dead")] == [[0, 2], [2, 0], [2]]
    assert hours_of(api.get("mqtt/sessions/%2F/away")) == [3, None]


def test_ages_survive_a_restore(aged, tmp_path):
    menzil("restore", aged[0].data.parent / "backup", "--data-dir", tmp_path / "data")
    with running(tmp_path / "data", 9) as (node, _):
        assert arrivals(node.api(), "jobs") == arrivals(aged[0].api(), "jobs")


def test_a_delivery_and_a_requeue_keep_the_age(aged):
    node, conn = aged
    tag = conn.call(1, "basic.get", queue="jobs").delivery_tag
    assert hours_of(queue_of(node.api(), "jobs")) == [3, 5]
    assert hours_of_arrivals(node.api(), "jobs", state="unacknowledged") == [0]
    conn.send(1, "basic.reject", delivery_tag=tag, requeue=True)
    until(lambda: hours_of(queue_of(node.api(), "jobs")) == [5, None], "the requeue")


def test_a_recreated_queue_starts_anew(aged):
    node, conn = aged
    for _ in range(2):
        declare(conn, 1, "brief", durable=False)
        assert hours_of(queue_of(node.api(), "brief")) == [None, None]
        send(conn, "brief", delivery_mode=1)
        assert hours_of_arrivals(node.api(), "brief") == [5]
        conn.call(1, "queue.delete", queue="brief")


def test_the_command_line_and_the_metrics_show_ages(aged):
    node = aged[0]
    rows = dict(Ctl(node).rows("list_queues", "name", "oldest_ready_seconds"))
    assert int(rows["unread"]) // HOUR == 3 and not rows["stream"]
    top = menzil("top", "--data-dir", node.data, "--sort", "oldest")
    assert re.search(r"Oldest.*\n.* 5h .*\n.* 5h .*\n.* 3h ", top), top

    def hours(scope):
        page = Api(node.host, node.ports["metrics"], None).request("GET", f"/metrics{scope}").body.decode()
        series = re.findall(r'^menzil_queue_oldest_ready_seconds(?:{.*queue="(\w+)"})? (\d+)', page, re.MULTILINE)
        return {queue: int(seconds) // HOUR for queue, seconds in series}

    assert hours("") == {"": 5}
    assert hours("/per-object") == {"jobs": 5, "ranked": 5, "dead": 3, "unread": 3}


def test_the_overview_has_the_oldest_message_that_the_user_may_see(aged):
    api = aged[0].api()
    oldest = api.get("overview")["oldest_message"]
    assert (oldest["vhost"], oldest["state"], oldest["seconds"] // HOUR) == ("/", "ready", 5)
    assert oldest["queue"] in ("jobs", "ranked")
    api.put("vhosts/other", {})
    api.put("users/ada", {"password": "pw", "tags": "management"})
    api.put("permissions/other/ada", dict.fromkeys(("configure", "write", "read"), ".*"))
    assert api.as_user("ada", "pw").get("overview")["oldest_message"] is None
    assert api.get("overview", vhost="other")["oldest_message"] is None


@clears("old_messages")
def test_the_doctor_reports_old_messages_but_not_dead_letters_or_streams(aged):
    node, conn = aged
    until(lambda: set(old_queues(node.api())) == {"jobs", "ranked", "unread"}, "the findings")
    found = old_queues(node.api())["unread"]
    assert found["text"] == "Queue 'unread' holds 1 message, and the oldest arrived 3 h ago. It has no consumers."
    follow(found["fix"], node.data)
    assert get_all(conn, 1, "jobs") == [b"", b"second"]
    until(lambda: set(old_queues(node.api())) == {"ranked"}, "the findings to clear")


def test_messages_in_a_checkpoint_of_release_0_1_0_have_a_lower_bound():
    with opened("data", HOUR) as node:
        queues = [one for one in node.api().get("queues/checkpointed") if one["messages_ready"]]
        assert queues and all(one["oldest_ready_is_lower_bound"] for one in queues)
        assert node.api().get("overview", vhost="checkpointed")["oldest_message"]["is_lower_bound"]
        messages = node.api().get(path("queues", "checkpointed", queues[0]["name"], "messages"))
        assert messages and all(one["arrived_at"] is None for one in messages)


def test_ages_survive_a_move_and_the_crash_of_a_leader():
    def losses():
        return [one for one in entry.api().get("doctor")["findings"] if one["kind"] == "transient_loss"]

    with Cluster(3, ["cluster_node_timeout_ms=5000"]) as cluster:
        first = cluster.leader()
        second, entry = cluster.followers()
        with channel(entry) as publisher:
            publisher.queue_declare("jobs", durable=True)
            for properties in None, PERSISTENT, None:
                publisher.basic_publish("", "jobs", b"", properties)
                time.sleep(1.1)
            before = arrivals(entry.api(), "jobs")
            assert before[0] < before[1] < before[2]
            assert entry.api().get("overview")["oldest_message"]["queue"] == "jobs"
            until(lambda: first.api("POST", "cluster/transfers", {"vhost": "/", "node": second.name})["moved"],
                  "the move")
            assert cluster.leader() is second and arrivals(entry.api(), "jobs") == before
        assert not losses()

        second.kill()
        cluster.leader()
        # A follower takes the time of the log entry, which may be the next second.
        (after,) = arrivals(entry.api(), "jobs")
        assert after - before[1] in (0, 1)
        until(losses, "the finding")
        assert losses()[0]["vhost"] == "/"
