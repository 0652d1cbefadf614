"""Runs `menzil publish` and `menzil consume` against a node of the case's own."""

import contextlib
import os
import re
import subprocess

import pytest

from command_line import binary
from conftest import ready_count
from watched import Watched


class Node(Watched):
    """It has the durable queue `q`."""

    def command(self, name, *words):
        return [binary(), name, "--url", self.uri, *map(str, words)]

    def run(self, name, *words, code=0, input=b"", **options):
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "timeout": 120, **options}
        done = subprocess.run(self.command(name, *words), input=input, **options)
        done.stderr = done.stderr.decode()
        assert done.returncode == code, done.stderr
        return done

    def publish(self, lines, *words, **options):
        """Returns standard error."""
        return self.run("publish", *words, input=lines, **options).stderr

    def consume(self, count, *words):
        return self.run("consume", "--queue", "q", "--count", count, *words).stdout

    def depth(self, queue="q"):
        with self.amqp() as conn:
            return ready_count(conn, 1, queue)

    def spawn(self, name, *words):
        return running(self.command(name, *words))


@contextlib.contextmanager
def running(command, **options):
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    with subprocess.Popen(command, bufsize=0, **pipes | options) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture
def node(tmp_path):
    with contextlib.closing(Node(tmp_path / "data", ["message_bytes_max=1 MiB"])) as one:
        one.start()
        one.amqp("q").close()
        yield one


def numbered(first, last):
    return b"".join(b"%d\n" % number for number in range(first, last + 1))


def wait_for(process, text):
    """Reads standard error up to the line that has the text."""
    seen = ""
    while text not in seen:
        line = process.stderr.readline().decode()
        assert line, f"{text!r} is not in {seen!r}"
        seen += line
    return seen


def ending(process):
    """The exit code and the rest of standard error."""
    return process.wait(120), process.stderr.read().decode()


def failures(errors, noun="line", after=""):
    """The reason for each number that standard error names."""
    found = {}
    for ranges, reason in re.findall(rf"^menzil: {noun}s? ([\d, -]+){after}: (.*)$", errors, re.MULTILINE):
        for bounds in (part.split("-") for part in ranges.split(", ")):
            for number in range(int(bounds[0]), int(bounds[-1]) + 1):
                assert found.setdefault(number, reason) is reason, f"{number} is named twice"
    return found


def on_terminal(command, until, then):
    """What the command writes to a terminal. `then` is called once that contains `until`."""
    terminal, device = os.openpty()
    written = b""
    with running(command, stderr=device, env=os.environ | {"TERM": "xterm"}) as process:
        os.close(device)
        with open(terminal, "rb", 0) as reader, contextlib.suppress(OSError):
            while until not in written:
                written += reader.read(4096)
            then()
            while chunk := reader.read(4096):
                written += chunk
        assert process.wait(120) == 0, written
    return written.decode()
