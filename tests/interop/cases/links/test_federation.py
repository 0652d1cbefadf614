"""Federation between Menzils. tests/soak/test_links.py has RabbitMQ at the other end."""

import contextlib
import subprocess

import pytest

import rawamqp
from cluster import Cluster
from command_line import binary
from mqtt_node import node  # noqa: F401
from support.links import ALL, COPIES, Site, Wire, deliveries_in, numbers
from support.polling import until

BUFFER = "federation: x -> down"


@pytest.fixture
def up(node):
    return Site(node(), "up")


@pytest.fixture
def down(node):
    site = Site(node(), "down")
    site.call("exchange.declare", exchange="x", type="topic", durable=True)
    return site


def test_bindings_go_upstream_and_messages_come_down(up, down):
    down.declare("q", exchange="x", key="eu.*")
    down.federate("^x$", "exchanges", up={"uri": up.uri})
    down.links_run()
    down.declare("q", exchange="x", key="us.*")
    until(lambda: up.bound_keys("x") == ["eu.*", "us.*"])
    down.call("queue.unbind", queue="q", exchange="x", routing_key="eu.*")
    until(lambda: up.bound_keys("x") == ["us.*"])
    for key in "eu.1", "us.1":
        up.publish(key, [b"m"], "x", user_id="guest")
    [got] = down.take("q", 1)
    assert (got.exchange, got.routing_key, got.props.get("user_id")) == ("x", "us.1", None)
    assert got.props["headers"].plain() == {"x-received-from": [{
        "uri": up.uri.replace("guest:guest@", ""), "exchange": "x", "redelivered": False, "cluster-name": "up",
        "vhost": "/"}]}
    [link] = down.api.get("federation-links")
    assert (link["type"], link["exchange"], link["upstream_exchange"], link["upstream"]) == ("exchange", "x", "x", "up")
    down.api.delete(f"federation-links/vhost/%2F/{link['id']}/{link['node']}/restart")
    until(lambda: [one["name"] for one in up.api.get("exchanges") if one["type"] == "x-federation-upstream"] == [
        f"{BUFFER} B"])


def test_the_upstream_buffers_across_outages_and_is_cleaned_up_with_the_policy(up, down):
    with contextlib.closing(Wire(up)) as wire:
        down.declare("q", exchange="x", key="a")
        down.declare("q", exchange="x", key="stale")
        down.federate("^x$", "exchanges", up={"uri": wire.uri, "reconnect_delay": 1})
        down.links_run()
        wire.cut(stays_down=True)
        until(lambda: down.api.get("federation-links")[0]["status"] == "error")
        down.call("queue.unbind", queue="q", exchange="x", routing_key="stale")
        up.publish("a", numbers(0, 100), "x")
        up.server.crash()
        down.server.stop()
        down.server.start()
        down.define("federation-upstream", "up", uri=wire.uri, reconnect_delay=1, prefetch_count=7)
        assert up.length(BUFFER) == 100
        wire.is_up = True
        assert down.bodies("q", 100) == numbers(0, 100) and up.bound_keys("x") == ["a"]
        down.api.delete("policies/%2F/federate")
        assert down.api.get("federation-links") == []
        until(lambda: up.length(BUFFER) is None and up.bound_keys("x") == [])


def test_an_upstream_that_was_imported_paused_touches_nothing(up, down):
    up.declare(BUFFER)
    down.api.post("definitions", {"parameters": [
        {"vhost": "/", "component": "federation-upstream", "name": "up", "value": {"uri": up.uri}, "paused": True}]})
    down.federate("^x$", "exchanges")
    assert [(one["status"], one["paused"]) for one in down.api.get("federation-links")] == [("shutdown", True)]
    down.api.delete("parameters/federation-upstream/%2F/up")
    assert down.api.get("federation-links") == []
    down.server.stop()
    assert up.length(BUFFER) == 0


