"""A lost permission, a full disk or a stop destroys nothing of the clients that it affects indirectly."""

import contextlib

import pytest

import rawamqp
import rawamqp1
import rawmqtt
from cluster import Cluster, Node
from conftest import declare
from mqtt_node import node as start_node, user_entry  # noqa: F401
from support.doctor_repairs import clears, follow
from support.expiry import (  # noqa: F401
    EXPIRING, LOGIN, broker, consume, device, expire_all, fill, on_hold, outlast_expiry, permit, queues,
)
from support.polling import until
from support.stomp_clients import raw
from support.stops import amqp, binary  # noqa: F401
from support.streams import READER
from test_full_disk import SETTINGS, Publisher, small_disk  # noqa: F401
from test_oauth2 import issuer  # noqa: F401

LIMITED = {"x-queue-type": "quorum", "x-delivery-limit": 0}


def wait_for_consumers(node, count):
    until(lambda: len(node.api("GET", "consumers")) == count, f"{count} consumers")


def test_a_refused_publish_counts_against_no_delivery_limit(broker, amqp):  # noqa: F811
    conn = amqp(broker, **LOGIN)
    consume(conn, "limited", arguments=LIMITED)
    permit(broker, write="^$")
    conn.publish(1, "", "limited")
    conn.expect_close(1, 403)
    assert queues(broker) == {"limited": 1}


def test_an_unauthorized_amqp1_session_keeps_the_queues_of_all_its_links(broker, amqp):  # noqa: F811
    owner = amqp(broker)
    fill(owner, "auto", auto_delete=True)
    fill(owner, "limited", arguments=LIMITED)
    fill(owner, "revoked")
    conn = rawamqp1.Conn.open(broker.address("amqp"), "app", "secret")
    with conn.sock:
        session = conn.session()
        for queue in ("auto", "limited", "revoked"):
            session.receiver(f"/queues/{queue}").receive()
        permit(broker, read="^(auto|limited)$")
        wait_for_consumers(broker, 0)
    assert queues(broker) == {"auto": 1, "limited": 1, "revoked": 1}
    until(lambda: "a queue is on hold" in broker.log_tail(50), "the log line")


def test_a_shovel_keeps_its_source_until_it_is_deleted(broker, amqp):  # noqa: F811
    broker.api("PUT", "users/app", {"password": "secret", "tags": "policymaker"})
    fill(amqp(broker), "auto", auto_delete=True)
    shovel = {"src-uri": "amqp://", "src-queue": "auto", "dest-uri": "amqp://", "dest-exchange": "amq.direct"}
    broker.api().as_user("app", "secret").put("parameters/shovel/%2F/s", {"value": shovel})
    wait_for_consumers(broker, 1)
    broker.api("DELETE", "permissions/%2F/app")
    wait_for_consumers(broker, 0)
    permit(broker)
    wait_for_consumers(broker, 1)
    assert queues(broker) == {"auto": 1}
    broker.api("DELETE", "parameters/shovel/%2F/s")
    until(lambda: not queues(broker), "the deletion of the source")


def test_a_lost_permission_keeps_a_polled_queue_and_an_offline_session(broker, amqp):  # noqa: F811
    conn = amqp(broker, **LOGIN)
    fill(conn, "polled", arguments=EXPIRING)
    conn.call(1, "basic.get", queue="polled")
    device(broker, "asleep").disconnect()
    broker.api("DELETE", "permissions/%2F/app")
    outlast_expiry()
    assert queues(broker) == {"polled": 1}
    permit(broker)
    device(broker, "asleep", present=True).disconnect()
    amqp(broker, **LOGIN).call(1, "basic.get", queue="polled")
    until(lambda: not queues(broker), "the end of the hold")


def test_a_shovel_that_never_connects_keeps_its_source_through_a_failover(amqp):  # noqa: F811
    with Cluster(3, [], binary()) as cluster:
        leader = cluster.leader()
        fill(amqp(leader), "source")
        fill(amqp(leader), "control")
        shovel = {"src-uri": "amqp://", "src-queue": "source", "dest-uri": "amqp:///missing", "dest-queue": "to"}
        leader.api("PUT", "parameters/shovel/%2F/s", {"value": shovel})
        leader.kill()
        leader = cluster.leader()
        cluster.leader(None)
        expire_all(leader, 1)
        until(lambda: "control" not in queues(leader), "the expiry of the other queue")
        assert on_hold(leader) == {"source"}
        leader.api("DELETE", "parameters/shovel/%2F/s")
        until(lambda: not queues(leader), "the expiry of the source")


