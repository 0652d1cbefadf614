"""O09: a data folder that an earlier build wrote.

Those in ../folders are never made again. A release adds its own:
    PYTHONPATH=tests/interop python tests/interop/cases/test_o09_previous_release.py BINARY NAME
"""

import decimal
import pathlib
import sys
import tarfile

import pytest
from command_line import NO_PORTS, Ctl, menzil
from conftest import arrival, dead_letters_to, deaths, declare, get_all, put, settled_publish
from mqtt_node import Node

import broker as brokers
import rawamqp
import rawmqtt

FOLDERS = pathlib.Path(__file__).parent.parent / "folders"
LONG = "ğ" * 125
ODD = {"delivery_mode": 2, "headers": {
    **{tag: rawamqp.V(tag, 7) for tag in "bBsuIilfdT"}, "x": rawamqp.V("x", b"\0\xff"),
    "D": decimal.Decimal("1.25"), "nested": [None, True, {"": []}],
}}
LARGE = bytes(range(256)) * 300
LAST = b"the last record"
PARTS = ("chkpt", "tail")  # the same once before a checkpoint, and once in the log alone


def fill(server, part):
    conn = rawamqp.Conn.open(rawamqp.Target(server.host, server.port))
    channel = conn.channel()
    conn.call(channel, "confirm.select")
    declare(conn, channel, f"dead-{part}")
    declare(conn, channel, LONG + part, arguments=dead_letters_to(f"dead-{part}"))
    put(conn, LONG + part, b"rejected", b"unacked", LARGE, props=ODD)
    rejected = conn.call(channel, "basic.get", queue=LONG + part)
    conn.send(channel, "basic.reject", delivery_tag=rejected.delivery_tag, requeue=False)
    conn.call(channel, "basic.get", queue=LONG + part)
    device = rawmqtt.Client.connect(server.host, server.mqtt_port, part, clean=False)
    device.subscribe((part, 1))
    device.disconnect()
    rawmqtt.Client.connect(server.host, server.mqtt_port).publish(part, b"retained", 1, retain=True)
    declare(conn, channel, part)
    conn.call(channel, "exchange.declare", exchange=part, type="x-delayed-message", durable=True,
              arguments={"x-delayed-type": "fanout"})
    conn.call(channel, "queue.bind", queue=part, exchange=part)
    settled_publish(conn, channel, part, "", b"delayed", {"delivery_mode": 2, "headers": {"x-delay": 60_000}})
    return conn


def write(binary, name):
    """Killed in the end. What is delayed is due a minute later."""
    server = brokers.Menzil(binary, ["segment_bytes=65536"])
    server.fresh()
    conn = fill(server, PARTS[0])
    server.stop()
    server.start()
    conn = fill(server, PARTS[1])
    declare(conn, conn.channel(), "last")
    put(conn, "last", LAST, props=ODD)
    server.kill9()
    with tarfile.open(FOLDERS / f"{name}.tar.gz", "x:gz") as archive:
        for file in filter(pathlib.Path.is_file, sorted(server.data.iterdir())):
            archive.add(file, file.name)
    server.close()


@pytest.fixture(params=sorted(path.name for path in FOLDERS.glob("*.tar.gz")))
def server(request, tmp_path_factory):
    """On such a folder, not started yet."""
    one = Node(tmp_path_factory.mktemp("old"), ["segment_bytes=65536"])
    with tarfile.open(FOLDERS / request.param) as archive:
        for member in archive:
            (one.data / member.name).write_bytes(archive.extractfile(member).read())
    yield one
    one.kill9()
    one.close()


def check(server, until):
    conn = server.amqp()
    channel = conn.channel()
    for part in PARTS:
        unacked, large, dead, delayed = (
            arrival(conn, channel, queue, until) for queue in (LONG + part, LONG + part, f"dead-{part}", part))
        assert [one.body for one in (unacked, large, dead, delayed)] == [b"unacked", LARGE, b"rejected", b"delayed"]
        assert unacked.redelivered and deaths(dead) == [(LONG + part, "rejected", 1)]
        assert all(one.header_payload == rawamqp.encode_header(len(one.body), ODD) for one in (unacked, large))
        assert server.mqtt(part, clean=False, present=True).payloads(1) == [b"retained"]
        newcomer = server.mqtt()
        newcomer.subscribe((part, 0))
        assert newcomer.payloads(1) == [b"retained"]
    return get_all(conn, channel, "last")


def test_all_of_it_is_there_and_stays(server, until):
    server.start()
    Ctl(server)("add_user", "new", "secret")
    server.stop()
    server.start()
    assert check(server, until) == [LAST]


def test_a_torn_tail_is_cut_off_with_one_line(server, until):
    (segment,) = (path for path in server.data.glob("segment-*") if LAST in path.read_bytes())
    whole = segment.read_bytes()
    segment.write_bytes(whole[:whole.index(LAST) + 4].ljust(len(whole), b"\0"))
    server.start()
    assert check(server, until) == []
    assert server.log_tail(100).count("discarded an incomplete write") == 1


def test_a_newer_format_is_refused_untouched(server):
    (server.data / "format").write_text("menzil journal 99\n")
    before = {path: path.read_bytes() for path in server.data.iterdir()}
    assert "99" in menzil("server", "--data-dir", server.data, *NO_PORTS, code=1)
    assert {path: path.read_bytes() for path in server.data.iterdir()} == before


if __name__ == "__main__":
    write(*sys.argv[1:])
