"""Links, sets, rules, captures and queries pass the checks of their creator's client, and stop with its rights."""

import os
import pathlib

import pytest

from cluster import Cluster
from management import message, path
from mqtt_node import node  # noqa: F401
from support.doctor_repairs import clears
from support.ingest import find, put_rule, values
from support.links import ALL, Site, ends
from support.logins import user
from support.polling import until
from tls_fixtures import menzil, pki  # noqa: F401

OWN = dict.fromkeys(ALL, r"^(ada\.|amq\.default$)")
SHOVEL = "parameters/shovel/%2F/s"


def shovel(**keys):
    keys = {"src_uri": "amqp://", "dest_uri": "amqp://", "dest_queue": "ada.out"} | keys
    return {"value": {key.replace("_", "-"): value for key, value in keys.items()}}


def publish(api, key, exchange="amq.default", vhost="/"):
    api.post(path("exchanges", vhost, exchange, "publish"), message(key, key, delivery_mode=2))


def refusal(api, *request):
    answer = api.request(*request)
    assert answer.status == 401, answer
    return answer.json["reason"]


def suspensions(api):
    return {one["object"]: one["severity"] for one in api.get("doctor")["findings"] if one["kind"] == "suspended"}


def test_a_set_redirects_an_upstream_only_with_its_own_rights(node):
    here = Site(node())
    api, target = here.api, "parameters/federation-upstream-set/%2F/mine"
    ada = user(api, **OWN)
    api.put("vhosts/other")
    for queue in "jobs", "payroll":
        api.put(f"queues/other/{queue}", {"durable": True})
        publish(api, queue, vhost="other")
    # The upstream does not exist yet, so only the running link can be checked.
    ada.put(target, {"value": [{"upstream": "up", "queue": "payroll"}]})
    here.define("federation-upstream", "up", uri="amqp:///other", queue="jobs")
    here.declare("ada.in")
    ada.put("policies/%2F/p", {"pattern": r"^ada\.in$", "definition": {"federation-upstream-set": "mine"}})

    def error():
        return "".join(one.get("error", "") for one in api.get("federation-links"))

    # A link that replaces another shows its state once that one has stopped.
    until(lambda: "set 'mine'" in error() and "no access to vhost 'other'" in error())
    for keys in {"queue": "payroll"}, {"exchange": "x"}, {"ack-mode": "no-ack"}:
        assert "vhost 'other'" in refusal(ada, "PUT", target, {"value": [{"upstream": "up"} | keys]})
    user(api, vhost="other", read="^jobs$")
    until(lambda: "read permission on 'payroll'" in error())
    assert "impersonator" in refusal(ada, "PUT", target, {"value": [{"upstream": "up", "trust-user-id": True}]})
    user(api, vhost="other")
    assert here.take("ada.in", 1, {"x-priority": 0})[0].body == b"payroll"
    api.delete("permissions/other/ada")
    until(lambda: "suspended" in error())
    ada.put(target, {"value": [{"upstream": "up", "prefetch-count": 5}]})
    assert here.take("ada.in", 1, {"x-priority": 0})[0].body == b"jobs"


def test_a_bad_file_fails_only_its_link(node, tmp_path):
    here = Site(node())
    os.mkfifo(tmp_path / "fifo")
    (tmp_path / "text").write_text("-----BEGIN private\n")
    with (tmp_path / "large").open("wb") as large:
        large.truncate(64 << 20)
    for file, why in ("text", "not a valid PEM file"), ("large", "limit of 1 MiB"), ("fifo", "not a regular file"):
        here.shovel(file, src_uri=f"amqps://127.0.0.1:{here.server.port}?cacertfile={tmp_path / file}",
                    src_queue="a", dest_queue="b")
        assert why in here.failure(file) and "private" not in here.failure(file)


