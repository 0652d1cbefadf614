"""What the suites and scripts need, fetched once through the ordinary clients (pip, npm, apt).

Everything lands below `target/interop`. Each step has a stamp with the hash of what it was made from,
so that a second run does nothing. A step that fails raises Missing with one clear sentence; `run` counts that
as a skip, which fails unless suites/allowed-skips lists it.
"""

import fcntl
import fnmatch
import hashlib
import json
import os
import pathlib
import platform
import shutil
import subprocess
import sys
import tarfile
import tempfile

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parent.parent
TARGET = ROOT / (os.environ.get("CARGO_TARGET_DIR") or "target")  # where cargo puts the binaries
STORE = ROOT / "target" / "interop"
STEP_SECONDS = 900
DEBIAN_KEYS = "/usr/share/keyrings/debian-archive-keyring.gpg"


class Missing(Exception):
    """Something could not be installed; says what and why."""


def _quiet(command, what, **options):
    """What a command printed; its last words are shown only if it fails."""
    try:
        done = subprocess.run([str(word) for word in command], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                              stderr=subprocess.STDOUT, text=True, errors="replace", timeout=STEP_SECONDS, **options)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Missing(f"{what} could not be installed: {error}") from None
    if done.returncode:
        tail = " / ".join(line[:300] for line in done.stdout.strip().splitlines()[-3:])
        raise Missing(f"{what} could not be installed: {tail}")
    return done.stdout


def _system_only(what):
    """Fails an ordinary suite also on a machine that has the program."""
    if os.environ.get("INTEROP_TIER") == "ordinary":
        raise Missing(f"`make test` must not need {what}: move the test to a suite that is not in suites/ordinary")


def _once(name, *sources):
    """(stamp path, digest, whether the step is still to be done)."""
    digest = hashlib.sha256(b"".join(pathlib.Path(source).read_bytes() for source in sources)).hexdigest()
    stamp = STORE / f"{name}.stamp"
    return stamp, digest, not stamp.exists() or stamp.read_text() != digest


class _Lock:
    """One installer at a time, so that two runs may start together."""

    def __enter__(self):
        STORE.mkdir(parents=True, exist_ok=True)
        self.file = open(STORE / "lock", "w")
        fcntl.flock(self.file, fcntl.LOCK_EX)

    def __exit__(self, *_):
        self.file.close()


def _is_usable(venv):
    """False if the venv was removed or moved, or if its version of Python is gone."""
    try:
        return (f"{venv.resolve()}/bin/" in (venv / "bin" / "pip").read_text()
                and subprocess.run([venv / "bin" / "python", "-c", "import pip"], capture_output=True).returncode == 0)
    except OSError:
        return False


def python(name="venv", requirements=HERE / "requirements.txt"):
    """The interpreter of a venv with pinned packages; by default the Python clients and pytest."""
    venv = STORE / name
    with _Lock():
        stamp, digest, needed = _once(name, requirements)
        if needed or not _is_usable(venv):
            stamp.unlink(missing_ok=True)
            shutil.rmtree(venv, ignore_errors=True)
            _quiet([sys.executable, "-m", "venv", venv.resolve()], "a Python venv")
            _quiet([venv / "bin" / "pip", "install", "-q", "--no-user", "--disable-pip-version-check", "--no-cache-dir",
                    "--no-compile", "-r", requirements],
                   f"the Python packages of {requirements.name}")
            stamp.write_text(digest)
    return venv / "bin" / "python"


def sdist(requirement):
    """The unpacked source distribution of `name==version`, as its authors published it."""
    name, version = requirement.split("==")
    folder = STORE / "sdist" / f"{name.replace('-', '_')}-{version}"
    pip = python().parent / "pip"
    with _Lock():
        if not folder.exists():
            folder.parent.mkdir(parents=True, exist_ok=True)
            _quiet([pip, "download", "-q", "--disable-pip-version-check", "--no-deps", "--no-binary", name,
                    "-d", folder.parent, requirement], f"the sources of {requirement}")
            archive = next(folder.parent.glob(f"{folder.name}*.tar.gz"))
            # Debian 12's Python has no extraction filters in tarfile.
            _quiet(["tar", "-xzf", archive, "--no-same-owner", "-C", folder.parent], f"the sources of {requirement}")
    return folder


