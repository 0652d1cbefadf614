"""Runs a seeded sequence of writes and mishaps on servers that share one store, and checks each restore.

The seed determines the steps and their choices. The timing of uploads, and so the objects, can differ between runs.
"""

import contextlib
import functools
import glob
import os
import random
import re
import shlex
import shutil
import subprocess
import time

import broker
import install
from cluster import Node
from command_line import binary
from support.backups import WAIT_SECONDS, is_healthy, settings_of, status, write
from support.history_model import Model
from support.mock_store import MockStore
from support.polling import until

WEIGHTS = {
    "write": 4, "save": 10, "check_health": 4, "kill": 3, "stop": 1, "lose_volume": 2, "come_back": 5, "start_empty": 1,
    "restore": 2, "restore_if_empty": 2, "trial": 4, "follow": 2, "promote": 3, "jump_clock": 2, "fail_requests": 2,
    "outage": 1, "delete_log": 2, "truncate_block": 2, "damage_any": 5, "empty_store": 1,
}
DAY = 86_400
# The shortest sequences that show faults of release 0.3.0. A number after a colon selects the server.
KNOWN_FAULTS = {
    "returning_server": "start_empty save kill promote save come_back:0 check_health stop:0 lose_volume:1 trial",
    "truncated_block": "start_empty save lose_volume restore save truncate_block:1 save trial",
    "truncated_only_copy": "start_empty save truncate_block:0 save trial",
    "missing_log": "start_empty save save save save save save delete_log save trial",
    "emptied_store": "start_empty save empty_store check_health trial",
}


def steps_of(seed, count):
    """Half of the seeds damage no objects, because damage justifies most refusals."""
    names = list(WEIGHTS) if seed % 2 else list(WEIGHTS)[:list(WEIGHTS).index("delete_log")]
    steps = random.Random(seed).choices(names, [WEIGHTS[name] for name in names], k=count)
    return ["start_empty", "save", *steps, "check_health", "trial"]


def run(seed, steps, command, **variables):
    """`command` repeats the run. `variables` are added to the environment of each process."""
    with MockStore() as store, contextlib.ExitStack() as cleanup:
        world = World(store, cleanup, seed, store.environment() | variables)
        try:
            for number, step in enumerate(steps):
                world.random = random.Random(f"{seed} {number}")
                world.trace.append(step)
                name, _, world.selected = step.partition(":")
                getattr(world, name)()
        except Exception as error:
            logs = [f"--- {server}\n{server.remarks()}" for server in world.servers]
            error.add_note("\n".join([*world.trace, *logs, f"Seed {seed} failed. To repeat it, run: {command}"]))
            raise
        return world.trace


@functools.cache
def clock_library():
    install.debian(("faketime", "faketime"))
    return glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")[0]


@functools.cache
def has_trials():
    """Release 0.3.0 has none. The test also runs on it, to show that it finds that release's faults."""
    return "--trial" in subprocess.check_output([binary(), "restore", "--help"], text=True)


def commands_in(output, start):
    """The commands that the output prints between backquotes or at the end of a line."""
    found = [shlex.split(command)[1:] for command in re.findall(rf"menzil {start}\b[^`\n]*", output)]
    return [words for words in found if not {"--list", "--verify", "ID"} & set(words)]


