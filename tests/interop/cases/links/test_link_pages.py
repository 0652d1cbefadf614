"""`/api/links`, its commands, and links in Explain and the map."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from command_line import Ctl, menzil
from management import path
from mqtt_node import node  # noqa: F401
from support.links import Site, Wire, numbers
from support.logins import user
from support.polling import until

SHOVEL, PARAMETER = "links/%2F/shovel:s", "parameters/shovel/%2F/s"
STREAM = {"x-queue-type": "stream"}


@pytest.fixture
def here(node):
    return Site(node())


@pytest.fixture
def closed():
    """A loopback address that refuses connections."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{unused.getsockname()[1]}"


def reaches(api, route=SHOVEL, **wanted):
    return until(lambda: (link := api.get(route)).items() >= wanted.items() and link)


def test_a_link_keeps_its_history_and_last_error_after_it_recovers(here):
    wire, ctl = Wire(here), Ctl(here.server)
    wire.cut(stays_down=True)
    here.declare("a")
    here.publish("a", numbers(0, 500))
    here.shovel(src_queue="a", dest_queue="b", dest_uri=wire.uri, reconnect_delay=0.1)
    failed = reaches(here.api, state="failed", lag=500)
    assert here.status()["lag"] == 500 and failed["error"].startswith("destination amqp://127.0.0.1:")
    until(lambda: any(one["count"] >= 3 for one in here.api.get(SHOVEL)["history"]))
    until(lambda: [one for one in here.api.get("doctor")["findings"] if one.get("link") == "shovel:s"])
    until(lambda: [one for one in here.api.get(SHOVEL)["samples"] if one["lag"] == 500])
    wire.cut()
    link = reaches(here.api, state="running", forwarded=500, error=None)
    states = [one["state"] for one in link["history"]]
    assert (states[0], set(states[1:-1]), states[-1]) == ("running", {"failed"}, "starting")
    assert link["last_error"] in [one["error"] for one in link["history"][1:-1]]
    until(lambda: sum(one["rate"] * 5 for one in here.api.get(SHOVEL)["samples"]) == pytest.approx(500))
    shown = ctl("show_link", "s")
    assert "state: running" in shown and f"\t{link['last_error']}" in shown and "guest:guest" not in shown
    assert "list_links" in ctl("show_link", "other", code=69)
    assert [here.api.request("GET", SHOVEL, **query).status for query in ({"step": 0}, {"age": 9999})] == [400, 400]
    for action in ["pause", "resume"] * 30:
        here.api.put(f"{PARAMETER}/{action}")
        until(lambda action=action: here.api.get(SHOVEL)["paused"] == (action == "pause"))
    assert len(here.api.get(SHOVEL)["history"]) == 50
    wire.close()


def test_the_lag_of_a_stopped_link_is_exact_or_unknown(here, closed):
    here.declare("log", STREAM)
    here.publish("log", numbers(0, 7))
    here.shovel(src_queue="log", dest_queue="b", src_consumer_args={"x-stream-offset": "first"})
    reaches(here.api, forwarded=7)
    here.api.put(f"{PARAMETER}/pause")
    reaches(here.api, state="paused", lag=0)
    here.publish("log", numbers(0, 3))
    assert here.api.get(SHOVEL)["lag"] == 3
    here.shovel("far", src_uri=f"amqp://{closed}", src_queue="a", dest_queue="b")
    reaches(here.api, "links/%2F/shovel:far", state="failed", lag=None)
    assert [row[6] for row in Ctl(here.server).rows("list_links")] == ["unknown", "3"]

    here.api.put("vhosts/other")
    ada = user(here.api)
    user(here.api, vhost="other")
    value = {"src-uri": "amqp:///other", "src-queue": "a", "dest-uri": f"amqp://{closed}", "dest-queue": "b"}
    ada.put("parameters/shovel/%2F/own", {"value": value})
    reaches(ada, "links/%2F/shovel:own", state="failed", lag=0)
    here.api.delete("permissions/other/ada")
    assert "suspended" in reaches(ada, "links/%2F/shovel:own", lag=None)["last_error"]


def test_an_edit_keeps_passwords_only_for_what_the_user_could_do_anyway(here, closed):
    ada, bob, ctl = user(here.api), user(here.api, "bob"), Ctl(here.server)
    uris = [f"amqp://u:se:c@ret@{closed}", f"amqps://v:two@{closed}?password=key&depth=1"]
    value = {"src-uri": uris, "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b", "ack-mode": "no-ack"}
    ada.put(PARAMETER, {"value": value})

    def edit(api, **keys):
        return api.request("PATCH", SHOVEL, {"value": {key.replace("_", "-"): one for key, one in keys.items()}})

    def stored():
        parameter = here.api.get(PARAMETER)
        return parameter["value"], parameter.get("created_by")

    masked = here.api.get(SHOVEL)["definition"]["src-uri"]
    assert masked == [f"amqp://u:***@{closed}", f"amqps://v:***@{closed}?password=***&depth=1"]
    moved = [uri.replace(closed, f"{closed}/elsewhere") for uri in masked]
    for keys in [{"src_uri": moved}, {"src_uri": masked[:1]}, {"src_queue": "x"}, {"dest_queue": "x"},
                 {"ack_mode": None}]:
        assert "enter each password again" in edit(bob, **keys).json["reason"]
    assert (edit(bob, rate_limit=0).status, stored()) == (400, (value, "ada"))
    assert (edit(bob, rate_limit=5, src_uri=masked).status, stored()) == (204, (value | {"rate-limit": 5}, "ada"))

    assert edit(ada, src_uri=masked[::-1], rate_limit=None).status == 204
    assert stored()[0] == value | {"src-uri": uris[::-1]}
    assert edit(ada, src_uri=moved[::-1]).status == 204
    assert stored()[0]["src-uri"] == [uri.replace(closed, f"{closed}/elsewhere") for uri in uris[::-1]]
    assert "enter the password again" in edit(ada, dest_uri=masked[0]).json["reason"]

    assert edit(bob, src_uri=f"amqp://bob:own@{closed}").status == 204
    assert stored() == (value | {"src-uri": f"amqp://bob:own@{closed}"}, "bob")
    ctl("edit_link", "s", '{"dest-queue": "c", "ack-mode": null}')
    assert stored()[0] == {"src-uri": f"amqp://bob:own@{closed}", "src-queue": "a", "dest-uri": "amqp://",
                           "dest-queue": "c"}
    assert "keys to change" in ctl("edit_link", "s", "[]", code=69)
    assert here.api.request("PATCH", "links/%2F/shovel:none", {"value": {}}).status == 404

    with ThreadPoolExecutor(3) as pool:
        for number in range(1, 11):
            keys = "rate-limit", "reconnect-delay", "src-prefetch-count"
            answers = list(pool.map(lambda key, number=number: edit(here.api, **{key: number}).status, keys))
            assert 204 in answers
            assert [stored()[0].get(key) == number for key in keys] == [status == 204 for status in answers]


