"""Records stalls: times in which a node or the disk is too slow, as on an overloaded machine.

Other nodes cannot tell a stalled leader from a failed one, so the checker must know about stalls too.
"""

import contextlib
import http.client
import os
import tempfile
import threading
import time
from collections.abc import Callable
from functools import partial

from .history import History
from .network import Host

INTERVAL_SECONDS = 0.1
NODE_STALL_SECONDS = 0.6  # Less than the default of cluster_node_timeout_ms.
DISK_STALL_SECONDS = 2


def watch(hosts: list[Host], history: History) -> None:
    """Starts threads that run until the process exits."""
    def measure(step: Callable[[], None], seconds_max: float, node: str | None) -> None:
        previous = time.monotonic()
        while True:
            time.sleep(INTERVAL_SECONDS)
            with contextlib.suppress(OSError, http.client.HTTPException):
                step()
            now = time.monotonic()
            if now - previous >= seconds_max:
                history.record("stall", node=node)
            previous = now

    for host in hosts:
        threading.Thread(target=measure, args=(partial(_request, host), NODE_STALL_SECONDS, host.label),
                         daemon=True).start()
    threading.Thread(target=measure, args=(partial(_sync, hosts[0]), DISK_STALL_SECONDS, None), daemon=True).start()


def _request(host: Host) -> None:
    with contextlib.closing(http.client.HTTPConnection(*host.address("http"), timeout=NODE_STALL_SECONDS)) as client:
        client.request("GET", "/api/health/checks/ready-to-serve-clients")
        client.getresponse().read()


def _sync(host: Host) -> None:
    with tempfile.TemporaryFile(dir=host.folder, buffering=0) as file:
        file.write(b".")
        os.fsync(file.fileno())
