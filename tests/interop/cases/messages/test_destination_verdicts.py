"""A move, copy or replay stores a message only if the broker can tell that nothing is discarded for it."""

import subprocess

import pytest

import rawamqp1
from command_line import binary
from mqtt_node import node  # noqa: F401
from support.amqp1 import session_on
from support.message_actions import STREAM, Site, act, dead_letters_to, numbers, shared, site  # noqa: F401
from support.message_imports import line, post
from support.messages import PERSISTENT, user
from support.replays import bind, capture, history, replay, subscriber

DELAYED = {"type": "x-delayed-message", "durable": True, "arguments": {"x-delayed-type": "fanout"}}


def expires_to(exchange):
    return {"x-message-ttl": 0, "x-dead-letter-exchange": exchange}


def consume(conn, queue, prefetch):
    channel = conn.channel()
    conn.call(channel, "basic.qos", prefetch_count=prefetch)
    conn.call(channel, "basic.consume", queue=queue)


@pytest.mark.parametrize(("exchange", "second"), [
    ({"type": "x-random"}, {}),
    (DELAYED, {}),
    ({"type": "fanout"}, dead_letters_to("kept", ttl=0)),
    ({"type": "fanout"}, STREAM | {"x-max-length-bytes": 1000})])
def test_an_unpredictable_dead_letter_route_needs_the_option(node, exchange, second):
    site = Site(node())
    site.api.put("exchanges/%2F/onward", exchange)
    for name, arguments in ("kept", {}), ("second", second):
        site.queue(name, **arguments)
        site.api.post(f"bindings/%2F/e/onward/q/{name}")
    site.queue("to", **expires_to("onward"))
    site.queue("from", "a", properties=PERSISTENT | {"headers": {"x-delay": 1}})
    for action in "copy", "move":
        assert "--allow-discard" in site.menzil("messages", action, "from", "--to", "to", code=1)
        assert "1 message" in site.menzil("messages", action, "from", "--to", "to", "--allow-discard")


@pytest.mark.parametrize(("overflow", "left"), [("drop-head", "new"), ("reject-publish", "old")])
def test_the_option_leaves_a_full_queue_to_its_overflow_setting(site, overflow, left):
    site.queue("from", "new")
    site.queue("to", "old", **{"x-max-length": 1, "x-overflow": overflow})
    for is_dry_run in True, False:
        done = act(site.api, "move", "from", to="to", allow_discard=True, dry_run=is_dry_run)
        assert done["affected"] == (left == "new")
    assert site.bodies("to") == [left]


def test_a_collection_keeps_a_message_that_fits_into_a_document(node):
    site = Site(node())
    site.api.put("ingest-rules/%2F/rule", {"collection": "all", "topic": "#"})
    capture(site, ["a", "\x01" * (3 << 20)])
    done = replay(site.api, "captured")
    assert (done["replayed"], done["refused"]) == (1, 1) and "too large" in done["refusals"][0]["reason"]


def test_a_collection_alone_does_not_keep_a_dead_letter(node):
    site = Site(node())
    site.api.put("ingest-rules/%2F/rule", {"collection": "all", "topic": "#"})
    site.queue("dead", "a", properties=history(("work", "amq.topic")))
    assert "collection 'all'" in replay(site.api, "dead", to="exchange")["refusals"][0]["reason"]
    bind(site, "work")
    assert replay(site.api, "dead", to="exchange")["replayed"] == 1


def test_a_dead_letter_does_not_count_as_captured(node):
    site = Site(node())
    site.api.put("ingest-rules/%2F/rule", {"collection": "all", "topic": "#"})
    site.queue("dead")
    post(site.api, "dead", [line("a", exchange="amq.topic", routing_key="key", properties=history(("work", "")))])
    assert "collection 'all'" in replay(site.api, "dead")["refusals"][0]["reason"]


def test_the_option_skips_an_oversized_message_and_records_discards(site, until):
    site.queue("from", "c", "oversized")
    site.queue("to", *"ab", **{"x-max-length-bytes": 2})
    act(site.api, "move", "from", to="to", allow_discard=True)
    assert (site.bodies("from"), site.bodies("to")) == (["oversized"], ["b", "c"])
    until(lambda: "'incomplete': 1" in str(site.api.get("audit", object="from")))


def test_a_replay_does_not_reach_a_limited_queue_twice(site, until):
    bind(site, "work", "old", **{"x-max-length": 2})
    bind(site, "expiring", **dead_letters_to("work", ttl=0))
    capture(site, "a")
    assert "--allow-discard" in site.menzil("ctl", "replay_queue", "captured", code=65)
    assert site.bodies("work") == ["old"]
    site.menzil("ctl", "replay_queue", "captured", "--allow-discard")
    until(lambda: "allow_discard" in str(site.api.get("audit", object="captured")))


