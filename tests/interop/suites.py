"""The suites that `run` knows: other people's tests, our cases, our scripts, and how each is started."""

import contextlib
import dataclasses
import json
import os
import pathlib
import re
import shlex
import shutil
import signal
import subprocess
import tempfile
import threading
import time

import broker as brokers
import client_tls
import install
import subjects
import tiers

HERE = pathlib.Path(__file__).resolve().parent
# conn_refused is left out: it asks no broker anything.
LAPIN = ["connection", "publisher_confirms", "runtime_isolation", "smol", "tokio"]
SKIPPED = 77  # a script's exit code for "does not apply here"; its last line says why
INTERRUPTED = threading.Event()  # set when `run` is told to stop: every suite then ends its process


@dataclasses.dataclass
class Result:
    suite: str
    test: str
    outcome: str  # passed, failed or skipped
    seconds: float
    detail: str = ""
    shared: bool = True  # it uses the broker of `run`, and is repeated with the settings of --again


class Suite:
    """One fresh broker, one process, some results."""

    def __init__(self, name, seconds):
        self.name, self.seconds = name, seconds
        self.subject = None
        self.cpu_seconds = 0.0

    def prepare(self):
        """Installs what is needed; raises install.Missing."""

    def configure(self, broker):
        """Adds the settings that the suite needs to a Menzil that has not started yet."""

    def run(self, broker, server, pattern, shared_only=False):
        raise NotImplementedError

    def environment(self, broker, server):
        environment = dict(os.environ, AMQP_URL=broker.uri, AMQP_ADDR=broker.uri, AMQP_HOST=broker.host,
                           AMQP_PORT=str(broker.port), AMQP_USER=broker.user, AMQP_PASSWORD=broker.password,
                           RABBITMQ_HOST=broker.host, RABBITMQ_5672_TCP=str(broker.port), INTEROP_BROKER=broker.name,
                           PYTHONPATH=str(HERE), PYTHONPYCACHEPREFIX=str(install.STORE / "pycache"), PYTHONUNBUFFERED="1")
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        environment.pop("MENZIL_CONTROL", None)
        environment.pop("AMQP_VHOST", None)
        if broker.can_kill:
            environment["MENZIL_CONTROL"] = str(server.path)
        if broker.name == "menzil":
            environment["INTEROP_BINARY"] = str(broker.binary)
            environment["INTEROP_DATA"] = str(broker.data)
            environment["HTTP_PORT"] = str(broker.ports["http"])
            environment["MQTT_PORT"] = str(broker.ports["mqtt"])
            environment["STREAM_PORT"] = str(broker.ports.get("stream", ""))
            environment["MQTT_WS_PORT"] = str(broker.ports["mqtt-ws"])
        return environment

    def execute(self, command, environment, folder):
        """(exit code, output); None as the code when the time was up. Leaves no process or file behind."""
        with tempfile.TemporaryFile() as output, suite_directory() as scratch:
            options = f"{environment.get('PYTEST_ADDOPTS', '')} --basetemp={shlex.quote(scratch)}/pytest"
            environment = environment | {"TMPDIR": scratch, "PYTEST_ADDOPTS": options}
            process = subprocess.Popen([str(word) for word in command], stdin=subprocess.DEVNULL, stdout=output,
                                       stderr=subprocess.STDOUT, cwd=folder, env=environment, start_new_session=True)
            deadline = time.monotonic() + self.seconds
            try:
                while (code := process.poll()) is None and time.monotonic() < deadline and not INTERRUPTED.wait(0.05):
                    self.cpu_seconds = tiers.cpu_seconds(process.pid)
            finally:
                if process.poll() is None:  # On SIGINT, pytest ends its fixtures, which also unmount file systems.
                    brokers.end_group(process, signal.SIGINT, 20)
                brokers.end_group(process, signal.SIGKILL, 10)
                kill_processes_in(scratch)
            output.seek(0)
            return code, output.read().decode(errors="replace")


