"""Moving, copying, exporting and deleting messages, and reading delayed messages and MQTT backlogs."""

import concurrent.futures
import contextlib
import os
import re
import subprocess

import pytest

import rawamqp
import rawmqtt
import rawstream
from cluster import Cluster
from conftest import put
from management import Refused
from mqtt_fixtures import durable
from rawamqp import V
from support.message_actions import QUORUM, STREAM, Site, act, numbers, shared, site, started  # noqa: F401
from support.messages import PERSISTENT, payloads, user
from test_full_disk import Publisher, small_disk  # noqa: F401


def refusal(api, action, name, **body):
    with pytest.raises(Refused) as refused:
        api.post(f"queues/%2F/{name}/{action}", body)
    return refused.value.status, refused.value.reason


def test_a_move_keeps_order_and_properties_and_leaves_unacknowledged_messages(site):
    properties = PERSISTENT | {"message_id": "m", "expiration": "600000", "headers": {"small": V("b", -3)}}
    site.queue("from", *numbers(600), properties=properties)
    site.queue("to", "old")
    before = site.export("from")
    with site.node.amqp() as conn:
        conn.call(conn.channel(), "basic.get", queue="from")
        result = act(site.api, "move", "from", to="to")
    assert (result["affected"], result["remaining"], result["unacknowledged"], result["stopped"]) == (599, 0, 1, None)
    assert site.export("to")[1:] == before[1:]
    assert site.bodies("from") == ["0"]


@pytest.mark.parametrize("arguments", [{}, {"x-max-priority": 3}, QUORUM], ids=["classic", "priority", "quorum"])
def test_an_action_ignores_later_arrivals_and_its_own_copies(site, arguments):
    site.queue("q", "low1", "low2", properties=PERSISTENT | {"priority": 1}, **arguments)
    site.put("q", "high", properties=PERSISTENT | {"priority": 3})
    site.queue("to")
    order = site.bodies("q")
    start = site.api.post("queues/%2F/q/move", {"to": "to", "count": 0})
    assert act(site.api, "copy", "q", to="q")["affected"] == 3
    site.put("q", "urgent", properties=PERSISTENT | {"priority": 9})
    assert act(site.api, "move", "q", to="to", after=start["next"], count=1)["affected"] == 3
    assert site.bodies("to") == order
    assert sorted(site.bodies("q")) == sorted([*order, "urgent"])


def test_conditions_and_ids_select_messages(site):
    site.queue("q", *numbers(400), **{"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"})
    for name in "to", "dead":
        site.queue(name)
    sevens, others = ([one for one in numbers(400) if ("7" in one) == wanted] for wanted in (True, False))
    assert act(site.api, "delete-messages", "q", filter={"contains": "7"}, dry_run=True)["affected"] == len(sevens)
    assert act(site.api, "move", "q", to="to", filter={"contains": "7"})["affected"] == len(sevens)
    assert (site.bodies("to"), site.bodies("q")) == (sevens, others)
    second = site.api.get("queues/%2F/q/messages")[1]["id"]
    result = act(site.api, "delete-messages", "q", ids=[second, "99999"])
    assert (result["affected"], result["skipped"]) == (1, 1)
    act(site.api, "delete-messages", "q", filter={"size_min": 2})
    assert (site.bodies("q"), site.bodies("dead")) == (list("02345689"), [])


@pytest.mark.parametrize("overflow", ["drop-head", "reject-publish"])
def test_a_full_destination_stops_a_move(site, overflow):
    site.queue("from", *numbers(10))
    site.queue("to", "old", **{"x-max-length": 4, "x-overflow": overflow})
    said = site.menzil("messages", "move", "from", "--to", "to", code=1)
    assert "stopped after 3 messages moved to queue 'to': queue 'to' is full" in said
    assert (site.bodies("to"), site.bodies("from")) == (["old", *numbers(3)], numbers(3, 10))


