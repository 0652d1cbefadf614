"""A transaction is one record. One that is longer than a segment needs a file of its own, which a nearly full disk
may not have room for."""

import contextlib
import os

import rawamqp
from conftest import declare, put, ready_count
from mqtt_node import Node
from test_full_disk import PERSISTENT, small_disk  # noqa: F401

MIB = 1 << 20
BODY = bytes(MIB // 16)


def commits(conn, count):
    channel = conn.channel()
    conn.call(channel, "tx.select")
    for _ in range(count):
        conn.publish(channel, "", "q", BODY, PERSISTENT)
    try:
        conn.call(channel, "tx.commit")
    except rawamqp.ChannelClosed:
        return False
    return True


def test_it_is_refused_where_it_would_stall_the_writer(small_disk):  # noqa: F811
    with contextlib.closing(Node(small_disk / "data", ["disk_free_limit=0", "segment_bytes=1 MiB"])) as node:
        node.start()
        conn = node.amqp()
        declare(conn, conn.channel(), "q")
        disk = os.statvfs(small_disk)
        (small_disk / "filler").write_bytes(bytes(disk.f_bavail * disk.f_frsize - 7 * MIB))
        assert not commits(conn, 64)
        put(conn, "q", b"the writer goes on", props=PERSISTENT)
        (small_disk / "filler").unlink()
        assert commits(conn, 64)
        node.crash()
        conn = node.amqp()
        assert ready_count(conn, conn.channel(), "q") == 65
