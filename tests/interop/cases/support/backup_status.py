"""A server that backs itself up into a directory, and its standby."""

import contextlib
import glob
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import broker as brokers
import install
from command_line import NO_PORTS, binary
from management import Api
from watched import Watched


class BackedUp(Watched):
    """`store` is its `backup_url`. Its wall clock can be moved forward, which makes a lag longer."""

    def __init__(self, folder: Path, *settings: str) -> None:
        super().__init__(folder / "data")
        install.debian(("faketime", "faketime"))
        self.store, self.offset = folder / "store", folder / "offset"
        self.store.mkdir()
        self.configure(f"backup_url={self.store}", *settings)
        self.shift_clock(0)
        (library,) = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
        variables = (f"LD_PRELOAD={library} FAKETIME_TIMESTAMP_FILE={self.offset} FAKETIME_NO_CACHE=1 "
                     "FAKETIME_DONT_FAKE_MONOTONIC=1")
        self.binary.write_text(self.binary.read_text().replace("exec ", f"exec env {variables} "))

    def configure(self, *settings: str) -> None:
        self.settings = [word for setting in settings for word in ("--set", setting)]

    def shift_clock(self, seconds: int) -> None:
        new = self.offset.with_suffix(".new")
        new.write_text(f"{seconds:+}\n")
        new.rename(self.offset)

    def status(self) -> Any:
        return self.api().get("backup/status")

    def is_backed_up(self) -> bool:
        status = self.status()
        return bool(status["state"] == "current" and status["lag_seconds"] == 0)

    def write(self, queue: str) -> None:
        self.api().put(f"queues/%2F/{queue}", {"durable": True})

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Keeps the server from seeing the store between the steps of a change."""
        os.killpg(self.process.pid, signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED)
        yield
        os.killpg(self.process.pid, signal.SIGCONT)

    def remove_store(self) -> None:
        self.store.rename(self.store.with_name("away"))

    def return_store(self) -> None:
        self.store.with_name("away").rename(self.store)


class Standby(brokers.Broker):
    """It has only a `metrics` listener, also after its promotion."""

    def __init__(self, store: Path) -> None:
        super().__init__()
        self.data, self.reserved = self.folder / "data", brokers.reserve_port(self.host)
        self.port = self.reserved.getsockname()[1]
        listeners = [flag for flag in NO_PORTS if "metrics" not in flag] + [f"--metrics={self.host}:{self.port}"]
        command = [binary(), "server", "--standby", os.fspath(store), "--data-dir", os.fspath(self.data), *listeners,
                   "--stream=off", "--set", "segment_bytes=1 MiB"]
        with open(self.folder / "log", "ab") as log:
            self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, start_new_session=True)
        assert self.process.stdout and self.process.stdout.readline().startswith(b"menzil standby "), self.log_tail()

    def metrics(self, scope: str = "") -> dict[str, float]:
        answer = Api(self.host, self.port, None).request("GET", f"/metrics{scope}")
        lines = answer.body.decode().splitlines() if answer.status == 200 else []
        return {line.split()[0]: float(line.split()[1]) for line in lines if line and not line.startswith("#")}

    def close(self) -> None:
        super().close()
        self.reserved.close()