def test_a_paused_federation_link_keeps_its_local_upstream_queue(broker, amqp):  # noqa: F811
    fill(amqp(broker), "source")
    fill(amqp(broker), "control")
    broker.api("PUT", "vhosts/down", {})
    broker.api("PUT", "permissions/down/guest", dict.fromkeys(("configure", "write", "read"), ".*"))
    broker.api("PUT", "queues/down/to", {"durable": True})
    broker.api("PUT", "parameters/federation-upstream/down/up", {"value": {"uri": "amqp:///%2F", "queue": "source"}})
    broker.api("PUT", "parameters/federation-upstream/down/up/pause")
    broker.api("PUT", "policies/down/p", {"pattern": "^to$", "definition": {"federation-upstream": "up"}})
    until(lambda: broker.api("GET", "federation-links"), "the link")
    expire_all(broker, 1000)
    until(lambda: "control" not in queues(broker), "the expiry of the other queue")
    assert on_hold(broker) == {"source"}


def test_a_stopped_shovel_keeps_its_source_on_another_broker(broker, amqp):  # noqa: F811
    fill(amqp(broker), "auto", auto_delete=True)
    uri = "amqp://app:secret@{}:{}/%2F".format(*broker.address("amqp"))
    shovel = {"src-uri": uri, "src-queue": "auto", "dest-uri": "amqp://", "dest-exchange": "amq.direct"}
    with contextlib.closing(Node(binary(), [])) as other:
        other.start()
        other.api("PUT", "parameters/shovel/%2F/s", {"value": shovel})
        wait_for_consumers(broker, 1)
        other.stop()
    wait_for_consumers(broker, 0)
    assert queues(broker) == {"auto": 1}


def test_a_deleted_user_puts_only_the_queues_that_it_used_on_hold_also_after_a_crash(broker, amqp):  # noqa: F811
    guest, app = amqp(broker), amqp(broker, **LOGIN)
    for queue in "consumed", "polled", "foreign":
        declare(guest, 1, queue)
    declare(app, 1, "declared")
    for conn in guest, app:
        conn.call(1, "basic.consume", queue="consumed")
        conn.call(1, "basic.get", queue="polled")
    expire_all(broker, 3_600_000)
    fill(guest, "synced")
    broker.kill()
    broker.start()
    broker.stop()
    broker.start()
    amqp(broker).call(1, "basic.consume", queue="consumed")
    assert not on_hold(broker)
    broker.api("DELETE", "users/app")
    assert on_hold(broker) == {"consumed", "polled", "declared"}
    expire_all(broker, 1)
    until(lambda: queues(broker).keys() == {"consumed", "polled", "declared"}, "the expiry of the others")


def test_a_session_that_cannot_be_resumed_does_not_expire(broker):  # noqa: F811
    online, offline = device(broker, "online"), device(broker, "offline")
    for client in online, offline:
        client.subscribe(("a", 1))
    offline.disconnect()
    permit(broker, read="^$")
    online.disconnect()
    outlast_expiry()
    assert on_hold(broker) == {"online", "offline"}
    permit(broker)
    for name in "online", "offline":
        device(broker, name, present=True).disconnect()
    assert not on_hold(broker)


@clears("on_hold")
def test_the_doctor_reports_holds_until_they_end(broker, amqp):  # noqa: F811
    def findings():
        return [one for one in broker.api("GET", "doctor")["findings"] if one["kind"] == "on_hold"]

    consume(amqp(broker, **LOGIN), "auto", auto_delete=True)
    client = device(broker, "device")
    broker.api("DELETE", "permissions/%2F/app")
    client.closed()
    until(lambda: len(findings()) == 2, "the findings")
    for finding in findings():
        assert "deletes its messages" in finding["fix"]
        follow(finding["fix"], broker.data)
    until(lambda: not findings(), "the end of the findings")