def pinned(name):
    """`name==version` as requirements.txt has it."""
    for line in (HERE / "requirements.txt").read_text().splitlines():
        if line.split("==")[0].strip() == name:
            return line.split("#")[0].strip()
    raise KeyError(name)


def crate(name, version):
    """A copy of a crate's sources as published, tests included, outside of any workspace."""
    fetch, folder = STORE / "crates" / "fetch", STORE / "crates" / f"{name}-{version}"
    with _Lock():
        if not folder.exists():
            (fetch / "src").mkdir(parents=True, exist_ok=True)
            (fetch / "src" / "lib.rs").write_text("")
            (fetch / "Cargo.toml").write_text(f'[package]\nname = "fetch"\nversion = "0.0.0"\nedition = "2021"\n'
                                              f'[dependencies]\n{name} = "={version}"\n[workspace]\n')
            _quiet(["cargo", "fetch"], f"the sources of {name} {version}", cwd=fetch)
            told = subprocess.run(["cargo", "metadata", "--format-version", "1"], cwd=fetch, check=True,
                                  stdout=subprocess.PIPE).stdout
            found = next(package for package in json.loads(told)["packages"]
                         if (package["name"], package["version"]) == (name, version))
            shutil.copytree(pathlib.Path(found["manifest_path"]).parent, folder)
            with open(folder / "Cargo.toml", "a") as manifest:
                manifest.write("\n[workspace]\n")
    return folder


def npm(name="npm", source=HERE / "scripts" / "node"):
    """The folder whose node_modules holds pinned packages; by default the Node clients."""
    _system_only("Node.js")
    folder = STORE / name
    if not shutil.which("npm"):
        raise Missing("npm is not installed (Debian package npm or nodejs)")
    with _Lock():
        stamp, digest, needed = _once(name, source / "package.json", source / "package-lock.json")
        if needed:
            folder.mkdir(parents=True, exist_ok=True)
            for file in ("package.json", "package-lock.json"):
                shutil.copy(source / file, folder / file)
            _quiet(["npm", "ci", "--silent", "--no-audit", "--no-fund"], "the Node clients", cwd=folder)
            stamp.write_text(digest)
    return folder


def unpacked(*packages):
    """The root of Debian packages that are unpacked and not installed, for that would start a server."""
    _system_only(packages[0])
    folder, what = STORE / packages[0], f"Debian package {packages[0]}"
    with _Lock(), tempfile.TemporaryDirectory(dir=STORE) as scratch:
        if not folder.exists():
            if not os.geteuid():
                _quiet(["apt-get", "-qq", "update"], "the Debian package lists")
            _quiet(["apt-get", "download", *packages], what, cwd=scratch)
            for archive in pathlib.Path(scratch).glob("*.deb"):
                _quiet(["dpkg", "-x", archive, "root"], what, cwd=scratch)
            pathlib.Path(scratch, "root").rename(folder)
    return folder


def promtool():
    """The machine's or Debian's, where it has a package of its own since Debian 13."""
    _system_only("promtool")
    found = shutil.which("promtool") or next(STORE.glob("*/usr/bin/promtool"), None)
    try:
        return found or unpacked("promtool") / "usr/bin/promtool"
    except Missing:
        return unpacked("prometheus") / "usr/bin/promtool"


def debian_source(suite, package, version):
    """The authors' archive in a Debian source package, from the machine's own mirror, checked by Debian's keys.

    apt gets sources and lists of its own: those of the system stay as they are."""
    archive = STORE / f"{package}_{version}.orig.tar.gz"
    what = f"{package} {version} of Debian {suite}"
    with _Lock(), tempfile.TemporaryDirectory(dir=STORE) as scratch:
        if not archive.exists():
            folder = pathlib.Path(scratch)
            (folder / "lists" / "partial").mkdir(parents=True)
            (folder / "own.list").write_text(f"deb-src [signed-by={DEBIAN_KEYS}] {_mirror(what)} {suite} main\n")
            apt = ["apt-get", "-qq", f"-oDir::Etc::SourceList={folder}/own.list", "-oDir::Etc::SourceParts=-",
                   f"-oDir::State::Lists={folder}/lists", f"-oDir::Cache={folder}"]
            _quiet([*apt, "update"], what)
            _quiet([*apt, "source", "--download-only", package], what, cwd=folder)
            if not (folder / archive.name).exists():
                raise Missing(f"{what} is gone: the suite has another version now")
            (folder / archive.name).rename(archive)
    return archive


