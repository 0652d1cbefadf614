"""The benchmark cases: the load of each, and the brokers that run it."""

from dataclasses import dataclass
from typing import Any

MENZIL, CLASSIC, QUORUM, MOSQUITTO = "Menzil", "RabbitMQ classic", "RabbitMQ quorum", "mosquitto"
STREAM = "RabbitMQ stream"
BEFORE = "Menzil before"
BROKERS = (MENZIL, CLASSIC, QUORUM, STREAM, MOSQUITTO)
BOTH = (CLASSIC, QUORUM)
RABBITMQ = (*BOTH, STREAM)
LIBRARIES = ("lapin", "pika", "amqplib")


@dataclass(frozen=True)
class Case:
    key: str
    # Of `menzil bench`, in which SECONDS stands for the measured time. Or a client library's name, or `stream` and a
    # method of `streams.Streams`, or `cluster` and either arguments of `menzil bench amqp` or `kill`.
    arguments: str
    peers: tuple[str, ...] = (CLASSIC,)
    peer_arguments: str = ""  # appended for peers, where the same size would take them minutes
    rounds: int = 3
    peer_rounds: int = 1  # more where a peer is close, or in a headline
    long: bool = False  # measured for twice the time
    before: bool = True  # also run by the Menzil of --before
    fresh: bool = False  # each round has a newly started broker without data; RabbitMQ only if `memory` is set
    memory: bool = False  # measures the growth of the broker's memory
    settings: tuple[str, ...] = ()  # of a fresh Menzil
    persistence: bool = False  # of mosquitto
    pinned: bool = False  # the broker on core 0, the generator on core 1
    tls: bool = False
    recovery: bool = False  # afterwards, kill the broker and time its restart
    vhosts: int = 0  # run the load in so many virtual hosts at once
    follower: bool = False  # in a cluster, connect to a follower instead of the leader
    baseline: str = ""  # the key of a case that this one is compared with, and that therefore shares its rounds

    @property
    def tool(self) -> str:
        return self.arguments.split()[0]

    @property
    def protocol(self) -> str:
        return "amqp" if self.tool in LIBRARIES else self.tool

    @property
    def needs_control(self) -> bool:
        """Whether the harness must start, configure, pin or empty the broker itself."""
        return (self.memory or self.pinned or self.tls or self.vhosts > 0 or "--keep" in self.arguments
                or "DATA" in self.arguments)

    def rounds_of(self, broker: str) -> int:
        return self.rounds if broker in (MENZIL, BEFORE) else self.peer_rounds


def timed(key: str, scenario: str, peers: tuple[str, ...] = (CLASSIC,), **options: Any) -> Case:
    protocol = "mqtt" if MOSQUITTO in peers else "amqp"
    return Case(key, f"{protocol} --scenario {scenario} --seconds SECONDS", peers, **options)


def memory(key: str, arguments: str, peers: tuple[str, ...] = (CLASSIC,), rounds: int = 1, **options: Any) -> Case:
    return Case(key, arguments, peers, rounds=rounds, fresh=True, memory=True, **options)


def clustered(key: str, scenario: str, **options: Any) -> list[Case]:
    arguments = f"cluster --scenario {scenario} --seconds SECONDS"
    return [Case(key, arguments, (QUORUM,), peer_rounds=3, **options),
            Case(f"{key}-follower", arguments, (), follower=True, **options)]


ACKING = "--consumers 1 --ack-batch 1"
FIFTY = "confirm-one --size 1k --publishers 50 --queues 50"
SIX = "--exchange fanout --queues 6"

