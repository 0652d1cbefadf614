"""The test runners fail when a permission or a data set is missing."""

import os
import shutil
import subprocess
import sys

import pytest
import install
from command_line import binary


def run(script, *words, **variables):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("INTEROP_")} | variables
    return subprocess.run([sys.executable, install.ROOT / "tests" / script, "--binary", binary(), *words],
                          env=environment, capture_output=True, text=True, timeout=240)


def test_a_skip_that_is_not_listed_fails_the_run(tmp_path):
    (tmp_path / "mount").write_text("#!/bin/sh\necho 'permission denied' >&2\nexit 1\n")
    (tmp_path / "mount").chmod(0o755)
    words = ["--only", "cases-a01", "cases-mqtt_full_disk"]
    path = f"{tmp_path}:{os.environ['PATH']}"
    strict = run("interop/run", *words, PATH=path)
    assert strict.returncode == 1 and "permission denied" in strict.stdout, strict.stdout
    lenient = run("interop/run", *words, "--skips", "any", PATH=path)
    assert lenient.returncode == 0, lenient.stdout


def test_a_run_in_which_nothing_passed_fails():
    assert run("interop/run", "--only", "cases-a01", "--test", "no such test").returncode == 1


def test_the_packet_sequences_fail_without_their_data(tmp_path):
    done = run("conformance/sequences", MENZIL_TEST_SEQUENCES=str(tmp_path))
    assert done.returncode == 1 and "0 sequences" in done.stdout


def test_every_file_of_cases_is_a_suite_of_exactly_one_tier():
    listed = [name for tier in ("ordinary", "system")
              for name in run("interop/run", "--list", "--tier", tier).stdout.split()]
    files = (install.HERE / "cases").rglob("test_*.py")
    assert sorted(listed) == sorted(set(run("interop/run", "--list").stdout.split()))
    assert {path.stem.replace("test_", "cases-", 1) for path in files} < set(listed)


def test_an_ordinary_suite_may_not_ask_for_a_package_even_if_it_is_installed(monkeypatch):
    monkeypatch.setenv("INTEROP_TIER", "ordinary")
    with pytest.raises(install.Missing, match="must not need bash"):
        install.debian(("bash", "bash"))


def test_missing_tools_are_named_with_their_commands(tmp_path):
    for program in "bash", "cut", "dirname", "sed":
        (tmp_path / program).symlink_to(shutil.which(program))
    done = subprocess.run([install.ROOT / "scripts/prerequisites", "test"], env={"PATH": str(tmp_path)},
                          capture_output=True, text=True)
    assert done.returncode == 1 and "rustup default" in done.stderr
    assert "apt-get install build-essential python3 python3-venv" in done.stderr


@pytest.mark.parametrize("failing", ["first", "beside", "last", "none"])
def test_all_stages_run_and_any_failure_fails_the_whole(tmp_path, failing):
    (tmp_path / "scripts").mkdir()
    stages = shutil.copy(install.ROOT / "scripts/stages", tmp_path / "scripts")
    (tmp_path / "Makefile").write_text(
        f"first beside last:\n\t@echo '2 passed, 0 failed, 1 skipped'\n\t@test $@ != {failing}\n")
    done = subprocess.run([stages, "first", "+", "beside", "then", "last"], capture_output=True, text=True)
    assert (done.returncode == 0) == (failing == "none")
    assert done.stdout.endswith("Wire tests: 6 passed, 0 failed, 3 skipped\n")


def test_the_subjects_select_every_file_of_cases():
    subjects = {f"{path.parent.name}/" for path in (install.HERE / "cases").glob("*/test_*.py")}
    selected = run("interop/run", "--list", "--only", *subjects).stdout.split()
    assert selected == run("interop/run", "--list", "--only", "cases-").stdout.split()
    assert "cases-mqtt_paho" in run("interop/run", "--list", "--only", "mqtt/").stdout.split()


def test_a_stage_names_its_failed_rust_tests_and_ignores_the_jobs_of_make(tmp_path):
    (tmp_path / "scripts").mkdir()
    shutil.copy(install.ROOT / "scripts/stages", tmp_path / "scripts")
    (tmp_path / "Makefile").write_text(
        "all:\n\t@scripts/stages unit\nunit:\n\t@printf 'failures:\\n    $(NAME)\\n\\n'; seq 50; false\n")
    done = subprocess.run(["make", "-j4", "NAME=queue::order"], cwd=tmp_path, capture_output=True, text=True)
    assert "failed: queue::order\n=== summary" in done.stdout
    assert "jobserver" not in done.stdout


def test_the_users_settings_reach_no_broker():
    settings = {"MENZIL_DEFINITIONS": "real.json", "RABBITMQ_CONFIG_FILE": "real.conf",
                "CELERY_BROKER_URL": "amqp://real", "MENZIL_TEST_SETTINGS": "a=1"}
    program = "import broker, subprocess; subprocess.run('/usr/bin/env')"
    environment = settings | {"PYTHONPATH": os.environ["PYTHONPATH"], "PYTHONDONTWRITEBYTECODE": "1"}
    inherited = subprocess.check_output([sys.executable, "-c", program], env=environment, text=True)
    assert [name for name in settings if name in inherited] == ["MENZIL_TEST_SETTINGS"]


def test_a_uri_with_another_virtual_host_is_refused():
    refused = run("interop/run", "--uri", "amqp://127.0.0.1:1/scratch", "--only", "cases-a02")
    assert refused.returncode == 1 and "always use the virtual host /" in refused.stderr
