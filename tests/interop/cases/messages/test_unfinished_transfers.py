"""A migration, import or move that meets an obstacle loses nothing, and says what is left."""

import base64
import contextlib
import http.client
import json
import signal
import struct
import subprocess

import pytest

import rawamqp1
import rawstream
from command_line import binary
from mqtt_node import node  # noqa: F401
from support.amqp1 import session_on
from support.message_actions import QUORUM, STREAM, Site, act, hold, numbers, shared, site, started  # noqa: F401
from support.message_imports import PUBLISH, line
from support.migration import migrate
from support.transfers import PIPES, brokers, deletion, limit  # noqa: F401
from test_full_disk import small_disk  # noqa: F401


def test_a_quorum_queue_that_does_not_fit_is_not_started(brokers):
    source, target, words = brokers
    source.queue("q", *numbers(5), **QUORUM)
    source.queue("other", "a")
    migrate(*words, "--apply")
    limit(target, {"max-length": 5})
    target.put("q", "new")
    assert "room for only 4" in migrate(*words, "--messages", code=1).stderr
    assert (source.bodies("q"), target.bodies("other")) == (numbers(5), ["a"])


def test_a_low_delivery_limit_is_refused_even_with_a_dead_letter_exchange(brokers):
    source, target, words = brokers
    source.queue("q", "a", **QUORUM, **{"x-delivery-limit": 0})
    migrate(*words, "--apply")
    assert "delivery limit of 0" in migrate(*words, "--messages", code=1).stderr
    limit(source, {"dead-letter-exchange": "amq.fanout"})
    for broker in source, target:
        broker.queue("dead")
    source.api.post("bindings/%2F/e/amq.fanout/q/dead", {})
    assert "--allow-discard" in migrate(*words, "--messages", code=1).stderr
    assert source.bodies("q") == ["a"]


def test_a_low_delivery_limit_is_no_failure_if_the_queue_is_empty_or_the_risk_is_accepted(brokers):
    source, target, words = brokers
    source.queue("q", **QUORUM, **{"x-delivery-limit": 2})
    migrate(*words, "--apply")
    assert "Not moved" not in migrate(*words, "--messages").stdout
    source.put("q", "a")
    migrate(*words, "--messages", "--allow-discard")
    assert target.bodies("q") == ["a"]


def test_a_migration_stops_reconnecting_before_the_delivery_limit(brokers, until):
    source, target, words = brokers
    source.queue("q", "long", **QUORUM, **{"x-delivery-limit": 3})
    migrate(*words, "--apply")
    limit(target, {"max-length-bytes": 2})

    def disconnect():
        if source.api.get("queues/%2F/q")["messages_unacknowledged"]:
            source.api.delete("connections/username/guest")
        return any("src-disconnects-max" in (one.get("reason") or "") for one in target.api.get("shovels"))

    with subprocess.Popen([binary(), "migrate", *words, "--messages"], **PIPES) as command:
        until(disconnect)
        command.send_signal(signal.SIGINT)
        assert "is not deleted" in command.stderr.read()
    assert until(lambda: source.bodies("q")) == ["long"]


def test_an_interrupted_migration_returns_nothing_to_a_queue_with_a_delivery_limit(brokers):
    source, target, words = brokers
    source.queue("q", *numbers(5), **QUORUM)
    migrate(*words, "--apply")
    limit(target, {"max-length-bytes": 2})
    with subprocess.Popen([binary(), "migrate", *words, "--messages"], **PIPES) as command:
        assert any(one.startswith('Waiting for queue "q"') for one in command.stdout)
        command.send_signal(signal.SIGINT)
        assert command.wait(60) == 130 and "keeps running" in command.stderr.read()
    target.api.delete("policies/%2F/limit")
    migrate(*words, "--messages")
    assert (target.bodies("q"), target.api.get("parameters/shovel")) == (numbers(5), [])
    assert b"x-acquired-count" not in b"".join(target.export("q"))


