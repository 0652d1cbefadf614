"""Keys of rabbitmq.conf about access and the network."""

import json
import shutil
import socket
import ssl

import pytest

import rawmqtt
from cluster import Cluster
from command_line import menzil
from support.config_files import PORTS, Directory, logs_in, printed, started
from support.polling import until
from support.real_mosquitto import connect, is_admitted
from tls_fixtures import Pki, openssl, rest
from web_service import web_service

SITE = "https://app.example"
SERVER = "ssl_options.certfile = {0}/server.pem\nssl_options.keyfile = {0}/server.key\n"
CONF = SERVER + f"""
mqtt.listeners.ssl.1 = 127.0.0.1:0
ssl_options.cacertfile = {{0}}/ca.pem
ssl_options.depth = 0
trust_store.directory = {{0}}/store
mqtt.ssl_cert_client_id_from = subject_alternative_name
mqtt.ssl_cert_login_san_type = uri
mqtt.ssl_cert_login_san_index = 1
mqtt.sparkplug = true
reverse_dns_lookups = true
web_mqtt.tcp.listener = 127.0.0.1:0
web_mqtt.ws_path = /devices
web_mqtt.allow_origins.1 = {SITE}
management.restrictions.operator_policy_changes.disabled = true
queue_types.quorum.enabled = false
exchange_types.local_random.enabled = false
credential_validator.validation_backend = rabbit_credential_validator_min_password_length
credential_validator.min_length = 6
"""
CA = "basicConstraints = critical, CA:TRUE"
CLIENT = "extendedKeyUsage = clientAuth"


def issue(pki, name, issuer, extensions):
    """Writes NAME.key, and NAME.pem with the issuers below the root."""
    own, issuer = pki.folder / name, pki.folder / issuer
    own.with_suffix(".ext").write_text(extensions)
    request = openssl("req", "-new", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout",
                      f"{own}.key", "-subj", f"/CN={name}")
    signer = ["-signkey", f"{own}.key"] if own == issuer else ["-CA", f"{issuer}.pem", "-CAkey", f"{issuer}.key"]
    chain = openssl("x509", "-req", *signer, "-extfile", f"{own}.ext", input=request)
    if issuer.name.startswith("sub"):
        chain += issuer.with_suffix(".pem").read_bytes()
    own.with_suffix(".pem").write_bytes(chain)


@pytest.fixture(scope="module")
def pki(tmp_path_factory):
    pki = Pki(tmp_path_factory.mktemp("access") / "tls")
    for name, issuer, extensions in [
        ("ca", "ca", CA), ("server", "ca", "subjectAltName = DNS:localhost, IP:127.0.0.1"),
        ("device", "ca", "subjectAltName = DNS:d.example, URI:urn:first, URI:urn:second"), ("plain", "ca", CLIENT),
        ("sub1", "ca", CA), ("under1", "sub1", CLIENT), ("sub2", "sub1", CA), ("under2", "sub2", CLIENT),
        ("other", "other", CA), ("listed", "other", CLIENT), ("unlisted", "other", CLIENT),
    ]:
        issue(pki, name, issuer, extensions)
    (pki.folder / "store").mkdir()
    return pki


@pytest.fixture(scope="module")
def server(pki, tmp_path_factory):
    here = Directory(tmp_path_factory.mktemp("access"))
    with started(here, CONF.format(pki.folder), MENZIL_TLS_WATCH_SECONDS="1") as one:
        assert "has no effect" not in here.log()
        yield one


@pytest.fixture
def here(tmp_path):
    return Directory(tmp_path)


def connack(port, pki, name, client_id="c"):
    """The reason code for a client with that certificate, or None if the handshake fails."""
    context = ssl.create_default_context(cafile=pki.ca)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    if name:
        context.load_cert_chain(pki.folder / f"{name}.pem", pki.folder / f"{name}.key")
    with socket.create_connection(("127.0.0.1", port), 60) as plain:
        try:
            with context.wrap_socket(plain, server_hostname="localhost") as sock:
                client = rawmqtt.Client(None, None, 5, sock)
                client.send_connect(client_id, user="guest", password="guest")
                return client.connack().reason
        except (ssl.SSLError, ConnectionError, rawmqtt.Closed):
            return None