def test_policies_select_upstreams_by_name_pattern_and_set(up, down):
    for name in "eu1", "eu2", "us":
        down.define("federation-upstream", name, uri=up.uri, exchange=name)
    down.api.put("parameters/federation-upstream-set/%2F/two", {"value": [
        {"upstream": "us", "exchange": "other"}, {"upstream": "us"}]})
    for definition, wanted in [({"federation-upstream": "us"}, ["us"]),
                               ({"federation-upstream-pattern": "^eu"}, ["eu1", "eu2"]),
                               ({"federation-upstream-set": "two"}, ["other", "us"])]:
        down.api.put("policies/%2F/p", {"pattern": "^x$", "definition": definition})
        assert sorted(one["upstream_exchange"] for one in down.api.get("federation-links")) == wanted
    for verb, is_paused in ("pause", True), ("resume", False):
        words = ["ctl", "--data-dir", down.server.data, f"{verb}_federation_set", "two"]
        subprocess.run([binary(), *words], check=True, timeout=60)
        until(lambda wanted=is_paused: [one["paused"] for one in down.api.get("federation-links")] == [wanted] * 2)
    for component, value, key in [("federation-upstream", {}, "uri"),
                                  ("federation-upstream", {"uri": up.uri, "max-hops": 0}, "max-hops"),
                                  ("federation-upstream-set", [{}], "upstream")]:
        answer = down.api.request("PUT", f"parameters/{component}/%2F/wrong", {"value": value})
        assert answer.status == 400 and f"{key}: " in answer.json["reason"]


def test_sites_with_the_default_name_do_not_share_a_queue(node, up):
    sites = [Site(node()), Site(node())]
    for site in sites:
        site.declare("q", exchange="amq.fanout")
        site.federate("^amq.fanout$", "exchanges", up={"uri": up.uri})
        site.links_run()
    up.publish("", numbers(0, 10), "amq.fanout")
    assert [site.bodies("q", 10) for site in sites] == [numbers(0, 10)] * 2
    sites[0].define("federation-upstream", "up", uri=up.uri, max_hops=2)
    until(lambda: "set_cluster_name" in sites[0].server.logged())


@pytest.mark.parametrize(("shape", "upstreams", "hops", "copies"), COPIES, ids=[f"{one[0]}-{one[2]}" for one in COPIES])
def test_max_hops(node, shape, upstreams, hops, copies):
    assert deliveries_in([Site(node(), name) for name in "abc"], upstreams, hops, shape) == copies


def test_the_exchange_type_of_an_upstream_drops_what_has_made_its_hops(up):
    with pytest.raises(rawamqp.ChannelClosed, match="x-max-hops"):
        up.call("exchange.declare", exchange="f", type="x-federation-upstream")
    up.call("exchange.declare", exchange="f", type="x-federation-upstream", durable=True,
            arguments={"x-max-hops": 2, "x-downstream-name": "down", "x-downstream-vhost": "/"})
    up.declare("q", exchange="f")
    up.server.crash()
    for body, path in (b"new", []), (b"far", ["a", "b"]), (b"near", ["a"]), (b"back", ["down"]):
        up.publish("", [body], "f", headers={"x-received-from": [{"cluster-name": one, "vhost": "/"} for one in path]})
    assert up.bodies("q") == [b"new", b"near"]
    up.call("exchange.bind", source="amq.fanout", destination="f")
    for name, is_stopped in ("a", False), ("down", True):
        headers = [["x-received-from", [{"cluster-name": name, "vhost": "/"}]]]
        question = {"vhost": "/", "exchange": "amq.fanout", "key": "", "headers": headers}
        text = up.api.request("POST", "explain", question).json["text"]
        assert ("federation stops here" in text, "queue 'q'" in text) == (is_stopped, not is_stopped), text


@pytest.mark.parametrize("is_loop", [False, True])
def test_another_broker_with_the_default_name_is_not_a_loop(node, is_loop):
    """The chain is two -> one -> two. Its first link uses TCP, from another broker or from the same."""
    here = Site(node())
    first = here if is_loop else Site(node())
    for site, vhost in (here, "one"), (here, "two"), (first, "two"):
        site.api.put(f"vhosts/{vhost}")
        site.api.put(f"permissions/{vhost}/guest", ALL)
    for vhost, value in ("one", {"uri": f"{first.uri}/two"}), ("two", {"uri": "amqp:///one", "max-hops": 2}):
        here.api.put(f"queues/{vhost}/q", {"durable": True})
        here.api.post(f"bindings/{vhost}/e/amq.direct/q/q", {"routing_key": vhost})
        here.api.put(f"parameters/federation-upstream/{vhost}/up", {"value": value})
        here.api.put(f"policies/{vhost}/p", {"pattern": "^amq.direct$", "definition": {"federation-upstream": "up"}})
    if is_loop:
        # The binding of two does not return there.
        here.api.post("bindings/one/e/amq.direct/q/q", {"routing_key": "two"})
    for count in 1, 2:
        here.links_run(2)
        until(lambda: all([one for one in site.api.get(f"exchanges/{vhost}/amq.direct/bindings/source")
                           if one["routing_key"] == "two" and one["destination_type"] == "exchange"]
                          for site, vhost in ((first, "two"), (here, "one"))))
        message = {"routing_key": "two", "payload": "m", "payload_encoding": "string",
                   "properties": {"delivery_mode": 2}}
        first.api.post("exchanges/two/amq.direct/publish", message)
        [link] = until(lambda: [one for one in here.api.get("federation-links/two")
                                if one["dropped"] + one["forwarded"]])
        assert (link["dropped"], here.api.get("queues/two/q")["messages"]) == (is_loop, count)
        if is_loop:
            until(lambda: "has this cluster name and virtual host" in here.server.logged())
        if count == 1:
            here.server.stop()
            here.server.start()