@pytest.mark.parametrize("event", ["restart", "disconnect", None])
@pytest.mark.parametrize("remedy", [{"delivery-limit": -1}, {"dead-letter-exchange": "amq.fanout"}], ids=str)
def test_an_interruption_between_two_runs_fails_a_migration_once(brokers, until, event, remedy):
    source, target, words = brokers
    source.queue("q", "long", **QUORUM)
    source.queue("dead")
    source.api.post("bindings/%2F/e/amq.fanout/q/dead", {})
    migrate(*words, "--apply")
    limit(target, {"max-length-bytes": 2})
    with subprocess.Popen([binary(), "migrate", *words, "--messages"], **PIPES) as command:
        until(lambda: any(one["pending"] for one in target.api.get("shovels")))
        command.send_signal(signal.SIGINT)
        assert "may have discarded" not in command.stderr.read()
    if event == "restart":
        target.node.stop()
        target.node.start()
    elif event == "disconnect":
        source.api.delete("connections/username/guest")
        until(lambda: any(one["src_disconnects"] for one in target.api.get("shovels")))
    limit(source, remedy)
    target.node.api().delete("policies/%2F/limit")
    if event:
        assert "may have discarded" in migrate(*words, "--messages", code=1).stderr
    migrate(*words, "--messages")


def test_a_repeated_migration_leaves_a_connected_shovel_alone(brokers):
    source, target, words = brokers
    source.queue("q", "long", **QUORUM)
    migrate(*words, "--apply")
    limit(target, {"max-length-bytes": 2})
    for server in words[2:], ["--url", f"http://guest:guest@127.0.0.1:{target.node.ports['http']}"]:
        with subprocess.Popen([binary(), "migrate", *words[:2], *server, "--messages"], **PIPES) as command:
            assert any(one.startswith('Waiting for queue "q"') for one in command.stdout)
            command.send_signal(signal.SIGINT)
            assert "may have discarded" not in command.stderr.read()
    renamed = migrate(*words, "--messages", "--from-amqp", f"amqp://localhost:{source.node.port}", code=1)
    assert "connected to amqp://127.0.0.1" in renamed.stderr
    assert [one["src_disconnects"] for one in target.api.get("shovels")] == [0]
    source.api.delete("queues/%2F/q")
    assert 'Shovel "migrate-' in migrate(*words, "--messages").stdout


def interrupt_a_waiting_migration(brokers):
    source, target, words = brokers
    source.queue("q", "long", **QUORUM)
    migrate(*words, "--apply")
    limit(target, {"max-length-bytes": 2})
    with subprocess.Popen([binary(), "migrate", *words, "--messages"], **PIPES) as command:
        assert any(one.startswith('Waiting for queue "q"') for one in command.stdout)
        command.send_signal(signal.SIGINT)
        command.communicate()


def test_a_missing_target_queue_is_not_reported_as_a_loss(brokers):
    _, target, words = brokers
    interrupt_a_waiting_migration(brokers)
    target.api.delete("queues/%2F/q")
    said = migrate(*words, "--messages", code=1).stderr
    assert "keeps running" in said and "may have discarded" not in said


def test_a_connected_shovel_that_does_not_import_is_not_taken_over(brokers, until):
    source, target, words = brokers
    source.queue("q", "a", **QUORUM)
    migrate(*words, "--apply")
    target.api.put("parameters/shovel/%2F/migrate-00000071%3A%20q", {"value": shovel_from(source)})
    until(lambda: target.bodies("q"))
    assert "lacks dest-import" in migrate(*words, "--messages", code=1).stderr


def shovel_from(source):
    return {"src-uri": f"amqp://guest:guest@127.0.0.1:{source.node.port}", "src-queue": "q", "src-predeclared": True,
            "dest-uri": "amqp://", "dest-queue": "q", "dest-predeclared": True, "reconnect-delay": 1}


@pytest.mark.parametrize("revoked", ["write", "topic", "vhost"])
def test_an_importing_shovel_obeys_changed_permissions_and_stays_connected(brokers, until, revoked):
    source, target, _ = brokers
    everything = {"configure": ".*", "write": ".*", "read": ".*"}
    topics = {"exchange": "amq.topic", "write": ".*", "read": ".*"}
    message = {"routing_key": "key", "payload": "a", "payload_encoding": "string", "properties": {}}
    for broker in source, target:
        broker.queue("q", **QUORUM)
    source.api.post("bindings/%2F/e/amq.topic/q/q", {"routing_key": "#"})
    target.api.put("parameters/shovel/%2F/s", {"value": shovel_from(source) | {"dest-import": True}})
    source.api.post("exchanges/%2F/amq.topic/publish", message)
    until(lambda: target.bodies("q"))
    if revoked == "write":
        target.api.put("permissions/%2F/guest", everything | {"write": "^$"})
    elif revoked == "topic":
        target.api.put("topic-permissions/%2F/guest", topics | {"write": "^$"})
    else:
        target.api.delete("permissions/%2F/guest")
    source.api.post("exchanges/%2F/amq.topic/publish", message)
    until(lambda: "access" in str(target.api.get("shovels")).lower())
    assert [one["messages"] for one in target.api.get("queues")] == [1]
    target.api.put("permissions/%2F/guest", everything)
    target.api.put("topic-permissions/%2F/guest", topics)
    until(lambda: target.bodies("q") == ["a", "a"])
    assert [one["src_disconnects"] for one in target.api.get("shovels")] == [0]


