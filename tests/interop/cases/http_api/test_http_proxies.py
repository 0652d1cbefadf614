"""The API and MQTT over WebSocket on one port, directly and behind nginx."""

import pytest

import management
from mqtt_node import node  # noqa: F401
from support import neighbours
from support.neighbours import log_in
from test_mqtt_websocket import REQUEST, Socket, connect_packet, frame


def test_nginx_with_pooled_connections(node, tmp_path):
    menzil = node()
    with neighbours.nginx(tmp_path, menzil.api().port) as (proxy, _):
        neighbours.check_proxy(proxy, menzil.api())
        # Differs: RabbitMQ takes the clients of a local proxy for loopback clients.
        assert management.Api(*proxy).request("GET", "whoami").status == 401
        assert [log_in(Socket(proxy)), log_in(Socket(proxy), "guest", "guest")] == [5, 5]


@pytest.mark.parametrize("path", ["/mqtt", "/mqtt/", "/ws", "/ws?token=1"])
def test_any_request_of_a_connection_can_upgrade(node, path):
    connection = node().api().connect()
    for target in ("/api/health/checks/is-in-service", "/api/overview"):
        connection.request("GET", target)
        connection.getresponse().read()
        assert connection.sock, "the connection is kept"
    client = Socket(None, path=path, sock=connection.sock)
    assert (client.status, log_in(client)) == (101, 0)


def test_frames_right_behind_the_request_are_kept(node):
    connection = node().api().connect()
    connection.connect()
    request = REQUEST.format(path="/ws", protocol="mqtt", more="", host="localhost").encode()
    connection.sock.sendall(request + frame(2, connect_packet("early")))
    received = b""
    while not received.endswith(b"\x20\x02\0\0"):
        more = connection.sock.recv(4096)
        assert more, received
        received += more


def test_other_paths_belong_to_the_api(node):
    api = node().api()
    assert Socket((api.host, api.port), path="/wss").status == 404


@pytest.mark.parametrize("options, cause", [
    ({"more": "Origin: null\r\n"}, "Origin is null"),
    ({"more": "Origin: http://app.localhost\r\n"}, "Origin is http://app.localhost"),
    ({"more": "Forwarded: for=192.0.2.1\r\n"}, "header forwarded"),
    ({"more": "X-Forwarded-For: 192.0.2.1\r\n"}, "header x-forwarded-for"),
    ({"host": "mq.example.com"}, "Host is mq.example.com"),
])
def test_the_log_says_why_a_client_is_not_local(node, until, options, cause):
    menzil = node()
    address = menzil.host, menzil.api().port
    assert [log_in(Socket(address, **options), *user) for user in ((), ("guest", "guest"))] == [5, 5]
    until(lambda: menzil.logged().count(cause) == 2, cause)