def test_a_queue_gets_messages_only_for_idle_consumers(up, down):
    for site, other in (up, down), (down, up):
        site.declare("q")
        site.federate("^q$", "queues", other={"uri": other.uri, "prefetch_count": 5})
        site.links_run()
    up.publish("q", numbers(0, 50))
    assert (up.api.get("queues/%2F/q")["consumers"], up.length("q")) == (0, 50)
    with down.open() as conn:
        conn.call(1, "basic.qos", prefetch_count=1)
        conn.call(1, "basic.consume", queue="q")
        first = conn.expect(1, "basic.deliver")
        until(lambda: up.api.get("queues/%2F/q")["consumers"] == 0)
        assert up.length("q") >= 40
        got = [first]
        while len(got) < 50:
            conn.send(1, "basic.ack", delivery_tag=got[-1].delivery_tag)
            got.append(conn.expect(1, "basic.deliver"))
    assert [one.body for one in got] == numbers(0, 50)
    headers = first.props["headers"].plain()
    assert (headers["x-original-routing-key"], headers["x-received-from"][0]["visit-count"]) == ("q", 1)


def test_a_new_cluster_name_deletes_no_message_and_a_new_exchange_is_bound_again(up, down):
    down.declare("q", exchange="x", key="a")
    down.federate("^x$", "exchanges", up={"uri": up.uri})
    down.links_run()
    down.api.put("parameters/federation-upstream/%2F/up/pause")
    until(lambda: down.api.get("federation-links")[0]["paused"])
    up.publish("a", [b"early"], "x")
    down.api.put("cluster-name", {"name": "renamed"})
    until(lambda: "has left messages on its source" in down.server.logged())
    assert (up.length(BUFFER), up.bound_keys("x")) == (1, [])
    down.api.put("parameters/federation-upstream/%2F/up/resume")
    down.links_run()
    up.call("exchange.delete", exchange="x")
    up.call("exchange.declare", exchange="x", type="topic", durable=True)
    until(lambda: up.bound_keys("x") == ["a"])


def test_in_a_cluster_a_link_follows_the_leader_without_duplicates(up):
    with Cluster(3) as cluster:
        cluster.wait_until_replicated()
        first, follower = cluster.leader(), cluster.followers()[0]
        Site(follower).declare("q", exchange="amq.topic", key="a")
        follower.api("PUT", "parameters/federation-upstream/%2F/up", {"value": {"uri": up.uri, "rate-limit": 1000}})
        follower.api("PUT", "policies/%2F/f", {"pattern": "topic", "definition": {"federation-upstream": "up"}})
        until(lambda: up.bound_keys("amq.topic") == ["a"])
        up.publish("a", numbers(0, 3000), "amq.topic")
        [before] = until(lambda: [one for one in follower.api("GET", "federation-links") if one["forwarded"] > 300])
        first.kill()
        leader = cluster.leader()
        until(lambda: [one["messages"] for one in up.api.get("queues")] == [0])
        [after] = follower.api("GET", "federation-links")
        assert after["node"] != before["node"] and Site(leader).bodies("q") == numbers(0, 3000)


def test_the_doctor_reports_a_policy_whose_upstream_does_not_exist(up, down):
    def findings():
        return [one for one in down.api.get("doctor")["findings"] if one["kind"] == "link_failing"]

    down.api.put("policies/%2F/f", {"pattern": "^x$", "definition": {"federation-upstream": "up"}})
    assert "does not exist" in str(until(findings))
    down.api.put("parameters/federation-upstream-set/%2F/set", {"value": [{"upstream": "up"}]})
    until(lambda: len(findings()) == 2)
    down.define("federation-upstream", "up", uri=up.uri)
    until(lambda: not findings())
