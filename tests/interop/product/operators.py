"""An operator's tools, which run during the faults: one client watches, and the others carry messages along a route."""

import tempfile
from typing import Any

from management import Api, path

from .client import Client, Recorder
from .consumers import Consumer
from .sites import Node, Site
from .topology import QUEUES, Place, Topology

PAUSE_SECONDS = 0.7
PAGE_MESSAGES_MAX = 40


def transfer(api: Api, place: Place, action: str, **request: object) -> int:
    """Repeats a move, a copy or a deletion until it has ended. Returns the number of messages."""
    affected = 0
    while True:
        answer = api.post(path("queues", place.vhost, place.name, action), request)
        affected += int(answer["affected"])
        if answer["next"] is None:
            return affected
        request["after"] = answer["next"]


class Viewer(Client):
    """Subscribes to every topic of a virtual host, and searches its queues. It records nothing, so a message that
    reaches only the viewer counts as lost."""

    def __init__(self, vhost: str, topology: Topology, site: Site, recorder: Recorder, seed: int) -> None:
        super().__init__(f"viewer-{site.label}-{vhost}", Place("#", "topic", site.label, vhost), site, recorder, seed)
        self.queues = [place.name for place in topology.places
                       if place.kind in QUEUES and place.site == site.label and place.vhost == vhost]

    def session(self, node: Node) -> None:
        api = node.api()
        subscriptions = path("mqtt", "subscriptions", self.place.vhost)
        subscription = api.post(subscriptions, {"filters": ["#"], "retained": False, "truncate": 16})["id"]
        while not self.stopping.wait(PAUSE_SECONDS):
            api.post(f"{subscriptions}/{subscription}/get")
            if self.queues:
                api.get(path("queues", self.place.vhost, self.random.choice(self.queues), "scan"), count=3, truncate=16)


class Carrier(Consumer):
    """Empties a queue into the next place. After a copy or an export, it deletes the originals by their IDs."""

    def __init__(self, place: Place, topology: Topology, site: Site, recorder: Recorder, seed: int) -> None:
        super().__init__(place, topology, site, recorder, seed)
        (self.route,) = topology.leaving(place)

    def consume(self, node: Node) -> None:
        carry = {"move": self._move, "copy": self._copy, "export": self._export}[self.route.via]
        while self.stays():
            if page := self._first_page(node):
                carry(node, page)
            self.stopping.wait(PAUSE_SECONDS)

    def _first_page(self, node: Node) -> list[Any]:
        scan = path("queues", self.place.vhost, self.place.name, "scan")
        return [one["id"] for one in node.api().get(scan, count=PAGE_MESSAGES_MAX, truncate=1)["messages"]]

    def _move(self, node: Node, _ids: list[Any]) -> None:
        transfer(node.api(), self.place, "move", to=self.route.target.name)

    def _copy(self, node: Node, ids: list[Any]) -> None:
        copied = transfer(node.api(), self.place, "copy", to=self.route.target.name, ids=ids)
        assert copied == len(ids), f"copied {copied} of {len(ids)} messages"
        transfer(node.api(), self.place, "delete-messages", ids=ids)

    def _export(self, node: Node, ids: list[Any]) -> None:
        """Nobody else takes messages from the queue, so the export begins with those of the page."""
        server = ["--data-dir", node.data, "--vhost", self.place.vhost]
        lines = node.run("messages", "export", self.place.name, *server).split("\n")[:-1][:len(ids)]
        assert len(lines) == len(ids), f"exported {len(lines)} of {len(ids)} messages"
        with tempfile.NamedTemporaryFile("w") as file:
            file.writelines(f"{line}\n" for line in lines)
            file.flush()
            node.run("messages", "import", self.route.target.name, file.name, *server)
        transfer(node.api(), self.place, "delete-messages", ids=ids)
