"""`menzil migrate --messages` succeeds only if the source is empty, and ends beside publishers."""

import json
import subprocess
import time

import pytest

import rawmqtt
from cluster import Cluster
from command_line import binary
from mqtt_node import node  # noqa: F401
from support.message_actions import QUORUM, Site, hold, numbers
from support.migration import migrate
from support.transfers import PIPES, brokers, limit  # noqa: F401


def test_messages_that_reach_a_finished_or_new_queue_are_moved(brokers, until):
    source, target, words = brokers
    source.queue("q", *numbers(5))
    source.queue("finished", "a")
    migrate(*words, "--apply")
    limit(target, {"max-length": 1})
    with subprocess.Popen([binary(), "migrate", *words, "--messages"], **PIPES) as command:
        until(lambda: target.bodies("finished") and target.bodies("q") and len(target.api.get("shovels")) == 1)
        source.put("finished", "b")
        target.queue("new")
        source.queue("new", "c")
        target.api.delete("policies/%2F/limit")
        assert "Messages moved: 8. Queues emptied: 3." in command.stdout.read()
    assert (command.returncode, target.bodies("finished"), target.bodies("new")) == (0, ["a", "b"], ["c"])


def test_unacknowledged_messages_and_delayed_retries_are_reported_as_remaining(brokers):
    source, _, words = brokers
    source.queue("q", *numbers(5), **QUORUM, **{"x-delayed-retry-type": "all", "x-delayed-retry-min": 900_000})
    migrate(*words, "--apply")
    with source.node.amqp() as conn:
        conn.send(hold(conn, 2), "basic.reject", delivery_tag=1, requeue=True)
        done = migrate(*words, "--messages", code=3)
    assert "wait for a retry" in done.stdout and "Messages moved: 3. Queues emptied: 0." in done.stdout
    assert "not moved: 2" in done.stderr and "discarded" not in done.stderr


def test_delayed_messages_are_reported_as_remaining(brokers):
    source, _, words = brokers
    source.api.put("exchanges/%2F/later", {"type": "x-delayed-message", "arguments": {"x-delayed-type": "fanout"}})
    source.queue("q")
    source.api.post("bindings/%2F/e/later/q/q", {})
    migrate(*words, "--apply")
    migrate(*words, "--messages")
    message = {"routing_key": "", "payload": "a", "payload_encoding": "string"}
    source.api.post("exchanges/%2F/later/publish", message | {"properties": {"headers": {"x-delay": 900_000}}})
    assert "not moved: 1" in migrate(*words, "--messages", code=3).stderr


def test_a_migration_reaches_every_queue_and_ends_while_publishers_continue(brokers):
    source, target, words = brokers
    busy = [f"busy{number}" for number in range(16)]
    for name in busy:
        source.queue(name, **(QUORUM if name == "busy0" else {}))
        source.api.post(f"bindings/%2F/e/amq.fanout/q/{name}", {})
    source.queue("quiet", "a")
    migrate(*words, "--apply")
    sent = 0
    with source.node.amqp() as conn, subprocess.Popen([binary(), "migrate", *words, "--messages"], **PIPES) as command:
        channel = conn.channel()
        conn.call(channel, "confirm.select")
        while command.poll() is None:
            assert sent < 3000, "the migration does not end"
            conn.publish(channel, "amq.fanout", "", str(sent).encode())
            conn.expect(channel, "basic.ack")
            sent += 1
            time.sleep(0.02)
    assert (command.returncode, target.bodies("quiet")) == (3, ["a"])
    migrate(*words, "--messages")
    assert [target.bodies(name) for name in busy] == [numbers(sent)] * 16
    assert target.api.get("parameters/shovel") == []


def test_a_blocked_target_takes_no_message(brokers, until):
    source, target, words = brokers
    source.queue("q", *numbers(5), **QUORUM)
    migrate(*words, "--apply")
    target.api.put("watermarks", {"memory_high_watermark": 0})
    until(lambda: target.api.get("nodes")[0]["mem_alarm"])
    with subprocess.Popen([binary(), "migrate", *words, "--messages"], **PIPES) as command:
        assert any("low on memory" in line for line in command.stdout)
        ready = source.api.get("queues/%2F/q")["messages_ready"]
        target.api.put("watermarks", {"memory_high_watermark": 0.6})
        command.communicate()
    assert (ready, command.returncode, target.bodies("q")) == (5, 0, numbers(5))