def upgrade(port, path, origin=None):
    lines = [f"GET {path} HTTP/1.1", "Host: localhost", "Upgrade: websocket", "Connection: Upgrade",
             "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==", "Sec-WebSocket-Version: 13", "Sec-WebSocket-Protocol: mqtt"]
    with socket.create_connection(("127.0.0.1", port), 60) as sock:
        sock.sendall("\r\n".join([*lines, *([f"Origin: {origin}"] if origin else []), "", ""]).encode())
        return int(sock.makefile("rb").readline().split()[1])


def test_web_mqtt_accepts_only_its_path_and_origins(server):
    own, http = server.ports["mqtt-ws"], server.ports["http"]
    assert [upgrade(own, path) for path in ("/devices", "/devices?a=b", "/ws")] == [101, 101, 404]
    for port, path in (own, "/devices"), (http, "/mqtt"):
        assert [upgrade(port, path, origin) for origin in (SITE, f"{SITE}.other", "null")] == [101, 403, 403]


def test_the_client_identifier_must_be_the_one_in_the_certificate(server, pki):
    port = server.ports["mqtt-tls"]
    assert [connack(port, pki, "device", one) for one in ("urn:second", "urn:first", "")] == [0, 0x85, 0x85]
    # As in RabbitMQ, a certificate without that name restricts nothing.
    assert connack(port, pki, "plain") == 0


def test_the_leader_checks_the_identifier_of_a_tunnelled_client(pki):
    settings = ["segment_bytes=1048576", "mqtt_tls=127.0.0.1:0", "tls_client_id_from=distinguished_name",
                f"tls_certificate={pki.folder}/server.pem", f"tls_key={pki.folder}/server.key",
                f"tls_client_ca={pki.ca}", "disabled_features=operator_policy_changes"]
    with Cluster(2, settings) as cluster:
        for node in cluster:
            port = int(node.listening["mqtt-tls"].rsplit(":", 1)[1])
            until(lambda port=port: connack(port, pki, "plain", "CN=plain") == 0)
            assert connack(port, pki, "plain", "CN=device") == 0x85
            assert "operator_policy_changes" in node.api().request("POST", "definitions", policy(1)).json["reason"]


def test_depth_limits_the_intermediate_cas_that_are_sent_or_listed(server, pki, here):
    assert connack(server.ports["mqtt-tls"], pki, "under1") is None
    here.write("cas.pem", pki.ca.read_bytes() + (pki.folder / "sub1.pem").read_bytes())
    conf = SERVER.format(pki.folder) + ("mqtt.listeners.ssl.1 = 127.0.0.1:0\nssl_options.verify = verify_peer\n"
                                        "ssl_options.cacertfile = cas.pem\nssl_options.depth = 1\n")
    with started(here, conf) as other:
        port = other.ports["mqtt-tls"]
        assert [connack(port, pki, name) for name in ("plain", "under1", "under2")] == [0, 0, None]


def test_the_trust_store_admits_exactly_its_certificates(server, pki):
    port, store = server.ports["mqtt-tls"], pki.folder / "store"
    assert [connack(port, pki, name) for name in ("listed", None)] == [None, None]
    (store / "notes").write_text("-----BEGIN CERTIFICATE-----\ndamaged")
    for name in "other", "listed":
        shutil.copy(pki.folder / f"{name}.pem", store / name)
    until(lambda: connack(port, pki, "listed") == 0)
    assert [connack(port, pki, name) for name in ("other", "unlisted", "plain")] == [0, None, 0]
    for name in "other", "listed":
        (store / name).unlink()
    until(lambda: connack(port, pki, "listed") is None)


def test_the_trust_store_needs_its_plugin_and_no_ca(pki, here):
    conf = SERVER.format(pki.folder) + "mqtt.listeners.ssl.1 = 127.0.0.1:0\ntrust_store.directory = store\n"
    here.write("enabled_plugins", "[rabbitmq_mqtt].")
    assert printed(here, conf)["tls_client_certificates"] == ""
    here.write("enabled_plugins", "[rabbitmq_mqtt,rabbitmq_management,rabbitmq_trust_store].")
    (here.path / "store").mkdir()
    shutil.copy(pki.folder / "listed.pem", here.path / "store")
    with started(here, conf) as server:
        assert [connack(server.ports["mqtt-tls"], pki, name) for name in ("listed", "plain")] == [0, None]


