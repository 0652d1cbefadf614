"""The files of `make dist`. DIST=DIRECTORY tests the files there instead of building them."""

import functools
import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "packaging"))

import platforms  # noqa: E402
import toolchain  # noqa: E402

X86_64, ARM64 = platforms.PLATFORMS["linux-x86_64"], platforms.PLATFORMS["linux-aarch64"]
GIVEN = Path(os.environ["DIST"]).resolve() if "DIST" in os.environ else None


@functools.cache
def directory() -> Path:
    if GIVEN:
        return GIVEN
    subprocess.run(["make", "dist", "IMAGE_BASE=debootstrap"], cwd=ROOT, check=True)
    return platforms.TARGET / "dist"


def archive(platform: platforms.Platform) -> Path:
    return directory() / f"menzil-{platforms.VERSION}-{platform.name}.tar.gz"


def deb(platform: platforms.Platform) -> Path:
    return directory() / f"menzil_{platforms.VERSION}-1_{platform.arch}.deb"


def image(platform: platforms.Platform) -> Path:
    return directory() / f"menzil-{platforms.VERSION}-{platform.name}.oci.tar"


def wheel(platform: platforms.Platform) -> Path:
    return directory() / f"menzil-{platforms.VERSION}-{platform.wheel_tag}.whl"


def unpack(platform: platforms.Platform, parent: Path) -> Path:
    """The directory of the unpacked archive."""
    subprocess.run(["tar", "-xzf", archive(platform), "-C", parent], check=True)
    return parent / archive(platform).name.removesuffix(".tar.gz")


def runnable(platform: platforms.Platform, parent: Path) -> Path:
    """A script that runs the archive's binary, under qemu if this machine has another architecture."""
    script = parent / f"menzil-{platform.machine}"
    command = " ".join([*toolchain.emulator(platform), f"'{unpack(platform, parent)}/menzil'"])
    script.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    script.chmod(0o755)
    return script
