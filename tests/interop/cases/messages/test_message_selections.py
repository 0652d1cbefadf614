"""An action destroys only what was shown: a selection cannot grow, and an ID or position names no other message."""

import os
import shutil
import subprocess
import time

import pytest

import rawamqp
from cluster import Cluster
from conftest import put
from management import message
from support.message_actions import QUORUM, STREAM, Site, act, hold, numbers, shared, site, started  # noqa: F401
from support.messages import PERSISTENT, payloads

DELETE = "queues/%2F/q/delete-messages"


def ids(api, vhost="%2F"):
    return [one["id"] for one in api.get(f"queues/{vhost}/q/messages")]


def test_a_deletion_keeps_the_messages_that_are_requeued_during_its_question(site, until):
    site.queue("q", *numbers(101))
    conn = site.node.amqp()
    hold(conn, 100)
    terminal, device = os.openpty()
    with subprocess.Popen(site.command("messages", "delete", "q"), stdin=device, stderr=device,
                          stdout=subprocess.PIPE) as process, open(terminal, "r+b", 0) as screen:
        os.close(device)
        shown = b""
        while b"[y/N]" not in shown:
            shown += screen.read(4096)
        conn.close()
        until(lambda: site.api.get("queues/%2F/q")["messages_ready"] == 101)
        screen.write(b"y\n")
        assert process.communicate()[0] == b"1 message deleted\n"
    assert b"Delete 1 message from" in shown
    assert site.bodies("q") == numbers(100)


@pytest.mark.parametrize("arguments", [{}, {"x-max-priority": 3}, QUORUM], ids=["classic", "priority", "quorum"])
def test_a_selection_excludes_unacknowledged_messages_also_after_a_crash(site, arguments):
    site.queue("q", *numbers(8), **arguments)
    conn = site.node.amqp()
    channel = hold(conn, 6)
    for tag in 2, 4, 5:
        conn.send(channel, "basic.reject", delivery_tag=tag, requeue=True)
    conn.call(channel, "basic.qos")
    start = site.api.post(DELETE, {"count": 0})
    site.node.crash()
    site = Site(site.node)
    assert act(site.api, "delete-messages", "q", after=start["next"], count=2)["affected"] == start["remaining"] == 5
    assert site.bodies("q") == ["0", "2", "5"]


def assert_names_nothing(site, old_id, position):
    before = site.bodies("q")
    by_id = act(site.api, "delete-messages", "q", ids=[old_id])
    assert (by_id["affected"], by_id["skipped"]) == (0, 1)
    assert act(site.api, "delete-messages", "q", after=position)["affected"] == 0
    assert site.api.request("GET", f"queues/%2F/q/messages/{old_id}").status == 404
    assert site.api.request("GET", "queues/%2F/q/scan", after=old_id).status == 400
    assert site.bodies("q") == before != []


def note(site):
    return ids(site.api)[0], site.api.post(DELETE, {"count": 0})["next"]


def test_an_id_names_nothing_in_a_queue_that_is_declared_again(site):
    site.queue("q", "old")
    noted = note(site)
    site.api.delete("queues/%2F/q")
    site.queue("q", "new")
    assert_names_nothing(site, *noted)


@pytest.mark.parametrize("properties", [{}, PERSISTENT], ids=["transient", "persistent"])
def test_the_id_of_a_message_that_a_crash_lost_names_no_later_one(site, properties):
    site.queue("q", "old", properties={})
    noted = note(site)
    site.node.crash()
    site = Site(site.node)
    site.put("q", "new", properties=properties)
    assert_names_nothing(site, *noted)


def test_the_id_of_a_message_that_a_restore_lost_names_no_later_one(tmp_path, until):
    with started(tmp_path) as node:
        Site(node).queue("q")
        node.stop()
        shutil.copytree(node.data, tmp_path / "copy")
        node.start()
        Site(node).put("q", "old")
        noted = note(Site(node))
        second = int(time.time())
        node.stop()
        shutil.rmtree(node.data)
        shutil.move(tmp_path / "copy", node.data)
        until(lambda: time.time() > second + 1)
        node.start()
        Site(node).put("q", "new")
        assert_names_nothing(Site(node), *noted)


