"""Idle MQTT clients, which leave the old leader first and reach the new one last, miss nothing meanwhile."""

import select
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import quote

import pytest

import rawmqtt
from cluster import Cluster
from management import Refused
from support.cluster_traffic import metric
from support.failover import STORED, WAIT, Scene, confirmed, ready
from support.polling import until

LOGIN = {"user": "guest", "password": "guest"}
DELAYED = "delaying a move for a test"
# A move detaches idle clients only if there are this many. The last to connect may not count as idle yet.
CLIENTS_MIN = 256
CLIENTS = CLIENTS_MIN + 4
SESSION_MESSAGES_MAX = 400
MOVE_BYTES_MAX = 4 << 20
TAKEN_OVER = 0x8E


@pytest.fixture
def scene(tmp_path, monkeypatch):
    monkeypatch.setenv("MENZIL_TEST_SLOW_MOVES", str(tmp_path))
    # With these timeouts, a busy machine causes no election and closes no waiting client.
    timeouts = ["cluster_node_timeout_ms=5000", "cluster_leader_wait_seconds=600"]
    limits = [f"mqtt_session_messages_max={SESSION_MESSAGES_MAX}", f"cluster_move_bytes_max={MOVE_BYTES_MAX}"]
    with Cluster(3, [*timeouts, *limits]) as cluster:
        if DELAYED.encode() not in Path(cluster.binary).read_bytes():
            pytest.skip("only a debug build can delay a move")
        scene = Scene(cluster)
        with scene.cleanup:
            yield scene


@pytest.fixture
def readers(scene):
    """Idle clients of one follower. Each would also receive the others' wills, except that of the last."""
    clients = []
    for number in range(CLIENTS):
        will = ("fleet" if number < CLIENTS - 1 else "will", b"gone", 1, False)
        clients.append(scene.mqtt(scene.entry, f"idle-{number}", will=will, **LOGIN, **STORED))
        clients[-1].subscribe(("fleet", 1), (f"own/{number}", 1))
        clients[-1].sock.settimeout(WAIT)
    return clients


def waiting(node):
    return metric([node], "menzil_cluster_connections_waiting")


def all_receive(readers, payload):
    for reader in readers:
        assert reader.payloads(1) == [payload]


def test_a_takeover_a_flood_and_a_second_move_during_the_restoration(scene, readers, tmp_path):
    hold = tmp_path / "restoration"
    hold.touch()
    scene.move(scene.third)
    writer = scene.mqtt(scene.third, **LOGIN)
    writer.subscribe(("will", 1), ("input", 1))
    assert waiting(scene.entry) >= CLIENTS_MIN

    replaced = readers.pop()
    readers.append(scene.mqtt(scene.third, f"idle-{CLIENTS - 1}", present=True, **LOGIN, **STORED))
    assert writer.payloads(1) == [b"gone"]
    readers[1].publish("input", b"kept", 0)

    # The last of these messages exceeds a quarter of the session's limit, so the broker reads no further.
    flood = [b"%d" % number for number in range(SESSION_MESSAGES_MAX)]
    accepted = SESSION_MESSAGES_MAX // 4 + 1

    def queued():
        return scene.third.api("GET", "mqtt/sessions/%2F/idle-0")["queued"]

    for payload in flood[:accepted]:
        writer.publish("own/0", payload, 0)
    until(lambda: queued() == accepted)
    for payload in flood[accepted:]:
        writer.publish("own/0", payload, 0)
    scene.mqtt(scene.third, **LOGIN).subscribe(("other", 1))
    assert queued() == accepted
    # The entry node asks the leader about its waiting clients meanwhile, which must close none.
    assert not select.select([replaced.sock], [], [], 2.5)[0]

    with ThreadPoolExecutor() as pool:
        moving = pool.submit(scene.move, scene.leader)
        until(lambda: "a move waits" in scene.third.log)
        hold.unlink()
        moving.result()
    assert replaced.closed() == TAKEN_OVER
    assert readers[0].payloads(len(flood)) == flood
    assert writer.payloads(1) == [b"kept"]
    writer.publish("fleet", b"moved", 0)
    all_receive(readers, b"moved")
    assert metric(scene.cluster, "menzil_cluster_transient_losses_total") == 0


def test_a_forced_move_keeps_messages_that_outgrow_the_limit_before_its_second_attempt(scene, readers, tmp_path):
    hold = tmp_path / "restoration"
    hold.touch()
    scene.move(scene.third)
    conn = scene.amqp(scene.third)
    conn.call(1, "queue.declare", queue="backlog", durable=True, timeout=WAIT)

    def force_move(to):
        return scene.third.api().request("POST", "cluster/transfers", {"vhost": "/", "node": to.name, "force": True})

    until(lambda: force_move(scene.leader).status < 400 and "a move waits" in scene.third.log)
    confirmed(conn, "", "backlog", bytes(MOVE_BYTES_MAX + 1))
    scene.leader.kill()
    hold.unlink()
    until(lambda: force_move(scene.entry).status < 400 and scene.cluster.leader() is scene.entry)
    assert ready(scene.amqp(scene.entry), "backlog") == 1


