"""`menzil backup` and `menzil restore` of SQLite collections."""

import concurrent.futures
import contextlib
import http.server
import json
import shutil
import sqlite3
import threading
import time

from command_line import NO_PORTS, Ctl, menzil
from conftest import declare, put
from mqtt_node import node  # noqa: F401
from support.collection_files import checkpoint, positions, restore
from support.readings import add_rule, publish
from test_backup import PERSISTENT, following, last_batch
from test_o10_clock_steps import HOUR, server  # noqa: F401

AT = "collections/%2F/readings"
SMALL = {"segment_bytes": "64 KiB", "checkpoint_bytes": "64 KiB"}


def start(node, **settings):
    broker = node(**settings)
    add_rule(broker.api(), "readings", "sensors/#")
    return broker


def numbered(*span):
    return [{"n": n} for n in range(*span)]


def documents(broker, at=AT):
    """All of them, after a check of the collection's own count."""
    _, vhost, name = at.split("/")
    query = f"SELECT id, topic, received_at, json(doc) FROM {name} WHERE id > %d ORDER BY id LIMIT 1000"
    found = []
    while rows := broker.api().post(f"sql/{vhost}", {"query": query % (found[-1]["_id"] if found else 0)})["rows"]:
        found += [{**json.loads(doc), "columns": columns} for *columns, doc in rows]
    assert info(broker, at)["count"] == len(found)
    return found


def info(broker, at=AT):
    vhost, name = at.rsplit("/", 1)
    return next(one for one in broker.api().get(vhost) if one["name"] == name)


def numbers(broker):
    return [one["n"] for one in documents(broker)]


def contents(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_under_load_and_when_killed_it_has_each_document_once(node, tmp_path, until):
    broker, confirmed, state = start(node, **SMALL), {}, {"count": 0, "runs": True}

    def _load():
        while state["runs"]:
            publish(broker, [{**one, "padding": "x" * 1000} for one in numbered(state["count"], state["count"] + 20)])
            state["count"] += 20
            time.sleep(0.01)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        running = pool.submit(_load)
        try:
            until(lambda: state["count"] > 1500, limit=60)
            with following(broker, tmp_path / "killed"):
                begun = state["count"]
                until(lambda: state["count"] > begun + 200)
                confirmed["plain"] = confirmed["killed"] = state["count"]
                menzil("backup", tmp_path / "plain", "--port", broker.ports["http"])
                until(lambda: last_batch(tmp_path / "killed") >= last_batch(tmp_path / "plain"))
        finally:
            state["runs"] = False
        running.result()
    original = documents(broker)
    assert [one["n"] for one in original] == list(range(state["count"]))
    for name, least in confirmed.items():
        restore(broker, tmp_path / name, name)
        found = documents(broker)
        assert len(found) >= least and found == original[:len(found)]
        publish(broker, [{"n": -1}])
        assert numbers(broker) == [*range(len(found)), -1]
    assert "the collection" not in broker.logged()


def test_each_restore_point_has_exactly_the_earlier_documents(node, tmp_path, until):
    broker, backup = start(node), tmp_path / "backup"
    publish(broker, numbered(10))
    broker.api().put(f"{AT}/indexes/n")
    checkpoint(broker)
    publish(broker, numbered(10, 20))
    assert len(documents(broker)) == 20
    with following(broker, backup) as follower:
        publish(broker, [*numbered(20, 29), {"n": 29, "large": "é" * 700_000}])
        second = int(time.time()) + 1
        until(lambda: time.time() > second, pause=0.02)
        publish(broker, numbered(30, 40))
        broker.api().put(f"{AT}/indexes/gps.lat")
        original, listed = documents(broker), info(broker)
        broker.stop()
        assert follower.wait(60) == 0
    published = positions(backup, r"entries=backlog-\d+:\d+\(received-at=\d{13}\)")
    before = contents(backup)
    for count, *point in [
        (15, "--before", published[15 - 40]),
        (26, "--to-position", published[25 - 40]),
        (30, "--to-time", time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(second))),
        (40,),
    ]:
        restore(broker, backup, str(count), *point)
        assert documents(broker) == original[:count]
        assert info(broker)["indexes"] == listed["indexes"] and len(listed["indexes"]) == 2
        assert count < 40 or info(broker)["bytes"] == listed["bytes"]
        publish(broker, [{"n": 99}])
        broker.crash()
        assert numbers(broker) == [*range(count), 99] and documents(broker)[-1]["_id"] > original[-1]["_id"]
    assert contents(backup) == before and "the collection" not in broker.logged()
    broker.stop()
    for directory in (backup, broker.data):
        assert "no damage" in menzil("journal", "verify", directory)
        assert "nothing to repair" in menzil("journal", "repair", directory)
        assert "message: " in menzil("journal", "stats", directory)