@pytest.mark.parametrize("limit", ["x-message-ttl", "x-max-length"])
def test_a_move_does_not_count_on_a_receiver_with_a_size_limit(site, until, limit):
    site.queue("from", "x" * 500)
    site.queue("to", **{limit: 0})
    receiver = session_on(site.node).receiver("/queues/to", credit=2, max_message_size=rawamqp1.ULong(300))
    until(lambda: site.put("to", "small") or site.api.get("queues/%2F/to")["messages_unacknowledged"])
    assert act(site.api, "move", "from", to="to")["affected"] == 0
    receiver.receive()


def test_a_moved_message_may_expire_into_a_persistent_session(node):
    site = Site(node())
    client = subscriber(site, "device", "#", 1)
    site.queue("from", "a")
    site.queue("to", **expires_to("amq.topic"))
    site.menzil("messages", "move", "from", "--to", "to")
    assert client.message().payload == b"a"


def test_unacknowledged_messages_take_no_room_in_the_dead_letter_queue(site):
    site.queue("from", *"abc")
    site.queue("dead", **{"x-max-length": 1})
    site.queue("to", **dead_letters_to("dead", ttl=0))
    with site.node.amqp() as conn:
        consume(conn, "to", 2)
        site.menzil("messages", "move", "from", "--to", "to")
        assert site.bodies("dead") == ["c"]


def test_busy_consumers_of_a_queue_with_a_ttl_of_0_stop_replays_and_imports(site):
    bind(site, "archive")
    bind(site, "work", **{"x-message-ttl": 0})
    site.queue("dead", *"abc", properties=history(("work", "amq.topic")))
    with site.node.amqp() as conn:
        consume(conn, "work", 1)
        first = replay(site.api, "dead", to="exchange", count=2)
        assert post(site.api, "work", [line("d"), line("e")])["stopped_line"] == 1
    assert "busy" in first["refusals"][0]["reason"]
    assert replay(site.api, "dead", to="exchange", after=first["next"])["refusals"] == first["refusals"]
    assert replay(site.api, "dead", to="exchange")["left_out"] == [{"target": "queue 'work'", "missed": 2}]


def test_a_dry_run_ends_a_dead_letter_cycle_as_the_move_does(site, until):
    site.queue("failed")
    site.queue("jobs", "a", properties={"expiration": "0"}, **dead_letters_to("failed"))
    site.queue("retry", **dead_letters_to("jobs", ttl=0))
    until(lambda: site.bodies("failed"))
    for is_dry_run in True, False:
        assert act(site.api, "move", "failed", to="retry", dry_run=is_dry_run)["affected"] == 1


@pytest.mark.parametrize(("action", "to"), [("move", "work"), ("replay", "queue")])
def test_a_stream_keeps_every_dead_letter_across_a_restart(site, action, to):
    site.queue("dead", *numbers(400), properties=PERSISTENT | history(("work", "")))
    site.queue("work", **STREAM, **{"x-max-length-bytes": 30_000})
    first = site.api.post(f"queues/%2F/dead/{action}", {"to": to, "count": 150})
    site.node.crash()
    site.api.post(f"queues/%2F/dead/{action}", {"to": to, "after": first["next"]})
    assert len(site.export("work")) + len(site.export("dead")) == 400


def test_a_replay_leaves_the_dead_letters_of_an_exclusive_queue(site):
    site.queue("work")
    with site.node.amqp() as conn:
        conn.call(conn.channel(), "queue.declare", queue="mine", exclusive=True)
        site.put("mine", "a", properties=history(("work", "")))
        with pytest.raises(Exception, match="is exclusive"):
            replay(site.api, "mine", to="queue")


def test_a_copy_counts_as_a_use_of_its_destination(site, until):
    def has_outlived_the_unused_queue():
        names = [one["name"] for one in site.api.get("queues")]
        assert act(site.api, "copy", "from", to="to")["affected"] == 1
        return "unused" not in names

    site.queue("from", "a")
    for name in "to", "unused":
        site.queue(name, **{"x-expires": 3000})
    until(has_outlived_the_unused_queue)


@pytest.fixture
def delayed(node):
    """Three captured messages with equal IDs, for a delayed exchange that is bound to amq.topic."""
    site = Site(node())
    site.api.put("exchanges/%2F/later", DELAYED)
    site.api.post("bindings/%2F/e/later/e/amq.topic")
    site.queue("captured")
    properties = {"message_id": "same", "headers": {"x-delay": 600_000}}
    post(site.api, "captured", [line("a", exchange="later", routing_key="key", properties=properties)] * 3)
    return site