def test_a_reconnect_and_an_http_publish_wait_for_the_restoration(scene, readers, tmp_path):
    hold = tmp_path / "restoration"
    hold.touch()
    scene.move(scene.third)
    readers[0].publish("fleet", b"last", 0)
    readers[0].send(0xE0)
    readers[0].abort()
    watcher = scene.mqtt(scene.entry, **LOGIN)
    watcher.subscribe(("fleet", 1))
    watcher.sock.settimeout(WAIT)

    def queued():
        return scene.third.api("GET", "mqtt/sessions/%2F/idle-1")["queued"]

    accepted = SESSION_MESSAGES_MAX // 4 + 1
    for _ in range(accepted):
        watcher.publish("own/1", b"flood", 0)
    until(lambda: queued() == accepted)
    message = {"routing_key": "own.1", "payload": "http", "payload_encoding": "string", "properties": {}}
    with ThreadPoolExecutor() as pool:
        publishing = pool.submit(scene.third.api, "POST", "exchanges/%2F/amq.topic/publish", message)
        connecting = pool.submit(scene.mqtt, scene.entry, "idle-0", present=True, **LOGIN, **STORED)
        scene.mqtt(scene.entry, **LOGIN).subscribe(("other", 1))
        queued_count = queued()
        hold.unlink()
        connecting.result()
        assert publishing.result()["routed"]
    assert (watcher.payloads(1), queued_count) == ([b"last"], accepted)


def test_an_operator_does_not_miss_detached_clients(scene, readers, tmp_path):
    def names():
        return [one["name"] for one in scene.third.api("GET", "vhosts/%2F/connections")]

    def status(method, path):
        return scene.third.api().request(method, path).status

    path = "connections/" + quote(next(one for one in names() if f":{readers[0].sock.getsockname()[1]} " in one))
    hold = tmp_path / "restoration"
    hold.touch()
    scene.move(scene.third)
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(status, ["GET", "DELETE"], ["vhosts/%2F/connections", path])) == [503, 503]
    hold.unlink()
    until(lambda: status("GET", "vhosts/%2F/connections") == 200)
    assert len(names()) == CLIENTS
    assert status("DELETE", path) == 204
    readers[0].closed()


def test_a_crash_during_the_restoration(scene, readers, tmp_path):
    (tmp_path / "restoration").touch()
    scene.move(scene.third)
    scene.mqtt(scene.entry, **LOGIN).publish("own/0", b"queued", 1)
    packet_id = readers[1].publish("fleet", b"killed", 1, wait=False)
    assert waiting(scene.entry) >= CLIENTS_MIN
    scene.third.kill()
    readers[1].ack(rawmqtt.PUBACK, packet_id)
    assert readers[0].payloads(1) == [b"queued"]
    all_receive(readers, b"killed")


def test_a_cancelled_move_restores_the_idle_clients(scene, readers, tmp_path):
    writer = scene.mqtt(scene.leader, **LOGIN)
    hold = tmp_path / "detachment"
    hold.touch()
    with ThreadPoolExecutor() as pool:
        pool.submit(scene.third.api, "POST", "cluster/transfers", {"vhost": "/", "node": scene.third.name})
        until(lambda: DELAYED in scene.leader.log and waiting(scene.entry) >= CLIENTS_MIN)
        writer.publish("own/0", b"queued", 1)
        readers[1].publish("fleet", b"cancelled", 0)
        scene.third.kill()
    until(lambda: not all(node["running"] for node in scene.leader.status()["nodes"]))
    hold.unlink()
    assert readers[0].payloads(1) == [b"queued"]
    all_receive(readers, b"cancelled")
    assert "no longer leading a virtual host" not in scene.leader.log.partition(DELAYED)[2]
    request = {"vhost": "/", "node": scene.third.name}
    with pytest.raises(Refused) as refusal:
        until(lambda: scene.leader.api("POST", "cluster/transfers", request)["moved"])
    assert "that node is unreachable" in refusal.value.reason


def test_a_node_that_misses_a_forced_move_closes_its_abandoned_clients_when_it_returns(scene, tmp_path):
    watcher = scene.mqtt(scene.third)
    watcher.subscribe((scene.name, 1))
    scene.mqtt(scene.entry, will=(scene.name, b"abandoned", 1, False)).ping()
    conn = scene.amqp(scene.entry)
    hold = tmp_path / "detachment"
    hold.touch()
    with ThreadPoolExecutor() as pool:
        moving = pool.submit(scene.move, scene.third, force=True)
        until(lambda: DELAYED in scene.leader.log)
        scene.entry.pause()
        hold.unlink()
        moving.result()
    watcher.sock.settimeout(WAIT)
    assert watcher.payloads(1) == [b"abandoned"]
    scene.entry.resume()
    conn.expect_connection_close(320, timeout=WAIT)


def test_a_returning_node_closes_the_clients_that_an_earlier_leader_has_abandoned(scene, tmp_path):
    watcher = scene.mqtt(scene.third)
    watcher.subscribe((f"$share/group/{scene.name}", 1))
    watcher.sock.settimeout(WAIT)
    idle = scene.mqtt(scene.entry, will=(scene.name, b"abandoned", 1, False))
    for _ in range(CLIENTS):
        scene.mqtt(scene.entry)
    # A client with a shared subscription is never idle, so it ends with its trunk.
    scene.mqtt(scene.entry, will=(scene.name, b"trunk ended", 1, False)).subscribe(("$share/group/topic", 1))
    hold = tmp_path / "detachment"
    hold.touch()
    with ThreadPoolExecutor() as pool:
        moving = pool.submit(scene.move, scene.third, force=True)
        until(lambda: DELAYED in scene.leader.log)
        scene.entry.pause()
        assert watcher.payloads(1) == [b"trunk ended"]
        hold.unlink()
        moving.result()
    assert watcher.payloads(1) == [b"abandoned"]
    scene.third.kill()
    scene.entry.resume()
    idle.sock.settimeout(WAIT)
    idle.expect(rawmqtt.DISCONNECT)