def test_other_users_get_files_only_from_permitted_directories(node, pki, tmp_path):
    there, permitted = Site(node(**pki.settings)), tmp_path / "permitted"
    user(there.api, "remote", "")
    permitted.mkdir()
    (permitted / "ca.pem").write_bytes(pki.ca.read_bytes())
    (permitted / "out").symlink_to(pki.ca)
    (permitted / "dangling").symlink_to(tmp_path / "absent")
    os.mkfifo(permitted / "fifo")
    here = Site(node(f'link_file_directories = ["{permitted}"]'))
    ada = user(here.api)

    def reading(file):
        return shovel(src_uri=f"amqps://remote:pw@localhost:{there.server.place('amqp-tls')[1]}?cacertfile={file}",
                      src_queue="a")

    for file in pki.ca, tmp_path / "absent", f"{permitted}/../tls/ca.pem", f"{permitted}2/ca.pem", "ca.pem":
        assert "link_file_directories" in refusal(ada, "PUT", SHOVEL, reading(file))
    errors = set()
    for name in "out", "dangling", "fifo":
        ada.put(SHOVEL, reading(permitted / name))
        errors.add(until(lambda: here.failure().partition(f"{permitted / name}: ")[2]))  # noqa: B023
    assert len(errors) == 1 and "link_file_directories" in errors.pop()
    ada.put(SHOVEL, reading(permitted / "ca.pem"))
    here.api.put("parameters/shovel/%2F/admin", reading(pki.ca))
    here.reaches(state="running")
    here.server.configure("")
    here.server.crash()
    assert "suspended" in here.failure() and "link_file_directories" in here.failure()
    here.reaches("admin", state="running")


@pytest.mark.parametrize("protocol", ["amqp091", "amqp10"])
def test_a_link_of_a_policymaker_does_not_count_as_loopback(node, protocol):
    here = Site(node('loopback_users = ["guest", "local"]'))
    ada = user(here.api, **OWN)
    user(here.api, "local", "")
    user(here.api, "remote", "")
    here.declare("billing")
    here.publish("billing", [b"m"])

    def attempt(login, host="127.0.0.1"):
        here.api.request("DELETE", SHOVEL)
        ada.put(SHOVEL, shovel(**ends(protocol, "src", f"amqp://{login}{host}:{here.server.port}", "billing")))
        return until(lambda: (status := here.status())["state"] != "starting" and status).get("reason", "running")

    for login, host in ("", "127.0.0.1"), ("guest:guest@", "localhost"), ("", "[::ffff:127.0.0.1]"):
        assert "log in as guest" in attempt(login, host)
    assert "check the user" in attempt("local:pw@")
    assert here.length("billing") == 1
    assert attempt("remote:pw@", "localhost") == "running"
    assert here.bodies("ada.out", 1) == [b"m"]


def test_a_policymaker_reads_only_the_passwords_of_its_own_links(node):
    here = Site(node())
    ada, uri = user(here.api), "amqp://admin:{}@127.0.0.1:" + str(here.server.port)
    for api, name in (here.api, "other"), (ada, "own"):
        api.put(f"parameters/federation-upstream/%2F/{name}", {"value": {"uri": [uri.format("se:cret")]}})

    def shown(api):
        return {one["name"]: one["value"]["uri"] for one in api.get("parameters")}

    assert shown(ada) == {"other": [uri.format("***")], "own": [uri.format("se:cret")]}
    route = "parameters/federation-upstream/%2F/"
    assert "enter the password again" in ada.request("PUT", route + "other", ada.get(route + "other")).json["reason"]
    here.api.put(route + "own", here.api.get(route + "own"))
    assert shown(here.api) == {"other": [uri.format("se:cret")], "own": [uri.format("se:cret")]}


def test_the_doctor_names_the_permission_that_a_link_has_lost(node):
    here = Site(node())
    user(here.api).put(SHOVEL, shovel(src_queue="a"))
    here.reaches(state="running")

    def fixes():
        return [one["fix"] for one in here.api.get("doctor")["findings"] if one["kind"] == "link_failing"]

    user(here.api, read="^$")
    until(lambda: any("set_permissions" in fix for fix in fixes()))
    here.publish("a", [b"m"])
    user(here.api)
    assert here.bodies("ada.out", 1) == [b"m"]
    until(lambda: not fixes())


