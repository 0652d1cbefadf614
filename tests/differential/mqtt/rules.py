"""When the events of a step are the same on both sides.

A rule takes one difference that is meant out of one client's events, mosquitto's (`theirs`) or Menzil's (`ours`),
and nothing else. README.md has the clause and the reason of each, by its name.
"""

import collections
import copy

Place = collections.namedtuple("Place", "theme steps client")
RULES = []


def judge(theme, steps, seen):
    """([(whose, theirs, ours)] that differ, the names of the rules that were needed)."""
    sides, found, met = [pooled(side) for side in copy.deepcopy(seen)], [], []
    for whose in sides[0]:
        theirs, ours = (side[whose] for side in sides)
        for one in RULES:
            if ordered(theirs) == ordered(ours):
                break
            before = copy.deepcopy((theirs, ours))
            one(Place(theme, steps, whose), theirs, ours)
            if (theirs, ours) != before:
                met.append(one.__name__.replace("_", " "))
        if ordered(theirs) != ordered(ours):
            found.append((whose, ordered(theirs), ordered(ours)))
    return found, met


def ordered(events):
    """Order counts among answers, and among messages of one topic and QoS (§4.6)."""
    return sorted(events, key=lambda event: (event.get("topic", ""), event.get("qos", 3)))


def pooled(side):
    """Which member gets a group's message is the server's choice (5.0 §4.8.2): such events count for the groups."""
    pool = []
    for events in side.values():
        for event in [event for event in events if event.get("group")]:
            events.remove(event)
            pool.append(event)
    return side | {"groups": sorted(pool, key=lambda event: event["group"])}


def rule(function):
    RULES.append(function)
    return function


def only(packet, events):
    return [event for event in ordered(events) if event["packet"] == packet]


def pairs(packet, theirs, ours):
    return zip(only(packet, theirs), only(packet, ours))


def earlier(place, verb):
    return [options for done, client, options in place.steps if (done, client) == (verb, place.client)]


def subscriptions(place):
    return [one for step in earlier(place, "subscribe") for one in step["filters"]]


def accept(packet, theirs, their_reason, ours, our_reason):
    for their, our in pairs(packet, theirs, ours):
        if (their["reason"], our["reason"]) == (their_reason, our_reason):
            their["reason"] = our_reason


@rule
def nobody_in_pubrec(_place, theirs, ours):
    accept("PUBREC", theirs, 0, ours, 0x10)


@rule
def retained_for_nobody(place, theirs, ours):
    if place.steps[-1][2].get("retain"):
        accept("PUBACK", theirs, 0x10, ours, 0)


@rule
def nobody_but_no_local(place, theirs, ours):
    if any(options & 4 for _, options in subscriptions(place)):
        accept("PUBACK", theirs, 0, ours, 0x10)


@rule
def nobody_but_qos_0_away(place, theirs, ours):
    last = {client: verb for verb, client, _ in place.steps if verb in ("connect", "leave", "mistake")}
    away = [place._replace(client=client) for client, verb in last.items() if verb != "connect"]
    if any(options & 3 == 0 for one in away for _, options in subscriptions(one)):
        accept("PUBACK", theirs, 0, ours, 0x10)


@rule
def alias_0(place, theirs, ours):
    if place.steps[-1][2].get("which") == "alias 0":
        accept("DISCONNECT", theirs, 0x82, ours, 0x94)


@rule
def identifier_not_found(place, theirs, ours):
    packet = {"stray PUBREC": "PUBREL", "stray PUBREL": "PUBCOMP"}.get(place.steps[-1][2].get("which"))
    accept(packet, theirs, 0, ours, 0x92)


@rule
def second_connect(place, theirs, _ours):
    if place.steps[-1][2].get("which") == "second CONNECT" and theirs == [{"packet": "close"}]:
        theirs.insert(0, {"packet": "DISCONNECT", "reason": 0x82})


@rule
def own_will(place, theirs, ours):
    def is_own(event):
        return event.get("payload", "").endswith(f"-will-of-{place.client}")

    if {"packet": "close"} in theirs:
        end = theirs.index({"packet": "close"})
        theirs[:end] = [event for event in theirs[:end] if not is_own(event)]
    if place.steps[-1][0] in ("connect", "answer"):
        theirs[:] = [event for event in theirs if not (is_own(event) and event.get("qos") == 0 and event not in ours)]
    first_times = [our["payload"] for our in only("PUBLISH", ours) if not our["dup"] and not our["again"]]
    for their in only("PUBLISH", theirs):
        if is_own(their) and their["payload"] in first_times:
            their.update(dup=False, again=False)


@rule
def one_copy(place, theirs, _ours):
    if place.theme != "overlaps" or place.steps[-1][0] == "subscribe":
        return
    first = {}
    for event in [event for event in theirs if "payload" in event]:
        kept = first.setdefault((event["packet"], event["payload"]), event)
        if kept is not event and event["packet"] == "PUBLISH":
            kept.update(qos=max(kept["qos"], event["qos"]), retain=kept["retain"] or event["retain"],
                        identifiers=sorted(kept["identifiers"] + event["identifiers"]))
    theirs[:] = [event for event in theirs if "payload" not in event] + list(first.values())


@rule
def all_that_match(place, theirs, ours):
    verb, client, _ = place.steps[-1]
    all_options = [options for _, options in subscriptions(place)]
    is_own = client == place.client and any(options & 4 for options in all_options)
    was_away = verb == "connect" and any(options & 3 == 0 for options in all_options)
    if place.theme == "overlaps" and verb != "subscribe" and (is_own or was_away):
        for their, our in pairs("PUBLISH", theirs, ours):
            if set(their["identifiers"]) <= set(our["identifiers"]):
                their.update(identifiers=our["identifiers"], retain=their["retain"] or was_away and our["retain"])


@rule
def identifiers_of_now(place, theirs, ours):
    named = [wanted for wanted, _ in subscriptions(place)]
    named += [wanted for step in earlier(place, "unsubscribe") for wanted in set(step["filters"]) if wanted in named]
    changes = place.theme != "overlaps" and len(set(named)) < len(named)
    if changes and place.steps[-1][0] in ("connect", "answer"):
        for their, our in pairs("PUBLISH", theirs, ours):
            their["identifiers"] = our["identifiers"]
