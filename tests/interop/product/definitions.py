"""Creates a topology on the sites, through their settings and the HTTP API."""

from typing import Any

from faults.history import wait_for_all
from management import path

from .sites import PASSWORD, Site, Sites, port
from .topology import EXCHANGES, QUEUES, VHOSTS, Place, Route, Topology

PUBLISHER, CONSUMER, LINK_OWNER, LINK_LOGIN = "publisher", "consumer", "owner", "link"
TAGS = {PUBLISHER: "management", CONSUMER: "management", LINK_OWNER: "policymaker", LINK_LOGIN: ""}
Json = dict[str, Any]
AT_LEAST_ONCE: Json = {"x-dead-letter-strategy": "at-least-once"}
DEAD_LETTER_ARGUMENTS: dict[str, Json] = {
    "reject": AT_LEAST_ONCE, "expiry": AT_LEAST_ONCE | {"x-message-ttl": 300}, "overflow": {"x-max-length": 0}}


def address(place: Place) -> tuple[str, str]:
    """The exchange and the routing key that lead to a place."""
    if place.kind == "topic":
        return "amq.topic", f"{place.name}.key"
    return (place.name, "key") if place.kind in EXCHANGES else ("", place.name)


def put_user(site: Site, user: str) -> None:
    site.call("PUT", path("users", user), {"password": PASSWORD, "tags": TAGS[user]})
    permit(site, user, ".*")


def permit(site: Site, user: str, pattern: str) -> None:
    for vhost in VHOSTS[site.label]:
        site.call("PUT", path("permissions", vhost, user), dict.fromkeys(("configure", "write", "read"), pattern))


