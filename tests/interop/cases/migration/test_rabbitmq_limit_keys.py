"""Keys of rabbitmq.conf about limits, streams, stamps and logs."""

import os
import re
import socket
import struct
import time

import pika
import pytest

import management
import rawamqp1
import rawstream
from cluster import Cluster
from rawstream import pairs, string, strings
from support.config_files import Directory, printed, started
from support.polling import until

SENT_TIME = "x-opt-rabbitmq-sent-time"
PREDECLARED = 7
CONF = f"""
cluster_queue_limit = 5
cluster_exchange_limit = {2 * PREDECLARED + 3}
consumer_max_per_channel = 1
default_queue_type = stream
stream.heartbeat = 17
stream.initial_frame_max = 300
stream.max_super_stream_partitions = 2
stream.max_uncompressed_sub_entry_batch_size = 1000
message_interceptors.outgoing.timestamp.enabled = true
motd_file = motd
log.dir = logs
log.file = broker.log
log.file.rotation.date = $D0
log.connection.level = debug
log.exchange = true
log.exchange.level = warning
log.syslog = true
log.syslog.facility = local1
management.http_log_dir = logs
"""


@pytest.fixture(scope="module")
def syslog():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        sock.settimeout(60)
        yield sock


@pytest.fixture(scope="module")
def running(tmp_path_factory, syslog):
    here = Directory(tmp_path_factory.mktemp("limits"))
    here.write("motd", "Property of Shop\nHandle with care\n")
    (here.path / "logs").mkdir()
    here.write("logs/broker.log", "an old line\n")
    os.utime(here.path / "logs/broker.log", (0, time.time() - 2 * 86400))
    with started(here, CONF + f"log.syslog.port = {syslog.getsockname()[1]}\n") as one:
        yield one


@pytest.fixture
def server(running):
    """With a second virtual host. Everything that the test creates is deleted after it."""
    running.api.put("vhosts/other", {"default_queue_type": "classic"})
    yield running
    running.api.request("DELETE", "vhosts/other")
    for one in running.api.get("queues"):
        running.api.request("DELETE", f"queues/%2F/{one['name']}")
    running.api.request("DELETE", "exchanges/%2F/mine")


@pytest.fixture
def here(tmp_path):
    return Directory(tmp_path)


def stream_client(server):
    return rawstream.Client.open(("127.0.0.1", server.ports["stream"]))


def create_super_stream(client, count):
    keys = [str(key) for key in range(count)]
    client.call(rawstream.CREATE_SUPER, string("mine") + strings([f"mine-{key}" for key in keys]) + strings(keys)
                + pairs({}))


def test_every_key_is_applied(server):
    assert "has no effect" not in server.here.log()


def test_queues_are_limited_across_virtual_hosts(server):
    for number in range(4):
        server.api.put(f"queues/other/q{number}")
    with pytest.raises(rawstream.Refused):
        create_super_stream(stream_client(server), 2)
    with server.connect() as connection:
        channel = connection.channel()
        for _ in range(2):
            channel.queue_declare("last")
        with pytest.raises(pika.exceptions.ChannelClosedByBroker) as refused:
            channel.queue_declare("more")
        assert refused.value.args == (
            406, "PRECONDITION_FAILED - cannot declare queue 'more': queue limit in cluster (5) is reached")
        with pytest.raises(rawstream.Refused):
            stream_client(server).create("more")
        session = rawamqp1.Conn.open(("127.0.0.1", server.ports["amqp"])).session()
        assert session.manage("PUT", "/queues/more", {})[0] == 403
        server.api.delete("queues/other/q0")
        connection.channel().queue_declare("more")
        server.api.delete("vhosts/other")
        connection.channel().queue_declare("even-more")


def test_exchanges_are_limited_across_virtual_hosts(server):
    for name in ("a", "b", "b"):
        server.api.put(f"exchanges/other/{name}", {"type": "direct"})
    with server.connect() as connection:
        with pytest.raises(pika.exceptions.ChannelClosedByBroker) as refused:
            connection.channel().exchange_declare("mine")
        assert refused.value.args == (
            406, "PRECONDITION_FAILED - cannot declare exchange 'mine' in vhost '/': exchange limit of 17 is reached")
        with pytest.raises(rawstream.Refused):
            create_super_stream(stream_client(server), 1)
        server.api.delete("exchanges/other/a")
        connection.channel().exchange_declare("mine")


