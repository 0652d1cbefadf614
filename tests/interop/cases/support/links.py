"""Sites for the tests of shovels and federation. A site is a Menzil or a RabbitMQ."""

import contextlib
import socket
import threading
import time

import rawamqp
from management import path
from support.polling import until

PERSISTENT = {"delivery_mode": 2}
ALL = dict.fromkeys(("configure", "write", "read"), ".*")


def numbers(start, end):
    return [b"%d" % number for number in range(start, end)]


class Site:
    def __init__(self, server, name=None):
        self.server = server
        self.uri = f"amqp://guest:guest@{server.host}:{server.port}"
        if name:
            self.api.put("cluster-name", {"name": name})

    @property
    def api(self):
        return self.server.api()

    def open(self):
        """A connection with channel 1."""
        conn = rawamqp.Conn.open(rawamqp.Target(self.server.host, self.server.port))
        conn.channel(1)
        return conn

    def call(self, method, **arguments):
        with self.open() as conn:
            return conn.call(1, method, **arguments)

    def declare(self, queue, arguments=None, exchange=None, key=""):
        self.call("queue.declare", queue=queue, durable=True, arguments=arguments or {})
        if exchange:
            self.call("queue.bind", queue=queue, exchange=exchange, routing_key=key)

    def publish(self, key, bodies, exchange="", **properties):
        """Returns when all are confirmed."""
        with self.open() as conn:
            conn.call(1, "confirm.select")
            for body in bodies:
                conn.publish(1, exchange, key, body, PERSISTENT | properties)
            waiting = set(range(1, len(bodies) + 1))
            while waiting:
                ack = conn.expect(1, "basic.ack")
                waiting = {one for one in waiting if one > ack.delivery_tag} if ack.multiple else waiting - {
                    ack.delivery_tag}

    def length(self, queue):
        """The ready messages, or None if there is no such queue."""
        try:
            return self.call("queue.declare", queue=queue, passive=True).message_count
        except rawamqp.ChannelClosed:
            return None

    def count(self, queue):
        """The ready and the unacknowledged messages."""
        return self.api.get(path("queues", "/", queue))["messages"]

    def take(self, queue, count=None, arguments=None):
        """Removes that many messages once they are there, or all that are there now."""
        if count is None:
            count = self.length(queue)
        elif not arguments:
            until(lambda: (self.length(queue) or 0) >= count)
        with self.open() as conn:
            conn.call(1, "basic.qos", prefetch_count=min(count, 1000) or 1)
            conn.call(1, "basic.consume", queue=queue, arguments=arguments or {})
            taken = []
            for number in range(1, count + 1):
                taken.append(conn.expect(1, "basic.deliver"))
                if number % 500 == 0 or number == count:
                    conn.send(1, "basic.ack", delivery_tag=number, multiple=True)
            conn.call(1, "channel.close", reply_code=200)
            return taken

    def bodies(self, queue, count=None):
        return [one.body for one in self.take(queue, count)]

    def define(self, component, name, **keys):
        value = {key.replace("_", "-"): value for key, value in keys.items()}
        self.api.put(path("parameters", component, "/", name), {"value": value})

    def shovel(self, name="s", **keys):
        self.define("shovel", name, **{"src_uri": "amqp://", "dest_uri": "amqp://"} | keys)

    def status(self, name="s"):
        return next((one for one in self.api.get("shovels") if one["name"] == name), {})

    def reaches(self, name="s", **wanted):
        return until(lambda: (status := self.status(name)).items() >= wanted.items() and status)

    def failure(self, name="s"):
        return self.reaches(name, state="terminated")["reason"]

    def federate(self, pattern, apply_to, **upstreams):
        for name, keys in upstreams.items():
            self.define("federation-upstream", name, **keys)
        definition = {"federation-upstream-set": "all"}
        self.api.put("policies/%2F/federate", {"pattern": pattern, "apply-to": apply_to, "definition": definition})

    def links_run(self, count=1):
        until(lambda: [one["status"] for one in self.api.get("federation-links")] == ["running"] * count)

    def bound_keys(self, exchange):
        """The keys of the bindings that federation links have made."""
        bindings = self.api.get(path("exchanges", "/", exchange, "bindings", "source"))
        return sorted(one["routing_key"] for one in bindings if one["destination"].startswith("federation: "))


