"""Chooses a topology from a seed: trees of places, joined by routes, each with publishers at its root."""

import random
from collections.abc import Collection
from dataclasses import dataclass, field

MAIN, REMOTE = "main", "remote"
VHOSTS = {MAIN: ["/", "other"], REMOTE: ["/"]}
QUEUES, EXCHANGES = ["classic", "quorum"], ["exchange", "delayed"]
ROUTERS = [*EXCHANGES, "topic"]
DEPTH_MAX = 3
# The kinds of place that each protocol can publish to.
ENTRANCES = {
    "amqp": [*QUEUES, "stream", "exchange", "delayed", "topic"],
    "amqp1": [*QUEUES, "stream", "exchange", "delayed"],
    "http": [*QUEUES, "stream", "exchange"],
    "mqtt": ["topic"],
    "redis": ["topic"],
    "stream": ["stream"],
    "stomp": [*QUEUES, "exchange", "topic"],
}
TOOLS = ["move", "copy", "export"]  # The routes along which an operator carries messages.
ANY_TARGET = ["classic", "classic", "quorum", "stream", "exchange", "topic"]
# For each kind of place, the routes that can leave it and the kinds that they lead to.
ROUTES = {
    "exchange": {"binding": [*QUEUES, "stream", "exchange"], "rule": ["collection"], "shovel": ANY_TARGET,
                 "federation": ["exchange"]},
    "topic": {"binding": [*QUEUES, "stream"], "subscription": ["session", "session", "subscriber"],
              "rule": ["collection"], "bridge": ["topic"]},
    "delayed": {"delay": [*QUEUES, "stream", "exchange"]},
    "stream": {"shovel": ANY_TARGET},
    **dict.fromkeys(QUEUES, {"reject": ANY_TARGET, "expiry": ANY_TARGET, "overflow": ANY_TARGET, "shovel": ANY_TARGET,
                             "federation": QUEUES, **dict.fromkeys(TOOLS, [*QUEUES, "stream"])}),
}
LINKS = {"shovel", "federation", "bridge"}
# A message crosses at most one of each, because both drop a message that returns to a site.
ONCE_PER_PATH = {"federation", "bridge"}


@dataclass
class Place:
    """A `topic` is a prefix of MQTT topics, and `retained` its retained messages. A `subscriber` is a Redis client,
    and `delayed` an exchange that delays messages."""

    name: str
    kind: str
    site: str
    vhost: str
    consumed: bool = False  # Whether a client consumes all the time. Otherwise only inspections do.


@dataclass
class Route:
    via: str
    source: Place
    target: Place
    runs_on: str = ""  # The site that runs a link.
    protocol: str = ""  # A bridge's version, or how a shovel reaches its far end: local, amqp091 or amqp10.

    @property
    def name(self) -> str:
        return f"to-{self.target.name}"

    def __str__(self) -> str:
        return " ".join(filter(None, [self.protocol, self.via, self.runs_on and f"on {self.runs_on}"]))


@dataclass
class Topology:
    places: list[Place] = field(default_factory=list)
    routes: list[Route] = field(default_factory=list)
    publishers: list[tuple[str, Place]] = field(default_factory=list)

    def leaving(self, place: Place) -> list[Route]:
        return [route for route in self.routes if route.source is place]

    def arriving(self, place: Place) -> Route | None:
        return next((route for route in self.routes if route.target is place), None)

    def source_name(self, place: Place) -> str:
        route = self.arriving(place)
        return route.source.name if route else ""

    def gets_overflow(self, place: Place) -> bool:
        """Whether it gets dead letters of a length limit, which are dropped if it refuses them."""
        route = self.arriving(place)
        return bool(route and (route.via == "overflow" or route.via == "binding" and self.gets_overflow(route.source)))

    def links(self) -> list[Route]:
        return [route for route in self.routes if route.via in LINKS]

    def dead_letter_queues(self, site: str) -> list[Place]:
        """The queues in which expired messages stay."""
        return [route.target for route in self.routes if route.via == "expiry" and route.target.site == site
                and route.target.kind in QUEUES and route.target in self.readable()]

    def readable(self) -> list[Place]:
        """The places whose messages stay until a client takes them."""
        return [place for place in self.places if place.kind not in (*ROUTERS, "subscriber") and (
            place.kind not in QUEUES or all(route.via == "reject" for route in self.leaving(place)))]

    def describe(self) -> str:
        lines = []
        for root in {place.name: place for _, place in self.publishers}.values():
            lines += self._tree(root, "+".join(protocol for protocol, place in self.publishers if place is root), 1)
        return "\n".join(lines)

    def _tree(self, place: Place, reached_by: str, depth: int) -> list[str]:
        lines = [f"{'  ' * depth}{reached_by} -> {place.name} ({place.site} {place.vhost})"]
        return lines + [line for route in self.leaving(place)
                        for line in self._tree(route.target, str(route), depth + 1)]


