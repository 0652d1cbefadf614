"""The ARM64 build of `make dist`, under qemu."""

import contextlib
import subprocess

import pika
import pytest

import broker
import dist_files
from dist_files import ARM64, ROOT, X86_64
from support.build_features import check_features

WIRE_SUITES = {
    "amqp": ["cases-frames", "cases-consumers", "cases-a01_topic_words", "cases-a19_transactions",
             "cases-a24_prefetch", "cases-a27_confirms", "cases-a29_after_a_crash"],
    "mqtt": ["cases-mqtt_messages", "cases-mqtt_sessions", "cases-mqtt_paho", "cases-m01_retained",
             "cases-m15_topics"],
}
QUEUE_TYPES = ["classic", "quorum"]


def test_the_rust_tests_of_the_journal():
    dist_files.toolchain.cargo(ARM64, "test", "-p", "menzil-journal", "--lib", "--tests")


def test_the_optional_features(tmp_path):
    check_features(dist_files.runnable(ARM64, tmp_path), tmp_path / "features.toml")


@pytest.mark.parametrize("protocol", WIRE_SUITES)
def test_the_wire_suites(protocol, tmp_path):
    subprocess.run([ROOT / "tests/interop/run", "--binary", dist_files.runnable(ARM64, tmp_path), "--jobs", "2",
                    "--only", *WIRE_SUITES[protocol]], check=True)


@pytest.mark.parametrize("end", ["stop", "kill9"])
def test_data_moves_between_the_architectures(end, tmp_path):
    """Each server finds all that the earlier ones confirmed, and adds to it."""
    binaries = [dist_files.runnable(platform, tmp_path) for platform in (X86_64, ARM64, X86_64)]
    confirmed = []
    with contextlib.closing(broker.Menzil(binaries[0])) as server:
        server.data = tmp_path / "data"
        for server.binary in binaries:
            server.start()
            # The sizes reach the different code paths of the journal's checksum.
            bodies = [bytes([len(confirmed)]) * size for size in (1, 100, 5000, 1_000_000)]
            with pika.BlockingConnection(pika.URLParameters(server.uri)) as connection:
                channel = connection.channel()
                channel.confirm_delivery()
                for queue in QUEUE_TYPES:
                    declared = channel.queue_declare(queue, durable=True, arguments={"x-queue-type": queue})
                    assert [channel.basic_get(queue)[2] for _ in range(declared.method.message_count)] == confirmed
                    for body in bodies:
                        channel.basic_publish("", queue, body, pika.BasicProperties(delivery_mode=2))
            confirmed += bodies
            getattr(server, end)()