def test_ids_are_not_reused_when_the_clock_is_behind(server, tmp_path):  # noqa: F811
    """The server runs with faketime."""
    add_rule(server.api(), "readings", "sensors/#")
    publish(server, numbered(3))
    with following(server, tmp_path / "first") as follower:
        publish(server, numbered(3, 6))
        original = documents(server)
        server.stop()
        assert follower.wait(60) == 0
    server.shift(-HOUR)
    restore(server, tmp_path / "first", "one", "--before", positions(tmp_path / "first", "entries=backlog")[3])
    publish(server, numbered(10, 14))
    later = documents(server)
    assert [one["n"] for one in later] == [0, 1, 2, 10, 11, 12, 13] and later[3]["_id"] > original[-1]["_id"]

    # These ids are higher than their sequences in the journal.
    menzil("backup", tmp_path / "second", "--data-dir", server.data)
    restore(server, tmp_path / "second", "two", "--before", positions(tmp_path / "second", "entries=backlog")[-2])
    assert documents(server) == later[:-2]
    publish(server, [{"n": 20}])
    assert documents(server)[-1]["_id"] > later[-1]["_id"]


def test_a_backlog_in_cold_files_is_restored_after_it_was_settled(node, tmp_path, until):
    broker, backup = start(node, **SMALL), tmp_path / "backup"
    publish(broker, numbered(5))
    assert len(documents(broker)) == 5
    conn, count = broker.amqp(), 5
    declare(conn, conn.channel(), "goes", arguments={"x-max-length": 1})
    with contextlib.closing(sqlite3.connect(broker.data / "collections" / "menzil.sqlite")) as blocker:
        blocker.execute("BEGIN IMMEDIATE")
        while count < 30 or not broker.stats()["journal"]["records_evacuated"]:
            publish(broker, [{"n": count}])
            put(conn, "goes", bytes(12_000), props=PERSISTENT)
            count += 1
        with following(broker, backup) as follower:
            blocker.rollback()
            original = documents(broker)
            conn.close()
            broker.stop()
            assert follower.wait(60) == 0
    assert list(backup.glob("cold-*"))
    restore(broker, backup, "restored")
    assert documents(broker) == original and len(original) == count


def test_deletions_and_retention_are_undone(node, tmp_path):
    broker, backup, shop = start(node), tmp_path / "backup", "collections/shop/orders"
    publish(broker, numbered(5))
    broker.api().put(f"{AT}/indexes/n")
    checkpoint(broker)
    api, ctl = broker.api(), Ctl(broker)

    def _open_shop(payload):
        ctl("add_vhost", "shop")
        api.put("permissions/shop/guest", {"configure": ".*", "write": ".*", "read": ".*"})
        api.put("ingest-rules/shop/all", {"collection": "orders", "exchange": "amq.topic", "binding_key": "#"})
        api.post("exchanges/shop/amq.topic/publish",
                 {"properties": {}, "routing_key": "new", "payload": payload, "payload_encoding": "string"})
        return documents(broker, shop)

    with following(broker, backup) as follower:
        publish(broker, numbered(5, 10))
        original = documents(broker)
        api.put("ingest-rules/%2F/readings", {"collection": "readings", "topic": "sensors/#", "max_documents": 1})
        publish(broker, [{"n": 10}])
        assert numbers(broker) == [10]
        api.delete("ingest-rules/%2F/readings")
        api.delete(AT)
        add_rule(api, "readings", "sensors/#")
        publish(broker, [{"n": 50}])
        orders = _open_shop("first")
        ctl("delete_vhost", "shop")
        new_orders = _open_shop("second")
        broker.stop()
        assert follower.wait(60) == 0

    restore(broker, backup, "retention", "--before", positions(backup, 'section=ingest-rule key="/"')[-3])
    assert documents(broker) == original
    restore(broker, backup, "collection", "--before", *positions(backup, 'BacklogDeleted .* collection "readings"'))
    assert numbers(broker) == [10] and len(info(broker)["indexes"]) == 1
    restore(broker, backup, "vhost", "--before", *positions(backup, "VirtualHostDeleted"))
    broker.crash()
    assert documents(broker, shop) == orders and len(orders) == 1
    restore(broker, backup, "end")
    assert documents(broker, shop) == new_orders and len(new_orders) == 1
    assert numbers(broker) == [50] and info(broker)["indexes"] == []


