"""Configuration that RabbitMQ starts with, but that Menzil cannot apply in full."""

import json
import signal

import pytest
from command_line import NO_PORTS, Ctl, menzil
from mqtt_node import node  # noqa: F401
from support.doctor_repairs import clears

EVERYTHING = {"configure": ".*", "write": ".*", "read": ".*"}


def unapplied(server):
    return {one["object"]: one for one in server.api().get("doctor")["findings"] if one["kind"] == "not_applied"}


def queue(name, **arguments):
    return {"vhost": "/", "name": name, "durable": True, "arguments": arguments}


def policy(name, definition, priority=0):
    return {"vhost": "/", "name": name, "pattern": "", "priority": priority, "definition": definition}


@clears("not_applied")
def test_a_start_keeps_a_queue_that_differs_and_imports_the_rest(node, tmp_path):
    file = tmp_path / "definitions.json"
    file.write_text(json.dumps({"queues": [queue("a", **{"x-message-ttl": 60_000})]}))
    server = node(definitions=file, definitions_skip_unchanged="true")
    assert unapplied(server) == {}
    binding = {"vhost": "/", "source": "amq.topic", "destination": "a", "destination_type": "queue"}
    content = {
        "users": [{"name": "broken", "password_hash": "?"}, {"name": "ada", "password": "example"}],
        "permissions": [{"user": user, "vhost": "/", **EVERYTHING} for user in ("broken", "ada")],
        "queues": [queue("odd", **{"x-max-length": -1}), queue("a", **{"x-message-ttl": 90_000}), queue("b")],
        "bindings": [binding],
    }
    file.write_text(json.dumps(content))
    for _ in range(2):
        server.crash()
        assert "left out 4 items" in unapplied(server)["definitions"]["text"]
    assert 'queues[1] "a": PRECONDITION_FAILED' in server.logged().replace('\\"', '"')
    api = server.api()
    assert {one["name"]: one["arguments"].get("x-message-ttl") for one in api.get("queues")} == {"a": 60_000, "b": None}
    assert len(api.get("bindings/%2F/e/amq.topic/q/a")) == 1
    assert {one["user"] for one in api.get("permissions")} == {"ada", "guest"}

    file.write_text(json.dumps({"queues": [queue("b")]}))
    server.crash()
    assert unapplied(server) == {}


@pytest.mark.parametrize("content", [
    {"users": [{"name": "guest", "password_hash": "?"}]},
    {"users": [{"name": "anonymous", "password_hash": "?"}]},
    {"permissions": [{"user": "guest", "vhost": "/", **EVERYTHING, "read": "("}]},
    {"users": [{"name": "ada", "password": "example"}],
     "topic_permissions": [{"user": "ada", "vhost": "/", "exchange": "amq.topic", "write": "(", "read": ""}]},
    {"parameters": [{"vhost": "/", "component": "vhost-limits", "name": "limits",
                     "value": {"max-connections": 0, "max-foo": 1}}]},
    {"policies": [policy("orders", {"max-length": 100}, priority=1.5), policy("default", {"max-length": 2})]},
    {"policies": [policy("orders", {"dead-letter-exchange": "dlx", "max-length": -1})]},
    {"policies": [policy("orders", {"max-length": "1000000"})]},
    {"policies": [policy("orders", {"delivery-limit": -1, "queue-version": "x"})]},
    {"policies": [policy("orders", {"message-ttl": 1000, "dead-letter-exchnage": "dlx"})]},
    {"parameters": [{"vhost": "/", "component": "operator_policy", "name": "o",
                     "value": {"pattern": "", "definition": {"max-length": 100, "other": 1}}}]},
    {"policies": [policy("orders", {"dead-letter-exchange": "amq.fanout"})],
     "bindings": [{"vhost": "/", "source": "amq.fanout", "destination": "dead", "destination_type": "queue"}],
     "queues": [queue("dead", **{"x-message-ttl": "86400000"})]},
], ids=["password", "anonymous user", "permission", "topic permission", "limit", "higher policy", "dead letters",
        "higher limit", "delivery limit", "misspelt key", "operator policy", "dead-letter queue"])
def test_an_unusable_restriction_stops_the_start(tmp_path, content):
    (tmp_path / "file.json").write_text(json.dumps(content))
    error = menzil("server", *NO_PORTS, "--data-dir", tmp_path / "data", "--definitions", tmp_path / "file.json",
                   code=1)
    assert f"{list(content)[-1]}[0]" in error and not (tmp_path / "data").exists()


def test_a_policy_applies_without_its_unknown_keys(node, tmp_path):
    kept = {"max-length": 100, "ha-mode": "all", "federation-upstream-set": "all"}
    policies = [policy("default", {"max-length": 2}), policy("orders", kept | {"shards-per-node": 2}, priority=1)]
    (tmp_path / "file.json").write_text(json.dumps({"policies": policies, "queues": [queue("q")]}))
    server = node(definitions=tmp_path / "file.json")
    assert "shards-per-node" in unapplied(server)["definitions"]["text"]
    assert server.api().get("queues/%2F/q")["effective_policy_definition"] == kept


def test_a_policy_of_a_plugin_is_left_out_beside_one_that_discards_nothing(node, tmp_path):
    policies = [policy("links", {"federation-upstream-set": "all"}), policy("shards", {"shards-per-node": 2})]
    (tmp_path / "file.json").write_text(json.dumps({"policies": policies}))
    server = node(definitions=tmp_path / "file.json")
    assert [one["name"] for one in server.api().get("policies")] == ["links"] and "definitions" in unapplied(server)