class Server(Node):
    """A server with its own wall clock, whose start may be refused."""

    def __init__(self, settings, environment):
        super().__init__(binary(), settings)
        self.environment = {name: value for name, value in environment.items() if name != "MENZIL_BINARY"}
        self.history, self.label = None, "a copy"
        self.set_clock(0)
        for name in self.ports:
            self.reserved.append(broker.reserve_port(self.host))
            self.ports[name] = self.reserved[-1].getsockname()[1]
        self.port = self.ports["amqp"]

    def __repr__(self):
        return self.label

    def remarks(self):
        return "\n".join([line for line in self.log.splitlines() if "backup" in line or " info " not in line][-10:])

    def set_clock(self, offset):
        (self.folder / "clock.new").write_text(f"{offset:+}\n")
        (self.folder / "clock.new").rename(self.folder / "clock")

    def spawn(self, *flags):
        """Returns whether the server or standby has started. Its access key tells its requests from others."""
        listeners = [f"--{name}={self.host}:{port}" for name, port in self.ports.items()]
        variables = {"LD_PRELOAD": clock_library(), "FAKETIME_TIMESTAMP_FILE": str(self.folder / "clock"),
                     "FAKETIME_NO_CACHE": "1", "FAKETIME_DONT_FAKE_MONOTONIC": "1",
                     "AWS_ACCESS_KEY_ID": self.folder.name}
        with (self.folder / "log").open("ab") as log:
            self.process = subprocess.Popen(
                [self.binary, "server", "--data-dir", self.data, *listeners, *self.settings, *flags], bufsize=0,
                stdout=subprocess.PIPE, stderr=log, env=self.environment | variables, start_new_session=True)
        if "--standby" in flags:
            return self.process.stdout.readline().startswith(b"menzil standby")
        return self.is_ready()

    def is_ready(self):
        return bool(self._ready_line(time.monotonic() + WAIT_SECONDS))

    def attempt(self, *words):
        """Runs a command. Returns its output if it fails, and otherwise `None`."""
        done = subprocess.run([self.binary, *words], capture_output=True, text=True, timeout=2 * WAIT_SECONDS,
                              env=self.environment | {"MENZIL_DATA_DIR": str(self.data)})
        assert done.returncode >= 0 and "panicked" not in done.stderr and "Usage:" not in done.stderr, done
        return done.stdout + done.stderr if done.returncode else None

    def numbers(self):
        """The numbers of the messages, which stay in the queue."""
        if not self.api().get("queues"):
            return []
        options = {"count": 1000, "ackmode": "ack_requeue_true", "encoding": "auto", "truncate": 8}
        return [int(message["payload"]) for message in self.api().post("queues/%2F/q/get", options)]


