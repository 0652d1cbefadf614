"""The wheel's fixture and its Broker class."""

import base64
import json
import socket
import tempfile
import urllib.request

import menzil
import pika
import pytest

pytest_plugins = ["pytester"]


def connect(broker):
    return pika.BlockingConnection(pika.URLParameters(broker.amqp_url))


def names(broker, kind):
    login = {"Authorization": "Basic " + base64.b64encode(b"guest:guest").decode()}
    with urllib.request.urlopen(urllib.request.Request(f"{broker.http_url}/api/{kind}", headers=login)) as response:
        return sorted(each["name"] for each in json.load(response))


@pytest.fixture
def temporary(tmp_path, monkeypatch):
    """The directory in which brokers keep their files."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return tmp_path


@pytest.mark.parametrize("repetition", range(5))
def test_each_test_gets_an_empty_broker(menzil_broker, repetition):
    assert names(menzil_broker, "queues") == []
    with connect(menzil_broker) as connection:
        connection.channel().queue_declare("left", durable=True)
    assert names(menzil_broker, "queues") == ["left"]


def test_two_brokers_share_no_port(menzil_broker):
    with menzil.Broker() as second:
        assert set(second.ports) == {"amqp", "mqtt", "stream", "http", "metrics"}
        assert not set(second.ports.values()) & set(menzil_broker.ports.values())


@pytest.mark.parametrize("menzil_settings", [{"virtual_hosts": ["/", "a b"], "mqtt": "off", "mqtt_ws": "127.0.0.1:0",
                                              "channel_max": 7, "gather_small_writes": False}])
def test_settings(menzil_broker):
    assert names(menzil_broker, "vhosts") == ["/", "a b"]
    assert "mqtt_ws" in menzil_broker.ports and "mqtt" not in menzil_broker.ports


def test_the_environment_is_ignored(monkeypatch):
    monkeypatch.setenv("MENZIL_GUEST", "false")
    monkeypatch.setenv("RABBITMQ_DEFAULT_USER", "app")
    with menzil.Broker() as broker:
        assert names(broker, "users") == ["guest"]


def test_closing_leaves_nothing(temporary):
    with menzil.Broker() as broker:
        assert list(temporary.iterdir())
    assert not list(temporary.iterdir())
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((broker.host, broker.ports["amqp"]))


def test_a_wrong_setting_is_named(temporary):
    with pytest.raises(menzil.StartError, match="no_such_setting"):
        menzil.Broker({"no_such_setting": 1})
    assert not list(temporary.iterdir())


def test_a_failed_test_shows_the_log(pytester):
    pytester.makepyfile("""
        import pika

        def test_login(menzil_broker):
            pika.BlockingConnection(pika.URLParameters(menzil_broker.amqp_url.replace("guest:", "stranger:")))
    """)
    result = pytester.runpytest_subprocess()
    result.assert_outcomes(failed=1)
    result.stdout.fnmatch_lines(["*Captured stderr teardown*", "*stranger*"])
