"""The platforms that releases are built for."""

import os
import platform
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PROFILE = "lto"
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
# The oldest supported versions. `depends` in crates/menzil/Cargo.toml repeats the first.
GLIBC = "2.28"
MACOS = "11.0"


@dataclass(frozen=True)
class Platform:
    system: str
    machine: str  # As `uname -m` prints it.
    arch: str  # As Debian and OCI name it.
    triple: str

    @property
    def name(self) -> str:
        return f"{self.system}-{self.machine}"

    @property
    def description(self) -> str:
        if self.system == "linux":
            return f"Linux on {self.machine} with glibc {GLIBC} or later"
        return f"macOS {MACOS} or later on {self.machine}"

    @property
    def wheel_tag(self) -> str:
        system = f"manylinux_{GLIBC}" if self.system == "linux" else f"macosx_{MACOS}"
        return f"py3-none-{system.replace('.', '_')}_{self.machine}"

    @property
    def binary(self) -> Path:
        """Where packaging/compile leaves the binary."""
        return TARGET / self.triple / PROFILE / "menzil"


PLATFORMS = {each.name: each for each in [
    Platform("linux", "x86_64", "amd64", "x86_64-unknown-linux-gnu"),
    Platform("linux", "aarch64", "arm64", "aarch64-unknown-linux-gnu"),
    Platform("macos", "arm64", "arm64", "aarch64-apple-darwin"),
]}


def host() -> Platform:
    return named(f"{platform.system().lower().replace('darwin', 'macos')}-{platform.machine()}")


def named(name: str) -> Platform:
    if name not in PLATFORMS:
        sys.exit(f"{name} is not a supported platform; choose from {', '.join(PLATFORMS)}")
    return PLATFORMS[name]


def select(names: list[str]) -> list[Platform]:
    """The named platforms, where `host` is this machine's. By default, all that this machine can build."""
    buildable = [each for each in PLATFORMS.values() if each.system == host().system]
    selected = [host() if name == "host" else named(name) for name in names]
    for each in selected:
        if each not in buildable:
            sys.exit(f"{each.name} cannot be built on {host().system}; build it on {each.system}")
    return selected or buildable