class Definitions:
    def __init__(self, topology: Topology, sites: Sites) -> None:
        self.topology, self.sites = topology, sites

    def configure(self) -> None:
        """Bridges exist only in the settings."""
        for site in self.sites.values():
            site.configure([self._bridge(route) for route in self.topology.links()
                            if route.via == "bridge" and route.runs_on == site.label])

    def create(self) -> None:
        for site in self.sites.values():
            site.call("PUT", "cluster-name", {"name": site.label})
            for vhost in VHOSTS[site.label][1:]:
                site.call("PUT", path("vhosts", vhost), {})
            permit(site, "guest", ".*")
            for user in TAGS:
                put_user(site, user)
            site.settle()
        for place in self.topology.places:
            self._declare(place)
        for route in self.topology.routes:
            self._bind(route)
        for site in self.sites.values():
            self.put_links(site)
        wait_for_all(lambda: [route.name for route in self.topology.links() if not self._collects(route)],
                     "links to bind or subscribe")

    def put_links(self, site: Site) -> None:
        for route in self.topology.links():
            if route.runs_on != site.label or route.via == "bridge":
                continue
            value = self._shovel(route) if route.via == "shovel" else self._upstream(route)
            site.call("PUT", parameter(route), {"value": value | {"reconnect-delay": 1}}, LINK_OWNER)
            if route.via == "federation":
                site.call("PUT", path("policies", route.target.vhost, route.name), {
                    "pattern": f"^{route.target.name}$", "definition": {"federation-upstream": route.name}}, LINK_OWNER)

    def _declare(self, place: Place) -> None:
        site = self.sites[place.site]
        if place.kind in EXCHANGES:
            site.call("PUT", path("exchanges", place.vhost, place.name), {
                "type": "topic", "durable": True, "arguments": {"x-delayed": True} if place.kind == "delayed" else {}})
        elif place.kind in (*QUEUES, "stream"):
            arguments: Json = {"x-queue-type": place.kind}
            if place.kind == "quorum" and place in self.topology.readable():
                arguments["x-delivery-limit"] = 1_000_000  # Consumers drop their connections all the time.
            for route in self.topology.leaving(place):
                if route.via in DEAD_LETTER_ARGUMENTS:
                    exchange, key = address(route.target)
                    arguments |= DEAD_LETTER_ARGUMENTS[route.via] | {
                        "x-dead-letter-exchange": exchange, "x-dead-letter-routing-key": key}
            site.call("PUT", path("queues", place.vhost, place.name), {"durable": True, "arguments": arguments})

    def _bind(self, route: Route) -> None:
        source, target, site = route.source, route.target, self.sites[route.source.site]
        if route.via in ("binding", "delay"):
            kind = "e" if target.kind == "exchange" else "q"
            site.call("POST", path("bindings", source.vhost, "e", address(source)[0], kind, target.name),
                      {"routing_key": f"{source.name}.#" if source.kind == "topic" else "#"})
        elif route.via == "rule":
            rule = {"topic": f"{source.name}/#"} if source.kind == "topic" else {"exchange": source.name}
            site.call("PUT", path("ingest-rules", source.vhost, route.name),
                      {**rule, "collection": target.name, "series": True})
        elif route.via == "federation" and target.kind == "exchange":
            # A link copies only bindings, so a rule or a shovel that is not yet bound would miss messages.
            site = self.sites[target.site]
            site.call("PUT", path("queues", target.vhost, f"all-{target.name}"),
                      {"durable": True, "arguments": {"x-max-length": 0}})
            site.call("POST", path("bindings", target.vhost, "e", target.name, "q", f"all-{target.name}"),
                      {"routing_key": "#"})

    def _collects(self, route: Route) -> bool:
        """Whether the source keeps messages for a link. A queue or a stream always does."""
        source, site = route.source, self.sites[route.source.site]
        if source.kind == "topic":
            client = f"local.{route.name}" if route.runs_on == source.site else route.name
            return any(one["client_id"] == client and one["subscriptions"] for one in site.call("GET", "mqtt/sessions"))
        if source.kind != "exchange":
            return True
        queue = f": {route.name}" if route.via == "shovel" else f"federation: {source.name} -> {route.runs_on}"
        bindings = site.call("GET", path("exchanges", source.vhost, source.name, "bindings", "source"))
        return any(queue in one["destination"] for one in bindings)

    def _uris(self, place: Place, protocol: str) -> list[str]:
        if protocol == "local":
            return [f"amqp:///{path(place.vhost)}"]
        vhost = f"?hostname={path(f'vhost:{place.vhost}')}" if protocol == "amqp10" else f"/{path(place.vhost)}"
        return [f"amqp://{LINK_LOGIN}:{PASSWORD}@{node.host}:{node.ports['amqp']}{vhost}"
                for node in self.sites[place.site].members]

    def _shovel(self, route: Route) -> Json:
        source, target = route.source, route.target
        far_end = source if source.site != route.runs_on else target
        value: Json = {"src-prefetch-count": 20}
        for side, place in ("src", source), ("dest", target):
            protocol = route.protocol if place is far_end else "local"
            value[f"{side}-uri"] = self._uris(place, protocol)
            if protocol == "amqp10":
                value |= {f"{side}-protocol": protocol, f"{side}-address": f"/queues/{place.name}"}
            elif place.kind in ("exchange", "topic"):
                exchange, key = address(place)
                value |= {f"{side}-exchange": exchange, f"{side}-exchange-key": "#" if place is source else key}
            else:
                value[f"{side}-queue"] = place.name
        if source.kind == "stream":
            value["src-consumer-args"] = {"x-stream-offset": "first"}
        return value

    def _upstream(self, route: Route) -> Json:
        kind = "exchange" if route.source.kind == "exchange" else "queue"
        return {"uri": self._uris(route.source, "amqp091"), kind: route.source.name, "prefetch-count": 20}

    def _bridge(self, route: Route) -> Json:
        is_outgoing = route.runs_on == route.source.site
        local, remote = (route.source, route.target) if is_outgoing else (route.target, route.source)
        return {"name": route.name, "remote_clientid": route.name, "restart_timeout": 1,
                "address": [f"127.0.0.1:{port(remote.site, number, 'mqtt')}"
                            for number in range(self.sites[remote.site].size)],
                "topic": [f"# {'out' if is_outgoing else 'in'} 1 {local.name}/ {remote.name}/"],
                "bridge_protocol_version": route.protocol}


def parameter(route: Route) -> str:
    """The path of a link in the HTTP API. A shovel is defined in the virtual host of an end on its site."""
    component = {"shovel": "shovel", "federation": "federation-upstream", "bridge": "mqtt-bridge"}[route.via]
    near_end = route.source if route.source.site == route.runs_on else route.target
    return str(path("parameters", component, near_end.vhost, route.name))
