"""Checks the history of a fault run. It imports nothing from the broker or the other tests.

    python3 tests/interop/faults/checker.py HISTORY

A history has one JSON object per line, in the order in which one process observed the events:

    kind       fields                                        meaning
    plan       destinations {protocol: [names]}, expiring    every message must reach all destinations of its protocol
               early_delivery                                a single node may deliver a message that it then loses
    send       protocol, publisher, number, connection, node recorded before the message is sent
    confirm    publisher, number, node                       basic.ack or PUBCOMP
    deliver    destination, publisher, number, redelivered   to a queue's consumer or an MQTT subscriber
               offset                                        if the destination is a stream
    drained    destination                                   the destination was emptied at the end of the run
    invoke     operation, register, write                    `write` is true (create), false (delete) or null (read)
    return     operation, value                              whether the object exists
    isolate    node                                          recorded after the node was cut off from all others
    reconnect  node                                          recorded before that ends
    fault      name
    backlog    vhost, count, leader, nodes                   transient messages 0 to count - 1 were confirmed
    remains    vhost, numbers                                what is left of them after the fault; null is a wrong body
    move       vhosts, successors, forced                    a planned move to one of these nodes
    killed     node                                          by SIGKILL, or at the deadline of another signal
    exited     node                                          it was stopped in order, and leads nothing afterwards
    outage     links, began, ended, injected                 these pairs of nodes had no contact between these seconds
    hold       queue, worker                                 a single active consumer got a message, which it keeps
    consuming  worker, queues                                the leader answered, and has not cancelled these consumers
    inspected                                                ends the scope of the eight kinds above

A message without a confirm, and an operation without a return, may take effect at any later time or never.
"""

import itertools
import json
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

Event = dict[str, Any]
# What a run must contain for the absence of violations to mean something.
PROGRESS_MIN = {"amqp confirms": 100, "mqtt confirms": 20, "ordered deliveries": 100, "topology reads": 10,
                "topology writes": 10, "faults": 1}
# A leader can be replaced after this time without a majority: cluster_node_timeout_ms, less two intervals of pings.
FAILURE_SECONDS = 0.8


class Violation(NamedTuple):
    kind: str
    detail: str


@dataclass(slots=True)
class Message:
    """Positions are line numbers in the history."""

    sent: int
    protocol: str
    publisher: str
    number: int
    connection: int
    node: str
    isolation: int | None  # The line at which its node was isolated, if it was at the time of sending.
    confirmed: int | None = None
    destinations: set[str] = field(default_factory=set)

    def __str__(self) -> str:
        return f"{self.publisher}:{self.number} (sent at line {self.sent})"

    def precedes(self, other: "Message") -> bool:
        """An unconfirmed message of an earlier connection may still be under way, and so has no fixed place."""
        confirmed_before = self.confirmed is not None and self.confirmed < other.sent
        return self.number < other.number and (self.connection == other.connection or confirmed_before)


@dataclass
class Episode:
    """What is known about the transient messages and single active consumers around one fault."""

    fault: str = "no fault"
    backlogs: dict[str, Event] = field(default_factory=dict)
    remains: dict[str, list[int | None]] = field(default_factory=dict)
    successors: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    forced: set[str] = field(default_factory=set)
    killed: set[str] = field(default_factory=set)
    outages: list[Event] = field(default_factory=list)
    exited: dict[str, int] = field(default_factory=dict)  # The number of outages before each node's exit.
    holders: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    # For each queue, the holders that were still consuming after its last new holder got the message.
    working: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))

    def cause_of_loss(self, vhost: str) -> str | None:
        """Returns the event that allows the loss of the virtual host's backlog, if there was one."""
        backlog = self.backlogs[vhost]
        leaders = {backlog["leader"], *self.successors[vhost]}
        if vhost in self.forced:
            return "a forced move"
        if leaders & self.killed:
            return "a leader's death"
        for cause, counts_stalls in ("a leader's pause or isolation", False), ("a leader's stall", True):
            for leader in leaders:
                outages = [each for each in self.outages[:self.exited.get(leader)] if each["injected"] or counts_stalls]
                if seconds_without_majority(leader, len(backlog["nodes"]), outages) >= FAILURE_SECONDS:
                    return cause
        return None


