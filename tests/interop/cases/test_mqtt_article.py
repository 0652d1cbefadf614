"""The demonstrations of the article on OxiDB's messaging, with its clients: mosquitto_pub and mosquitto_sub,
paho-mqtt and pika. With pytest's `-s` the price of a PUBACK is printed."""

import contextlib
import os
import re
import statistics
import subprocess
import time

import paho.mqtt.client as paho
import pika
import pytest
from mqtt_fixtures import mqtt_address  # noqa: F401
from mqtt_node import node  # noqa: F401

PATIENCE_SECONDS = 60


class Tools:
    """mosquitto's clients, with `-d`: they say every packet."""

    def __init__(self, address, version, started):
        self.words = ["-h", address[0], "-p", str(address[1]), "-V", version, "-d"]
        self.started = started

    def pub(self, topic, payload, *words, qos=1):
        command = ["mosquitto_pub", *self.words, "-t", topic, "-m", payload, "-q", str(qos), *words]
        return subprocess.check_output(command, text=True, timeout=PATIENCE_SECONDS).splitlines()

    def sub(self, wanted, count, *words, qos=1):
        """Returns once it is subscribed, with a function that waits for its end and has its further lines."""
        command = ["stdbuf", "-oL", "mosquitto_sub", *self.words, "-t", wanted, "-q", str(qos), "-v",
                   "-C", str(count), "-W", str(PATIENCE_SECONDS), *words]
        process = self.started.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        self.started.callback(process.kill)
        assert f"Subscribed (mid: 1): {qos}\n" in process.stdout
        return lambda: process.stdout.read().splitlines()


def printed(lines):
    return [line for line in lines if not line.startswith("Client ")]


def packets(lines):
    return re.findall(r"(?:sending|received) PUB[A-Z]+(?: \(d\d, q\d, r\d)?", "\n".join(lines))


@pytest.fixture(params=["mqttv311", "mqttv5"])
def tools(mqtt_address, request):
    with contextlib.ExitStack() as started:
        yield Tools(mqtt_address, request.param, started)


class Paho:
    """paho-mqtt without a thread of its own: every call runs its loop until the answer is there."""

    def __init__(self, address, client_id, clean=True, **options):
        self.paho = paho.Client(paho.CallbackAPIVersion.VERSION2, client_id=client_id, clean_session=clean, **options)
        self.answers, self.inbox = [], []
        self.paho.on_connect = lambda client, data, flags, *_: self.answers.append(flags.session_present)
        self.paho.on_subscribe = lambda client, data, mid, reasons, _: self.answers.append(reasons[0].value)
        self.paho.on_message = lambda client, data, message: self.inbox.append(message)
        self.paho.connect(*address)
        self.session_present = self.next_of(self.answers)

    def until(self, condition):
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not condition():
            assert self.paho.loop() == paho.MQTT_ERR_SUCCESS and time.monotonic() < deadline

    def next_of(self, events):
        self.until(lambda: events)
        return events.pop(0)

    def subscribe(self, wanted):
        self.paho.subscribe(wanted, qos=1)
        assert self.next_of(self.answers) == 1

    def publish(self, topic, payload, retain=False):
        self.until(self.paho.publish(topic, payload, qos=1, retain=retain).is_published)

    def messages(self, count):
        return [self.next_of(self.inbox) for _ in range(count)]


def subscribe_and_leave(address, client_id, wanted):
    client = Paho(address, client_id, clean=False)
    assert not client.session_present
    client.subscribe(wanted)
    # The broker's close says that it knows the client to be away; paho does not wait for that.
    with client.paho.socket().dup() as sock:
        client.paho.disconnect()
        sock.settimeout(PATIENCE_SECONDS)
        assert sock.recv(1) == b""


@contextlib.contextmanager
def amqp_channel():
    with pika.BlockingConnection(pika.ConnectionParameters(os.environ["AMQP_HOST"], os.environ["AMQP_PORT"])) as conn:
        yield conn.channel()


@pytest.fixture
def alerts(name):
    """The worker's durable queue."""
    queue = name("temp-alerts")
    with amqp_channel() as channel:
        channel.queue_declare(queue, durable=True)
        channel.queue_bind(queue, "amq.topic", routing_key="sensors.*.temp")
    return queue


def assert_worker_gets(queue, *readings):
    with amqp_channel() as channel:
        assert channel.queue_declare(queue, passive=True).method.message_count == len(readings)
        channel.basic_qos(prefetch_count=10)
        deliveries = channel.consume(queue, inactivity_timeout=PATIENCE_SECONDS)
        for reading, (method, properties, body) in zip(readings, deliveries):
            assert (method.exchange, method.routing_key) == ("amq.topic", "sensors.boiler.temp")
            assert (properties.delivery_mode, body.decode()) == (2, reading)
            channel.basic_ack(method.delivery_tag)


def test_retained_values_and_a_wildcard(tools):
    tools.pub("home/livingroom/temp", "22.4", "-r")
    tools.pub("home/kitchen/temp", "24.1", "-r")
    lines = tools.sub("home/+/temp", 4)
    tools.pub("home/bedroom/temp", "19.8")
    tools.pub("home/bedroom/humidity", "55")
    tools.pub("home/last/temp", "0")
    got = printed(lines())
    assert sorted(got[:2]) == ["home/kitchen/temp 24.1", "home/livingroom/temp 22.4"]
    assert got[2:] == ["home/bedroom/temp 19.8", "home/last/temp 0"]


