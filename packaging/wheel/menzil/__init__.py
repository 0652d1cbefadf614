"""Runs a temporary Menzil broker, for tests."""

from __future__ import annotations

import contextlib
import json
import os
import selectors
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path

__all__ = ["Broker", "StartError", "binary"]

_HOST = "127.0.0.1"
_LISTENERS = ("amqp", "mqtt", "stream", "http", "metrics")
_START_SECONDS = 60


class StartError(RuntimeError):
    """The server did not start. The message includes its log."""


def binary() -> Path:
    """The `menzil` program that was installed with this package, whether or not it is on PATH."""
    # Imported here, because pytest loads this module in every run.
    from importlib.metadata import files

    for file in files("menzil") or []:
        if file.parts[-2:] == ("bin", "menzil"):
            return Path(str(file.locate())).resolve()
    raise FileNotFoundError("the menzil package has no program; install its wheel again")


class Broker:
    """An empty broker on free loopback ports, with the user `guest`.

    It is ready for clients once the constructor returns. `close()`, or the end of a `with` block, stops it and
    deletes its data. `settings` has the keys of the settings file. MENZIL_* and RABBITMQ_* variables are ignored.
    """

    host = _HOST
    ports: dict[str, int]
    """The port of each listener, by the name of its setting."""

    def __init__(self, settings: Mapping[str, object] | None = None) -> None:
        with contextlib.ExitStack() as cleanup:
            # The path is short because macOS limits the length of the control socket's.
            directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="menzil-")))
            self._log = directory / "log"
            defaults = {"data_dir": directory / "data", **dict.fromkeys(_LISTENERS, f"{_HOST}:0")}
            with self._log.open("wb") as log:
                process = subprocess.Popen([binary(), "server", *_flags({**defaults, **(settings or {})})],
                                           env=_environment(), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                                           stderr=log)
            cleanup.enter_context(process)
            # A clean shutdown would wait for clients that are still connected.
            cleanup.callback(process.kill)
            self.ports = self._wait_for_ports(process)
            self._cleanup = cleanup.pop_all()

    @property
    def amqp_url(self) -> str:
        return f"amqp://guest:guest@{self.host}:{self.ports['amqp']}/%2F"

    @property
    def http_url(self) -> str:
        return f"http://{self.host}:{self.ports['http']}"

    def log(self) -> str:
        """What the server has logged so far."""
        return self._log.read_text(errors="replace")

    def close(self) -> None:
        self._cleanup.close()

    def __enter__(self) -> Broker:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _wait_for_ports(self, process: subprocess.Popen[bytes]) -> dict[str, int]:
        """Parses the line `menzil ready amqp=127.0.0.1:5672 mqtt-ws=off ... data=...`."""
        assert process.stdout
        with selectors.DefaultSelector() as selector:
            selector.register(process.stdout, selectors.EVENT_READ)
            if not selector.select(_START_SECONDS):
                raise StartError(f"Menzil was not ready within {_START_SECONDS} seconds:\n{self.log()}")
        line = process.stdout.readline().decode(errors="replace")
        if not line.startswith("menzil ready "):
            raise StartError(f"Menzil did not start:\n{self.log()}")
        listeners = (word.split("=") for word in line.partition(" data=")[0].split()[2:])
        return {name.replace("-", "_"): int(address.rpartition(":")[2])
                for name, address in listeners if address != "off"}


def _flags(settings: Mapping[str, object]) -> list[str]:
    # JSON and TOML write Booleans and lists of strings in the same way.
    return [f"--set={key}={json.dumps(value, ensure_ascii=False) if isinstance(value, (bool, list, tuple)) else value}"
            for key, value in settings.items()]


def _environment() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith(("MENZIL_", "RABBITMQ_"))}
