"""Presence events and alerts under $SYS: their content, who receives them, and that nobody can forge them."""

import json

import pytest

import rawmqtt
import rawresp
from mqtt_node import node as stopped_node, puback  # noqa: F401
from support.http_subscriptions import PUBLISH, Subscription
from support.killed_node import node  # noqa: F401
from support.links import Site
from support.polling import until
from support.real_mosquitto import password_file
from support.system_events import GUEST, PRESENCE, changes, event, subscribed

SETTINGS = {"mqtt_presence": "true", "mqtt_sys_interval_seconds": 0}
NOT_AUTHORIZED, SHARED_NOT_SUPPORTED = 0x87, 0x9E


def add_user(api, name, tags="", read=".*"):
    api.put(f"users/{name}", {"password": "pw", "tags": tags})
    permit(api, name, read)
    return {"user": name, "password": "pw"}


def permit(api, name, read):
    subscribing = r"^mqtt-subscription-|^amq\.topic$"
    api.put(f"permissions/%2F/{name}", {"configure": ".*", "write": ".*", "read": f"{subscribing}|{read}"})


def with_rules(node, folder, granted):
    """A node on which everybody may read `$SYS/#`. It has two MQTT-only users, and `backend` has a further rule."""
    (folder / "acl").write_text(f"pattern read $SYS/#\nuser backend\ntopic read {granted}\n")
    passwords = password_file(folder / "passwords", backend="pw", device="pw")
    return node(**SETTINGS, mqtt_acl_file=folder / "acl", mqtt_password_file=passwords, mqtt_anonymous="always")


def test_presence_is_off_by_default(node):
    menzil = node()
    watcher = subscribed(menzil.mqtt(**GUEST), PRESENCE)
    menzil.mqtt("fridge").disconnect()
    watcher.silence()


def test_each_departure_has_its_reason_and_a_takeover_keeps_the_order(node):
    menzil = node(**SETTINGS)
    api, watcher = menzil.api(), subscribed(menzil.mqtt(**GUEST), PRESENCE)
    login = add_user(api, "ada")
    for reason, end in [("normal", rawmqtt.Client.disconnect), ("tcp_closed", rawmqtt.Client.abort),
                        ("protocol_error", lambda client: client.send(0)),
                        ("kicked", lambda _: api.delete("mqtt/sessions/%2F/fridge")),
                        ("kicked", lambda _: api.delete("connections/username/ada")),
                        ("not_authorized", lambda client: client.publish("$SYS/x", qos=1, wait=False)),
                        ("not_authorized", lambda _: api.delete("users/ada"))]:
        client = menzil.mqtt("fridge", **login)
        assert client.ping()
        end(client)
        assert changes(watcher, "fridge", 2) == ["connected", reason]
    clients = [menzil.mqtt("fridge", clean=False), menzil.mqtt("fridge", clean=False),
               menzil.mqtt("fridge", keep_alive=1)]
    assert changes(watcher, "fridge", 2 * len(clients)) == [
        "connected", "takenover", "connected", "discarded", "connected", "keepalive_timeout"]


def test_only_mqtt_clients_are_reported_and_an_identifier_is_one_level(node):
    menzil = node(**SETTINGS, resp="127.0.0.1:0")
    watcher = subscribed(menzil.mqtt(**GUEST), "$SYS/brokers/+/clients/+/disconnected")
    redis = rawresp.Client(menzil.place("resp"))
    redis.call("PUBLISH", "t", "x")
    redis.close()
    menzil.api().post(PUBLISH, {"topic": "t", "payload": ""})
    until(lambda: len(menzil.api().get("connections")) == 1)
    menzil.mqtt('a/+#%"é', **GUEST).abort()
    message = watcher.message()
    assert message.topic.endswith('/clients/a%2F%2B%23%25"é/disconnected')
    fields = json.loads(message.payload)
    assert fields.pop("ts") == fields.pop("disconnected_at") > 1e12
    assert fields == {"clientid": 'a/+#%"é', "username": "guest", "ipaddress": "127.0.0.1", "reason": "tcp_closed"}