def test_too_many_consumers_close_the_connection(server):
    channel = server.connect().channel()
    channel.queue_declare("q")
    channel.basic_consume("q", print)
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker) as refused:
        channel.basic_consume("q", print)
    assert refused.value.args == (530, "NOT_ALLOWED - reached maximum (1) of consumers per channel")


def test_the_default_type_can_be_stream(server):
    assert [one["default_queue_type"] for one in server.api.get("vhosts")] == ["stream", "classic"]
    server.api.put("queues/%2F/durable", {"durable": True})
    server.api.put("queues/%2F/temporary", {"durable": True, "auto_delete": True})
    server.api.put("queues/other/before", {"durable": True})
    server.api.put("vhosts/other", {"default_queue_type": "stream"})
    server.api.post("definitions", {"queues": [{"vhost": "other", "name": "imported", "durable": True}]})
    assert {one["name"]: one["type"] for one in server.api.get("queues")} == {
        "durable": "stream", "temporary": "classic", "before": "classic", "imported": "stream"}


def test_the_stream_handshake_has_its_own_heartbeat_and_frame_limit(server):
    def connect():
        return rawstream.Client(socket.create_connection(("127.0.0.1", server.ports["stream"]), 60))

    client = connect()
    client.call(rawstream.PEER_PROPERTIES, pairs({}))
    client.call(rawstream.SASL_HANDSHAKE)
    client.call(rawstream.AUTHENTICATE, string("PLAIN") + rawstream.sized(b"\0guest\0guest"))
    assert struct.unpack(">II", client.expect(rawstream.TUNE))[1] == 17
    with pytest.raises(rawstream.Closed, match="limit of 300"):
        connect().call(rawstream.PEER_PROPERTIES, pairs({"product": "x" * 300}))


def test_partitions_and_batches_are_limited(server):
    client = stream_client(server)
    with pytest.raises(rawstream.Refused):
        create_super_stream(client, 3)
    assert server.api.request("PUT", "stream/super-streams/%2F/mine", {"partitions": 9}).status == 400
    create_super_stream(client, 2)
    client.declare_publisher("mine-0")
    assert client.publish_entries({1: rawstream.sub_batch([bytes(900)])}) == {rawstream.OK}
    assert client.publish_entries({2: rawstream.sub_batch([bytes(1000)])}) == {rawstream.PRECONDITION_FAILED}


def test_deliveries_carry_the_time_of_sending(server):
    forged = pika.BasicProperties(headers={SENT_TIME: 1, "own": "kept"})
    with server.connect() as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("q")
        for _ in range(2):
            channel.basic_publish("", "q", b"stored", forged)
        seen = [channel.basic_get("q", auto_ack=True)[1].headers]
        deliveries = channel.consume("q", auto_ack=True)
        seen.append(next(deliveries)[1].headers)
        channel.basic_publish("", "q", b"passing", forged)
        seen.append(next(deliveries)[1].headers)
    assert [(one[SENT_TIME] > 10**12, one["own"]) for one in seen] == [(True, "kept")] * 3
    session = rawamqp1.Conn.open(("127.0.0.1", server.ports["amqp"])).session()
    session.sender("/queues/q").publish(b"native")
    message = session.receiver("/queues/q").receive()
    assert (message.body, message.annotations[SENT_TIME] > 10**12) == (b"native", True)


def test_the_file_is_rotated_by_date_and_starts_with_the_message_of_the_day(server):
    logs = server.here.path / "logs"
    assert "an old line\n" in [path.read_text() for path in logs.glob("broker.log.*")]
    assert re.search(r"info  Property of Shop\n\S+ info  Handle with care\n", server.here.log())


def test_a_category_has_its_own_level(server):
    server.connect().close()
    until(lambda: " debug disconnected " in server.here.log())
    assert all("connection=" in line or "peer=" in line for line in server.here.log().splitlines() if " debug " in line)


def test_syslog_gets_the_log(running, syslog):
    first = syslog.recv(9000).decode()
    assert re.fullmatch(r"<142>\w{3} [ \d]\d \d\d:\d\d:\d\d \S+ rabbitmq-server\[\d+\]: info  Property of Shop", first)


