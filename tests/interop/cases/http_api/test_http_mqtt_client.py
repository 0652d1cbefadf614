"""The topic tree, and publishing and subscribing as an MQTT client, over HTTP and with `menzil ctl`."""

import json
import subprocess

import pytest

import rawmqtt
from cluster import Cluster
from command_line import Ctl, binary
from management import Api, Refused, message, path
from mqtt_node import node, puback  # noqa: F401
from support.cluster_api import ask, done
from support.http_subscriptions import PUBLISH, SUBSCRIPTIONS, TREE, Subscription, topics
from support.links import ALL
from support.polling import until
from test_catalog import ADA


def sessions(api):
    return [one["client_id"] for one in done(api, "GET", "mqtt/sessions/%2F") if one["client_id"].startswith("menzil")]


def add_ada(api):
    done(api, "PUT", "users/ada", {"password": ADA["password"], "tags": "management"})
    done(api, "PUT", "permissions/%2F/ada", ALL)
    return api.as_user(**ADA)


def test_the_tree_lists_each_level_with_its_counts(node):
    menzil = node(mqtt_control_characters="true", mqtt_dollar_topics="true")
    api, client, ctl = menzil.api(), menzil.mqtt(), Ctl(menzil)
    names = ["", "a", "a\1", "a!", "ab", "ü"]
    stored = {f"{x}/{y}" for x in names for y in names} | {"a", "a/a/a", "$x", "/", "z/\x1b[2J"}
    stored |= {f"d/{number}/{kind}" for number in range(450) for kind in "xyz"}
    for start in range(0, len(stored), 500):
        client.publish_all([(topic, topic.encode()) for topic in sorted(stored)[start:start + 500]], retain=True)

    def levels(prefix):
        page = {"next": ""}
        while page["next"] is not None:
            page = api.get(TREE, prefix=prefix, after=page["next"], truncate=100)
            assert len(page["items"]) <= 100
            yield from page["items"]

    for prefix in ["", "d/", "d/449/", "a/a/", "none/", *(f"{name}/" for name in names)]:
        below = [topic.removeprefix(prefix) for topic in stored if topic.startswith(prefix)]
        expected = [(name, prefix + name if name in below else None, sum(one.startswith(f"{name}/") for one in below))
                    for name in sorted({one.split("/")[0] for one in below}, key=str.encode)]
        assert [(one["name"], one["retained"] and one["retained"]["content"]["payload"], one["topics_below"])
                for one in levels(prefix)] == expected, prefix
    for wrong in {"prefix": "a"}, {"after": "a"}, {"prefix": "a\0/"}, {"truncate": 1 << 21}:
        assert api.request("GET", TREE, **wrong).status == 400

    assert "d/ (1350 topics)" in ctl("mqtt_tree", "--depth", 1).splitlines()
    assert ctl("mqtt_tree", "a").splitlines()[:3] == ['"" = a/', "a/ (1 topic) = a/a", "  a = a/a/a"]
    assert ctl("mqtt_tree", "z") == "\\u{1b}[2J = z/\\u{1b}[2J\n"
    assert len(ctl("mqtt_tree", "d", "--depth", 1, "--formatter", "json").splitlines()) == 450


def test_a_publish_reaches_clients_and_is_on_disk_when_it_is_answered(node):
    menzil = node()
    api, client, ctl = menzil.api(), menzil.mqtt("device", 5), Ctl(menzil)
    client.subscribe(("t/#", 2))
    pairs = [{"name": "k", "value": "1"}, {"name": "k", "value": "2"}]
    for qos, routed in enumerate([None, True, True]):
        assert api.post(PUBLISH, {"topic": "t/1", "payload": "é", "qos": qos, "user_properties": pairs}) == {
            "routed": routed}
        got = client.message(finish=True)
        assert (got.topic, got.payload.decode(), got.qos) == ("t/1", "é", qos)
        assert got.properties == b"".join(b"\x26" + rawmqtt.text("k") + rawmqtt.text(value) for value in "12")
    large = "0123456789" * 100_000
    ctl("mqtt_publish", "t/2", "-", input=large)
    assert client.payloads(1) == [large.encode()]
    assert "no subscription" in ctl("mqtt_publish", "other", "-4.5")
    for field, value in [("topic", "a/#"), ("topic", ""), ("topic", "a\n"), ("topic", "a" * 70_000), ("qos", 3),
                         ("payload_encoding", "base64"), ("user_properties", [{"name": "\0", "value": ""}])]:
        answer = api.request("POST", PUBLISH, {"topic": "t", "payload": "!", field: value})
        assert answer.status == 400 and answer.json["reason"].startswith(field.removesuffix("_encoding"))
    assert api.request("POST", PUBLISH, {"topic": "$SYS/x", "payload": ""}).status == 401
    assert sessions(api) == []

    with menzil.killed_behind_a_slow_disk():
        ctl("mqtt_publish", "kept", "1", "--retain", "--qos", 0)
    assert ctl("mqtt_tree") == "kept = 1\n"
    api = menzil.api()
    api.put("watermarks", {"memory_high_watermark": 0})
    until(lambda: api.request("POST", PUBLISH, {"topic": "t", "payload": ""}).status == 503)
    ctl("mqtt_publish", "kept", "", "--retain")
    assert ctl("mqtt_tree") == ""