@pytest.mark.parametrize("arguments", [{}, {"x-deduplication": True}, {"x-expires": 500_000}])
def test_a_replay_ignores_a_delay(delayed, arguments):
    assert replay(delayed.api, "captured")["unroutable"] == 3
    bind(delayed, "work", **arguments)
    assert replay(delayed.api, "captured")["replayed"] == 3
    assert delayed.bodies("work") == ["a"] * 3


@pytest.mark.parametrize("overflow", ["drop-head", "reject-publish", "reject-publish-dlx"])
def test_a_full_queue_behind_a_delayed_exchange_refuses_a_replay(delayed, overflow):
    bind(delayed, "archive")
    bind(delayed, "work", "old", **{"x-max-length": 2, "x-overflow": overflow})
    assert "queue 'work' is full" in replay(delayed.api, "captured")["refusals"][0]["reason"]
    assert (delayed.bodies("work"), delayed.bodies("captured")) == (["old", "a"], ["a", "a"])


def test_a_replay_does_not_return_through_a_delayed_exchange(delayed):
    bind(delayed, "captured")
    assert replay(delayed.api, "captured", allow_discard=True)["unroutable"] == 3


def test_a_replay_needs_the_right_to_a_foreign_user_id(node):
    site = Site(node())
    bind(site, "work")
    site.queue("tap")
    site.api.put("users/guest", {"password": "guest", "tags": "administrator,impersonator"})
    post(site.api, "tap", [line(name, exchange="amq.topic", routing_key="key", properties={"user_id": name})
                           for name in ("boss", "guest")])
    for tags, denied in ("administrator", 1), ("administrator,impersonator", 0):
        site.api.put("users/guest", {"password": "guest", "tags": tags})
        assert replay(site.api, "tap")["denied"] == denied
    assert site.bodies("work") == ["guest", "boss"]


@pytest.fixture
def tapped(node, until):
    """A message with guest's `user_id` is in the queue `pay`, and `tap` has dead-lettered its copy."""
    site = Site(node())
    site.queue("dead")
    bind(site, "pay")
    bind(site, "tap", **dead_letters_to("dead"))
    with site.node.amqp() as conn:
        channel = conn.channel()
        conn.publish(channel, "amq.topic", "key", b"a", {"user_id": "guest"})
        conn.send(channel, "basic.reject", delivery_tag=conn.call(channel, "basic.get", queue="tap").delivery_tag)
        until(lambda: site.bodies("dead"))
    return site


@pytest.mark.parametrize(("tags", "to", "denied", "payments"), [
    ("management", "exchange", 1, 1),
    ("management", "queue", 0, 1),
    ("management,impersonator", "exchange", 0, 2),
    ("administrator", "exchange", 0, 2)])
def test_a_dead_letter_with_a_foreign_user_id_needs_a_tag_to_reach_other_queues(tapped, tags, to, denied, payments):
    eve = user(tapped.api, "eve", read=".*", write=".*")
    tapped.api.put("users/eve", {"password": "pw", "tags": tags})
    done = replay(eve, "dead", to=to)
    assert (done["denied"], done["replayed"], len(tapped.bodies("pay"))) == (denied, 1 - denied, payments)


def test_multiplying_a_dead_letter_needs_the_right_to_its_original_exchange(tapped):
    eve = user(tapped.api, "eve", read=".*", write="^amq.default$")
    tapped.api.put("users/eve", {"password": "pw", "tags": "management,impersonator"})
    tapped.queue("own")
    assert "amq.topic" in str(act(eve, "copy", "dead", to="own")["reason"])
    assert act(eve, "move", "dead", to="own")["affected"] == 1
    assert replay(eve, "own")["denied"] == 1
    assert replay(eve, "own", to="queue")["replayed"] == 1


def test_a_denied_replay_names_the_missing_tag(tapped):
    user(tapped.api, "eve", read=".*", write=".*")
    url = f"http://eve:pw@127.0.0.1:{tapped.node.ports['http']}"
    done = subprocess.run([binary(), "ctl", "replay_queue", "dead", "--to", "exchange", "--url", url],
                          capture_output=True, text=True, timeout=120)
    assert done.returncode == 65 and "user_id, which needs the impersonator tag" in done.stderr


