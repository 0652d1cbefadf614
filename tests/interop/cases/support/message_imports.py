"""The lines of an export, and the ways to import them."""

import base64
import json
import subprocess

import pytest

from command_line import binary

PUBLISH = "publish", "--format", "json", "--queue"


def line(payload, mark=None, **fields):
    return json.dumps({"menzil": {"durable": True} | (mark or {}), "payload": payload, **fields}).encode()


def notes(encoded):
    return {"notes": base64.b64encode(encoded).decode()}


def post(api, queue, lines, **options):
    return api.post(f"queues/%2F/{queue}/import", b"\n".join(lines), **options)


@pytest.fixture
def restore(site, tmp_path):
    def _restore(way, queue, lines, code=0, login="guest:guest"):
        file = tmp_path / "export.jsonl"
        file.write_bytes(b"\n".join(lines) + b"\n")
        if way in ("import", "publish"):
            command = ("messages", "import") if way == "import" else PUBLISH
            return site.menzil(*command, queue, file, "--timeout", 2 if code else 60, code=code)
        words = [*PUBLISH, queue, file, "--url", f"amqp://{login}@{site.node.host}:{site.node.port}"]
        words += ["--outbox", tmp_path / "outbox"] if way == "outbox" else []
        words += ["--timeout", "10"] if code else []
        done = subprocess.run([binary(), *words], capture_output=True, text=True, timeout=120)
        assert done.returncode == code, done.stderr
        return done.stderr

    return _restore
