"""Replays and imports lose no message, and trust no origin that only a client has named."""

import json

import pytest

import rawamqp1
import rawmqtt
from mqtt_node import node  # noqa: F401
from support.amqp1 import session_on
from support.message_actions import STREAM, Site, act, dead_letters_to, numbers, shared, site  # noqa: F401
from support.message_imports import line, notes, post, restore  # noqa: F401
from support.messages import PERSISTENT, send, user
from support.replays import bind, capture, history, replay, subscriber

BROKER_HISTORY = notes(b"\x01")


def reject(site, until):
    site.api.post("queues/%2F/work/get", {"count": 1, "ackmode": "reject_requeue_false"})
    until(lambda: site.bodies("dead"))


@pytest.fixture
def work(site):
    site.queue("dead")
    site.queue("work", **dead_letters_to("dead"))


@pytest.mark.parametrize("limit", ["x-message-ttl", "x-max-length"])
def test_a_move_does_not_count_on_the_idle_consumers_of_message_groups(site, limit):
    site.queue("from", "a", "b", properties=PERSISTENT | {"headers": {"g": "one"}})
    site.queue("to", **{limit: 0, "x-group-header": "g"})
    with site.node.amqp() as conn:
        channel = conn.channel()
        conn.call(channel, "basic.qos", prefetch_count=1)
        for _ in range(2):
            conn.call(channel, "basic.consume", queue="to")
        assert act(site.api, "move", "from", to="to")["stopped"]
    assert site.bodies("from") == ["a", "b"]


@pytest.mark.parametrize("topic_filter", ["key", "$share/group/key"])
def test_a_replay_stops_at_the_limit_of_an_mqtt_backlog(node, topic_filter):
    site = Site(node(mqtt_session_messages_max=2))
    client = rawmqtt.Client.connect(site.node.host, site.node.mqtt_port, "device", clean=False)
    client.subscribe((topic_filter, 1))
    client.disconnect()
    capture(site, numbers(5))
    assert (replay(site.api, "captured")["refused"], site.bodies("captured")) == (3, numbers(2, 5))


@pytest.mark.parametrize("setting, value, code, result", [
    ("set_disk_free_limit", "1000TB", 69, "low on disk; 0 replayed, 3 remain"),
    ("set_vm_memory_high_watermark", "0", 0, "3 replayed, 0 remain"),
])
def test_a_replay_stops_at_a_disk_alarm_but_not_at_a_memory_alarm(node, until, setting, value, code, result):
    site = Site(node())
    bind(site, "plain")
    capture(site, numbers(3))
    site.menzil("ctl", setting, value)
    until(lambda: site.api.request("GET", "health/checks/alarms").status == 503)
    assert result in site.menzil("ctl", "replay_queue", "captured", code=code)
    assert f"replayed={len(site.bodies('plain'))}" in site.menzil("audit")


def test_the_retention_of_a_stream_stops_a_replay_unless_full_targets_are_allowed(site):
    bind(site, "log", **STREAM, **{"x-max-length-bytes": 2000})
    bodies = [one.ljust(900) for one in numbers(5)]
    capture(site, bodies)
    assert "stream 'log'" in site.menzil("ctl", "replay_queue", "captured", code=65)
    assert site.bodies("log") + site.bodies("captured") == bodies
    assert replay(site.api, "captured", count=1, allow_full=True)["replayed"] == 1
    bind(site, "plain")
    assert (replay(site.api, "captured")["replayed"], site.bodies("plain")) == (2, bodies[3:])


def test_a_replay_names_a_full_target_and_can_leave_it_out(node):
    site = Site(node(mqtt_session_messages_max=1))
    subscriber(site, "abandoned", "#", 1).disconnect()
    capture(site, "ab")
    said = site.menzil("ctl", "replay_queue", "captured", code=65)
    assert "MQTT session 'abandoned' is full" in said and "--allow-full" in said
    (refusal,) = replay(user(site.api, "limited", read=".*", write=".*"), "captured")["refusals"]
    assert refusal["reason"].startswith("an MQTT session is full")
    bind(site, "full", "old", **{"x-max-length": 1})
    assert replay(site.api, "captured", allow_full=True)["refused"] == 1
    bind(site, "plain")
    site.menzil("ctl", "replay_queue", "captured", "--allow-full")
    assert (site.bodies("plain"), site.bodies("full")) == (["b"], ["old"])


@pytest.mark.parametrize("is_connected", [True, False])
@pytest.mark.parametrize("topic_filter", ["key", "$share/group/key"])
def test_a_replay_does_not_count_on_a_client_whose_packet_limit_is_too_small(node, topic_filter, is_connected):
    site = Site(node())
    client = subscriber(site, "device", topic_filter, 1, packet_bytes_max=100)
    if not is_connected:
        client.disconnect()
    capture(site, ["x" * 95, "small"])
    done = replay(site.api, "captured", allow_transient=True)
    assert done["replayed"] == 1 and "Maximum Packet Size" in done["refusals"][0]["reason"]
    rawmqtt.Client.connect(site.node.host, site.node.mqtt_port, "device", clean=False).abort()
    assert replay(site.api, "captured")["replayed"] == 1


