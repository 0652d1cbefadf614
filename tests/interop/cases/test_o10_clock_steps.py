"""O10: the system's clock steps. To a process, a suspend of its machine is a step forward too."""

import glob
import time

import pytest
from conftest import declare, put, ready_count
from mqtt_node import Node
from test_oauth2 import bearer, issuer  # noqa: F401

import rawmqtt

HOUR, LONG, YEARS = 3600, 55, 10**8


class Shifted(Node):
    """Its wall clock is what libfaketime reads in a file; its monotonic one is the real one."""

    def __init__(self, folder):
        self.offset = folder / "offset"
        self.shift(0)
        (library,) = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
        super().__init__(folder / "data", ["segment_bytes=65536"], [
            "env", f"LD_PRELOAD={library}", f"FAKETIME_TIMESTAMP_FILE={self.offset}", "FAKETIME_NO_CACHE=1",
            "FAKETIME_DONT_FAKE_MONOTONIC=1"])

    def shift(self, seconds):
        new = self.offset.with_suffix(".new")
        new.write_text(f"{seconds:+}\n")
        new.rename(self.offset)

    def restart(self, shift):
        self.kill9()
        self.shift(shift)
        self.start()


@pytest.fixture
def server(tmp_path_factory):
    one = Shifted(tmp_path_factory.mktemp("clock"))
    one.start()
    yield one
    one.kill9()
    one.close()


def set_timers(server, seconds):
    """One of each kind. What is retained under will/ says that a will delay is over."""
    conn = server.amqp()
    channel = conn.channel()
    declare(conn, channel, f"lease-{seconds}", arguments={"x-expires": seconds * 1000})
    declare(conn, channel, f"ttl-{seconds}", arguments={"x-message-ttl": seconds * 1000})
    will = (f"will/{seconds}", b"gone", 1, True, rawmqtt.prop(0x18, seconds, "i"))
    device = server.mqtt(f"device-{seconds}", 5, will=will, properties=rawmqtt.prop(0x11, seconds, "i"))
    device.publish(f"news/{seconds}", b"x", 1, retain=True, properties=rawmqtt.prop(0x02, seconds, "i"))
    device.disconnect(0x04)
    put(conn, f"ttl-{seconds}", b"x", props={"delivery_mode": 2})
    conn.close()


def retained(server):
    """Topics, with the seconds that each has left."""
    client, found = server.mqtt(level=5), {}
    client.subscribe(("#", 0))
    client.publish("end", b"")
    while (message := client.message()).topic != "end":
        found[message.topic] = rawmqtt.properties_of(message.properties).get(0x02, [None])[0]
    client.disconnect()
    return found


def state(server):
    queues = {queue["name"]: queue["messages"] for queue in server.api().get("queues")}
    return queues, server.virtual_host()["sessions"], set(retained(server))


@pytest.mark.parametrize("step", [HOUR, -HOUR, 60])
def test_a_step_neither_fires_nor_freezes_a_timer(server, until, step):
    conn, device = server.amqp(heartbeat=25), server.mqtt("alive", keep_alive=35)
    set_timers(server, LONG)
    set_timers(server, 1)
    server.shift(step)
    queues = {f"lease-{LONG}": 0, f"ttl-{LONG}": 1, "ttl-1": 0}
    until(lambda: state(server) == (queues, 2, {f"news/{LONG}", "will/1"}), "only the short ones are over")
    assert ready_count(conn, conn.channel(), f"ttl-{LONG}") == 1 and device.ping()


def test_across_a_restart_the_wall_clock_counts(server, until):
    set_timers(server, LONG)
    set_timers(server, 2 * HOUR)
    server.restart(HOUR)
    # A lease begins anew, as in RabbitMQ: nobody could use the queue meanwhile.
    queues = {f"lease-{LONG}": 0, f"ttl-{LONG}": 0, "lease-7200": 0, "ttl-7200": 1}
    until(lambda: state(server) == (queues, 1, {f"will/{LONG}", "news/7200"}))
    assert 0 < retained(server)["news/7200"] <= HOUR


def test_a_restart_in_the_past_lengthens_no_session_will_delay_or_lease(server, until):
    set_timers(server, 1)
    server.restart(-HOUR)
    until(lambda: (now := state(server))[1] == 0 and "will/1" in now[2] and "lease-1" not in now[0])


def keeps_its_time(server):
    return 0 < retained(server)[f"news/{LONG}"] <= LONG and state(server)[0][f"ttl-{LONG}"] == 1


def test_a_restart_in_the_past_lengthens_no_message_and_mending_it_expires_none(server, until):
    set_timers(server, LONG)
    set_timers(server, 1)
    for shift in -YEARS, -YEARS, -HOUR, 0:
        server.restart(shift)
        assert keeps_its_time(server)
        until(lambda: state(server)[0]["ttl-1"] == 0)


@pytest.mark.parametrize("at_start, later", [(YEARS, 0), (0, YEARS)])
def test_a_step_before_the_restart_changes_no_message(server, until, at_start, later):
    server.restart(at_start)
    records = server.stats()["journal"]["records"]
    server.shift(later)
    until(lambda: server.stats()["journal"]["records"] > records, "the step is noted")
    set_timers(server, LONG)
    server.restart(0)
    assert keeps_its_time(server)


def test_a_clock_that_was_far_ahead_once_shows_nowhere_and_is_forgotten(server, issuer):
    server.configure(issuer.settings)
    server.restart(YEARS)
    conn = server.amqp()
    declare(conn, conn.channel(), "q", arguments={"x-message-ttl": HOUR * 1000})
    put(conn, "q", b"old", props={"delivery_mode": 2})
    server.restart(0)
    assert bearer(server, issuer.token(scope="mq.tag:management")).status == 200
    conn = server.amqp()
    declare(conn, conn.channel(), "dies",
            arguments={"x-max-length": 0, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "q"})
    put(conn, "dies", b"new")
    _, letter = server.api().post("queues/%2F/q/get", {"count": 2, "ackmode": "ack_requeue_false"})
    assert abs(letter["properties"]["headers"]["x-death"][0]["time"] - time.time()) < HOUR
    server.api().delete("queues/%2F/q")
    server.restart(0)
    set_timers(server, LONG)
    server.restart(HOUR)
    assert f"news/{LONG}" not in retained(server), "the time between two runs counts again"


def test_sessions_and_retained_messages_are_listed_by_the_calendar(server):
    set_timers(server, LONG)
    server.restart(-YEARS)
    (session,), (news,) = server.api().get("mqtt/sessions"), server.api().get("mqtt/retained/%2F")["items"]
    for at_ms in session["disconnected_at"], session["expires_at"], news["expires_at"]:
        assert abs(at_ms / 1000 + YEARS - time.time()) < HOUR