@contextlib.contextmanager
def suite_directory():
    """A suite's TMPDIR. Its name is short, because the path of a Unix socket is limited to about 100 bytes."""
    directory = tempfile.mkdtemp(prefix="")
    os.chmod(directory, 0o1777)  # Some servers run as another user.
    try:
        yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def kill_processes_in(directory):
    """Kills the processes that inherited a suite's TMPDIR, such as a broker whose fixture was still starting."""
    for process in pathlib.Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if os.fsencode(f"TMPDIR={directory}") in (process / "environ").read_bytes():
                os.kill(int(process.name), signal.SIGKILL)


class PytestSuite(Suite):
    """Tests under pytest; the checked-in list says which run."""

    def __init__(self, name, seconds, arguments, requirement=None, plugins=(), listed=True, needs=(), tls=None):
        super().__init__(name, seconds)
        self.needs, self.tls = needs, tls
        self.arguments, self.requirement, self.plugins, self.listed = arguments, requirement, plugins, listed

    def prepare(self):
        own = HERE / "suites" / f"{self.name}.requirements"
        self.python = install.python(self.name, own) if own.exists() else install.python()
        if self.needs:
            install.debian(*self.needs)
        self.folder = install.sdist(install.pinned(self.requirement)) if self.requirement else HERE

    def configure(self, broker):
        if self.tls:
            self.folder = self.tls(broker, self.folder)

    def run(self, broker, server, pattern, shared_only=False):
        with tempfile.TemporaryDirectory(prefix="menzil-interop-suite-") as scratch:
            report = pathlib.Path(scratch) / "report"
            environment = self.environment(broker, server)
            environment.update(INTEROP_REPORT=str(report), INTEROP_PATTERN=pattern,
                               PYTHONPATH=f"{HERE / 'suites'}:{HERE}")
            if shared_only:
                environment["INTEROP_SHARED_ONLY"] = "1"
            if self.tls:
                environment["INTEROP_TLS_TESTS"] = client_tls.TESTS
            if self.listed:
                environment["INTEROP_LIST"] = str(HERE / "suites" / f"{self.name}.list")
            command = [self.python, "-m", "pytest", "-q", "-p", "interop_report", "-p", "no:cacheprovider",
                       "--timeout=300", "--color=no"]
            if not self.requirement:  # The plugins of the clients' suites take a second to load.
                environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
                command += ["-p", "pytest_timeout"]
            for plugin in self.plugins:
                command += ["-p", plugin]
            code, output = self.execute(command + self.arguments, environment, self.folder)
            results = [Result(self.name, **json.loads(line)) for line in report.read_text().splitlines()] \
                if report.exists() else []
        if code is None:
            results.append(Result(self.name, "ends in time", "failed", self.seconds, output))
        elif code not in (0, 1, 5) or (not results and not pattern):
            results.append(Result(self.name, "pytest runs", "failed", 0.0, output))
        return results


class ScriptSuite(Suite):
    """One program of ours: exit 0 passed, 77 skipped, anything else failed."""

    def __init__(self, script, command, seconds, needs=()):
        super().__init__(script.stem, seconds)
        self.script, self.command, self.needs = script, command, needs

    def prepare(self):
        self.variables = {}
        for need in self.needs:
            if need == "python":
                self.command = [install.python()]
            elif need == "npm":
                self.variables["NODE_PATH"] = str(install.npm() / "node_modules")
            else:
                install.debian(*need)

    def run(self, broker, server, pattern, shared_only=False):
        if pattern and pattern not in self.name:
            return []
        began = time.monotonic()
        environment = self.environment(broker, server) | self.variables
        code, output = self.execute([*self.command, self.script], environment, self.script.parent)
        outcome = {0: "passed", SKIPPED: "skipped"}.get(code, "failed")
        lines = output.strip().splitlines()
        detail = output if outcome == "failed" else (lines[-1] if lines and outcome == "skipped" else "")
        if code is None:
            detail += f"\nnot done after {self.seconds} s"
        return [Result("scripts", self.script.name, outcome, time.monotonic() - began, detail)]


