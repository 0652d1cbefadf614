"""Responses with messages are encoded in pieces, and count towards a budget until they are sent."""

import base64
import concurrent.futures
import contextlib
import json

import pytest

import costly_inputs as costly
import rawamqp
import rawstream
from cluster import Cluster
from conftest import put
from support.message_actions import act
from support.messages import payloads, user
from support.reader_budget import BINARY, EVICTED, MIB, readers, site  # noqa: F401


@contextlib.contextmanager
def growth_below(node, limit):
    costly.reset_peak(node)
    before = costly.peak_bytes(node)
    yield
    assert costly.peak_bytes(node) - before < limit


def test_a_payload_is_the_same_wherever_its_pieces_end(site):
    text = 'é€😀"\\\n\0a' * 30_000
    bodies = [text.encode(), text.encode() + b"\xf0\x9f", b"\xff" + text.encode(), b""]
    site.queue("q", *bodies)
    expected = [text, *(base64.b64encode(body).decode() for body in bodies[1:])]
    assert payloads(site.api, "q") == site.bodies("q") == expected
    assert payloads(site.api, "q", count=1, truncate=14 * 20_000) == [text[:8 * 20_000]]
    assert payloads(site.api, "q", count=1, truncate=3) == [base64.b64encode(bodies[0][:3]).decode()]


def test_a_search_finds_text_that_spans_chunks(site):
    text = "".join(map(str, range(150_000)))
    site.queue("q", text)
    for wanted, count in (text[100:700_000], 1), (text[130_000:270_000], 1), (text[100:700_000] + "x", 0):
        assert act(site.api, "delete-messages", "q", filter={"contains": wanted}, dry_run=True)["affected"] == count


def test_an_export_keeps_a_large_body_once(site, readers, until):
    site.queue("q", bytes(12 * MIB))
    with growth_below(site.node, 40 * MIB):
        readers.open(site.api, "queues/%2F/q/export")
        assert until(readers.read) == [200]


@pytest.mark.parametrize(("route", "body"), [
    ("export", None), ("messages?count=12", None), ("get", {"count": 12, "ackmode": "ack_requeue_true"})],
    ids=["export", "peek", "get"])
def test_the_slow_readers_of_one_user_keep_only_its_share(site, readers, until, route, body):
    site.queue("q", *[BINARY] * 12)
    site.queue("other", "a")
    ada = user(site.api, "ada", read=".*")
    # The first login hashes the password, which takes memory too.
    ada.get("whoami")
    with growth_below(site.node, 80 * MIB):
        readers.open(ada, f"queues/%2F/q/{route}", body, count=30)
        until(lambda: EVICTED in site.node.logged() or len(readers.read()) > 12)
        assert payloads(site.api, "other") == ["a"]
    assert set(readers.read()) == {200}


def test_searches_of_a_large_message_take_turns(site):
    for name in range(6):
        site.queue(f"q{name}", "first", bytes(16 * MIB))
    search = {"dry_run": True, "filter": {"contains": "x"}}
    with growth_below(site.node, 64 * MIB), concurrent.futures.ThreadPoolExecutor(12) as pool:
        results = pool.map(lambda number: act(site.api, "delete-messages", f"q{number % 6}", **search), range(12))
        assert [one["affected"] for one in results] == [0] * 12


def test_a_response_with_consumed_messages_is_not_ended_to_make_room(site, readers, until):
    site.queue("taken", BINARY * 27)
    site.queue("q", BINARY * 26)
    one, = site.api.get("queues/%2F/q/messages", truncate=0)
    take = {"count": 1, "ackmode": "ack_requeue_false"}
    with contextlib.closing(costly.begin(user(site.api, "ada", read=".*"), "queues/%2F/taken/get", take)) as taking:
        response = taking.getresponse()
        for name in "bob", "eve":
            readers.open(user(site.api, name, read=".*"), f"queues/%2F/q/messages/{one['id']}/body")
        until(lambda: readers.read() == [200, 200])
        assert payloads(site.api, "q", truncate=0) == [""]
        assert base64.b64decode(json.load(response)[0]["payload"]) == BINARY * 27
    assert site.node.logged().count(EVICTED) == 1


def test_a_get_whose_client_left_while_it_waited_removes_nothing(site, readers, until):
    site.queue("large", BINARY * 26)
    site.queue("q", "a")
    one, = site.api.get("queues/%2F/large/messages", truncate=0)
    readers.open(site.api, f"queues/%2F/large/messages/{one['id']}/body")
    until(readers.read)
    costly.begin(site.api, "queues/%2F/q/get", {"count": 1, "ackmode": "ack_requeue_false"}).close()
    until(lambda: EVICTED in site.node.logged())
    assert payloads(site.api, "q") == ["a"]


def test_slow_readers_on_a_follower_make_room_for_another_user(readers, until):
    with Cluster(settings=["memory_high_watermark=200 MiB"]) as cluster:
        leader, api = cluster.leader(), cluster.followers()[0].api()
        api.put("queues/%2F/q", {"durable": True})
        with rawamqp.Conn.open(leader.target()) as conn:
            put(conn, "q", BINARY * 26)
        one, = api.get("queues/%2F/q/messages", truncate=0)
        for name in "ada", "bob":
            readers.open(user(api, name, read=".*"), f"queues/%2F/q/messages/{one['id']}/body")
        until(lambda: readers.read() == [200, 200])
        assert payloads(api, "q", truncate=0) == [""]
        assert EVICTED in leader.log


def test_a_compressed_batch_is_read_once(site):
    """The cost is compared with that of the same messages in small batches."""
    def cpu_seconds(name, batch):
        costly.fill_stream(site.node, name, [rawstream.sub_batch([bytes(500)] * batch)] * (30_000 // batch))
        before = costly.cpu_seconds(site.node)
        assert act(site.api, "copy", name, to="to", dry_run=True)["affected"] == 30_000
        return costly.cpu_seconds(site.node) - before

    site.queue("to")
    assert cpu_seconds("large", 30_000) < 4 * cpu_seconds("small", 250) + 0.1