def test_a_shared_subscription_with_a_qos_0_member_counts_as_transient(node):
    site = Site(node())
    for qos in 0, 1:
        subscriber(site, f"member{qos}", "$share/group/key", qos).disconnect()
    capture(site, "a")
    assert replay(site.api, "captured")["refusals"][0]["option"] == "allow_transient"
    assert replay(site.api, "captured", allow_transient=True)["replayed"] == 1


@pytest.mark.parametrize("words", [[], ["--to", "queue"], ["--to", "exchange"]])
def test_a_replay_takes_a_message_off_the_disk_only_if_allowed(site, words):
    site.queue("dead")
    site.queue("key", is_durable=False)
    post(site.api, "dead", [line("a", routing_key="key", properties=history(("key", "")))])
    assert "--allow-transient" in site.menzil("ctl", "replay_queue", "dead", *words, code=65)
    site.menzil("ctl", "replay_queue", "dead", *words, "--allow-transient")
    assert site.bodies("key") == ["a"]


def test_a_moved_message_does_not_expire_at_once_into_a_transient_queue(site):
    site.queue("from", "a")
    site.queue("transient", is_durable=False)
    site.queue("to", **dead_letters_to("transient", ttl=0))
    assert act(site.api, "move", "from", to="to")["stopped"] == "destination_transient"


def test_an_import_needs_the_right_to_every_exchange_in_its_history(site, work):
    eve = user(site.api, "eve", write="^amq.default$")
    post(eve, "work", [line(f"from {exchange}", BROKER_HISTORY, properties=history(("other", ""), ("work", exchange)))
                       for exchange in ("amq.direct", "")])
    assert site.bodies("work") == ["from "]


def test_an_import_validates_cc_and_bcc_and_hides_bcc(site, work):
    headers = {"CC": ["secret"], "BCC": 5}, {"CC": "secret"}, {"BCC": ["work"]}
    assert post(site.api, "dead", [line("a", properties={"headers": one}) for one in headers])["failed"] == 2
    assert replay(site.api, "dead")["replayed"] == 1
    assert not site.take("work").props.get("headers")


@pytest.mark.parametrize("origin", ["import", "imported history", "header", "broker"])
def test_a_replay_enters_an_internal_exchange_only_if_the_broker_recorded_it(site, work, until, origin):
    site.api.put("exchanges/%2F/inner", {"type": "fanout", "internal": True})
    site.api.post("bindings/%2F/e/inner/q/work")
    if origin == "broker":
        site.queue("first", "a", **{"x-message-ttl": 0, "x-dead-letter-exchange": "inner"})
        until(lambda: site.bodies("work"))
    elif origin == "import":
        post(site.api, "dead", [line("a", BROKER_HISTORY, exchange="inner")])
        assert replay(site.api, "dead")["denied"] == 1
        act(site.api, "move", "dead", to="work")
    else:
        if origin == "header":
            site.put("dead", "a", properties=history(("work", "inner")))
        else:
            post(site.api, "dead", [line("a", BROKER_HISTORY, properties=history(("work", "inner")))])
        assert replay(site.api, "dead", to="exchange")["denied"] == 1
        assert replay(site.api, "dead", to="queue")["replayed"] == 1
    reject(site, until)
    assert replay(site.api, "dead", to="exchange")["replayed" if origin == "broker" else "denied"] == 1


def test_a_publishers_retry_of_an_imported_message_is_dropped(node):
    site, properties = Site(node()), PERSISTENT | {"message_id": "m"}
    site.queue("q", **{"x-deduplication": True})
    post(site.api, "q", [line(body, properties=properties) for body in "ab"])
    site.node.crash()
    site.put("q", "retry", properties=properties)
    assert site.bodies("q") == ["a", "b"]


def test_an_imported_history_keeps_counting_but_proves_no_origin(site, work, until):
    eve = user(site.api, "eve", read=".*", write="^amq.default$")
    post(eve, "work", [line("a", properties=history(("work", "amq.direct")))])
    reject(site, until)
    assert json.loads(site.export("dead")[0])["properties"]["headers"]["x-death"][0]["count"] == 5
    assert replay(eve, "dead", to="queue")["denied"] == 1


def test_an_import_over_amqp_leaves_one_audit_record(site, restore, until):
    site.queue("audited")
    restore("amqp", "audited", [line("a"), line("b")])
    records = until(lambda: site.api.get("audit", action="messages.imported", object="audited"))
    assert [(one["user"], one["protocol"]) for one in records] == [("guest", "amqp091")]


def test_recreated_exchanges_number_their_delayed_messages_differently(site):
    counters = set()
    for _ in range(3):
        site.api.put("exchanges/%2F/late", {"type": "x-delayed-message", "durable": True,
                                            "arguments": {"x-delayed-type": "direct"}})
        send(site.node, "late", [("key", b"a", {"headers": {"x-delay": 600_000}})])
        counters.add(int(site.api.get("delays/%2F")["delays"][0]["id"]) % 2**22)
        site.api.delete("exchanges/%2F/late")
    assert len(counters) > 1