def test_sparkplug_namespaces_are_translated_in_both_directions(server):
    client = rawmqtt.Client.connect("127.0.0.1", server.ports["mqtt"], user="guest", password="guest")
    client.subscribe(("spBv1.0/#", 0))
    with server.connect() as connection:
        channel = connection.channel()
        queue = channel.queue_declare("", exclusive=True).method.queue
        channel.basic_publish("amq.topic", "spBv1___0.a___b", b"")
        assert client.message().topic == "spBv1.0/a___b"
        channel.queue_bind(queue, "amq.topic", "#")
        for topic, key in [("spAv10.21/a.b", "spAv10___21.a/b"), ("spCv1.0/a", "spCv1/0.a"), ("spAv1.0", "spAv1/0")]:
            client.publish(topic, qos=1)
            assert channel.basic_get(queue, auto_ack=True)[0].routing_key == key
    client.disconnect()


def test_clients_are_listed_by_host_name(server):
    name, _ = socket.getnameinfo(("127.0.0.1", 0), 0)
    with server.connect() as connection:
        connection.channel()
        until(lambda: {one["peer_host"] for one in server.api.get("connections")} == {name})
        assert server.api.get("channels")[0]["connection_details"]["peer_host"] == name


def test_mqtt_logins_and_tls_handshakes_have_their_own_timeouts(pki, here):
    conf = SERVER.format(pki.folder) + ("listeners.ssl.1 = 127.0.0.1:0\nhandshake_timeout = 3600000\n"
                                        "mqtt.login_timeout = 100\nssl_handshake_timeout = 100\n")
    with started(here, conf) as server:
        silent = [socket.create_connection(("127.0.0.1", server.ports[name]), 60) for name in ("mqtt", "amqp-tls")]
        assert [rest(sock) for sock in silent] == [b"", b""]


def test_definitions_are_downloaded(pki, here):
    definitions = {"users": [{"name": "app", "password": "example", "tags": ["administrator"]}],
                   "permissions": [{"user": "app", "vhost": "/", "configure": "", "write": "", "read": ""}]}

    def answer(_, form):
        return json.dumps(definitions) if form["token"] == "right" else (403, "")

    with web_service(pki, answer, client_ca=pki.ca) as url:
        conf = f"definitions.import_backend = https\ndefinitions.https.url = {url}/definitions?token=right\n"
        conf += (f"definitions.tls.cacertfile = {pki.ca}\ndefinitions.tls.certfile = {pki.folder}/plain.pem\n"
                 f"definitions.tls.keyfile = {pki.folder}/plain.key\n")
        for wrong, words in [(conf.replace("=right", "=secret"), "403"), (conf.replace("ca.pem", "other.pem"), "cert")]:
            here.write("rabbitmq.conf", wrong)
            done = here.run("--config", "rabbitmq.conf", **PORTS)
            assert done.returncode and words in done.stderr and "secret" not in done.stderr
            assert not (here.path / "data").exists()
        with started(here, conf) as server:
            assert [logs_in(server.ports, *one) for one in [("app", "example"), ("guest", "guest")]] == [True, False]


def policy(length):
    value = {"pattern": "^capped", "definition": {"max-length": length}}
    return {"parameters": [{"vhost": "/", "component": "operator_policy", "name": "cap", "value": value}]}


def test_only_the_control_socket_changes_operator_policies(server):
    api, here = server.api, server.here
    assert "operator_policy_changes" in api.request("POST", "definitions", policy(1)).json["reason"]
    here.write("policy.json", json.dumps(policy(1)))
    menzil("ctl", "--data-dir", here.path / "data", "import_definitions", here.path / "policy.json")
    api.post("definitions", api.get("definitions"))
    for target in "definitions", "definitions/%2F", "control/import":
        assert "operator_policy_changes" in api.request("POST", target, policy(2)).json["reason"]
    change = {"name": "cap", "operator": True} | policy(2)["parameters"][0]["value"]
    for target in "control/set-policy", "control/clear-policy":
        assert "disallow editing" in api.request("POST", target, change).json["reason"]
    assert api.get("operator-policies/%2F/cap")["definition"] == {"max-length": 1}


@pytest.mark.parametrize("vhost", ["/", "new"])
def test_imports_obey_disabled_features_and_password_rules(server, vhost):
    own = {"vhost": vhost, "name": "x", "durable": True}
    for section, entry, words in [("queues", own | {"arguments": {"x-queue-type": "quorum"}}, "quorum_queues"),
                                  ("exchanges", own | {"type": "x-local-random"}, "local_random_exchanges"),
                                  ("users", {"name": "x", "password": "short"}, "password length is 6")]:
        answer = server.api.request("POST", "definitions", {"vhosts": [{"name": vhost}], section: [entry]})
        assert answer.status == 400 and words in answer.json["reason"]
    assert [one["name"] for one in server.api.get("vhosts")] == ["/"]


