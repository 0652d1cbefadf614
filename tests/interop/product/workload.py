"""The clients of a topology, and the waits for their progress."""

import contextlib
import dataclasses
import random
import time

from faults.history import Stuck, wait_for_all

from .client import Client, Recorder
from .consumers import CONSUMERS, open_session
from .inspection import inspect
from .operators import Carrier, Viewer
from .publishers import CONFIRMS_PER_STEP_MAX, PUBLISHERS
from .sites import Sites, retry
from .topology import TOOLS, VHOSTS, Place, Topology

CONFIRMS_PER_STEP_MIN = 3


class Workload:
    def __init__(self, topology: Topology, sites: Sites, recorder: Recorder, seed: int) -> None:
        self.topology, self.sites, self.recorder = topology, sites, recorder
        self.random = random.Random(f"{seed} inspections")
        self.publishers = [PUBLISHERS[protocol](f"{protocol}-{number}", place, sites[place.site], recorder, seed)
                           for number, (protocol, place) in enumerate(topology.publishers)]
        read = [*topology.readable(), *(place for place in topology.places if place.kind == "subscriber")]
        self.consumers = {place.name: CONSUMERS[place.kind](place, topology, sites[place.site], recorder, seed)
                          for place in read if place.consumed and place.kind in CONSUMERS}
        self.carriers = [Carrier(route.source, topology, sites[route.source.site], recorder, seed)
                         for route in topology.routes if route.via in TOOLS]
        viewers = [Viewer(vhost, topology, site, recorder, seed)
                   for site in sites.values() for vhost in VHOSTS[site.label]]
        self.clients: list[Client] = [*self.publishers, *self.consumers.values(), *self.carriers, *viewers]

    def start(self) -> None:
        self.recorder.record("plan", places=[dataclasses.asdict(place) for place in self.topology.places], routes=[
            {"via": route.via, "source": route.source.name, "target": route.target.name}
            for route in self.topology.routes])
        for place in self.topology.places:
            if place.kind == "session":
                retry(lambda: self._subscribe(place), f"subscribe {place.name}")
        for client in self.clients:
            client.start()

    def wait_for_confirms(self) -> None:
        goals = {one: one.confirmed + CONFIRMS_PER_STEP_MIN for one in self.publishers}
        for publisher in self.publishers:
            publisher.limit = publisher.confirmed + CONFIRMS_PER_STEP_MAX

        def waiting() -> list[str]:
            self.check()
            return [str(one) for one, goal in goals.items() if one.confirmed < goal]

        wait_for_all(waiting, "confirms")

    def inspect_some(self) -> None:
        """The others keep their backlog for later faults."""
        for place in self.topology.readable():
            if self.random.random() < 0.15:
                self._inspect(place)

    def stop_publishing(self) -> None:
        for publisher in self.publishers:
            publisher.stopping.set()

    def drain(self, patience_seconds: float) -> None:
        """Inspects every place, until no message is missing or no missing one has arrived for that long."""
        fewest, deadline = None, 0.0
        while fewest != 0 and (fewest is None or time.monotonic() < deadline):
            time.sleep(0 if fewest is None else 2)
            for place in self.topology.readable():
                self._inspect(place)
            self.check()
            missing = self.recorder.missing()
            if fewest is None or missing < fewest:
                fewest, deadline = missing, time.monotonic() + patience_seconds

    def check(self) -> None:
        """Raises Stuck if a client's code has failed, or a node has ended by itself."""
        for client in self.clients:
            if client.crash:
                raise Stuck(f"{client.name} failed: {client.crash}")
        for site in self.sites.values():
            for node in site.members:
                if node.process and not node.alive():
                    raise Stuck(f"{node.label} exited with {node.process.returncode}:\n{node.log_tail(5)}")

    def _subscribe(self, place: Place) -> None:
        client = open_session(self.sites[place.site].members[0], place)
        with client.sock:
            assert client.subscribe((f"{self.topology.source_name(place)}/#", 1)) == [1]

    def _inspect(self, place: Place) -> None:
        consumer = self.consumers.get(place.name)
        with consumer.absent() if consumer and place.kind != "stream" else contextlib.nullcontext():
            inspect(place, self.topology.source_name(place), self.sites[place.site], self.recorder, self.random)