def test_a_replay_needs_the_topic_permissions_of_its_bcc_keys(site):
    for name in "mine", "secret":
        site.queue(name)
    site.api.post("bindings/%2F/e/amq.topic/q/secret", {"routing_key": "hidden"})
    site.put("mine", "a", properties={"headers": history(("work", "amq.topic"))["headers"] | {"BCC": ["hidden"]}})
    api = user(site.api, "limited", read="^mine$", write=".*")
    for keys, outcome in ("^key$", "denied"), ("^(key|hidden)$", "replayed"):
        site.api.put("topic-permissions/%2F/limited", {"exchange": "amq.topic", "write": keys, "read": keys})
        assert replay(api, "mine", to="exchange")[outcome] == 1


@pytest.mark.parametrize(("counts", "padding"), [("true", 0), ("false", 130_850)])
def test_a_history_of_a_client_that_survives_a_death_is_not_trusted(node, until, counts, padding):
    site = Site(node(dead_letter_counts_client_headers=counts))
    site.queue("dead")
    headers = history(("work", "amq.direct"))["headers"] | {"p": "x" * padding}
    site.queue("work", "a", properties={"headers": headers}, **dead_letters_to("dead"))
    reject(site, until)
    assert replay(user(site.api, "limited", read="^dead$", write="^amq.default$"), "dead", to="queue")["denied"] == 1


def test_a_consumer_cannot_annotate_a_history(site, until):
    site.queue("q", "a", **{"x-queue-type": "quorum"})
    receiver = session_on(site.node).receiver("/queues/q", credit=1)
    annotations = rawamqp1.symbols({"x-death": "forged", "x-note": "kept"})
    receiver.settle(receiver.receive(), rawamqp1.Composite("modified", message_annotations=annotations))
    (exported,) = until(lambda: site.export("q"))
    assert json.loads(exported)["properties"]["headers"] == {"x-note": "kept"}


def test_an_import_cannot_name_an_internal_exchange_in_advance(site):
    site.queue("captured")
    post(site.api, "captured", [line("a", BROKER_HISTORY, exchange="later")])
    site.api.put("exchanges/%2F/later", {"type": "fanout", "internal": True})
    assert replay(site.api, "captured")["denied"] == 1


def test_a_move_stops_if_any_dead_letter_target_could_overflow(site):
    site.queue("from", "a")
    site.queue("unlimited")
    site.queue("full", "old", **{"x-max-length": 1})
    for name in "unlimited", "full":
        site.api.post(f"bindings/%2F/e/amq.fanout/q/{name}")
    site.queue("to", **{"x-message-ttl": 0, "x-dead-letter-exchange": "amq.fanout"})
    assert act(site.api, "move", "from", to="to")["stopped"]
    assert (site.bodies("from"), site.bodies("full")) == (["a"], ["old"])


def test_a_target_that_expires_into_a_full_queue_counts_as_full(site):
    site.queue("dead", "old", **{"x-max-length": 1})
    bind(site, "expiring", **dead_letters_to("dead"), **{"x-message-ttl": 0})
    bind(site, "plain")
    capture(site, "a")
    assert replay(site.api, "captured")["refused"] == 1
    assert replay(site.api, "captured", allow_full=True)["replayed"] == 1
    assert (site.bodies("plain"), site.bodies("dead")) == (["a"], ["old"])


def test_a_dry_run_does_not_add_up_messages_that_expire_at_once(site):
    site.queue("dead")
    site.queue("from", *numbers(5))
    site.queue("to", **dead_letters_to("dead"), **{"x-message-ttl": 0, "x-max-length": 2})
    for is_dry_run in True, False:
        assert site.api.post("queues/%2F/from/move", {"to": "to", "dry_run": is_dry_run})["affected"] == 5


@pytest.mark.parametrize("topic_filter", ["key", "$share/group/key"])
def test_a_replay_does_not_count_on_a_client_whose_limits_a_restart_forgot(node, topic_filter):
    site = Site(node())
    subscriber(site, "device", topic_filter, 1, packet_bytes_max=100).disconnect()
    capture(site, ["small", "x" * 95])
    site.node.crash()
    said = site.menzil("ctl", "replay_queue", "captured", code=65)
    assert "unknown after a restart" in said and "--allow-transient" in said
    assert replay(site.api, "captured", count=1, allow_transient=True)["replayed"] == 1
    rawmqtt.Client.connect(site.node.host, site.node.mqtt_port, "device", clean=False).abort()
    assert replay(site.api, "captured")["replayed"] == 1


def test_a_replay_counts_what_each_full_target_missed(site):
    bind(site, "plain")
    for length in 1, 2:
        bind(site, f"short{length}", **{"x-max-length": length})
    capture(site, "abcd")
    done = replay(site.api, "captured", count=3, allow_full=True)
    assert done["incomplete"] == 2
    assert done["left_out"] == [{"target": "queue 'short1'", "missed": 2}, {"target": "queue 'short2'", "missed": 1}]
    assert "queue 'short2' missed up to 1" in site.menzil("ctl", "replay_queue", "captured", "--allow-full")
