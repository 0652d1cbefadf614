"""Stock clients of streams, beside RabbitMQ 4. The Rust client's suite needs ports 5552 and 15672 of localhost."""

import contextlib
import os
import pathlib
import subprocess

import pytest

import broker
import install
import serve
import stream_suites

HERE = pathlib.Path(__file__).resolve().parent


@contextlib.contextmanager
def rabbitmq():
    with contextlib.closing(serve.RabbitMq4()) as server:
        settings = server.folder / "rabbitmq.conf"
        settings.write_text(settings.read_text().replace(f"port = {server.admin_port}", "port = 15672"))
        server.admin_port, server.port = 15672, 5672
        server.environment["RABBITMQ_NODE_PORT"] = "5672"
        server.enable_streams(5552)
        server.start()
        yield {"amqp": 5672, "http": 15672, "stream": 5552}


@contextlib.contextmanager
def menzil():
    with contextlib.closing(broker.Menzil(os.environ["MENZIL_BINARY"], stream_suites.SETTINGS)) as server:
        server.data = server.folder / "data"
        server.ports.update(amqp=5672, http=15672, stream=5552)
        server.start()
        yield server.ports


SUITES = {"js": lambda ports: stream_suites.run_js(stream_suites.install_js(), "127.0.0.1", ports, "--timeout=30000"),
          "rust": lambda ports: stream_suites.run_rust()}


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("suite", SUITES)
def test_what_passes_on_rabbitmq_passes(suite):
    with rabbitmq() as ports:
        theirs = SUITES[suite](ports)
    with menzil() as ports:
        ours = SUITES[suite](ports)
    passed = [{test for test, result in one.items() if result.outcome == "passed"} for one in (theirs, ours)]
    print(f"{suite}: {len(theirs)} tests; RabbitMQ passes {len(passed[0])}, Menzil {len(passed[1])}")
    assert len(passed[0]) > 0.9 * len(theirs)
    assert {test: ours.get(test) for test in passed[0] - passed[1]} == {}


@pytest.mark.parametrize("server", [rabbitmq, menzil])
@pytest.mark.parametrize("program", ["with_rstream.py", "with_oslo.py"])
def test_python_libraries(server, program):
    python = install.python("stream-clients", HERE / "streams" / "requirements.txt")
    with server():
        subprocess.run([python, HERE / "streams" / program], check=True, timeout=300)
