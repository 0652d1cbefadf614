"""A standby follows a continuous backup, and becomes a normal server when it is promoted."""

import select
import socket
import time

import pytest

import rawmqtt
from support.backup_load import Load
from support.backups import (  # noqa: F401
    bucket, directory, key_file, lose, metric, object_store, proxy, read, refused_start, save, site, status, uploaded,
    write,
)
from support.cluster_traffic import add_vhost, stored
from support.links import Site
from support.polling import until
from support.readings import add_rule


def test_a_standby_follows_under_load_and_serves_clients_only_after_its_promotion(site, directory, key_file):
    node = site.start(directory, backup_key_file=key_file)
    with Load(node) as load:
        load.uploaded(node)
        standby = site.standby(backup_key_file=key_file, backup_url=directory.url).follow(directory.url)
        standby.catch_up()
        for listener in "amqp", "mqtt", "mqtt-ws", "stream", "http":
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(standby.address(listener))
        answer = standby.local.request("GET", "queues")
        assert answer.status == 503 and "standby" in answer.json["reason"]
        assert metric(standby, "menzil_standby_ready") == 1 and metric(standby, "menzil_standby_lag_seconds") >= 0
        writer = status(node)["id"]
        assert writer in standby.ctl("standby_status")
        cutoff = load.uploaded(node)
        lose(node)
    original = directory.sizes()
    assert all(key.startswith(writer) for key in original)
    load.check(standby.promote(), cutoff)
    [promotion] = standby.local.get("audit", action="standby.promoted")
    assert promotion["details"]["system_user"]

    save(standby, b"after")
    assert status(standby)["id"] != writer and directory.sizes().items() >= original.items()
    standby.kill()
    standby.start("--standby", directory.url)
    assert read(standby) == [b"after"]


def test_a_standby_survives_its_restarts_and_new_bases(site, directory):
    node = site.start(directory, backup_retention_seconds=2)
    with Load(node) as load:
        load.uploaded(node)
        standby = site.standby().follow(directory.url)
        standby.catch_up()
        directory.take_bases(node, 2)
        standby.catch_up()
        standby.kill()
        assert "standby" in refused_start(standby)

        load.uploaded(node)
        load.uploaded(node)
        unread = set(directory.keys("log"))
        until(lambda: not unread & set(directory.keys("log")), "retention to delete what the standby needs next")
        standby.follow(directory.url).catch_up()
        standby.stop()
        standby.follow(directory.url)
        cutoff = load.uploaded(node)
        lose(node)
    standby.catch_up()
    load.check(standby.promote(), cutoff)


def test_a_standby_without_a_complete_copy_is_not_promoted(site, directory):
    directory.path.mkdir()
    standby = site.standby().follow(directory.url)
    assert not standby.local.get("standby")["is_ready"] and metric(standby, "menzil_standby_ready") == 0
    assert standby.local.request("POST", "standby/promote", {}).status == 409
    node = site.start(directory)
    save(node, b"1")
    standby.catch_up()
    lose(node)
    assert read(standby.promote()) == [b"1"]


def test_the_promoted_server_gets_the_metrics_port_of_its_standby(site, directory):
    """Repeated, because a listener that is closed too late fails only some promotions."""
    save(site.start(directory), b"1")
    for _ in range(40):
        standby = site.standby().follow(directory.url)
        until(lambda one=standby: metric(one, "menzil_standby_ready"), "a complete copy")
        assert metric(standby.promote(), "rabbitmq_queues") == 1
        standby.kill()


def test_a_standby_is_not_promoted_while_one_of_its_ports_is_in_use(site, directory):
    node = site.start(directory)
    save(node, b"1")
    standby = site.standby().follow(directory.url)
    standby.catch_up()
    with socket.create_server(standby.address("mqtt")):
        answer = standby.local.request("POST", "standby/promote", {})
        assert answer.status == 409 and f"cannot listen on {standby.host}:{standby.mqtt_port}" in answer.json["reason"]
    save(node, b"2")
    lose(node)
    assert read(standby.promote()) == [b"1", b"2"]


def test_a_promotion_does_not_take_its_own_slow_disk_for_a_silent_store(site, directory):
    node = site.start(directory)
    save(node, b"1")
    standby = site.standby().follow(directory.url)
    standby.catch_up()
    with standby.fault("fdatasync", "delay_enter=5s:when=1"):
        save(node, b"2")
        time.sleep(1)  # The standby has fetched it and waits for its disk.
        save(node, b"3")
        lose(node)
        answer = standby.local.post("standby/promote")
    assert "does not answer" not in str(answer["warnings"])
    standby.ctl("await_startup")
    assert read(standby) == [b"1", b"2", b"3"]


def test_a_standby_remembers_a_conflict_until_standby_from_settles_it(site, directory):
    node = site.start(directory)
    save(node, b"1")
    old, outdated = status(node)["id"], site.standby().follow(directory.url)
    outdated.catch_up()
    outdated.kill()
    successor = site.restore(directory, backup_url=directory.url)
    save(successor, b"2")
    save(node, b"3")
    new = status(successor)["id"]
    lose(node, successor)
    outdated.follow(directory.url)

    def is_refused():
        answer = outdated.local.request("POST", "standby/promote", {"allow_lag": True})
        return answer.status == 409 and new in answer.json["reason"] and old in answer.json["reason"]

    assert is_refused() and metric(outdated, "menzil_standby_ready") == 0
    outdated.kill()
    directory.path.rename(directory.path.with_name("away"))
    outdated.follow(directory.url)
    assert is_refused(), "it must remember the other backup without the store"
    outdated.kill()
    outdated.follow(directory.url, "--set", f"standby_from={old}")
    assert read(outdated.promote("--allow-lag")) == [b"1", b"3"]


