"""No route that reads or exports changes where a message ends up. The tests walk the route table."""

from management import message
from mqtt_node import node, puback  # noqa: F401
from support.links import Site
from support.route_walk import SECRET, scene  # noqa: F401

BODIES = [f"{SECRET} {number}".encode() for number in range(10)]
NO_MATCHING_SUBSCRIBERS = 0x10


def places(api):
    """The messages and consumers of everything that holds messages. A shovel's consumer comes and goes."""
    return (api.get("queues", columns="name,messages"),
            api.get("queues/%2F/ready", columns="consumers,messages_unacknowledged"),
            api.get("mqtt/sessions", columns="client_id,queued"),
            api.get("stream/%2F/log/tracking"),
            [one["id"] for one in api.get("delays/%2F")["delays"]])


def first_deliveries(site, queue, count):
    taken = site.take(queue, count)
    assert not any(one.redelivered for one in taken) and site.length(queue) == 0, queue
    return [one.body for one in taken]


def test_no_reading_route_changes_where_a_message_ends_up(scene):
    api = scene.api
    device = scene.server.mqtt("device", 5)
    before = places(api)
    routes = scene.routes("reads", "exports")
    assert {"POST mqtt/subscriptions/{vhost}", "GET queues/{vhost}/{name}/export"} <= set(map(repr, routes))
    for route in routes:
        scene.send(route)
        assert api.post("exchanges/%2F/amq.topic/publish", message("nowhere")) == {"routed": False}, route
        assert puback(device, "nowhere") == NO_MATCHING_SUBSCRIBERS, route
        assert places(api) == before, route

    site = Site(scene.server)
    site.declare("found", exchange="amq.topic", key="nowhere")
    assert sorted(first_deliveries(site, "found", 20)) == sorted(BODIES * 2)
    assert first_deliveries(site, "dead", 1) == BODIES[:1]
    assert first_deliveries(site, "ready", 7) == BODIES[3:]
    assert first_deliveries(site, "menzil.unroutable.events", 1) == [b"unroutable"]
    scene.conn.close()
    assert site.bodies("ready", 2) == BODIES[1:3]
    assert scene.server.mqtt("away", clean=False).payloads(1) == [b'{"t": 1}']


def test_no_reading_route_deletes_a_queue_or_keeps_it_from_expiring(scene, until):
    api = scene.api
    targets = {route: scene.target(route) for route in scene.routes("reads", "exports") if "queues/" in route.path}
    targets = {route: target for route, target in targets.items() if "/ready" in target or "/dead" in target}
    assert len(targets) >= 8

    def exists_after_reading(queue):
        for route, target in targets.items():
            own = target.replace("%2F/ready", f"%2F/{queue}").replace("%2F/dead", f"%2F/{queue}")
            api.request(route.method, own, route.request.body, **route.request.query)
        return api.request("GET", f"queues/%2F/{queue}").status == 200

    for queue, options in ("temporary", {"auto_delete": True}), ("unused", {"arguments": {"x-expires": 2000}}):
        api.put(f"queues/%2F/{queue}", {"durable": True, **options})
        api.post("exchanges/%2F/amq.default/publish", message(queue))
    until(lambda: not exists_after_reading("unused"), "the expiry of a queue that is only read")
    assert exists_after_reading("temporary")
