"""Alerts reach `alert_url`, and users list and silence them. tests/soak/test_alert_storms.py has the long cases."""

import contextlib
import json
import time

import pytest
from cluster import Cluster
from command_line import NO_PORTS, menzil
from management import path
from mqtt_node import node  # noqa: F401
from support.alert_receiver import (
    COLLECTION,
    PAUSED,
    RULE,
    SECRET,
    listed,
    pause_queue,
    receiver,  # noqa: F401
    send_reading,
)
from support.backups import Directory, Servers, is_healthy, uploaded
from support.collection_files import restore
from support.doctor_repairs import clears, follow
from support.http_receiver import response
from support.polling import until
from support.system_events import GUEST, event, subscribed
from test_access import rabbit_hash
from test_backup import following

WARM = f"{COLLECTION}:warm:cold/"
DEAD = {"name": "dead", "silent_seconds": 1}


def test_findings_beyond_the_tenth_start_and_end(node, receiver):
    broker = node(alert_url=receiver.url)
    api = broker.api()
    for name in ["jobs", *range(11)]:
        pause_queue(api, name)
    until(lambda: len({alert["key"] for alert in receiver.alerts("vhost:/:queue")}) == 12, pause=0.2)
    start = receiver.wait(PAUSED)
    assert f"WARNING {PAUSED}\n" in menzil("alerts", "--data-dir", broker.data)
    follow(start["fix"], broker.data)
    end = receiver.wait(PAUSED, "resolved")
    assert start["since"] == end["since"] < end["ended"]
    assert {alert["key"] for alert in receiver.alerts("vhost:/:queue", "resolved")} == {PAUSED}
    assert PAUSED not in listed(api)


def test_beyond_a_hundred_alerts_new_objects_are_named_and_ends_are_sent(node, receiver):
    api = node(alert_url=receiver.url).api()
    queues = [{"name": f"q{number}", "durable": True, "auto_delete": False, "arguments": {}} for number in range(115)]
    api.post("definitions/%2F", {"queues": queues})
    api.put("policies/%2F/all", {"pattern": "", "definition": {"alert-min-consumers": 1, "alert-after": 0}})
    summary = receiver.wait("vhost:/:other:other-objects")["key"]
    deleted = receiver.wait("vhost:/:queue")["object"]
    api.delete(f"queues/%2F/{deleted}")
    api.put("queues/%2F/billing", {"durable": True})
    until(lambda: "billing" in receiver.wait(summary)["text"], pause=0.2)
    assert "billing" not in listed(add_user(api, "management"))[summary]["text"]
    receiver.wait("vhost:/:queue", "resolved")
    assert {alert["object"] for alert in receiver.alerts("vhost:/:queue", "resolved")} == {deleted}


def test_a_refused_alert_is_kept_and_blocks_no_others(node, receiver):
    receiver.status = lambda request: 422 if b"cold/bad" in request.body else 200
    api = node(alert_url=receiver.url).api()
    api.put("ingest-rules/%2F/readings", RULE)
    for device in "bad", "good":
        send_reading(api, device, 12)
    receiver.wait(f"{WARM}good")
    receiver.status = lambda _: 200
    receiver.wait(f"{WARM}bad")


@pytest.mark.parametrize("answer", [None, 404, response(429, "Retry-After: 300")], ids=["closed", "404", "429"])
def test_no_kind_of_failure_of_one_alert_blocks_the_next(node, receiver, answer):
    receiver.status = lambda request: answer if b"cold/bad" in request.body else 200
    api = node(alert_url=receiver.url).api()
    api.put("ingest-rules/%2F/readings", RULE)
    send_reading(api, "bad", 12)
    until(lambda: any(b"cold/bad" in request.body for request in receiver.requests))
    send_reading(api, "good", 12)
    receiver.wait(f"{WARM}good")


