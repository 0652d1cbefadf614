"""The history checker of the fault test, on planted histories."""

import itertools
import random

import pytest

from faults import checker

QUEUES, SESSIONS = ["a", "b", "ttl"], ["s", "t"]


def plan(early_delivery=False):
    return {"kind": "plan", "destinations": {"amqp": QUEUES, "mqtt": SESSIONS}, "expiring": ["ttl"],
            "early_delivery": early_delivery}


def send(number, connection=1, node="n1", protocol="amqp", publisher="p"):
    return {"kind": "send", "protocol": protocol, "publisher": publisher, "number": number, "connection": connection,
            "node": node}


def confirm(number, node="n1", publisher="p"):
    return {"kind": "confirm", "publisher": publisher, "number": number, "node": node}


def deliver(number, destinations=QUEUES, redelivered=False, publisher="p"):
    return [{"kind": "deliver", "destination": destination, "publisher": publisher, "number": number,
             "redelivered": redelivered} for destination in destinations]


def at(offset, number):
    return deliver(number, ["a"])[0] | {"offset": offset}


def invoke(operation, write, register="r"):
    return {"kind": "invoke", "operation": operation, "register": register, "write": write}


def returns(operation, value):
    return {"kind": "return", "operation": operation, "value": value}


def write(operation, value, register="r"):
    return [invoke(operation, value, register), returns(operation, value)]


def read(operation, value, register="r"):
    return [invoke(operation, None, register), returns(operation, value)]


def backlog(remains, *events):
    return [{"kind": "backlog", "vhost": "/", "count": 2, "leader": "n1", "nodes": NODES}, *events,
            {"kind": "remains", "vhost": "/", "numbers": remains}, INSPECTED]


def killed(node):
    return {"kind": "killed", "node": node}


def cut(node, *others, began=0, ended=20):
    links = [(other, node) for other in others]
    return {"kind": "outage", "links": links, "began": began, "ended": ended, "injected": True}


def stall(node, **times):
    return cut(node, *set(NODES) - {node}, **times) | {"injected": False}


def move(vhost, forced=False):
    return {"kind": "move", "vhosts": [vhost], "successors": ["n2"], "forced": forced}


def hold(worker):
    return [{"kind": "hold", "queue": "q", "worker": worker}, consuming(worker, "q")]


def consuming(worker, *queues):
    return {"kind": "consuming", "worker": worker, "queues": queues}


NODES = ["n1", "n2", "n3"]
INSPECTED = {"kind": "inspected"}
ISOLATE, RECONNECT = {"kind": "isolate", "node": "n1"}, {"kind": "reconnect", "node": "n1"}
DRAINED = [{"kind": "drained", "destination": name} for name in QUEUES + SESSIONS]


def healthy():
    """Enough correct traffic to count as progress."""
    events = [{"kind": "fault", "name": "kill"}]
    for number in range(1, 101):
        for protocol, destinations in ("amqp", QUEUES), ("mqtt", SESSIONS):
            events += [send(number, protocol=protocol, publisher=protocol), confirm(number, publisher=protocol),
                       *deliver(number, destinations, publisher=protocol)]
        events += write(-2 * number, number % 2 == 0, "other") + read(-2 * number - 1, number % 2 == 0, "other")
    return events


def found(history):
    return {violation.kind for violation in checker.Checker(history).violations}


