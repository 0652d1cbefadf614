"""The client library at full size: the order service under kills, a large outbox, and use from another project."""

import collections
import contextlib
import os
import random
import re
import signal
import subprocess
import time
from pathlib import Path

import pytest

import broker
import install
import serve
from postgres import Postgres
from support.polling import until

ROOT = Path(__file__).resolve().parents[2]
BINARY = os.environ["INTEROP_BINARY"]


class Service:
    def __init__(self, log, *command):
        self.log, self.command = log, command
        self.start()

    def start(self):
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self.command, stderr=log)

    def kill9(self):
        self.process.kill()
        self.process.wait()

    def revive(self):
        """A service exits if PostgreSQL is down when it starts."""
        if self.process.poll() is not None:
            self.start()


@pytest.fixture(scope="module")
def order_service():
    build = ["cargo", "build", "--locked", "-p", "menzil-client", "--all-features", "--example", "order_service"]
    subprocess.run(build, cwd=ROOT, check=True)
    return install.TARGET / "debug" / "examples" / "order_service"


@pytest.mark.parametrize("kind, seconds", [("menzil", 600), ("rabbitmq", 180)])
def test_every_order_gets_one_invoice(order_service, tmp_path, kind, seconds):
    seed = int(os.environ.get("SEED", random.randrange(2**32)))
    print(f"\nSEED={seed}")
    chance, kills = random.Random(seed), collections.Counter()
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(contextlib.closing(serve.create(kind, *[BINARY] * (kind == "menzil"))))
        database = stack.enter_context(contextlib.closing(Postgres()))
        node.start()
        database.start()
        services = {role: [Service(tmp_path / role, order_service, role, node.uri, database.url) for _ in range(2)]
                    for role in ("orders", "billing")}
        for service in services["orders"] + services["billing"]:
            stack.callback(service.kill9)
        targets = {**services, "broker": [node], "PostgreSQL": [database]}
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            time.sleep(chance.uniform(0.2, 3))
            names = chance.sample(sorted(targets), chance.choice([1, 1, 1, 2, 4]))
            victims = [chance.choice(targets[name]) for name in names]
            for victim in victims:
                victim.kill9()
            kills.update(names)
            time.sleep(chance.uniform(0, 0.5))
            for victim in victims:
                victim.start()
            for service in services["orders"] + services["billing"]:
                service.revive()

        for service in services["orders"]:
            service.kill9()
        subprocess.run([order_service, "relay", node.uri, database.url], check=True, timeout=300)

        def is_drained():
            for service in services["billing"]:
                service.revive()
            return not node.api().get("queues/%2F/billing").get("messages", 1)

        time.sleep(10)  # RabbitMQ's statistics are up to 5 s old.
        until(is_drained, limit=300, pause=0.5)
        orders, invoices = (database.psql(f"SELECT {column} ORDER BY 1")
                            for column in ("id FROM orders", "order_id FROM invoices"))
        [duplicates] = database.psql("SELECT sum(deliveries - 1) FROM menzil_inbox")
        print(f"{len(orders)} orders, {len(invoices)} invoices, {duplicates} duplicates; kills: {dict(kills)}")
        assert invoices == orders
        assert database.psql("SELECT count(*) FROM outbox") == ["0"]
        assert len(orders) > 1000 and int(duplicates) > 0 and len(kills) == 4, "the run proves too little"


def peak_mib(process):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())[1]) / 1024


def test_memory_is_flat_while_the_outbox_takes_ten_million_messages(tmp_path):
    with contextlib.closing(broker.Menzil(BINARY)) as node:
        node.fresh()
        node.api().put("queues/%2F/lines", {"durable": True})
        node.stop()
        command = [BINARY, "publish", "--url", node.uri, "--key", "lines", "--outbox", tmp_path / "outbox.db"]
        with subprocess.Popen([*command, "--timeout", "600"], stdin=subprocess.PIPE) as publish:
            try:
                began, peaks = time.monotonic(), []
                for million in range(10):
                    for start in range(million * 10**6, (million + 1) * 10**6, 10_000):
                        publish.stdin.write(b"".join(b"%0100d\n" % number for number in range(start, start + 10_000)))
                    peaks.append(peak_mib(publish))
                print(f"\nstored in {time.monotonic() - began:.0f} s; peak MiB after each million:",
                      *(f"{peak:.1f}" for peak in peaks))
                assert peaks[-1] <= 1.2 * peaks[0]
                began = time.monotonic()
                node.start()
                until(lambda: node.api().get("queues/%2F/lines")["messages"] >= 10**7, limit=900, pause=0.5)
                print(f"sent in {time.monotonic() - began:.0f} s; peak {peak_mib(publish):.1f} MiB")
                publish.stdin.close()
                assert publish.wait() == 0
            finally:
                publish.send_signal(signal.SIGKILL)
        assert node.api().get("queues/%2F/lines")["messages"] == 10**7


def test_a_new_project_runs_the_first_example_of_the_guide(tmp_path):
    """It builds the last commit, not the working tree."""
    blocks = re.findall(r"(?ms)^```(\w+)[^\n]*\n(.*?)^```", (ROOT / "docs" / "guides" / "client.md").read_text())
    assert [language for language, _ in blocks[:3]] == ["toml", "rust", "text"]
    dependencies, source, expected = (code for _, code in blocks[:3])
    subprocess.run(["cargo", "new", "-q", "shop"], cwd=tmp_path, check=True)
    manifest = tmp_path / "shop" / "Cargo.toml"
    dependencies = dependencies.replace("GIT-URL", ROOT.as_uri())
    manifest.write_text(manifest.read_text().replace("[dependencies]\n", dependencies))
    with contextlib.closing(broker.Menzil(BINARY)) as node:
        node.fresh()
        (manifest.parent / "src" / "main.rs").write_text(source.replace(":5672", f":{node.port}"))
        assert subprocess.check_output(["cargo", "run", "-q"], cwd=manifest.parent, text=True) == expected
        assert node.api().get("queues/%2F/billing")["messages"] == 1
    assert "menzil-core" not in (manifest.parent / "Cargo.lock").read_text()