def test_an_alarm_is_named_instead_of_an_earlier_refusal(brokers, until):
    source, target, words = brokers
    source.queue("q", "long", **QUORUM)
    migrate(*words, "--apply")
    limit(target, {"max-length-bytes": 1})
    with subprocess.Popen([binary(), "migrate", *words, "--messages"], **PIPES) as command:
        until(lambda: any(one.get("reason") for one in target.api.get("shovels")))
        command.kill()
    target.api.put("watermarks", {"memory_high_watermark": 0})
    until(lambda: target.api.get("shovels")[0].get("blocked"))
    target.api.delete("policies/%2F/limit")
    with subprocess.Popen([binary(), "migrate", *words, "--messages"], **PIPES) as command:
        notice = next(line for line in command.stdout if line.startswith("Waiting for"))
        command.kill()
    assert "low on memory" in notice


@pytest.mark.parametrize("arguments", [QUORUM, {}])
def test_few_large_messages_are_taken_at_once(brokers, until, arguments):
    source, target, words = brokers
    source.queue("q", *["x" * (1 << 19)] * 12, **arguments)
    migrate(*words, "--apply")
    limit(target, {"max-length-bytes": 1})
    with subprocess.Popen([binary(), "migrate", *words, "--messages"], **PIPES) as command:
        [consumer] = until(lambda: source.api.get("consumers"))
        target.api.delete("policies/%2F/limit")
        command.communicate()
    assert (consumer["prefetch_count"], command.returncode) == (8, 0)


def test_the_backlog_of_an_mqtt_session_is_reported_as_remaining(brokers):
    source, _, words = brokers
    client = rawmqtt.Client.connect(source.node.host, source.node.mqtt_port, "device", clean=False)
    client.subscribe(("t", 1))
    client.disconnect()
    source.api.post("mqtt/publish/%2F", {"topic": "t", "payload": "a", "qos": 1})
    assert "device" in migrate(*words, "--apply").stdout
    assert 'MQTT session "device"' in migrate(*words, "--messages", code=3).stdout


def test_an_empty_queue_that_the_target_lacks_is_no_failure(brokers):
    source, _, words = brokers
    migrate(*words, "--apply")
    source.queue("later")
    assert "Messages moved: 0." in migrate(*words, "--messages").stdout


def test_queues_with_similar_long_names_get_separate_shovels(brokers):
    source, target, words = brokers
    names = ["q" * 50 + end for end in ("Aa", "BB")]
    for name in names:
        source.queue(name, name)
    migrate(*words, "--apply")
    assert "Messages moved: 2. Queues emptied: 2." in migrate(*words, "--messages").stdout
    assert [target.bodies(name) for name in names] == [[name] for name in names]


def test_a_failover_keeps_the_order_of_a_migrated_queue(node, until):
    source = Site(node())
    source.queue("q", *numbers(5))
    with Cluster() as cluster:
        old, target = cluster.leader(), Site(cluster.followers()[0])
        words = ["--from", f"http://guest:guest@127.0.0.1:{source.node.ports['http']}", "--data-dir", target.node.data]
        migrate(*words, "--apply")
        limit(target, {"max-length": 0, "overflow": "reject-publish"})
        with subprocess.Popen([binary(), "migrate", *words, "--messages"], **PIPES) as command:
            until(lambda: source.api.get("queues/%2F/q")["messages_unacknowledged"] == 5)
            command.kill()
        old.pause()
        cluster.leader(None)
        new = cluster.leader()
        target.api.delete("policies/%2F/limit")
        source.put("q", *numbers(10)[5:])
        until(lambda: "src-consumer-wait" in new.log or target.bodies("q"))
        old.resume()
        cluster.wait_until_replicated()
        migrate(*words, "--messages")
        assert target.bodies("q") == numbers(10)