def test_documents_that_were_gone_before_the_backup_are_reported(node, tmp_path):
    broker, backup = start(node), tmp_path / "backup"
    broker.api().put("ingest-rules/%2F/last", {"collection": "last", "topic": "capped", "max_documents": 1})
    publish(broker, numbered(5))
    checkpoint(broker)
    api = broker.api()
    publish(broker, numbered(5, 7))
    api.delete("ingest-rules/%2F/readings")
    api.delete(AT)
    add_rule(api, "readings", "sensors/#")
    publish(broker, [{"n": 50}])
    publish(broker, numbered(3), "capped")
    assert numbers(broker) == [50] and len(documents(broker, "collections/%2F/last")) == 1
    menzil("backup", backup, "--data-dir", broker.data)
    restore(broker, backup, "deleted", "--before", *positions(backup, "BacklogDeleted"),
            warning='collection readings of virtual host "/": older documents are not restored')
    assert numbers(broker) == [5, 6]
    restore(broker, backup, "capped", "--before", positions(backup, "entries=backlog")[-1], warning="retention deleted")


def test_a_damaged_or_incomplete_copy_is_refused(node, tmp_path):
    broker, backup = start(node), tmp_path / "backup"
    publish(broker, numbered(100))
    assert len(documents(broker)) == 100
    menzil("backup", backup, "--data-dir", broker.data)
    assert all(path.stat().st_mode & 0o077 == 0 for path in backup.rglob("*"))
    for name in ("documents", "indexes"):
        path = backup / "collections" / name
        intact = path.read_bytes()
        middle, first_frame = len(intact) // 2, 12 + int.from_bytes(intact[4:8], "big")
        flipped = intact[:middle] + bytes([intact[middle] ^ 1]) + intact[middle + 1:]
        for damaged in (flipped, intact[:-1], intact[:intact.rindex(b"mDc1")], intact[first_frame:], None):
            path.unlink() if damaged is None else path.write_bytes(damaged)
            for command in (("restore", backup, "--data-dir", tmp_path / "none"), ("journal", "verify", backup)):
                assert f"collections/{name} is damaged or incomplete" in menzil(*command, code=1)
        path.write_bytes(intact)
    assert not (tmp_path / "none").exists()
    assert "it is a backup" in menzil("server", "--data-dir", backup, *NO_PORTS, code=1)
    shutil.rmtree(backup / "collections")
    restore(broker, backup, "without", warning="documents of collections are not restored")


def test_either_side_can_be_of_release_0_1_0(node, tmp_path):
    broker = start(node)
    publish(broker, numbered(3))
    stream = broker.api().request("GET", "backup?follow=false").body
    assert stream.startswith(b"mBk1") and b"mDc1" not in stream

    class OldServer(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            if not self.path.startswith("/api/backup"):
                self.send_error(404)
                return
            self.send_response(200)
            self.send_header("Content-Length", len(stream))
            self.end_headers()
            self.wfile.write(stream)

    with http.server.HTTPServer(("127.0.0.1", 0), OldServer) as old:
        threading.Thread(target=old.serve_forever, daemon=True).start()
        assert "no damage" in menzil("backup", tmp_path / "backup", "--url", f"http://127.0.0.1:{old.server_port}")
        old.shutdown()
    assert not (tmp_path / "backup" / "collections").exists()


def test_postgresql_is_reported_as_not_backed_up(node, tmp_path):
    broker, backup = start(node, ingest_url=f"postgresql://menzil@/menzil?host={tmp_path}"), tmp_path / "backup"
    publish(broker, numbered(3))
    assert "in PostgreSQL and are not part of this backup" in menzil("backup", backup, "--data-dir", broker.data)
    restore(broker, backup, "restored", warning="in PostgreSQL and are not part of this backup")
    assert not (broker.data / "collections").exists()
