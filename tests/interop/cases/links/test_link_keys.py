"""RabbitMQ's shovel keys, federation keys and URI parameters, one by one."""

import contextlib
import json
import socket
import struct
import subprocess

import pytest

import rawamqp
from command_line import binary
from management import Api, path
from mqtt_node import Node
from support.links import ALL, Site, Wire, ends, federate_bindings, numbers
from support.polling import until
from tls_fixtures import Pki, openssl

AMQP091 = {"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}
LOCAL = AMQP091 | {"src-protocol": "local", "dest-protocol": "local"}
EXCHANGES = {"src-uri": "amqp://", "src-exchange": "amq.topic", "dest-uri": "amqp://", "dest-exchange": "amq.direct"}
AMQP10 = {"src-protocol": "amqp10", "src-uri": "HERE", "src-address": "/queues/a",
          "dest-protocol": "amqp10", "dest-uri": "HERE", "dest-address": "/queues/b"}
PROPERTIES = dict.fromkeys(["content_type", "content_encoding", "correlation_id", "reply_to", "message_id", "type",
                            "app_id", "cluster_id"], "x") | {
    "delivery_mode": 2, "priority": 1, "expiration": "600000", "timestamp": 1 << 40, "user_id": "guest"}
SIXTY_DAYS_MS = 60 * 86_400_000

EVERY_SHOVEL = [
    {"ack-mode": "on-confirm"}, {"ack-mode": "on-publish"}, {"ack-mode": "no-ack"},
    {"reconnect-delay": 0.5}, {"reconnect-delay": "2"},
    {"src-prefetch-count": 100_000}, {"src-prefetch-count": "100"}, {"src-prefetch-count": 10.0},
    {"src-consumer-name": "n"}, {"src-consumer-args": {"x-priority": 1}}, {"src-consumer-args": []},
    {"src-delete-after": "never"}, {"src-delete-after": "5"}, {"src-delete-after-duration": 3600},
    {"src-predeclared": True}, {"dest-predeclared": "FALSE"},
    {"dest-add-forward-headers": "true"}, {"dest-add-timestamp-header": True},
    {"internal": True, "internal_owner": {"kind": "queue", "name": "a", "virtual_host": "/"}},
]
WITH_QUEUES = [
    {"src-queue-args": {"x-queue-type": "quorum"}, "dest-queue-args": {"x-max-length": 9}},
    {"src-delete-after": "queue-length"},
    # Ignored.
    {"dest-exchange-key": ""}, {"dest-exchange-key": "k"}, {"src-exchange-key": "k"},
    {"src-exchange": ""}, {"dest-exchange": ""},
]
# Each of these shovels moves a message from queue a to queue b.
MOVING = [
    *(base | keys for base in (AMQP091, LOCAL, AMQP10) for keys in EVERY_SHOVEL),
    *(base | keys for base in (AMQP091, LOCAL) for keys in WITH_QUEUES),
    AMQP091 | {"dest-publish-properties": PROPERTIES},
    AMQP091 | {"prefetch-count": 5, "delete-after": "never", "add-forward-headers": True, "add-timestamp-header": True,
               "publish-properties": []},
    AMQP091 | {"dest-queue": "", "dest-exchange": "", "dest-exchange-key": "b"},
    AMQP091 | {"src-uri": ["HERE", "amqp://"], "dest-uri": "AMQP:///%2F?heartbeat=5"},
    # Ignored.
    LOCAL | {"src-uri": "amqp://u:p@host.invalid:1", "dest-uri": "amqps://host.invalid/%2F"},
    AMQP10 | {"dest-properties": {"content_type": "t"}, "dest-application-properties": {"k": "v"},
              "dest-message-annotations": {"x-k": "v"}},
]
REFUSED_SHOVELS = [
    (AMQP091 | {"dest-drop-unroutable": True}, "dest-drop-unroutable: it applies to exchanges"),
    (AMQP091 | {"dest-properties": {}}, "dest-properties: it is not a key"),
    (AMQP091 | {"reconnect-delay": -1}, "reconnect-delay: it must be a number of seconds"),
    (AMQP091 | {"reconnect-delay": "NaN"}, "reconnect-delay: it must be a number of seconds"),
    (AMQP091 | {"src-prefetch-count": 1.5}, "src-prefetch-count: it must be a whole number"),
    (AMQP091 | {"src-predeclared": "maybe"}, "src-predeclared: it must be true or false"),
    (AMQP10 | {"src-delete-after": "queue-length"}, "src-delete-after: an AMQP 1.0 source does not report its length"),
]
UPSTREAMS = [
    {"exchange": "amq.direct", "queue": "q"}, {"consumer-tag": "t"}, {"prefetch-count": "10"}, {"reconnect-delay": 1.5},
    {"max-hops": 1000}, {"expires": SIXTY_DAYS_MS}, {"message-ttl": SIXTY_DAYS_MS}, {"trust-user-id": "true"},
    {"ack-mode": "no-ack"}, {"resource-cleanup-mode": "never"}, {"queue-type": "quorum"},
    # Ignored.
    {"bind-nowait": True}, {"channel-use-mode": "single"}, {"ha-policy": "all"},
]
# Each connects, with either protocol. Some have no effect, or none with one of the protocols.
QUERIES = ["heartbeat=60", "connection_timeout=60000", "channel_max=10", "frame_max=8192", "auth_mechanism=amqplain",
           "auth_mechanism=external&auth_mechanism=plain", "sasl=plain", "sasl=none", "hostname=vhost:/",
           "container_id=c", "idle_time_out=60000", "idle_time_out=0", "max_frame_size=512", "transfer_limit_margin=0",
           "verify=verify_none", "password=p"]
TRUSTED = "localhost:{port}?cacertfile={pki.ca}"
TLS_ADDRESSES = [
    *(f"{TRUSTED}&{query}" for query in [
        "verify=verify_peer", "versions=tlsv1.1,tlsv1.2", "versions=tlsv1.3", "depth=0", "fail_if_no_peer_cert=true",
        "server_name_indication=localhost", "server_name_indication=disable",
        "certfile={pki.guest}.pem&keyfile={pki.folder}/locked.key&password=se%26cret"]),
    "localhost:{port}?verify=verify_none",
    "localhost:{port}?verify=verify_none&server_name_indication=other",
]
FAILING_TLS_ADDRESSES = [
    ("localhost:{port}?server_name_indication=disable", "cacertfile"),
    (TRUSTED + "&server_name_indication=other", "other"),
    (TRUSTED + "&certfile={pki.guest}.pem&keyfile={pki.folder}/locked.key&password=hidden", "password"),
]
REFUSED_URIS = [
    ("amqps://h?cacertfil=hidden", "the parameter cacertfil is unknown"),
    ("amqp://h?cacertfile=hidden", "the parameter cacertfile needs amqps://"),
    ("amqps://h?versions=tlsv1.1", "the parameter versions must include tlsv1.2 or tlsv1.3"),
    ("amqps://h?verify=hidden", "the parameter verify must be verify_peer or verify_none"),
    ("amqp://h?frame_max=hidden", "the parameter frame_max must be a whole number"),
    ("amqp://h?auth_mechanism=crdemo", "auth_mechanism must be plain, amqplain or external"),
]


@pytest.fixture(scope="module")
def pki(tmp_path_factory):
    pki = Pki(tmp_path_factory.mktemp("pki"))
    openssl("pkey", "-aes256", "-in", f"{pki.guest}.key", "-out", pki.folder / "locked.key", "-passout", "pass:se&cret")
    return pki


@contextlib.contextmanager
def started(folder, **settings):
    settings = [f"{key}={value}" for key, value in {"segment_bytes": "4 MiB", **settings}.items()]
    with contextlib.closing(Node(folder / "data", settings)) as server:
        server.configure("")
        server.start()
        yield Site(server)


@pytest.fixture(scope="module")
def shared(tmp_path_factory, pki):
    with started(tmp_path_factory.mktemp("node"), **pki.settings, amqp_mechanisms="PLAIN,AMQPLAIN") as site:
        yield site


@pytest.fixture
def here(shared):
    yield shared
    api = shared.api
    for one in api.get("policies"):
        api.delete(path("policies", one["vhost"], one["name"]))
    for one in api.get("parameters"):
        api.delete(path("parameters", one["component"], one["vhost"], one["name"]))
    until(lambda: api.get("shovels") == api.get("consumers") == [])
    for queue in "a", "b":
        shared.call("queue.delete", queue=queue)


def put(site, component, name, value):
    value = json.loads(json.dumps(value).replace("HERE", site.uri))
    return site.api.request("PUT", path("parameters", component, "/", name), {"value": value})


def all_move(site, prefix, shovels):
    """Runs the shovels at once, each with its own queues in place of a and b."""
    for number, value in enumerate(shovels):
        a, b = f"{prefix}-{number}-a", f"{prefix}-{number}-b"
        site.declare(a)
        site.declare(b)
        site.publish(a, [b"m"])
        names = {"a": a, "b": b, "/queues/a": f"/queues/{a}", "/queues/b": f"/queues/{b}"}
        own = {key: names.get(one, one) if isinstance(one, str) else one for key, one in value.items()}
        answer = put(site, "shovel", a, own)
        assert answer.status == 201, (value, answer.body)
    for number in range(len(shovels)):
        until(lambda number=number: site.length(f"{prefix}-{number}-b"))


def test_shovel_keys(here):
    all_move(here, "key", MOVING)
    assert "dest-application-properties" in here.server.logged()
    assert put(here, "shovel", "s", EXCHANGES | {"src-queue": "", "dest-queue": ""}).status == 201
    here.reaches(state="running")
    for value, reason in REFUSED_SHOVELS:
        answer = put(here, "shovel", "wrong", value)
        assert answer.status == 400 and reason in answer.json["reason"], value


def test_upstream_keys(here):
    with contextlib.closing(Wire(here)) as wire:
        here.api.put("vhosts/up")
        here.api.put("permissions/up/guest", ALL)
        for number, keys in enumerate(UPSTREAMS):
            uri = "amqp:///up" if "max-hops" in keys else f"{wire.uri}/up"
            assert put(here, "federation-upstream", f"u{number}", {"uri": uri} | keys).status == 201, keys
        members = [{"upstream": "u0"} | keys for keys in UPSTREAMS]
        here.api.put("parameters/federation-upstream-set/%2F/set", {"value": members})
        here.federate("^amq.fanout$", "exchanges")
        here.links_run(len(UPSTREAMS))
        arguments = [one["arguments"] for one in here.api.get("queues/up")]
        assert all(SIXTY_DAYS_MS in [one.get(key) for one in arguments] for key in ("x-expires", "x-message-ttl"))
        here.api.delete("vhosts/up")


@pytest.mark.parametrize("protocol", ["amqp091", "amqp10"])
def test_uri_parameters(here, pki, protocol):
    def shovel(uri):
        keys = ends(protocol, "src", uri, "a") | {"dest_uri": "amqp://", "dest_queue": "b"}
        return {key.replace("_", "-"): value for key, value in keys.items()}

    def secure(address):
        return "amqps://guest:guest@" + address.format(port=here.server.place("amqp-tls")[1], pki=pki)

    uris = [*(f"{here.uri}?{query}" for query in QUERIES), *map(secure, TLS_ADDRESSES)]
    all_move(here, protocol, [shovel(uri) for uri in uris])
    assert "does not verify the broker's certificate" in here.server.logged()
    versions = {one["ssl_protocol"] for one in here.api.get("connections") if one["ssl"]}
    assert versions == {"tlsv1.2", "tlsv1.3"}
    for number, (address, reason) in enumerate(FAILING_TLS_ADDRESSES):
        put(here, "shovel", f"failing{number}", shovel(secure(address)))
        failure = here.failure(f"failing{number}")
        assert reason in failure and "hidden" not in failure
    for uri, reason in REFUSED_URIS:
        answer = put(here, "shovel", "wrong", shovel(uri))
        assert answer.status == 400 and reason in answer.json["reason"] and "hidden" not in answer.json["reason"]


def test_depth_limits_the_intermediate_cas(here, tmp_path):
    new = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={0} -keyout {0}.key -out {0}.pem"
    for name, more in [("root", ""), ("middle", "-CA root.pem -CAkey root.key"),
                       ("localhost", "-CA middle.pem -CAkey middle.key -addext basicConstraints=CA:FALSE")]:
        openssl(*f"{new.format(name)} {more}".split(), cwd=tmp_path)
    chain = tmp_path / "chain.pem"
    chain.write_text((tmp_path / "localhost.pem").read_text() + (tmp_path / "middle.pem").read_text())
    with started(tmp_path, amqp_tls="127.0.0.1:0", tls_certificate=chain, tls_key=tmp_path / "localhost.key") as there:
        uri = f"amqps://localhost:{there.server.place('amqp-tls')[1]}?cacertfile={tmp_path}/root.pem"
        for depth in 0, 1:
            here.shovel(f"depth{depth}", src_uri=f"{uri}&depth={depth}", src_queue="a", dest_queue="b")
        assert "UnknownIssuer" in here.failure("depth0")
        here.reaches("depth1", state="running")


def user(site, name, tags):
    site.api.put(f"users/{name}", {"password": "pw", "tags": tags})
    site.api.put(f"permissions/%2F/{name}", ALL)
    return site.api.as_user(name, "pw")


def test_a_shovel_from_the_default_exchange_is_stored_but_cannot_run(here):
    assert put(here, "shovel", "s", EXCHANGES | {"src-exchange": ""}).status == 201
    assert "src-exchange: no queue can be bound to the default exchange" in here.failure()


def test_an_internal_shovel_is_deleted_only_by_force(here):
    def delete(*words):
        command = [binary(), "ctl", "--data-dir", here.server.data, "delete_shovel", "s", *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

    put(here, "shovel", "s", AMQP091 | {"internal": True})
    assert here.api.request("DELETE", "shovels/vhost/%2F/s").status == 405
    refused = delete()
    assert refused.returncode and "--force" in refused.stderr and here.status()
    assert delete("--force").returncode == 0 and not here.status()


def test_other_users_do_not_see_the_password_of_a_key(here):
    here.define("federation-upstream", "u", uri="amqps://h?password=hidden&depth=1")
    eve, target = user(here, "eve", "policymaker"), "parameters/federation-upstream/%2F/u"
    value = eve.get(target)["value"]
    assert value == {"uri": "amqps://h?password=***&depth=1"}
    assert "enter the password again" in eve.request("PUT", target, {"value": value}).json["reason"]
    members = [{"upstream": "u", "trust-user-id": "true"}]
    answer = eve.request("PUT", "parameters/federation-upstream-set/%2F/set", {"value": members})
    assert "impersonator" in answer.json["reason"]


def test_an_import_names_the_link_and_the_key(here):
    parameters = [{"vhost": "/", "component": "shovel", "name": name, "value": AMQP091 | {"src-prefetch-count": count}}
                  for name, count in [("s", "100"), ("odd", "many")]]
    here.api.post("definitions", {"parameters": parameters})
    here.reaches(state="running")
    assert "'odd' in vhost '/' is stored, but does not run: src-prefetch-count: it must be" in here.server.logged()


@pytest.mark.parametrize("tags", ["administrator", "policymaker,impersonator", "policymaker"])
def test_only_privileged_creators_move_the_user_id_of_others(here, tags):
    user(here, "ada", "")
    here.declare("a")
    with rawamqp.Conn.open(rawamqp.Target(here.server.host, here.server.port), user="ada", password="pw") as conn:
        conn.channel(1)
        conn.publish(1, "", "a", b"m", {"user_id": "ada"})
        until(lambda: here.length("a"))
    user(here, "creator", tags).put("parameters/shovel/%2F/s", {"value": AMQP091})
    if tags == "policymaker":
        assert "give that user the tag impersonator" in here.failure() and here.length("b") == 0
    else:
        assert here.take("b", 1)[0].props["user_id"] == "ada"
        user(here, "creator", "policymaker")
        here.reaches(state="running")
        with rawamqp.Conn.open(rawamqp.Target(here.server.host, here.server.port), user="ada", password="pw") as conn:
            conn.channel(1)
            conn.publish(1, "", "a", b"m", {"user_id": "ada"})
            assert "give that user the tag impersonator" in here.failure() and here.length("b") == 0


@pytest.mark.parametrize("is_remote", [False, True])
def test_unroutable_messages_are_dropped_and_counted_on_request(here, is_remote):
    here.declare("b", {"x-max-length": 5, "x-overflow": "reject-publish"}, "amq.direct", "yes")
    keys = {"src_exchange": "amq.topic", "src_exchange_key": "#", "dest_uri": here.uri if is_remote else "amqp://",
            "dest_exchange": "amq.direct", "reconnect_delay": 0.1}
    name = f"s{is_remote}"
    here.shovel(name, **keys)
    here.reaches(name, state="running")
    here.publish("no", numbers(0, 3), "amq.topic")
    assert "set dest-drop-unroutable" in here.failure(name)
    here.publish("yes", numbers(0, 7), "amq.topic")
    here.publish("no", [b"same"] * 3, "amq.topic")
    here.shovel(name, **keys, dest_drop_unroutable=True)
    # What a full queue refuses is not dropped.
    here.reaches(name, forwarded=5, blocked_status="blocked")
    assert here.bodies("b", 5) + here.bodies("b", 2) == numbers(0, 7)
    here.reaches(name, state="running", forwarded=7, dropped=6, pending=0)
    metrics = Api(*here.server.place("metrics"), None).request("GET", "/metrics/per-object").body.decode()
    assert any(line.startswith("menzil_link_dropped_total{") and line.endswith(" 6") for line in metrics.splitlines())


@pytest.mark.parametrize("protocol", ["local", "amqp10"])
def test_forward_headers_are_also_annotations(here, protocol):
    here.shovel(src_queue="a", **ends(protocol, "dest", here.uri, "b"), dest_add_forward_headers=True,
                dest_add_timestamp_header=True)
    here.reaches(state="running")
    here.publish("a", [b"m"])
    headers = here.take("b", 1)[0].props["headers"].plain()
    assert headers["x-opt-shovelled-timestamp"] // 1000 >= headers["x-shovelled-timestamp"] > 0
    assert [headers[f"x-opt-{name}"] for name in ("shovelled-by", "shovel-type", "shovel-name")] == [
        here.api.get("cluster-name")["name"], "dynamic", "s"]


def test_an_amqp10_source_takes_consumer_arguments(here):
    here.declare("a", {"x-queue-type": "stream"})
    here.publish("a", numbers(0, 5))
    here.shovel(**ends("amqp10", "src", here.uri, "a"), dest_queue="b", src_consumer_args={"x-stream-offset": 2})
    assert here.bodies("b", 3) == numbers(2, 5)


def test_a_setting_makes_all_queues_predeclared(tmp_path):
    with started(tmp_path, shovel_predeclared="true") as site:
        for protocol in "amqp091", "amqp10":
            site.shovel(protocol, src_queue="a", **ends(protocol, "dest", site.uri, "b"))
            assert "no queue 'b'" in site.failure(protocol)
        site.shovel(src_queue="a", dest_queue="b", src_predeclared=False, dest_predeclared=False)
        site.reaches(state="running")


def test_virtual_hosts_of_one_broker_form_a_chain_without_a_cluster_name(here):
    api = here.api
    for vhost, upstream in ("one", None), ("two", "one"), ("three", "two"):
        api.put(f"vhosts/{vhost}")
        api.put(f"permissions/{vhost}/guest", ALL)
        if upstream:
            value = {"uri": f"amqp:///{upstream}", "max-hops": 2}
            api.put(f"parameters/federation-upstream/{vhost}/up", {"value": value})
            api.put(f"policies/{vhost}/p", {"pattern": "^amq.fanout$", "definition": {"federation-upstream": "up"}})
    api.put("queues/three/q", {"durable": True})
    api.post("bindings/three/e/amq.fanout/q/q")
    until(lambda: api.get("exchanges/one/amq.fanout/bindings/source"))
    message = {"routing_key": "", "payload": "m", "payload_encoding": "string", "properties": {}}
    api.post("exchanges/one/amq.fanout/publish", message)
    until(lambda: api.get("queues/three/q")["messages"] == 1)


def method(channel, class_id, method_id, arguments=b""):
    payload = struct.pack(">HH", class_id, method_id) + arguments
    return struct.pack(">BHI", 1, channel, len(payload)) + payload + b"\xce"


class FrameWire(Wire):
    """Passes each frame of AMQP 0-9-1 through `change`, which returns the bytes to send in its place."""

    def __init__(self, site, change):
        self.change = change
        super().__init__(site)

    def _copy(self, source, sink, is_answer):
        with contextlib.suppress(OSError), source.makefile("rb") as frames:
            if not is_answer:
                sink.sendall(frames.read(8))
            while len(head := frames.read(7)) == 7:
                sink.sendall(self.change(head + frames.read(int.from_bytes(head[3:], "big") + 1), is_answer))
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)


@pytest.mark.parametrize("code", [406, 503])
def test_an_upstream_without_the_exchange_type_gets_a_fanout_exchange(here, code):
    def change(frame, is_answer):
        if not is_answer:
            return frame.replace(b"x-federation-upstream", b"x-federation-unknown!")
        if code == 503 and b"unknown exchange type" in frame:
            return method(0, 10, 50, struct.pack(">HBHH", code, 0, 40, 10))
        return frame.replace(b"x-federation-unknown!", b"x-federation-upstream")

    here.declare("b", exchange="amq.direct", key="k")
    with contextlib.closing(FrameWire(here, change)) as wire:
        here.federate("^amq.direct$", "exchanges", up={"uri": wire.uri, "exchange": "amq.topic"})
        here.links_run()
        assert {one["type"] for one in here.api.get("exchanges/%2F") if "amq.topic ->" in one["name"]} == {"fanout"}
        here.publish("k", [b"m"], "amq.topic")
        assert here.bodies("b", 1) == [b"m"]
        here.api.delete("policies/%2F/federate")
        until(lambda: here.bound_keys("amq.topic") == [])


def test_a_thousand_bindings_take_one_round_trip(here):
    bind, bind_ok = struct.pack(">HH", 40, 30), struct.pack(">HH", 40, 31)
    binds, held = [], []

    def change(frame, is_answer):
        """No binding is answered before the last one, so a link that waits for an answer never runs."""
        if not is_answer and frame[7:11] == bind:
            binds.append(frame)
        if is_answer and frame[7:11] == bind_ok and len(held) < 1000:
            held.append(frame)
            return b"".join(held) if len(held) == 1000 else b""
        return frame

    with contextlib.closing(FrameWire(here, change)) as wire:
        federate_bindings(here, f"{wire.uri}?connection_timeout=60000", 1000, exchange="source")
        here.links_run()
        assert len(set(binds)) == len(here.bound_keys("source")) == 1000
        assert here.api.get("federation-links")[0]["last_error"] is None
        here.publish("k999", [b"m"], "source")
        assert here.bodies("many", 1) == [b"m"]
