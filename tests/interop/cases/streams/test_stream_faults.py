"""Streams under kills, a slow or full disk and a failover, and with TLS and backups.

STREAM_KILL9_ROUNDS sets the number of kills, and KILL9_SEED repeats a run's choices.
"""

import concurrent.futures
import contextlib
import os
import random
import socket
import threading

import pytest

import management
import rawstream
from cluster import Cluster
from conftest import put
from mqtt_node import Node, node  # noqa: F401
from rawstream import OK, QUERY_SEQUENCE, Client, entry, string, strings
from support.streams import consume, in_place, numbered, status, take
from test_full_disk import SETTINGS, small_disk  # noqa: F401
from tls_fixtures import dial, menzil, pki  # noqa: F401

ROUNDS = int(os.environ.get("STREAM_KILL9_ROUNDS", "6"))
SEED = int(os.environ.get("KILL9_SEED", str(random.SystemRandom().randrange(2**32))))


def publisher(place, name="", **arguments):
    client = Client.open(place)
    client.create("s", {key.replace("_", "-"): value for key, value in arguments.items()})
    client.declare_publisher("s", name)
    return client


class Load:
    """A named publisher that repeats whatever was not confirmed, and a reader that notes each offset."""

    def __init__(self, place):
        self.place, self.confirmed, self.seen, self.steps = place, 0, {}, threading.Semaphore(0)

    def publish(self):
        client = Client.open(self.place)
        client.declare_publisher("s", "once")
        assert client.query(QUERY_SEQUENCE, "once", "s") >= self.confirmed
        sent = self.confirmed
        while True:
            while sent < self.confirmed + 200:
                client.send_entries({number + 1: entry(b"%d" % number) for number in range(sent, sent + 20)})
                sent += 20
            outcomes = client.outcomes()
            assert outcomes == dict.fromkeys(range(self.confirmed + 1, self.confirmed + 1 + len(outcomes)), OK)
            self.confirmed += len(outcomes)
            self.steps.release()

    def read(self):
        client = Client.open(self.place)
        client.subscribe("s", rawstream.at_offset(len(self.seen)))
        while True:
            self.seen.update(client.receive(1))

    def until_killed(self, steps, kill):
        self.steps = threading.Semaphore(0)
        with concurrent.futures.ThreadPoolExecutor() as pool:
            running = [pool.submit(self.publish), pool.submit(self.read)]
            is_running = all(self.steps.acquire(timeout=60) for _ in range(steps))
            kill()
        ends = [one.exception() for one in running]
        assert all(isinstance(end, ConnectionError) for end in ends), ends
        assert is_running

    def check(self):
        stored = Client.open(self.place).read_all("s")
        assert stored == in_place(len(stored)) and len(stored) >= self.confirmed > 0
        assert self.seen.items() <= dict(stored).items()


@pytest.mark.timeout(120 + 20 * ROUNDS)
def test_kills_lose_and_duplicate_nothing(node):
    print(f"KILL9_SEED={SEED}")
    rng, own = random.Random(SEED), node(checkpoint_bytes="64 KiB", segment_bytes="64 KiB", index_page_entries=8)
    publisher(own.place("stream"))
    load = Load(own.place("stream"))
    for _ in range(ROUNDS):
        load.until_killed(rng.randrange(1, 150), own.kill9)
        own.start()
    load.check()


def test_a_failover_loses_and_duplicates_nothing():
    with Cluster(3) as cluster:
        cluster.wait_until_replicated()
        follower = cluster.followers()[0]
        client = publisher(follower.address("stream"))
        metadata = client.call(rawstream.METADATA, strings(["s"]))
        assert string(follower.host) + follower.ports["stream"].to_bytes(4) in metadata
        client.store_offset("audit", "s", 5)
        assert client.query(rawstream.QUERY_OFFSET, "audit", "s") == 5
        load = Load(follower.address("stream"))
        load.until_killed(50, cluster.leader().kill)
        leader = cluster.leader()
        assert Client.open(load.place).query(rawstream.QUERY_OFFSET, "audit", "s") == 5
        load.until_killed(50, lambda: (leader.kill(), [one.start() for one in cluster if not one.alive()]))
        cluster.leader()
        load.check()


def test_an_offset_is_neither_confirmed_nor_delivered_before_it_is_written(node):
    own = node()
    client, reader = publisher(own.place("stream")), Client.open(own.place("stream"))
    reader.subscribe("s")
    with own.killed_behind_a_slow_disk():
        client.send_entries({1: entry(b"0")})
        reader.receive(1)
    assert Client.open(own.place("stream")).read_all("s") == in_place(1)
    client = Client.open(own.place("stream"))
    client.declare_publisher("s")
    with own.killed_behind_a_slow_disk():
        client.publish([b"1"])
    assert Client.open(own.place("stream")).read_all("s") == in_place(2)


def test_retention_frees_a_full_disk(small_disk, until, request):
    own = Node(small_disk / "data", ["disk_free_limit=0", *SETTINGS])
    request.addfinalizer(own.close)
    own.start()
    client, sent = publisher(own.place("stream")), []

    def fill():
        while len(sent) < 400:
            client.last_id += 1
            sent.append(client.publish_entries({client.last_id: entry(bytes(100_000))}))

    with concurrent.futures.ThreadPoolExecutor() as pool:
        filling = pool.submit(fill)
        until(lambda: own.api().request("GET", "health/checks/alarms").status == 503, "the disk alarm")
        own.api().put("policies/%2F/short", {"pattern": "s", "definition": {"max-length-bytes": 1_000_000}})
        filling.result(120)
    assert sent[-1] == {OK} and status(own.api(), "s")["next_offset"] == sent.count({OK})