def test_the_log_exchange_gets_lines_of_its_level(server):
    node = server.api.get("overview")["node"]
    with server.connect() as connection:
        channel = connection.channel()
        queue = channel.queue_declare("", exclusive=True).method.queue
        channel.queue_bind(queue, "amq.rabbitmq.log", "#")
        server.connect().close()
        management.Api("127.0.0.1", server.ports["http"], "stranger", "wrong").request("GET", "whoami")
        for method, properties, body in channel.consume(queue, auto_ack=True, inactivity_timeout=60):
            assert method.routing_key in ("warning", "error")
            if b"stranger" in body:
                assert (properties.content_type, properties.headers["node"]) == ("text/plain", node)
                break


def test_requests_are_logged_with_the_authenticated_user(server):
    server.api.request("GET", "whoami", headers={"User-Agent": 'a "b"'}, token="secret")
    management.Api("127.0.0.1", server.ports["http"], "forged", "wrong").request("GET", "nodes")
    log = "".join(path.read_text() for path in (server.here.path / "logs").glob("access.log*"))
    when = r"\[\d\d/\w{3}/\d{4}(:\d\d){3} \+0000\]"
    assert re.search(rf'(?m)^127.0.0.1 - guest {when} "GET /api/whoami HTTP/1.1" 200 [1-9]\d* "" "a \\"b\\""$', log)
    assert re.search(rf'(?m)^127.0.0.1 - - {when} "GET /api/nodes HTTP/1.1" 401 ', log)


@pytest.mark.parametrize(("conf", "variables", "file"), [
    ("", {"RABBITMQ_LOGS": "/logs/a.log"}, "/logs/a.log"),
    ("", {"RABBITMQ_LOGS": "a.log", "RABBITMQ_LOG_BASE": "/base"}, "/base/a.log"),
    ("log.file = b.log\nlog.dir = /dir", {"RABBITMQ_LOG_BASE": "/base"}, "/base/b.log"),
    ("log.file = b.log", {"RABBITMQ_LOGS": "/logs/a.log"}, "/logs/a.log"),
    ("", {"RABBITMQ_LOGS": "-", "RABBITMQ_LOG_BASE": "/base"}, ""),
])
def test_variables_name_the_log_file(here, conf, variables, file):
    assert printed(here, conf, **variables)["log_file"] == file


def test_syslog_over_tls_does_not_fall_back_to_udp(here):
    assert printed(here, "log.syslog = true\nlog.syslog.transport = tls")["log_syslog"] == []


@pytest.mark.parametrize(("conf", "advice"), [
    ("log.file.rotation.date = daily", "$D0"),
    ("log.syslog = true\nlog.syslog.facility = local9", "facility=local0"),
    ("log.queue.level = loud", "debug, info"),
    ("cluster_queue_limit = many", "a whole number"),
])
def test_an_invalid_value_stops_the_start(here, conf, advice):
    here.write("rabbitmq.conf", conf)
    done = here.run("--config", "rabbitmq.conf", "--print-config")
    assert done.returncode != 0
    assert advice in done.stderr


def test_a_cluster_shares_the_queue_limit_and_the_log_exchange():
    with Cluster(2, ["segment_bytes=1048576", "queues_max=2", "log_virtual_host=/"]) as cluster:
        leader = cluster.leader()
        [follower] = cluster.followers()
        api = leader.api()
        api.put("queues/%2F/log", {"durable": True})
        api.post("bindings/%2F/e/amq.rabbitmq.log/q/log", {"routing_key": "warning"})

        def logged_by():
            follower.api().put("log-level", {"level": "info"})
            messages = api.post("queues/%2F/log/get", {"count": 99, "ackmode": "ack_requeue_false", "encoding": "auto"})
            return [one["properties"]["headers"]["node"] for one in messages if "log level set" in one["payload"]]

        assert until(logged_by)[0] == follower.name
        # The node that leads fewer virtual hosts gets the new one.
        api.put("vhosts/other")
        cluster.leader("other")
        api.put("queues/other/last")

        def is_refused():
            answer = api.request("PUT", "queues/%2F/more", {})
            api.request("DELETE", "queues/%2F/more")
            return answer.status == 400 and "queue limit in cluster (2)" in answer.json["reason"]

        until(is_refused)