def test_presence_needs_the_monitoring_tag_or_a_rule_that_names_it(node, tmp_path):
    menzil = with_rules(node, tmp_path, "$SYS/brokers/+/clients/fridge/+")
    api = menzil.api()
    logins = [add_user(api, "root", "administrator"), {"user": "backend", "password": "pw"},
              add_user(api, "ops", "monitoring"), add_user(api, "app", "management"),
              {"user": "device", "password": "pw"}, {}]
    root, backend, ops, *others = [subscribed(menzil.mqtt(**login), "$SYS/#") for login in logins]
    others.append(subscribed(menzil.mqtt(level=5, **GUEST), "$share/g/$SYS/#"))
    assert others[-1].subscribe((f"$share/g/{PRESENCE}", 0)) == [SHARED_NOT_SUPPORTED]
    viewers = [Subscription(menzil.api(user, "pw"), "$SYS/+/+/+/fridge/#") for user in ("ops", "app")]
    fridge = menzil.mqtt("fridge")
    assert event(backend)["clientid"] == "fridge"
    assert changes(root, "fridge", 1) == changes(ops, "fridge", 1) == ["connected"]
    assert [len(json.loads(viewer.poll().body)["messages"]) for viewer in viewers] == [1, 0]
    api.put("users/ops", {"tags": "management", "password": "pw"})
    api.put("users/root", {"tags": "administrator", "password": "rotated"})
    fridge.disconnect()
    assert changes(root, "fridge", 1) == ["normal"]
    for client in ops, *others:
        client.silence()


def test_a_client_identifier_in_a_pattern_grants_no_events(node, tmp_path):
    menzil = with_rules(node, tmp_path, "$SYS/brokers/#\npattern read $SYS/%c/#")
    backend = subscribed(menzil.mqtt("$SYS", user="backend", password="pw"), PRESENCE)
    device = subscribed(menzil.mqtt("brokers", user="device", password="pw"), PRESENCE)
    menzil.mqtt("fridge").disconnect()
    assert changes(backend, "fridge", 2) == ["connected", "normal"]
    device.silence()


def test_an_alert_needs_read_permission_when_it_is_published(node, tmp_path):
    menzil = with_rules(node, tmp_path, "$SYS/alerts/#")
    api, site = menzil.api(), Site(menzil)
    logins = [{"user": "backend", "password": "pw"}, add_user(api, "ada", read="^jobs$"),
              add_user(api, "bob", "management", "^other$"), {"user": "device", "password": "pw"}, {}]
    backend, ada, *others = [subscribed(menzil.mqtt(**login), "$SYS/alerts/+/jobs") for login in logins]
    site.declare("jobs")
    api.put("policies/%2F/p", {"pattern": "", "definition": {"alert-min-consumers": 1, "alert-after": 0}})
    firing = event(ada)
    assert (firing["status"], firing["kind"]) == ("firing", "consumer_threshold") and event(backend) == firing
    permit(api, "ada", "^other$")
    api.delete("policies/%2F/p")
    resolved = event(backend)
    assert (resolved["status"], resolved["key"]) == ("resolved", firing["key"])
    for client in ada, *others:
        client.silence()


@pytest.mark.parametrize("topic", ["$SYS/alerts/alarm/disk", "$SYS/brokers/n/clients/c/connected"])
def test_no_route_forges_an_event(node, topic):
    hub = node()
    bridge = f"""[[mqtt_bridges]]
        name = "up"
        address = "{hub.host}:{hub.mqtt_port}"
        topic = '# in 1 $SYS/ ""'
        notification_topic = "{topic}/state"
        notifications_local_only = true"""
    menzil = node(bridge, **SETTINGS, mqtt_dollar_topics="true", resp="127.0.0.1:0")
    api, site, key = menzil.api(), Site(menzil), topic.replace("/", ".")
    watcher = subscribed(menzil.mqtt(**GUEST), f"{topic}/#")
    assert puback(menzil.mqtt(level=5, **GUEST), topic) == NOT_AUTHORIZED
    assert menzil.knock(will=(topic, "will", 0, False), **GUEST).reason == NOT_AUTHORIZED
    assert isinstance(rawresp.Client(menzil.place("resp")).call("PUBLISH", topic, "x"), rawresp.Error)
    assert api.request("POST", PUBLISH, {"topic": topic, "payload": ""}).status == 401

    site.declare("arrived", exchange="amq.topic", key=key)
    site.declare("dying", {"x-message-ttl": 0, "x-dead-letter-exchange": "amq.topic", "x-dead-letter-routing-key": key})
    site.declare("moving")
    site.shovel(src_queue="moving", dest_exchange="amq.topic", dest_exchange_key=key)
    site.call("exchange.bind", source="amq.fanout", destination="amq.topic")
    for exchange, routing_key in ("amq.topic", key), ("amq.fanout", key), ("", "dying"), ("", "moving"):
        site.publish(routing_key, [b"x"], exchange)
    api.post("exchanges/%2F/amq.topic/publish",
             {"routing_key": key, "payload": "", "payload_encoding": "string", "properties": {}})
    site.take("arrived", 5)

    until(lambda: api.get("mqtt/bridges")[0]["state"] == "running")
    renamed = subscribed(menzil.mqtt(**GUEST), topic.replace("$SYS", "$SYS/remote"))
    hub.mqtt().publish(topic.removeprefix("$SYS/"), b"bridged", 1, retain=True)
    assert renamed.payloads(1) == [b"bridged"]
    watcher.silence()
