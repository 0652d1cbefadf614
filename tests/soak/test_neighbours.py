"""The checks of test_mqtt_bridges.py and test_http_proxies.py, against mosquitto and RabbitMQ instead of Menzil."""

import pytest

import broker
import install
import serve
from support import neighbours

MOSQUITTO_VERSION = "2.0.20"


@pytest.fixture(scope="module")
def program():
    return [install.conda("mosquitto", MOSQUITTO_VERSION) / "sbin" / "mosquitto"]


@pytest.mark.parametrize("version, option", neighbours.BRIDGES)
def test_a_bridge_to_mosquitto(program, tmp_path, version, option):
    with neighbours.mosquitto(tmp_path / "hub", program) as (hub, _):
        neighbours.check_bridge(hub, tmp_path / "edge", program, version, option)


def test_mosquitto_admits_a_bridge_without_a_rule_for_its_state(program, tmp_path):
    (tmp_path / "acl").write_text("topic #\n")
    with neighbours.mosquitto(tmp_path / "hub", program, f"acl_file {tmp_path}/acl") as (hub, _), \
            neighbours.edge_of(hub, tmp_path / "edge", program, "mqttv311") as (edge, _):
        neighbours.check_exchange(hub, edge, "site")


def test_nginx_in_front_of_rabbitmq(tmp_path):
    port = broker.free_port()
    rabbit = serve.RabbitMq4("web_mqtt.tcp.ip = 127.0.0.1", f"web_mqtt.tcp.port = {port}", "mqtt.listeners.tcp = none")
    (rabbit.folder / "plugins").write_text("[rabbitmq_management,rabbitmq_web_mqtt].\n")
    try:
        rabbit.start()
        rabbit.control("await_startup")
        with neighbours.nginx(tmp_path, rabbit.admin_port, port) as (proxy, _):
            neighbours.check_proxy(proxy, rabbit.api())
    finally:
        rabbit.close()
