"""Nodes that start together, and starts that are meant to fail."""

import concurrent.futures
import subprocess

from cluster import WAIT_SECONDS
from command_line import NO_PORTS


def start_together(nodes):
    """An unattended node is not ready before the others run."""
    with concurrent.futures.ThreadPoolExecutor(len(nodes)) as pool:
        list(pool.map(lambda node: node.start(), nodes))
    for node in nodes:
        node.name = node.status()["node"]


def refused(node, *flags, code=1):
    """The error output of a server that must exit by itself."""
    return node.run("server", "--data-dir", node.data, *NO_PORTS, *node.settings, *flags, code=code)


def stop_at(node, line):
    """Starts the node, sends SIGTERM once it logs `line`, and returns its exit status and standard output."""
    command = [node.binary, "server", "--data-dir", node.data, *NO_PORTS, *node.settings]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert any(line in logged for logged in process.stderr)
            process.terminate()
            output, _ = process.communicate(timeout=WAIT_SECONDS)
            return process.returncode, output
        finally:
            process.kill()
