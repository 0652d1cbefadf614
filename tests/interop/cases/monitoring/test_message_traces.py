"""Message traces: the stories of messages in each protocol, their limits, and who may read them."""

import contextlib
import datetime
import json

import pytest

import rawamqp
import rawamqp1
import rawmqtt
import rawresp
import rawstream
from cluster import Cluster
from command_line import menzil
from management import Refused, message, path
from mqtt_node import SYNCS, Node
from support import stomp_clients
from support.links import ALL
from support.polling import until

TRACES = "message-traces/%2F"
TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"
TRACEPARENT = f"00-{TRACE_ID}-00f067aa0ba902b7-01"
TO_DEAD = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}


class Site:
    """A connection whose channel 1 has confirms."""

    def __init__(self, server):
        self.server, self.api, self.conn = server, server.api(), server.amqp()
        self.conn.call(self.conn.channel(1), "confirm.select")

    def trace(self, kind, name, **options):
        self.api.post(TRACES, {"kind": kind, "name": name, **options})

    def queue(self, name, arguments=None, exchange=None, key="", trace=False):
        self.api.put(path("queues", "/", name), {"durable": True, "arguments": arguments or {}})
        if exchange:
            self.api.post(path("bindings", "/", "e", exchange, "q", name), {"routing_key": key})
        if trace:
            self.trace("queue", name)

    def publish(self, exchange, key, message_id, mandatory=False, **properties):
        properties = {"message_id": message_id, "delivery_mode": 2, **properties}
        self.conn.publish(1, exchange, key, b"private body", properties, mandatory)
        self.conn.expect(1, "basic.ack", "basic.nack")

    def settle(self, queue, method, **arguments):
        until(lambda: self.conn.call(1, "queue.declare", queue=queue, passive=True).message_count)
        tag = self.conn.call(1, "basic.get", queue=queue).delivery_tag
        self.conn.send(1, method, delivery_tag=tag, **arguments)

    def record(self, api=None, **query):
        [record] = (api or self.api).get(TRACES, **query)["vhosts"]
        return record

    def story(self, search, api=None):
        [story] = self.record(api, search=search)["messages"]
        return story

    def expect(self, search, steps):
        """Waits for these steps, each `kind` or `kind:object`. The confirm may be anywhere among them."""
        def current():
            found = self.story(search)["steps"]
            found = [":".join(filter(None, (step["kind"], step.get("object")))) for step in found]
            return sorted(found, key=is_confirm)

        def is_confirm(step):
            return step == "confirmed"

        wanted = sorted(steps.split(), key=is_confirm)
        with contextlib.suppress(AssertionError):
            until(lambda: current() == wanted, limit=10)
        assert current() == wanted
        return self.story(search)


def step(story, kind):
    return next(one for one in story["steps"] if one["kind"] == kind)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    listeners = [f"{name}=127.0.0.1:0" for name in ("stomp", "stream", "resp")]
    one = Node(tmp_path_factory.mktemp("traces") / "data", ["segment_bytes=4 MiB", *listeners])
    with contextlib.closing(one):
        one.configure("")
        one.start()
        one.api().put("queues/%2F/dead", {"durable": True})
        yield one


@pytest.fixture
def site(server):
    one = Site(server)
    yield one
    one.conn.abort()
    for trace in (trace for record in one.api.get(TRACES, limit=0)["vhosts"] for trace in record["traces"]):
        if trace["running"]:
            one.api.delete(TRACES, kind=trace["kind"], name=trace["name"])


