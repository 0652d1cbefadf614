"""All clients of a run, from the first declaration to the last delivery."""

import contextlib
import time
from collections.abc import Sequence
from typing import TypeVar

from . import amqp_clients as amqp
from . import mqtt_clients as mqtt
from . import stream_clients as stream
from .client import Client, Publisher
from .history import WAIT_SECONDS, History, Stuck, wait_for_all
from .network import Host

C = TypeVar("C", bound=Client)


class Workload:
    def __init__(self, hosts: list[Host], history: History, seed: int) -> None:
        self.hosts, self.history, self.seed = hosts, history, seed
        self.clients: list[Client] = []
        # These never change their node, so that every node has a publisher whenever a fault begins.
        self.publishers: list[Publisher] = [amqp.Publisher(f"amqp.{host.label}", [host], history, seed)
                                            for host in hosts]
        self.publishers += self._roaming(amqp.Publisher, ["amqp.roaming"])
        self.publishers += self._roaming(mqtt.Publisher, [f"mqtt.{number}" for number in range(3)])
        self.publishers += self._roaming(stream.Publisher, ["stream.0", "stream.1"])
        self.consumers = [*self._roaming(amqp.Consumer, amqp.QUEUES), *self._roaming(stream.Reader, [stream.STREAM])]
        self.subscribers = self._roaming(mqtt.Subscriber, [f"session.{number}" for number in range(3)])
        self.topology = self._roaming(amqp.TopologyClient, [f"topology.{number}" for number in range(3)])

    def start(self, ttl_seconds: int) -> None:
        destinations = {"amqp": [*amqp.QUEUES, amqp.TTL_QUEUE, stream.STREAM], "stream": [stream.STREAM],
                        "mqtt": [each.name for each in self.subscribers]}
        self.history.record("plan", destinations=destinations, expiring=[amqp.TTL_QUEUE],
                            early_delivery=len(self.hosts) == 1)
        for host in self.hosts:
            wait_for_all(lambda: _declare(host, ttl_seconds), "the declarations")
        self._start([*self.consumers, *self.subscribers])
        wait_for_all(lambda: [str(each) for each in self.subscribers if not each.subscribed], "subscriptions")
        self._start([*self.publishers, *self.topology])

    def wait_for_confirms(self, from_all: bool) -> None:
        """Waits until all publishers, or any one, got a confirm for a message sent after this call."""
        sent = {each: each.sent for each in self.publishers}

        def waiting() -> list[str]:
            self._raise_crashes()
            names = [str(each) for each in self.publishers if each.confirmed <= sent[each]]
            return names if from_all or len(names) == len(sent) else []

        wait_for_all(waiting, "a new confirm")

    def stop_writing(self) -> None:
        writers = [*self.publishers, *self.topology]
        for each in writers:
            each.stopping.set()
        wait_for_all(lambda: [str(each) for each in writers if each.is_alive()], "clients to stop")

    def drain(self) -> None:
        """Empties every destination, including the queue with a TTL, and reads all registers."""
        last = [*self._roaming(amqp.Consumer, [amqp.TTL_QUEUE]), *self._roaming(amqp.FinalReader, ["topology.last"])]
        self._start(last)
        receivers = [*last, *self.consumers, *self.subscribers]

        def unfinished() -> list[str]:
            for host in self.hosts:
                with contextlib.suppress(*amqp.ERRORS, mqtt.MQTTException):
                    amqp.publish_end(host)
                    mqtt.publish_end(host)
            time.sleep(0.5)
            return [str(each) for each in receivers if each.is_alive()]

        wait_for_all(unfinished, "the last deliveries", WAIT_SECONDS + sum(each.sent for each in self.publishers) / 500)
        self._raise_crashes()

    def _roaming(self, kind: type[C], names: Sequence[str]) -> list[C]:
        """Clients that start on different nodes."""
        return [kind(name, self.hosts[first:] + self.hosts[:first], self.history, self.seed)
                for first, name in enumerate(names)]

    def _start(self, clients: Sequence[Client]) -> None:
        self.clients += clients
        for each in clients:
            each.start()

    def _raise_crashes(self) -> None:
        for each in self.clients:
            if each.crash:
                raise Stuck(f"client {each.name} failed: {each.crash}")


def _declare(host: Host, ttl_seconds: int) -> list[str]:
    """Returns the error, if there was one."""
    try:
        amqp.declare(host, ttl_seconds)
    except amqp.ERRORS as error:
        return [f"{host.label}: {error!r}"]
    return []
