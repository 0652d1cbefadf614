"""Commands that talk to a running server: over the local socket and with --url, and the routes behind them."""

import json
import os
import socket

import pytest

from command_line import menzil
from management import message
from mqtt_node import node  # noqa: F401
from tls_fixtures import Pki

DEFINITIONS = {
    "vhosts": [{"name": "/"}, {"name": "shop"}],
    "users": [{"name": "root", "password": "s3cret", "tags": ["administrator"]},
              {"name": "ada", "password": "s3cret", "tags": ["monitoring"]}],
    "permissions": [{"user": "ada", "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}],
    "queues": [{"vhost": "/", "name": "a/b c", "arguments": {"x-max-length": 9}}],
    "exchanges": [{"vhost": "/", "name": "later", "type": "fanout", "arguments": {"x-delayed": True}}],
    "bindings": [{"vhost": "/", "source": "later", "destination": "a/b c", "destination_type": "queue"}],
}
QUESTION = {"vhost": "/", "exchange": "later", "key": "k", "headers": [["x-delay", 5]], "cc": []}
POLICY = {"pattern": "^a", "definition": {"message-ttl": 5}, "priority": 2}

# One invocation of each command. FILE is a definitions file, and DIR a directory that does not exist.
COMMANDS = {
    "stats": ["stats"],
    "stats --queue": ["stats", "--queue", "a/b c"],
    "policy set": ["policy", "set", "p", "^a", '{"message-ttl": 5}'],
    "policy clear": ["policy", "clear", "p"],
    "policy list": ["policy", "list"],
    "policy effective": ["policy", "effective", "a/b c"],
    "delays list": ["delays", "list"],
    "delays cancel": ["delays", "cancel", "--exchange", "later", "1"],
    "definitions import": ["definitions", "import", "FILE"],
    "explain route": ["explain", "route", "--exchange", "later"],
    "backup": ["backup", "DIR"],
}


def populate(server):
    api = server.api()
    api.post("definitions", DEFINITIONS)
    for key, hours in ("first", 1), ("second", 2):
        api.post("exchanges/%2F/later/publish", message(key, "x", headers={"x-delay": hours * 3_600_000}))
    return server


@pytest.fixture
def server(node):
    return populate(node())


@pytest.fixture(params=["socket", "url"])
def run(request, server):
    flags = ["--data-dir", server.data] if request.param == "socket" else ["--url", url(server)]
    return lambda *words, **options: menzil(*words, *flags, **options)


@pytest.fixture
def commands(tmp_path):
    (tmp_path / "file").write_text("{}")
    paths = {"FILE": tmp_path / "file", "DIR": tmp_path / "backup"}
    return {name: [paths.get(word, word) for word in words] for name, words in COMMANDS.items()}


def url(server, login="root:s3cret"):
    return f"http://{login}@{server.listening['http']}"


def lines(text):
    return [json.loads(line) for line in text.splitlines()]


def test_stats(run):
    assert "\nvirtual host shop\n" in run("stats")
    (queue,) = json.loads(run("stats", "--json"))["virtual_hosts"][0]["queues"]
    assert json.loads(run("stats", "--queue", "a/b c", "--json")) == queue
    assert run("stats", "--queue", "a/b c").startswith("queue 'a/b c' in virtual host '/'\n  durable yes   ready 0 ")
    assert "no queue 'a/b c' in virtual host 'shop'" in run("stats", "--queue", "a/b c", "--vhost", "shop", code=1)
    assert 'no virtual host "none"' in run("stats", "--queue", "q", "--vhost", "none", code=1)
    assert "empty" in run("stats", "--queue", "", code=1)


@pytest.mark.parametrize("name", ["p", "", "../?%&#"])
def test_a_policy_is_set_applied_and_cleared(run, name):
    assert run("policy", "set", name, "^a", '{"message-ttl": 5}') == (
        f"policy '{name}' (priority 0) in virtual host '/' gives message-ttl=5 to queues that match '^a'\n")
    run("policy", "set", name, "^a", '{"max-length": 2}', "--operator", "--apply-to", "queues")
    assert {(one["key"], one["value"], one["origin"], one["by"])
            for one in lines(run("policy", "effective", "a/b c", "--json"))} == {
        ("message-ttl", 5, "policy", name), ("max-length", 2, "operator policy", name)}
    assert run("policy", "clear", name) == f"policy '{name}' cleared in virtual host '/'\n"
    assert "there is no policy" in run("policy", "clear", name, code=1)
    assert [one["operator"] for one in lines(run("policy", "list", "--json"))] == [True]
    run("policy", "clear", name, "--operator")
    assert run("policy", "list") == "there are no policies\n"


def test_an_invalid_policy_keeps_the_exit_code_of_each_command(run):
    said = run("policy", "set", "p", ".", '{"max-lenght": 5}', code=1)
    assert "max-length" in said and "Validation failed" not in said
    assert "Validation failed" in run("ctl", "set_policy", "p", ".", '{"max-lenght": 5}', code=69)
    assert "invalid JSON" in run("policy", "set", "p", ".", "{", code=2)
    assert "invalid JSON" in run("ctl", "set_policy", "p", ".", "{", code=69)
    assert 'no virtual host "none"' in run("policy", "set", "p", ".", '{"expires": 5}', "--vhost", "none", code=1)
    assert run("policy", "list", "--json") == ""


def test_effective_settings_of_exchanges(run):
    run("policy", "set", "p", "^later", '{"alternate-exchange": "x"}')
    assert "  alternate-exchange  x      policy 'p'\n" in run("policy", "effective", "later", "--exchange")
    assert run("policy", "effective", "", "--exchange").startswith("exchange '' in virtual host '/'")
    assert "no exchange 'none'" in run("policy", "effective", "none", "--exchange", code=1)


def test_delays(run):
    first, second = lines(run("delays", "list", "--json"))
    assert (first["routing_key"], second["routing_key"]) == ("first", "second")
    assert run("delays", "list", "--limit", "1").endswith(f"for more: --after {first['id']}\n")
    assert [one["id"] for one in lines(run("delays", "list", "--json", "--after", first["id"]))] == [second["id"]]
    assert run("delays", "list", "--json", "--vhost", "shop") == ""
    for exchange in "amq.topic", "":
        assert f'no delayed exchange "{exchange}"' in run("delays", "list", "--exchange", exchange, code=1)
    assert run("delays", "cancel", "--exchange", "later", first["id"]) == "1 cancelled\n"
    assert first["id"] in run("delays", "cancel", "--exchange", "later", first["id"], second["id"], code=1)
    assert run("delays", "list", "--json") == ""


def test_definitions(run, server, tmp_path):
    file = tmp_path / "definitions.json"
    file.write_text(json.dumps({"queues": [{"name": "new"}, {"vhost": "/", "name": "own"}], "odd": [1]}))
    said = run("definitions", "import", file, code=1)
    assert str(file) in said and "--vhost" in said
    assert run("definitions", "import", file, "--vhost", "shop") == "2 new, 0 kept\nignored: odd (1): unknown section\n"
    assert {("shop", "new"), ("/", "own")} <= {(one["vhost"], one["name"]) for one in server.api().get("queues")}
    assert run("definitions", "import", "-", "--vhost", "shop", input=file.read_text()).startswith("0 new, 2 kept\n")


def test_explain(run):
    assert run("explain", "route", "--exchange", "later").endswith("The message reaches 1 queue: a/b c\n")
    assert "1 of 2 keys" in run("explain", "route", "--keys", "-", input="a/b c\nnone\n", code=1)
    assert "no virtual host 'none'" in run("explain", "route", "--vhost", "none", code=1)


def test_backup(run, tmp_path):
    assert "no damage was found" in run("backup", tmp_path / "backup")
    assert 'name="a/b c"' in menzil("journal", "dump", tmp_path / "backup")


def test_a_wrong_password_is_refused_and_not_printed(server, commands):
    for name, words in commands.items():
        said = menzil(*words, "--url", url(server, f"root:wr0ng-{len(name)}"), code=1)
        assert "Not_Authorized" in said and "wr0ng" not in said, name


def test_a_user_without_the_tag_is_refused(server, commands):
    server.api().put("policies/%2F/p", POLICY)
    flags = ["--url", url(server, "ada:s3cret")]
    listed = menzil(*commands.pop("policy list"), "--json", *flags)
    assert "a/b c" in menzil(*commands.pop("explain route"), *flags)
    assert "max-length" in menzil(*commands.pop("policy effective"), *flags)
    assert "first" in menzil(*commands.pop("delays list"), *flags)
    server.api().put("permissions/%2F/ada", {"configure": "^$", "write": "^$", "read": ".*"})
    assert "write or configure permission" in menzil(*commands.pop("delays cancel"), *flags, code=1)
    for name, words in commands.items():
        reason = "not authorised" if name in ("policy set", "policy clear") else "Not administrator user"
        assert reason in menzil(*words, *flags, code=1), name
    assert [one["priority"] for one in lines(listed)] == [2] and menzil("policy", "list", "--json", *flags) == listed


def test_an_unreachable_url_is_not_replaced_by_the_local_server(server, commands):
    env = os.environ | {"MENZIL_DATA_DIR": str(server.data)}
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        for name, words in commands.items():
            said = menzil(*words, "--url", f"http://{address}", code=1, env=env)
            assert f"cannot reach http://guest@{address}" in said, name


def test_menzil_url_precedes_menzil_data_dir(server, tmp_path):
    env = os.environ | {"MENZIL_URL": url(server), "MENZIL_DATA_DIR": str(tmp_path)}
    assert "virtual host shop" in menzil("stats", env=env)
    assert "does not use TLS" in menzil("stats", "--url", url(server).replace("http:", "https:"), code=1)
    assert "virtual host shop" in menzil("stats", "--username", "root", env=env)


def test_conflicting_flags_are_usage_errors(server):
    for words in ["stats", "--data-dir", server.data], ["explain", "route", "--definitions", "file"]:
        assert "cannot be used with" in menzil(*words, "--url", url(server), code=2)


def test_tls_and_separate_credentials(node, tmp_path, commands):
    pki = Pki(tmp_path / "tls")
    server = populate(node(**pki.settings))
    flags = ["--url", f"https://{server.listening['http-tls']}", "--username", "root", "--password", "s3cret"]
    commands["delays cancel"][-1] = server.api().get("delays/%2F")["delays"][0]["id"]
    for name, words in commands.items():
        assert "--ca-file" in menzil(*words, *flags, code=1), name
        assert menzil(*words, *flags, "--ca-file", pki.ca), name


def without(value, *keys):
    """Drops fields that change from one request to the next."""
    if isinstance(value, list):
        return [without(one, *keys) for one in value]
    if isinstance(value, dict):
        return {key: without(one, *keys) for key, one in value.items() if key not in keys}
    return value


@pytest.mark.parametrize("operation, body, method, route", [
    ("stats", {}, "GET", "stats"),
    ("queue", {"queue": "a/b c"}, "GET", "stats/queues/%2F/a%2Fb%20c"),
    ("explain", QUESTION, "POST", "explain"),
    ("effective", {"queue": "a/b c"}, "GET", "queues/%2F/a%2Fb%20c/effective-settings"),
    ("effective", {"exchange": "later"}, "GET", "exchanges/%2F/later/effective-settings"),
    ("delays", {"exchange": "later", "limit": 1}, "GET", "delays/%2F?exchange=later&limit=1"),
    ("cancel-delays", {"exchange": "later", "ids": [1]}, "POST", "delays/%2F/later/cancel"),
])
def test_the_old_route_answers_as_the_new_one(server, until, operation, body, method, route):
    api, changing = server.api(), ("uptime_ms", "journal", "due_in_ms", "due_at")
    # A search completes the audit records of the set-up, which would otherwise advance the log between the requests.
    api.get("audit")
    until(lambda: all(host["appended"] == host["committed"] for host in api.get("stats")["virtual_hosts"]))
    old = api.post(f"control/{operation}", body)
    new = api.call(method, route, {"ids": ["1"]} if "ids" in body else body)
    assert old and without(old, *changing) == without(new, *changing)


@pytest.mark.parametrize("operation, body, method, route", [
    ("queue", {"queue": "none"}, "GET", "stats/queues/%2F/none"),
    ("effective", {"vhost": "none", "queue": "q"}, "GET", "queues/none/q/effective-settings"),
    ("effective", {"exchange": "none"}, "GET", "exchanges/%2F/none/effective-settings"),
    ("delays", {"exchange": "none"}, "GET", "delays/%2F?exchange=none"),
    ("cancel-delays", {"exchange": "none", "ids": [1]}, "POST", "delays/%2F/none/cancel"),
])
def test_what_is_missing_is_400_on_the_old_route_and_404_on_the_new(server, operation, body, method, route):
    old = server.api().request("POST", f"control/{operation}", body)
    new = server.api().request(method, route, {"ids": [1]})
    assert (old.status, new.status) == (400, 404) and old.json["reason"] == new.json["reason"]


def test_the_old_route_changes_policies_and_imports_as_the_existing_routes(server):
    api = server.api()
    old = api.post("control/set-policy", POLICY | {"name": "p"})
    assert old == {"set": api.put("policies/%2F/p", POLICY, describe="true")}
    for resource, name, priority in [("policies/shop", "z", 0), ("policies/%2F", "b", 7), ("policies/%2F", "a", 2),
                                     ("operator-policies/%2F", "o", 9)]:
        api.put(f"{resource}/{name}", POLICY | {"priority": priority})
    listed = api.post("control/policies")["policies"]
    assert [one["name"] for one in listed] == list("bapoz")
    assert lines(menzil("policy", "list", "--json", "--url", url(server))) == listed
    assert api.post("control/clear-policy", {"name": "p"}) == {"cleared": "p"}
    assert api.request("DELETE", "policies/%2F/p").status == 404

    old = api.post("control/import", {"queues": [{"name": "one"}], "odd": [1]}, vhost="shop")
    new = api.request("POST", "definitions", {"queues": [{"name": "two"}], "odd": [1]},
                      default_vhost="shop", progress="true")
    assert old == json.loads(new.body) and [one["name"] for one in api.get("queues/shop")] == ["one", "two"]


@pytest.mark.parametrize("method, route, body, named", [
    ("GET", "delays/%2F?limit=many", None, "limit"),
    ("POST", "delays/%2F/later/cancel", {}, "ids"),
    ("POST", "delays/%2F/later/cancel", {"ids": ["soon"]}, "ids"),
    ("POST", "delays/%2F/later/cancel", {"ids": [1] * 10_001}, "10000"),
    ("POST", "explain", {"vhost": "/", "exchange": "later"}, "key"),
])
def test_bad_input_names_the_field(server, method, route, body, named):
    answer = server.api().request(method, route, body)
    assert answer.status == 400 and named in answer.json["reason"]