def test_the_session_of_a_stopped_entry_node_gets_its_interval_again_when_the_cluster_starts():
    with Cluster(3, [], binary()) as cluster:
        leader = cluster.leader()
        entry, other = cluster.followers()
        expiry = b"\x11" + (3600).to_bytes(4)
        client = rawmqtt.Client.connect(*entry.address("mqtt"), "device", 5, clean=False, properties=expiry,
                                        user="guest", password="guest")

        def expires_at():
            return cluster.leader().api("GET", "mqtt/sessions")[0].get("expires_at")

        entry.stop()
        client.closed()
        until(expires_at, "the start of the interval")
        before = expires_at()
        other.stop()
        leader.stop()
        for node in cluster:
            node.start()
        assert expires_at() > before


def use_up_disk(conn):
    for size in (20000, 500, 0):
        with pytest.raises(rawamqp.ChannelClosed, match="disk is full"):
            for number in range(20000):
                conn.call(1, "exchange.declare", exchange=f"x{size}-{number}", type="direct", durable=True,
                          arguments={"padding": "x" * size})
        conn.channel(1)


def test_a_declaration_that_a_full_disk_refuses_destroys_nothing(small_disk, amqp):  # noqa: F811
    with contextlib.closing(Node(binary(), ["disk_free_limit=0", *SETTINGS])) as node:
        node.data = str(small_disk / "data")
        node.start()
        conn = amqp(node)
        consume(conn, "auto", auto_delete=True)
        consume(conn, "limited", arguments=LIMITED)
        with contextlib.suppress(OSError):
            (small_disk / "ballast").write_bytes(bytes(24 << 20))
        use_up_disk(conn)
        assert queues(node) == {"auto": 1, "limited": 1}


def test_a_full_disk_refuses_only_the_commit_of_a_new_offset_and_destroys_nothing(small_disk, amqp):  # noqa: F811
    with contextlib.closing(Node(binary(), ["stomp=127.0.0.1:0", "disk_free_limit=0", *SETTINGS])) as node:
        node.data = str(small_disk / "data")
        node.start()
        publisher = amqp(node)
        fill(publisher, "auto", auto_delete=True)
        fill(publisher, "limited", arguments=LIMITED)
        fill(publisher, "plain")
        fill(publisher, "stream", arguments={"x-queue-type": "stream"})
        declare(publisher, 1, "q")
        conn = amqp(node)  # It never publishes, so the alarm does not block it.
        for queue in "auto", "limited":
            conn.call(1, "basic.consume", queue=queue)
            conn.expect(1, "basic.deliver")
        with contextlib.suppress(OSError):
            (small_disk / "ballast").write_bytes(bytes(24 << 20))
        Publisher(node).fill()
        use_up_disk(amqp(node))

        with raw(node).connect() as client:
            client.call("SUBSCRIBE", destination="/amq/queue/stream", id="s", ack="client", prefetch_count=9,
                        x_stream_consumer_name="new")
            client.send("SUBSCRIBE", destination="/amq/queue/plain", id="p", ack="client")
            client.call("ACK", id=client.expect("MESSAGE")["ack"])

        conn.call(1, "tx.select")
        conn.call(1, "basic.qos", prefetch_count=9)
        # Each new estimate of the next checkpoint's size can leave room for some more offsets.
        for number in range(20000):
            reader = READER | {"x-stream-consumer-name": f"{number:0200}"}
            conn.call(1, "basic.consume", queue="stream", arguments=reader, consumer_tag="reader")
            conn.send(1, "basic.ack", delivery_tag=conn.expect(1, "basic.deliver").delivery_tag)
            conn.call(1, "basic.cancel", consumer_tag="reader")
            try:
                conn.call(1, "tx.commit")
            except rawamqp.ChannelClosed as refusal:
                assert "406" in str(refusal) and "disk is full" in str(refusal)
                break
        else:
            pytest.fail("the full disk refused no offset")
        assert queues(node).items() > {"auto": 1, "limited": 1, "plain": 0, "stream": 1}.items()


