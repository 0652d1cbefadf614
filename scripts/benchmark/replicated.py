"""Runs the cluster cases of the main page. `scripts/bench cluster` has further ones."""

import contextlib
import signal
from typing import Any

from . import clusters
from .cases import Case
from .cluster_cases import QUEUE, failover_seconds
from .runner import CaseFailed, Result, Runner


class Clusters(contextlib.ExitStack):
    """Each broker's cluster starts when it is first needed, and stays. One that fails to start is not tried again."""

    def __init__(self, runner: Runner) -> None:
        super().__init__()
        self.runner = runner
        self.started: dict[str, Any] = {}

    def run(self, case: Case, name: str) -> Result:
        system = self._cluster(name)
        if name in self.runner.menzils:
            node = system.followers()[0] if case.follower else system.leader()
        else:
            node = system.nodes[0]
        load = ["amqp", "--uri", node.uri, "--queue-type", "quorum"]
        words = self.runner.arguments(case)[1:]
        if words != ["kill"]:
            return self.runner.generate(load + words)[0]
        self.runner.generate(load + "--scenario confirm --name kept --keep --messages 1".split())
        return {"failover_seconds": failover_seconds(system, QUEUE, signal.SIGKILL)}

    def _cluster(self, name: str) -> Any:
        if name not in self.started:
            self.started[name] = None
            binary = self.runner.menzils.get(name)
            self.started[name] = self.enter_context(
                clusters.MenzilCluster(clusters.SIZE, binary=binary) if binary else clusters.RabbitMqCluster())
        if self.started[name] is None:
            raise CaseFailed("its cluster did not start")
        return self.started[name]