class Wire:
    """A TCP relay on loopback that can be cut. `garbage` replaces what the server sends.

    With `drops`, the "requests" or the "answers" are lost until the next cut.
    With `is_foreign`, a link does not recognise the server as Menzil.
    """

    def __init__(self, site, is_foreign=False):
        self.is_foreign = is_foreign
        self.target, self.sockets, self.is_up, self.garbage = (site.server.host, site.server.port), [], True, None
        self.drops = None
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.uri = f"amqp://guest:guest@127.0.0.1:{self.listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                near = self.listener.accept()[0]
                try:
                    if not self.is_up:
                        raise ConnectionRefusedError
                    far = socket.create_connection(self.target)
                except OSError:
                    near.close()
                    continue
                self.sockets += [near, far]
                for source, sink in (near, far), (far, near):
                    source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=self._copy, args=(source, sink, source is far), daemon=True).start()

    def _copy(self, source, sink, is_answer):
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                if self.is_foreign:
                    data = data.replace(b"menzil.message_ids", b"others.message_ids")
                if self.drops != ("answers" if is_answer else "requests"):
                    sink.sendall(is_answer and self.garbage or data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    def cut(self, stays_down=False):
        self.is_up = not stays_down
        while self.sockets:
            with contextlib.suppress(OSError):
                self.sockets.pop().shutdown(socket.SHUT_RDWR)
        self.drops = None

    def close(self):
        self.cut(stays_down=True)
        self.listener.close()


def federate_bindings(down, uri, count, **keys):
    """Federates the direct exchange `many`, which has that many bindings to the queue `many`."""
    down.call("exchange.declare", exchange="many", type="direct", durable=True)
    down.declare("many")
    with down.open() as conn:
        for number in range(count):
            conn.send(1, "queue.bind", queue="many", exchange="many", routing_key=f"k{number}")
        for _ in range(count):
            conn.expect(1, "queue.bind-ok")
    down.federate("^many$", "exchanges", up={"uri": uri, **keys})


def first_copies(bodies):
    return list(dict.fromkeys(bodies))


def ends(protocol, side, uri, queue):
    """The keys of a shovel's end."""
    if protocol == "amqp10":
        return {f"{side}_protocol": protocol, f"{side}_uri": uri, f"{side}_address": f"/queues/{queue}"}
    return {f"{side}_protocol": protocol, f"{side}_uri": "amqp://" if protocol == "local" else uri,
            f"{side}_queue": queue}


def across(protocol, uri, pushes):
    """The keys of a shovel from queue a to queue b, with a remote destination if it pushes, or else a remote source."""
    source, destination = ("local", protocol) if pushes else (protocol, "local")
    return ends(source, "src", uri, "a") | ends(destination, "dest", uri, "b")


def deliveries_in(sites, upstreams, hops, exchange):
    """Federates a fanout exchange, publishes once on each site, and counts the copies on each."""
    for site in sites:
        site.call("exchange.declare", exchange=exchange, type="fanout", durable=True)
        site.declare(exchange, exchange=exchange)
    for site, others in zip(sites, upstreams, strict=True):
        site.federate(f"^{exchange}$", "exchanges",
                      **{f"up{other}": {"uri": sites[other].uri, "max_hops": hops} for other in others})
    for site, others in zip(sites, upstreams, strict=True):
        site.links_run(len(others))
    settled(lambda: [site.bound_keys(exchange) for site in sites])
    for number, site in enumerate(sites):
        site.publish("", [b"%d" % number], exchange)
    settled(lambda: [site.length(exchange) for site in sites])
    return [[bodies.count(b"%d" % origin) for origin in range(len(sites))]
            for bodies in (site.bodies(exchange) for site in sites)]


def settled(read, seconds=1.5):
    """Waits until the value has stopped changing."""
    before = None
    while (now := read()) != before:
        before = now
        time.sleep(seconds)


RING, MESH = [[1], [2], [0]], [[1, 2], [0, 2], [0, 1]]
# The copies on each site (rows) of a message from each site (columns). `make soak` compares them with RabbitMQ's.
COPIES = [
    ("ring", RING, 1, [[1, 1, 0], [0, 1, 1], [1, 0, 1]]),
    ("ring", RING, 2, [[1, 1, 1], [1, 1, 1], [1, 1, 1]]),
    ("ring", RING, 3, [[1, 1, 1], [1, 1, 1], [1, 1, 1]]),
    ("mesh", MESH, 1, [[1, 1, 1], [1, 1, 1], [1, 1, 1]]),
    ("mesh", MESH, 2, [[1, 2, 2], [2, 1, 2], [2, 2, 1]]),
]