def test_keys_of_amqp_1_shovels_and_stomp_become_settings(here):
    keys = {
        "deprecated_features.permit.amqp_address_v1 = true": ("amqp1_address_v1", True),
        "deprecated_features.permit.amqp_filter_set_bug = false": ("amqp1_bare_filters", False),
        "shovel.topology.predeclared = true": ("shovel_predeclared", True),
        "stomp.default_topic_exchange = events": ("stomp_exchange", "events"),
        "stomp.default_nack_requeue = false": ("stomp_nack_requeue", False),
        "stomp.ssl_cert_login = true": ("stomp_certificate_login", True),
        "stomp.implicit_connect = true": ("stomp_implicit_connect", True),
        "stomp.hide_server_info = true": ("stomp_hide_server", True),
        "stomp.max_frame_size_unauthenticated = 2048": ("stomp_initial_frame_max", "2 KiB"),
        "stomp.login_timeout = 2500": ("stomp_login_timeout_seconds", 3),
        "stomp.default_user = app": ("stomp_anonymous", "never"),
        "stomp.proxy_protocol = true\nweb_stomp.proxy_protocol = true":
            ("proxy_listeners", ["stomp", "stomp_tls", "stomp_ws", "stomp_wss"]),
        "stomp.listeners.ssl.1 = 61614\nssl_options.certfile = a.pem": ("stomp_tls", "*:61614"),
        "web_stomp.ws_path = /stomp": ("stomp_ws_path", "/stomp"),
        "web_stomp.use_http_auth = true": ("stomp_ws_http_auth", True),
        "web_stomp.max_connections = 5": ("protocol_connections_max", ["stomp_ws=5"]),
        "web_stomp.tcp.ip = 127.0.0.2": ("stomp_ws", "127.0.0.2:15674"),
        "web_stomp.ssl.port = 15673": ("stomp_wss", "*:15673"),
        "web_stomp.ssl.certfile = b.pem": ("tls_listeners", {"stomp_wss": {"certificate": "b.pem", "key": "b.pem"}}),
    }
    settings = printed(here, "\n".join(keys))
    assert [(name, settings[name]) for name, _ in keys.values()] == list(keys.values())


@pytest.mark.parametrize("lines, words", [
    ("mqtt.ssl_cert_client_id_from = subject_alternative_name\nmqtt.ssl_cert_login_san_type = url", "TYPE:INDEX"),
    ("definitions.import_backend = https", "set definitions.https.url"),
    ("trust_store.providers.1 = http", "put them in trust_store.directory"),
    ("web_mqtt.allow_origins = https://a.example", "web_mqtt.allow_origins.1 = ORIGIN"),
    ("default_permissions.raed = ^x", "unknown key"),
    ("default_limits.vhosts.1.max_queue = 1", "unknown key"),
    ("default_policies.operator.a.max_lenght = 1", "unknown key"),
    ("stomp.defualt_user = app", "unknown key"),
    ("management.path_prefix = /api", "hide the API"),
])
def test_a_bad_key_is_named_with_its_line(here, lines, words):
    here.write("rabbitmq.conf", lines)
    done = here.run("--config", "rabbitmq.conf", "--print-config")
    assert done.returncode and "rabbitmq.conf:1: " in done.stderr and words in done.stderr


def test_print_config_checks_regular_expressions(here):
    here.write("rabbitmq.conf", "default_users.a.vhost_pattern = *")
    done = here.run("--config", "rabbitmq.conf", "--print-config")
    assert done.returncode and 'default_users.a: "*" is not a valid regular expression' in done.stderr


def test_the_user_name_selects_another_virtual_host_than_mqtt_vhost(tmp_path):
    with started(Directory(tmp_path), "mqtt.vhost = iot\nmqtt.listeners.tcp.1 = 127.0.0.1:0\n") as server:
        server.api.put("vhosts/closed", {})
        server.api.put("users/ada", {"password": "pw", "tags": ""})
        for vhost in "iot", "%2F":
            server.api.put(f"permissions/{vhost}/ada", {"configure": ".*", "write": ".*", "read": ".*"})
        port = server.ports["mqtt"]
        clients = [connect(port, user=user) for user in ("ada", "/:ada")]
        until(lambda: sorted(one["vhost"] for one in server.api.get("connections")) == ["/", "iot"])
        assert not is_admitted(port, "closed:ada")
        for client in clients:
            client.disconnect()