def test_a_refused_token_destroys_nothing(start_node, issuer):  # noqa: F811
    server = start_node(issuer.settings)
    conn = server.amqp(password=issuer.token())
    conn.channel(1)
    consume(conn, "auto", auto_delete=True)
    consume(conn, "limited", arguments=LIMITED)
    conn.send(0, "connection.update-secret", new_secret=issuer.token(exp=1))
    conn.expect_connection_close(530)
    conn.abort()
    with server.amqp(password=issuer.token()) as other:
        other.channel(1)
        for queue in "auto", "limited":
            until(lambda: not other.call(1, "queue.declare", queue=queue, passive=True).consumer_count, "the close")
            assert other.call(1, "basic.get", queue=queue, no_ack=True).name == "basic.get-ok"


def test_a_hold_ends_when_a_connected_client_may_read_again(broker):  # noqa: F811
    client = device(broker, "device")
    client.subscribe(("a", 1))
    permit(broker, read="^$")
    assert on_hold(broker) == {"device"}
    permit(broker)
    until(lambda: not on_hold(broker), "the end of the hold")


def test_a_session_on_hold_publishes_its_will_when_it_would_have_expired(broker, amqp):  # noqa: F811
    declare(amqp(broker), 1, "wills")
    broker.api("POST", "bindings/%2F/e/amq.topic/q/wills", {"routing_key": "will"})
    client = device(broker, "device", will=("will", b"gone", 1, False, b"\x18" + (3600).to_bytes(4)))
    client.subscribe(("a", 1))
    permit(broker, read="^$")
    client.abort()
    until(lambda: queues(broker) == {"wills": 1}, "the will")
    assert on_hold(broker) == {"device"}


def test_only_a_reader_that_is_locked_out_begins_a_hold(broker, amqp):  # noqa: F811
    broker.api("PUT", "users/app", {"password": "secret", "tags": "management"})
    permit(broker, read="^(seen|polled|replaced)$")
    guest, app = amqp(broker), amqp(broker, **LOGIN)
    for queue in "published", "seen", "polled", "replaced":
        declare(guest, 1, queue, arguments={"x-expires": 3_600_000})
    app.call(1, "queue.declare", queue="published", passive=True)
    for queue, mode in ("seen", "ack_requeue_true"), ("polled", "ack_requeue_false"):
        broker.api().as_user("app", "secret").post(f"queues/%2F/{queue}/get", {"count": 1, "ackmode": mode})
    for conn in app, guest:
        conn.call(1, "basic.consume", queue="replaced", consumer_tag="c")
    app.call(1, "basic.cancel", consumer_tag="c")
    broker.api("DELETE", "users/app")
    assert on_hold(broker) == {"polled"}


def test_a_shovel_keeps_only_a_source_that_its_creator_could_read(broker, amqp):  # noqa: F811
    broker.api("PUT", "users/app", {"password": "secret", "tags": "policymaker"})
    permit(broker, read="^own$", configure="^$")
    for queue in "foreign", "own":
        fill(amqp(broker), queue)
        shovel = {"src-uri": "amqp://", "src-queue": queue, "dest-uri": "amqp://", "dest-queue": "missing"}
        broker.api().as_user("app", "secret").put(f"parameters/shovel/%2F/{queue}", {"value": shovel})
    expire_all(broker, 500)
    until(lambda: queues(broker) == {"own": 1}, "the expiry of the foreign queue")
    permit(broker, read="^$", configure="^$")
    until(lambda: "a queue is on hold" in broker.log_tail(50), "the hold")
    broker.stop()
    broker.start()
    assert on_hold(broker) == {"own"}


