"""`menzil ctl --formatter csv` writes safe CSV also where a command prints no table."""

import csv
import io
import subprocess

from command_line import Ctl, binary
from mqtt_node import node  # noqa: F401
from support.links import Site


def rows(ctl, *words):
    return list(csv.reader(io.StringIO(ctl("--formatter", "csv", *words))))


def test_topics_and_payloads_start_no_formula(node):
    ctl = Ctl(node())
    ctl("mqtt_publish", "--retain", "=1*1", "=2,=3")
    assert rows(ctl, "mqtt_tree") == [["topic", "topics_below", "payload"], ["'=1*1", "0", "'=2,=3"]]
    assert rows(ctl, "mqtt_subscribe", "#", "--count", 1) == [["topic", "payload"], ["'=1*1", "'=2,=3"]]


def test_a_line_without_columns_is_one_cell(node):
    ctl = Ctl(node())
    ctl("set_cluster_name", "a,=1")
    ctl("add_user", "b,=1", "pw")
    ctl("set_vhost_limits", '{"max-queues": 5, "max-connections": 5}')
    for command in "status", "cluster_status", "log_tail", "list_vhost_limits", "environment":
        assert {len(row) for row in rows(ctl, command)} == {1}, command
    assert "--formatter csv" in ctl("--formatter", "csv", "export_definitions", "-", code=64)


def test_a_followed_stream_starts_no_formula(node):
    site = Site(node())
    site.declare("s", {"x-queue-type": "stream"})
    command = ["timeout", "20", binary(), "ctl", "--data-dir", site.server.data, "--formatter=csv", "tail_stream", "s"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as tail:
        try:
            table = csv.DictReader(tail.stdout)
            assert "payload" in table.fieldnames
            site.publish("s", [b"=1*1"])
            assert next(table)["payload"] == "'=1*1"
        finally:
            tail.terminate()