def test_a_persistent_session_has_its_three_alarms_after_kill9(mqtt_address, restart):
    alarms = [("plant/room1/alarm", b'{"seq": 1, "temp_c": -12.5}'), ("plant/room2/alarm", b'{"seq": 2, "temp_c": -3.1}'),
              ("plant/room1/alarm", b'{"seq": 3, "temp_c": 4.8}')]
    subscribe_and_leave(mqtt_address, "cold-room-worker", "plant/+/alarm")
    probe = Paho(mqtt_address, "probe-17")
    for alarm in alarms:
        probe.publish(*alarm)
    probe.publish("plant/status", "online", retain=True)
    restart()
    worker = Paho(mqtt_address, "cold-room-worker", clean=False)
    assert worker.session_present
    got = worker.messages(3)
    assert [(one.topic, one.payload, one.qos, one.dup) for one in got] == [(*alarm, 1, False) for alarm in alarms]
    dashboard = Paho(mqtt_address, "dashboard")
    dashboard.subscribe("plant/status")
    assert [(one.payload, one.retain) for one in dashboard.messages(1)] == [(b"online", True)]


@pytest.mark.parametrize("answered", [0, 1])
def test_a_puback_settles_a_record_and_not_a_content(mqtt_address, name, restart, answered):
    topic, client_id = name("t"), name("c")
    worker, probe = Paho(mqtt_address, client_id, clean=False, manual_ack=True), Paho(mqtt_address, name("p"))
    worker.subscribe(topic)
    probe.publish(topic, "same")
    probe.publish(topic, "same")
    both = worker.messages(2)
    worker.paho.ack(both.pop(answered).mid, 1)
    worker.publish(topic, "end")  # Its commit takes the acknowledgement along.
    restart()
    left, end = Paho(mqtt_address, client_id, clean=False).messages(2)
    assert (left.payload, left.mid, left.dup, end.payload) == (b"same", both[0].mid, True, b"end")


def test_qos_2_both_ways(tools):
    lines = tools.sub("meter/+/kwh", 1, "-i", "billing", qos=2)
    meter = tools.pub("meter/42/kwh", "1532.7", "-i", "meter-42", qos=2)
    billing = lines()
    assert packets(meter) == ["sending PUBLISH (d0, q2, r0", "received PUBREC", "sending PUBREL", "received PUBCOMP"]
    assert packets(billing) == ["received PUBLISH (d0, q2, r0", "sending PUBREC", "received PUBREL", "sending PUBCOMP"]
    assert printed(billing) == ["meter/42/kwh 1532.7"]


def test_a_sensor_reaches_an_amqp_worker_and_nothing_loops(tools, alerts):
    reading, lines = '{"value": 91.5, "unit": "C"}', tools.sub("sensors/#", 2)
    said = tools.pub("sensors/boiler/temp", reading, "-i", "boiler-probe")
    assert "Client boiler-probe received PUBACK (Mid: 1, RC:0)" in said
    tools.pub("sensors/boiler/pressure", "2.1")
    assert_worker_gets(alerts, reading)
    assert printed(lines()) == [f"sensors/boiler/temp {reading}", "sensors/boiler/pressure 2.1"]


def test_an_amqp_command_reaches_a_device(tools):
    lines = tools.sub("devices/+/cmd", 1)
    with amqp_channel() as channel:
        channel.confirm_delivery()
        channel.basic_publish("amq.topic", "devices.valve7.cmd", '{"open": false}', mandatory=True)
    assert printed(lines()) == ['devices/valve7/cmd {"open": false}']


def test_both_readings_and_the_binding_are_there_after_kill9(tools, alerts, restart):
    readings = ['{"value": 92.8, "unit": "C"}', '{"value": 95.1, "unit": "C"}']
    for reading in readings:
        tools.pub("sensors/boiler/temp", reading)
    restart()
    tools.pub("sensors/boiler/temp", "afterwards")
    assert_worker_gets(alerts, *readings, "afterwards")


def test_the_price_of_a_puback(node, until):
    own = node()
    address = own.host, own.mqtt_port
    subscribe_and_leave(address, "away", "bench/durable")
    probe = Paho(address, "probe")
    until(lambda: (host := own.virtual_host())["appended"] == host["committed"], "a journal at rest")
    for topic, syncs in (("bench/nobody", 0), ("bench/durable", 500)):
        milliseconds = []
        with own.journal_costs() as costs:
            for _ in range(500):
                began = time.perf_counter()
                probe.publish(topic, b"x" * 100)
                milliseconds.append(1000 * (time.perf_counter() - began))
        percentiles = statistics.quantiles(milliseconds, n=100)
        print(f"\n{topic}: 500 sequential QoS 1 publishes, p50 {percentiles[49]:.3f} ms, p99 {percentiles[98]:.3f} ms, "
              f"{costs['syncs']} syncs")
        assert (costs["syncs"], costs["records"]) == (syncs, syncs)