class World:
    """Each name in `WEIGHTS` is a method. A step that is not possible does nothing."""

    def __init__(self, store, cleanup, seed, environment):
        self.store, self.cleanup, self.environment = store, cleanup, environment
        self.model, self.random, self.trace = Model(), random.Random(seed), []
        self.servers, self.standby, self.count, self.selected = [], None, 0, ""
        self.settings = {"backup_retention_seconds": 8 if seed % 3 == 2 else 7 * DAY}
        if has_trials():
            self.settings |= {"backup_interval_ms": 100, "backup_verify_seconds": self.random.choice([1, 300])}
        self.with_backup = "--set", f"backup_url={store.url}"

    def note(self, text):
        self.trace.append(f"    {text}")

    def new_server(self):
        server = Server(settings_of(**self.settings), self.environment)
        self.cleanup.callback(server.close)
        self.cleanup.callback(server.kill)
        return server

    def enlist(self, server, is_chosen=False, is_restored=True):
        found = server.numbers()
        if is_restored and not is_chosen:
            self.model.check_default(found)
        server.history, server.label = self.model.begin(found, is_chosen), f"server {len(self.servers)}"
        self.servers.append(server)
        self.note(f"{server} begins with {found}")

    def running(self):
        return [server for server in self.servers if server.alive()]

    def pick(self, servers):
        """Returns a list of at most one server, which is usually the newest."""
        chosen = servers[-1:] if self.random.random() < 0.6 else self.random.sample(servers, min(1, len(servers)))
        if self.selected:
            chosen = [self.servers[int(self.selected)]]
        self.note(f"on {chosen}")
        return chosen

    def publish(self, server):
        numbers = range(self.count, self.count + self.random.randint(1, 3))
        self.count = numbers.stop
        size = self.random.choice([1, 1, 30_000])
        write(server, *(b"%08d" % number + os.urandom(size).hex().encode() for number in numbers))
        self.note(f"confirmed {list(numbers)}")
        return numbers

    def write(self):
        for remedy in self.restore, self.come_back, self.start_empty:
            if not self.running():
                remedy()
        chosen = self.pick(self.running())
        for server in chosen:
            server.history.messages += self.publish(server)
        return chosen

    def save(self):
        for server in self.write():
            self.wait_for_verdict(server)

    def check_health(self):
        for server in self.running():
            self.wait_for_verdict(server)

    def wait_for_verdict(self, server):
        """Waits until the backup is healthy. Only another history can excuse a server from that."""
        def verdict():
            if status(server)["lag_seconds"]:
                return None
            if is_healthy(server):
                return "healthy" if status(server)["lag_seconds"] == 0 else None
            state = status(server)
            is_settled = state.get("history_problem") and state["restorable_until"] and not state["lag_seconds"]
            return "not healthy" if is_settled and len(self.servers) > 1 else None

        self.end_outage()
        result = until(verdict, f"the backup of {server}")
        if result == "healthy":
            self.model.report_healthy(server.history, status(server)["id"])
        self.note(f"{server} is {result}, as {status(server)['id']}")

    def kill(self):
        for server in self.pick(self.running()):
            server.kill()

    def stop(self):
        self.end_outage()
        for server in self.pick(self.running()):
            server.stop()

    def lose_volume(self):
        for server in self.pick([server for server in self.servers if server.data.exists()]):
            server.kill()
            shutil.rmtree(server.data)

    def come_back(self):
        for server in self.pick([server for server in self.servers if server.data.exists() and not server.alive()]):
            assert server.spawn(*self.with_backup), server.log

    def start_empty(self):
        server = self.new_server()
        assert server.spawn(*self.with_backup), server.log
        self.enlist(server, is_restored=False)

    def jump_clock(self):
        for server in self.pick([server for server in self.servers if server.data.exists()]):
            server.set_clock(offset := self.random.choice([-30 * DAY, -3600, 0, 3600, 30 * DAY]))
            self.note(f"to {offset:+} s")

    def fail_requests(self):
        kind = self.random.choice([{"status": 503}, {"status": 500}, {"status": None}, {"truncate": True}])
        operation = self.random.choice(["", "GET", "PUT", "LIST"])
        self.store.fail(operation, every=self.random.randint(2, 5), times=4, **kind)

    def outage(self):
        """The outage lasts until a step needs the store."""
        self.store.fail()

    def end_outage(self):
        self.store.faults = [fault for fault in self.store.faults if fault.every > 1]

    def keys_of(self, server, kind=""):
        """The objects that the server has written, oldest first."""
        written = {request.key for request in list(self.store.requests)
                   if request.operation == "PUT" and request.access_key == server.folder.name}
        return [key for key in self.store.sizes() if key in written and kind in key]

    def damage(self, kind, how, spared=0):
        """Damages an object, but none of the `spared` newest ones."""
        for server in self.pick(self.servers):
            keys = self.keys_of(server, kind)
            keys = keys[:len(keys) - spared][-4:]
            if not keys or not (content := self.store.objects.get(key := self.random.choice(keys))):
                return
            later = self.keys_of(server)
            is_newest = key not in later or not any("/log/" in other for other in later[later.index(key) + 1:])
            if how == "delete":
                self.store.delete(key)
            else:
                self.store.put(key, content[:len(content) // 2] if how == "truncate" else content[1:] + content[:1])
            self.model.damage(server.history, how == "delete" and is_newest and "/block/" not in key, how == "alter")
            self.note(f"{how} {key}")

    def delete_log(self):
        self.damage("/log/", "delete", spared=1)

    def truncate_block(self):
        self.damage("/block/", "truncate")

    def damage_any(self):
        kind = self.random.choice(["/base/", "/block/", "/log/"])
        self.damage(kind, self.random.choice(["delete", "truncate", "alter"]))

    def empty_store(self):
        self.store.objects.clear()
        for history in self.model.histories:
            self.model.damage(history, leaves_no_trace=True)

    def begin_failover(self):
        """The operator usually, but not always, stops the other servers first."""
        self.end_outage()
        if self.random.random() < 0.8:
            for server in self.running():
                server.kill()
                self.note(f"killed {server}")

    def restore(self):
        self.begin_failover()
        server = self.new_server()
        if refusal := server.attempt("restore", self.store.url, "--data-dir", server.data):
            self.override(server, refusal)
        else:
            assert server.spawn(*self.with_backup), server.log
            self.enlist(server)

    def restore_if_empty(self):
        self.begin_failover()
        server = self.new_server()
        if server.spawn(*self.with_backup, "--set", "restore_if_empty=true"):
            self.enlist(server)
        else:
            self.override(server, server.log)

    def override(self, server, refusal):
        """Puts the result of one of the refusal's commands into service."""
        if commands := self.check_refusal(server, refusal):
            shutil.rmtree(server.data, ignore_errors=True)
            words = self.random.choice(commands)
            self.note(f"chose {shlex.join(words)}")
            if not server.attempt(*words):
                assert server.spawn(*self.with_backup), server.log
                self.enlist(server, is_chosen=True)

    def check_refusal(self, server, refusal, flags=()):
        """Runs each command that a refusal prints, and returns those that have worked."""
        self.note(f"refused: {refusal}")
        self.model.check_refusal(refusal)
        printed = [words for words in commands_in(refusal, "restore") if {"--from", "--partial"} & set(words)]
        assert printed or "--from" not in refusal or self.model.has_damage(), "the refusal prints no command"
        assert all(set(flags) <= set(words) for words in printed), f"a printed command lacks {flags}"
        for history in self.model.histories:
            if history.is_restorable and not any(history.id in words for words in printed):
                self.check_command(server, ["restore", self.store.url, "--data-dir", server.data, "--from", history.id])
        return [words for words in printed if self.check_command(server, words)]

    def check_command(self, server, words):
        named = [one for one in self.model.histories if one.is_restorable and one.id in words]
        shutil.rmtree(server.data, ignore_errors=True)
        if refusal := server.attempt(*words):
            assert not named, f"a healthy backup cannot be restored with {words}:\n{refusal}"
            assert self.model.has_damage(), f"the printed command {words} fails:\n{refusal}"
            self.note(f"{words[4:]} failed: {refusal}")
            return False
        assert server.spawn(), server.log
        found = server.numbers()
        server.kill()
        if "--partial" not in words:
            self.model.check_genuine(found)
        assert all(one.covered <= set(found) for one in named), f"silent loss: {words} restores only {found}"
        return True

    def trial(self):
        self.end_outage()
        server, flags = self.new_server(), ["--trial"] if has_trials() else []
        if refusal := server.attempt("restore", self.store.url, "--data-dir", server.data, *flags):
            self.check_refusal(server, refusal, flags)
            return
        assert server.spawn(*(self.with_backup if flags else ())), server.log
        self.model.check_default(server.numbers())
        self.publish(server)
        server.stop()
        assert not any(request.access_key == server.folder.name for request in list(self.store.requests))

    def follow(self):
        """Starts the standby, or kills and restarts it."""
        if not self.standby:
            self.standby = self.new_server()
        self.standby.kill()
        assert self.standby.spawn("--standby", self.store.url, *self.with_backup), self.standby.log

    def promote(self):
        self.begin_failover()
        is_new = not self.standby
        if is_new:
            self.follow()
        server, self.standby = self.standby, None
        if refusal := server.attempt("ctl", "promote"):
            self.note(f"refused: {refusal}")
            # An older standby can hold messages that the store has lost, or follow a replaced history.
            if is_new or len(self.servers) == 1:
                self.model.check_refusal(refusal)
            if not self.override_promotion(server, refusal):
                server.kill()
                return
        assert server.is_ready(), server.log
        self.enlist(server, is_chosen=bool(refusal))

    def override_promotion(self, server, refusal):
        """Follows one of the refusal's choices. Returns whether the standby was promoted."""
        commands = [words for words in commands_in(refusal, "ctl") if "promote" in words[:-1]]
        if not commands:
            self.model.check_refusal(refusal)
            return False
        words = self.random.choice(commands)
        self.note(f"chose {shlex.join(words)}")
        setting = f"standby_from={words[-1]}"
        if f"restart the standby with `--set {setting}`" in refusal:
            server.kill()
            assert server.spawn("--standby", self.store.url, "--set", setting, *self.with_backup), server.log
        failure = server.attempt(*words)
        assert not failure or self.model.has_damage(), f"the printed command fails:\n{failure}"
        return not failure
