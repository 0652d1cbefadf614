"""A data directory with every kind of file, ways to damage it, and a check of what a broker makes of it."""

import collections
import contextlib
import hashlib
import os
import pathlib
import random
import re
import shutil
import subprocess
import time
from unittest import mock

import broker as brokers
from command_line import Ctl, binary
from conftest import declare, get_all, put
from mqtt_node import Node

SETTINGS = ["segment_bytes=65536", "disk_free_limit=0"]
PERSISTENT = {"delivery_mode": 2}
VIRTUAL_HOSTS = ("/", "shop", "lab")


def body(label, repeats=1):
    """Its label is in every part of it, so that a search tells which files have some of it."""
    return f"<{label}>".encode() * repeats


def label_of(message):
    return message[:message.index(b">") + 1]


def connect(node, vhost):
    conn = node.amqp(user="alice", password="secret", vhost=vhost)
    conn.channel()
    return conn


def contents(node):
    """The users, and the messages of queue `q` in each virtual host that has it. Consumes them."""
    owner = brokers.management.Api(node.data / "menzil.sock", user=None)
    found = {"users": sorted(user["name"] for user in owner.get("users"))}
    if "alice" in found["users"]:
        for queue in owner.get("queues"):
            if queue["name"] == "q":
                found[queue["vhost"]] = get_all(connect(node, queue["vhost"]), 1, "q")
    return found


class Image:
    """`stopped` is the directory after a clean stop, `killed` the same after more traffic and a kill -9.
    Three virtual hosts and the users have checkpoints whose log is gone; some messages are in cold files."""

    def __init__(self, folder):
        self.stopped, self.killed, self.expected = folder / "stopped", folder / "killed", {}
        # Audit records of the purges would follow the users' checkpoint.
        with contextlib.closing(Node(self.killed, [*SETTINGS, "checkpoint_seconds=1", "audit_records_max=0"])) as node:
            node.start()
            held = self._fill(node)
            node.stop()
            shutil.copytree(self.killed, self.stopped)
            self.expected[self.stopped] = {key: list(values) for key, values in held.items()}
        with contextlib.closing(Node(self.killed, SETTINGS)) as node:
            node.start()
            Ctl(node)("add_user", "bob", "secret")
            held["users"].append("bob")
            for round_number in range(4):
                for vhost in ("/", "shop"):
                    self._put(node, held, vhost, [body(f"{vhost}-tail-{round_number}-{n}", 300) for n in range(4)])
            # A start marks the end of the log. Damage in an unmarked last write is a torn tail.
            node.crash()
            node.kill9()
            (self.killed / "menzil.sock").unlink(missing_ok=True)
            self.expected[self.killed] = held

    @staticmethod
    def _put(node, held, vhost, bodies):
        put(connect(node, vhost), "q", *bodies, props=PERSISTENT)
        held.setdefault(vhost, []).extend(bodies)

    def _fill(self, node):
        ctl, held = Ctl(node), {"users": ["alice"]}
        ctl("add_user", "alice", "secret")
        ctl("delete_user", "guest")
        for vhost in VIRTUAL_HOSTS:
            if vhost != "/":
                ctl("add_vhost", vhost)
            ctl("set_permissions", "-p", vhost, "alice", ".*", ".*", ".*")
            declare(connect(node, vhost), 1, "q")
        self._put(node, held, "shop", [body(f"shop-{n}") for n in range(10)])
        conn = connect(node, "/")
        declare(conn, 1, "churn")
        deadline = time.monotonic() + 120
        while (self.killed / "segment-0000000001").exists() or not list(self.killed.glob("cold-*[0-9]")):
            assert time.monotonic() < deadline, "the first segment is not freed"
            put(conn, "churn", *[bytes(8000)] * 30, props=PERSISTENT)
            conn.call(1, "queue.purge", queue="churn")
            time.sleep(0.5)
        self._put(node, held, "/", [body(f"backlog-{n}", 500) for n in range(24)])
        self._put(node, held, "shop", [body("shop-large", 4000)])
        held["lab"] = []
        return held


def flip(data, rng):
    at = rng.randrange(max(1, len(data.rstrip(b"\0"))))
    return data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1:]


HARMS = {
    "delete": None,
    "flip a bit": flip,
    "empty": lambda data, rng: b"",
    "truncate": lambda data, rng: data[:rng.randrange(len(data.rstrip(b"\0")) or 1)],
    "zero the first page": lambda data, rng: bytes(min(4096, len(data))) + data[4096:],
    "overwrite": lambda data, rng: rng.randbytes(len(data)),
}