def mqtt_sequences():
    """The directory with Eclipse Mosquitto's packet sequences: a local copy, or that of Debian's source package."""
    if local := os.environ.get("MENZIL_TEST_SEQUENCES"):
        return pathlib.Path(local)
    folder = STORE / "mqtt-sequences"
    if not folder.exists():
        source = debian_source("trixie", "mosquitto", "2.0.21")  # A stable release, whose version stays.
        with _Lock(), tempfile.TemporaryDirectory(dir=STORE) as scratch, tarfile.open(source) as archive:
            unpacking = pathlib.Path(scratch, "data")
            unpacking.mkdir()
            for name in fnmatch.filter(archive.getnames(), "*/test/broker/data/*.json"):
                (unpacking / os.path.basename(name)).write_bytes(archive.extractfile(name).read())
            if not folder.exists():
                unpacking.rename(folder)
    return folder


def conda(package, version):
    """The prefix of a conda-forge package, installed with micromamba."""
    _system_only(package)
    prefix, stamp = STORE / "conda" / f"{package}-{version}", STORE / f"{package}-{version}.stamp"
    with _Lock():
        if not stamp.exists():
            shutil.rmtree(prefix, ignore_errors=True)
            _quiet(["micromamba", "create", "-q", "-y", "-p", prefix.resolve(), "--override-channels",
                    "-c", "conda-forge", f"{package}={version}"], f"{package} {version} of conda-forge")
            stamp.touch()
    return prefix.resolve()


def _mirror(what):
    """Where apt gets this machine's own release from."""
    release = platform.freedesktop_os_release().get("VERSION_CODENAME")
    mirrors = _quiet(["apt-get", "indextargets", "--no-release-info", "--format", "$(REPO_URI)",
                      f"Release: {release}", "Component: main"], what).split()
    if not mirrors:
        raise Missing(f"{what} could not be installed: apt knows no mirror of {release}")
    return mirrors[0]


def debian(*needs):
    """Debian packages by (a file or program that proves it is there, package)."""
    for _, package in needs:
        _system_only(package)
    absent = [package for proof, package in needs
              if not (os.path.exists(proof) if proof.startswith("/") else shutil.which(proof))]
    if not absent:
        return
    if os.geteuid() or not shutil.which("apt-get"):
        raise Missing(f"not installed: Debian package {' '.join(absent)}")
    environment = dict(os.environ, DEBIAN_FRONTEND="noninteractive")
    apt = ["apt-get", "-qq", "-o", "DPkg::Lock::Timeout=300"]
    with _Lock():
        _quiet([*apt, "update"], "the Debian package lists", env=environment)
        _quiet([*apt, "install", "-y", "--no-install-recommends", *absent], f"Debian package {' '.join(absent)}",
               env=environment)


def postgresql():
    """The directory with the programs of Debian's PostgreSQL server. Installing it creates no cluster."""
    _system_only("PostgreSQL")
    versions = pathlib.Path("/usr/lib/postgresql")
    if not any(versions.glob("*/bin/initdb")):
        debian(("pg_createcluster", "postgresql-common"))
        if os.geteuid():
            raise Missing("not installed: Debian package postgresql")
        setting = pathlib.Path("/etc/postgresql-common/createcluster.d/menzil-tests.conf")
        setting.parent.mkdir(exist_ok=True)
        setting.write_text("create_main_cluster = false\n")
        try:
            debian(("initdb", "postgresql"))
        finally:
            setting.unlink(missing_ok=True)
    return max(versions.glob("*/bin/initdb")).parent


if __name__ == "__main__":
    # For shell scripts: `install.py conda cargo-deny 0.19.0` calls that function and prints its path.
    steps = {"python": python, "conda": conda, "mqtt-sequences": mqtt_sequences, "postgresql": postgresql}
    try:
        print(steps[sys.argv[1]](*sys.argv[2:]))
    except Missing as missing:
        sys.exit(str(missing))