def test_a_story_leads_from_the_publisher_through_a_dead_letter_to_the_acknowledgement(site):
    site.api.put("exchanges/%2F/orders", {"type": "topic"})
    site.queue("billing", TO_DEAD, "orders", "order.*")
    site.queue("other", None, "orders", "invoice.*")
    site.publish("orders", "invoice.sent", "before the trace")
    site.trace("exchange", "orders")
    headers = {"traceparent": TRACEPARENT, "tenant": "acme", "number": 17, "large": "x" * 400, "BCC": ["hidden"]}
    site.publish("orders", "order.paid", "order-1", correlation_id="request-1", headers=headers)
    site.conn.call(site.conn.channel(2), "basic.consume", queue="billing", consumer_tag="worker")
    site.conn.expect(2, "basic.deliver")
    site.conn.call(2, "channel.close")
    site.settle("billing", "basic.reject", requeue=False)
    site.settle("dead", "basic.ack")
    story = site.expect("order-1", """published routed enqueued:billing confirmed delivered:billing requeued:billing
        redelivered:billing rejected:billing dead_lettered:billing enqueued:dead delivered:dead acknowledged:dead""")

    published = step(story, "published")
    assert (published["user"], published["protocol"]) == ("guest", "AMQP 0-9-1")
    assert published["connection"].startswith("{}:{} ->".format(*site.conn.sock.getsockname()))
    assert [(one["routing_key"], one["destination"]) for one in step(story, "routed")["bindings"]] == [
        ("order.*", "billing")]
    assert step(story, "delivered")["consumer_tag"] == "worker"
    assert step(story, "requeued")["reason"] == "the channel was closed"
    assert step(story, "dead_lettered")["reason"] == "rejected"
    assert story["headers"] == {"traceparent": TRACEPARENT, "tenant": "acme", "number": 17}
    assert (story["waiting"], story["incomplete"]) == (False, ["Headers that were too large to record: 1."])
    for search in "request-1", TRACEPARENT, TRACE_ID.upper(), "acme", "tenant=acme", "17":
        assert site.story(search) == story
    for search in "before the trace", "order", "number=acme", "hidden":
        assert site.record(search=search)["messages"] == []
    assert site.record(id=story["id"])["messages"] == [story]
    assert "private body" not in json.dumps(site.api.get("message-traces"))

    site.publish("orders", "nothing", "lost", mandatory=True)
    site.expect("lost", "published unroutable returned confirmed")
    first = site.record(limit=1)
    assert [one["message_id"] for one in first["messages"]] == ["lost"]
    assert site.record(limit=1, before=first["next"])["messages"] == [story]


def test_a_confirm_has_the_time_of_its_commit(site):
    site.queue("slow", trace=True)
    with site.server.fault(SYNCS, "delay_enter=300ms"):
        site.publish("", "slow", "slow")
    story = site.expect("slow", "published routed enqueued:slow confirmed")
    added, confirmed = (datetime.datetime.fromisoformat(step(story, kind)["at"]) for kind in ("enqueued", "confirmed"))
    assert confirmed - added >= datetime.timedelta(milliseconds=250)
    assert story["waiting"]


def test_every_way_out_of_a_queue_ends_the_story(site):
    site.trace("exchange", "amq.default")
    for queue, arguments in {
        "ttl": {"x-message-ttl": 0}, "short": {"x-max-length": 1}, "purged": {}, "deleted": {},
        "full": {"x-max-length": 0, "x-overflow": "reject-publish-dlx", **TO_DEAD},
        "nowhere": {"x-message-ttl": 0, "x-dead-letter-exchange": "missing"},
        "limited": {"x-queue-type": "quorum", "x-delivery-limit": 0},
    }.items():
        site.queue(queue, arguments)
        site.publish("", queue, queue)
    site.publish("", "short", "newer")
    site.api.delete("queues/%2F/purged/contents")
    site.api.delete("queues/%2F/deleted")
    site.settle("limited", "basic.reject", requeue=True)
    for queue, steps in {"ttl": "expired", "short": "dropped", "purged": "purged", "deleted": "dropped",
                         "nowhere": "expired", "limited": "delivered requeued dropped"}.items():
        steps = " ".join(f"{kind}:{queue}" for kind in ["enqueued", *steps.split()])
        assert not site.expect(queue, f"published routed confirmed {steps}")["waiting"]
    assert step(site.story("nowhere"), "expired")["reason"] == "its dead letter has no route"
    site.expect("full", "published routed refused:full nacked dead_lettered:full enqueued:dead")
    site.api.delete("queues/%2F/dead/contents")


