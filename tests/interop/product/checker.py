"""Checks a history of the product test. It imports nothing from the broker or from the rest of the test.

    python3 checker.py HISTORY

A history has one JSON event on each line, in the order in which they occurred:

    plan       places (name, kind, site, vhost), routes (via, source, target)     the routes form trees
    send       message, place, checksum, persistent, retain                       before it is sent; never repeated
    confirm    message
    deliver    place, message, checksum                                           a client has received it
               rejected                                                           the client then rejects it
               first                                                              it is not marked as redelivered
               position                                                           its offset, or its document's _id
               inspection                                                         the inspection that received it
    inspect    inspection, place                                                  an inspection begins
    inspected  inspection, listed_before, shown, listed_after, received           what it saw, in this order
    series     place, count, total                                                what a collection's series counted
               readings, earlier                                                  all readings, and how many are older
    backup     site                                                               before the backup begins
    restore    site, one_instant                                                  the site's nodes have ended
    note       text                                                               ignored
"""

import json
import sys
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import Any

Event = dict[str, Any]
ROUTERS = {"exchange", "delayed", "topic"}
KEEPERS = {"stream", "collection", "retained"}  # Reading removes nothing from these.
ALWAYS_ON_DISK = {"quorum", "stream", "collection", "delayed"}
DIRECT = {"binding", "subscription", "rule", "retain"}  # The routes that a confirm covers.
LINKS = {"shovel", "federation", "bridge"}
REPEATING = {"bridge", "retain", "copy", "export"}  # An operator repeats a copy whose outcome is unknown.
EXAMPLES_MAX = 5


@dataclass
class Message:
    name: str
    place: str
    checksum: str
    persistent: bool
    retain: bool
    sent_at: int
    confirmed_at: int | None = None


@dataclass
class Restore:
    site: str
    one_instant: bool
    backup_at: int
    at: int


@dataclass
class Inspection:
    place: str
    began_at: int
    messages: Counter[str] = field(default_factory=Counter)