LEGAL = {
    "nothing more": [],
    "an unconfirmed message is absent": [send(1)],
    "an unconfirmed message is everywhere": [send(1), *deliver(1)],
    "an AMQP message is repeated": [send(1), send(2), *deliver(1), *deliver(2), *deliver(1)],
    "an offset is read again": [send(1), at(0, 1), *deliver(1, QUEUES[1:]), at(0, 1)],
    "a redelivery is late": [send(1), send(2), *deliver(2), *deliver(1, redelivered=True)],
    "an old connection's unconfirmed message is late": [send(1), send(2, connection=2), *deliver(2), *deliver(1)],
    "a confirm from before the partition is late": [send(1), ISOLATE, send(2), confirm(1), RECONNECT, *deliver(1)],
    "a confirm follows the partition": [ISOLATE, send(1), RECONNECT, confirm(1), *deliver(1)],
    "a confirm spans two partitions": [ISOLATE, send(1), RECONNECT, ISOLATE, confirm(1), *deliver(1)],
    "the majority confirms": [ISOLATE, send(1), send(2, node="n2"), confirm(2, node="n2"), *deliver(2)],
    "reads overlap a write": [invoke(1, True), *read(2, False), *read(3, True), returns(1, True)],
    "an unanswered write takes effect late": [invoke(1, True), *write(2, False), *read(3, False), *read(4, True)],
    "transient messages stay": backlog([0, 1]),
    "transient messages are lost with their leader": backlog([], killed("n1")),
    "transient messages are lost with an isolated leader": backlog([], cut("n1", "n2", "n3", ended=1)),
    "transient messages are lost with the last follower": backlog([], cut("n1", "n2"), stall("n3", began=19)),
    "transient messages are lost with a successor": backlog([], move("/"), stall("n2")),
    "transient messages are lost in a forced move": backlog([], move("/", forced=True)),
    "a worker gets its message again": [*hold("n1"), *hold("n1"), consuming("n2", "q"), INSPECTED],
    "a worker follows a closed one": [*hold("n1"), *hold("n2"), INSPECTED],
    "a worker follows a cancelled one": [*hold("n1"), *hold("n2"), consuming("n1"), INSPECTED],
}
ILLEGAL = [
    ("transient message lost", backlog([0])),
    ("transient message lost", backlog([], {"kind": "exited", "node": "n1"}, stall("n1"))),
    ("transient message lost", [stall("n1"), *backlog([])]),
    ("transient message lost", backlog([], killed("n2"), stall("n2"), cut("n1", "n2"))),
    ("transient message lost", backlog([], cut("n2", "n3"), stall("n3"))),
    ("transient message lost", backlog([], cut("n1", "n2", ended=5), stall("n3", began=5))),
    ("transient message lost", backlog([], cut("n1", "n2", "n3", ended=0.5), cut("n1", "n2", "n3", began=19.5))),
    ("transient message lost", backlog([], move("/"), stall("n3"))),
    ("transient message lost", backlog([], move("other", forced=True))),
    ("transient message lost", [*backlog([], killed("n1")), *backlog([])]),
    ("transient messages changed", backlog([1, 0])),
    ("transient messages changed", backlog([0, None])),
    ("transient messages changed", backlog([0, 0, 1], killed("n1"))),
    ("two active consumers", [*hold("n1"), *hold("n2"), consuming("n1", "q"), INSPECTED]),
    ("doubled in a stream", [send(1), at(0, 1), *deliver(1, QUEUES[1:]), at(1, 1)]),
    ("offset reused", [send(1), send(2), at(0, 1), at(0, 2), *deliver(1, QUEUES[1:]), *deliver(2, QUEUES[1:])]),
    ("confirmed message lost", [send(1), confirm(1)]),
    ("confirmed message lost", [send(1, protocol="mqtt"), confirm(1)]),
    ("phantom delivery", deliver(1, ["a"])),
    ("phantom delivery", [*deliver(1, ["a"]), send(1)]),
    ("phantom delivery", [send(1), *deliver(1, ["s"])]),
    ("half fan-out", [send(1), *deliver(1, ["a", "ttl"])]),
    ("half fan-out", [send(1, protocol="mqtt"), confirm(1), *deliver(1, ["s"])]),
    ("expired early", [send(1), confirm(1), *deliver(1, ["a", "b"])]),
    ("reordering", [send(1), send(2), *deliver(2), *deliver(1)]),
    ("reordering", [send(1), confirm(1), send(2, connection=2), *deliver(2), *deliver(1)]),
    ("reordering", [send(1), send(2), send(3, connection=2), *deliver(3), *deliver(2), *deliver(1)]),
    ("doubled QoS 2 message", [send(1, protocol="mqtt"), *deliver(1, SESSIONS), *deliver(1, ["t"])]),
    ("confirm from a minority", [ISOLATE, send(1), confirm(1), RECONNECT, *deliver(1)]),
    ("non-linearizable topology", read(1, True)),
    ("non-linearizable topology", [*write(1, True), *read(2, False)]),
    ("non-linearizable topology", [invoke(1, True), *read(2, True), *read(3, False), returns(1, True)]),
    ("non-linearizable topology", [invoke(1, True), *read(2, True), *write(3, False), *read(4, True)]),
    ("non-linearizable topology", [*read(1, True), invoke(2, True)]),
    ("too little progress", [ISOLATE, RECONNECT]),
]


@pytest.mark.parametrize("name", LEGAL)
def test_a_legal_history_passes(name):
    assert found([plan(), *healthy(), *LEGAL[name], *DRAINED]) == set()


@pytest.mark.parametrize("kind, events", ILLEGAL)
def test_a_planted_violation_is_found(kind, events):
    assert found([plan(), *healthy(), *events, *DRAINED]) == {kind}


def test_early_delivery_excuses_only_unconfirmed_messages():
    history = [plan(early_delivery=True), *healthy(), send(1), *deliver(1, ["a"])]
    assert found([*history, *DRAINED]) == set()
    assert found([*history, confirm(1), *DRAINED]) == {"half fan-out"}


def test_an_idle_or_unfinished_run_fails():
    assert found([plan(), *DRAINED]) == {"too little progress"}
    assert found([plan(), *healthy(), *DRAINED[1:]]) == {"too little progress"}


def linearizable_by_brute_force(events):
    position = {(event["kind"], event["operation"]): line for line, event in enumerate(events)}
    writes = {event["operation"]: event["write"] for event in events if event["kind"] == "invoke"}
    results = {event["operation"]: event["value"] for event in events if event["kind"] == "return"}

    def fits(order):
        exists = False
        for operation in order:
            if writes[operation] is not None:
                exists = writes[operation]
            elif results.get(operation, exists) != exists:
                return False
        return not any(position.get(("return", later), len(events)) < position["invoke", earlier]
                       for earlier, later in itertools.combinations(order, 2))

    return any(map(fits, itertools.permutations(writes)))


def test_the_register_check_agrees_with_brute_force():
    generator, outcomes = random.Random(1), set()
    for _ in range(500):
        timed = []
        for operation in range(5):
            value, began = generator.choice([True, False, None, None]), generator.random()
            timed.append((began, invoke(operation, value)))
            if generator.random() < 0.8:
                result = generator.random() < 0.5 if value is None else value
                timed.append((began + generator.random() / 3, returns(operation, result)))
        events = [event for _, event in sorted(timed, key=lambda pair: pair[0])]
        expected = linearizable_by_brute_force(events)
        assert (checker.first_impossible_return(list(enumerate(events, 1))) is None) == expected, events
        outcomes.add(expected)
    assert outcomes == {True, False}