def test_a_subscription_is_bounded_counts_its_drops_and_leaves_nothing(node):
    menzil = node()
    api, client = menzil.api(), menzil.mqtt("device", 5)
    client.publish("t/old", b"\xff", 1, retain=True)
    subscription, later = Subscription(api, "t/#", "end"), Subscription(api, "#", retained=False, truncate=2)
    client.publish("t/new", b"12345", 2, properties=b"\x26" + rawmqtt.text("k") + rawmqtt.text("v"))
    api.post("exchanges/%2F/amq.topic/publish", message("t.amqp", "a"))
    old, new, amqp = subscription.through("t/amqp")
    assert (old["retain"], old["content"]) == (True, {"payload": "/w==", "payload_encoding": "base64"})
    assert (new["retain"], new["qos"], new["user_properties"]) == (False, 2, [{"name": "k", "value": "v"}])
    assert amqp["content"]["payload"] == "a"
    assert [(one["content"]["payload"], one["payload_bytes"]) for one in later.through("t/amqp")] == [
        ("12", 5), ("a", 1)]

    client.publish_all([(f"t/{number}", b"x" * 100_000) for number in range(100)] + [("end", b"")])
    kept = subscription.through("end")
    assert subscription.dropped > 0 and len(kept) + subscription.dropped == 101
    assert topics(kept)[-2:] == ["t/99", "end"]

    for filters in [], ["a/#/b"], ["$share/g/t"], ["t"] * 17:
        assert api.request("POST", SUBSCRIPTIONS, {"filters": filters}).status == 400
    more = [Subscription(api, "t") for _ in range(6)]
    assert "8 subscriptions" in api.request("POST", SUBSCRIPTIONS, {"filters": ["t"]}).json["reason"]
    for one in subscription, later, *more:
        api.delete(one.at)
    assert subscription.poll().status == 404

    command = [binary(), "ctl", "--data-dir", menzil.data, "mqtt_subscribe", "t/#", "--formatter", "json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as reader:
        assert json.loads(reader.stdout.readline())["topic"] == "t/old"
        reader.terminate()
    assert reader.returncode == 0
    owner = Api(menzil.data / "menzil.sock", user=None)
    for one in [Subscription(owner, "t") for _ in range(8)]:
        owner.delete(one.at)
    client.publish("u", b"a\n\x1b", 1, retain=True)
    assert Ctl(menzil)("-q", "mqtt_subscribe", "u", "--count", 1) == "u\ta\\n\\u{1b}\n"


def test_the_permissions_are_those_of_the_users_mqtt_client(node):
    menzil = node()
    api = menzil.api()
    ada, outcomes = add_ada(api), set()

    def compare():
        client = menzil.mqtt("ada-1", 5, **ADA)
        for topic in "a/1", "b/1", "ada/1":
            published = ada.request("POST", PUBLISH, {"topic": topic, "payload": ""})
            assert published.status == (401 if puback(client, topic) == 0x87 else 200), published
            outcomes.add(("publish", published.status))
        for one in "a/1", "b/1", "#":
            subscribed = ada.request("POST", SUBSCRIPTIONS, {"filters": [one]})
            assert subscribed.status == (401 if client.subscribe((one, 0)) == [0x87] else 200), subscribed
            outcomes.add(("subscribe", subscribed.status))
            if subscribed.status == 200:
                ada.delete(f"{SUBSCRIPTIONS}/{subscribed.json['id']}")
        client.disconnect()

    for right in *ALL, None:
        api.put("permissions/%2F/ada", ALL | ({right: "^$"} if right else {}))
        compare()
    api.put("topic-permissions/%2F/ada", {"exchange": "amq.topic", "write": "^{username}\\.", "read": "^a\\."})
    compare()
    api.delete("topic-permissions/%2F/ada")

    rule = '[[mqtt_topics]]\nfilter = "{}"\naccess = "{}"\n'.format
    subscription = Subscription(ada, "#")

    def publish(*names):
        for name in names:
            Ctl(menzil)("mqtt_publish", name, "")

    publish("b/before")
    menzil.reload(rule("a/#", "read") + rule("{username}/#", "write"))
    compare()
    publish("b/after", "a/end")
    assert topics(subscription.through("a/end")) == ["a/end"]
    menzil.reload("")
    until(lambda: publish("b/again") or "b/again" in topics(subscription.poll().json["messages"]))
    assert len(outcomes) == 4

    assert subscription.poll(api).status == 404
    token = {"Authorization": "Bearer " + api.post("login", {"username": "ada", "password": ADA["password"]})[
        "token"]["value"]}
    assert subscription.poll(headers=token).status == 200
    api.delete("login", headers=token)
    assert subscription.poll(headers=token).status == 401
    publish("a/secret")
    api.put("topic-permissions/%2F/ada", {"exchange": "amq.topic", "write": "", "read": "^b"})
    assert "topic permission read" in subscription.poll().json["reason"]
    assert subscription.poll().status == 404
    subscription = Subscription(ada, "b")
    api.delete("users/ada")
    assert subscription.poll().status == 401
    api.delete("permissions/%2F/guest")
    with pytest.raises(Refused, match="no permissions in this virtual host"):
        api.post(PUBLISH, {"topic": "t", "payload": ""})


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3) as nodes:
        nodes.wait_until_replicated()
        yield nodes