class Checker:
    def __init__(self) -> None:
        self.now = 0
        self.places: dict[str, Event] = {}
        self.leaving: dict[str, list[Event]] = defaultdict(list)
        self.arriving: dict[str, Event] = {}
        self.messages: dict[str, Message] = {}
        self.accepted: set[tuple[str, str]] = set()
        self.first_deliveries: Counter[tuple[str, str]] = Counter()
        self.positions: dict[tuple[str, int], str] = {}
        self.inspections: dict[int, Inspection] = {}
        self.latest: dict[str, Inspection] = {}  # The last complete inspection of each place.
        self.compared = 0
        self.backups: dict[str, int] = {}
        self.restores: list[Restore] = []
        self.found: list[tuple[str, str]] = []

    def feed(self, event: Event) -> None:
        self.now += 1
        if event["kind"] != "note":
            getattr(self, f"_{event['kind']}")(event)

    def violations(self) -> list[tuple[str, str]]:
        """For a history that has ended."""
        found = [*self.found, *self.losses()]
        for (place, name), count in self.first_deliveries.items():
            message = self.messages[name]
            if count > 1 and message.confirmed_at and self._is_direct(place) and self._is_exact(message, place):
                found.append(("duplicate", f"{place} delivered {name} {count} times without marking it as redelivered"))
        confirmed = {one.place for one in self.messages.values() if one.confirmed_at}
        idle = [place for place in self.places if place not in self.arriving and place not in confirmed]
        if idle or not self.compared:
            found.append(("too little progress", f"no confirm for {idle}; {self.compared} messages compared"))
        return found

    def losses(self) -> list[tuple[str, str]]:
        """The confirmed messages that are not accounted for yet."""
        return [("confirmed message lost", f"{message.name} is missing from {self._describe(place)}")
                for message in self.messages.values() if message.confirmed_at and not self._entered_too_late(message)
                for place in self._missing(message, message.place, message.persistent)]

    def report(self) -> str:
        confirmed = sum(1 for one in self.messages.values() if one.confirmed_at)
        lines = [f"{len(self.messages)} sent, {confirmed} confirmed, {self.compared} compared with the HTTP API"]
        by_kind = defaultdict(list)
        for kind, text in self.violations():
            by_kind[kind].append(text)
        for kind, texts in by_kind.items():
            lines += [f"VIOLATION {kind} ({len(texts)})", *(f"  {text}" for text in texts[:EXAMPLES_MAX])]
        return "\n".join(lines)

    def _plan(self, event: Event) -> None:
        self.places = {place["name"]: place for place in event["places"]}
        for route in event["routes"]:
            self.leaving[route["source"]].append(route)
            self.arriving[route["target"]] = route

    def _send(self, event: Event) -> None:
        self.messages[event["message"]] = Message(event["message"], event["place"], event["checksum"],
                                                  event["persistent"], event["retain"], self.now)

    def _confirm(self, event: Event) -> None:
        self.messages[event["message"]].confirmed_at = self.now

    def _backup(self, event: Event) -> None:
        self.backups[event["site"]] = self.now

    def _restore(self, event: Event) -> None:
        self.restores.append(Restore(event["site"], event["one_instant"], self.backups[event["site"]], self.now))

    def _inspect(self, event: Event) -> None:
        self.inspections[event["inspection"]] = Inspection(event["place"], self.now)

    def _deliver(self, event: Event) -> None:
        place, name = event["place"], event["message"]
        message, path = self.messages.get(name), self._path(place)
        if not message or message.place != (path[0]["source"] if path else place):
            self.found.append(("phantom delivery", f"{place} delivered {name}, which was not sent there"))
            return
        if event["checksum"] != message.checksum:
            self.found.append(("damaged message", f"{place} delivered {name} with a different body"))
        if not event.get("rejected"):
            self.accepted.add((place, name))
        self.first_deliveries[place, name] += bool(event.get("first"))
        if "position" in event:
            earlier = self.positions.setdefault((place, event["position"]), name)
            if earlier != name and not self._restored_since(self.messages[earlier], self.places[place]["site"]):
                self.found.append(("position reused", f"{place} had {earlier} and then {name} at {event['position']}"))
            self.positions[place, event["position"]] = name
        if "inspection" in event:
            copies = self.inspections[event["inspection"]].messages
            copies[name] += 1
            if copies[name] == 2 and self._is_exact(message, place):
                self.found.append(("duplicate", f"{self._describe(place)} holds {name} twice"))

    def _inspected(self, event: Event) -> None:
        inspection = self.inspections[event["inspection"]]
        place, shown, received = inspection.place, event["shown"], event["received"]
        self.latest[place] = inspection
        # A message that was confirmed for this place before the inspection, and then received, was there all the time.
        present = sum((self.messages[name].confirmed_at or self.now) < inspection.began_at
                      for name in inspection.messages) if self._is_direct(place) else 0
        if not present <= event["listed_before"] <= event["listed_after"] <= len(received):
            self.found.append(("wrong count", f"{place} was listed with {event['listed_before']} and then "
                               f"{event['listed_after']} messages; a consumer got {len(received)}, of which at least "
                               f"{present} were there before"))
        if shown is None:
            return
        self.compared += len(shown)
        if not event["listed_before"] <= len(shown) <= event["listed_after"]:
            self.found.append(("peek differs", f"{place} showed {len(shown)} messages, but was listed with "
                               f"{event['listed_before']} before and {event['listed_after']} after"))
        if self.places[place]["kind"] == "retained":  # These have no order.
            wrong = [(one, "no such message") for one in shown if one not in received]
        else:
            wrong = [(one, other) for one, other in zip(shown, received, strict=False) if one != other]
        self.found += [("peek differs", f"{place} showed [{one}], but a consumer got [{other}]")
                       for one, other in wrong[:1]]

    def _series(self, event: Event) -> None:
        count, readings = event["count"], event["readings"]
        if not event["earlier"] <= count <= len(readings) or event["total"] != sum(readings[:count]):
            self.found.append(("wrong series", f"{event['place']} counted {count} readings with the sum "
                               f"{event['total']}, but stored {readings}, and {event['earlier']} of them earlier"))

    def _missing(self, message: Message, place: str, on_disk: bool) -> list[str]:
        """The places from this one on that must have had the message, and did not."""
        kind, routes = self.places[place]["kind"], self.leaving[place]
        on_disk = on_disk or kind in ALWAYS_ON_DISK
        if kind == "subscriber" or kind == "retained" and not message.retain:
            return []
        if kind in KEEPERS:
            here = [] if place in self.latest and message.name in self.latest[place].messages else [place]
        elif kind in ROUTERS:
            here = []
        elif not on_disk or (place, message.name) in self.accepted:
            return []
        else:
            here = [] if routes else [place]
        return here + [one for route in routes if on_disk or route["via"] in DIRECT
                       if not self._crossed_too_late(message, route)
                       for one in self._missing(message, route["target"], on_disk)]

    def _restored_since(self, message: Message, site: str) -> list[Restore]:
        return [one for one in self.restores if one.site == site and message.sent_at < one.at]

    def _entered_too_late(self, message: Message) -> bool:
        """Whether it was published between a backup and its restore."""
        return any((message.confirmed_at or 0) > one.backup_at
                   for one in self._restored_since(message, self.places[message.place]["site"]))

    def _crossed_too_late(self, message: Message, route: Event) -> bool:
        """Whether a link may have moved it to a target that was then restored to an earlier time than the source."""
        source, target = self.places[route["source"]], self.places[route["target"]]
        return any(source["site"] != target["site"] or source["vhost"] != target["vhost"] and not one.one_instant
                   for one in self._restored_since(message, target["site"]))

    def _path(self, place: str) -> list[Event]:
        route = self.arriving.get(place)
        return [*self._path(route["source"]), route] if route else []

    def _is_direct(self, place: str) -> bool:
        return all(route["via"] in DIRECT for route in self._path(place))

    def _is_exact(self, message: Message, place: str) -> bool:
        """Whether the manual promises that the message arrives there at most once."""
        on_disk = message.persistent
        for route in self._path(place):
            source = self.places[route["source"]]
            on_disk = on_disk or source["kind"] in ALWAYS_ON_DISK
            if route["via"] in REPEATING or self._restored_since(message, source["site"]):
                return False
            if route["via"] in LINKS and not on_disk:
                return False
        return not self._restored_since(message, self.places[place]["site"])

    def _describe(self, place: str) -> str:
        return "".join(f"{route['source']} -{route['via']}-> " for route in self._path(place)) + place


def check(events: list[Event]) -> Checker:
    checker = Checker()
    for event in events:
        checker.feed(event)
    return checker


if __name__ == "__main__":
    with open(sys.argv[1]) as history:
        result = check([json.loads(line) for line in history])
    print(result.report())
    sys.exit(bool(result.violations()))
