"""AMQP 1.0 beside RabbitMQ 4: generated conversations and stock clients. AMQP1_SEED chooses other conversations."""

import collections
import contextlib
import os
import pathlib
import re
import subprocess

import pytest
from amqp1.conversations import play

import broker
import install
import serve
from rawamqp1 import Conn

HERE = pathlib.Path(__file__).resolve().parent
FIRST, CONVERSATIONS = int(os.environ.get("AMQP1_SEED", "0")), 300


@pytest.fixture(scope="module")
def rabbitmq():
    with contextlib.closing(serve.RabbitMq4("deprecated_features.permit.amqp_address_v1 = false")) as server:
        server.start()
        yield server.host, server.port


@pytest.fixture(scope="module")
def menzil():
    with contextlib.closing(broker.Menzil(os.environ["MENZIL_BINARY"], ["product=RabbitMQ"])) as server:
        server.data = server.folder / "data"
        server.start()
        yield server.host, server.port


@pytest.fixture(params=["rabbitmq", "menzil"])
def place(request):
    return request.getfixturevalue(request.param)


@pytest.fixture(scope="module")
def python():
    install.debian(("/usr/bin/python3-config", "python3-dev"))
    return install.python("amqp1-clients", HERE / "amqp1" / "requirements.txt")


def differences(theirs, ours):
    assert [(step, len(lines)) for step, lines in theirs] == [(step, len(lines)) for step, lines in ours]
    return [pair for (_, one), (_, other) in zip(theirs, ours, strict=True)
            for pair in zip(one, other, strict=True) if pair[0] != pair[1]]


def is_documented(theirs, ours):
    """The counts of a stream, or the delivery-count of a dead letter."""
    if theirs.startswith("['manage'"):
        return "'stream'" in theirs
    return "x-opt-deaths" in theirs and re.sub(r"^(\['history', \w+), UInt\(\d+\)", r"\1, 0", theirs) == ours


@pytest.mark.timeout(3600)
def test_conversations(rabbitmq, menzil):
    lines, different, wrong = collections.Counter(), 0, {}
    for seed in range(FIRST, FIRST + CONVERSATIONS):
        print(f"AMQP1_SEED={seed}", end="\r")
        ours = play(menzil, seed)
        found = differences(play(rabbitmq, seed), ours)
        wrong |= {seed: pair for pair in found if not is_documented(*pair)}
        different += bool(found)
        lines.update(line.split(",")[0].strip("['(") for _, step in ours for line in step)
    print(f"{different} of {CONVERSATIONS} conversations differ; compared: {dict(lines)}")
    assert not wrong, "\n".join(f"{seed}\n{theirs}\n{ours}" for seed, (theirs, ours) in wrong.items())
    assert different <= 0.05 * CONVERSATIONS and lines["delivery"] > 10 * CONVERSATIONS


def test_rabbitmqs_python_client_and_the_guide(place, python):
    subprocess.run([python, HERE / "amqp1" / "with_rabbitmq_client.py", str(place[1])], check=True, timeout=300)
    example = (install.ROOT / "docs/guides/amqp1.md").read_text().split("```python")[1].split("```")[0]
    printed = subprocess.check_output([python, "-c", example.replace("5672", str(place[1]))], text=True, timeout=60)
    assert printed.split("\n") == ["ACCEPTED", "invoice 1", ""]
    assert Conn.open(place).session().receiver("/queues/invoices", 0).drain() == []


def test_the_current_proton(menzil, python):
    """RabbitMQ refuses its dynamic source, which has no capability."""
    environment = os.environ | {"AMQP_HOST": menzil[0], "AMQP_PORT": str(menzil[1])}
    subprocess.run([python, install.HERE / "scripts" / "proton_smoke.py"], env=environment, check=True, timeout=300)


@pytest.mark.timeout(1800)
def test_fe2o3(place):
    session = Conn.open(place).session()
    session.declare("work")
    session.declare("full", {"x-max-length": 0, "x-overflow": "reject-publish"})
    subprocess.run(["cargo", "run", "-q", "--locked", "--target-dir", install.STORE / "cargo-target", str(place[1])],
                   cwd=HERE / "amqp1" / "fe2o3", check=True)