def test_the_list_explain_and_the_map_show_what_a_user_may_see(node, closed):
    topics = ['edge/# out 1 "" east/', "commands/# in 1"]
    here = Site(node(f'[[mqtt_bridges]]\nname = "up"\naddress = "{closed}"\ntopic = {topics!r}\n'))
    api = here.api
    here.declare("log", STREAM, "amq.topic", "orders.#")
    here.declare("a", None, "amq.topic", "orders.#")
    api.put("ingest-rules/%2F/r", {"collection": "orders", "exchange": "amq.topic", "binding_key": "*.new"})
    here.shovel(src_queue="a", dest_queue="b", dest_uri=f"amqp://u:hush@{closed}")
    here.federate("^amq.fanout$", "exchanges", east={"uri": f"amqp://u:hush@{closed}"})
    api.put("parameters/federation-upstream-set/%2F/sites", {"value": []})
    api.put("vhosts/other")
    api.put("parameters/shovel/other/foreign", {"value": {
        "src-uri": "amqp://", "src-queue": "log", "dest-uri": "amqp:///other", "dest-queue": "copy"}})
    ada = user(api, tags="management", read="^$")

    def listed(api):
        return [(one["kind"], one["name"], one["state"]) for one in api.get("links")]

    visible = [("federation", "amq.fanout", "failed"), ("shovel", "s", "failed"), ("bridge", "up", "failed")]
    until(lambda: listed(ada) == visible)
    until(lambda: set(listed(api)) - set(visible) == {
        ("upstream", "east", "failed"), ("upstream_set", "sites", "unused"), ("shovel", "foreign", "running")})
    until(lambda: api.get("mqtt/bridges")[0]["lag"] == 0)
    assert api.get("links/%2F/mqtt-bridge:up")["lag"] is None
    upstream = api.get("links/%2F/federation-upstream:east")
    assert ([one["name"] for one in upstream["links"]], upstream["lag"]) == (["amq.fanout"], None)
    assert upstream["history"][0]["state"] == "failed"
    assert ada.get(SHOVEL)["definition"] is None
    assert ada.request("GET", "links/%2F/federation-upstream:east").status == 404
    assert all(b"hush" not in api.request("GET", route).body
               for route in ["links", "topology/%2F", *(path("links", "/", one["id"]) for one in api.get("links/%2F"))])

    def explain(api, key):
        return api.post("explain", {"vhost": "/", "exchange": "amq.topic", "key": key})["explanation"]

    full, limited = explain(api, "orders.new"), explain(ada, "orders.new")
    assert [(one["name"], one["stream"]) for one in full["queues"]] == [("a", False), ("log", True)]
    assert [[one["link"]["name"] for one in found["links"]] for found in (full, limited)] == [["s", "foreign"], ["s"]]
    assert [(one["collections"], one["hidden_collections"]) for one in (full, limited)] == [(["orders"], 0), ([], 1)]
    assert [explain(ada, key)["verdict"] for key in ("x.new", "edge.1", "other")] == ["routed", "routed", "unroutable"]
    command = "explain", "route", "--data-dir", here.server.data, "--exchange", "amq.topic", "--key"
    assert menzil(*command, "orders.new").splitlines()[-4:] == [
        "The message is appended to stream 'log'",
        "The message is stored in collection 'orders'",
        f"The shovel 's' (failed) forwards it from 'a' to queue 'b' at amqp://{closed}",
        "The shovel 'foreign' (running) forwards it from 'log' to queue 'copy' in virtual host 'other'"]
    assert "bridge 'up' (failed) forwards it to topic 'east/edge/1' at " in menzil(*command, "edge.1")

    def edges(api, **query):
        graph = api.get("topology/%2F", **query)
        names = {one["id"]: one["name"] for one in graph["nodes"]}
        assert [one["name"] for one in graph["nodes"] if one["stream"]] == ([] if query else ["log"])
        return {(names[one["source"]], names[one["destination"]], one["kind"]) for one in graph["edges"]
                if one["kind"] != "binding"}

    assert edges(ada) == {("a", "s", "link"), ("amq.topic", "up", "link"), ("up", "amq.topic", "link"),
                          ("amq.fanout", "amq.fanout", "link")}
    assert edges(api) - edges(ada) == {("amq.topic", "orders", "rule"), ("log", "foreign", "link")}
    assert {edge[1] for edge in edges(api, focus="collection:orders")} == {"orders", "up", "amq.topic"}
    assert ada.request("GET", "topology/%2F", focus="collection:orders").status == 404
