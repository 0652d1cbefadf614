"""Dead letters are found, grouped by cause, and replayed without loss or duplicates."""

import concurrent.futures
import json
import os
import subprocess

import pytest

from mqtt_node import node  # noqa: F401
from support.messages import PERSISTENT, payloads, send, server, user  # noqa: F401

DEAD = "queues/%2F/dead"
GROUPS, REPLAY = f"{DEAD}/dead-letters", f"{DEAD}/replay"
TO_DEAD = {"x-dead-letter-exchange": "dlx", "x-dead-letter-routing-key": "failed"}


def declare(server, dead_arguments=None):
    """`orders` routes to `work`, which dead-letters to `dead`."""
    api = server.api()
    for name in "orders", "dlx":
        api.put(f"exchanges/%2F/{name}", {"type": "topic", "durable": True})
    for name, arguments in ("work", TO_DEAD), ("dead", dead_arguments or {}), ("audit", {}):
        api.put(f"queues/%2F/{name}", {"durable": True, "arguments": arguments})
    api.post("bindings/%2F/e/orders/q/work", {"routing_key": "order.#"})
    api.post("bindings/%2F/e/dlx/q/dead", {"routing_key": "failed"})
    return api


def ready(api, queue):
    return api.get(f"queues/%2F/{queue}")["messages_ready"]


def reject_all(api, until):
    expected = ready(api, "dead") + ready(api, "work")
    api.post("queues/%2F/work/get", {"count": 10_000, "ackmode": "reject_requeue_false", "truncate": 0})
    until(lambda: ready(api, "dead") == expected)


def fail(server, until, messages):
    send(server, "orders", messages)
    reject_all(server.api(), until)


def counts(result):
    return {key: value for key, value in result.items() if value and key != "refusals"}


def test_one_group_goes_back_and_the_others_are_untouched(server, until):
    api, large = declare(server), b"x" * 1_100_000
    keys = [f"order.{n}.paid" if n % 3 else "order.v2.new" for n in range(600)]
    fail(server, until, [(key, large if n == 301 else b"%d" % n, PERSISTENT) for n, key in enumerate(keys)])
    send(server, "", [("dead", b"not a dead letter", PERSISTENT)])
    api.post("bindings/%2F/e/orders/q/audit", {"routing_key": "#"})
    found, before = api.get(GROUPS), api.get(f"{DEAD}/messages", count=1000)
    assert (found["scanned"], found["next"]) == (601, None)
    sizes = [(one["cause"]["routing_key"], one["count"]) for one in found["groups"]]
    assert sizes == [("order.*.paid", 400), ("order.v2.new", 200)]
    paid = found["groups"][0]["cause"]
    assert paid == {"queue": "work", "reason": "rejected", "exchange": "orders", "routing_key": "order.*.paid"}
    expected = payloads(api, "dead", cause=json.dumps(paid))

    first = api.post(REPLAY, {"cause": paid, "count": 10})
    assert (first["replayed"], first["skipped"], first["remaining"]) == (10, 5, 591)
    rest = api.post(REPLAY, {"cause": paid, "after": first["next"]})
    assert counts(rest) == {"replayed": 390, "skipped": 196, "remaining": 201}
    server.crash()
    assert (payloads(api, "work"), payloads(api, "audit")) == (expected, [])
    # A crash can move an arrival to the next second, which also changes the ID.
    changing = dict.fromkeys(["message_count", "arrived_at", "id"])
    left = [one | changing for one in api.get(f"{DEAD}/messages", count=1000)]
    assert left == [one | changing for one in before if one["payload"] not in expected]
    [back] = api.get("queues/%2F/work/messages", count=1)
    headers = back["properties"]["headers"]
    assert (back["exchange"], back["routing_key"], headers["x-replay-count"]) == ("orders", "order.1.paid", 1)
    assert headers["x-death"] == before[1]["properties"]["headers"]["x-death"]


def test_chosen_messages_go_through_their_exchange_with_their_cc_keys(server, until):
    api = declare(server)
    fail(server, until, [("other", body, {"headers": {"CC": ["order.new"]}}) for body in (b"a", b"b", b"c")])
    api.post("bindings/%2F/e/orders/q/audit", {"routing_key": "other"})
    for replays in 1, 2:
        chosen = api.get(f"{DEAD}/messages", contains="b")[0]["id"]
        result = api.post(REPLAY, {"ids": [chosen, chosen, "999"], "to": "exchange"})
        assert counts(result) == {"replayed": 1, "skipped": 1, "remaining": 2}
        assert (payloads(api, "work"), payloads(api, "audit")) == (["b"], ["b"] * replays)
        reject_all(api, until)
        headers = api.get(f"{DEAD}/messages", contains="b")[0]["properties"]["headers"]
        assert (headers["x-replay-count"], headers["x-death"][0]["count"]) == (replays, replays + 1)


