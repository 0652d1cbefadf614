"""Drain and revive, and what a service manager hears."""

import os
import socket

import pytest
from command_line import Ctl
from conftest import declare, get_all, put
from mqtt_node import node  # noqa: F401

import rawamqp


def test_a_drain_sends_all_away_and_loses_nothing(node):
    server = node()
    ctl, conn, device = Ctl(server), server.amqp(), server.mqtt("device", 5)
    channel = conn.channel()
    declare(conn, channel, "work")
    server.api().put("maintenance", {"close_connections": False})
    ctl("check_in_service", code=69)
    assert ctl.json("status")["is_under_maintenance"] is True
    assert (server.knock(level=5).reason, server.knock(level=4).reason) == (0x88, 3)
    with pytest.raises(rawamqp.ConnectionClosed, match=r"320 .*maintenance mode"):
        server.amqp()
    put(conn, "work", b"held", props={"delivery_mode": 2})
    assert conn.call(channel, "basic.get", queue="work").body == b"held" and device.ping()

    server.api().put("maintenance")
    conn.expect_connection_close(320, "Node was put into maintenance mode")
    conn.abort()
    assert device.closed() == 0x8B
    ctl("drain", "--grace", 100)
    assert ctl.rows("list_connections") == []
    assert "maintenance mode" in ctl("publish", "routing_key=work", "payload=late", code=69)

    ctl("revive")
    ctl("check_in_service")
    conn = server.amqp()
    assert get_all(conn, conn.channel(), "work") == [b"held"] and server.knock().reason == 0
    conn.close()


def test_a_drain_names_the_other_server_and_a_restart_ends_it(node):
    server = node(mqtt_server_reference="other:1883")
    Ctl(server)("drain")
    refused = server.knock()
    assert refused.reason == 0x9C and b"other:1883" in refused.properties
    server.crash()
    assert server.knock().reason == 0


@pytest.mark.parametrize("is_abstract", [False, True])
def test_systemd_hears_of_the_start_and_the_stop(node, tmp_path_factory, monkeypatch, is_abstract):
    name = f"@menzil-{os.getpid()}" if is_abstract else str(tmp_path_factory.mktemp("n") / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("\0" + name[1:] if is_abstract else name)
        manager.settimeout(30)
        monkeypatch.setenv("NOTIFY_SOCKET", name)
        server = node()
        assert manager.recv(100) == b"READY=1"
        server.stop()
        assert manager.recv(100) == b"STOPPING=1"
