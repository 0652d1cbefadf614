"""Permissions and limits as a client of AMQP meets them. RabbitMQ 4.3 passes the same."""

import base64
import contextlib
import hashlib

import pytest
from conftest import declare, settled_publish

import rawamqp


class Tenant:
    """A virtual host and a user of one name; `admin` is a connection that may do everything there."""

    def __init__(self, api, connect, name):
        self.api, self.name = api, name
        self.connect = lambda password="pw", **options: connect(user=name, password=password, vhost=name, **options)
        api.put(f"vhosts/{name}")
        self.tag("")
        self.admin = connect(vhost=name)
        declare(self.admin, self.admin.channel(), "q")

    def tag(self, tags):
        self.api.put(f"users/{self.name}", {"password_hash": rabbit_hash("sha256"), "tags": tags})

    def may(self, configure=".*", write=".*", read=".*"):
        self.api.put(f"permissions/{self.name}/{self.name}", {"configure": configure, "write": write, "read": read})

    def refusal(self, what):
        return f"ACCESS_REFUSED - {what} in vhost '{self.name}' refused for user '{self.name}'"

    def turned_away(self, **options):
        with pytest.raises(rawamqp.ConnectionClosed) as closed:
            self.connect(**options)
        return closed.value.event.reply_text


def rabbit_hash(digest, password="pw"):
    return base64.b64encode(b"\x90\x8d\xc6\n" + hashlib.new(digest, b"\x90\x8d\xc6\n" + password.encode()).digest()).decode()


@pytest.fixture
def tenant(api, connect, name):
    one = Tenant(api, connect, "access" + name()[-8:])
    yield one
    api.request("DELETE", f"vhosts/{one.name}")
    api.request("DELETE", f"users/{one.name}")


def outcome(conn, method, **arguments):
    """None, or the text that a new channel is closed with."""
    channel = conn.channel()
    try:
        if method == "basic.publish":
            conn.call(channel, "confirm.select")
            settled_publish(conn, channel, **arguments)
        else:
            conn.call(channel, method, **arguments)
    except rawamqp.ChannelClosed as closed:
        return closed.event.reply_text
    return None


def dead(queue, exchange):
    return dict(queue=queue, durable=True, arguments={"x-dead-letter-exchange": exchange})


def alternate(exchange, other):
    return dict(exchange=exchange, type="fanout", arguments={"alternate-exchange": other})


# The user has a right where the name has its letter as a capital.
NEEDS = [
    ("exchange.declare", dict(exchange="WR", type="fanout"), "configure access to exchange 'WR'"),
    ("exchange.declare", alternate("C", "W"), "read access to exchange 'C'"),
    ("exchange.declare", alternate("CR", "R"), "write access to exchange 'R'"),
    ("exchange.declare", alternate("CR", "W"), None),
    ("exchange.declare", dict(exchange="amq.topic", passive=True), "configure access to exchange 'amq.topic'"),
    ("exchange.delete", dict(exchange="WR"), "configure access to exchange 'WR'"),
    ("exchange.bind", dict(source="W", destination="R"), "write access to exchange 'R'"),
    ("exchange.unbind", dict(source="W", destination="W"), "read access to exchange 'W'"),
    ("queue.declare", dict(queue="WR", durable=True), "configure access to queue 'WR'"),
    ("queue.declare", dead("CW", "W"), "read access to queue 'CW'"),
    ("queue.declare", dead("CWR", ""), "write access to exchange 'amq.default'"),
    ("queue.declare", dead("CWR", "W"), None),
    ("queue.declare", dict(queue="q", passive=True), "configure access to queue 'q'"),
    ("queue.declare", dict(queue="W", passive=True), None),
    ("queue.bind", dict(queue="q", exchange="CR"), "write access to queue 'q'"),
    ("queue.unbind", dict(queue="W", exchange="amq.topic"), "read access to exchange 'amq.topic'"),
    ("queue.bind", dict(queue="W", exchange="CR"), None),
    ("queue.purge", dict(queue="W"), "read access to queue 'W'"),
    ("queue.delete", dict(queue="WR"), "configure access to queue 'WR'"),
    ("basic.get", dict(queue="none"), "read access to queue 'none'"),
    ("basic.consume", dict(queue="W"), "read access to queue 'W'"),
    ("basic.consume", dict(queue="amq.rabbitmq.reply-to", no_ack=True), None),
    ("basic.publish", dict(exchange="", routing_key="W"), "write access to exchange 'amq.default'"),
    ("basic.publish", dict(exchange="CR", routing_key="", body=bytes(300_000)), "write access to exchange 'CR'"),
]


def test_each_method_needs_its_rights(tenant):
    declare(tenant.admin, 1, "W")
    tenant.may("C", "W", "R")
    conn = tenant.connect()
    found = [outcome(conn, method, **arguments) for method, arguments, _ in NEEDS]
    assert found == [lacking and tenant.refusal(lacking) for _, _, lacking in NEEDS]


def test_a_made_up_name_and_an_empty_one_are_checked_as_what_they_stand_for(tenant):
    tenant.may(r"^amq\.gen-", "", "")
    conn = tenant.connect()
    queue = conn.call(conn.channel(), "queue.declare", exclusive=True).queue
    conn.send(1, "basic.get", queue="")
    conn.expect_close(1, 403, tenant.refusal(f"read access to queue '{queue}'"))