@pytest.mark.parametrize(("name", "cause"), [("from", "source_deleted"), ("to", "destination_deleted")])
def test_a_queue_that_is_declared_again_stops_a_move(site, name, cause):
    site.queue("from", *numbers(5))
    site.queue("to")
    first = site.api.post("queues/%2F/from/move", {"to": "to", "count": 2})
    site.api.delete(f"queues/%2F/{name}")
    site.queue(name, *numbers(5))
    result = act(site.api, "move", "from", to="to", after=first["next"])
    assert (first["affected"], result["affected"], result["stopped"]) == (2, 0, cause)
    assert site.bodies(name) == numbers(5)


def test_a_message_on_disk_becomes_transient_only_on_request(site):
    site.queue("from", "a", properties={}, **QUORUM)
    site.queue("to", is_durable=False)
    assert "--allow-transient" in site.menzil("messages", "move", "from", "--to", "to", code=1)
    assert "1 message moved" in site.menzil("messages", "move", "from", "--to", "to", "--allow-transient")


def test_deduplication_drops_no_moved_message(site):
    properties = PERSISTENT | {"message_id": "same"}
    site.queue("from", "b", "c", properties=properties)
    site.queue("to", "a", "dropped", properties=properties, **{"x-deduplication": True})
    act(site.api, "move", "from", to="to")
    assert site.bodies("to") == ["a", "b", "c"]


def test_large_and_transient_messages_survive_a_crash_where_they_went(site):
    large = os.urandom(700_000)
    site.queue("classic", large)
    site.queue("transient", large, b"small", properties={}, is_durable=False)
    site.queue("quorum", b"was on disk", properties={}, **QUORUM)
    site.queue("to")
    site.queue("copies")
    site.queue("safe", **QUORUM)
    act(site.api, "copy", "classic", to="copies")
    for source, destination in ("classic", "to"), ("quorum", "to"), ("transient", "safe"):
        act(site.api, "move", source, to=destination)
    site.queue("deleted", *numbers(5))
    act(site.api, "delete-messages", "deleted")
    site.node.crash()
    site = Site(site.node)
    taken = [site.take(name).body for name in ("to", "to", "copies", "safe", "safe")]
    assert taken == [large, b"was on disk", large, large, b"small"]
    assert [site.bodies(name) for name in ("classic", "quorum", "deleted")] == [[], [], []]


def test_a_stream_is_copied_and_exported_but_not_changed(site):
    site.queue("log", "first", **STREAM)
    large = "x" * 600_000
    with contextlib.closing(rawstream.Client.open(site.node.place("stream"))) as client:
        client.declare_publisher("log")
        client.publish(one.encode() for one in numbers(600))
        client.publish([large.encode()])
    site.queue("to")
    expected = ["first", *numbers(600), large]
    assert act(site.api, "copy", "log", to="to", count=100)["affected"] == 602
    assert site.bodies("to") == site.bodies("log") == expected
    assert act(site.api, "move", "to", to="log")["affected"] == 602
    assert site.bodies("log") == expected * 2
    assert "is a stream" in refusal(site.api, "move", "log", to="to")[1]
    assert "is a stream" in refusal(site.api, "delete-messages", "log")[1]


def test_a_moved_message_keeps_its_mqtt_metadata(site):
    site.queue("from")
    site.queue("to", **{"x-dead-letter-exchange": "amq.topic"})
    site.api.post("bindings/%2F/e/amq.topic/q/from", {"routing_key": "moved.#"})
    client, correlation = site.node.mqtt("mover", 5), rawmqtt.prop(0x09, b"\xff\x00", "t")
    client.publish("moved/a", b"body", 1, properties=correlation)
    act(site.api, "move", "from", to="to")
    site.api.delete("queues/%2F/from")
    client.subscribe(("moved/#", 0))
    with site.node.amqp() as conn:
        channel = conn.channel()
        conn.send(channel, "basic.reject", delivery_tag=conn.call(channel, "basic.get", queue="to").delivery_tag)
        message = client.message()
    assert (message.topic, message.payload, correlation in message.properties) == ("moved/a", b"body", True)


