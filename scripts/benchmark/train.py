"""Runs a short training load on an instrumented Menzil, for profile-guided optimisation.

Every broker stops cleanly, so that it writes its profile. LLVM_PROFILE_FILE says where, and must contain %m or %p,
because there are several brokers. The generator's own profile is discarded, so the generator is not trained.
"""

import argparse
import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from . import argument_parser, clusters
from .runner import Menzil, Runner

# The compiler optimises code that no load reaches for size, so every protocol's busy path is here.
# The real workload has the most weight.
SHORT = "--warmup 0 --seconds 0.7"
LOADS = [
    "amqp --scenario real --warmup 0 --seconds 3",
    f"amqp --scenario real --exchange topic --bindings 100 --publishers 4 --queues 3 --size 1k {SHORT}",
    f"amqp --scenario real --confirm 1 --publishers 20 --queues 20 {SHORT}",
    f"amqp --scenario confirm --consumers 1 --ack-batch 1 {SHORT}",
    f"amqp --scenario beside-bulk {SHORT}",
    "amqp --scenario drain --messages 500k",
    "amqp --scenario drain --messages 200k --real-messages --real-queues",
    *(f"amqp --scenario {name} {SHORT}" for name in ("transient", "manual-ack", "fanout", "topic", "headers")),
    f"amqp --scenario transient --size 1k TLS {SHORT}",
    *(f"mqtt --scenario {name} {SHORT}" for name in ("qos0", "qos1", "qos2", "fanout0", "fanout1", "shared")),
    "mqtt --scenario drain --messages 100k",
    "mqtt --scenario idle-connections --connections 500 --filters 1",
    "stream --messages 2M",
    "stream --messages 200k --readers 4",
    "stream --messages 10k --streams 20 --batch 1",
    *(f"{protocol} --scenario {name} --messages 100k" for protocol in ("amqp1", "stomp")
      for name in ("transient", "manual-ack", "confirm")),
]
CLUSTER_LOADS = [f"amqp --scenario {name} --queue-type quorum {SHORT}" for name in ("real", "confirm-one")]
SETTINGS = ("stomp=127.0.0.1:0", "mqtt_session_messages_max=1000000")


def main() -> None:
    parser = argument_parser(__doc__, build="", write=False)
    parser.add_argument("binary", type=existing, metavar="BINARY", help="the instrumented Menzil")
    parser.add_argument("--generator", type=existing, metavar="BINARY",
                        help="the menzil or menzil-bench that generates the load (default: BINARY, which is slower)")
    arguments = parser.parse_args()
    began = time.monotonic()
    with contextlib.ExitStack() as stack:
        discarded = f"LLVM_PROFILE_FILE={stack.enter_context(tempfile.TemporaryDirectory())}/%m.profraw"
        runner = stack.enter_context(contextlib.closing(
            Runner(arguments.generator or arguments.binary, 0, prefix=("env", discarded))))
        runner.enable_tls()
        with contextlib.closing(Menzil(arguments.binary, SETTINGS, runner.tls)) as node:
            node.start()
            for load in LOADS:
                generate(runner, node, load)
            stop([node])
        with clusters.MenzilCluster(clusters.SIZE, binary=arguments.binary) as system:
            for member in (system.leader(), system.followers()[0]):
                for load in CLUSTER_LOADS:
                    generate(runner, member, load)
            stop(system.nodes)
    print(f"trained in {time.monotonic() - began:.0f} s")


def existing(text: str) -> Path:
    if not Path(text).is_file():
        raise argparse.ArgumentTypeError(f"no file at {text}")
    return Path(text).resolve()


def generate(runner: Runner, node: Any, load: str) -> None:
    tool, *words = load.split()
    if "TLS" in words:
        words.remove("TLS")
        target = ["--uri", f"amqps://{node.tls_address(tool)}", "--ca-file", str(runner.tls)]
    else:
        target = ["--uri", node.uri] if tool == "amqp" else ["--connect", node.listening[tool.removesuffix("1")]]
    began = time.monotonic()
    rows = runner.generate([tool, *target, *words])
    print(f"{time.monotonic() - began:4.1f} s {rows[-1]['done']:>10,}  {load}", flush=True)


def stop(nodes: list[Any]) -> None:
    for node in nodes:
        os.kill(node.process.pid, signal.SIGTERM)
    for node in nodes:
        with contextlib.suppress(subprocess.TimeoutExpired):
            node.process.wait(60)
        if node.process.returncode != 0:
            sys.exit(f"a broker did not stop cleanly, so its profile is missing:\n{node.log_tail()}")
