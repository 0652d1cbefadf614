"""`check_retain_source`: a retained message is withheld while the rules deny its publisher."""

import pytest

from command_line import menzil
from mqtt_node import node  # noqa: F401
from support.neighbours import HOST
from support.polling import until
from support.real_mosquitto import connect, mosquitto, password_file, reserved_ports

READER = "user reader\ntopic readwrite #\n"
OPEN = "topic write open/#\npattern write device/%c\nuser ada\ntopic write ada/#\n" + READER
NARROW = "user ada\ntopic write ada/kept\n" + READER
ALL = {"open/1", "device/d1", "ada/kept", "ada/lost", "ada/replaced", "ada/will"}
PERMITTED = {"ada/kept", "ada/replaced"}


@pytest.fixture
def port():
    with reserved_ports(1) as (reserved,):
        yield reserved


def configuration(folder, port, rules, *lines, check="check_retain_source true"):
    (folder / "acl").write_text(rules)
    users = password_file(folder / "users", ada="pw", reader="pw")
    return "\n".join([f"listener {port} {HOST}", "allow_anonymous true", f"password_file {users}",
                      f"acl_file {folder / 'acl'}", check, *lines])


def stored(folder, port, rules):
    return configuration(folder, port, rules, "persistence true", f"persistence_location {folder}/")


def retained_topics(port):
    """The message on `end` follows the retained ones."""
    reader = connect(port, user="reader")
    reader.subscribe(("+/+", 0), ("end", 0))
    reader.publish("end", b"x")
    topics = set()
    while (topic := reader.message().topic) != "end":
        topics.add(topic)
    reader.abort()
    return topics


def retain_all(port):
    for topic in "open/1", "device/d1":
        connect(port, "d1").publish(topic, b"x", 1, retain=True)
    ada = connect(port, "a1", "ada", will=("ada/will", b"x", 1, True))
    for topic in "ada/kept", "ada/lost", "ada/replaced":
        ada.publish(topic, b"x", 1, retain=True)
    ada.abort()
    connect(port, user="reader").publish("ada/replaced", b"y", 1, retain=True)
    until(lambda: retained_topics(port) == ALL)


def test_a_message_is_withheld_until_its_publisher_may_publish_it_again(node, port, tmp_path):
    server = node(configuration(tmp_path, port, OPEN))
    retain_all(server.mqtt_port)
    server.reload(configuration(tmp_path, port, NARROW))
    assert retained_topics(server.mqtt_port) == PERMITTED
    server.crash()
    assert retained_topics(server.mqtt_port) == PERMITTED
    server.stop()
    server.start()
    assert retained_topics(server.mqtt_port) == PERMITTED
    server.reload(configuration(tmp_path, port, OPEN))
    assert retained_topics(server.mqtt_port) == ALL


def test_the_check_is_off_by_default(node, port, tmp_path):
    server = node(configuration(tmp_path, port, OPEN, check=""))
    retain_all(server.mqtt_port)
    server.reload(configuration(tmp_path, port, NARROW, check=""))
    assert retained_topics(server.mqtt_port) == ALL


def test_imported_messages_are_withheld_as_on_mosquitto(node, port, tmp_path):
    with mosquitto(tmp_path, stored(tmp_path, port, OPEN), port):
        retain_all(port)
    with reserved_ports(1) as (other,):
        server = node(configuration(tmp_path, other, OPEN))
        result = menzil("migrate", "--mosquitto-db", tmp_path / "mosquitto.db", "--apply", "--data-dir", server.data)
        assert retained_topics(server.mqtt_port) == ALL, result
        server.reload(configuration(tmp_path, other, NARROW))
        with mosquitto(tmp_path, stored(tmp_path, port, NARROW), port):
            assert retained_topics(server.mqtt_port) == retained_topics(port) == PERMITTED