def seconds_without_majority(node: str, node_count: int, outages: list[Event]) -> float:
    """Returns the longest continuous time in which the node had no contact with a majority."""
    times = sorted({each[edge] for each in outages for edge in ("began", "ended")})
    longest = current = 0.0
    for start, end in itertools.pairwise(times):
        lost = {frozenset(link) for each in outages if each["began"] <= start < each["ended"]
                for link in each["links"] if node in link}
        current = current + end - start if 2 * len(lost) >= node_count else 0
        longest = max(longest, current)
    return longest


class Checker:
    def __init__(self, history: Iterable[Event]) -> None:
        self.violations: list[Violation] = []
        self.progress: Counter[str] = Counter()
        self.destinations: dict[str, list[str]] = {}
        self.expiring: set[str] = set()
        self.early_delivery = False
        self.drained: set[str] = set()
        self.messages: dict[tuple[str, int], Message] = {}
        self.isolated: dict[str, int] = {}
        self.newest: dict[tuple[str, str, int | None], Message] = {}
        self.offsets: dict[tuple[str, int], Message] = {}
        self.invoked: dict[int, Event] = {}
        self.registers: dict[str, list[tuple[int, Event]]] = defaultdict(list)
        self.episode = Episode()
        for self.line, event in enumerate(history, 1):
            getattr(self, f"_on_{event['kind']}")(event)
        self._check_destinations()
        self._check_registers()
        self._check_progress()

    def report(self, examples: int = 5) -> str:
        lines = [f"{name}: {count}" for name, count in sorted(self.progress.items())]
        for kind, count in Counter(violation.kind for violation in self.violations).items():
            lines.append(f"VIOLATION {kind}: {count}")
            lines += [f"  {each.detail}" for each in self.violations if each.kind == kind][:examples]
        return "\n".join(lines if self.violations else [*lines, "no violations"])

    def _found(self, kind: str, detail: str) -> None:
        self.violations.append(Violation(kind, detail))

    def _on_plan(self, event: Event) -> None:
        self.destinations, self.expiring = event["destinations"], set(event["expiring"])
        self.early_delivery = event["early_delivery"]

    def _on_fault(self, event: Event) -> None:
        self.progress["faults"] += 1
        self.episode.fault = event["name"]

    def _on_backlog(self, event: Event) -> None:
        self.episode.backlogs[event["vhost"]] = event
        self.episode.outages.clear()

    def _on_remains(self, event: Event) -> None:
        self.episode.remains[event["vhost"]] = event["numbers"]

    def _on_move(self, event: Event) -> None:
        for vhost in event["vhosts"]:
            self.episode.successors[vhost].update(event["successors"])
            if event["forced"]:
                self.episode.forced.add(vhost)

    def _on_killed(self, event: Event) -> None:
        self.episode.killed.add(event["node"])

    def _on_exited(self, event: Event) -> None:
        self.episode.exited[event["node"]] = len(self.episode.outages)

    def _on_outage(self, event: Event) -> None:
        self.episode.outages.append(event)

    def _on_hold(self, event: Event) -> None:
        queue, worker = event["queue"], event["worker"]
        if worker not in self.episode.holders[queue]:
            self.episode.holders[queue].add(worker)
            self.episode.working[queue].clear()

    def _on_consuming(self, event: Event) -> None:
        for queue in event["queues"]:
            if event["worker"] in self.episode.holders[queue]:
                self.episode.working[queue].add(event["worker"])

    def _on_inspected(self, _: Event) -> None:
        where = f"at line {self.line}, after {self.episode.fault}"
        for vhost, backlog in self.episode.backlogs.items():
            self._check_backlog(backlog, self.episode.remains[vhost], f"in virtual host {vhost} {where}")
        for queue, workers in self.episode.working.items():
            self.progress["single active consumers"] += bool(workers)
            if len(workers) > 1:
                self._found("two active consumers", f"{sorted(workers)} hold the message of {queue} {where}")
        self.episode = Episode()

    def _check_backlog(self, backlog: Event, numbers: list[int | None], where: str) -> None:
        sent = range(backlog["count"])
        cause = self.episode.cause_of_loss(backlog["vhost"])
        if numbers != [number for number in sent if number in numbers]:
            self._found("transient messages changed", f"{numbers} {where}")
        elif len(numbers) == len(sent):
            self.progress[f"transient backlogs kept {f'despite {cause}' if cause else 'as required'}"] += 1
        elif cause:
            self.progress[f"transient backlogs lost after {cause}"] += 1
        else:
            self._found("transient message lost", f"{len(numbers)} of {len(sent)} remain {where}")

    def _on_isolate(self, event: Event) -> None:
        self.isolated[event["node"]] = self.line
        self.progress["isolations"] += 1

    def _on_reconnect(self, event: Event) -> None:
        del self.isolated[event["node"]]

    def _on_drained(self, event: Event) -> None:
        self.drained.add(event["destination"])

    def _on_send(self, event: Event) -> None:
        message = Message(self.line, event["protocol"], event["publisher"], event["number"], event["connection"],
                          event["node"], self.isolated.get(event["node"]))
        self.messages[message.publisher, message.number] = message
        self.progress["sends to an isolated node"] += message.isolation is not None

    def _on_confirm(self, event: Event) -> None:
        message = self.messages[event["publisher"], event["number"]]
        message.confirmed = self.line
        self.progress[f"{message.protocol} confirms"] += 1
        if message.isolation and event["node"] == message.node and self.isolated.get(message.node) == message.isolation:
            self._found("confirm from a minority", f"{message} by {message.node} at line {self.line}")

    def _on_deliver(self, event: Event) -> None:
        destination, message = event["destination"], self.messages.get((event["publisher"], event["number"]))
        if message is None or destination not in self.destinations[message.protocol]:
            self._found("phantom delivery", f"{event} at line {self.line}")
            return
        if event.get("offset") is not None:
            self._check_offset(destination, event["offset"], message)
        if destination not in message.destinations:
            message.destinations.add(destination)
            if not event["redelivered"]:  # Otherwise its first delivery was lost with a connection.
                self._check_order(destination, message)
        elif message.protocol == "mqtt":
            self._found("doubled QoS 2 message", f"{message} to {destination} at line {self.line}")
        else:
            self.progress["repeated deliveries"] += 1

    def _check_offset(self, stream: str, offset: int, message: Message) -> None:
        self.progress["stream deliveries"] += 1
        known = self.offsets.get((stream, offset))
        if known is None and stream in message.destinations:
            self._found("doubled in a stream", f"{message} again at offset {offset} of {stream} at line {self.line}")
        elif known is not None and known is not message:
            self._found("offset reused", f"{offset} of {stream} for {known} and {message} at line {self.line}")
        self.offsets[stream, offset] = message

    def _check_order(self, destination: str, message: Message) -> None:
        """Compares with the highest number delivered so far from its publisher, and from its connection."""
        self.progress["ordered deliveries"] += 1
        overtaken_by = None
        for connection in (None, message.connection):
            key = (destination, message.publisher, connection)
            newest = self.newest.setdefault(key, message)
            if message.precedes(newest):
                overtaken_by = newest
            elif message.number > newest.number:
                self.newest[key] = message
        if overtaken_by:
            self._found("reordering", f"{message} after {overtaken_by} in {destination} at line {self.line}")

    def _on_invoke(self, event: Event) -> None:
        self.invoked[event["operation"]] = event
        self.registers[event["register"]].append((self.line, event))

    def _on_return(self, event: Event) -> None:
        invoke = self.invoked[event["operation"]]
        self.registers[invoke["register"]].append((self.line, event))
        self.progress["topology reads" if invoke["write"] is None else "topology writes"] += 1

    def _check_destinations(self) -> None:
        for message in self.messages.values():
            missing = (set(self.destinations[message.protocol]) & self.drained) - message.destinations
            if not missing or (self.early_delivery and not message.confirmed):
                continue
            if not message.destinations:
                if message.confirmed:
                    self._found("confirmed message lost", f"{message}, confirmed at line {message.confirmed}")
            elif missing <= self.expiring:
                self._found("expired early", f"{message} is missing only from {sorted(missing)}")
            else:
                self._found("half fan-out", f"{message} is missing from {sorted(missing)}")

    def _check_registers(self) -> None:
        for name, events in self.registers.items():
            if line := first_impossible_return(events):
                self._found("non-linearizable topology", f"no order of operations on {name} explains line {line}")

    def _check_progress(self) -> None:
        needed = PROGRESS_MIN | ({"sends to an isolated node": 1} if self.progress["isolations"] else {})
        needed |= {"stream confirms": 20, "stream deliveries": 100} if "stream" in self.destinations else {}
        for name, least in needed.items():
            if self.progress[name] < least:
                self._found("too little progress", f"{self.progress[name]} {name}; at least {least} are needed")
        for name in sorted({name for names in self.destinations.values() for name in names} - self.drained):
            self._found("too little progress", f"{name} was not drained, so its losses are unknown")


