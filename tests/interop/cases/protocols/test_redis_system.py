"""The Redis bus with redis-cli, TLS and a slow disk."""

import subprocess

import pytest
import redis

from mqtt_fixtures import durable
from mqtt_node import node  # noqa: F401
from tls_fixtures import ANY_PORT, pki  # noqa: F401
from support.redis_bus import bus, connect, transact  # noqa: F401


@pytest.mark.parametrize("version", ["-2", "-3"])
def test_redis_cli_subscribes_and_publishes(bus, version):
    host, port = bus().place("resp")
    cli = ["redis-cli", "-h", host, "-p", str(port), version]
    with subprocess.Popen([*cli, "SUBSCRIBE", "a/b"], stdout=subprocess.PIPE, text=True) as subscriber:
        try:
            assert [subscriber.stdout.readline() for _ in range(3)] == ["subscribe\n", "a/b\n", "1\n"]
            login = ["--user", "guest", "--pass", "guest", "--no-auth-warning"]
            assert subprocess.check_output([*cli, *login, "PUBLISH", "a/b", "hi"], text=True, timeout=60) == "1\n"
            assert [subscriber.stdout.readline() for _ in range(3)] == ["message\n", "a/b\n", "hi\n"]
        finally:
            subscriber.kill()


def test_redis_py_connects_with_tls(node, pki):
    menzil = node(resp_tls=ANY_PORT, **pki.settings)
    assert redis.Redis("localhost", menzil.place("resp-tls")[1], ssl=True, ssl_ca_certs=str(pki.ca)).ping()


def test_the_reply_to_publish_waits_for_the_journal_and_keeps_its_place(bus):
    menzil = bus()
    session = menzil.mqtt("offline", **durable(5))
    session.subscribe(("kept", 1))
    session.disconnect()
    client = connect(menzil)
    with menzil.killed_behind_a_slow_disk():
        client.sock.sendall(b"PUBLISH kept 1\r\nPUBLISH nowhere 2\r\nPING\r\nPUBLISH kept 3\r\nQUIT\r\n")
        assert [client.read() for _ in range(5)] == [1, 0, "PONG", 1, "OK"]
    assert [one["client_id"] for one in menzil.api().get("mqtt/sessions")] == ["offline"]
    assert menzil.mqtt("offline", **durable(5)).payloads(2) == [b"1", b"3"]


def test_exec_waits_for_the_journal_and_pushes_follow_its_array(bus):
    menzil = bus()
    session = menzil.mqtt("offline", **durable(5))
    session.subscribe(("kept", 1))
    session.disconnect()
    client = connect(menzil)
    client.call("HELLO", "3")
    client.call("SUBSCRIBE", "kept", "own")
    client.read()
    with menzil.killed_behind_a_slow_disk():
        commands = ["PUBLISH", "own", "0"], ["PUBLISH", "kept", "1"], ["PING"], ["PUBLISH", "kept", "2"]
        assert transact(client, *commands)[1] == [1, 2, "PONG", 2]
        assert [client.read()[2] for _ in range(3)] == [b"0", b"1", b"2"]
    assert menzil.mqtt("offline", **durable(5)).payloads(2) == [b"1", b"2"]