def test_a_promotion_with_unknown_options_is_refused(site, directory):
    save(site.start(directory), b"1")
    standby = site.standby().follow(directory.url)
    standby.catch_up()
    for body, query in ({"dry_run": True}, {}), ("dry_run", {}), (None, {"dry_run": "true"}):
        answer = standby.local.request("POST", "standby/promote", body, **query)
        assert answer.status == 400 and "no options" in answer.json["reason"]
    assert standby.local.request("POST", "standby/promote").status == 200


def test_a_standby_reads_a_whole_request_before_it_answers(site, directory):
    save(site.start(directory), b"1")
    standby = site.standby().follow(directory.url)
    standby.catch_up()
    for route, body, code in ("queues", b"{}", 503), ("standby/promote", b"{", 400), ("standby/promote", b"{}", 200):
        assert standby.local.get("standby")["is_ready"]
        with standby.local.connect().sock as client, client.makefile("rb") as answer:
            client.sendall(f"POST /api/{route} HTTP/1.1\r\nContent-Length: 2\r\nExpect: 100-continue\r\n\r\n".encode())
            assert answer.readline() + answer.readline() == b"HTTP/1.1 100 Continue\r\n\r\n"
            client.sendall(body)
            if len(body) < 2:
                client.shutdown(socket.SHUT_WR)
            assert answer.readline().startswith(b"HTTP/1.1 %d " % code)


def test_a_standby_refuses_the_directory_of_a_server(site, directory):
    save(site.start(directory), b"backup")
    node = site.start()
    write(node, b"own")
    assert node.api().request("POST", "standby/promote", {}).status == 409
    node.stop()
    assert str(node.data) in refused_start(node, "--standby", directory.url)
    node.start()
    assert read(node) == [b"own"]


def test_shovels_and_ingest_start_only_after_the_promotion(site, directory, tmp_path):
    remote = Site(site.start())
    remote.declare("outbox")
    node = site.start(directory, ingest_url=f"postgresql://menzil@/menzil?host={tmp_path}")
    add_rule(node.api(), "readings", "sensors/#")
    rawmqtt.Client.connect(*node.address("mqtt")).publish("sensors/a", b"{}", 1)
    write(node)
    Site(node).shovel(src_uri=remote.uri, src_queue="outbox", dest_queue="q")
    Site(node).reaches(state="running")
    uploaded(node)
    lose(node)
    until(lambda: not remote.api.get("connections"), "the shovel's connection to end")
    remote.publish("outbox", [b"1"])

    with socket.create_server(("127.0.0.1", 0)) as database:
        standby = site.standby(ingest_url=f"postgresql://menzil@127.0.0.1:{database.getsockname()[1]}/menzil")
        standby.follow(directory.url).catch_up()
        standby.catch_up()
        assert remote.length("outbox") == 1 and not select.select([database], [], [], 0)[0]
        standby.promote()
        until(lambda: select.select([database], [], [], 0)[0], "a connection to the database")
    assert Site(standby).bodies("q", 1) == [b"1"]


def test_the_standby_of_a_cluster_founds_a_new_one(site, directory):
    cluster = site.cluster(3, directory)
    add_vhost(cluster[0], "shop")
    cluster.wait_until_replicated()
    write(cluster.leader("shop"), b"order", vhost="shop")
    old_id, standby = cluster[0].status()["cluster_id"], site.standby()
    with Load(cluster.leader()) as load:
        load.uploaded(*cluster)
        standby.follow(directory.url, "--cluster", standby.cluster_address).catch_up()
        lose(load.node)
        load.node = cluster.leader()
        cutoff = load.uploaded(*cluster.running())
        lose(*cluster.running())
    host, port = standby.cluster_address.rsplit(":", 1)
    with socket.create_server((host, int(port))):
        answer = standby.local.request("POST", "standby/promote", {})
        assert answer.status == 409 and standby.cluster_address in answer.json["reason"]
    standby.promote()
    promoted = site.cluster(0)
    promoted.nodes.append(standby)
    standby.name = standby._own_name()
    promoted.wait_until_replicated()
    assert standby.status()["cluster_id"] != old_id and len(standby.status()["nodes"]) == 1
    load.check(standby, cutoff)
    promoted.join()
    promoted.wait_until_replicated()
    assert stored(promoted, "q", "shop") == {b"order"}


def test_a_standby_is_promoted_while_the_store_is_down(site, bucket, proxy):
    node = site.start(bucket)
    save(node, b"1")
    standby = site.standby().follow(bucket.url)
    save(node, b"2")
    standby.catch_up()
    lose(node)
    proxy.inject("down")
    assert f"127.0.0.1:{proxy.port}" in until(lambda: standby.local.get("standby")["error"], "an error")
    until(lambda: metric(standby, "menzil_standby_lag_seconds") > 1, "the lag to grow")
    standby.kill()
    standby.follow(bucket.url)
    answer = standby.local.post("standby/promote", {"allow_lag": True})
    assert answer["restored_until"] and answer["warnings"]
    standby.ctl("await_startup")
    assert read(standby) == [b"1", b"2"]
