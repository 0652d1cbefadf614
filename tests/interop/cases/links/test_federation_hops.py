"""`max-hops` on a site that has no cluster name."""

from mqtt_node import node  # noqa: F401
from support.links import Site
from support.polling import until


def test_a_site_without_a_name_federates_one_hop_and_reports_the_limit(node):
    up, down = Site(node()), Site(node())

    def findings():
        return [one for one in down.api.get("doctor")["findings"] if "max-hops is limited to 1" in one["text"]]

    down.declare("q", exchange="amq.fanout")
    down.federate("^amq.fanout$", "exchanges", up={"uri": up.uri, "max_hops": 2})
    until(lambda: up.bound_keys("amq.fanout"), limit=20)
    up.publish("", [b"near"], "amq.fanout")
    assert down.bodies("q", 1) == [b"near"]
    assert "set_cluster_name" in until(findings)[0]["fix"]

    down.api.put("cluster-name", {"name": "down"})
    until(lambda: not findings())
    down.links_run()
    up.publish("", [b"far"], "amq.fanout", headers={"x-received-from": [{"cluster-name": "edge", "vhost": "/"}]})
    assert down.bodies("q", 1) == [b"far"]
