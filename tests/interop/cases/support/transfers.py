"""Migrations and deletions that a test can obstruct or interrupt."""

import contextlib
import os
import subprocess

import pytest

from support.message_actions import Site

PIPES = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}


@pytest.fixture
def brokers(node):
    """The source, the target, and the arguments of `migrate`."""
    source, target = Site(node()), Site(node())
    url = f"http://guest:guest@127.0.0.1:{source.node.ports['http']}"
    return source, target, ["--from", url, "--data-dir", target.node.data]


def limit(site, definition):
    site.api.put("policies/%2F/limit", {"pattern": "^q$", "definition": definition})


@contextlib.contextmanager
def deletion(site, *options):
    """A deletion that waits at its question. It yields the process, and a function that agrees."""
    terminal, device = os.openpty()
    with subprocess.Popen(site.command("messages", "delete", "q", *options), stdin=device, stderr=device,
                          stdout=subprocess.PIPE) as process, open(terminal, "r+b", 0) as screen:
        def read_until(text):
            shown = b""
            while text not in shown:
                shown += screen.read(4096)

        def agree(expected):
            screen.write(b"y\n")
            read_until(expected)

        os.close(device)
        read_until(b"[y/N]")
        yield process, agree