def test_a_story_continues_through_a_delay_a_replay_and_a_shovel(site):
    site.api.put("exchanges/%2F/later", {"type": "fanout", "arguments": {"x-delayed": True}})
    site.queue("work", TO_DEAD, "later")
    site.trace("exchange", "later")
    site.publish("later", "", "late", headers={"x-delay": 50})
    steps = "published routed delayed:later confirmed due:later enqueued:work"
    site.expect("late", steps)
    site.settle("work", "basic.reject", requeue=False)
    steps += " delivered:work rejected:work dead_lettered:work enqueued:dead"
    site.expect("late", steps)
    site.api.post("queues/%2F/dead/replay", {"to": "queue", "count": 1})
    shovel = {"src-uri": "amqp://", "src-queue": "work", "dest-uri": "amqp://", "dest-queue": "far"}
    site.api.put("parameters/shovel/%2F/s", {"value": shovel})
    site.expect("late", steps + " moved:dead enqueued:work delivered:work forwarded:work")


def test_a_trace_of_a_dead_letter_queue_says_that_it_lacks_the_publish(site):
    site.queue("graveyard", trace=True)
    site.queue("brief", TO_DEAD | {"x-message-ttl": 0, "x-dead-letter-routing-key": "graveyard"})
    site.publish("", "brief", "brief")
    story = site.expect("brief", "dead_lettered:brief enqueued:graveyard")
    assert story["incomplete"] == ["Its publish and its earlier steps were not traced."]


def test_a_transaction_is_confirmed_or_rolled_back(site):
    site.queue("tx", trace=True)
    conn = site.conn
    conn.call(conn.channel(2), "tx.select")
    for name, end in ("undone", "tx.rollback"), ("done", "tx.commit"):
        conn.publish(2, "", "tx", b"", {"message_id": name, "delivery_mode": 2})
        conn.call(2, end)
    conn.send(2, "basic.ack", delivery_tag=conn.call(2, "basic.get", queue="tx").delivery_tag)
    site.expect("undone", "published routed rolled_back")
    conn.call(2, "basic.qos")
    site.expect("done", "published routed enqueued:tx confirmed delivered:tx")
    conn.call(2, "tx.commit")
    site.expect("done", "published routed enqueued:tx confirmed delivered:tx acknowledged:tx")


def test_mqtt_messages_are_followed_into_sessions_queues_and_collections(site):
    def publish(name, qos, topic="plant/1/heat"):
        publisher.publish(topic, b"{}", qos, properties=rawmqtt.prop(0x26, ("reading", name), "t"))
        publisher.ping()

    site.trace("topic", "plant/+/heat")
    publisher, device = site.server.mqtt("sensor", 5), site.server.mqtt("device", clean=False)
    publish("unheard", 1)
    site.expect("unheard", "published unroutable confirmed")
    device.subscribe(("plant/#", 2))
    for qos in 0, 1, 2:
        publish(f"qos{qos}", qos)
        device.message(finish=True)
        steps = "published enqueued:device delivered:device acknowledged:device" + " confirmed" * (qos > 0)
        story = site.expect(f"reading=qos{qos}", steps)
    assert (story["topic"], step(story, "published")["protocol"]) == ("plant/1/heat", "MQTT 5-0")
    publish("unfinished", 1)
    device.message()
    device.abort()
    site.expect("unfinished", "published enqueued:device confirmed delivered:device requeued:device")
    publish("offline", 0)
    site.expect("offline", "published dropped:device")
    publish("elsewhere", 1, "plant/1/light")
    assert site.record(search="elsewhere")["messages"] == []

    member = site.server.mqtt("device")
    member.subscribe(("$share/g/plant/#", 2))
    for qos in 1, 2:
        publish(f"shared{qos}", qos)
        member.message(finish=True)
        until(lambda qos=qos: not site.story(f"shared{qos}")["waiting"])
        steps = [one for one in site.story(f"shared{qos}")["steps"] if one.get("object_type") == "shared_subscription"]
        assert [one["kind"] for one in steps] == ["enqueued", "delivered", "acknowledged"]
    member.disconnect()
    until(lambda: "device" not in json.dumps(site.api.get("mqtt/sessions")))

    site.queue("heat", None, "amq.topic", "plant.#")
    site.api.put("ingest-rules/%2F/r", {"collection": "readings", "topic": "plant/#"})
    publish("kept", 1)
    site.expect("kept", "published routed enqueued:heat enqueued:readings confirmed stored:readings")