@pytest.mark.parametrize(("action", "to"), [("move", "work"), ("replay", "queue")])
def test_a_busy_consumer_does_not_make_a_message_return_to_its_source(site, action, to):
    site.queue("dead", *"ab", properties=history(("work", "")))
    site.queue("work", **dead_letters_to("dead", ttl=0))
    before = site.export("dead")
    with site.node.amqp() as conn:
        consume(conn, "work", 1)
        done = act(site.api, action, "dead", to=to) if action == "move" else replay(site.api, "dead", to=to)
        assert "busy" in str(done) and site.export("dead") == before[1:]


def test_a_busy_consumer_does_not_make_a_copy_fill_its_source(site):
    site.queue("dead", *"ab")
    site.queue("work", **dead_letters_to("dead", ttl=0))
    with site.node.amqp() as conn:
        consume(conn, "work", 1)
        done = act(site.api, "copy", "dead", to="work")
        assert "busy" in str(done) and site.bodies("dead") == ["a", "b"]


@pytest.mark.parametrize("action", ["copy", "replay"])
def test_multiplying_a_dead_letter_needs_the_permission_for_each_of_its_origins(node, until, action):
    site = Site(node())
    site.queue("parked")
    site.queue("dead", **dead_letters_to("parked", ttl=0))
    site.queue("work", **dead_letters_to("dead", ttl=0))
    site.queue("to")
    site.api.post("bindings/%2F/e/amq.fanout/q/work")
    with site.node.amqp() as conn:
        conn.publish(conn.channel(), "amq.fanout", "", b"a")
        until(lambda: site.bodies("parked"))
    for write, count in ("^amq.default$", 0), ("^amq.(default|fanout)$", 1):
        api = user(site.api, "operator", read=".*", write=write)
        if action == "copy":
            answer = api.request("POST", "queues/%2F/parked/copy", {"to": "to"})
            assert (len(site.bodies("to")), b"amq.fanout" in answer.body) == (count, not count)
        else:
            assert replay(api, "parked", to="exchange")["replayed"] == count


def test_a_replay_may_return_as_a_dead_letter(site):
    site.queue("dead", "a", properties=history(("work", "")))
    site.queue("work", **dead_letters_to("dead", ttl=0))
    assert replay(site.api, "dead", to="queue")["replayed"] == 1


def test_a_move_does_not_count_on_a_consumer_for_large_headers(site):
    site.queue("from", "a", properties={"headers": {"large": "x" * 20_000}})
    site.queue("to", **{"x-message-ttl": 0})
    with site.node.amqp(frame_max=8192) as conn:
        consume(conn, "to", 1)
        assert act(site.api, "move", "from", to="to")["stopped"] == "destination_discards"


def test_a_replay_does_not_count_a_shared_prefetch_twice(site):
    capture(site, "a")
    with site.node.amqp() as conn:
        channel = conn.channel()
        conn.call(channel, "basic.qos", prefetch_count=1, **{"global": True})
        for name in "first", "second":
            bind(site, name, **{"x-message-ttl": 0})
            conn.call(channel, "basic.consume", queue=name)
        assert replay(site.api, "captured")["refused"] == 1
        assert act(site.api, "move", "captured", to="first")["affected"] == 1


@pytest.mark.parametrize("limit", ["x-message-ttl", "x-max-length"])
def test_discards_for_a_stuck_consumer_are_counted(site, limit):
    capture(site, "abc")
    bind(site, "to", **{limit: 0})
    with site.node.amqp() as conn:
        consume(conn, "to", 1)
        said = site.menzil("messages", "copy", "captured", "--to", "to", "--allow-discard")
        assert "queue 'to' may discard 2 messages" in said
        assert "3 messages" in site.menzil("messages", "move", "captured", "--to", "to", "--dry-run")
        assert replay(site.api, "captured", allow_discard=True)["incomplete"] == 3


def test_an_import_can_override_the_check(site, tmp_path):
    site.queue("to", **{"x-message-ttl": 0})
    (tmp_path / "file").write_bytes(line("a"))
    site.menzil("messages", "import", "to", tmp_path / "file", code=1)
    assert "may discard 1 message" in site.menzil("messages", "import", "to", tmp_path / "file", "--allow-discard")


@pytest.mark.parametrize("ready", ["", "xyz"])
def test_only_expiring_messages_take_room_in_the_dead_letter_queue(site, until, ready):
    site.queue("dead", **{"x-max-length": 2})
    site.queue("to", *ready, **dead_letters_to("dead"))
    assert post(site.api, "to", [line(body, properties={"expiration": "0"}) for body in "abcde"])["affected"] == 2
    until(lambda: site.bodies("dead") == ["a", "b"])
