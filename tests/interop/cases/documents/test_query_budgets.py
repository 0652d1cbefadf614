"""Queries and SQL stay within their limits inside one step, end with their client, and take turns."""

import contextlib
import select
import socket

import pytest

import costly_inputs as costly
import management
from costly_inputs import COLLECTION, SQL, add_user, begin, store
from mqtt_node import node  # noqa: F401


@pytest.fixture
def broker(node):
    one = node()
    yield one
    one.kill9()


@pytest.fixture
def running(broker, until):
    """Sends requests, and returns once the broker is working on them."""
    with contextlib.ExitStack() as opened:
        def _running(api, target, body, count=1):
            api.get("whoami")
            before = costly.cpu_seconds(broker)
            connections = [opened.enter_context(contextlib.closing(begin(api, target, body))) for _ in range(count)]
            until(lambda: costly.cpu_seconds(broker) > before + 0.7, "the work", limit=120)
            return connections

        yield _running


def answer(connection):
    connection.sock.settimeout(45)
    return management.Answer(connection.getresponse())


def refusal(api, target, body):
    with contextlib.closing(begin(api, target, body)) as connection:
        refused = answer(connection)
    assert refused.status == 400, refused
    return refused.json["reason"]


def test_one_function_call_is_limited(broker):
    api = add_user(broker, "nobody")
    assert "ltrim would compare 1000000 with 80001 bytes" in refusal(api, SQL, costly.QUADRATIC_SQL)
    long, short = "printf('%.*c', 1000000, 'a')", "printf('%.*c', 999, 'a')"
    for call in [f"trim({long}, {short})", f"rtrim({long}, {short})", f"unhex({long}, {short})", f"{long} LIKE {short}",
                 f"{long} LIKE {short} ESCAPE '!'", f"{long} GLOB {short}", f"instr({long}, {long})",
                 f"replace({long}, {long}, '')", f"json_patch('{{}}', {long})", f"jsonb_patch({long}, {long})"]:
        assert "shorten an argument" in refusal(api, SQL, {"query": f"SELECT {call}"}), call
    calls = ", ".join(["max(" + ", ".join(["random()"] * 100) + ")"] * 30)
    assert "function calls" in refusal(api, SQL, {"query": f"SELECT {calls}"})


def test_limited_functions_keep_their_results(broker):
    calls = {"ltrim('xxax', 'x')": "ax", "trim(12321, 1)": "232", "trim(NULL, 'x')": None, "instr('çab', 'b')": 3,
             "instr(x'0102', x'02')": 2, "replace('aba', 'a', '')": "b", "'Ab' LIKE 'a_'": 1, "'Ab' GLOB 'a*'": 0,
             "'a%' LIKE 'a!%' ESCAPE '!'": 1, "hex(unhex('01-02', '-'))": "0102", "trim('x', 'x')": "",
             "hex(rtrim(CAST(x'ff61' AS TEXT), 'a'))": "FF", "jsonb_patch('{}', '{\"a\":1}')": {"a": 1},
             "json_array(json_patch('{}', '{\"a\":1}'))": '[{"a":1}]'}
    assert broker.api().post(SQL, {"query": "SELECT " + ", ".join(calls)})["rows"] == [list(calls.values())]
    assert "malformed JSON" in refusal(broker.api(), SQL, {"query": "SELECT json_patch('{', '{}')"})


def test_one_regex_search_is_limited(broker):
    store(broker, costly.text_document(1_000_000))
    api, count = broker.api(), f"{COLLECTION}/count"
    assert "shorten the pattern" in refusal(api, count, costly.COSTLY_REGEX)
    assert api.post(count, {"filter": {"text": {"$regex": "aaa"}}}) == {"count": 1}
    assert "capture groups" in refusal(api, count, {"filter": {"text": {"$regex": "()" * 1000}}})


@pytest.mark.parametrize("verb, turns", [("export", 2), ("count", 4)])
def test_a_query_ends_with_its_client(broker, running, verb, turns):
    store(broker, costly.LONG_ARRAY)
    for connection in running(broker.api(), f"{COLLECTION}/{verb}", costly.COSTLY_FILTER, turns):
        connection.close()
    # It needs one of their turns, and would get 503 after waiting for 30 s.
    assert broker.api().request("POST", f"{COLLECTION}/{verb}", {}).status == 200


def test_a_client_that_only_stops_sending_gets_its_result(broker):
    with contextlib.closing(begin(broker.api(), SQL, {"query": "SELECT 1"})) as connection:
        connection.sock.shutdown(socket.SHUT_WR)
        assert answer(connection).json["rows"] == [[1]]


@pytest.mark.parametrize("change", [
    lambda api: api.delete("users/reader"),
    lambda api: api.put("permissions/%2F/reader", {"configure": "", "write": "", "read": "other"}),
], ids=["user", "permission"])
def test_a_query_ends_with_the_right_to_read(broker, running, change):
    store(broker, costly.LONG_ARRAY)
    api = add_user(broker, "reader", "costly")
    export, = running(api, f"{COLLECTION}/export", costly.COSTLY_FILTER)
    statement, = running(api, SQL, {"query": f"{costly.NUMBERS} SELECT count(*) FROM n, costly"})
    change(broker.api())
    assert (answer(statement).status, answer(export).status) == (401, 401)


def test_a_statement_ends_with_its_virtual_host(broker, running):
    api = broker.api()
    api.put("vhosts/other")
    statement, = running(api, "sql/other", costly.ENDLESS_SQL)
    api.delete("vhosts/other")
    assert "virtual host was deleted" in answer(statement).json["reason"]


def test_the_copies_of_unwind_count(broker):
    store(broker, costly.text_document(3_000_000))
    api, aggregate = broker.api(), f"{COLLECTION}/aggregate"
    assert "$unwind needs more than 64 MiB" in refusal(api, aggregate, costly.UNWINDS)
    assert api.post(aggregate, {"pipeline": [{"$unwind": "$a0"}, {"$unwind": "$a1"}, {"$count": "n"}]}) == [{"n": 4}]


def test_large_queries_need_room_below_the_memory_watermark(broker, until):
    store(broker, costly.text_document(1_000_000))
    api, aggregate = broker.api(), f"{COLLECTION}/aggregate"
    large = {"pipeline": [*costly.UNWINDS["pipeline"][:20], {"$limit": 1}, {"$count": "n"}]}
    assert api.post(aggregate, large) == [{"n": 1}]
    api.put("watermarks", {"memory_high_watermark": 0})
    until(lambda: api.get("nodes")[0]["mem_alarm"], "the alarm")
    refused = api.request("POST", aggregate, large)
    assert refused.status == 503 and "memory_high_watermark" in refused.json["reason"]
    assert len(api.post(f"{COLLECTION}/find")) == 1


def test_one_user_cannot_take_all_readers(broker, running):
    store(broker, {})
    statements = running(add_user(broker, "nobody"), SQL, costly.ENDLESS_SQL, 4)
    assert broker.api().post(f"{COLLECTION}/count") == {"count": 1}
    assert select.select([one.sock for one in statements], [], [], 0)[0] == []


def test_temporary_files_are_limited(broker):
    assert "128 MiB of temporary files" in refusal(add_user(broker, "nobody"), SQL, costly.SPILLING_SQL)
