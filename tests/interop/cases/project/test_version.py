"""`menzil --version`, and the build script that finds its commit."""

import os
import re
import subprocess
import tomllib

import pytest

from command_line import menzil
from install import ROOT

# Without the user's Git settings and variables.
PLAIN = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}


@pytest.fixture(scope="module")
def build(tmp_path_factory):
    """Runs the build script in a source tree as Cargo does, and returns the version and the watched paths."""
    script = tmp_path_factory.mktemp("script") / "build"
    subprocess.run(["rustc", "--edition=2024", "-o", script, ROOT / "crates/menzil/build.rs"], check=True)

    def run(tree, **variables):
        crate = tree / "crates/menzil"
        crate.mkdir(parents=True, exist_ok=True)
        output = subprocess.check_output([script], cwd=crate, text=True,
                                         env={**PLAIN, "CARGO_PKG_VERSION": "1.2.3", **variables})
        if error := re.search("^cargo::error=(.*)", output, re.M):
            raise ValueError(error[1])
        assert "cargo::rerun-if-env-changed=MENZIL_COMMIT\n" in output
        watched = [crate / path for path in re.findall("rerun-if-changed=(.*)", output)]
        assert all(path.exists() for path in watched), "Cargo would rebuild every time"
        return re.search("BUILD_VERSION=(.*)", output)[1], watched

    return run


@pytest.fixture
def repository(tmp_path):
    git(tmp_path, "init", "--initial-branch=main", "repository")
    commit(tmp_path / "repository")
    return tmp_path / "repository"


def git(tree, *words):
    command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", *words]
    return subprocess.run(command, cwd=tree, env=PLAIN, check=True, capture_output=True, text=True).stdout


def commit(tree):
    git(tree, "commit", "--allow-empty", "--message", str(tree))


def version_of(tree):
    return f"1.2.3 ({git(tree, 'rev-parse', 'HEAD')[:8]})"


def contents(paths):
    return {file: file.read_bytes() for path in paths for file in [path, *path.rglob("*")] if file.is_file()}


def test_the_second_word_is_the_version():
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    assert re.fullmatch(rf"menzil {re.escape(version)}( \(\S+\))?\n", menzil("--version"))
    assert menzil("-V") == menzil("--version")


@pytest.mark.parametrize("layout", ["branch", "packed", "detached", "worktree"])
def test_only_a_new_commit_causes_a_rebuild(build, repository, layout):
    tree = repository.with_name("worktree") if layout == "worktree" else repository
    git(repository, *{"branch": ["switch", "--create", "topic/one"], "packed": ["pack-refs", "--all"],
                      "detached": ["switch", "--detach"], "worktree": ["worktree", "add", tree]}[layout])
    version, watched = build(tree)
    assert version == version_of(tree)
    before = contents(watched)
    (tree / "file").touch()
    git(tree, "add", "file")
    git(tree, "tag", "tag")
    if tree != repository:
        commit(repository)
    assert contents(watched) == before
    commit(tree)
    assert contents(watched) != before
    assert build(tree)[0] == version_of(tree) != version


def test_without_git_or_a_repository_there_is_no_commit(build, repository, tmp_path):
    assert build(repository, PATH=str(tmp_path)) == ("1.2.3", [])
    assert build(tmp_path / "archive") == ("1.2.3", [])
    assert build(repository / "archive in another repository") == ("1.2.3", [])


def test_the_variable_replaces_the_commit(build, repository):
    assert build(repository, MENZIL_COMMIT="0123456789" * 4) == ("1.2.3 (01234567)", [])
    assert build(repository, MENZIL_COMMIT="0123456-dirty")[0] == "1.2.3 (0123456-dirty)"
    assert build(repository, MENZIL_COMMIT="")[0] == version_of(repository)
    with pytest.raises(ValueError, match="MENZIL_COMMIT must be one word"):
        build(repository, MENZIL_COMMIT="two\nlines")


def test_the_variable_is_not_taken_for_a_setting():
    assert "data_dir" in menzil("server", "--print-config", env={**PLAIN, "MENZIL_COMMIT": "01234567"})


def test_a_build_for_windows_is_refused(build, repository):
    with pytest.raises(ValueError, match="does not run on Windows"):
        build(repository, CARGO_CFG_WINDOWS="")
