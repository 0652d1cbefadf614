"""What `menzil bench` sends, as the broker under test sees it."""

import json
import os
import re
import subprocess

import pytest

from conftest import get_all

UUID = r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"


def bench(words):
    if not os.environ.get("INTEROP_BINARY"):
        pytest.skip("needs Menzil's binary")
    command = [os.environ["INTEROP_BINARY"], "bench", *words.split(), "--json", "--quiet"]
    return json.loads(subprocess.check_output(command, timeout=120))


@pytest.fixture
def amqp(target):
    return lambda words: bench(f"amqp --uri amqp://{target.user}:{target.password}@{target.host}:{target.port} {words}")


def leftovers(api):
    return [one["name"] for one in api.get("queues") + api.get("exchanges") if one["name"].startswith("bench.")]


def test_real_messages_all_differ_and_their_queue_has_limits(amqp, api, conn):
    # More than one write holds, so that the encoded messages are used again.
    amqp("--scenario real --consumers 0 --messages 400 --name real --keep")
    assert api.get("queues/%2F/real.0")["arguments"].items() >= {
        "x-max-length": 100_000_000, "x-overflow": "reject-publish", "x-message-ttl": 86_400_000,
        "x-dead-letter-exchange": "real.dlx"}.items()
    channel, ids = conn.channel(), set()
    for _ in range(400):
        message = conn.call(channel, "basic.get", queue="real.0", no_ack=True)
        props, headers = message.props, message.props["headers"].plain()
        assert (message.body, props["content_type"], props["delivery_mode"]) == (b"m" * 100, "application/json", 2)
        assert props["timestamp"] > 0
        assert re.fullmatch(UUID, props["message_id"]) and re.fullmatch(UUID, props["correlation_id"])
        assert re.fullmatch(r"00-[0-9a-f]{32}-[0-9a-f]{16}-01", headers["traceparent"])
        assert re.fullmatch(r"tenant-[0-9a-f]{4}", headers["tenant"]) and "event-type" in headers
        ids |= {props["message_id"], props["correlation_id"], headers["traceparent"]}
    assert (len(ids), get_all(conn, channel, "real.0")) == (1200, [])
    conn.call(channel, "queue.delete", queue="real.0")
    conn.call(channel, "exchange.delete", exchange="real.dlx")


def test_real_messages_combine_with_other_properties(amqp, api):
    [row] = amqp("--scenario real --exchange headers --bindings 5 --expiration 600000-900000 --check-order "
                 "--messages 500")
    assert (row["confirmed"], row["delivered"], leftovers(api)) == (500, 500, [])


def test_the_quiet_and_the_bulk_publisher_each_have_a_row(amqp, api):
    quiet, bulk = amqp("--scenario beside-bulk --size 1k --rate 1000 --warmup 0 --seconds 0.2")
    assert (quiet["scenario"], bulk["scenario"]) == ("beside-bulk: quiet", "beside-bulk: bulk")
    assert (quiet["load"], bulk["load"]) == ("100 B · persistent · 1→0 · window 1",
                                             "1024 B · persistent · 1→0 · window 1000 · 1000/s")
    assert quiet["published"] - quiet["confirmed"] in (0, 1)
    assert not leftovers(api)


def test_every_reader_of_a_stream_gets_all_messages(target):
    if not os.environ.get("STREAM_PORT"):
        pytest.skip("no stream listener for this broker: STREAM_PORT names one")
    rows = bench(f"stream --connect {target.host}:{os.environ['STREAM_PORT']} --messages 2050 --readers 3")
    assert [row["done"] for row in rows] == [2050, 6150]