def test_persistent_messages_of_a_transient_queue_are_migrated(brokers):
    source, target, words = brokers
    source.queue("q", *numbers(3), is_durable=False)
    migrate(*words, "--apply")
    migrate(*words, "--messages")
    assert target.bodies("q") == numbers(3)


def test_an_import_on_a_full_disk_names_the_first_line_that_it_did_not_store(small_disk, tmp_path):
    (tmp_path / "file").write_bytes((line("x" * 100_000) + b"\n") * 300)
    with started(small_disk, disk_free_limit=0, segment_bytes="1 MiB", checkpoint_bytes="4 MiB") as server:
        site = Site(server)
        site.queue("q")
        said = site.menzil("messages", "import", "q", tmp_path / "file", "--timeout", 1, code=1)
        assert f"lines {site.api.get('queues/%2F/q')['messages'] + 1}-300:" in said


def test_exports_copies_and_moves_keep_the_annotations_of_a_modified_outcome(site):
    site.queue("q", "a", **QUORUM)
    session = session_on(site.node)
    receiver = session.receiver("/queues/q", credit=1)
    annotations = rawamqp1.symbols({"x-opt-why": "bad", "x-opt-list": [1]})
    receiver.settle(receiver.receive(), rawamqp1.Composite("modified", message_annotations=annotations))
    session.sync()
    receiver.detach()
    [exported] = site.export("q")
    assert json.loads(exported)["properties"]["headers"]["x-opt-why"] == "bad"
    for action in "copy", "move":
        site.queue(action)
        act(site.api, action, "q", to=action)
        assert site.export(action) == [exported]
    assert site.api.post("queues/%2F/q/import", exported)["affected"] == 1


def test_a_deletion_continues_after_a_restart(site):
    site.queue("q", *numbers(3))
    with deletion(site) as (process, agree):
        site.node.stop()
        agree(b"retrying")
        site.node.start()
        assert (process.communicate()[0], process.returncode) == (b"at least 3 messages deleted\n", 0)


def test_a_deletion_fails_if_messages_are_missing_after_a_retry(site):
    site.queue("q", *numbers(3))
    with deletion(site) as (process, agree):
        site.take("q")
        site.node.stop()
        agree(b"retrying")
        site.node.start()
        assert (process.communicate()[0], process.returncode) == (b"at least 2 messages deleted\n", 1)


def test_a_deletion_fails_if_a_consumer_took_a_selected_message(site):
    site.queue("q", *numbers(3))
    with deletion(site) as (process, agree):
        site.take("q")
        agree(b"Not included: 1 message")
        assert (process.communicate()[0], process.returncode) == (b"2 messages deleted\n", 1)


def test_a_deletion_of_an_outdated_id_fails_without_a_question(site):
    site.queue("q", "a")
    assert "Not included: 1 message" in site.menzil("messages", "delete", "q", "--id", 77, code=1)


def test_a_dry_run_checks_the_destination(site):
    site.queue("q", *numbers(5))
    site.queue("transient", is_durable=False)
    site.queue("to", **{"x-max-length": 3})
    assert "--allow-transient" in site.menzil("messages", "move", "q", "--to", "transient", "--dry-run", code=1)
    first = site.api.post("queues/%2F/q/move", {"to": "to", "dry_run": True, "count": 2})
    rest = site.api.post("queues/%2F/q/move", {"to": "to", "dry_run": True, "after": first["next"]})
    assert (rest["affected"], rest["stopped"], site.bodies("to")) == (1, "destination_full", [])


def test_a_message_that_a_consumer_takes_between_two_requests_counts_as_skipped(site):
    site.queue("q", *numbers(4))
    first = site.api.post("queues/%2F/q/delete-messages", {"count": 1})
    site.take("q")
    rest = site.api.post("queues/%2F/q/delete-messages", {"after": first["next"]})
    assert (rest["affected"], rest["skipped"], rest["missing"]) == (2, 1, 1)