def test_the_wait_for_an_earlier_shovel_outlasts_an_interruption_and_an_alarm(brokers, until):
    source, target, words = brokers
    source.queue("q", *numbers(5), **QUORUM)
    migrate(*words, "--apply")
    with source.node.amqp() as conn:
        channel = conn.channel()
        conn.call(channel, "basic.qos", prefetch_count=1)
        conn.call(channel, "basic.consume", queue="q", consumer_tag="shovel-migrate-00000071: q")
        conn.expect(channel, "basic.deliver")
        with subprocess.Popen([binary(), "migrate", *words, "--messages"], **PIPES) as command:
            until(lambda: any("src-consumer-wait" in str(one.get("reason")) for one in target.api.get("shovels")))
            command.terminate()
            output, errors = command.communicate()
        assert "Clients use" not in output and "at least 0" in output and "keeps running" in errors
        target.api.put("watermarks", {"memory_high_watermark": 0})
        until(lambda: target.api.get("nodes")[0]["mem_alarm"])
    until(lambda: "low on memory" in str(target.api.get("shovels")))
    assert source.api.get("queues/%2F/q")["messages_ready"] == 5
    target.api.put("watermarks", {"memory_high_watermark": 0.6})
    migrate(*words, "--messages")
    assert target.bodies("q") == numbers(5)


def test_a_shovel_waits_for_an_earlier_connection_that_has_no_consumer_yet(brokers, until):
    source, target, _ = brokers
    source.queue("q")
    target.queue("q")
    definition = {"value": {
        "src-uri": f"amqp://guest:guest@127.0.0.1:{source.node.port}", "src-queue": "q", "src-consumer-wait": 600,
        "dest-uri": "amqp://", "dest-queue": "q", "dest-import": True}}

    def locks():
        return [one["name"] for one in source.api.get("queues") if one["name"].startswith("menzil-shovel-lock-")]

    target.api.put("parameters/shovel/%2F/s", definition)
    [lock] = until(locks)
    target.api.delete("parameters/shovel/%2F/s")
    until(lambda: not locks())
    source.put("q", *numbers(5))
    with source.node.amqp() as conn:
        conn.call(conn.channel(), "queue.declare", queue=lock, exclusive=True)
        target.api.put("parameters/shovel/%2F/s", definition)
        until(lambda: any("src-consumer-wait" in str(one.get("reason")) for one in target.api.get("shovels")))
        assert target.bodies("q") == []
    until(lambda: target.bodies("q") == numbers(5))


def test_a_shovel_starts_beside_a_consumer_that_outlasts_its_wait(brokers, until):
    source, target, _ = brokers
    source.queue("q", "held", "ready")
    with source.node.amqp() as conn:
        channel = conn.channel()
        conn.call(channel, "basic.qos", prefetch_count=1)
        conn.call(channel, "basic.consume", queue="q")
        target.queue("q")
        target.api.put("parameters/shovel/%2F/s", {"value": {
            "src-uri": f"amqp://guest:guest@127.0.0.1:{source.node.port}", "src-queue": "q", "src-consumer-wait": 0.1,
            "dest-uri": "amqp://", "dest-queue": "q", "dest-import": True}})
        assert until(lambda: target.bodies("q")) == ["ready"]
        assert "after later ones" not in target.node.logged()
    until(lambda: "after later ones" in target.node.logged())
    [status] = target.api.get("shovels")
    assert status["last_error"].startswith("src-consumer-wait") and status["src_disconnects"] == 0


def test_a_migration_between_nodes_of_one_cluster_is_refused():
    with Cluster() as cluster:
        cluster.leader()
        apis = [one.api() for one in cluster.followers()]
        source, target = (f"http://guest:guest@{api.host}:{api.port}" for api in apis)
        assert "also the target" in migrate("--from", source, "--url", target, "--messages", code=2).stderr


def test_a_restart_of_the_target_is_reported_only_for_queues_that_are_not_durable(brokers, until):
    source, target, words = brokers
    source.queue("q", *numbers(5), properties={"delivery_mode": 2})
    source.queue("kept", "a", properties={"delivery_mode": 1})
    source.queue("fleeting", "a", is_durable=False)
    migrate(*words, "--apply")
    limit(target, {"max-length": 1})
    with subprocess.Popen([binary(), "migrate", *words, "--messages"], **PIPES) as command:
        until(lambda: all(map(target.bodies, ["kept", "fleeting", "q"])) and len(target.api.get("shovels")) == 1)
        target.node.stop()
        target.node.start()
        target.api.delete("policies/%2F/limit")
        output, errors = command.communicate()
    [report] = [line for line in errors.splitlines() if "not durable" in line]
    assert command.returncode == 1 and '"fleeting"' in report
    assert "at least" in output
    [kept] = map(json.loads, target.export("kept"))
    assert kept["properties"]["delivery_mode"] == 1