def test_bad_requests_change_nothing(site):
    site.queue("q", "a")
    site.queue("to")
    assert refusal(site.api, "move", "q", to="absent") == (404, "there is no queue 'absent' in virtual host '/'")
    assert refusal(site.api, "move", "absent", to="q")[0] == 404
    for action, body, text in [
        ("move", {}, "name the destination"), ("move", {"to": "q"}, "name another queue"),
        ("copy", {"to": "to", "to_vhost": "other"}, "use a shovel"), ("move", {"to": "to", "after": "1"}, "after:"),
        ("delete-messages", {"to": "to"}, "no destination"), ("delete-messages", {"contains": "x"}, "contains"),
        ("delete-messages", {"filter": {"contain": "x"}}, "contain"), ("delete-messages?key=x", {}, "`filter`"),
        ("delete-messages", {"filter": {"header": [""]}}, "must not be empty"),
        ("delete-messages?dry_run=true", {}, "not in the URL"),
    ]:
        status, reason = refusal(site.api, action, "q", **body)
        assert (status, text in reason) == (400, True), reason
    assert act(site.api, "delete-messages", "q", ids=[])["affected"] == 0
    assert site.bodies("q") == ["a"]
    with site.node.amqp() as conn:
        conn.call(conn.channel(), "queue.declare", queue="own", exclusive=True)
        site.put("own", "b")
        assert "exclusive" in refusal(site.api, "move", "own", to="to")[1]
        assert act(site.api, "copy", "own", to="to")["affected"] == 1
        assert "another user" in refusal(user(site.api, "ada", ".*", ".*"), "copy", "own", to="to")[1]


def test_each_request_needs_the_permissions_of_a_client(site):
    site.queue("q", "a", "b")
    site.put("q", "signed", properties={"user_id": "guest"})
    site.queue("to")
    ada = user(site.api, "ada", read="^q$", write="^amq.default$")
    first = ada.post("queues/%2F/q/move", {"to": "to", "count": 1})
    for permissions in {"read": "^q$"}, {"write": ".*"}:
        assert refusal(user(site.api, "ada", **permissions), "move", "q", to="to", after=first["next"])[0] == 401
    result = act(user(site.api, "ada", read="^q$", write=".*"), "move", "q", to="to", after=first["next"])
    assert (result["affected"], result["stopped"], "impersonator" in result["reason"]) == (1, "denied", True)
    assert (site.bodies("to"), site.bodies("q")) == (["a", "b"], ["signed"])


def test_an_export_can_be_published_again(site, tmp_path):
    headers = {"b": V("b", -1), "u": V("u", 9), "f": V("f", 1.5), "time": V("T", 7), "raw": V("x", b"\xff"),
               "nested": {"list": [1, None, "é", 2**40], "$odd": {"$only": True}}}
    properties = {"headers": headers, "priority": 2, "timestamp": 5, "message_id": "m", "delivery_mode": 2}
    site.queue("from", b"\xff\x00\n", "é\n", "", properties=properties)
    site.queue("to")
    file = tmp_path / "export.jsonl"
    assert "3 messages exported" in site.menzil("messages", "export", "from", "-o", file)
    assert "--yes" in site.menzil("messages", "export", "from", "-o", file, code=1)
    assert site.menzil("messages", "export", "from", "--contains", "é", "--count", 5).count("\n") == 2
    site.menzil("publish", "--format", "json", "--queue", "to", file)
    for _ in range(3):
        original, again = site.take("from"), site.take("to")
        assert (again.body, again.props) == (original.body, original.props)
        assert [again.props["headers"].tag(name) for name in headers] == list("bufTxF")


def test_an_export_that_cannot_finish_fails(site):
    site.queue("q", *[b"x" * 200_000] * 100, properties={})
    with subprocess.Popen(site.command("messages", "export", "q"), stdout=subprocess.PIPE,
                          stderr=subprocess.PIPE) as export:
        export.stdout.readline()
        site.api.delete("queues/%2F/q")
        assert b"the export is incomplete" in export.communicate()[1]
    assert export.returncode == 1


