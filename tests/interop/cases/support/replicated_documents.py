"""Requests for the documents and series of a cluster, and comparisons of the nodes' copies."""

import contextlib
import json
import sqlite3
import time

import rawmqtt
from cluster import WAIT_SECONDS
from management import message, path
from support.polling import until
from support.series import AT

CONFIRM_SECONDS = 2  # After that, the publisher tries another node.


def ask(cluster, method, route, body=None):
    """Repeats a request during elections, as a client would."""
    deadline = time.monotonic() + WAIT_SECONDS
    while (answer := cluster.leader(vhost_of(route)).api().request(method, route, body)).status == 503:
        assert time.monotonic() < deadline, answer
        time.sleep(0.05)
    assert answer.status < 400 or (method, answer.status) == ("DELETE", 404), answer
    return answer.json


def vhost_of(route):
    kind, vhost = route.split("/")[:2]
    return None if kind == "vhosts" else vhost.replace("%2F", "/")


def add_rule(cluster, name, vhost="/", **limits):
    rule = {"collection": name, "exchange": "amq.topic", "binding_key": name, **limits}
    ask(cluster, "PUT", path("ingest-rules", vhost, name), rule)


def store(cluster, name, numbers, vhost="/", padding=0):
    """An election can make it publish a number twice."""
    for number in numbers:
        body = message(name, json.dumps({"n": number, "padding": "x" * padding}))
        ask(cluster, "POST", path("exchanges", vhost, "amq.topic", "publish"), body)


def numbers(cluster, name, vhost="/"):
    query = {"limit": 0, "projection": {"n": 1}}
    return [one["n"] for one in ask(cluster, "POST", path("collections", vhost, name, "find"), query)]


def contents(node, file="menzil"):
    """The rows, indexes and counters in a node's file. None if there is no such file."""
    url = f"file:{node.data}/collections/{file}.sqlite?mode=ro"
    with contextlib.suppress(sqlite3.OperationalError), contextlib.closing(sqlite3.connect(url, uri=True)) as db:
        db.execute("begin")
        collections = db.execute("select name, sequence, last_id, count, bytes from _collections").fetchall()
        return {"_counters": collections, "_indexes": db.execute("select * from _indexes").fetchall(),
                **{name: db.execute(f'select * from "{name}"').fetchall() for name, *_ in collections}}
    return None


def agreed_contents(nodes, file="menzil"):
    def agreed():
        first, *others = (contents(node, file) for node in nodes)
        return all(other == first for other in others) and first

    return until(agreed)


def send(node, messages):
    client = rawmqtt.Client.connect(*node.address("mqtt"))
    with contextlib.closing(client.sock):
        client.sock.settimeout(CONFIRM_SECONDS)
        client.publish_all(list(messages))


def ready(cluster):
    """The leader's API, once it answers queries."""
    ask(cluster, "GET", f"{AT}/fields")
    return cluster.leader().api()


def rollups(node):
    select = ("select topic, field, latest_value, time, count, min, max, round(sum, 6), last from _rollup_{}_readings "
              "join _series_readings using (series) order by topic, field, time")
    url = f"file:{node.data}/collections/menzil.sqlite?mode=ro"
    with contextlib.suppress(sqlite3.OperationalError), contextlib.closing(sqlite3.connect(url, uri=True)) as db:
        return [db.execute(select.format(name)).fetchall() for name in ("15m", "1h", "1d")]
    return None


def wait_for_equal_copies(cluster):
    def agree():
        first, *others = map(rollups, cluster)
        return first and all(other == first for other in others)

    until(agree)