def test_a_move_to_a_shared_subscription_says_why_it_is_refused(site):
    site.queue("q", "a")
    assert "topic filter" in site.menzil("messages", "move", "q", "--to", "mqtt.share/group/key", code=1)
    assert "topic filter" in site.api.request("POST", "queues/%2F/mqtt.share%2Fg%2Fk/import", b"{}").json["reason"]


def test_only_unmarked_lines_of_a_local_restore_need_a_login(node, tmp_path):
    site, file = Site(node()), tmp_path / "file"
    site.queue("q", "a")
    (exported,) = site.export("q")
    site.menzil("ctl", "delete_user", "guest")
    file.write_bytes(exported)
    assert "1 line confirmed" in site.menzil(*PUBLISH, "q", file)
    file.write_bytes(exported.strip() + b'\n{"payload": "b"}\n')
    assert "line 2 and later: not sent" in site.menzil(*PUBLISH, "q", file, code=1)
    assert "3 messages" in site.menzil("messages", "delete", "q", "--dry-run")


@pytest.mark.parametrize("options", [[], ["--size-min", 1]], ids=["all", "filtered"])
def test_a_confirmed_count_deletes_no_other_messages(site, options):
    site.queue("q", *numbers(10))
    with deletion(site, "--count", 3, *options) as (process, agree), site.node.amqp() as conn:
        hold(conn, 2)
        agree(b"Not included: 2 messages")
        assert (process.communicate()[0].splitlines()[0], process.returncode) == (b"1 message deleted", 1)
        assert site.bodies("q") == numbers(10)[3:]


@pytest.mark.parametrize("consumed", [0, 2])
def test_an_export_includes_delivered_messages_and_counts_consumed_ones(site, consumed):
    site.queue("q", *[b"x" * 200_000] * 80)
    with subprocess.Popen(site.command("messages", "export", "q"), **PIPES) as export, site.node.amqp() as conn:
        export.stdout.readline()
        hold(conn, 70)
        for _ in range(consumed):
            site.take("q")
        assert len(export.stdout.readlines()) == 79 - consumed
        assert ("Not included: 2 messages" in export.stderr.read()) == bool(consumed)
    assert export.returncode == bool(consumed)


@pytest.mark.parametrize("action, counts", [("copy", (4, 1)), ("move", (2, 3))])
def test_a_filtered_action_accounts_for_what_consumers_took(site, action, counts):
    site.queue("q", *numbers(5))
    site.queue("to")
    fields = {"to": "to", "filter": {"size_min": 1}}
    start = site.api.post(f"queues/%2F/q/{action}", fields | {"count": 0})
    site.take("q")
    with site.node.amqp() as conn:
        hold(conn, 2)
        result = act(site.api, action, "q", after=start["next"], **fields)
    assert (result["affected"], result["skipped"]) == counts


def test_a_replay_counts_the_messages_that_consumers_took(site):
    site.queue("q", *numbers(3))
    start = site.api.post("queues/%2F/q/replay", {"to": "queue", "count": 0})
    site.take("q")
    assert site.api.post("queues/%2F/q/replay", {"after": start["next"]})["missing"] == 1


@pytest.mark.parametrize("requeue", [True, False], ids=["retry", "dead letter"])
def test_a_queue_with_a_waiting_message_is_not_empty(site, requeue):
    site.queue("q", "a", **QUORUM, **{
        "x-delayed-retry-type": "all", "x-delayed-retry-min": 600_000, "x-overflow": "reject-publish",
        "x-dead-letter-strategy": "at-least-once", "x-dead-letter-exchange": "absent"})
    with site.node.amqp() as conn:
        channel = hold(conn, 1)
        conn.send(channel, "basic.reject", delivery_tag=1, requeue=requeue)
        conn.call(channel, "queue.declare", queue="q", passive=True)
    assert site.api.request("DELETE", "queues/%2F/q?if-empty=true").status == 400
    assert site.api.request("DELETE", "queues/%2F/q?if-messages-at-most=0").status == 409


def test_an_exchange_with_delayed_messages_is_in_use(site):
    route = "exchanges/%2F/later"
    site.api.put(route, {"type": "x-delayed-message", "arguments": {"x-delayed-type": "direct"}})
    with site.node.amqp() as conn:
        channel = conn.channel()
        conn.publish(channel, "later", "q", b"a", {"headers": {"x-delay": 600_000}})
        conn.call(channel, "exchange.declare", exchange="later", passive=True)
    assert site.api.request("DELETE", f"{route}?if-unused=true").status == 400
    site.api.delete(route)


