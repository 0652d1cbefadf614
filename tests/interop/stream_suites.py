"""The test suites that come with two clients of the stream protocol. Each run returns a result per test."""

import json
import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import NamedTuple

import install
import management

HERE = Path(__file__).resolve().parent
JS_CLIENT, RUST_CLIENT, RUST_VERSION = "rabbitmq-stream-js-client", "rabbitmq-stream-client", "0.11.0"
SECONDS_MAX = 900
# Tests expect the advertised host in the node's name, and to be the one that they connected to.
SETTINGS = ["node_name=menzil@localhost", "stream_advertised_host=localhost"]


class Outcome(NamedTuple):
    outcome: str
    seconds: float = 0.0
    detail: str = ""


def install_js() -> Path:
    """The suite is copied out of node_modules, where its tsconfig.json would not apply. One fixed port is replaced."""
    folder: Path = install.npm("stream-js", HERE / "suites" / "stream-js")
    shutil.copytree(folder / "node_modules" / JS_CLIENT, folder / "suite", dirs_exist_ok=True)
    helper = folder / "suite" / "test" / "support" / "fake_data.ts"
    helper.write_text(helper.read_text().replace(":5672/", ":${process.env.RABBIT_MQ_AMQP_PORT}/"))
    return folder / "suite"


def run_js(suite: Path, host: str, ports: dict[str, int], *options: str) -> dict[str, Outcome]:
    api = management.Api(host, ports["http"])
    api.put("/api/users/rabbit", {"password": "rabbit", "tags": "administrator"})
    api.put("/api/permissions/%2F/rabbit", {"configure": ".*", "write": ".*", "read": ".*"})
    address = f"localhost:{ports['stream']}"
    environment = os.environ | {"RABBIT_MQ_TEST_NODES": address, "RABBIT_MQ_TEST_ADDRESS_BALANCER": address,
                                "RABBIT_MQ_MANAGEMENT_PORT": str(ports["http"]),
                                "RABBIT_MQ_AMQP_PORT": str(ports["amqp"])}
    with tempfile.NamedTemporaryFile() as report:
        subprocess.run([suite.parent / "node_modules" / ".bin" / "mocha", "test", "--exit", "--reporter", "json",
                        "--reporter-option", f"output={report.name}", *options],
                       cwd=suite, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL,
                       timeout=SECONDS_MAX)
        found = json.load(report)
    return {test["fullTitle"]: Outcome(outcome, test.get("duration", 0) / 1000, test["err"].get("stack", note))
            for kind, outcome, note in (("passes", "passed", ""), ("pending", "skipped", "skipped by the suite"),
                                        ("failures", "failed", ""))
            for test in found[kind]}


def run_rust() -> dict[str, Outcome]:
    """The broker must listen on ports 5552 and 15672 of localhost. Some tests race, so each gets three attempts."""
    folder = install.crate(RUST_CLIENT, RUST_VERSION)
    environment = os.environ | {"CARGO_TARGET_DIR": str(install.STORE / "cargo-target")}
    build = ["cargo", "test", "--tests", "--no-run", "--message-format=json"]
    messages = map(json.loads, subprocess.check_output(build, cwd=folder, env=environment).splitlines())
    results = {}
    for program in [one["executable"] for one in messages if one.get("target", {}).get("kind") == ["test"]]:
        for test in re.findall(r"^(\S+): test$", subprocess.check_output([program, "--list"], text=True), re.M):
            command = ["timeout", "60", program, "--exact", test]
            for _ in range(3):
                if not (done := subprocess.run(command, cwd=folder, capture_output=True, text=True)).returncode:
                    break
            outcome = "failed" if done.returncode else "passed" if " 1 passed" in done.stdout else "skipped"
            results[f"{Path(program).name.rpartition('-')[0]}::{test}"] = Outcome(outcome, detail=done.stdout)
    return results
