"""Records stalls: times in which a node or the disk is too slow, as on an overloaded machine.

Other nodes cannot tell a stalled leader from a failed one, so the checker must know about stalls too.
"""

import contextlib
import http.client
import os
import socket
import tempfile
import threading
import time
from collections.abc import Callable
from functools import partial

from .history import History
from .network import Host, Link, links_of

INTERVAL_SECONDS = 0.1
NODE_STALL_SECONDS = 0.6  # Less than the default of cluster_node_timeout_ms.
DISK_STALL_SECONDS = 2


def watch(hosts: list[Host], history: History) -> None:
    """Starts threads that run until the process exits."""
    def measure(step: Callable[[], None], seconds_max: float, links: list[Link]) -> None:
        previous = time.monotonic()
        while True:
            time.sleep(INTERVAL_SECONDS)
            with contextlib.suppress(OSError, http.client.HTTPException):
                step()
            now = time.monotonic()
            if now - previous >= seconds_max:
                # The stall may continue into the next step, and end there before it is noticed.
                history.record("outage", links=links, began=previous, ended=now + seconds_max, injected=False)
            previous = now

    for host in hosts:
        threading.Thread(target=measure, args=(partial(_request, host), NODE_STALL_SECONDS, links_of(host, hosts)),
                         daemon=True).start()
    # All nodes share the disk, and a leader whose disk stalls gives way.
    links = [link for host in hosts for link in links_of(host, hosts)]
    threading.Thread(target=measure, args=(partial(_sync, hosts[0]), DISK_STALL_SECONDS, links), daemon=True).start()


def _request(host: Host) -> None:
    """Uses the control socket, so that a slow link does not count as a stall."""
    with contextlib.closing(http.client.HTTPConnection("localhost")) as client:
        client.sock = socket.socket(socket.AF_UNIX)
        client.sock.settimeout(NODE_STALL_SECONDS)
        client.sock.connect(str(host.data / "menzil.sock"))
        client.request("GET", "/api/health/checks/ready-to-serve-clients")
        client.getresponse().read()


def _sync(host: Host) -> None:
    with tempfile.TemporaryFile(dir=host.folder, buffering=0) as file:
        file.write(b".")
        os.fsync(file.fileno())