def test_the_other_protocols_are_traced(site):
    server = site.server
    site.queue("mixed", trace=True)
    session = rawamqp1.Conn.open((server.host, server.port)).session()
    session.sender("/queues/mixed").publish(message_id="amqp1")
    receiver = session.receiver("/queues/mixed")
    receiver.settle(receiver.receive())
    steps = "published routed enqueued:mixed confirmed delivered:mixed acknowledged:mixed"
    assert step(site.expect("amqp1", steps), "published")["protocol"].startswith("AMQP 1")
    with stomp_clients.raw(server).connect() as client:
        client.call("SEND", destination="/amq/queue/mixed", order="stomp")
    receiver.settle(receiver.receive())
    assert step(site.expect("stomp", steps), "published")["protocol"].startswith("STOMP")

    site.trace("topic", "news")
    with contextlib.closing(rawresp.Client(server.place("resp"))) as client:
        client.call("PUBLISH", "news", "x")
    assert site.record(limit=1)["messages"][0]["topic"] == "news"

    site.queue("log", {"x-queue-type": "stream"}, trace=True)
    site.publish("", "log", "offset0")
    with contextlib.closing(rawstream.Client.open(server.place("stream"))) as client:
        client.declare_publisher("log")
        client.publish_entries({1: rawstream.sized(rawamqp1.message(b"x", message_id="offset1"))})
        site.conn.call(site.conn.channel(2), "basic.qos", prefetch_count=5)
        site.conn.call(2, "basic.consume", queue="log", arguments={"x-stream-offset": 1})
        site.conn.send(2, "basic.ack", delivery_tag=site.conn.expect(2, "basic.deliver").delivery_tag)
        steps = "published enqueued:log confirmed delivered:log acknowledged:log"
        site.expect("offset1", steps)
        client.subscribe("log")
        site.expect("offset0", "published routed enqueued:log confirmed delivered:log")
        site.expect("offset1", steps + " delivered:log")


def test_a_backlog_that_is_delivered_in_runs_has_its_steps(site):
    site.queue("backlog")
    for number in range(200):
        if number == 100:
            site.trace("queue", "backlog")
        if number == 102:
            site.api.delete(TRACES, kind="queue", name="backlog")
        site.conn.publish(1, "", "backlog", b"", {"message_id": f"run{number}"})
        site.conn.expect(1, "basic.ack")
    site.conn.call(site.conn.channel(2), "basic.consume", queue="backlog", no_ack=True)
    site.expect("run101", "published routed enqueued:backlog confirmed delivered:backlog acknowledged:backlog")
    assert site.record(search="run102")["messages"] == []