def test_topic_permissions_cover_keys_copies_and_bindings(tenant, api):
    tenant.may()
    api.put(f"topic-permissions/{tenant.name}/{tenant.name}",
            {"exchange": "amq.topic", "write": r"^{username}\.", "read": r"^{vhost}\.in"})
    conn, own = tenant.connect(), f"{tenant.name}.a"
    refusal = tenant.refusal("write access to topic 'k' in exchange 'amq.topic'")
    assert outcome(conn, "basic.publish", exchange="amq.direct", routing_key="k") is None
    assert outcome(conn, "basic.publish", exchange="amq.topic", routing_key=own) is None
    assert outcome(conn, "basic.publish", exchange="amq.topic", routing_key="k") == refusal
    assert outcome(conn, "basic.publish", exchange="amq.topic", routing_key=own, props={"headers": {"BCC": ["k"]}}) == refusal
    assert outcome(conn, "queue.bind", queue="q", exchange="amq.topic", routing_key=f"{tenant.name}.in.#") is None
    assert outcome(conn, "queue.bind", queue="q", exchange="amq.topic", routing_key="#") == tenant.refusal(
        "read access to topic '#' in exchange 'amq.topic'")


def test_only_an_impersonator_names_another_user(tenant):
    tenant.may()
    as_other = dict(exchange="", routing_key="q", props={"user_id": "other"})
    tenant.tag("administrator")
    assert "user_id property set to 'other'" in outcome(tenant.connect(), "basic.publish", **as_other)
    tenant.tag("impersonator")
    assert outcome(tenant.connect(), "basic.publish", **as_other) is None


@pytest.mark.parametrize("digest", ["sha256", "sha512", "md5"])
def test_rabbitmqs_hashes_are_checked_and_kept(tenant, api, digest):
    stored = {"password_hash": rabbit_hash(digest, "päss"), "hashing_algorithm": f"rabbit_password_hashing_{digest}", "tags": []}
    api.put(f"users/{tenant.name}", stored)
    tenant.may()
    tenant.connect("päss")
    assert tenant.turned_away(password="pw").startswith("ACCESS_REFUSED - Login was refused")
    assert stored.items() <= api.get(f"users/{tenant.name}").items()


def test_a_virtual_host_needs_a_permission_and_a_free_place(tenant, api, until):
    name = tenant.name
    refusal = f"NOT_ALLOWED - access to vhost '{name}' refused for user '{name}'"
    assert tenant.turned_away() == refusal
    tenant.may("", "", "")
    api.put(f"vhost-limits/{name}/max-connections", {"value": 1})
    assert tenant.turned_away() == f"{refusal}: connection limit (1) is reached"
    api.put(f"vhost-limits/{name}/max-connections", {"value": -1})
    first = tenant.connect()
    api.put(f"user-limits/{name}/max-connections", {"value": 1})
    assert tenant.turned_away() == f"NOT_ALLOWED - connection refused for user '{name}': user connection limit (1) is reached"
    first.close()
    api.get(f"user-limits/{name}")

    def gets_in():
        with contextlib.suppress(rawamqp.ConnectionClosed):
            return tenant.connect()

    until(gets_in, "the place is free once the broker has seen the socket go")


def test_channels_of_a_user_count_together(tenant, api):
    tenant.may()
    one, other = tenant.connect(), tenant.connect()
    assert "NOT_FOUND" in outcome(one, "basic.get", queue="none")
    one.call(one.channel(), "channel.close", reply_code=200)
    api.put(f"user-limits/{tenant.name}/max-channels", {"value": 1})
    one.channel()
    other.send(1, "channel.open")
    close = other.expect_connection_close(530)
    assert (close.class_id, close.method_id, close.reply_text) == (0, 0, (
        f"NOT_ALLOWED - number of channels opened for user '{tenant.name}' has reached the maximum allowed user limit of 1"))


def test_queues_of_a_virtual_host_have_its_limit_and_its_type(tenant, api):
    api.put(f"vhosts/{tenant.name}", {"default_queue_type": "quorum"})
    api.put(f"vhost-limits/{tenant.name}/max-queues", {"value": 3})
    for arguments in ({}, {}, {"x-queue-type": "quorum"}):
        declare(tenant.admin, 1, "new", arguments=arguments)
    declare(tenant.admin, 1, "own", exclusive=True)
    assert outcome(tenant.admin, "queue.declare", queue="more", durable=True) == (
        f"PRECONDITION_FAILED - cannot declare queue 'more': queue limit in vhost '{tenant.name}' (3) is reached")


@pytest.mark.parametrize("what", ["user", "vhost"])
def test_connections_go_with_their_user_or_virtual_host(tenant, api, bystander, what):
    tenant.may()
    conn = tenant.connect()
    conn.channel()
    api.delete(f"{what}s/{tenant.name}")
    conn.expect_connection_close(320, f"CONNECTION_FORCED - vhost '{tenant.name}' is d" if what == "vhost" else
                                 f"CONNECTION_FORCED - user '{tenant.name}' is deleted")
    assert tenant.name not in [one["user"] for one in api.get("permissions")]


def test_a_change_reaches_open_channels_and_consumers(tenant, broker):
    if not broker.menzil:
        pytest.skip("Differs: RabbitMQ goes by what a channel remembers, and leaves consumers alone")
    tenant.may()
    tenant.tag("impersonator")
    conn = tenant.connect()
    consuming, plain, forging = conn.channel(), conn.channel(), conn.channel()
    declare(conn, consuming, "stays")
    for queue in ("q", "stays"):
        conn.call(consuming, "basic.consume", queue=queue, consumer_tag=queue)
    tenant.may(write="default", read="stays")
    assert conn.expect(consuming, "basic.cancel").consumer_tag == "q"
    for channel, props, change, code in [(forging, {"user_id": "other"}, lambda: tenant.tag(""), 406),
                                         (plain, None, lambda: tenant.may(write=""), 403)]:
        conn.publish(channel, "", "stays", props=props)
        conn.expect(consuming, "basic.deliver")
        change()
        conn.publish(channel, "", "stays", props=props)
        conn.expect_close(channel, code)
