"""Installs the tools of `make dist` under target/interop, and runs Cargo for a platform."""

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from platforms import GLIBC, MACOS, PROFILE, ROOT, TARGET, Platform, host

sys.path.insert(0, str(ROOT / "tests" / "interop"))

import install  # noqa: E402

CARGO_DEB = "3.8.0"


def run_main(main: Callable[[], None]) -> None:
    """Reports a missing tool or a failed command without a traceback."""
    try:
        main()
    except install.Missing as missing:
        sys.exit(str(missing))
    except subprocess.CalledProcessError as error:
        sys.exit(f"failed with exit status {error.returncode}: {' '.join(map(str, error.cmd))}")


def python_tools() -> Path:
    """The directory with the programs of requirements.txt."""
    return install.python("dist", ROOT / "packaging" / "requirements.txt").parent


def cargo_deb() -> Path:
    root = install.STORE / f"cargo-deb-{CARGO_DEB}"
    if not (root / "bin" / "cargo-deb").exists():
        subprocess.run(["cargo", "install", "--debug", "--locked", "--root", root, f"cargo-deb@{CARGO_DEB}"],
                       check=True)
    return root / "bin" / "cargo-deb"


def install_image_tools() -> None:
    install.debian(("podman", "podman"), ("runc", "runc"), ("debootstrap", "debootstrap"))


def emulator(platform: Platform) -> list[str]:
    """The command prefix that runs the platform's programs on this machine."""
    if platform == host():
        return []
    qemu, libraries = f"qemu-{platform.machine}", f"/usr/{platform.machine}-linux-gnu"
    install.debian((qemu, "qemu-user"), (f"{libraries}/lib/libc.so.6", f"libc6-{platform.arch}-cross"))
    return [qemu, "-L", libraries]


def cargo(platform: Platform, subcommand: str, *arguments: str, variables: dict[str, str] | None = None) -> None:
    """Runs `cargo rustc` or `cargo test` with the profile of the packages."""
    environment = os.environ | {"CARGO_TARGET_DIR": str(TARGET)} | (variables or {})
    if platform.system == "linux":
        tools = python_tools()
        program, target = str(tools / "cargo-zigbuild"), f"{platform.triple}.{GLIBC}"
        environment["CARGO_ZIGBUILD_PYTHON_PATH"] = str(tools / "python")
    else:
        program, target = "cargo", platform.triple
        environment["MACOSX_DEPLOYMENT_TARGET"] = MACOS
    if platform != host():
        environment[f"CARGO_TARGET_{platform.triple.upper().replace('-', '_')}_RUNNER"] = " ".join(emulator(platform))
        if not has_standard_library(platform):
            environment |= debian_rustc(platform)
    subprocess.run([program, subcommand, "--profile", PROFILE, "--locked", "--target", target, *arguments],
                   cwd=ROOT, env=environment, check=True)


def has_standard_library(platform: Platform) -> bool:
    directory = subprocess.check_output(["rustc", "--print", "target-libdir", "--target", platform.triple], text=True)
    return Path(directory.strip()).exists()


def debian_rustc(platform: Platform) -> dict[str, str]:
    """The variables that make Cargo use Debian's compiler, which has a standard library for every architecture."""
    root = install.STORE / f"rustc-{platform.arch}"
    libraries = f"usr/lib/{host().machine}-linux-gnu"
    try:
        if not root.exists():
            unpack_debian_rustc(platform, root)
    except (OSError, subprocess.CalledProcessError):
        raise install.Missing(f"Rust has no standard library for {platform.name}, and Debian's rustc-web could not "
                              f"be downloaded; run `rustup target add {platform.triple}`") from None
    # LLVM needs these.
    install.debian((f"/{libraries}/libedit.so.2", "libedit2"), (f"/{libraries}/libxml2.so.2", "libxml2"),
                   (f"/{libraries}/libz3.so.4", "libz3-4"))
    return {"RUSTC": f"{root}/usr/bin/rustc", "RUSTDOC": f"{root}/usr/bin/rustdoc",
            "LD_LIBRARY_PATH": f"{root}/usr/lib:{root}/{libraries}"}


def unpack_debian_rustc(platform: Platform, root: Path) -> None:
    """Uses package lists of its own, so that the system gains no architecture."""
    with tempfile.TemporaryDirectory(dir=root.parent) as scratch:
        Path(scratch, "lists", "partial").mkdir(parents=True)
        options = [f"-oDir::State::Lists={scratch}/lists", f"-oDir::Cache={scratch}", "-oAPT::Sandbox::User=root",
                   f"-oAPT::Architectures={host().arch},{platform.arch}"]

        def dependencies(package: str, prefix: str) -> list[str]:
            text = subprocess.check_output(["apt-cache", *options, "depends", package], text=True)
            return re.findall(rf"Depends: ({prefix}\S+)", text)

        subprocess.run(["apt-get", "-qq", *options, "update"], check=True)
        runtime = dependencies("libstd-rust-web-dev", "libstd-rust-web-")
        llvm = [name for package in runtime for name in dependencies(package, "libllvm")]
        subprocess.run(["apt-get", "-qq", *options, "download", "rustc-web", "libstd-rust-web-dev",
                        f"libstd-rust-web-dev:{platform.arch}", *runtime, *llvm], cwd=scratch, check=True)
        for package in Path(scratch).glob("*.deb"):
            subprocess.run(["dpkg", "-x", package, "root"], cwd=scratch, check=True)
        Path(scratch, "root").rename(root)
