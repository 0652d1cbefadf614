"""The faults. A seed chooses their order and their victims; each is undone before the next."""

import contextlib
import random
import shutil
import tempfile
import time
from collections.abc import Collection

from faults.history import Stuck
from management import path

from .definitions import AT_LEAST_ONCE, LINK_OWNER, TAGS, Definitions, parameter, permit, put_user
from .operators import transfer
from .sites import Node, Site, retry
from .topology import MAIN, QUEUES, REMOTE, VHOSTS, Place
from .workload import Workload

FAULTS = ["kill", "kill_all", "stop", "pause", "drain", "replace", "full_disk", "restore", "change_user",
          "change_policy", "pause_link", "retry_letters", "park_letters"]


class Schedule:
    def __init__(self, workload: Workload, seed: int) -> None:
        self.workload, self.sites, self.recorder = workload, workload.sites, workload.recorder
        self.random, self.began = random.Random(f"{seed} faults"), time.monotonic()

    def run(self, steps: int, without: Collection[str]) -> None:
        """No fault repeats before all have occurred. At the end, every node is killed or stopped."""
        allowed, remaining = [one for one in FAULTS if one not in without], list[str]()
        self.workload.wait_for_confirms()
        for _ in range(steps if allowed else 0):
            remaining = remaining or self.random.sample(allowed, len(allowed))
            site, fault = self.sites[REMOTE if self.random.random() < 0.2 else MAIN], remaining.pop()
            self._note(f"{fault} on {site.label}")
            getattr(self, fault)(site)
            site.settle()
            self.workload.wait_for_confirms()
            self.workload.inspect_some()
        self.workload.stop_publishing()
        for site in self.sites.values():
            self._note(f"final restart of {site.label}")
            self._restart(site.members, cleanly=self.random.random() < 0.3)
            site.settle()

    def kill(self, site: Site) -> None:
        self._restart([self._victim(site)], cleanly=False)

    def kill_all(self, site: Site) -> None:
        self._restart(site.members, cleanly=False)

    def stop(self, site: Site) -> None:
        self._restart([self._victim(site)], cleanly=True)

    def pause(self, site: Site) -> None:
        node = self._victim(site)
        node.pause()
        self._hold(2)
        node.resume()

    def replace(self, site: Site) -> None:
        """A member loses its disk and joins again. A single node is only killed."""
        if not site.is_cluster:
            return self.kill(site)
        node = self._victim(site)
        self._end(node, cleanly=False)
        shutil.rmtree(node.data)
        self._hold()
        site.rejoin(node)

    def drain(self, site: Site) -> None:
        node = self._victim(site)
        retry(lambda: node.api("PUT", "maintenance", {"force": True}), f"drain {node.label}")
        self._hold()
        retry(lambda: node.api("DELETE", "maintenance"), f"revive {node.label}")

    def full_disk(self, site: Site) -> None:
        node, is_killed = self._victim(site), self.random.random() < 0.3
        with node.full_disk():
            self._hold(3)
            if is_killed:
                self._end(node, cleanly=False)
        if is_killed:
            node.start()

    def restore(self, site: Site) -> None:
        """Takes a backup, lets the clients go on, and replaces the whole site with the backup."""
        node, first = self._victim(site), site.members[0]
        with tempfile.TemporaryDirectory() as folder:
            def back_up() -> None:
                shutil.rmtree(f"{folder}/backup", ignore_errors=True)
                node.run("backup", f"{folder}/backup", "--data-dir", node.data)

            self.recorder.record("backup", site=site.label)
            retry(back_up, f"back up {node.label}")
            self.workload.wait_for_confirms()
            with contextlib.ExitStack() as waiting:
                # Otherwise one could delete a restored message, whose copy the restore has undone.
                for carrier in self.workload.carriers:
                    waiting.enter_context(carrier.absent())
                for member in site.members:
                    self._end(member, cleanly=False)
            for member in site.members:
                shutil.rmtree(member.data)
                member.name = ""
            self.recorder.record("restore", site=site.label, one_instant=not site.is_cluster)
            first.run("restore", f"{folder}/backup", "--data-dir", first.data)
        site.form()

    def change_user(self, site: Site) -> None:
        """Takes away a user's permissions, or deletes the user, and then gives everything back."""
        user, is_deleted = self.random.choice(list(TAGS)), self.random.random() < 0.5
        self._note(f"  {'delete' if is_deleted else 'revoke'} {user}")
        if is_deleted:
            site.call("DELETE", path("users", user))
        else:
            permit(site, user, "^$")
        self._hold()
        put_user(site, user)
        if user == LINK_OWNER and is_deleted:
            Definitions(self.workload.topology, self.sites).put_links(site)

    def change_policy(self, site: Site) -> None:
        """Makes some queues refuse messages, which holds back publishers, links and dead letters."""
        topology = self.workload.topology
        queues = [place.name for place in topology.readable() if place.kind in QUEUES and place.site == site.label
                  and not topology.gets_overflow(place) and self.random.random() < 0.6]
        policy = {"pattern": f"^({'|'.join(queues) or 'none'})$", "apply-to": "queues",
                  "definition": {"max-length": self.random.choice([0, 3]), "overflow": "reject-publish"}}
        self._note(f"  limit {', '.join(queues)}")
        for vhost in VHOSTS[site.label]:
            site.call("PUT", path("operator-policies", vhost, "limit"), policy)
        self._hold()
        for vhost in VHOSTS[site.label]:
            site.call("DELETE", path("operator-policies", vhost, "limit"))

    def pause_link(self, site: Site) -> None:
        links = [route for route in self.workload.topology.links() if route.runs_on == site.label]
        for route in links:
            site.call("PUT", f"{parameter(route)}/pause", {})
        self._hold()
        for route in links:
            site.call("PUT", f"{parameter(route)}/resume", {})

    def retry_letters(self, site: Site) -> None:
        """Sends dead letters back to the queue in which they expired, from which they must return."""
        topology = self.workload.topology
        for place in topology.dead_letter_queues(site.label):
            self._divert(site, place, f"retry-{place.name}", "", topology.source_name(place))

    def park_letters(self, site: Site) -> None:
        """Lets dead letters wait for a route that only a viewer matches, and then binds their queue."""
        for place in self.workload.topology.dead_letter_queues(site.label):
            name = f"parked-{place.name}"
            bindings = path("bindings", place.vhost, "e", "amq.topic", "q", place.name)
            site.call("DELETE", f"{bindings}/{name}")
            self._divert(site, place, name, "amq.topic", name)
            self._hold(2)
            site.call("POST", bindings, {"routing_key": name})

    def _divert(self, site: Site, place: Place, queue: str, exchange: str, key: str) -> None:
        """Moves the messages of a place to a queue that soon dead-letters them."""
        site.call("PUT", path("queues", place.vhost, queue), {"durable": True, "arguments": AT_LEAST_ONCE | {
            "x-message-ttl": 300, "x-dead-letter-exchange": exchange, "x-dead-letter-routing-key": key}})
        node = self.random.choice(site.members)
        moved = retry(lambda: transfer(node.api(), place, "move", to=queue), f"move {place.name}")
        self._note(f"  {moved} messages to {queue}")

    def _victim(self, site: Site) -> Node:
        """Usually a leader."""
        vhost, any_node = self.random.choice(VHOSTS[site.label]), self.random.choice(site.members)
        node = site.leading(vhost) if self.random.random() < 0.7 else any_node
        self._note(f"  node {node.label}")
        return node

    def _restart(self, nodes: list[Node], cleanly: bool) -> None:
        for node in nodes:
            self._end(node, cleanly)
        self._hold()
        for node in nodes:
            node.start()

    def _end(self, node: Node, cleanly: bool) -> None:
        self.workload.check()
        if not cleanly:
            node.kill()
        elif status := node.terminate():
            raise Stuck(f"{node.label} exited with {status} after SIGTERM:\n{node.log_tail(5)}")

    def _hold(self, factor: int = 1) -> None:
        time.sleep(factor * self.random.uniform(0.3, 2))

    def _note(self, text: str) -> None:
        self.recorder.record("note", text=text)
        print(f"{time.monotonic() - self.began:6.1f} s  {text}", flush=True)