def assert_recreation_ends_ids_and_positions(api):
    def create():
        api.put("vhosts/again")
        api.put("queues/again/q", {"durable": True})
        api.post("exchanges/again/amq.default/publish", message("q", "x", **PERSISTENT))

    route = "queues/again/q/delete-messages"
    create()
    requests = [{"ids": ids(api, "again")}, {"after": api.post(route, {"count": 0})["next"]}]
    api.delete("vhosts/again")
    create()
    assert [api.post(route, body)["affected"] for body in requests] == [0, 0]
    assert api.post(route, {"ids": ids(api, "again")})["affected"] == 1
    api.delete("vhosts/again")


def test_a_position_names_nothing_in_a_virtual_host_that_is_created_again(tmp_path):
    with started(tmp_path) as node:
        assert_recreation_ends_ids_and_positions(node.api())


def test_a_replay_takes_no_id_or_position_of_an_earlier_queue(site, until):
    def fill():
        site.queue("q")
        site.put("work", "a", "b")
        site.api.post("queues/%2F/work/get", {"count": 2, "ackmode": "reject_requeue_false"})
        until(lambda: len(ids(site.api)) == 2)

    site.queue("work", **{"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "q"})
    fill()
    route = "queues/%2F/q/replay"
    old, position = ids(site.api), site.api.post(route, {"to": "queue", "count": 0})["next"]
    site.api.delete("queues/%2F/q")
    fill()
    assert site.api.post(route, {"ids": old})["skipped"] == 2
    assert site.api.request("POST", route, {"after": position}).status == 400
    assert site.bodies("q") == ["a", "b"]


def test_the_id_of_a_persistent_message_lasts_over_a_restart(site):
    site.queue("q", "a", "b")
    before = ids(site.api)
    site.node.stop()
    site.node.start()
    site = Site(site.node)
    assert "1 message deleted" in site.menzil("messages", "delete", "q", "--id", before[1], "--yes")
    assert ids(site.api) == before[:1]


def test_a_selection_stays_the_same_on_the_next_leader(until):
    with Cluster() as cluster:
        leader, api = cluster.leader(), cluster.followers()[0].api()
        assert_recreation_ends_ids_and_positions(api)
        api.put("queues/%2F/q", {"durable": True})
        conn = rawamqp.Conn.open(leader.target())
        put(conn, "q", b"held", b"shown", props=PERSISTENT)
        put(conn, "q", b"transient")
        hold(conn, 1)
        start = api.post(DELETE, {"count": 0})
        leader.kill()
        until(lambda: api.request("GET", "queues/%2F/q/messages").status == 200)
        api.post("exchanges/%2F/amq.default/publish", message("q", "later", **PERSISTENT))
        act(api, "delete-messages", "q", after=start["next"])
        assert payloads(api, "q") == ["held", "later"]


@pytest.mark.parametrize("later", [85, 120], ids=["middle", "end"])
def test_an_export_fails_if_its_stream_discards_unread_messages(site, later):
    body = b"x" * 200_000
    site.queue("q", *[body] * 100, **STREAM, **{"x-max-length-bytes": 21_000_000})
    logged = len(site.node.logged())
    with subprocess.Popen(site.command("messages", "export", "q"), stdout=subprocess.PIPE,
                          stderr=subprocess.PIPE) as export:
        export.stdout.readline()
        site.put("q", *[body] * later)
        assert b"the export is incomplete" in export.communicate()[1]
    assert export.returncode == 1
    assert "the stream discarded the offsets" in site.node.logged()[logged:]


def test_a_copy_counts_the_messages_that_its_stream_discarded(site):
    site.queue("q", *[b"x" * 1000] * 10, **STREAM, **{"x-max-length-bytes": 12_000})
    site.queue("to")
    first = site.api.post("queues/%2F/q/copy", {"to": "to", "count": 2})
    site.put("q", *[b"y" * 1000] * 7)
    oldest = site.api.get("queues/%2F/q")["first_offset"]
    result = site.api.post("queues/%2F/q/copy", {"to": "to", "after": first["next"], "count": 1})
    assert result["skipped"] == oldest - 2 > 0


def test_an_id_of_another_queue_names_nothing_even_if_its_check_matches(site):
    check = (2**24 - 1) << 32
    site.queue("q", "old")
    [old] = ids(site.api)
    site.api.delete("queues/%2F/q")
    site.queue("q", "new")
    [new] = ids(site.api)
    colliding = int(old) & ~check | int(new) & check
    assert act(site.api, "delete-messages", "q", ids=[str(colliding)])["affected"] == 0