class State(NamedTuple):
    """One way in which a register's operations so far can have taken effect."""

    exists: bool
    applied: frozenset[int]  # Operations that have taken effect but not yet returned.
    creations: int  # Unanswered writes that have taken effect.
    deletions: int


def first_impossible_return(events: list[tuple[int, Event]]) -> int | None:
    """The line at which a register, initially false, stops being linearizable."""
    results = {event["operation"]: event["value"] for _, event in events if event["kind"] == "return"}
    pending: dict[int, tuple[bool, bool]] = {}  # Whether the operation writes, and its value.
    unanswered: Counter[bool | None] = Counter()
    states = {State(False, frozenset(), 0, 0)}
    for line, event in events:
        operation = event["operation"]
        if event["kind"] == "return":
            states = _cheapest({state._replace(applied=state.applied - {operation})
                                for state in _reachable(states, pending, unanswered) if operation in state.applied})
            del pending[operation]
            if not states:
                return line
        elif operation not in results:
            unanswered[event["write"]] += 1
        else:
            writes = event["write"] is not None
            pending[operation] = (writes, event["write"] if writes else results[operation])
    return None


def _reachable(states: set[State], pending: dict[int, tuple[bool, bool]],
               unanswered: Counter[bool | None]) -> set[State]:
    def successors(state: State) -> Iterator[State]:
        for operation, (writes, value) in pending.items():
            if operation not in state.applied and (writes or value == state.exists):
                yield state._replace(exists=value, applied=state.applied | {operation})
        if state.exists and state.deletions < unanswered[False]:
            yield state._replace(exists=False, deletions=state.deletions + 1)
        if not state.exists and state.creations < unanswered[True]:
            yield state._replace(exists=True, creations=state.creations + 1)

    found, newest = set(states), states
    while newest:
        newest = {successor for state in newest for successor in successors(state)} - found
        found |= newest
    return found


def _cheapest(states: set[State]) -> set[State]:
    """Drops each state that differs from another only in having used more unanswered writes."""
    kept: list[State] = []
    for state in sorted(states, key=lambda state: state.creations + state.deletions):
        if not any(other[:2] == state[:2] and other.creations <= state.creations and other.deletions <= state.deletions
                   for other in kept):
            kept.append(state)
    return set(kept)


def check_file(path: str) -> Checker:
    with open(path) as lines:
        return Checker(map(json.loads, lines))


if __name__ == "__main__":
    checker = check_file(sys.argv[1])
    print(checker.report())
    sys.exit(bool(checker.violations))
