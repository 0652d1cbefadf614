"""`menzil demo`: its traffic, its recovery from changes, and its clean-up."""

import contextlib
import os
import pathlib
import re
import signal
import socket
import subprocess
import tempfile
import types

import pytest

import rawstream
from command_line import binary
from management import Api, path

SERVICES = {"checkout", "mobile-checkout", "billing", "payments", "shipping", "email", "audit", "analytics"}


@contextlib.contextmanager
def running(*words, **environment):
    with tempfile.TemporaryDirectory() as temporary:
        process = subprocess.Popen([binary(), "demo", *words], stdout=subprocess.PIPE, text=True,
                                   env={**os.environ, "TMPDIR": temporary, **environment})
        try:
            text = ""
            while "Ctrl-C" not in text:
                line = process.stdout.readline()
                assert line, f"the demo exited after printing {text!r}"
                text += line
            port = int(re.search(r"Console +http://127\.0\.0\.1:(\d+)/\n", text)[1])
            yield types.SimpleNamespace(process=process, text=text, port=port, api=Api("127.0.0.1", port),
                                        temporary=pathlib.Path(temporary))
        finally:
            process.kill()
            process.communicate()


@pytest.fixture(scope="module")
def demo():
    with running("--free-ports") as started:
        yield started


@pytest.fixture
def api(demo):
    return demo.api


def connections(api):
    return {one["client_properties"].get("connection_name"): one["name"] for one in api.get("connections")}


def consumed_queues(api):
    return {one["queue"]["name"] for one in api.get("consumers")}


def copied(api):
    return api.get("queues/warehouse/cancellations")["messages"]


def test_named_clients_work_on_bounded_queues(api, until):
    until(lambda: set(connections(api)) >= SERVICES, "all services")
    until(lambda: api.get("queues/%2F/orders.email").get("message_stats", {}).get("ack"), "an order's last step")
    queues = [queue for queue in api.get("queues") if queue["type"] != "stream"]
    assert len(queues) == 9 and all(queue["arguments"]["x-max-length"] for queue in queues)
    assert api.get("queues/%2F/payments.charge")["policy"] == "payment-retries"


def test_a_wrong_routing_key_loses_messages(api, until):
    until(lambda: api.get("overview")["message_stats"].get("drop_unroutable"), "an unroutable message")


def test_reminders_are_delayed(api, until):
    until(lambda: "cart.abandoned" in str(api.post("control/delays", {"vhost": "/"})), "a delayed message", limit=90)


def test_sensors_retain_readings_and_fill_an_offline_session(api, until):
    until(lambda: len(api.get("mqtt/retained/%2F")["items"]) == 6, "retained readings")
    until(lambda: any(one["client_id"] == "maintenance-tablet" and one["queued"] and not one["connected"]
                      for one in api.get("mqtt/sessions")), "an alert for the offline session", limit=90)
    assert api.get("mqtt/sessions/%2F/dashboard")["connected"]


def test_payments_are_dead_lettered_for_three_reasons(api, until):
    def letters():
        request = {"count": 100, "ackmode": "ack_requeue_true", "encoding": "auto"}
        return api.post("queues/%2F/payments.dead/get", request)

    until(lambda: {one["properties"]["headers"]["x-first-death-reason"] for one in letters()}
          == {"rejected", "expired", "delivery_limit"}, "dead letters", limit=120, pause=0.5)
    letter = letters()[0]
    assert letter["properties"]["content_type"] == "application/json" and '"order_id"' in letter["payload"]


def test_a_shovel_copies_the_stream_of_cancellations_to_another_virtual_host(demo, api, until):
    port = int(re.search(r"Streams +rabbitmq-stream://guest:guest@127\.0\.0\.1:(\d+)/%2F\n", demo.text)[1])
    assert port != 5552

    def first_order(vhost, stream):
        assert api.get(path("queues", vhost, stream))["arguments"]["x-max-length-bytes"]
        with contextlib.closing(rawstream.Client.open(("127.0.0.1", port), vhost=vhost)) as client:
            client.subscribe(stream)
            return re.search(rb'"order_id":\d+', client.receive(1)[0][1])[0]

    until(lambda: copied(api), "a cancellation in the warehouse", limit=120)
    assert first_order("warehouse", "cancellations") == first_order("/", "orders.cancellations")
    assert [(one["name"], one["state"]) for one in api.get("shovels")] == [("cancellations-to-warehouse", "running")]


def test_temperatures_are_stored_in_a_bounded_collection(api, until):
    [reading, *_] = until(lambda: api.post("collections/%2F/temperatures/find", {"filter": {"value": {"$lt": 0}}}))
    assert reading["_topic"] == "sensors/warehouse/freezer/temperature"
    assert sorted(rule["max_documents"] for rule in api.get("ingest-rules")) == [10000, 50000]


def test_the_cold_chain_has_a_day_of_history_and_one_warm_fridge(api, until):
    def excursions():
        return {(one["topic"], one["end"] is None) for one in api.get("series/%2F/cold-chain/excursions")["excursions"]}

    def firing():
        return [(one["name"], one["topic"]) for one in api.get("alerts")["alerts"] if one["kind"] == "reading"]

    until(lambda: excursions() == {("cold/fridge-3/temp", True), ("cold/van-7/temp", False)}, "both excursions")
    until(lambda: firing() == [("warm", "cold/fridge-3/temp")], "one alert")
    assert len(api.get("series/%2F/cold-chain?field=celsius&step=1h&by=probe")) >= 4 * 24


def test_clients_recover_from_closed_connections_and_deleted_objects(api, until):
    before = until(lambda: connections(api).get("billing"))
    api.delete(path("connections", before))
    api.delete("queues/%2F/orders.audit")
    api.delete("exchanges/%2F/orders")
    until(lambda: connections(api).get("billing", before) != before, "a new connection")
    until(lambda: "orders.audit" in consumed_queues(api), "the deleted queue's consumer")
    until(lambda: api.get("queues/%2F/orders.audit").get("message_stats", {}).get("ack"), "traffic in the new queue")
    count = copied(api)
    api.post("exchanges/%2F/orders/publish",
             {"routing_key": "order.cancelled", "properties": {}, "payload": "{}", "payload_encoding": "string"})
    until(lambda: copied(api) > count, "a message through the new binding and the shovel")


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_it_ignores_the_environment_and_deletes_its_data(stop, tmp_path):
    real = tmp_path / "real"
    with running("--free-ports", MENZIL_DATA_DIR=str(real), MENZIL_AMQP="0.0.0.0:0", MENZIL_GUEST="false") as demo:
        assert "amqp://guest:guest@127.0.0.1:" in demo.text and demo.api.get("whoami")["name"] == "guest"
        assert list(demo.temporary.glob("menzil-demo-*/data/menzil.sock"))
        demo.process.send_signal(stop)
        assert demo.process.wait(60) == 0
        assert not list(demo.temporary.iterdir()) and not real.exists()


def test_a_default_port_that_is_taken_is_replaced():
    with contextlib.ExitStack() as taken:
        for port in 5672, 1883, 5552, 15672, 15692:
            with contextlib.suppress(OSError):  # Another server already has it.
                taken.enter_context(socket.create_server(("127.0.0.1", port)))
        with running() as demo:
            assert demo.port != 15672 and demo.api.get("whoami")["name"] == "guest"