def test_an_alert_overtakes_a_storm_of_its_collection(node, receiver):
    """The receiver refuses the storm, which therefore never ends."""
    receiver.status = lambda request: 503 if b":frozen" in request.body and b":warm:" not in request.body else 200
    broker = node(alert_url=receiver.url)
    api = broker.api()
    frozen = {"name": "frozen", "field": "celsius", "below": 0}
    api.put("ingest-rules/%2F/readings", RULE | {"alerts": [*RULE["alerts"], frozen]})
    client = broker.mqtt("fleet")
    for device in range(3500):
        client.publish(f"cold/{device}", b'{"celsius": -4}', int(device % 100 == 99))
    send_reading(api, "fridge", 12)
    receiver.wait(f"{WARM}fridge")


@pytest.mark.parametrize("loss", ["collection", "vhost", "file"])
def test_an_alert_whose_state_is_lost_ends_after_a_restart(node, receiver, loss):
    broker = node(alert_url=receiver.url)
    api = broker.api()
    api.put("vhosts/shop")
    api.put("permissions/shop/guest", {"read": ".*", "configure": ".*", "write": ".*"})
    api.put("ingest-rules/shop/readings", RULE)
    api.post("mqtt/publish/shop", {"topic": "cold/" + "a" * 300, "payload": '{"celsius": 12}', "qos": 1})
    start = receiver.wait("vhost:shop:collection:readings:warm")
    receiver.status = lambda _: 503
    if loss == "collection":
        api.delete("ingest-rules/shop/readings")
        api.delete("collections/shop/readings")
    elif loss == "vhost":
        api.delete("vhosts/shop")
    broker.stop()
    if loss == "file":
        [file] = broker.data.glob("collections/*shop*")
        file.unlink()
        menzil("journal", "repair", broker.data)
    receiver.status = lambda _: 200
    broker.start()
    end = receiver.wait(start["key"], "resolved")
    assert all(end[field] == start[field] for field in ("since", "vhost", "object", "name", "topic", "field"))


def test_a_restore_ends_only_the_alerts_that_it_has_lost(node, receiver, tmp_path):
    broker = node(alert_url=receiver.url)
    api = broker.api()
    api.put("ingest-rules/%2F/readings", RULE | {"alerts": [*RULE["alerts"], DEAD]})
    with following(broker, tmp_path / "backup") as backup:
        send_reading(api, "a", 12)
        receiver.wait(f"{COLLECTION}:dead")
        receiver.status = lambda _: 503
        api.put("ingest-rules/%2F/readings", RULE)
        broker.stop()
        backup.wait(120)
    receiver.status = lambda _: 200
    restore(broker, tmp_path / "backup", "restored")
    receiver.wait(f"{COLLECTION}:dead", "resolved")
    assert receiver.alerts(WARM) and not receiver.alerts(WARM, "resolved")


@pytest.mark.parametrize("had_url", [False, True])
def test_a_new_receiver_gets_what_is_firing(node, receiver, had_url):
    broker = node(alert_url=f"{receiver.url}/old") if had_url else node()
    api = broker.api()
    api.put("ingest-rules/%2F/readings", RULE)
    send_reading(api, "a", 12)
    pause_queue(api)
    keys = PAUSED, f"{WARM}a"
    until(lambda: all(receiver.alerts(key) if had_url else listed(api, key) for key in keys), pause=0.2)
    broker.stop()
    receiver.accepted.clear()
    broker.settings += ["--set", f"alert_url={receiver.url}"]
    broker.start()
    for key in keys:
        receiver.wait(key)


def test_a_silenced_start_follows_an_end_that_outlasts_the_silence(node, receiver):
    api = node(alert_url=receiver.url).api()
    api.put("ingest-rules/%2F/readings", RULE)
    send_reading(api, "a", 12)
    receiver.wait(WARM)
    silence = path("alerts", "silences", COLLECTION)
    api.put(silence, {"seconds": 3600})
    receiver.status = lambda _: 503
    for celsius in 4, 15:
        send_reading(api, "a", celsius)
    until(lambda: sum(b"resolved" in request.body for request in receiver.requests) >= 2)
    api.delete(silence)
    receiver.status = lambda _: 200
    until(lambda: receiver.alerts(WARM)[-1]["peak"] == 15, pause=0.2)