class CargoSuite(Suite):
    """lapin's own live tests, from the sources that cargo keeps."""

    def __init__(self, name, version, tests, seconds):
        super().__init__(name, seconds)
        self.version, self.tests = version, tests

    def prepare(self):
        if not shutil.which("cargo"):
            raise install.Missing("cargo is not installed")
        self.folder = install.crate(self.name, self.version)

    def run(self, broker, server, pattern, shared_only=False):
        environment = self.environment(broker, server) | {"CARGO_TARGET_DIR": str(install.STORE / "cargo-target")}
        results = []
        for test in self.tests:
            if pattern not in test:
                continue
            began = time.monotonic()
            code, output = self.execute(["cargo", "test", "-q", "--features", "tokio,smol", "--test", test], environment,
                                        self.folder)
            results.append(Result(self.name, test, "passed" if code == 0 else "failed", time.monotonic() - began,
                                  "" if code == 0 else output))
        return results


# The programs that cases use: (program, Debian package, what a case file that uses it contains).
PROGRAMS = [
    ("faketime", "faketime", "faketime"),
    ("mosquitto_pub", "mosquitto-clients", "mosquitto_[ps]ub"),
    ("openssl", "openssl", r"openssl|support\.authorities"),
    ("redis-cli", "redis-tools", "redis-cli"),
    ("strace", "strace", r"strace|\.fault\b|killed_behind_a_slow_disk|\bslow_disk\b"),
]


def needs_of(case_file):
    text = case_file.read_text()
    return [(program, package) for program, package, sign in PROGRAMS if re.search(sign, text)]


# Started first when suites run in parallel, so that the run does not end on one of them alone.
LONGEST = {"aio-pika", "aiormq", "kombu", "cases-outgoing_bridges", "cases-shovels", "cases-full_disk", "cases-owners",
           "cases-cluster_disks", "cases-federation", "cases-ingest", "cases-login_storms", "cases-http_permissions",
           "cases-cluster_faults", "cases-cluster_documents", "cases-cluster_operations", "cases-product", "cases-tls",
           "cases-backup_disasters", "cases-backup_store"}


def all_suites(with_rust=False, whole=False):
    """In the order in which they run: ours first, since they say most about what is wrong."""
    scripts = HERE / "scripts"
    found = [PytestSuite(f"cases-{path.stem.removeprefix('test_')}", 900, [path.relative_to(HERE)], listed=False,
                         needs=needs_of(path))
             for path in sorted((HERE / "cases").rglob("test_*.py"))]
    for suite in found:
        suite.subject = subjects.of(suite.arguments[0])
    found += [ScriptSuite(path, [], 180, ["python"]) for path in sorted(scripts.glob("demo_*.py"))]
    php = (("php", "php-cli"), ("/usr/share/php/PhpAmqpLib/autoload.php", "php-amqplib"))
    bunny = (("ruby", "ruby"), ("/usr/lib/ruby/vendor_ruby/bunny.rb", "ruby-bunny"))
    proton = (("/usr/lib/python3/dist-packages/proton", "python3-qpid-proton"),)
    found += [
        ScriptSuite(scripts / "celery_smoke.py", [], 400, ["python"]),
        ScriptSuite(scripts / "node" / "amqplib_smoke.js", ["node"], 120, ["npm"]),
        ScriptSuite(scripts / "proton_smoke.py", ["/usr/bin/python3"], 120, [proton]),
        ScriptSuite(scripts / "node" / "rhea_smoke.js", ["node"], 120, ["npm"]),
        ScriptSuite(scripts / "php_amqplib_smoke.php", ["php"], 120, [php]),
        ScriptSuite(scripts / "bunny_smoke.rb", ["ruby"], 120, [bunny]),
        ScriptSuite(scripts / "amqp_tools_smoke.sh", ["bash"], 120, [(("amqp-publish", "amqp-tools"),)]),
        PytestSuite("py-amqp", 180, ["t/integration"], "amqp", tls=client_tls.py_amqp),
        PytestSuite("kombu", 300, ["t/integration/test_py_amqp.py"], "kombu"),
        PytestSuite("aiormq", 900, ["tests"], "aiormq", plugins=["interop_aiormq"], tls=client_tls.aiormq),
        PytestSuite("aio-pika", 900, ["tests"], "aio-pika", plugins=["interop_aio_pika"], tls=client_tls.aio_pika),
    ]
    for suite in found:
        suite.listed = getattr(suite, "listed", False) and not whole
    if with_rust:
        found.append(CargoSuite("lapin", "4.7.4", LAPIN, 1800))
    return found
