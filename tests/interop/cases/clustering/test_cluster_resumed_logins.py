"""What a new leader makes of a connection's login, listing, limits and flow control."""

import itertools

import pytest

import rawmqtt
from mqtt_node import puback, user_entry
from support.failover import (
    PERSISTENT, WAIT, Scene, SharedKeyIssuer, await_confirms, configured_cluster, confirmed, delivered, ready,
)
from support.polling import until
from support.real_mosquitto import password_file
from test_mqtt_scram import data_of, prove, renew, saying

EVERYTHING = {"configure": ".*", "write": ".*", "read": ".*"}


@pytest.fixture(scope="module")
def issuer(tmp_path_factory):
    return SharedKeyIssuer(tmp_path_factory.mktemp("issuer"))


@pytest.fixture(scope="module")
def shared(issuer):
    passwords = password_file(issuer.folder / "passwords", device="pw")
    with configured_cluster(issuer.folder, issuer.settings() + user_entry("ada", "--scram"), "event_virtual_host=/",
                            f"mqtt_password_file={passwords}") as cluster:
        yield cluster


@pytest.fixture
def scene(shared):
    scene = Scene(shared)
    with scene.cleanup:
        yield scene
    shared.print_logs(25)


def add_user(scene):
    scene.leader.api().put(f"users/{scene.name}", {"password": "secret", "tags": ""})
    scene.leader.api().put(f"permissions/%2F/{scene.name}", EVERYTHING)
    for node in scene.nodes:
        until(lambda: node.api().request("GET", f"permissions/%2F/{scene.name}").status == 200)
    return {"user": scene.name, "password": "secret"}


def listing(node, user):
    fields = "name", "connected_at", "client_properties", "protocol", "user"
    own = [one for one in node.api("GET", "connections") if one["user"] == user]
    return sorted([str(one[field]) for field in fields] for one in own)


def test_a_resumed_connection_keeps_its_listing_and_its_place_and_raises_no_event(scene):
    login = add_user(scene)
    watcher = scene.amqp(scene.third)
    name = watcher.call(1, "queue.declare", exclusive=True).queue
    watcher.call(1, "queue.bind", queue=name, exchange="amq.rabbitmq.event", routing_key="connection.*")
    watcher.call(1, "basic.consume", queue=name, no_ack=True)
    seen = (delivered(watcher, 1)[0] for _ in itertools.count())
    events = (one for one in seen if one.props["headers"]["user"] == scene.name)
    conns = [scene.amqp(node, **login) for node in (scene.leader, scene.third)]
    clients = [scene.mqtt(node, **login) for node in (scene.leader, scene.third)]
    assert [next(events).routing_key for _ in range(4)] == ["connection.created"] * 4
    before = listing(scene.third, scene.name)
    assert len(before) == 4
    scene.leader.api().put(f"user-limits/{scene.name}/max-connections", {"value": 1})
    for number, change in enumerate((lambda: scene.move(scene.entry), scene.kill_leader), 1):
        change()
        assert [confirmed(conn, "", "nowhere") for conn in conns] == [number] * 2
        assert all(client.ping() for client in clients)
        scene.cluster.leader()
        assert listing(scene.third, scene.name) == before
    port = conns[0].sock.getsockname()[1]
    conns[0].close()
    # Events keep their order, so one about a change of leader would come first.
    event = next(events)
    assert (event.routing_key, event.props["headers"]["peer_port"]) == ("connection.closed", port)


def test_a_renewed_token_continues_with_its_own_scopes(scene, issuer):
    conns = [scene.amqp(node, password=issuer.token()) for node in (scene.leader, scene.third)]
    for conn in conns:
        conn.call(0, "connection.update-secret", new_secret=issuer.token(scope="mq.write:*/*"))
    late = scene.amqp(scene.third, password=issuer.token())
    scene.move(scene.entry)
    late.call(0, "connection.update-secret", new_secret=issuer.token(scope="mq.write:*/*"), timeout=WAIT)
    scene.kill_leader()
    for conn in *conns, late:
        assert confirmed(conn, "", "nowhere") == 1
        conn.send(1, "queue.declare", queue=scene.name, durable=True)
        conn.expect_close(1, 403, timeout=WAIT)


