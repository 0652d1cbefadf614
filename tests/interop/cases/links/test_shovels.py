"""Shovels between Menzils. tests/soak/test_links.py has RabbitMQ at the other end."""

import contextlib
import itertools
import json
import signal
import subprocess
import time

import pytest

import broker
import rawamqp1
from cluster import Cluster
from command_line import binary
from mqtt_node import node  # noqa: F401
from support.links import ALL, Site, Wire, across, ends, numbers, settled
from support.migration import migrate
from support.polling import until
from tls_fixtures import complaint, pki  # noqa: F401

PROTOCOLS = ["local", "amqp091", "amqp10"]
PLAIN = {"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}


@pytest.fixture
def here(node):
    return Site(node())


@pytest.fixture
def there(node):
    return Site(node())


@pytest.fixture
def wire(there):
    with contextlib.closing(Wire(there)) as wire:
        yield wire


def ctl(site, *words):
    return subprocess.check_output([binary(), "ctl", "--data-dir", site.server.data, *words], text=True, timeout=60)


def test_every_pair_of_protocols_keeps_order_bodies_and_properties(here):
    bodies = [*numbers(0, 1500), b"", b"x" * 700_000]
    properties = {"content_type": "text/plain", "correlation_id": "c", "priority": 3, "headers": {"k": "v"}}
    for source, destination in itertools.product(PROTOCOLS, repeat=2):
        a, b = f"{source}-{destination}-a", f"{source}-{destination}-b"
        here.declare(a)
        here.declare(b)
        here.publish(a, bodies, **properties)
        here.shovel(a, **ends(source, "src", here.uri, a), **ends(destination, "dest", here.uri, b))
        taken = here.take(b, len(bodies))
        assert [one.body for one in taken] == bodies, a
        got = taken[0].props
        assert (got["content_type"], got["correlation_id"], got["priority"], got["delivery_mode"],
                got["headers"]["k"]) == ("text/plain", "c", 3, 2, "v")
        here.reaches(a, state="running", forwarded=len(bodies), pending=0)
        until(lambda a=a: here.api.get(f"queues/%2F/{a}")["messages"] == 0)


@pytest.mark.parametrize("protocol", ["local", "amqp10"])
def test_an_amqp_1_0_message_arrives_byte_for_byte(here, protocol):
    session = rawamqp1.Conn.open((here.server.host, here.server.port)).session()
    a, b = session.declare("a"), session.declare("b")
    sender, sent = session.sender(a), rawamqp1.message(b"x", message_id=rawamqp1.ULong(7), application={"n": 1})
    assert sender.outcome(sender.send(sent)) == rawamqp1.ACCEPTED
    here.shovel(**ends(protocol, "src", here.uri, "a"), **ends(protocol, "dest", here.uri, "b"))
    assert session.receiver(b).receive().bare == rawamqp1.Message(sent).bare


def test_headers_and_properties_are_added_and_cc_makes_no_copies(here):
    here.api.put("cluster-name", {"name": "east"})
    here.declare("a")
    here.declare("other")
    here.publish("a", [b"m"], headers={"CC": ["other"]}, app_id="old", message_id="kept")
    here.shovel(src_queue="a", dest_queue="b", dest_add_forward_headers=True, dest_add_timestamp_header=True,
                dest_publish_properties={"app_id": "new"})
    [got] = here.take("b", 1)
    headers = got.props["headers"].plain()
    assert headers.pop("x-shovelled-timestamp") > 0
    assert headers == {"x-original-cc": ["other"], "x-shovelled": [{
        "shovelled-by": "east", "shovel-type": "dynamic", "shovel-name": "s", "shovel-vhost": "/", "src-queue": "a",
        "dest-queue": "b", "src-uri": "amqp://", "dest-uri": "amqp://"}]}
    assert (got.props["app_id"], got.props["message_id"], here.length("other")) == ("new", "kept", 1)


def test_an_exchange_source_buffers_while_paused_and_is_cleaned_up(here, there):
    here.declare("b", exchange="amq.topic", key="#")
    here.shovel(src_uri=there.uri, src_exchange="amq.topic", src_exchange_key="eu.*")
    here.reaches(state="running")
    ctl(here, "pause_shovel", "s")
    here.reaches(paused=True)
    for key in "eu.1", "us.1", "eu.2":
        there.publish(key, [b""], "amq.topic")
    here.server.crash()
    assert here.status()["paused"] and "paused" in ctl(here, "shovel_status")
    here.shovel(src_uri=there.uri, src_exchange="amq.topic", src_exchange_key="#")
    ctl(here, "resume_shovel", "s")
    assert [(one.exchange, one.routing_key) for one in here.take("b", 2)] == [("amq.topic", f"eu.{n}") for n in (1, 2)]
    assert [one["routing_key"] for one in there.api.get("exchanges/%2F/amq.topic/bindings/source")] == ["#"]
    ctl(here, "delete_shovel", "s")
    until(lambda: there.api.get("queues") == [])


@pytest.mark.parametrize("is_remote", [False, True])
def test_an_unroutable_message_stays_at_the_source_until_it_has_a_route(here, is_remote):
    here.declare("a")
    here.publish("a", numbers(0, 50))
    here.shovel(src_queue="a", dest_uri=here.uri if is_remote else "amqp://", dest_exchange="amq.direct",
                dest_exchange_key="k")
    assert "exchange 'amq.direct' has no route for key 'k'" in here.failure()
    assert here.api.get("queues/%2F/a")["messages"] == 50
    here.declare("b", exchange="amq.direct", key="k")
    assert here.bodies("b", 50) == numbers(0, 50)
    here.reaches(state="running", forwarded=50)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_full_destination_holds_messages_without_using_the_delivery_limit(here, protocol):
    here.declare("a", {"x-queue-type": "quorum", "x-delivery-limit": 1})
    here.declare("b", {"x-max-length": 10, "x-overflow": "reject-publish"})
    here.publish("a", numbers(0, 40))
    here.shovel(src_queue="a", **ends(protocol, "dest", here.uri, "b"), reconnect_delay=1)
    taken = []
    for forwarded in 10, 20, 30:
        here.reaches(forwarded=forwarded, blocked_status="blocked")
        here.api.put("parameters/shovel/%2F/s/pause")
        here.reaches(paused=True)
        taken += here.bodies("b", 10)
        here.api.put("parameters/shovel/%2F/s/resume")
    assert taken + here.bodies("b", 10) == numbers(0, 40)


def test_a_blocked_destination_holds_a_bounded_amount(here, there):
    here.declare("a")
    here.publish("a", [b"x" * (1 << 20)] * 60)
    there.api.put("watermarks", {"memory_high_watermark": 0})
    here.shovel(src_queue="a", dest_uri=there.uri, dest_queue="b")
    until(lambda: here.status()["pending"] >= 16)
    assert here.reaches(blocked_status="blocked")["pending"] < 30 and here.length("a") > 15
    there.api.put("watermarks", {"memory_high_watermark": 0.6})
    until(lambda: there.length("b") == 60)


@pytest.mark.parametrize("count", [5, 3000])
def test_an_amqp1_shovel_reports_the_block_of_its_destination(here, there, count):
    here.declare("a")
    there.declare("b")
    here.shovel(src_queue="a", **ends("amqp10", "dest", there.uri, "b"))
    here.reaches(state="running")
    there.api.put("watermarks", {"memory_high_watermark": 0})
    here.publish("a", [b"x" * (3_000_000 // count)] * count)
    here.reaches(blocked_status="blocked")
    there.api.put("watermarks", {"memory_high_watermark": 0.6})
    here.reaches(blocked_status="running", forwarded=count)


def test_deliveries_of_another_broker_are_read_up_to_an_eighth_of_the_watermark(here, there):
    there.declare("a")
    there.publish("a", [b"x" * (1 << 20)] * 80)
    here.declare("b", {"x-max-length": 0, "x-overflow": "reject-publish"})
    here.api.put("watermarks", {"memory_high_watermark": "320 MiB"})
    wire = Wire(there, is_foreign=True)
    # The second shovel needs the memory of the first.
    for name in "first", "second":
        here.shovel(name, src_uri=wire.uri, src_queue="a", dest_queue="b")
        until(lambda name=name: here.status(name).get("pending", 0) >= 56)
        settled(lambda name=name: here.status(name)["pending"])
        assert here.status(name)["pending"] < 60
        here.api.delete(f"parameters/shovel/%2F/{name}")
        until(lambda: there.length("a") == 80)
    wire.close()


def test_other_links_leave_memory_for_a_shovel_that_limits_its_disconnects(here, there):
    here.declare("b", {"x-max-length": 0, "x-overflow": "reject-publish"})
    here.api.put("watermarks", {"memory_high_watermark": "480 MiB"})
    with contextlib.closing(Wire(there, is_foreign=True)) as wire:
        for name, keys in ("other", {}), ("limited", {"src_disconnects_max": 3}):
            there.declare(name)
            there.publish(name, [b"x" * (1 << 20)] * 90)
            here.shovel(name, src_uri=wire.uri, src_queue=name, dest_queue="b", dest_import=True, **keys)
            until(lambda name=name: here.status(name).get("pending", 0) >= 70)
            settled(lambda name=name: here.status(name)["pending"])
            assert here.status(name)["pending"] < 85


def test_an_import_that_does_not_reconnect_waits_for_the_end_of_an_alarm(here, there):
    there.declare("a")
    there.publish("a", numbers(0, 3))
    here.api.put("watermarks", {"memory_high_watermark": 0})
    until(lambda: here.api.get("nodes")[0]["mem_alarm"])
    here.shovel(src_uri=there.uri, src_queue="a", dest_queue="b", dest_import=True, reconnect_delay=0)
    assert "low on memory" in here.failure() and there.length("a") == 3
    here.api.put("watermarks", {"memory_high_watermark": 0.6})
    assert here.bodies("b", 3) == numbers(0, 3)


@pytest.mark.parametrize(("protocol", "keys"), [
    ("amqp091", {"dest_import": True}),
    ("amqp091", {"ack_mode": "no-ack", "reconnect_delay": 0, "src_delete_after": "queue-length"}),
    ("amqp10", {})])
def test_a_message_that_is_too_large_holds_up_a_shovel_without_disconnecting_it(node, there, protocol, keys):
    here = Site(node(message_bytes_max="64 KiB"))
    taken = [*numbers(0, 3), b"x" * (64 << 10)]
    left = [b"x" * (2 << 20), b"last"]
    there.declare("a")
    there.publish("a", taken + left)
    here.shovel(**across(protocol, there.uri, pushes=False), **keys)
    assert "exceeds message_bytes_max" in here.failure()
    here.reaches(pending=2, forwarded=4, src_disconnects=0)
    here.api.delete("parameters/shovel/%2F/s")
    assert (here.bodies("b"), there.bodies("a", 2)) == (taken, left)


@pytest.mark.parametrize("protocol", ["amqp091", "amqp10"])
def test_a_message_that_is_too_large_is_not_held_in_memory(node, protocol):
    here, there = Site(node(message_bytes_max="64 KiB")), Site(node(message_bytes_max="128 MiB"))
    there.declare("a")
    here.shovel(**across(protocol, there.uri, pushes=False))
    here.reaches(state="running")

    def peak_kib():
        with open(f"/proc/{here.server.process.pid}/status") as status:
            return int(status.read().split("VmHWM:")[1].split()[0])

    before = peak_kib()
    there.publish("a", [b"x" * (64 << 20)])
    assert "dead-letter exchange" in here.failure()
    assert peak_kib() - before < 32 << 10


def test_migrate_does_not_count_its_own_shovel_as_a_client(here, there):
    for site in here, there:
        site.declare("a")
    here.shovel("migrate-00000061: a", src_uri=there.uri, src_queue="a", dest_queue="a", dest_import=True)
    until(lambda: here.status("migrate-00000061: a")["state"] == "running")
    source = f"http://guest:guest@127.0.0.1:{there.server.ports['http']}"
    assert "Clients use" not in migrate("--from", source, "--data-dir", here.server.data, "--messages").stdout


@pytest.mark.parametrize(("mode", "left"), [("on-confirm", 1), ("on-publish", 0), ("no-ack", 0)])
def test_the_acknowledgement_mode_decides_when_the_source_forgets(here, mode, left):
    here.declare("a")
    here.declare("b", {"x-max-length": 0, "x-overflow": "reject-publish"})
    here.publish("a", [b"m"])
    here.shovel(src_queue="a", dest_queue="b", ack_mode=mode)
    here.reaches(blocked_status="blocked", pending=1)
    assert here.api.get("queues/%2F/a")["messages"] == left


@pytest.mark.parametrize(("protocol", "after", "moved"), [
    ("local", "queue-length", 30), ("amqp091", 7, 7), ("amqp10", 7, 7), ("amqp091", 0, 0)])
def test_a_shovel_deletes_itself_after_its_messages(here, protocol, after, moved):
    here.declare("a")
    here.publish("a", numbers(0, 30))
    here.shovel(**ends(protocol, "src", here.uri, "a"), dest_queue="b", src_delete_after=after)
    until(lambda: here.api.get("parameters") == here.api.get("shovels") == [])
    until(lambda: here.length("a") == 30 - moved)
    assert (here.bodies("b"), here.bodies("a")) == (numbers(0, moved), numbers(moved, 30))


def test_a_rate_limit_paces_and_an_edit_or_a_restart_makes_no_duplicates(here, there):
    here.declare("a")
    here.publish("a", numbers(0, 3000))
    keys = {"src_queue": "a", "dest_uri": there.uri, "dest_queue": "b"}
    began = time.monotonic()
    here.shovel(**keys, rate_limit=100)
    until(lambda: here.status()["rate"])
    # A slow machine only lowers the count.
    assert here.status()["forwarded"] <= 100 * (time.monotonic() - began) + 10
    here.shovel(**keys, rate_limit=1000)
    until(lambda: there.length("b") > 500)
    here.server.stop()
    here.server.start()
    until(lambda: here.status()["lag"] == 0)
    assert there.bodies("b") == numbers(0, 3000)


@pytest.mark.parametrize(("protocol", "kind"), [("amqp091", "classic"), ("amqp091", "stream"), ("amqp10", "classic")])
@pytest.mark.parametrize("pushes", [True, False])
def test_cuts_and_kills_lose_nothing_repeat_nothing_and_keep_the_order(here, there, wire, protocol, kind, pushes):
    source, destination = (here, there) if pushes else (there, here)
    source.declare("a")
    destination.declare("b", {"x-queue-type": kind})
    source.publish("a", numbers(0, 6000))
    here.shovel(**across(protocol, wire.uri, pushes), rate_limit=3000, reconnect_delay=1)
    for number, fault in enumerate([wire.cut, here.server.crash, there.server.crash, wire.cut], 1):
        until(lambda number=number: destination.count("b") >= 1000 * number)
        fault()
    until(lambda: source.count("a") == 0)
    arguments = {"x-stream-offset": "first"} if kind == "stream" else {}
    bodies = [one.body for one in destination.take("b", destination.count("b"), arguments)]
    assert bodies == numbers(0, 6000)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_stream_source_resumes_where_the_shovel_stopped(here, there, wire, protocol):
    source = here if protocol == "local" else there
    source.declare("a", {"x-queue-type": "stream"})
    source.publish("a", [b"before the shovel"])
    here.shovel(**ends(protocol, "src", wire.uri, "a"), dest_queue="b", rate_limit=3000, reconnect_delay=1)
    here.reaches(state="running")
    here.api.put("parameters/shovel/%2F/s/pause")
    here.reaches(paused=True)
    source.publish("a", numbers(0, 4000))
    here.api.put("parameters/shovel/%2F/s/resume")
    for number, fault in enumerate([wire.cut, here.server.crash, source.server.crash], 1):
        until(lambda number=number: here.length("b") >= 1000 * number)
        fault()
    source.publish("a", [b"last"])
    bodies = []
    until(lambda: bodies.extend(here.bodies("b")) or b"last" in bodies)
    assert bodies == [*numbers(0, 4000), b"last"]
    if protocol != "amqp10":
        here.reaches(lag=0)


def test_a_new_shovel_reads_a_stream_again_and_a_resumed_one_finishes(here):
    here.declare("a", {"x-queue-type": "stream"})
    here.publish("a", numbers(0, 300))
    keys = {"src_queue": "a", "src_consumer_args": {"x-stream-offset": "first"}, "src_delete_after": "queue-length"}
    for _ in range(2):
        here.shovel(**keys, dest_queue="b", rate_limit=100, src_prefetch_count=10)
        until(lambda: here.length("b"))
        here.shovel(**keys, dest_queue="b")
        until(lambda: here.api.get("parameters") == [])
        assert here.bodies("b") == numbers(0, 300)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_pauses_and_crashes_do_not_use_up_the_delivery_limit_of_the_source(here, there, protocol):
    source = here if protocol == "local" else there
    source.declare("a", {"x-queue-type": "quorum", "x-delivery-limit": 1})
    here.declare("b", {"x-max-length": 1, "x-overflow": "reject-publish"})
    source.publish("a", numbers(0, 2))
    here.shovel(**ends(protocol, "src", there.uri, "a"), dest_queue="b", reconnect_delay=1)
    for _ in range(3):
        here.reaches(pending=1, blocked_status="blocked")
        here.server.crash()
        here.reaches(pending=1, blocked_status="blocked")
        here.api.put("parameters/shovel/%2F/s/pause")
        until(lambda: source.api.get("queues/%2F/a")["consumers"] == 0)
        assert source.count("a") == 1
        here.api.put("parameters/shovel/%2F/s/resume")
    assert here.bodies("b", 1) + here.bodies("b", 1) == numbers(0, 2)


def test_equal_settings_on_two_sites_give_each_all_messages(node, there):
    there.declare("log", {"x-queue-type": "stream"}, "amq.fanout")
    sources = {"x": 'src-exchange = "amq.fanout"', "log": 'src-queue = "log"'}
    sites = [Site(node("".join(
        f'[[shovels]]\nname = "{name}"\nsrc-uri = "{there.uri}"\n{key}\ndest-uri = "amqp://"\ndest-queue = "{name}"\n'
        for name, key in sources.items()))) for _ in range(2)]
    for site in sites:
        for name in sources:
            site.reaches(name, state="running")
    sites[1].server.stop()
    there.publish("", numbers(0, 10), "amq.fanout")
    assert [sites[0].bodies(name, 10) for name in sources] == [numbers(0, 10)] * 2
    sites[1].server.start()
    assert [sites[1].bodies(name, 10) for name in sources] == [numbers(0, 10)] * 2


def test_identifiers_fit_into_the_smallest_amqp10_frames(node, here):
    there = Site(node(frame_max=4096))
    there.declare("a")
    there.declare("b")
    bodies = [*numbers(0, 2000), b"x" * 300_000]
    there.publish("a", bodies[:-1])
    here.declare("large")
    here.publish("large", bodies[-1:])
    here.shovel(**ends("amqp10", "src", there.uri, "a"), **ends("amqp10", "dest", there.uri, "b"))
    here.reaches(forwarded=2000)
    here.shovel("large", **ends("amqp10", "src", here.uri, "large"), **ends("amqp10", "dest", there.uri, "b"))
    assert there.bodies("b", len(bodies)) == bodies and here.status()["last_error"] is None


@pytest.mark.parametrize(("protocol", "delivery_mode"), [("amqp091", 1), ("amqp091", 2), ("amqp10", 2)])
@pytest.mark.parametrize("pushes", [True, False])
def test_equal_messages_arrive_once_when_confirms_or_acknowledgements_are_lost(
        here, there, wire, pushes, protocol, delivery_mode):
    source, destination = (here, there) if pushes else (there, here)
    source.declare("a")
    destination.declare("b")
    here.shovel(**across(protocol, wire.uri, pushes))
    here.reaches(state="running")
    wire.drops = "answers" if pushes else "requests"
    source.publish("a", [b"m"] * 700, delivery_mode=delivery_mode)
    until(lambda: destination.length("b") == 700)
    assert source.count("a") == 700
    wire.cut()
    source.publish("a", [b"m"] * 100, delivery_mode=delivery_mode)
    until(lambda: source.count("a") == 0)
    assert destination.length("b") == 800


def test_the_doctor_sees_no_loss_and_no_copies_in_what_a_shovel_retries(here):
    def kinds():
        return {one["kind"] for one in here.api.get("doctor")["findings"]}

    here.declare("full", {"x-max-length": 1, "x-overflow": "reject-publish"}, "amq.direct", "k")
    here.declare("b", exchange="amq.direct", key="k")
    for key in "k", "unbound":
        here.declare(key)
        here.publish(key, numbers(0, 5))
        here.shovel(key, src_queue=key, dest_exchange="amq.direct")
    until(lambda: [one["kind"] for one in here.api.get("doctor")["findings"]].count("link_failing") == 2)
    assert not kinds() & {"silent_loss", "partial_routing"} and here.length("b") == 1


def test_the_doctor_reports_a_link_of_the_settings_without_its_virtual_host(node):
    keys = "".join(f'{key} = "{value}"\n' for key, value in PLAIN.items())
    api = node(f'[[shovels]]\nname = "s"\nvhost = "missing"\n{keys}').api()
    until(lambda: "there is no virtual host" in str(api.get("doctor")["findings"]))


def test_a_shovel_deletes_itself_after_its_duration(here):
    here.declare("a")
    here.publish("a", numbers(0, 3))
    here.shovel(src_queue="a", dest_queue="b", src_delete_after_duration=2)
    until(lambda: here.api.get("parameters/shovel") == [])
    assert (here.bodies("b") if here.length("b") else []) + here.bodies("a") == numbers(0, 3)


def test_a_link_that_cannot_connect_says_why_without_its_password(here, there):
    here.declare("a")
    closed = f"amqp://guest:hidden@127.0.0.1:{broker.free_port()}"
    here.shovel(src_queue="a", dest_uri=closed, dest_queue="b")
    assert "refused" in here.failure()
    here.shovel(src_queue="a", dest_uri=there.uri.replace(":guest", ":hidden"), dest_queue="b")
    until(lambda: "403" in here.status().get("reason", ""))
    until(lambda: any(one["kind"] == "link_failing" for one in here.api.get("doctor")["findings"]))
    metrics = here.api.request("GET", "/metrics/per-object").body.decode()
    assert 'rabbitmq_shovel_dynamic{status="terminated"} 1' in metrics and "menzil_link_errors_total{" in metrics
    shown = [json.dumps(here.api.get(route)) for route in ("shovels", "doctor")]
    assert "hidden" not in "".join([*shown, metrics, here.server.logged(), ctl(here, "shovel_status")])
    here.shovel(src_queue="a", dest_uri=[closed, there.uri], dest_queue="b")
    assert here.reaches(state="running")["dest_uri"] == there.uri.replace("guest:guest@", "")


@pytest.mark.parametrize("protocol", ["amqp091", "amqp10"])
def test_malformed_frames_end_only_that_link(here, there, wire, protocol):
    there.declare("a")
    here.shovel("healthy", src_queue="c", dest_queue="d")
    here.shovel(**ends(protocol, "src", wire.uri, "a"), dest_queue="b", reconnect_delay=1)
    here.reaches(state="running")
    wire.garbage = b"\xff" * 64
    there.publish("a", [b"m"])
    assert "frame" in until(lambda: here.status()["last_error"]) or "AMQP" in here.status()["last_error"]
    wire.garbage = None
    assert here.bodies("b", 1) == [b"m"] and here.status("healthy")["last_error"] is None


@pytest.mark.parametrize("protocol", ["amqp091", "amqp10"])
def test_tls_verifies_the_broker(node, here, pki, protocol):
    there = Site(node(**pki.settings))
    there.declare("a")
    there.publish("a", [b"m"])
    uri = f"amqps://guest:guest@localhost:{there.server.place('amqp-tls')[1]}"
    here.shovel(**ends(protocol, "src", uri, "a"), dest_queue="b")
    assert "cacertfile" in here.failure()
    here.shovel(**ends(protocol, "src", f"{uri}?cacertfile={pki.ca}", "a"), dest_queue="b")
    assert here.bodies("b", 1) == [b"m"]


@pytest.mark.parametrize(("protocol", "login"), [("amqp091", "auth_mechanism=external"), ("amqp10", "sasl=external")])
def test_a_client_certificate_logs_in(node, here, pki, protocol, login):
    there = Site(node(**pki.settings, tls_client_ca=pki.ca, tls_login_from="common_name",
                      amqp_mechanisms="EXTERNAL,PLAIN"))
    there.declare("a")
    there.publish("a", [b"m"])
    files = f"cacertfile={pki.ca}&certfile={pki.guest}.pem&keyfile={pki.guest}.key"
    uri = f"amqps://localhost:{there.server.place('amqp-tls')[1]}?{files}&{login}"
    here.shovel(**ends(protocol, "src", uri, "a"), dest_queue="b")
    assert here.bodies("b", 1) == [b"m"]


@pytest.mark.parametrize(("change", "key"), [
    ({"src-uri": None}, "src-uri"), ({"src-uri": "http://u:hidden@h"}, "src-uri"), ({"dest-uri": []}, "dest-uri"),
    ({"src-queue": None}, "src-queue"), ({"src-exchange": "x"}, "src-exchange"), ({"dest-queue": "a"}, "dest-queue"),
    ({"dest-exchange": "x"}, "dest-exchange"), ({"ack-mode": "never"}, "ack-mode"), ({"src-qeue": "a"}, "src-qeue"),
    ({"src-prefetch-count": -1}, "src-prefetch-count"), ({"rate-limit": 0}, "rate-limit"),
    ({"src-delete-after": "soon"}, "src-delete-after"), ({"dest-protocol": "stomp"}, "dest-protocol"),
    ({"dest-protocol": "amqp10", "dest-uri": "amqp://h"}, "dest-address"), ({"src-queue-args": 1}, "src-queue-args"),
    ({"dest-protocol": "amqp10", "dest-queue": None, "dest-address": "/queues/b"}, "dest-uri"),
    ({"src-uri": None, "src-url": "amqp://"}, '"src-url" is not a key'),
    ({"src-queue": None, "src_queue": "a"}, '"src_queue" is not a key'),
    ({"dest-publish-properties": {"priority": 256}}, "dest-publish-properties: priority"),
])
def test_a_wrong_definition_names_its_key(api, change, key):
    answer = api.request("PUT", "parameters/shovel/%2F/wrong", {"value": PLAIN | change})
    assert answer.status == 400 and f"{key}: " in answer.json["reason"] and "hidden" not in answer.json["reason"]


def test_an_error_does_not_repeat_the_password_of_a_misplaced_uri(api, tmp_path):
    uri = "amqp://u:hidden@h"
    errors = [api.request("POST", "definitions", {"parameters": wrong}).json["reason"] for wrong in (uri, [uri])]
    assert all("amqp://u:***@h" in error for error in errors), errors
    errors += [complaint(tmp_path, f"shovels = {json.dumps(wrong)}\n") for wrong in (uri, [uri])]
    assert all("shovels" in error for error in errors[2:]) and "hidden" not in str(errors), errors


@pytest.mark.parametrize("protocol", ["amqp091", "amqp10"])
def test_a_refused_login_names_the_fix(here, protocol):
    here.shovel(**ends(protocol, "src", here.uri.replace(":guest", ":wrong"), "a"), dest_queue="b")
    assert "check the user and the password" in here.failure()


def test_a_local_end_has_the_permissions_of_its_creator(here):
    api = here.api
    api.put("vhosts/secret")
    for user, tags in ("ada", "policymaker"), ("bob", "management"):
        api.put(f"users/{user}", {"password": "pw", "tags": tags})
        api.put(f"permissions/%2F/{user}", ALL)
    ada, target = api.as_user("ada", "pw"), "parameters/shovel/%2F/s"
    assert api.as_user("bob", "pw").request("PUT", target, {"value": PLAIN}).status == 401
    assert ada.request("PUT", target, {"value": PLAIN | {"src-uri": "amqp://guest:guest@/secret"}}).status == 401
    ada.put(target, {"value": PLAIN})
    here.reaches(state="running")
    api.put("permissions/%2F/ada", ALL | {"read": "^b$"})
    assert "403 ACCESS_REFUSED" in here.failure()
    api.put(f"{target}/resume")
    exported = api.get("definitions")
    api.delete(target)
    api.post("definitions", exported)
    assert "403 ACCESS_REFUSED" in here.failure()
    api.delete("users/ada")
    until(lambda: "creator 'ada' has no access" in here.failure())


def test_shovels_of_the_settings(node, tmp_path):
    entry = '[[shovels]]\nname = "s"\nsrc-uri = "amqp://"\nsrc_queue = "a"\ndest-uri = "amqp://"\ndest-queue = "b"\n'
    site = Site(node(entry))
    site.reaches(state="running", type="static")
    site.publish("a", [b"m"])
    assert site.bodies("b", 1) == [b"m"]
    assert "comes from the settings" in site.api.request("DELETE", "shovels/vhost/%2F/s").json["reason"]
    ctl(site, "pause_shovel", "s")
    until(lambda: "link.paused" in site.server.logged())
    site.server.crash()
    assert site.status()["paused"]
    ctl(site, "resume_shovel", "s")
    until(lambda: "link.resumed" in site.server.logged())
    assert "shovels: entry 1: ack-mode" in complaint(tmp_path, entry + 'ack-mode = "x"\n')


def test_migrate_imports_links_paused_and_moves_messages_across_an_interruption(here, there):
    for queue in "big", "small", "empty":
        there.declare(queue)
    there.publish("big", numbers(0, 30_000))
    there.publish("small", numbers(0, 3))
    there.shovel(src_queue="a", dest_queue="b")
    there.reaches(state="running")
    words = ["--from", f"http://guest:guest@127.0.0.1:{there.server.ports['http']}", "--data-dir", here.server.data]
    early = migrate(*words, "--messages", code=1)
    assert "with --apply" in early.stderr and "Messages moved: 0." in early.stdout
    assert "Clients use queue \"a\"" in early.stdout
    assert "also the target" in migrate(*words[:3], there.server.data, "--messages", code=2).stderr
    migrate(*words, "--apply")
    assert [one["paused"] for one in here.api.get("shovels")] == [True]
    limit = {"max-length": 5000, "overflow": "reject-publish"}
    here.api.put("policies/%2F/full", {"pattern": "big", "definition": limit})
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([binary(), "migrate", *words, "--messages"], **pipes) as command:
        until(lambda: here.length("big") == 5000)
        assert any(line.startswith('Waiting for queue "big"') for line in command.stdout)
        command.send_signal(signal.SIGINT)
        assert command.wait(60) == 130 and "run the command again" in command.stderr.read()
    until(lambda: there.length("big") == 25_000)
    here.api.delete("policies/%2F/full")
    assert "Messages moved: 25,00" in migrate(*words, "--messages").stdout
    assert (here.bodies("big"), here.bodies("small")) == (numbers(0, 30_000), numbers(0, 3))
    assert there.length("big") == 0 and len(here.api.get("shovels")) == 1


def test_in_a_cluster_a_shovel_runs_once_and_follows_the_leader(there):
    there.declare("a")
    there.publish("a", numbers(0, 3000))
    with Cluster(3) as cluster:
        cluster.wait_until_replicated()
        first, follower = cluster.leader(), cluster.followers()[0]
        value = PLAIN | {"src-uri": there.uri, "rate-limit": 1000}
        follower.api("PUT", "parameters/shovel/%2F/s", {"value": value})
        [before] = until(lambda: [one for one in follower.api("GET", "shovels") if one["forwarded"] > 300])
        assert there.api.get("queues/%2F/a")["consumers"] == 1
        first.kill()
        leader = cluster.leader()
        until(lambda: there.api.get("queues/%2F/a")["messages"] == 0)
        [after] = follower.api("GET", "shovels")
        assert after["node"] != before["node"] and there.api.get("queues/%2F/a")["consumers"] == 1
        assert Site(leader).bodies("b") == numbers(0, 3000)
        follower = cluster.followers()[0]
        follower.api("PATCH", "links/%2F/shovel:s", {"value": {"rate-limit": 7}})
        assert [one["id"] for one in follower.api("GET", "links")] == ["shovel:s"]
        until(lambda: follower.api("GET", "links/%2F/shovel:s")["definition"]["rate-limit"] == 7)