def test_a_copy_and_an_export_keep_the_filter_value_of_a_batch(site):
    for name in "q", "to":
        site.queue(name, **STREAM)
    with contextlib.closing(rawstream.Client.open(site.node.place("stream"))) as client:
        client.declare_publisher("q")
        client.publish([b"a"], filter_value="f")
    act(site.api, "copy", "q", to="to")
    site.api.post("queues/%2F/to/import", site.export("q")[0])
    with site.node.amqp() as conn:
        channel = conn.channel()
        conn.call(channel, "basic.qos", prefetch_count=2)
        conn.call(channel, "basic.consume", queue="to", arguments={"x-stream-offset": "first", "x-stream-filter": "f"})
        assert [conn.expect(channel, "basic.deliver").body for _ in range(2)] == [b"a", b"a"]


def test_many_control_bytes_are_exported_as_base64(site):
    site.queue("q", bytes(100_000), bytes(10))
    assert [json.loads(one)["payload_encoding"] for one in site.export("q")] == ["base64", "string"]


def test_a_filter_misses_no_copy_of_a_batch_with_several_filter_values(site):
    for name in "q", "to":
        site.queue(name, **STREAM)
    with contextlib.closing(rawstream.Client.open(site.node.place("stream"))) as client:
        client.declare_publisher("q")
        entries = [struct.pack(">Q", number) + rawstream.string(value) + rawstream.entry(value.encode())
                   for number, value in enumerate("ab", 1)]
        client.send(rawstream.PUBLISH, struct.pack(">BI", 0, 2) + b"".join(entries), 2)
        client.outcomes()
    act(site.api, "copy", "q", to="to")
    site.api.post("queues/%2F/to/import", site.export("q")[0])
    site.put("to", "end", properties={"headers": {"x-stream-filter-value": "a"}})
    with site.node.amqp() as conn:
        channel = conn.channel()
        conn.call(channel, "basic.qos", prefetch_count=4)
        conn.call(channel, "basic.consume", queue="to", arguments={"x-stream-offset": "first", "x-stream-filter": "a"})
        assert list(iter(lambda: conn.expect(channel, "basic.deliver").body, b"end")) == [b"a", b"b", b"a"]


def test_a_lost_connection_fails_a_migration_even_if_the_counts_agree(brokers, until):
    source, target, words = brokers
    source.queue("q", "long", **QUORUM)
    migrate(*words, "--apply")
    limit(target, {"max-length-bytes": 2})
    with subprocess.Popen([binary(), "migrate", *words, "--messages"], **PIPES) as command:
        until(lambda: any(one["pending"] for one in target.api.get("shovels")))
        source.api.delete("connections/username/guest")
        until(lambda: any(one["src_disconnects"] for one in target.api.get("shovels")))
        target.api.delete("policies/%2F/limit")
        assert "may have discarded" in command.stderr.read()
    assert (command.returncode, target.bodies("q")) == (1, ["long"])


def test_the_shovel_of_a_queue_with_a_delivery_limit_is_protected_from_deletion(brokers, until):
    source, target, words = brokers
    source.queue("q", "long", **QUORUM)
    migrate(*words, "--apply")
    limit(target, {"max-length-bytes": 2})
    with subprocess.Popen([binary(), "migrate", *words, "--messages"], **PIPES) as command:
        [name] = until(lambda: [one["name"] for one in target.api.get("shovels") if one["pending"]])
        command.kill()
    refusal = target.menzil("ctl", "delete_shovel", name, code=69)
    assert "--force" in refusal and "discard the messages in transit" in refusal
    target.api.delete("policies/%2F/limit")
    migrate(*words, "--messages")
    assert (target.bodies("q"), target.api.get("shovels")) == (["long"], [])


def test_a_streamed_import_reports_its_progress_at_a_stop(node, until):
    site = Site(node())
    site.queue("q")
    lines = (line("a") + b"\n") * 512
    headers = {"Authorization": "Basic " + base64.b64encode(b"guest:guest").decode(),
               "Content-Type": "application/x-ndjson", "Content-Length": str(2 * len(lines))}
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", site.node.ports["http"])) as upload:
        upload.request("POST", "/api/queues/%2F/q/import", lines, headers)
        until(lambda: site.api.get("queues/%2F/q")["messages"] == 512)
        site.node.stop()
        site.node.start()
        result = json.load(upload.getresponse())
    assert (result["affected"], result["stopped_line"]) == (512, 513) and "shutting down" in result["reason"]