def test_the_command_lists_safely_and_asks_before_it_deletes(site):
    site.queue("q", "keep", "drop \x1b[2J", "drop")
    listed = site.menzil("messages", "list", "q", "--contains", "drop")
    assert ("\x1b" in listed, "keep" in listed, listed.splitlines()[-1]) == (False, False, "2 messages")
    words = "messages", "delete", "q", "--contains", "drop"
    assert "Delete 2 messages from queue 'q'? Pass --yes" in site.menzil(*words, code=1)
    site.menzil("messages", "delete", "q", "--yes", "--contains", "", code=2)
    terminal, device = os.openpty()
    with subprocess.Popen(site.command(*words), stdin=device, stderr=device, stdout=subprocess.PIPE,
                          env=os.environ | {"TERM": "xterm"}) as process, open(terminal, "r+b", 0) as screen:
        os.close(device)
        shown = b""
        while b"[y/N]" not in shown:
            shown += screen.read(4096)
        site.put("q", "drop, but later")
        screen.write(b"y\n")
        assert process.communicate()[0] == b"2 messages deleted\n"
    assert b"3/3 messages" in shown
    assert site.bodies("q") == ["keep", "drop, but later"]


def test_delayed_messages_are_read_with_the_permissions_of_a_binding(site):
    site.api.put("exchanges/%2F/later", {"type": "x-delayed-message", "arguments": {"x-delayed-type": "topic"}})
    with site.node.amqp() as conn:
        channel = conn.channel()
        for hours, key in (3, "open.last"), (2, "secret"), (1, "open.first"):
            conn.publish(channel, "later", key, key.encode(), {"headers": {"x-delay": hours * 3_600_000}})
    route = "delays/%2F/later/messages"
    first = site.api.get(route, count=2)
    rest = site.api.get(route, after=first["next"])
    assert [one["payload"] for one in first["messages"] + rest["messages"]] == ["open.first", "secret", "open.last"]
    assert (first["messages"][0]["due_at"], rest["next"]) == (site.api.get("delays/%2F")["delays"][0]["due_at"], None)
    assert "open.last" in site.menzil("messages", "list", "--delayed", "later")
    ada = user(site.api, "ada", read="^later$")
    site.api.put("topic-permissions/%2F/ada", {"exchange": "later", "write": "", "read": "^open"})
    page = ada.get(route)
    assert ([one["payload"] for one in page["messages"]], page["withheld"]) == (["open.first", "open.last"], 1)
    assert ada.get(route, contains="secret")["messages"] == []
    assert site.api.request("GET", "delays/%2F/amq.topic/messages").status == 404


def test_an_offline_backlog_is_read_with_the_permissions_of_a_subscriber(site):
    device, sender = site.node.mqtt("device", **durable(5)), site.node.mqtt("sender")
    device.subscribe(("t/#", 1))
    sender.publish("t/sent", b"in flight", 1)
    device.message()
    device.disconnect()
    for topic in "t/secret", "t/open":
        sender.publish(topic, b"queued", 1)
    route = "mqtt/sessions/%2F/device/messages"
    found, after = [], None
    while after != "end":
        page = site.api.get(route, count=1, after=after or 0)
        found, after = found + page["messages"], page["next"] or "end"
    assert [(one["topic"], one["qos"], one["payload"]) for one in found] == [
        ("t/sent", 1, "in flight"), ("t/secret", 1, "queued"), ("t/open", 1, "queued")]
    assert "t/secret" in site.menzil("messages", "list", "--session", "device")
    bob = user(site.api, "bob", read=".*")
    assert bob.request("GET", route).status == 404
    site.api.put("users/bob", {"password": "pw", "tags": "monitoring"})
    site.api.put("topic-permissions/%2F/bob", {"exchange": "amq.topic", "write": "", "read": "open"})
    page = bob.get(route)
    assert ([one["topic"] for one in page["messages"]], page["withheld"]) == (["t/open"], 2)
    site.api.put("permissions/%2F/bob", {"configure": "", "write": "", "read": "^amq"})
    assert bob.request("GET", route).status == 401
    assert site.node.mqtt("device", **durable(5)).payloads(3) == [b"in flight", b"queued", b"queued"]


