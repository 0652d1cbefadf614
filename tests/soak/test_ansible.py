"""Ansible's community.rabbitmq modules against Menzil and RabbitMQ: a second run reports no change."""

import os
import pathlib
import re
import subprocess

import pytest
from command_line import linked_programs
from mqtt_node import node  # noqa: F401

import install
from serve import RabbitMq4

HERE = pathlib.Path(__file__).parent / "ansible"
TASKS = 14


def play(environment, name, port):
    """The number of tasks that changed something."""
    python = install.python("ansible", HERE / "requirements.txt")
    command = [python.with_name("ansible-playbook"), "-i", "localhost,", "-c", "local", HERE / "playbook.yml",
               "-e", f"ansible_python_interpreter={python} node={name} api_port={port}"]
    done = subprocess.run(command, env=environment | {"LC_ALL": "C.UTF-8", "ANSIBLE_PIPELINING": "1"},
                          stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=1800)
    print(done.stdout)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"ok={TASKS} " in done.stdout
    return int(re.search(r"changed=(\d+)", done.stdout)[1])


def assert_idempotent(*target):
    # The feature flag is enabled from the start.
    assert [play(*target), play(*target)] == [TASKS - 1, 0]


def test_menzil(node, tmp_path):
    server = node()
    environment = linked_programs(tmp_path) | {"MENZIL_DATA_DIR": str(server.data), "HOME": str(tmp_path)}
    assert_idempotent(environment, "rabbit", server.ports["http"])


@pytest.fixture
def rabbit():
    server = RabbitMq4()
    try:
        server.start()
        yield server
    finally:
        server.close()


def test_rabbitmq(rabbit):
    environment = rabbit.environment | {
        "PATH": f"{rabbit.binary.parent}:{os.environ['PATH']}",
        "RABBITMQ_CTL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}"}
    assert_idempotent(environment, environment["RABBITMQ_NODENAME"], rabbit.admin_port)