@pytest.mark.parametrize("cause", ["stop", "drain", "permission"])
def test_federation_keeps_a_source_that_another_node_leads(amqp, cause):  # noqa: F811
    with Cluster(3, [], binary()) as cluster:
        api = cluster.leader().api
        api("PUT", "vhosts/down", {})
        api("PUT", "users/app", {"password": "secret", "tags": ""})
        for user in "guest", "app":
            api("PUT", f"permissions/down/{user}", dict.fromkeys(("configure", "write", "read"), ".*"))
        until(lambda: cluster.leader().ctl("rebalance") and cluster.leader() is not cluster.leader("down"), "a move")
        up, down = cluster.leader(), cluster.leader("down")
        declare(amqp(up), 1, "source", auto_delete=True)
        api("PUT", "queues/down/to", {"durable": True})
        api("PUT", "parameters/federation-upstream/down/up", {"value": {"uri": "amqp:///%2F", "queue": "source"}})
        api("PUT", "policies/down/p", {"pattern": "^to$", "definition": {"federation-upstream": "up"}})
        consumer = amqp(down, vhost="down", **LOGIN)
        consumer.call(1, "basic.consume", queue="to")
        until(lambda: up.api("GET", "consumers/%2F"), "the link's consumer")
        if cause == "stop":
            down.stop()
        elif cause == "drain":
            down.api("PUT", "maintenance")
        else:
            api("DELETE", "users/app")
        until(lambda: not up.api("GET", "consumers/%2F"), "the end of the link's consumer")
        assert [(one["name"], one["on_hold"]) for one in up.api("GET", "queues/%2F")] == [("source", True)]


def test_a_source_on_another_node_expires_only_after_its_suspended_link_is_gone(amqp):  # noqa: F811
    with Cluster(3, [], binary()) as cluster:
        api = cluster.leader().api
        api("PUT", "users/app", {"password": "secret", "tags": "policymaker"})
        api("PUT", "vhosts/down", {})
        for path in "down/guest", "down/app", "%2F/app":
            api("PUT", f"permissions/{path}", dict.fromkeys(("configure", "write", "read"), ".*"))
        until(lambda: cluster.leader().ctl("rebalance") and cluster.leader() is not cluster.leader("down"), "a move")
        up = cluster.leader()
        fill(amqp(up), "source")
        api("PUT", "queues/down/source", {"durable": True})
        api("PUT", "policies/down/p", {"pattern": "^source$", "definition": {"federation-upstream": "up"}})
        api().as_user("app", "secret").put("parameters/federation-upstream/down/up", {"value": {"uri": "amqp:///%2F"}})
        api("DELETE", "permissions/down/app")
        fill(amqp(up), "unrelated")
        expire_all(up, 500)
        until(lambda: [one["name"] for one in up.api("GET", "queues/%2F")] == ["source"], "the other queue's expiry")
        outlast_expiry()
        assert up.api("GET", "queues/%2F/source")["messages"] == 1
        api("DELETE", "queues/down/source")
        until(lambda: not up.api("GET", "queues/%2F"), "the expiry of the source")


def test_a_source_in_a_cycle_of_links_expires_only_after_its_link_is_gone(broker, amqp):  # noqa: F811
    fill(amqp(broker), "source")
    broker.api("PUT", "vhosts/down", {})
    broker.api("PUT", "permissions/down/guest", dict.fromkeys(("configure", "write", "read"), ".*"))
    broker.api("PUT", "queues/down/source", {"durable": True})
    for vhost, other in ("down", "%2F"), ("%2F", "down"):
        broker.api("PUT", f"parameters/federation-upstream/{vhost}/up", {"value": {"uri": f"amqp:///{other}"}})
        broker.api("PUT", f"parameters/federation-upstream/{vhost}/up/pause")
        broker.api("PUT", f"policies/{vhost}/p", {"pattern": "^source$", "definition": {"federation-upstream": "up"}})
    until(lambda: len(broker.api("GET", "federation-links")) == 2, "both links")
    broker.api("PUT", "operator-policies/%2F/expiry", {"pattern": "^source$", "definition": {"expires": 500}})
    outlast_expiry()
    assert [one["messages"] for one in broker.api("GET", "queues/%2F")] == [1]
    until(lambda: any(one["kind"] == "on_hold" for one in broker.api("GET", "doctor")["findings"]), "the finding")
    broker.api("DELETE", "queues/%2F/source/contents")
    outlast_expiry()
    assert [one["messages"] for one in broker.api("GET", "queues/%2F")] == [0]
    broker.api("DELETE", "policies/down/p")
    until(lambda: not broker.api("GET", "queues/%2F"), "the expiry of the empty source")