@pytest.mark.parametrize("is_durable_now", [False, True])
def test_a_restart_after_a_killed_run_is_reported_for_a_queue_that_is_not_durable(brokers, until, is_durable_now):
    source, target, words = brokers
    source.queue("q", *numbers(5), is_durable=False)
    migrate(*words, "--apply")
    limit(target, {"max-length": 1})
    with subprocess.Popen([binary(), "migrate", *words, "--messages"], **PIPES) as command:
        until(lambda: target.bodies("q"))
        command.kill()
    target.node.stop()
    target.node.start()
    target.api.delete("policies/%2F/limit")
    source.api.delete("queues/%2F/q")
    source.queue("q", is_durable=is_durable_now)
    if is_durable_now:
        assert "delete_queues --vhost='/' '^q$' --if-empty" in migrate(*words, "--messages", code=1).stderr
    target.queue("q", is_durable=is_durable_now)
    result = migrate(*words, "--messages", code=1)
    assert "not durable" in result.stderr
    assert "loses the moved messages" in result.stdout


def test_a_shovel_into_a_durable_queue_never_allows_transient_storage(brokers, until):
    source, target, words = brokers
    source.queue("q", *numbers(5), is_durable=False)
    target.queue("q")
    limit(target, {"max-length": 1})
    with subprocess.Popen([binary(), "migrate", *words, "--messages"], **PIPES) as command:
        until(lambda: target.bodies("q"))
        command.kill()
    assert [one["value"]["dest-allow-transient"] for one in target.api.get("parameters/shovel")] == [False]
    target.api.delete("policies/%2F/limit")
    assert "not durable" not in migrate(*words, "--messages").stdout


@pytest.mark.parametrize("later_limit, code", [(-1, 0), (5, 1)])
def test_a_lost_connection_is_reported_if_a_delivery_limit_appears_during_the_run(brokers, until, later_limit, code):
    source, target, words = brokers
    source.queue("q", "long", **QUORUM)
    limit(source, {"delivery-limit": -1})
    migrate(*words, "--apply")
    limit(target, {"max-length-bytes": 2})
    with subprocess.Popen([binary(), "migrate", *words, "--messages"], **PIPES) as command:
        until(lambda: any(one["pending"] for one in target.api.get("shovels")))
        limit(source, {"delivery-limit": later_limit})
        source.api.delete("connections/username/guest")
        until(lambda: any(one["src_disconnects"] for one in target.api.get("shovels")))
        target.api.delete("policies/%2F/limit")
        _, errors = command.communicate()
    assert (command.returncode, "may have discarded" in errors) == (code, code == 1)


def test_the_unfinished_shovel_of_a_quorum_queue_stays_even_without_a_delivery_limit(brokers, until):
    source, target, words = brokers
    source.queue("q", "long", **QUORUM, **{"x-delivery-limit": -1})
    migrate(*words, "--apply")
    limit(target, {"max-length-bytes": 2})
    with subprocess.Popen([binary(), "migrate", *words, "--messages"], **PIPES) as command:
        until(lambda: any(one["pending"] for one in target.api.get("shovels")))
        command.terminate()
        assert "keeps running" in command.stderr.read()
    assert [one["value"]["internal"] for one in target.api.get("parameters/shovel")] == [True]
    target.api.delete("policies/%2F/limit")
    migrate(*words, "--messages")
    assert (target.bodies("q"), target.api.get("parameters/shovel")) == (["long"], [])


def test_a_queue_that_was_just_imported_again_is_not_reported_as_missing(brokers, until):
    source, target, words = brokers
    source.queue("q", *numbers(5))
    migrate(*words, "--apply")
    limit(target, {"max-length": 1})
    with subprocess.Popen([binary(), "migrate", *words, "--messages"], **PIPES) as command:
        until(lambda: target.bodies("q"))
        command.kill()
    target.api.delete("queues/%2F/q")
    target.api.delete("policies/%2F/limit")
    target.node.stop()
    target.node.start()
    until(lambda: "404 NOT_FOUND" in str(target.api.get("shovels")))
    time.sleep(4)  # The pause between attempts must grow longer than the start of the command.
    target.queue("q")
    result = subprocess.run([binary(), "migrate", *words, "--messages"], check=False, **PIPES)
    assert "does not have it" not in result.stderr
    assert target.bodies("q")[-4:] == numbers(5)[1:]