def test_a_link_stops_with_its_creator_until_it_is_adopted(node):
    here = Site(node())
    api, ada = here.api, user(here.api)
    user(api, "remote", "")
    uri = f"amqp://remote:pw@127.0.0.1:{here.server.port}"
    definition = shovel(src_uri=uri, dest_uri=uri, src_queue="a")
    ada.put(SHOVEL, definition)
    here.reaches(state="running")
    user(api, tags="management")
    assert "lacks the tag policymaker" in here.status().get("reason", "")
    user(api)
    here.reaches(state="running")
    api.delete("users/ada")
    until(lambda: suspensions(api) == {"s": "serious"})
    here.publish("a", [b"m"])
    assert here.count("a") == 1
    api.put(SHOVEL, definition)
    assert here.bodies("ada.out", 1) == [b"m"]
    until(lambda: not suspensions(api))


def test_a_rule_on_the_default_exchange_needs_the_queues(node):
    own = node()
    api, target = own.api(), "ingest-rules/%2F/r"
    ada = user(api, **OWN)
    for exchange in "amq.default", "":
        rule = {"collection": "ada.all", "exchange": exchange}
        assert "all queues" in refusal(ada, "PUT", target, rule)
        assert "all queues" in refusal(ada, "PUT", target, rule | {"binding_key": "ada.*"})
        assert "'billing'" in refusal(ada, "PUT", target, rule | {"binding_key": "billing"})
    ada.put(target, rule | {"binding_key": "ada.q"})
    for queue in "billing", "ada.q":
        api.put(f"queues/%2F/{queue}")
        publish(api, queue)
    assert values(own, "ada.all") == ["ada.q"]
    user(api, **OWN | {"read": ".*"}).put(target, rule)


@clears("suspended")
def test_a_rule_is_suspended_with_its_creators_rights(node):
    own = node(ingest="t:settings")
    api, target = own.api(), "ingest-rules/%2F/r"
    user(api).put(target, {"collection": "docs", "exchange": "amq.topic"})
    put_rule(own, "admin", exchange="amq.topic")
    stored = []

    def check(key, is_stored):
        publish(own.api(), key, "amq.topic")
        stored.extend([key] * is_stored)
        assert values(own, "docs") == stored and values(own, "admin")[-1] == key
        assert ("suspended" not in own.api().get(target)) == is_stored

    check("at-first", True)
    user(api, read="^docs$")
    check("revoked", False)
    user(api)
    check("restored", True)
    api.put("topic-permissions/%2F/ada", {"exchange": "amq.topic", "write": "", "read": r"^pub\."})
    check("narrowed", False)
    api.delete("users/ada")
    exported = api.get("definitions")
    api.delete(target)
    api.post("definitions", exported)
    check("imported", False)
    own.crash()
    api = own.api()
    check("restarted", False)
    until(lambda: suspensions(api) == {"r": "serious"})
    assert "ingest rule is suspended" in own.logged()
    api.put(target, api.get(target))
    check("adopted", True)
    until(lambda: not suspensions(api))


def test_a_reload_with_topic_access_rules_suspends_a_topic_rule(node):
    own = node()
    user(own.api()).put("ingest-rules/%2F/r", {"collection": "docs", "topic": "t"})
    own.mqtt().publish("t", b"1", 1)
    own.reload('[[mqtt_topics]]\nfilter = "t"\naccess = "write"\n')
    own.mqtt().publish("t", b"2", 1)
    assert values(own, "docs") == [1]