def test_messages_that_cannot_move_stay_as_they_are(node, until):
    server = node()
    api = declare(server)
    fail(server, until, [("order.new", body, None) for body in (b"a", b"b", b"c")])
    everything = {"to": "queue"}
    assert user(api, "blind", write=".*").request("POST", REPLAY, everything).status == 401
    limited = user(api, "limited", read="dead", write="^orders$")
    assert counts(limited.post(REPLAY, everything)) == {"denied": 3, "remaining": 3}
    api.put("policies/%2F/one", {"pattern": "^work$", "definition": {"max-length": 1}})
    assert counts(limited.post(REPLAY, {"to": "exchange"})) == {"replayed": 1, "refused": 2, "remaining": 2}
    assert payloads(api, "work") == ["a"]
    api.delete("queues/%2F/work")
    assert counts(api.post(REPLAY, everything)) == {"unroutable": 2, "remaining": 2}
    assert [(one["payload"], one["redelivered"]) for one in api.get(f"{DEAD}/messages")] == [("b", False), ("c", False)]
    api.delete("policies/%2F/one")
    api.put("queues/%2F/work")
    command = [os.environ["INTEROP_BINARY"], "ctl", "--data-dir", server.data, "replay_queue", "dead", "--to", "queue"]
    assert "2 replayed, 0 remain" in subprocess.check_output(command, text=True, timeout=60)


def test_a_message_that_fails_again_is_replayed_once(server, until):
    api = declare(server, {"x-max-priority": 3})
    api.put("policies/%2F/ttl", {"pattern": "^work$", "definition": {"message-ttl": 0}})
    send(server, "orders", [("order.new", b"x", {"priority": n % 3}) for n in range(30)])
    until(lambda: ready(api, "dead") == 30)
    result = api.post(REPLAY, {"to": "queue", "count": 7})
    while "next" in result:
        result = api.post(REPLAY, {"count": 7, "after": result["next"]})
    until(lambda: ready(api, "dead") == 30)
    assert len(payloads(api, "dead", header="x-replay-count=1")) == 30
    assert api.get(GROUPS)["groups"][0]["failed_again"] == 30


@pytest.mark.parametrize("arguments", [{}, {"x-group-header": "g"}], ids=str)
def test_two_replays_and_a_reader_never_take_the_same_message(server, until, arguments):
    api, sent = declare(server, arguments), [str(number) for number in range(1500)]
    fail(server, until, [("order.new", body.encode(), {"delivery_mode": 1 + len(body) % 2, "headers": {"g": body[-1]}})
                         for body in sent])
    taken = []
    with concurrent.futures.ThreadPoolExecutor() as pool:
        replays = [pool.submit(api.post, REPLAY, {"to": to}) for to in ("queue", "exchange")]
        while got := api.post(f"{DEAD}/get", {"count": 3, "ackmode": "ack_requeue_false"}):
            taken += [one["payload"] for one in got]
    moved = payloads(api, "work")
    assert sum(replay.result()["replayed"] for replay in replays) == len(moved)
    assert sorted(taken + moved, key=int) == sent


def test_queues_that_hold_or_receive_dead_letters_are_listed(server, until):
    api = declare(server)

    def listed(who=api):
        return [(one["name"], one["sources"], one["has_dead_letters"]) for one in who.get("dead-letter-queues")]

    assert listed() == [("dead", 1, False)]
    fail(server, until, [("order.new", b"x", PERSISTENT)])
    forged = {"x-death": [{"queue": "work", "reason": "rejected", "exchange": "", "routing-keys": ["work"]}]}
    send(server, "", [("audit", b"y", {**PERSISTENT, "headers": forged})] * 2 + [("work", b"z", PERSISTENT)])
    api.put("vhosts/other")
    server.crash()
    assert listed() == [("audit", 0, True), ("dead", 1, True)]
    assert api.get("dead-letter-queues/other") == []
    for name, from_clients in ("audit", 2), ("dead", 0):
        assert api.get(f"queues/%2F/{name}/dead-letters")["groups"][0]["from_clients"] == from_clients
    api.put("users/stranger", {"password": "pw", "tags": "management"})
    assert listed(api.as_user("stranger", "pw")) == []


def test_kill_9_in_the_middle_of_10000_loses_and_doubles_none(node, until):
    server, sent = node(segment_bytes=65536), [str(number) for number in range(10_000)]
    api = declare(server)
    fail(server, until, [("order.new", body.encode(), PERSISTENT) for body in sent])
    # The moves fill some 50 segments, each with its own sync, so the 20th sync is in the middle on any machine.
    with server.fault("fdatasync", "signal=KILL:when=20"), pytest.raises(ConnectionError):
        api.post(REPLAY, {"to": "queue"})
    server.crash()
    moved = ready(api, "work")
    print("moved before the kill:", moved)
    assert 0 < moved < len(sent)
    assert payloads(api, "work") + payloads(api, "dead") == sent
    assert counts(api.post(REPLAY, {"to": "queue"})) == {"replayed": len(sent) - moved}
    server.crash()
    assert payloads(api, "work", header="x-replay-count=1") == sent
    assert (ready(api, "work"), ready(api, "dead")) == (len(sent), 0)