def test_hundreds_of_queues_may_differ_from_their_definitions(node, tmp_path):
    def write(ttl):
        queues = [queue(str(number), **{"x-message-ttl": ttl}) for number in range(210)]
        (tmp_path / "file.json").write_text(json.dumps({"queues": queues}))

    write(60_000)
    server = node(definitions=tmp_path / "file.json")
    write(90_000)
    server.crash()
    assert "left out 210 items" in unapplied(server)["definitions"]["text"]


def test_the_bindings_of_an_unusable_exchange_count_as_one_entry(node, tmp_path):
    def binding(source, key):
        return {"vhost": "/", "source": source, "destination": "q", "destination_type": "queue", "routing_key": key}

    bindings = [binding(source, str(key)) for key in range(250) for source in ("jms", "amq.topic")]
    content = {"exchanges": [{"vhost": "/", "name": "jms", "type": "x-jms-topic"}], "queues": [queue("q")],
               "bindings": bindings}
    (tmp_path / "file.json").write_text(json.dumps(content))
    server = node(definitions=tmp_path / "file.json")
    assert "its 249 other bindings" in unapplied(server)["definitions"]["text"]
    assert len(server.api().get("bindings/%2F/e/amq.topic/q/q")) == 250


@pytest.mark.parametrize("line", ["bob:hunter2", "bob:$7$4000000000$dHdlbHZlIGJ5dGVz$" + "A" * 86 + "=="])
def test_an_unusable_password_hash_is_reported(node, tmp_path, line):
    (tmp_path / "users").write_text(f"\n{line}\n")
    server = node(mqtt_password_file=tmp_path / "users")
    assert "for 1 user," in unapplied(server)["mqtt_password_file"]["text"]
    assert "within the cost limits" in server.logged() and "line=2" in server.logged()


def test_mirroring_keys_leave_the_rest_of_their_policy_in_force(node):
    server = node()
    definition = {"ha-mode": "exactly", "ha-params": 2, "ha-sync-mode": "automatic", "max-length": 1}
    Ctl(server)("set_policy", "ha", "^", json.dumps(definition))
    api = server.api()
    assert api.get("policies/%2F/ha")["definition"] == definition
    for kind, length in ("classic", 1), ("quorum", None):
        api.put(f"queues/%2F/{kind}", {"durable": True, "arguments": {"x-queue-type": kind}})
        assert api.get(f"queues/%2F/{kind}")["effective_policy_definition"].get("max-length") == length
    assert "no effect" in Ctl(server)("check_if_cluster_has_classic_queue_mirroring_policy")


def test_a_node_that_should_be_in_a_cluster_says_so(node):
    finding = unapplied(node(cluster_size_hint=3))["cluster_peers"]
    assert finding["severity"] == "serious" and "MENZIL_CLUSTER_PEERS" in finding["fix"]


def test_a_failed_reload_is_reported_until_one_succeeds(node, tmp_path, until):
    rules = tmp_path / "acl"
    rules.write_text("topic readwrite #\n")
    server = node(mqtt_acl_file=rules)
    rules.unlink()
    server.process.send_signal(signal.SIGHUP)
    assert str(rules) in until(lambda: unapplied(server).get("reload"))["text"]
    rules.write_text("topic readwrite #\n")
    server.process.send_signal(signal.SIGHUP)
    until(lambda: unapplied(server) == {})


@pytest.mark.parametrize("expression", [
    'rabbit_access_control:check_user_pass_login(list_to_binary("refused"), list_to_binary("%s")).',
    'rabbit_auth_backend_internal:check_user_login(<<"refused">>, [{password, <<"%s">>}]).',
], ids=["puppet", "salt"])
def test_eval_checks_a_password(node, expression):
    ctl = Ctl(node())
    ctl("add_user", "refused", 'a"b)')
    assert ctl("eval", expression % r'a\"b)').strip() == "{ok,user}"
    assert ctl("eval", expression % "other").strip() == '{refused,"invalid credentials",[]}'


def test_clearing_the_pem_cache_reloads(node, until):
    server = node()
    assert Ctl(server)("eval", "ssl:clear_pem_cache().").strip() == "ok"
    until(lambda: "reloaded users, topic rules, redirections and TLS" in server.logged())


def test_eval_answers_questions_about_the_node(node):
    server = node()
    expressions = "node().", "rabbit:is_booted(node()).", "application:get_env(rabbit, plugins_dir)."
    answers = [Ctl(server)("eval", expression).strip() for expression in expressions]
    assert answers == [server.api().get("overview")["node"], "true", "undefined"]


def test_eval_answers_the_health_check_of_docker(node):
    check = """{ true, rabbit_app_booted_and_running } = { rabbit:is_booted(node()), rabbit_app_booted_and_running },
        { [], no_alarms } = { rabbit:alarms(), no_alarms },
        [] /= rabbit_networking:active_listeners(),
        rabbitmq_node_is_healthy."""
    ctl = Ctl(node())
    assert ctl("eval", check).strip() == "rabbitmq_node_is_healthy"
    ctl("set_disk_free_limit", "1000000GB")
    assert "local-alarms" in ctl("eval", check, code=69)