def test_a_user_reads_only_what_it_could_consume(site):
    def grant(read):
        site.api.put("permissions/%2F/ada", ALL | {"read": read})

    def visible():
        return {one["message_id"] for one in site.record(ada, search="secret")["messages"]}

    site.api.put("users/ada", {"password": "pw", "tags": "monitoring"})
    ada = site.api.as_user("ada", "pw")
    site.api.put("exchanges/%2F/pay", {"type": "topic"})
    site.queue("mine", None, "pay", "eu")
    site.queue("theirs", None, "pay", "#")
    site.trace("exchange", "pay")
    for key in "eu", "us":
        site.publish("pay", key, key, headers={"kind": "secret"})
    assert ada.get("message-traces") == {"vhosts": []}

    grant("^mine$")
    assert visible() == {"eu"}
    assert site.story("eu", ada)["incomplete"] == ["Steps in queues that you may not read: 1."]
    assert "theirs" not in json.dumps(ada.get("message-traces"))
    assert site.record(ada)["traces"] == []
    for kind, name in ("exchange", "pay"), ("queue", "theirs"), ("queue", "missing"), ("topic", "#"):
        assert ada.request("POST", TRACES, {"kind": kind, "name": name}).status == 401
        assert ada.request("DELETE", TRACES, kind=kind, name=name).status == 401
    ada.post(TRACES, {"kind": "queue", "name": "mine"})

    grant("^pay$")
    assert visible() == {"eu", "us"}
    site.api.put("topic-permissions/%2F/ada", {"exchange": "pay", "write": "", "read": "^us$"})
    assert visible() == {"us"}
    grant("^$")
    assert visible() == set()

    grant("^amq.topic$")
    site.trace("topic", "site/#")
    for name in "open", "closed":
        site.server.mqtt(level=5).publish(f"site/{name}", qos=1, properties=rawmqtt.prop(0x26, ("k", "acl"), "t"))
    assert len(site.record(ada, search="acl")["messages"]) == 2
    site.server.reload('[[mqtt_topics]]\nfilter = "site/open"\naccess = "read"\n')
    assert [one["topic"] for one in site.record(ada, search="acl")["messages"]] == ["site/open"]
    assert ada.request("POST", TRACES, {"kind": "topic", "name": "site/#"}).status == 401
    site.server.reload("")


def test_replies_to_another_user_are_hidden(site):
    site.api.put("users/bob", {"password": "pw", "tags": "monitoring"})
    site.api.put("permissions/%2F/bob", ALL)
    bob, conn = site.api.as_user("bob", "pw"), site.conn
    site.queue("requests")
    site.trace("exchange", "amq.default")
    conn.call(1, "queue.declare", queue="replies", exclusive=True)
    conn.call(1, "basic.consume", queue="amq.rabbitmq.reply-to", no_ack=True)
    site.publish("", "requests", "request", correlation_id="rpc", reply_to="amq.rabbitmq.reply-to")
    [request] = site.api.post("queues/%2F/requests/get", {"count": 1, "ackmode": "ack_requeue_false"})
    for key, name in (request["properties"]["reply_to"], "direct"), ("replies", "exclusive"), ("absent", "unroutable"):
        site.publish("", key, name, correlation_id="rpc")

    def visible(api):
        return {one["message_id"] for one in site.record(api, search="rpc")["messages"]}

    assert visible(bob) == {"request", "unroutable"}
    assert visible(site.api) == {"request", "unroutable", "exclusive"}
    with pytest.raises(Refused, match="exclusive to a connection of another user"):
        bob.post(TRACES, {"kind": "queue", "name": "replies"})
    assert "direct reply" in menzil("trace", "show", "direct", "--data-dir", site.server.data)
    conn.call(1, "queue.delete", queue="replies")
    assert visible(bob) == {"request", "unroutable"}


def test_bad_requests_say_what_to_change(site):
    for body, status, text in [
        ({"kind": "queue", "name": "missing"}, 404, "there is no queue 'missing'"),
        ({"kind": "topic", "name": "a/#/b"}, 400, "expected a topic filter"),
        ({"kind": "topic", "name": ""}, 400, "1 to 255 bytes"),
        ({"kind": "topic", "name": "a", "seconds": 86401}, 400, "from 1 to 86400"),
        ({"kind": "user", "name": "a"}, 400, "exchange"),
    ]:
        with pytest.raises(Refused) as refused:
            site.api.post(TRACES, body)
        assert (refused.value.status, text in refused.value.reason) == (status, True), refused.value
    for number in [*range(8), 0]:
        site.trace("topic", f"t{number}")
    with pytest.raises(Refused, match="at most 8 traces"):
        site.trace("topic", "ninth")