class Generator:
    def __init__(self, seed: int, without: Collection[str]) -> None:
        self.random, self.without, self.topology = random.Random(f"{seed} topology"), without, Topology()

    def generate(self) -> Topology:
        """One tree for each protocol. Some roots get a second publisher. A last tree has only dead letters."""
        for protocol, kinds in ENTRANCES.items():
            kind = self.random.choice(kinds)
            root = self._place(kind, REMOTE if self.random.random() < 0.2 else MAIN)
            protocols = [protocol]
            if self.random.random() < 0.4:
                protocols.append(self.random.choice([one for one in ENTRANCES if kind in ENTRANCES[one]]))
            self.topology.publishers += [(one, root) for one in protocols]
            if "mqtt" in protocols:
                self.topology.routes.append(Route("retain", root, self._place("retained", root.site)))
            self._grow(root, [])
        root = self._place(self.random.choice(QUEUES), MAIN)
        self.topology.publishers.append((self.random.choice(["amqp", "amqp1", "stomp"]), root))
        self._route(root, "expiry", self.random.choice(QUEUES)).target.consumed = False
        return self.topology

    def _place(self, kind: str, site: str, vhost: str = "") -> Place:
        """MQTT and Redis clients are in the virtual host `/`."""
        if kind not in (*QUEUES, "stream", *EXCHANGES):
            vhost = vhost or "/"
        place = Place(f"{kind}{len(self.topology.places)}", kind, site, vhost or self.random.choice(VHOSTS[site]))
        place.consumed = kind == "subscriber" or self.random.random() < 0.3
        self.topology.places.append(place)
        return place

    def _grow(self, place: Place, path: list[str]) -> None:
        routes = ROUTES.get(place.kind, {})
        if place.kind in ROUTERS:
            count = self.random.randint(2, 3) if not path else self.random.randint(1, 2)
        else:
            count = int(len(path) < DEPTH_MAX and self.random.random() < (0.4 if path else 0.8))
        for _ in range(count):
            choices = [(via, kind) for via, kinds in routes.items() if self._allows(place, via, path)
                       for kind in [self.random.choice(kinds)] if self._fits(place, via, kind, path)]
            if choices:
                weights = [3 if via in ("shovel", "subscription") else 2 if via == "binding" else 1
                           for via, _ in choices]
                via, kind = self.random.choices(choices, weights)[0]
                self._grow(self._route(place, via, kind).target, [*path, via])
        if place.kind in ROUTERS and not self.topology.leaving(place):
            self._route(place, "binding", "classic")

    def _allows(self, place: Place, via: str, path: list[str]) -> bool:
        if place.kind in QUEUES and path[-1:] == ["federation"]:
            return via == "reject"  # A federated queue gets messages only while it has a consumer.
        if via == "overflow" and path and path[-1] in TOOLS:
            return False  # The tools refuse a queue that would drop its head.
        return via not in self.without and not (via in ONCE_PER_PATH and via in path)

    @staticmethod
    def _fits(place: Place, via: str, kind: str, path: list[str]) -> bool:
        if kind in ROUTERS and len(path) >= DEPTH_MAX - 1:
            return False
        return kind != "topic" or place.vhost == "/" or via == "shovel"

    def _route(self, source: Place, via: str, kind: str) -> Route:
        other_site = REMOTE if source.site == MAIN else MAIN
        if via in ONCE_PER_PATH:
            route = Route(via, source, self._place(kind, other_site))
            route.runs_on = other_site if via == "federation" else self.random.choice([MAIN, REMOTE])
            route.protocol = self.random.choice(["mqttv311", "mqttv50"]) if via == "bridge" else ""
        elif via == "shovel":
            route = Route(via, source, self._place(kind, self.random.choice([source.site, other_site])))
            route.runs_on = self.random.choice([source.site, route.target.site])
            route.protocol = self._shovel_protocol(route)
        else:
            route = Route(via, source, self._place(kind, source.site, source.vhost))
        source.consumed |= via == "reject"
        route.target.consumed |= via == "federation"
        self.topology.routes.append(route)
        return route

    def _shovel_protocol(self, route: Route) -> str:
        source, target = route.source, route.target
        choices = ["amqp091", "amqp091"]
        if source.kind in QUEUES and target.kind in (*QUEUES, "stream"):
            choices.append("amqp10")
        if source.site == target.site:
            choices += ["local"] * 4
        return self.random.choice([one for one in choices if one not in self.without] or ["amqp091"])