def test_a_stream_does_not_keep_the_space_of_consumed_messages(node, until):
    own = node(segment_bytes="256 KiB", checkpoint_bytes="512 KiB")
    client, conn = publisher(own.place("stream")), own.amqp()
    conn.call(conn.channel(), "queue.declare", queue="q", durable=True)
    for body in numbered(200):
        client.publish([body])
        put(conn, "q", bytes(100_000), props={"delivery_mode": 2})
    conn.call(1, "queue.purge", queue="q")

    def is_reclaimed():
        # A file may be removed while they are counted.
        with contextlib.suppress(FileNotFoundError):
            return sum(path.stat().st_size for path in own.data.rglob("*") if path.is_file()) < 4_000_000

    until(is_reclaimed, "reclamation")
    own.crash()
    assert Client.open(own.place("stream")).read_all("s") == in_place(200)


def test_a_backup_holds_streams_with_their_names(node, tmp_path, request):
    own = node()
    client = publisher(own.place("stream"), "once")
    client.publish(numbered(50))
    client.store_offset("audit", "s", 44)
    own.api().post("queues/%2F/s/stream/truncate", {"before": 10})
    assert menzil("backup", tmp_path / "backup", "--data-dir", own.data).returncode == 0
    assert menzil("restore", tmp_path / "backup", "--data-dir", tmp_path / "data").returncode == 0
    copy = Node(tmp_path / "data")
    request.addfinalizer(copy.close)
    copy.start()
    client, conn = Client.open(copy.place("stream")), copy.amqp()
    assert client.read_all("s") == in_place(10, 50) and client.query(QUERY_SEQUENCE, "once", "s") == 50
    assert take(conn, consume(conn, "s", consumer_name="audit"), 5) == in_place(45, 50)


def test_tls_the_advertised_address_and_metrics(node, pki):
    own = node(**pki.settings, stream_tls="127.0.0.1:0", stream_advertised_host="balancer",
               stream_advertised_tls_port=443)
    client = publisher(dial(own, "stream-tls", pki.context()))
    assert string("advertised_host") + string("balancer") in client.opened
    assert string("balancer") + (443).to_bytes(4) in client.call(rawstream.METADATA, strings(["s"]))
    client.subscribe("s", credit=0)
    client.publish(numbered(3))
    metrics = management.Api(*own.place("metrics")).request("GET", "/metrics/per-object").body.decode()
    assert 'rabbitmq_stream_consumer_max_offset_lag{vhost="/",queue="s"} 3' in metrics


def test_the_default_port_yields_and_a_chosen_one_does_not(node, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        refused = menzil("server", "--data-dir", tmp_path / "data", "--amqp=off", "--mqtt=off", "--http=off",
                         "--metrics=off", "--stream", address)
    assert refused.returncode and address in refused.stderr
    both = [node(), node()]
    for own in both:
        own.stop()
        del own.ports["stream"]
        own.start()
    assert any("starting without the stream listener" in own.logged() for own in both)


def test_a_slow_stream_is_regrouped_without_a_trace_for_readers(node):
    own = node(index_page_entries=50)
    client, reader = publisher(own.place("stream")), Client.open(own.place("stream"))
    reader.subscribe("s")
    conn, times = own.amqp(), []
    for offset, body in enumerate(numbered(200)):
        put(conn, "s", body) if offset % 2 else client.publish([body])
        times.append(reader.chunk().time_ms)
    assert status(own.api(), "s")["next_offset"] == own.api().get("queues/%2F/s")["messages"] == 200
    own.kill9()
    assert menzil("journal", "dump", own.data).stdout.count("regrouped") >= 2
    own.start()
    client = Client.open(own.place("stream"))
    assert client.read_all("s") == in_place(200)
    assert [client.resolve("s", rawstream.at_time(time)) for time in times] == [times.index(time) for time in times]


def test_merged_batches_are_read_from_any_offset(node):
    own = node()
    client, reader, conn = publisher(own.place("stream")), Client.open(own.place("stream")), own.amqp()
    reader.subscribe("s", credit=0)
    channel = consume(conn, "s", "first", prefetch=1)
    for body in numbered(150):
        client.publish([body])
    reader.send(rawstream.CREDIT, b"\0\0\1")
    assert reader.receive(150) == take(conn, channel, 150) == in_place(150)
    own.api().post("queues/%2F/s/stream/truncate", {"before": 5})
    own.crash()
    client, conn = Client.open(own.place("stream")), own.amqp()
    assert client.read_all("s") == in_place(5, 150)
    client.subscribe("s", rawstream.at_offset(70))
    assert client.receive(80) == take(conn, consume(conn, "s", 70), 80) == in_place(70, 150)


def test_readers_share_a_replay_over_tls_and_none_gets_a_damaged_batch(node, pki, until):
    own = node(**pki.settings, stream_tls="127.0.0.1:0", segment_bytes="1 MiB")
    client = publisher(own.place("stream"))
    bodies = [b"<%d>" % number + bytes(20_000) for number in range(150)]
    for body in bodies:
        client.publish([body])

    def replay(offsets):
        readers = [Client.open(dial(own, "stream-tls", pki.context())), Client.open(own.place("stream"))]
        for reader in readers:
            reader.subscribe("s", credit=1)
        for reader in readers:
            assert reader.receive(len(offsets)) == [(offset, bodies[offset]) for offset in offsets]
            reader.close()

    replay(range(150))
    (path,) = [path for path in own.data.glob("segment-*[0-9]") if b"<70>" in path.read_bytes()]
    with path.open("r+b") as file:
        file.seek(file.read().index(b"<70>") + 100)
        file.write(b"!")
    replay([*range(70), *range(71, 150)])
    until(lambda: "message cannot be read and is dropped" in own.logged(), "the log line")