def test_an_empty_source_in_a_cycle_is_kept_when_its_link_is_paused(broker):  # noqa: F811
    broker.api("PUT", "vhosts/down", {})
    broker.api("PUT", "permissions/down/guest", dict.fromkeys(("configure", "write", "read"), ".*"))
    for vhost in "down", "%2F":
        broker.api("PUT", f"queues/{vhost}/source", {"durable": True, "auto_delete": True})
    broker.api("POST", "bindings/%2F/e/amq.fanout/q/source", {})
    for vhost, other in ("down", "%2F"), ("%2F", "down"):
        broker.api("PUT", f"parameters/federation-upstream/{vhost}/up", {"value": {"uri": f"amqp:///{other}"}})
        broker.api("PUT", f"policies/{vhost}/p", {"pattern": "^source$", "definition": {"federation-upstream": "up"}})
    until(lambda: len(broker.api("GET", "federation-links")) == 2, "both links")
    with rawamqp.Conn.open(broker.target("down")) as conn:
        conn.call(conn.channel(), "basic.consume", queue="source")
        until(lambda: broker.api("GET", "consumers/%2F"), "the link's consumer")
        broker.api("PUT", "parameters/federation-upstream/down/up/pause")
        until(lambda: not broker.api("GET", "consumers/%2F"), "the pause")
        assert len(broker.api("GET", "exchanges/%2F/amq.fanout/bindings/source")) == 1


@pytest.mark.parametrize("has_oauth", [False, True])
def test_a_permission_lost_during_a_failover_begins_holds(amqp, issuer, has_oauth, tmp_path, monkeypatch):  # noqa: F811
    config = tmp_path / "menzil.toml"
    config.write_text(issuer.settings if has_oauth else "")
    monkeypatch.setenv("MENZIL_CONFIG", str(config))
    with Cluster(3, [], binary()) as cluster:
        catalog, old = cluster.leader(None), cluster.followers(None)[0]
        catalog.api("PUT", "users/app", {"password": "secret", "tags": "policymaker"})
        permit(catalog)
        cluster.wait_until_replicated()

        def has_moved():
            if cluster.leader() is not old:
                old.api("POST", "cluster/transfers", {"vhost": "/", "node": old.name})
            return cluster.leader() is old

        until(has_moved, "the transfer")
        fill(amqp(old), "source", arguments={"x-expires": 3_600_000})
        shovel = {"src-uri": "amqp://", "src-queue": "source", "dest-uri": "amqp://", "dest-queue": "missing"}
        permit(catalog, configure="^mqtt")
        old.api().as_user("app", "secret").put("parameters/shovel/%2F/s", {"value": shovel})
        until(lambda: on_hold(old) == {"source"}, "the link")
        client = rawmqtt.Client.connect(*old.address("mqtt"), "device", clean=False, **LOGIN)
        client.subscribe(("a", 1))
        client.disconnect()
        fill(amqp(old), "committed")
        old.pause()
        permit(catalog, read="^$", configure="^$")
        new = cluster.leader()
        old.resume()
        until(lambda: "a queue is on hold" in new.log_tail(100), "the hold")
        until(lambda: new.api("GET", "mqtt/sessions")[0].get("on_hold"), "the hold of the session")


def test_a_reload_holds_the_sessions_of_a_removed_user_beside_an_external_backend(start_node, issuer):  # noqa: F811
    server = start_node(issuer.settings + user_entry("app", password="secret"))
    server.mqtt("device", clean=False, **LOGIN).disconnect()
    assert not server.api().get("mqtt/sessions")[0].get("on_hold")
    server.reload(issuer.settings)
    assert server.api().get("mqtt/sessions")[0]["on_hold"]


@pytest.mark.parametrize("had_backend", [False, True])
def test_a_restart_holds_the_sessions_of_a_removed_user_beside_a_backend(start_node, issuer, had_backend):  # noqa: F811
    entry = user_entry("app", password="secret")
    server = start_node(issuer.settings + entry if had_backend else entry)
    server.mqtt("device", clean=False, **LOGIN).disconnect()
    if had_backend:
        server.mqtt("external", clean=False, user="any", password=issuer.token()).disconnect()
    server.configure(issuer.settings)
    server.crash()
    assert [one["client_id"] for one in server.api().get("mqtt/sessions") if one["on_hold"]] == ["device"]
    server.reload(issuer.settings + entry)
    server.mqtt("device", clean=False, present=True, **LOGIN).disconnect()