# Brokers stay up between cases, except that stream cases and cluster cases each have their own.
CASES = [
    memory("backlog", "amqp --scenario backlog --messages 1M --name bench --keep", peer_arguments="--messages 200k",
           recovery=True),
    memory("idle-connections", "amqp --scenario idle-connections --connections 10k",
           peer_arguments="--connections 1000", settings=("connections_max=10100",)),
    memory("idle-queues", "amqp --scenario idle-queues --queues 100k --keep", peer_arguments="--queues 2000"),
    memory("mqtt-connections", "mqtt --scenario idle-connections --connections 10k", (MOSQUITTO,), rounds=3),
    memory("mqtt-subscribers", "mqtt --scenario idle-connections --connections 10k --filters 1 --qos 1", (MOSQUITTO,)),
    memory("mqtt-sessions", "mqtt --scenario idle-sessions --sessions 100k --keep", (MOSQUITTO,), persistence=True),

    timed("transient", "transient"),
    timed("transient-1k", "transient --size 1k"),
    timed("tls", "transient --size 1k", tls=True),
    timed("manual-ack", "manual-ack"),
    timed("fanout", "fanout"),
    timed("real", "real", BOTH, long=True, rounds=5, peer_rounds=3),
    timed("real-messages", f"confirm {ACKING} --real-messages", BOTH),
    timed("real-queue", f"confirm {ACKING} --real-queues", BOTH, baseline="confirm-consumer"),
    timed("confirm-consumer", f"confirm {ACKING}", BOTH),
    timed("vhosts", "real", (), fresh=True, vhosts=4),
    timed("confirm", "confirm", BOTH),
    timed("confirm-one", "confirm-one", BOTH, peer_rounds=3),
    timed("fifty", FIFTY, BOTH),
    timed("fifty-consumers", f"{FIFTY} --consumers 50 --ack-batch 1", BOTH),
    timed("trickle", "latency --persistent", BOTH),
    timed("latency", "latency"),
    timed("latency-pinned", "latency", pinned=True),
    timed("confirm-latency-pinned", "confirm-latency", BOTH, pinned=True),
    timed("topic", "topic", fresh=True),
    timed("headers", "headers", fresh=True),
    *(Case(library, library, BOTH, long=True, peer_rounds=3 if library == "pika" else 1) for library in LIBRARIES),
    *(Case(f"{library}-pinned", library, BOTH, pinned=True, rounds=1, before=False) for library in LIBRARIES),

    Case("drain", "amqp --scenario drain --messages 1M", peer_arguments="--messages 100k", fresh=True),
    # The warm-up lets the broker finish storing the bindings, and the measured time covers freeing them.
    *(Case(f"delete-{kind}", f"amqp --scenario delete-exchange --exchange {kind} --warmup 2 --seconds 5",
           peer_arguments="--bindings 2000", fresh=True) for kind in ("topic", "direct", "headers")),
    timed("beside-small", "beside-bulk --size 100", BOTH, fresh=True),
    timed("beside-bulk", "beside-bulk", BOTH, fresh=True, long=True),
    timed("confirm-16k", "confirm --size 16k", BOTH, fresh=True),
    timed("confirm-16k-consumer", f"confirm --size 16k {ACKING}", BOTH, fresh=True),
    # The warm-up lets Menzil reach the state in which it reuses segments instead of creating them.
    *(Case(f"written-{queues}", f"amqp --scenario confirm --size 2k --exchange fanout --queues {queues} "
           f"--consumers {queues} --ack-batch 50 --warmup 3 --seconds 3 --data-dir DATA", BOTH, fresh=True, rounds=1)
      for queues in (1, 6)),

    timed("mqtt-qos0", "qos0", (MOSQUITTO,)),
    timed("mqtt-qos1", "qos1", (MOSQUITTO,), peer_rounds=3),
    timed("mqtt-1k", "qos1 --size 1k", (MOSQUITTO,)),
    timed("mqtt-tls", "qos1 --size 1k", (MOSQUITTO,), tls=True),
    timed("mqtt-qos2", "qos2", (MOSQUITTO,)),
    timed("mqtt-fanout", "fanout0", (MOSQUITTO,)),
    timed("mqtt-fanout1", "fanout1", (MOSQUITTO,)),
    timed("mqtt-latency", "latency", (MOSQUITTO,), peer_rounds=3),
    Case("mqtt-puback", "mqtt --scenario puback", (MOSQUITTO,), persistence=True, peer_rounds=3),
    timed("mqtt-offline", "offline", (MOSQUITTO,), fresh=True, long=True, persistence=True,
          settings=("mqtt_session_messages_max=100000000",)),
    Case("mqtt-storm", "mqtt --scenario storm --keep", (MOSQUITTO,), fresh=True, persistence=True, rounds=1),

    *(Case(f"stream-retained-{millions}", f"stream retained {millions}", (), fresh=True, rounds=1)
      for millions in (5, 50)),
    Case("stream-publish", "stream publish", (STREAM,)),
    Case("stream-disk", "stream from_disk", (STREAM,), rounds=5, peer_rounds=5),
    Case("stream-again", "stream again", (STREAM,), peer_rounds=3),
    Case("stream-readers", "stream readers", (STREAM,), rounds=5, peer_rounds=5),
    Case("stream-slow", "stream slow", (STREAM,), peer_rounds=3),
    *(Case(f"stream-mixed-{batch}", f"stream mixed {batch} {messages}", (STREAM,), peer_rounds=3)
      for batch, messages in ((100, 30_000), (10, 10_000), (1, 5000))),

    *clustered("cluster-one", "confirm-one", long=True),
    *clustered("cluster-one-6", f"confirm-one {SIX}"),
    *clustered("cluster-confirm", "confirm"),
    *clustered("cluster-confirm-6", f"confirm {SIX}"),
    Case("cluster-kill", "cluster kill", (QUORUM,), rounds=5),
]