def harm(path, how, rng=None):
    if how == "delete":
        path.unlink()
    elif data := path.read_bytes():
        path.write_bytes(HARMS[how](data, rng or random.Random(1)))


def digest(data):
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in data.iterdir()}


def journal(verb, data):
    """Exit code and output of `menzil journal`."""
    done = subprocess.run([binary(), "journal", verb, data], capture_output=True, text=True, timeout=120, check=False)
    return done.returncode, done.stdout + done.stderr


def start(data):
    """What a broker has on that directory, or None if it refuses to start; and its log."""
    with contextlib.closing(Node(data, SETTINGS)) as node, mock.patch.object(brokers, "RETRY_SECONDS", 0):
        try:
            node.start()
        except brokers.BrokerFailed:
            return None, node.logged()
        found = contents(node)
        node.kill9()
        return found, node.logged()


def refusal(data, *names):
    """Asserts that start and verify fail, name the files and change nothing, and that the start names a command."""
    before = digest(data)
    found, log = start(data)
    assert found is None, f"it started with {summary(found)}\n{log}"
    code, said = journal("verify", data)
    assert code == 1, said
    for name in names:
        assert name in log and name in said, (name, log, said)
    assert re.search(r"`(menzil|echo) [^`]+`", log), log
    assert digest(data) == before
    return log


def summary(found):
    return {key: values if key == "users" else len(values) for key, values in found.items()}


def lost(expected, found):
    """The messages that are gone. Asserts that the others are intact and in order."""
    gone = []
    for vhost in VIRTUAL_HOSTS:
        kept = found.get(vhost, [])
        assert kept == [message for message in expected[vhost] if message in kept], vhost
        gone += [message for message in expected[vhost] if message not in kept]
    return gone


def check_case(image, source, data, name, how, rng):
    """Harms one file of a copy and says how that ended."""
    shutil.copytree(source, data)
    expected, original = image.expected[source], (data / name).read_bytes()
    harm(data / name, how, rng)
    before = digest(data)
    code, said = journal("verify", data)
    assert digest(data) == before
    found, log = start(data)
    if found == expected:
        return "started with everything"
    if found is None:
        assert code == 1, said
        assert name in log and name in said, (log, said)
        assert digest(data) == before
        commands = re.findall(r"`((?:menzil|echo) [^`]+)`", log)
        assert commands, log
        if name == "format":
            (data / name).write_bytes(original)
        else:
            assert commands[-1] == f"menzil journal repair {data}", log
            code, repaired = journal("repair", data)
            assert code == 0 and name in repaired, repaired
        found, log = start(data)
        assert found is not None, log
        outcome = "refused, naming the file"
    else:
        is_logged = re.search("record was quarantined|cannot be read and is dropped|queues need are missing", log)
        assert is_logged, f"silent start with {summary(found)}"
        runs = re.findall(r"message records? \d+:(\d+)(?: to \d+:(\d+))? of virtual host", said)
        records = [index for first, last in runs for index in range(int(first), int(last or first) + 1)]
        assert found["users"] == expected["users"] and len(lost(expected, found)) <= len(records), said
        outcome = "started, naming each lost message"
    assert "guest" not in found["users"] and found.keys() == expected.keys(), summary(found)
    assert all(user.encode() in original for user in expected["users"] if user not in found["users"])
    for message in lost(expected, found):
        assert label_of(message) in original, f"{label_of(message)} was not in the file, and is lost"
    return outcome


def sweep(image, folder, sources, harms_of):
    """Every file of each source in turn. INTEROP_SEED chooses other bits and lengths."""
    seed = int(os.environ.get("INTEROP_SEED", "15"))
    outcomes, failures = collections.Counter(), []
    for source in sources:
        names = sorted(path.name for path in source.iterdir())
        for kind in ("segment-", "cold-", "directory-", "checkpoint-0-", "checkpoint-3-"):
            assert any(name.startswith(kind) for name in names), names
        for name in names:
            rng = random.Random(f"{seed} {name}")
            for how in harms_of(rng):
                data = pathlib.Path(folder) / "case"
                try:
                    outcomes[check_case(image, source, data, name, how, rng)] += 1
                except AssertionError as error:
                    failures.append(f"INTEROP_SEED={seed}, {source.name}, {name}, {how}: {error}")
                shutil.rmtree(data)
    print(f"{outcomes.total() + len(failures)} cases: {dict(outcomes)}, {len(failures)} failed")
    assert not failures, "\n".join(failures)
