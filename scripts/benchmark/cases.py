"""The benchmark cases: the load of each, and the brokers that run it."""

from dataclasses import dataclass

MENZIL, CLASSIC, QUORUM, MOSQUITTO = "Menzil", "RabbitMQ classic", "RabbitMQ quorum", "mosquitto"
BROKERS = (MENZIL, CLASSIC, QUORUM, MOSQUITTO)
BOTH = (CLASSIC, QUORUM)


@dataclass(frozen=True)
class Case:
    key: str
    arguments: str  # of `menzil bench`; SECONDS stands for the measured time
    peers: tuple[str, ...] = (CLASSIC,)
    peer_arguments: str = ""  # appended for peers, where the same size would take them minutes
    fresh: bool = False  # one round on a newly started broker; other cases share a broker and run in every round
    settings: tuple[str, ...] = ()  # of a fresh Menzil
    persistence: bool = False  # of mosquitto
    pinned: bool = False  # the broker on core 0, the generator on core 1
    recovery: bool = False  # afterwards, kill the broker and time its restart
    row: int = 0  # of the generator's output


def timed(key: str, scenario: str, peers: tuple[str, ...] = (CLASSIC,), pinned: bool = False) -> Case:
    protocol = "mqtt" if MOSQUITTO in peers else "amqp"
    return Case(key, f"{protocol} --scenario {scenario} --seconds SECONDS", peers, pinned=pinned)


# Fresh cases come first, so that no other broker is running beside them.
CASES = [
    Case("topic", "amqp --scenario topic --seconds SECONDS", fresh=True),
    Case("headers", "amqp --scenario headers --seconds SECONDS", fresh=True),
    *(Case(f"delete-{kind}", f"amqp --scenario delete-exchange --exchange {kind} --warmup 5 --seconds SECONDS",
           peer_arguments="--bindings 2000", fresh=True)
      for kind in ("topic", "direct", "headers")),
    # The warm-up lets Menzil reach the state in which it reuses segments instead of creating them.
    *(Case(f"written-{queues}", f"amqp --scenario confirm --size 2k --exchange fanout --queues {queues} "
           f"--consumers {queues} --ack-batch 50 --warmup 5 --seconds 5 --data-dir DATA", BOTH, fresh=True)
      for queues in (1, 6)),
    Case("backlog", "amqp --scenario backlog --messages 1M --name bench --keep", peer_arguments="--messages 200k",
         fresh=True, recovery=True),
    Case("idle-connections", "amqp --scenario idle-connections --connections 10k", peer_arguments="--connections 1000",
         fresh=True, settings=("connections_max=10100",)),
    Case("idle-queues", "amqp --scenario idle-queues --queues 100k --keep", peer_arguments="--queues 2000", fresh=True),
    Case("lapin", "lapin", BOTH, fresh=True),
    Case("mqtt-offline", "mqtt --scenario offline --seconds SECONDS", (MOSQUITTO,), fresh=True, persistence=True,
         settings=("mqtt_session_messages_max=100000000",)),
    Case("mqtt-connections", "mqtt --scenario idle-connections --connections 10k", (MOSQUITTO,), fresh=True),
    Case("mqtt-subscribers", "mqtt --scenario idle-connections --connections 10k --filters 1 --qos 1", (MOSQUITTO,),
         fresh=True),
    Case("mqtt-sessions", "mqtt --scenario idle-sessions --sessions 100k --keep", (MOSQUITTO,), fresh=True,
         persistence=True),
    Case("mqtt-storm", "mqtt --scenario storm --keep", (MOSQUITTO,), fresh=True, persistence=True),

    timed("transient", "transient"),
    timed("transient-1k", "transient --size 1k"),
    timed("manual-ack", "manual-ack"),
    timed("fanout", "fanout"),
    timed("confirm", "confirm", BOTH),
    timed("confirm-one", "confirm-one", BOTH),
    timed("latency", "latency"),
    timed("latency-pinned", "latency", pinned=True),
    timed("confirm-latency-pinned", "confirm-latency", BOTH, pinned=True),
    timed("mqtt-qos0", "qos0", (MOSQUITTO,)),
    timed("mqtt-qos1", "qos1", (MOSQUITTO,)),
    timed("mqtt-qos2", "qos2", (MOSQUITTO,)),
    timed("mqtt-fanout", "fanout0", (MOSQUITTO,)),
    timed("mqtt-latency", "latency", (MOSQUITTO,)),
    Case("mqtt-puback", "mqtt --scenario puback", (MOSQUITTO,), persistence=True),
    Case("mqtt-puback-stored", "mqtt --scenario puback", (MOSQUITTO,), persistence=True, row=1),
]
