"""A private PostgreSQL server from Debian's package, on a loopback port."""

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path

import broker
import install

USER = "postgres" if os.geteuid() == 0 else None  # The server refuses to run as root.


class Postgres:
    def __init__(self, *settings: str) -> None:
        self.programs = Path(install.postgresql())
        self.folder = Path(tempfile.mkdtemp(prefix="menzil-postgres-"))
        if USER:
            shutil.chown(self.folder, USER)
        self.reserved = broker.reserve_port("127.0.0.1")
        self.port: int = self.reserved.getsockname()[1]
        self.url = f"postgresql://menzil@127.0.0.1:{self.port}/postgres"
        self.settings = [f"--{setting}" for setting in ("unix_socket_directories=", *settings)]
        self.process: subprocess.Popen[bytes] | None = None
        subprocess.run([self.programs / "initdb", "-D", "data", "-U", "menzil", "-A", "trust", "-E", "UTF8",
                        "--no-locale", "--no-sync"], cwd=self.folder, user=USER, check=True, capture_output=True)

    def start(self) -> None:
        command = [str(self.programs / "postgres"), "-D", "data", "-h", "127.0.0.1", "-p", str(self.port)]
        deadline = time.monotonic() + broker.READY_SECONDS
        while subprocess.run([self.programs / "pg_isready", "-q", "-d", self.url], check=False).returncode:
            # It does not start while processes of a killed server are still ending.
            if not self.process or self.process.poll() is not None:
                with (self.folder / "log").open("ab") as log:
                    self.process = subprocess.Popen([*command, *self.settings], cwd=self.folder, user=USER,
                                                    stdout=log, stderr=log, start_new_session=True)
            if time.monotonic() > deadline:
                raise broker.BrokerFailed((self.folder / "log").read_text()[-2000:])
            time.sleep(0.05)

    def send(self, how: signal.Signals) -> None:
        """Signals the server and its children, each of which leads its own process group."""
        if self.process:
            pid = self.process.pid
            os.kill(pid, signal.SIGSTOP)
            children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
            for one in [*map(int, children), pid]:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(one, how)

    def kill9(self) -> None:
        self.send(signal.SIGKILL)
        if self.process:
            self.process.wait()
            self.process = None

    def psql(self, statement: str) -> list[str]:
        """The rows, with `|` between columns."""
        command = [str(self.programs / "psql"), "-XAtq", "-v", "ON_ERROR_STOP=1", self.url, "-c", statement]
        return subprocess.check_output(command, text=True).splitlines()

    def close(self) -> None:
        if self.process:
            self.send(signal.SIGCONT)
            broker.end_group(self.process, signal.SIGQUIT)
        self.reserved.close()
        shutil.rmtree(self.folder, ignore_errors=True)