def test_any_node_shows_drains_and_revives_every_other(cluster):
    own, second, third = cluster
    api = own.api()
    until(lambda: all(one["usage"] for one in own.status()["nodes"]))
    for one in own.status()["nodes"]:
        assert 0 < one["usage"]["mem_used"] < one["usage"]["mem_limit"] and one["usage"]["disk_free"] > 0
    assert own.ctl("cluster_status").count("iB), free disk space: ") == 3

    def maintenance(member):
        return path("nodes", member.name, "maintenance")

    done(api, "PUT", maintenance(second), {})
    assert [done(one.api(), "GET", "maintenance")["being_drained"] for one in cluster] == [False, True, False]
    assert done(third.api(), "GET", maintenance(second))["being_drained"]
    cluster.wait_for(lambda all: all[2]["nodes"][1]["being_drained"], "the drain to be known")
    assert ask(api, "PUT", maintenance(third), {}).json["error"] == "quorum_critical"
    assert ask(api, "PUT", "nodes/nobody/maintenance", {}).status == 404
    done(third.api(), "DELETE", maintenance(second))
    assert [done(api, "GET", maintenance(one))["being_drained"] for one in cluster] == [False] * 3
    cluster.wait_for(lambda all: not any(one["being_drained"] for each in all for one in each["nodes"]), "the revival")


def test_a_follower_publishes_and_subscribes_and_a_change_of_leader_leaves_no_session(cluster):
    cluster.wait_until_replicated()
    entry, successor = cluster.followers()
    api = entry.api()
    ada = add_ada(api)
    done(api, "PUT", "topic-permissions/%2F/ada", {"exchange": "amq.topic", "write": "^a", "read": "^a"})
    assert ask(ada, "POST", PUBLISH, {"topic": "b", "payload": ""}).status == 401
    assert ask(ada, "POST", SUBSCRIPTIONS, {"filters": ["b"]}).status == 401
    subscription = Subscription(ada, "a/#")
    done(ada, "POST", PUBLISH, {"topic": "a/1", "payload": "1", "retain": True})
    assert topics(subscription.through("a/1")) == ["a/1"]

    entry.ctl("move_leader", successor.name)
    assert cluster.leader() is successor
    assert subscription.poll().status == 404
    until(lambda: sessions(api) == [])
    subscription = Subscription(ada, "a/#")
    assert topics(subscription.through("a/1")) == ["a/1"]

    successor.kill()
    until(lambda: subscription.poll().status == 404)
    until(lambda: sessions(api) == [])
    assert done(api, "GET", TREE)["items"][0]["topics_below"] == 1
    until(lambda: f"Node: {successor.name}, memory: unknown, free disk space: unknown" in entry.ctl("cluster_status"))
    assert api.request("PUT", path("nodes", successor.name, "maintenance")).status == 503