def test_logins_by_scram_and_from_a_password_file_continue(scene):
    def by_scram(node):
        client = rawmqtt.Client(*node.address("mqtt"), 5)
        scene.cleanup.callback(client.abort)
        client.send_connect("", properties=saying("n,,n=ada,r=nonce"))
        prove(client, "ada", "pw")
        assert client.connack().reason == 0
        return client

    proven = [by_scram(node) for node in (scene.leader, scene.third)]
    devices = [scene.mqtt(node, user="device", password="pw") for node in (scene.leader, scene.third)]
    devices[0].subscribe((scene.name, 0))
    for change in lambda: scene.move(scene.entry), scene.kill_leader:
        change()
        scene.cluster.leader()
        assert [puback(client, scene.name) for client in proven + devices] == [0] * 4
        assert devices[0].payloads(4) == [b"x"] * 4
        for client in proven:
            assert renew(client, "ada", "pw") == data_of(client.expect(rawmqtt.AUTH)[1:])


def test_a_connection_without_access_to_its_virtual_host_is_closed_with_the_reason(scene):
    login = add_user(scene)
    moved = [scene.amqp(node, **login) for node in (scene.leader, scene.entry)]
    moved[1].call(1, "queue.declare", queue=scene.name, exclusive=True)
    scene.leader.api("DELETE", f"permissions/%2F/{scene.name}")
    until(lambda: scene.third.api().request("GET", f"permissions/%2F/{scene.name}").status == 404)
    scene.move(scene.third)
    for conn in moved:
        conn.expect_connection_close(320, "access to vhost '/' refused", timeout=WAIT)
    scene.amqp(scene.third).call(1, "queue.declare", queue=scene.name, exclusive=True)


def test_a_move_keeps_blocked_publishers_and_slow_readers(scene):
    body, count, roles = b"x" * 100_000, 30, (scene.leader, scene.entry)
    publishers = [scene.amqp(node) for node in roles]
    readers = [scene.amqp(node, receive_buffer=1 << 16) for node in roles]
    for number, (publisher, reader) in enumerate(zip(publishers, readers, strict=True)):
        reader.call(1, "queue.declare", queue=f"{scene.name}-{number}", durable=True)
        reader.call(1, "basic.consume", queue=f"{scene.name}-{number}", no_ack=True)
        for _ in range(count):
            publisher.publish(1, "", f"{scene.name}-{number}", body, PERSISTENT)
        await_confirms(publisher, count)
    # On all nodes, because a leader with an alarm would hand over to another by itself.
    for node in scene.entry, scene.third, scene.leader:
        node.api().put("watermarks", {"memory_high_watermark": 0})
        scene.cleanup.callback(node.api().put, "watermarks", {"memory_high_watermark": 0.6})
    for number, publisher in enumerate(publishers):
        publisher.publish(1, "", f"{scene.name}-{number}", b"last", PERSISTENT)
        publisher.expect(0, "connection.blocked", timeout=WAIT)
    scene.third.api().put("watermarks", {"memory_high_watermark": 0.6})
    transfer = {"vhost": "/", "node": scene.third.name}
    until(lambda: scene.third.api().request("POST", "cluster/transfers", transfer).status == 200)
    scene.move(scene.third)
    for number, (publisher, reader) in enumerate(zip(publishers, readers, strict=True)):
        publisher.expect(0, "connection.unblocked", timeout=WAIT)
        await_confirms(publisher, count + 1, count)
        assert [one.body for one in delivered(reader, count + 1)] == [body] * count + [b"last"]
        assert ready(reader, f"{scene.name}-{number}") == 0