def test_the_rule_of_a_deleted_user_stays_suspended_after_a_failover():
    def ask(method, route, body=None, vhost="/"):
        return until(lambda: (answer := cluster.leader(vhost).api().request(method, route, body)).status != 503
                     and answer)

    def store(key):
        ask("POST", "exchanges/%2F/amq.topic/publish", message(key, key))
        return {one["payload"] for one in ask("POST", "collections/%2F/docs/find", {}).json}

    with Cluster() as cluster:
        cluster.wait_until_replicated()
        user(cluster.leader().api()).put("ingest-rules/%2F/r", {"collection": "docs", "exchange": "amq.topic"})
        assert store("before") == {"before"}
        ask("DELETE", "users/ada")
        until(lambda: "suspended" in ask("GET", "ingest-rules/%2F/r").json)
        cluster.leader().kill()
        assert store("after") == {"before"}
        ask("DELETE", "ingest-rules/%2F/r")
        rule = {"vhost": "/", "name": "r", "collection": "Docs", "topic": "t"}
        assert "only in case" in ask("POST", "definitions", {"ingest_rules": [rule]}).json["reason"]


def test_a_capture_needs_and_follows_topic_permissions(node):
    api, target = node().api(), "exchanges/%2F/amq.topic/capture"
    ada, limit = user(api), {"exchange": "amq.topic", "write": ".*", "read": r"^pub\."}
    api.put("topic-permissions/%2F/ada", limit)
    assert "set_topic_permissions" in refusal(ada, "PUT", target)
    assert api.get("queues") == []
    api.delete("topic-permissions/%2F/ada")
    queue = ada.put(target)["queue"]
    publish(api, "pub.a", "amq.topic")
    api.put("topic-permissions/%2F/ada", limit)
    publish(api, "sec.a", "amq.topic")
    assert [one["routing_key"] for one in ada.get(f"queues/%2F/{queue}/messages")] == ["pub.a"]
    until(lambda: suspensions(api) == {"amq.topic": "serious"})
    assert api.put(target) | {"queue": ""} == {"active": True, "messages": 1, "obstacle": None, "queue": ""}
    until(lambda: not suspensions(api))


def test_a_policy_redirects_only_messages_that_its_user_may_read(node):
    api = node().api()
    ada = user(api, **dict.fromkeys(ALL, r"^(ada\.|amq\.topic$)"))
    api.put("exchanges/%2F/ada.topics", {"type": "topic"})
    for exchange in "amq.topic", "ada.topics":
        api.put("topic-permissions/%2F/ada", {"exchange": exchange, "write": ".*", "read": r"^pub\."})
    # No queue exists yet: a policy also applies to those that others declare later.
    for pattern, definition, lacking in [
        (r"^amq\.topic$", {"alternate-exchange": "ada.x"}, "topic read permission"),
        (r"^amq\.direct$", {"alternate-exchange": "ada.x"}, "names such as 'amq.direct'"),
        (".*", {"dead-letter-exchange": "ada.x", "message-ttl": 0}, "names such as 'a'"),
        ("^billing$", {"dead-letter-routing-key": "ada.q"}, "names such as 'billing'"),
        (r"^(ada\.|later)", {"dead-letter-exchange": "ada.x"}, "names such as 'later'"),
        (r"^ada\.t", {"alternate-exchange": "ada.x"}, "topic read permission"),
        (r"^(?!amq)", {"dead-letter-exchange": "ada.x"}, "too complex to compare"),
        (r"^ada\.", {"dead-letter-exchange": "theirs"}, "write permission on 'theirs'"),
    ]:
        assert lacking in refusal(ada, "PUT", "policies/%2F/p", {"pattern": pattern, "definition": definition})
    assert api.get("policies") == []
    ada.put("policies/%2F/p", {"pattern": r"^ada\.", "definition": {"dead-letter-exchange": "ada.x"}})
    ada.put("policies/%2F/p", {"pattern": r"^ada\.(?!dlq)", "definition": {"dead-letter-exchange": "ada.x"}})
    writer = user(api, "writer", **dict.fromkeys(ALL, r"^ada\.") | {"read": ""})
    wide = {"pattern": ".*", "definition": {"dead-letter-exchange": "ada.x"}}
    assert "names such as 'a'" in refusal(writer, "PUT", "policies/%2F/p", wide)
    operator = user(api, "operator", **dict.fromkeys(ALL, ""))
    operator.put("policies/%2F/p", {"pattern": ".*", "definition": {"dead-letter-exchange": "dlx"}})