def test_the_commands_start_list_show_and_stop_a_trace_and_it_ends_by_itself(site):
    def run(*words, **options):
        return menzil("trace", *words, "--data-dir", site.server.data, **options)

    site.queue("cli")
    run("start", "--queue", "cli")
    site.api.post("exchanges/%2F/amq.default/publish", message("cli", message_id="cli\x1b[2J", correlation_id="c-9"))
    assert ["queue", "cli", "running"] in [line.split()[:3] for line in run("list").splitlines()]
    shown = run("show", "c-9")
    assert "Added to queue 'cli'" in shown and "user 'guest'" in shown and "\x1b" not in shown
    assert json.loads(run("show", "c-9", "--json")) == site.story("c-9")
    assert "no traced message found" in run("show", "unknown", code=1)
    run("stop", "--queue", "cli")
    assert "no such trace is running" in run("stop", "--queue", "cli", code=1)

    run("start", "--queue", "cli", "--seconds", 1)
    until(lambda: not any(trace["running"] for trace in site.record()["traces"]))
    site.publish("", "cli", "too late")
    assert site.record(search="too late")["messages"] == []


def test_the_rate_and_the_size_of_the_record_are_limited(site):
    site.queue("flood", {"x-queue-type": "stream"}, trace=True)
    with contextlib.closing(rawstream.Client.open(site.server.place("stream"))) as client:
        client.declare_publisher("flood")
        # The messages of one frame arrive at the same time, however slow the machine is.
        client.publish_entries(dict.fromkeys(range(1, 1501), rawstream.entry(b"")))
    record = site.record(limit=0)
    [trace] = [one for one in record["traces"] if one["name"] == "flood"]
    assert (trace["traced"], trace["skipped"]) == (1000, 500)
    assert any("were skipped" in warning for warning in record["warnings"])

    site.trace("topic", "long/#")
    client = site.server.mqtt()
    for _ in range(300):
        client.publish("long/" + "x" * 60_000)
    client.ping()
    record = site.record(limit=0)
    assert record["evicted"] > 0 and record["bytes"] <= record["bytes_max"] == 16 << 20
    assert any("has evicted" in warning for warning in record["warnings"])


def test_a_trace_continues_after_a_restart_and_is_not_exported(site):
    site.queue("lasting", trace=True)
    site.publish("", "lasting", "first life")
    assert "traces" not in json.dumps(site.api.get("definitions")).replace("message-traces", "")
    site.server.crash()
    after = Site(site.server)
    site.api = after.api
    after.publish("", "lasting", "second life")
    record = after.record()
    assert [one["message_id"] for one in record["messages"]] == ["second life"]
    assert record["warnings"] == [
        f"There are no records from before {record['records_since']}, when the server restarted or the leader changed."]


def test_a_trace_continues_on_the_next_leader():
    def publish(node, name):
        with rawamqp.Conn.open(node.target()) as conn:
            conn.call(conn.channel(1), "confirm.select")
            conn.publish(1, "", "q", b"", {"message_id": name, "delivery_mode": 2})
            conn.expect(1, "basic.ack")
        [record] = node.api().get("message-traces")["vhosts"]
        assert [one["message_id"] for one in record["messages"]] == [name]
        return record

    with Cluster(3) as cluster:
        follower = cluster.followers()[0]
        follower.api().put("queues/%2F/q", {"durable": True})
        follower.api().post(TRACES, {"kind": "queue", "name": "q"})
        record = publish(follower, "first leader")
        steps = record["messages"][0]["steps"]
        assert [one["kind"] for one in steps] == ["published", "routed", "enqueued", "confirmed"]
        assert (steps[0]["protocol"], record["warnings"]) == ("AMQP 0-9-1", [])
        cluster.wait_until_replicated()
        cluster.leader().kill()
        cluster.leader()
        assert "the leader changed" in publish(cluster.followers()[0], "second leader")["warnings"][0]
