"""The benchmark cases: the load of each, and the brokers that run it."""

from dataclasses import dataclass, replace
from typing import Any

MENZIL, CLASSIC, QUORUM, MOSQUITTO = "Menzil", "RabbitMQ classic", "RabbitMQ quorum", "mosquitto"
BEFORE = "Menzil before"
MACHINE = "no broker"  # runs the disk and loopback cases
BROKERS = (MENZIL, CLASSIC, QUORUM, MOSQUITTO)
BOTH = (CLASSIC, QUORUM)
LIBRARIES = ("lapin", "pika", "amqplib")


@dataclass(frozen=True)
class Case:
    key: str
    arguments: str  # of `menzil bench`, or a client library's name; SECONDS stands for the measured time
    peers: tuple[str, ...] = (CLASSIC,)
    peer_arguments: str = ""  # appended for peers, where the same size would take them minutes
    fresh: bool = False  # each round has a newly started broker without data; RabbitMQ only if `memory` is set
    memory: bool = False  # measures the growth of the broker's memory
    once: bool = False  # a full run has only one round of it
    peers_once: bool = False  # the same, for RabbitMQ and mosquitto only
    settings: tuple[str, ...] = ()  # of a fresh Menzil
    persistence: bool = False  # of mosquitto
    pinned: bool = False  # the broker on core 0, the generator on core 1
    tls: bool = False
    recovery: bool = False  # afterwards, kill the broker and time its restart
    row: int = 0  # of the generator's output
    baseline: str = ""  # the key of a case that this one is compared with, and that therefore runs too

    @property
    def tool(self) -> str:
        return self.arguments.split()[0]

    @property
    def protocol(self) -> str:
        return "amqp" if self.tool in LIBRARIES else self.tool

    @property
    def needs_control(self) -> bool:
        """Whether the harness must start, configure, pin or empty the broker itself."""
        return self.memory or self.pinned or self.tls or "--keep" in self.arguments or "DATA" in self.arguments


def timed(key: str, scenario: str, peers: tuple[str, ...] = (CLASSIC,), **options: Any) -> Case:
    protocol = "mqtt" if MOSQUITTO in peers else "amqp"
    return Case(key, f"{protocol} --scenario {scenario} --seconds SECONDS", peers, **options)


def fresh(case: Case) -> Case:
    return replace(case, fresh=True, peers_once=True)


def memory(key: str, arguments: str, peers: tuple[str, ...] = (CLASSIC,), **options: Any) -> Case:
    return fresh(Case(key, arguments, peers, memory=True, **options))


ACKING = "--consumers 1 --ack-batch 1"
FIFTY = "confirm-one --size 1k --publishers 50 --queues 50"

# Memory cases come first, so that no other broker is running beside their first round.
CASES = [
    memory("backlog", "amqp --scenario backlog --messages 1M --name bench --keep", peer_arguments="--messages 200k",
           recovery=True, once=True),
    memory("idle-connections", "amqp --scenario idle-connections --connections 10k", once=True,
           peer_arguments="--connections 1000", settings=("connections_max=10100",)),
    memory("idle-queues", "amqp --scenario idle-queues --queues 100k --keep", peer_arguments="--queues 2000",
           once=True),
    memory("mqtt-connections", "mqtt --scenario idle-connections --connections 10k", (MOSQUITTO,)),
    memory("mqtt-subscribers", "mqtt --scenario idle-connections --connections 10k --filters 1 --qos 1", (MOSQUITTO,),
           once=True),
    memory("mqtt-sessions", "mqtt --scenario idle-sessions --sessions 100k --keep", (MOSQUITTO,), persistence=True,
           once=True),

    fresh(Case("mqtt-storm", "mqtt --scenario storm --keep", (MOSQUITTO,), persistence=True, once=True)),
    fresh(timed("mqtt-offline", "offline", (MOSQUITTO,), persistence=True,
                settings=("mqtt_session_messages_max=100000000",))),
    # Unlike `backlog`, this scenario ends with the last confirm and leaves the broker no idle time.
    fresh(Case("restart", "amqp --scenario confirm --messages 1M --name bench --keep", (), recovery=True)),
    fresh(timed("topic", "topic")),
    fresh(timed("headers", "headers")),
    *(fresh(timed(f"delete-{kind}", f"delete-exchange --exchange {kind} --warmup 5", peer_arguments="--bindings 2000",
                  once=True))
      for kind in ("topic", "direct", "headers")),
    # The warm-up lets Menzil reach the state in which it reuses segments instead of creating them.
    *(fresh(Case(f"written-{queues}", f"amqp --scenario confirm --size 2k --exchange fanout --queues {queues} "
                 f"--consumers {queues} --ack-batch 50 --warmup 5 --seconds 5 --data-dir DATA", BOTH, once=True))
      for queues in (1, 6)),
    fresh(timed("written-growing", "confirm --size 2k --data-dir DATA", ())),
    Case("disk", "disk --dir TEMPORARY --seconds SECONDS", (), row=1),
    fresh(timed("confirm-16k", "confirm --size 16k", BOTH, baseline="disk")),
    fresh(timed("confirm-16k-consumer", f"confirm --size 16k {ACKING}", BOTH)),

    timed("transient", "transient"),
    timed("transient-1k", "transient --size 1k"),
    timed("tls", "transient --size 1k", tls=True, baseline="transient-1k", peers_once=True),
    timed("manual-ack", "manual-ack"),
    timed("fanout", "fanout"),
    timed("confirm", "confirm", BOTH),
    timed("confirm-consumer", f"confirm {ACKING}", BOTH, peers_once=True),
    timed("confirm-one", "confirm-one", BOTH),
    timed("fifty", FIFTY, BOTH, peers_once=True),
    timed("fifty-consumers", f"{FIFTY} --consumers 50 --ack-batch 1", BOTH, peers_once=True),
    timed("trickle", "latency --persistent", BOTH, peers_once=True),
    Case("loopback", "loopback --seconds SECONDS", ()),
    timed("latency", "latency", baseline="loopback"),
    Case("loopback-pinned", "loopback --pin 0,1 --seconds SECONDS", ()),
    timed("latency-pinned", "latency", pinned=True, baseline="loopback-pinned"),
    timed("confirm-latency-pinned", "confirm-latency", BOTH, pinned=True),
    *(Case(library + "-pinned" * pinned, library, BOTH, pinned=pinned)
      for library in LIBRARIES for pinned in (False, True)),
    timed("mqtt-qos0", "qos0", (MOSQUITTO,)),
    timed("mqtt-qos1", "qos1", (MOSQUITTO,)),
    timed("mqtt-1k", "qos1 --size 1k", (MOSQUITTO,), peers_once=True),
    timed("mqtt-tls", "qos1 --size 1k", (MOSQUITTO,), tls=True, baseline="mqtt-1k", peers_once=True),
    timed("mqtt-qos2", "qos2", (MOSQUITTO,)),
    timed("mqtt-fanout", "fanout0", (MOSQUITTO,)),
    timed("mqtt-fanout1", "fanout1", (MOSQUITTO,), peers_once=True),
    timed("mqtt-latency", "latency", (MOSQUITTO,)),
    Case("mqtt-puback", "mqtt --scenario puback", (MOSQUITTO,), persistence=True),
    Case("mqtt-puback-stored", "mqtt --scenario puback", (MOSQUITTO,), persistence=True, row=1),
]
