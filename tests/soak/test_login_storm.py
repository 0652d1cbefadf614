"""A fleet reconnects after a restart: every client is its own user, and all come from one address within 2 s."""

import asyncio
import collections
import os
import pathlib
import random
import resource
import time

import pytest

import broker as brokers
import rawamqp
import rawmqtt
from support.logins import ALL, amqp_code


def cpu_seconds(pid):
    fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


async def connect_until_accepted(broker, user, refusals):
    body = rawmqtt.text("MQTT") + bytes([4, 0xC2, 0, 0]) + b"".join(map(rawmqtt.text, [user, user, "pw"]))
    await asyncio.sleep(random.uniform(0, 2))
    for attempt in range(100):
        reader, writer = await asyncio.open_connection(broker.host, broker.mqtt_port)
        writer.write(rawmqtt.packet(0x10, body))
        try:
            code = (await reader.readexactly(4))[3]
        except (asyncio.IncompleteReadError, ConnectionError):
            code = "closed"
        writer.close()
        if code == 0:
            return
        refusals[code] += 1
        await asyncio.sleep(random.uniform(0.5, 1) * min(2 ** attempt, 16))
    raise AssertionError(f"{user} was never let in")


def amqp_outcome(broker, user):
    try:
        return amqp_code(broker, user=user, password="pw")
    except (rawamqp.Closed, rawamqp.Timeout):
        return "no answer"


async def storm(broker, fleet, bystanders):
    refusals, others = collections.Counter(), []
    clients = asyncio.gather(*(connect_until_accepted(broker, user, refusals) for user in fleet))
    await asyncio.sleep(1.5)
    for amqp_user, http_user in zip(bystanders[::2], bystanders[1::2], strict=True):
        others.append(await asyncio.to_thread(amqp_outcome, broker, amqp_user))
        others.append((await asyncio.to_thread(broker.api(http_user, "pw").request, "GET", "whoami")).status)
    await clients
    return refusals, others


@pytest.mark.parametrize("hashing, count", [("argon2id", 500), ("sha256", 5000), ("argon2id", 5000)])
def test_a_fleet_logs_in(hashing, count):
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    broker = brokers.Menzil(os.environ["MENZIL_BINARY"], [f"password_hashing={hashing}"])
    try:
        broker.fresh()
        api = broker.api()
        api.put("users/model", {"password": "pw", "tags": "management"})
        model = api.get("users/model")
        fleet, bystanders = [f"device-{n}" for n in range(count)], [f"other-{n}" for n in range(20)]
        api.post("definitions", {"users": [model | {"name": name} for name in fleet + bystanders],
                                 "permissions": [{"user": name, "vhost": "/", **ALL} for name in fleet + bystanders]})
        broker.stop()
        broker.start()
        began, cpu_before = time.monotonic(), cpu_seconds(broker.process.pid)
        refusals, others = asyncio.run(storm(broker, fleet, bystanders))
        seconds, cpu = time.monotonic() - began, cpu_seconds(broker.process.pid) - cpu_before
        lines = (broker.folder / "log").read_text().lower().count("refused")
    finally:
        broker.close()
    print(f"\n{count} users with {hashing}: {seconds:.1f} s, {cpu:.1f} CPU s, refusals {dict(refusals)}, "
          f"{lines} log lines; other users' logins {dict(collections.Counter(others))}")
    assert set(others) == {200}
    assert set(refusals) <= {3}
    # A login is refused only after it has waited for a minute.
    assert refusals.total() <= count * (seconds // 60)
    assert lines <= 100 * (seconds // 10 + 2)
