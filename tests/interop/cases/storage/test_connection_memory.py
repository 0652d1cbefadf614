"""The buffers of many stalled connections raise no memory alarm."""

import contextlib
import select
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import rawamqp
from cluster import Cluster
from conftest import ready_count, settled_publish
from support.backlogs import PERSISTENT, assert_arrive, body, deliveries, fill
from support.cluster_traffic import move
from support.polling import until
from watched import Watched


def test_consumers_that_stop_reading_raise_no_alarm_and_miss_nothing(tmp_path):
    with contextlib.closing(Watched(tmp_path / "data", ["memory_high_watermark=128MiB"])) as node:
        node.start()
        consumers = [node.amqp(f"q{number}") for number in range(250)]
        for number, conn in enumerate(consumers):
            conn.call(1, "queue.bind", queue=f"q{number}", exchange="amq.fanout")
            conn.call(1, "basic.consume", queue=f"q{number}", no_ack=True)
        publisher = node.amqp(confirms=True)
        for number in range(1000):
            assert settled_publish(publisher, 1, "amq.fanout", "", body(number, 8000), PERSISTENT).name == "basic.ack"
        assert ready_count(publisher, 1, "q0") > 0, "the socket has taken all messages"
        assert_arrive(deliveries(consumers[0], 1000), range(1000), 8000)
        assert node.watermarks()["alarms"] == []


class BlockedPublishers:
    """Connects 100 publishers to the second node of a cluster, whose first node leads with a quota of 1 MiB."""

    def __init__(self, cluster, stack):
        leader, entry, _ = cluster
        move("/", leader)
        leader.api().put("queues/%2F/q", {"durable": True})
        leader.api().put("vhost-limits/%2F/max-bytes", {"value": 1 << 20})
        self.unsent = {}
        for _ in range(100):
            conn = rawamqp.Conn.open(entry.target())
            stack.callback(conn.abort)
            self.frames = bytes(conn.publish_frames(conn.channel(), "", "q", bytes(16000), PERSISTENT))
            conn.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
            conn.sock.setblocking(False)
            self.unsent[conn.sock] = b""
        self.fill_sockets()
        until(lambda: "has reached max-bytes" in leader.log, "the block")

    def fill_sockets(self):
        """Fails if a connection is closed. The wait is long enough for an entry node to decide that."""
        while writable := select.select([], self.unsent, [], 4)[1]:
            for sock in writable:
                data = self.unsent[sock] or self.frames
                self.unsent[sock] = data[sock.send(data):]


def test_blocked_publishers_raise_no_alarm_on_their_entry_node():
    with Cluster(3, ["memory_high_watermark=64MiB"]) as cluster, contextlib.ExitStack() as stack:
        BlockedPublishers(cluster, stack)
        assert not any("alarm raised" in node.log for node in cluster)


def test_blocked_publishers_stay_connected_and_raise_no_alarm_while_the_leader_moves():
    with Cluster(3, ["memory_high_watermark=256MiB"]) as cluster, contextlib.ExitStack() as stack:
        publishers = BlockedPublishers(cluster, stack)
        moved = stack.enter_context(ThreadPoolExecutor()).submit(move, "/", cluster[1])
        publishers.fill_sockets()
        moved.result()
        publishers.fill_sockets()
        assert not any("alarm raised" in node.log for node in cluster)


def test_a_worker_that_returns_every_message_raises_no_alarm(tmp_path):
    count = 800_000
    with contextlib.closing(Watched(tmp_path / "data", ["memory_high_watermark=128MiB"])) as node:
        node.start()
        conn = node.amqp()
        retries = {"x-delayed-retry-type": "all", "x-delayed-retry-min": 3_600_000}
        conn.call(1, "queue.declare", queue="q", durable=True, arguments=retries)
        fill(conn, "q", count, 8, PERSISTENT)
        conn.call(1, "basic.qos", prefetch_count=100)
        conn.send(1, "basic.consume", queue="q", nowait=True)

        def return_all():
            with contextlib.suppress(rawamqp.Timeout, OSError, EOFError, rawamqp.Closed):
                for _ in range(count // 100):
                    list(deliveries(conn, 100))
                    conn.send(1, "basic.nack", delivery_tag=0, multiple=True, requeue=True)

        threading.Thread(target=return_all, daemon=True).start()
        until(lambda: node.api().get("queues/%2F/q").get("limited_by") == "waiting-retries", "the limit")
        until(lambda: "wait for a retry" in str(node.api().get("doctor")["findings"]), "the finding")
        assert node.watermarks()["alarms"] == []