def test_the_brokers_state_has_only_messages_that_the_user_may_read(node):
    own = node()
    api = own.api()
    for queue in "billing", "open":
        api.put(f"queues/%2F/{queue}", {"durable": True})
        publish(api, queue)
    away = own.mqtt("away", clean=False)
    away.subscribe(("#", 1))
    away.disconnect()
    until(lambda: not api.get("mqtt/sessions/%2F/away")["connected"])
    for topic in "pub/a", "sec/a":
        own.mqtt().publish(topic, b"x", 1, retain=True)

    def readable():
        documents = [one for name in ("_amqp", "_mqtt") for one in root.post(f"collections/%2F/{name}/find")]
        return {(one["_kind"], one.get("topic") or one["queue"]) for one in documents if {"body", "payload"} & {*one}}

    root = user(api, "root", "administrator")
    assert len(readable()) == 6
    api.put("topic-permissions/%2F/root", {"exchange": "amq.topic", "write": "", "read": r"^pub\."})
    user(api, "root", "administrator", read=r"^(open|amq\.topic|mqtt-.*)$")
    assert readable() == {("qmsg", "open"), ("retain", "pub/a"), ("msg", "pub/a")}
    user(api, "root", "administrator", read=r"^amq\.topic$")
    assert readable() == {("retain", "pub/a")}
    api.delete("permissions/%2F/root")
    assert readable() == set()
    assert root.post("collections/%2F/_amqp/count", {"filter": {"readable": False}}) == {"count": 2}
    assert len(find(own, "_amqp", filter={"_kind": "qmsg"})) == 2


def test_no_rule_names_a_collection_in_another_case(node):
    own = node()
    put_rule(own, "docs", topic="t")
    own.api().delete("ingest-rules/%2F/docs")
    file = {"ingest_rules": [{"vhost": "/", "name": "r", "collection": "Docs", "topic": "t"}]}
    for target in "definitions", "definitions?dry_run=true", "definitions/%2F":
        answer = own.api().request("POST", target, file)
        assert answer.status == 400 and 'ingest_rules[0] "r"' in answer.json["reason"], answer
        assert "only in case" in answer.json["reason"]
    assert own.api().get("ingest-rules") == []
    own.kill9()
    assert "only in case" in menzil("server", "--data-dir", own.data, "--set", "ingest=t:Docs").stderr


def cpu_ticks(server):
    fields = pathlib.Path(f"/proc/{server.process.pid}/stat").read_text().rpartition(")")[2].split()
    return int(fields[11]) + int(fields[12])


@pytest.mark.parametrize("kind", ["rule", "shovel"])
def test_one_more_definition_costs_about_the_same_among_many(node, kind):
    own = node()
    api = own.api()

    def entry(number):
        if kind == "rule":
            return {"vhost": "/", "name": f"n{number}", "collection": "docs", "topic": f"t/{number}"}
        # A missing queue ends the shovel, so that only its definition costs time.
        value = shovel(src_queue=f"q{number}", src_predeclared=True, reconnect_delay=0)["value"]
        return {"vhost": "/", "name": f"n{number}", "component": "shovel", "value": value, "paused": True}

    def cost(numbers):
        before = cpu_ticks(own)
        for one in map(entry, numbers):
            if kind == "rule":
                api.put(f"ingest-rules/%2F/{one['name']}", one)
            else:
                api.put(f"parameters/shovel/%2F/{one['name']}", {"value": one["value"]})
                api.request("GET", "shovels/none")
        return cpu_ticks(own) - before

    cost([0])
    few = cost(range(1, 50))
    api.post("definitions", {"ingest_rules" if kind == "rule" else "parameters": [*map(entry, range(50, 950))]})
    api.get("shovels/none")
    many = cost(range(950, 999))
    print(kind, few, many)
    assert many < 4 * few