def move_until_it_fails(api):
    with contextlib.suppress(OSError, Refused):
        act(api, "move", "from", to="to")


def test_a_crash_during_a_move_loses_and_duplicates_nothing(tmp_path, until):
    with started(tmp_path) as node, concurrent.futures.ThreadPoolExecutor() as pool:
        site, expected = Site(node), [one.ljust(8000) for one in numbers(600)]
        site.queue("from", *expected)
        site.queue("to")
        # Slow writes keep the move unfinished, with records that are applied and not on disk.
        with node.killed_behind_a_slow_disk():
            moving = pool.submit(move_until_it_fails, site.api)
            until(lambda: site.api.get("queues/%2F/to")["messages"] > 100, pause=0.01)
        moving.result()
        site = Site(node)
        there, here = site.bodies("to"), site.bodies("from")
        assert there + here == expected
        assert there and here
        assert act(site.api, "move", "from", to="to")["affected"] == len(here)
        assert site.bodies("to") == expected


def test_an_export_fails_at_a_damaged_message(tmp_path):
    with started(tmp_path, body_cache_bytes=0) as node:
        site, marker = Site(node), b"a body to damage"
        site.queue("q", "first", marker, "last")
        site.queue("log", "first", marker, "last", **STREAM)
        site.queue("to")
        node.stop()
        for file in (file for file in node.data.rglob("*") if file.is_file()):
            for found in re.finditer(marker, file.read_bytes()):
                with file.open("r+b", 0) as damaged:
                    damaged.seek(found.start())
                    damaged.write(b"!")
        node.start()
        site = Site(node)
        assert "message 1 cannot be read" in site.menzil("messages", "export", "log", code=1)
        named = re.search(r"message (\d+) cannot be read", site.menzil("messages", "export", "q", code=1))
        said = site.menzil("messages", "move", "q", "--to", "to", code=1)
        assert "Not included: 1 message" in said and named[0] in said
        assert "1 message deleted" in site.menzil("messages", "delete", "q", "--id", named[1], "--yes")
        assert site.bodies("q") == []
        assert site.bodies("to") == ["first", "last"]


def test_a_full_disk_stops_a_move_but_not_a_deletion(small_disk):  # noqa: F811
    with started(small_disk, disk_free_limit=0, segment_bytes="1 MiB", checkpoint_bytes="4 MiB") as node:
        site = Site(node)
        site.queue("q")
        site.queue("to")
        Publisher(node).fill()
        ready = site.api.get("queues/%2F/q")["messages"]
        result = act(site.api, "copy", "q", to="to")
        assert result["stopped"] in ("disk_full", "unavailable") and "disk" in result["reason"]
        assert act(site.api, "delete-messages", "q")["affected"] == ready


def test_a_move_through_a_follower_continues_on_the_next_leader(until):
    with Cluster() as cluster:
        leader = cluster.leader()
        follower = cluster.followers()[0]
        api, expected = follower.api(), [*numbers(300), "x" * 400_000]
        for name in "from", "to":
            api.put(f"queues/%2F/{name}", {"durable": True})
        with rawamqp.Conn.open(leader.target()) as conn:
            put(conn, "from", *(one.encode() for one in expected), props=PERSISTENT)
        first = api.post("queues/%2F/from/move", {"to": "to", "count": 100})
        leader.kill()
        until(lambda: api.request("GET", "queues/%2F/to/messages").status == 200)
        assert act(api, "move", "from", to="to", after=first["next"])["affected"] == len(expected) - first["affected"]
        assert Site(follower).bodies("to") == expected
        assert payloads(api, "from") == []


def test_harmless_options_of_an_action_are_ignored(site):
    site.queue("q", "a")
    for value, status in (True, 400), (False, 200):
        assert site.api.request("POST", "queues/%2F/q/replay", {"to": "queue", "dry_run": value}).status == status
    assert site.api.post("queues/%2F/q/delete-messages?_=1", {})["affected"] == 1