def test_a_change_supersedes_a_refused_repeat(node, receiver):
    broker = node(alert_url=receiver.url)
    api = broker.api()
    api.put("ingest-rules/%2F/readings", RULE)
    send_reading(api, "a", 12)
    receiver.wait(WARM)
    broker.stop()
    receiver.status = lambda request: 409 if b"cold/a" in request.body and b'"resolved"' not in request.body else 200
    receiver.requests.clear()
    broker.start()
    until(lambda: any(b"cold/a" in request.body for request in receiver.requests))
    send_reading(broker.api(), "a", 4)
    receiver.wait(WARM, "resolved")


def test_a_silence_keeps_the_waiting_start_of_an_earlier_excursion(node, receiver):
    receiver.status = lambda _: 503
    api = node(alert_url=receiver.url).api()
    refused_excursion(api, receiver)
    api.put("alerts/silences/vhost:%2F", {"seconds": 600})
    receiver.status = lambda _: 200
    receiver.wait(WARM, "resolved")
    assert [alert["status"] for alert in receiver.alerts(WARM)] == ["firing", "resolved"]


def test_a_replaced_server_holds_alerts_until_a_client_publishes(receiver, tmp_path):
    with contextlib.ExitStack() as stack:
        servers, store = Servers(stack), Directory(tmp_path / "store")
        receiver.status = lambda _: 503
        old = servers.start(store, alert_url=receiver.url, node_name="old")
        old.api().put("ingest-rules/%2F/readings", RULE)
        send_reading(old.api(), "a", 12)
        new = servers.standby(backup_url=store.url).follow(store.url)
        until(lambda: any(b"cold/a" in request.body for request in receiver.requests))
        uploaded(old)
        new.catch_up()
        old.kill()
        new.promote()
        send_reading(new.api(), "a", 4)
        uploaded(new)
        receiver.status = lambda _: 200
        old.start()
        receiver.wait("node:old:backup_replaced")
        assert not receiver.alerts("vhost:")
        # An unroutable message is not stored, so the backups do not show it.
        old.api().post("mqtt/publish/%2F", {"topic": "other", "payload": "", "qos": 0})
        receiver.wait(WARM)
        old.stop()
        receiver.wait("node:old:backup_replaced", "resolved")


def test_a_node_without_the_url_is_reported_and_sends_through_another(receiver):
    with Cluster(1, [f"alert_url={receiver.url}"]) as cluster:
        first = cluster.leader()
        cluster.settings = []
        second = cluster.join()
        assert receiver.wait(f"node:{first.name}:alert_delivery")["object"] == second.name
        cluster.wait_until_replicated()
        second.ctl("move_leader", second.name)
        receiver.status = lambda _: 503
        refused_excursion(second.api(), receiver)
        assert "503" in second.run("alerts", "test", "--data-dir", second.data, code=1)
        receiver.status = lambda _: 200
        assert {receiver.wait(WARM, status)["node"] for status in ("firing", "resolved")} == {second.name}


def test_a_node_without_the_url_tries_each_node_that_has_one(receiver):
    receiver.status = lambda request: 404 if "wrong" in request.line else 200
    with Cluster(1) as cluster:
        first = cluster.leader()
        for url in receiver.url + "wrong", receiver.url:
            cluster.settings = [f"alert_url={url}"]
            cluster.join()
        first.api().put("ingest-rules/%2F/readings", RULE)
        send_reading(first.api(), "a", 12)
        assert receiver.wait(WARM)["node"] == first.name
        until(lambda: len(receiver.alerts(f"node:{cluster[2].name}:alert_delivery")) >= 2, "both other settings")


def test_a_recovery_is_reported_and_other_nodes_then_repeat_their_alerts(receiver):
    receiver.status = lambda request: 400 if b"RESTORED" in request.body else 200
    with Cluster(1, [f"alert_url={receiver.url}"]) as cluster:
        first = cluster.leader()
        first.stop()
        first.run("cluster", "recover", "--accept-data-loss", "--data-dir", first.data)
        first.start()
        second = cluster.join()
        cluster.wait_until_replicated()
        second.ctl("move_leader", second.name)
        second.api().put("ingest-rules/%2F/readings", RULE)
        send_reading(second.api(), "a", 12)
        assert receiver.wait(WARM)["node"] == second.name
        receiver.status = lambda _: 200
        [notice] = until(lambda: [body for body in receiver.bodies() if body["status"] == "restored"])
        until(lambda: WARM in str(receiver.bodies()[receiver.bodies().index(notice):]))


def refused_excursion(api, receiver):
    api.put("ingest-rules/%2F/readings", RULE)
    for celsius in 12, 4:
        send_reading(api, "a", celsius)
    until(lambda: any(b"cold/a' was" in request.body for request in receiver.requests))


def test_a_refused_excursion_outlasts_its_collection_and_a_kill(node, receiver):
    receiver.status = lambda _: 503
    broker = node(alert_url=receiver.url)
    api = broker.api()
    refused_excursion(api, receiver)
    api.delete("ingest-rules/%2F/readings")
    api.delete("collections/%2F/readings")
    broker.crash()
    receiver.status = lambda _: 200
    receiver.wait(WARM, "resolved")


def test_a_restore_is_reported_and_what_is_firing_follows(node, receiver, tmp_path):
    broker = node(alert_url=receiver.url)
    broker.api().put("ingest-rules/%2F/readings", RULE)
    send_reading(broker.api(), "a", 12)
    receiver.wait(WARM)
    menzil("backup", tmp_path / "backup", "--data-dir", broker.data)
    receiver.status = lambda request: 400 if b"RESTORED" in request.body else 200
    restore(broker, tmp_path / "backup", "restored")
    broker.crash()
    receiver.accepted.clear()
    receiver.wait(WARM)
    receiver.status = lambda _: 200
    [notice] = until(lambda: [body for body in receiver.bodies() if body["status"] == "restored"])
    assert time.strftime("%FT%TZ", time.gmtime(notice["restored_until"] // 1000)) in notice["text"]
    until(lambda: WARM in str(receiver.bodies()[receiver.bodies().index(notice):]))
    until(lambda: not (broker.data / "restore-notice").exists())


def test_a_conflict_of_backups_repeats_what_the_other_server_has_ended(receiver, tmp_path):
    with contextlib.ExitStack() as stack:
        servers, store = Servers(stack), Directory(tmp_path / "store")
        old = servers.start(store, alert_url=receiver.url, node_name="old")
        old.api().put("ingest-rules/%2F/readings", RULE)
        send_reading(old.api(), "a", 12)
        receiver.wait(WARM)
        uploaded(old)
        new = servers.restore(store, alert_url=receiver.url, backup_url=store.url, node_name="new")
        send_reading(old.api(), "a", 13)
        send_reading(new.api(), "b", 4)
        uploaded(old, new)
        until(lambda: not is_healthy(new))
        send_reading(new.api(), "a", 4)
        assert "Another server" in receiver.wait(WARM, "resolved")["text"]
        until(lambda: not is_healthy(old))
        until(lambda: receiver.alerts(WARM)[-1]["status"] == "firing", pause=0.2)


def test_the_text_names_each_field_of_a_key(node, receiver):
    api = node(alert_url=receiver.url).api()
    for field in "air", "core":
        api.put(f"ingest-rules/%2F/{field}", RULE | {"alerts": [{"name": "warm", "field": field, "above": 8}]})
    for air, text in (12, "'air' of 'cold/a' has been"), (4, "'air' of 'cold/a' was"):
        api.post("mqtt/publish/%2F", {"topic": "cold/a", "payload": json.dumps({"air": air, "core": 12}), "qos": 1})
        until(lambda: any(text in body["text"] for body in receiver.bodies()))  # noqa: B023
        assert receiver.alerts(WARM)[-1]["status"] == "firing"


@clears("alert_delivery")
def test_a_failing_receiver_is_reported_and_misses_nothing_across_a_kill(node, receiver):
    receiver.status = lambda _: response(307, "Location: /elsewhere")
    broker = node(alert_url=receiver.url)
    broker.api().put("ingest-rules/%2F/readings", RULE)
    for celsius in 12, 4:
        send_reading(broker.api(), "<!channel> @here [a](http://b)", celsius)
    until(lambda: any(b"warm" in request.body for request in receiver.requests))
    broker.crash()

    def findings():
        return [one for one in broker.api().get("doctor")["findings"] if one["kind"] == "alert_delivery"]

    [finding] = until(findings, pause=0.5)
    refusal = menzil("alerts", "test", "--data-dir", broker.data, code=1)
    assert "307" in finding["text"] and "307" in refusal
    receiver.status = lambda _: 200
    follow(finding["fix"], broker.data)
    assert receiver.wait(WARM, "resolved")["peak"] == 12 and receiver.alerts(WARM, "firing")
    until(lambda: not findings(), pause=0.5)

    assert {request.line for request in receiver.requests} == {f"POST /{SECRET} HTTP/1.1"}
    assert SECRET not in f"{finding}{refusal}{broker.logged()}"
    texts = "".join(body["text"] for body in receiver.bodies())
    assert "channel" in texts and not any(markup in texts for markup in ("<!", "@here", "](", "://"))


def test_the_url_is_checked_and_not_printed(tmp_path):
    server = "server", "--data-dir", tmp_path / "data", *NO_PORTS, "--set"
    assert SECRET not in menzil(*server, f"alert_url=http://127.0.0.1/{SECRET}", "--print-config")
    refusal = menzil(*server, f"alert_url=htp://127.0.0.1/{SECRET}", code=1)
    assert "alert_url" in refusal and SECRET not in refusal


def test_the_alerts_of_a_deleted_collection_end(node, receiver):
    api = node(alert_url=receiver.url).api()
    api.put("ingest-rules/%2F/readings", RULE)
    for device in "a", "b":
        send_reading(api, device, 12)
        receiver.wait(WARM + device)
    api.delete("ingest-rules/%2F/readings")
    api.delete("collections/%2F/readings")
    assert "withdrawn" in receiver.wait(f"{WARM}a", "resolved")["text"]


def test_heartbeats_repeat(node, receiver):
    node(alert_url=receiver.url, alert_heartbeat_seconds=1)
    until(lambda: [body["status"] for body in receiver.bodies()].count("heartbeat") >= 2)


def test_a_silence_survives_a_kill_and_its_end_sends_what_still_fires(node, receiver):
    broker = node(alert_url=receiver.url)
    keys = [f"{WARM}a", "vhost:/:queue:jobs"]
    for key in keys:
        menzil("alerts", "silence", key, "--for", "1h", "--reason", "defrosting", "--data-dir", broker.data)
    broker.api().put("ingest-rules/%2F/readings", RULE)
    pause_queue(broker.api())
    broker.crash()
    api = broker.api()
    until(lambda: PAUSED in listed(api), pause=0.2)
    for device in "a", "b":
        send_reading(api, device, 12)
    receiver.wait(f"{WARM}b")
    assert not any(map(receiver.alerts, keys))
    assert {key for key, alert in listed(api).items() if "silenced_until" in alert} == {keys[0], PAUSED}
    for key in keys:
        menzil("alerts", "unsilence", key, "--data-dir", broker.data)
    for key in keys:
        receiver.wait(key)
    assert api.get("alerts")["silences"] == []


def test_alerts_and_silences_need_the_permissions_of_their_objects(node):
    api = node().api()
    api.put("ingest-rules/%2F/readings", RULE)
    send_reading(api, "a", 12)
    pause_queue(api)
    keys = {PAUSED, f"{WARM}a"}
    until(lambda: keys <= listed(api).keys(), pause=0.2)

    def silence(user, key, seconds=600):
        return user.request("PUT", path("alerts", "silences", key), {"seconds": seconds}).status

    for tags, read, configure, visible, silenceable in [
        ("management", ".*", "^readings$", keys, keys - {PAUSED}),
        ("management", "^jobs$", ".*", {PAUSED}, {PAUSED}),
        ("monitoring", "^$", ".*", {PAUSED}, set()),
        ("management", "^$", ".*", set(), set()),
    ]:
        api.put("users/ada", {"password_hash": rabbit_hash("sha256"), "tags": tags})
        api.put("permissions/%2F/ada", {"read": read, "configure": configure, "write": ""})
        ada = api.as_user("ada", "pw")
        assert listed(ada).keys() & keys == visible
        assert {key for key in visible if listed(ada)[key]["may_silence"]} == silenceable
        tried = [*keys, "vhost:/", "vhost:/:queue", "cluster"]
        assert {key for key in tried if silence(ada, key) == 204} == silenceable
        assert {one["key"] for one in ada.get("alerts")["silences"]} <= visible
        assert tags != "monitoring" or ada.get("alerts")["silences"]
    assert [silence(api, "jobs"), silence(api, PAUSED, 0), silence(api, "vhost:none")] == [400, 400, 404]


def add_user(api, tags, read="^$"):
    api.put(f"users/{tags}", {"password_hash": rabbit_hash("sha256"), "tags": tags})
    api.put(f"permissions/%2F/{tags}", {"read": read, "configure": ".*", "write": ".*"})
    return api.as_user(tags, "pw")


def test_the_names_of_devices_need_read_permission(node):
    broker = node()
    api = broker.api()
    users = [add_user(api, tags, "^mqtt-|^amq") for tags in ("monitoring", "management")]
    monitor, reader = [subscribed(broker.mqtt(**login), "$SYS/alerts/skipped_values/#")
                       for login in ({"user": "monitoring", "password": "pw"}, GUEST)]
    api.put("ingest-rules/%2F/readings", RULE)
    send_reading(api, "vaccines", "4.2")
    until(lambda: "vaccines" in str(listed(api)), pause=0.2)
    assert "vaccines" in event(reader)["text"] and "vaccines" in str(api.get("doctor"))
    for shown in event(monitor), listed(users[0]), *(user.get("doctor") for user in users):
        assert "skipped_values" in str(shown) and "vaccines" not in str(shown)


def test_the_alert_of_a_session_is_short_and_needs_the_monitoring_tag(node, receiver):
    receiver.status = lambda request: 413 if len(request.body) > 100_000 else 200
    broker = node(alert_url=receiver.url, mqtt_session_messages_max=1)
    subscribed(broker.mqtt("x" * 60_000, clean=False, **GUEST), "cold/#").disconnect()
    for _ in range(4):
        broker.api().request("POST", "mqtt/publish/%2F", {"topic": "cold/a", "payload": "", "qos": 1})
    key = receiver.wait("vhost:/:mqtt_session")["key"]
    users = [add_user(broker.api(), tags) for tags in ("monitoring", "management")]
    assert [key in listed(user) for user in users] == [True, False]
    assert ["x" * 20 in str(user.get("doctor")) for user in users] == [True, False]
    assert "mqtt_session_drops" in str(users[1].get("doctor"))


@pytest.mark.parametrize("clock_offset", [240, -3600])
def test_a_silence_withholds_an_end_only_with_its_start(node, receiver, clock_offset):
    api = node(alert_url=receiver.url).api()
    api.put("ingest-rules/%2F/readings", {**RULE, "time_field": "time"})
    device_time = int(time.time()) + clock_offset

    def send(device, celsius, second):
        payload = json.dumps({"celsius": celsius, "time": device_time + second})
        api.post("mqtt/publish/%2F", {"topic": f"cold/{device}", "payload": payload, "qos": 1})

    send("a", 12, 0)
    receiver.wait(f"{WARM}a")
    api.put(path("alerts", "silences", COLLECTION), {"seconds": 3600})
    send("b", 12, 0)
    until(lambda: f"{WARM}b" in listed(api), pause=0.2)
    for device in "b", "a":
        send(device, 4, 1)
    receiver.wait(f"{WARM}a", "resolved")
    assert not receiver.alerts(f"{WARM}b")


def test_a_new_leader_ends_only_what_has_ended_and_a_lost_quorum_is_sent(receiver):
    with Cluster(3, [f"alert_url={receiver.url}"]) as cluster:
        pause_queue(cluster.leader().api())
        receiver.wait(PAUSED)
        old, new = cluster.leader(), cluster.followers()[0]
        old.kill()
        receiver.wait(f"cluster:node_down:{old.name}")
        for member in cluster.running():
            until(lambda: PAUSED in listed(member.api()), pause=0.5)  # noqa: B023
        next(member for member in cluster.running() if member is not new).kill()
        receiver.wait(f"node:{new.name}:no_quorum")
        until(lambda: new.api().get("alerts")["errors"], pause=0.5)
        assert not receiver.alerts(PAUSED, "resolved")
