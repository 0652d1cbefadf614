"""Ingest rules in the settings, the HTTP API and definitions."""

import os
import subprocess

import pytest

from mqtt_node import node  # noqa: F401
from support.ingest import put_rule, values

FILE = """
virtual_hosts = ["/", "shop"]
ingest = "a:b/#:colons, x:colons"

[[ingest_rules]]
vhost = "shop"
name = "orders"
collection = "Orders.v2"
exchange = "amq.topic"
binding_key = "order.*"
max_documents = 10
overflow = "drop"
"""


@pytest.mark.parametrize("environment, file, parts", [
    ("ok:c,a/#/b:c", "", ["MENZIL_INGEST", '"a/#/b:c"', "not a valid topic filter"]),
    ("sensors/#", "", ['"sensors/#"', "FILTER:COLLECTION"]),
    (":c", "", ['":c"', "not a valid topic filter"]),
    ("a:", "", ['"a:"', "not a valid collection name"]),
    ("a:_mqtt", "", ["not a valid collection name"]),
    ("$share/g/a:c", "", ["omit $share"]),
    ("a:c,b:C", "", ["differ only in case"]),
    ("", '[[ingest_rules]]\ntopic = "a"', ["menzil.toml:1", "has no collection"]),
    ("", '[[ingest_rules]]\ncollection = "c"', ['rule 1 ("c")', "either topic, or exchange"]),
    ("", '[[ingest_rules]]\ncollection = "c"\ntopic = "a"\nmax_docs = 1', ["menzil.toml:4", "max_documents"]),
    ("", '[[ingest_rules]]\ncollection = "c"\ntopic = "a"\noverflow = "block"', ['"refuse" or "drop"']),
    ("", '[[ingest_rules]]\ncollection = "c"\ntopic = "a"\nvhost = "v"', ["virtual_hosts"]),
    ("", 'ingest_url = "mysql://u:secret@127.0.0.1:1/d"', ["ingest_url"]),
])
def test_a_wrong_rule_stops_the_start_and_names_itself(node, tmp_path, environment, file, parts):
    if not os.environ.get("INTEROP_BINARY"):
        pytest.skip("about Menzil's own settings")
    (tmp_path / "menzil.toml").write_text(file)
    command = [os.environ["INTEROP_BINARY"], "server", "--config", "menzil.toml", "--data-dir", "data"]
    done = subprocess.run(command, env={"MENZIL_INGEST": environment}, cwd=tmp_path, capture_output=True, text=True,
                          timeout=60, check=False)
    assert done.returncode and all(part in done.stderr for part in parts), done.stderr
    assert "secret" not in done.stderr and not (tmp_path / "data").exists()


def test_a_wrong_rule_gets_400_and_changes_nothing(node):
    own = node(FILE)
    put_rule(own, "r", topic="t", max_bytes=5000)
    put_rule(own, "other", collection="r", topic="u", max_documents=5)
    before = own.api().get("ingest-rules")
    for rule, part in [
        ({"topic": "a/#/b"}, "topic filter"),
        ({"topic": "a\0"}, "topic filter"),
        ({"topic": "t", "exchange": "x"}, "either topic"),
        ({"topic": "t", "binding_key": "x"}, "either topic"),
        ({}, "either topic"),
        ({"topic": "t", "collection": 'a"; drop table r'}, "collection name"),
        ({"topic": "t", "collection": "R"}, "differ only in case"),
        ({"topic": "t", "max_age": 5}, "max_age_seconds"),
        ({"topic": "t", "max_documents": -1}, "max_documents"),
        ({"topic": "t", "backlog_max": 0}, "backlog_max"),
        ({"topic": "t", "overflow": "block"}, "refuse"),
        ({"topic": "t", "max_documents": 6}, "different values of max_documents"),
        ({"exchange": "x" * 256}, "255 bytes"),
    ]:
        answer = own.api().request("PUT", "ingest-rules/%2F/r", {"collection": "r", **rule})
        assert answer.status == 400 and part in answer.json["reason"] and '"r"' in answer.json["reason"], answer
    for method in ("PUT", "DELETE"):
        answer = own.api().request(method, "ingest-rules/%2F/colons", {"collection": "c", "topic": "t"})
        assert answer.status == 400 and "comes from the settings" in answer.json["reason"]
    assert own.api().request("DELETE", "ingest-rules/%2F/none").status == 404
    assert own.api().request("PUT", "ingest-rules/none/r", {"collection": "c", "topic": "t"}).status == 404
    assert own.api().request("PUT", "ingest-rules/%2F/r", own.api().get("ingest-rules/%2F/r")).status == 204
    assert own.api().get("ingest-rules") == before
    assert [one["name"] for one in own.api().get("collections/%2F")] == ["colons", "r"]
    for name in ("r", "other"):
        own.api().delete(f"ingest-rules/%2F/{name}")
    answer = own.api().request("PUT", "ingest-rules/%2F/r", {"collection": "R", "topic": "t"})
    assert answer.status == 400 and "only in case" in answer.json["reason"]


def test_definitions_carry_rules_from_every_source(node):
    own, other = node(FILE), node()
    put_rule(own, "api", topic="t", max_age_seconds=60)
    exported = own.api().get("definitions")
    assert exported["ingest_rules"] == [
        {"vhost": "/", "name": "colons", "collection": "colons", "topic": "a:b/#"},
        {"vhost": "/", "name": "colons-2", "collection": "colons", "topic": "x"},
        {"vhost": "/", "name": "api", "collection": "api", "topic": "t", "max_age_seconds": 60},
        {"vhost": "shop", "name": "orders", "collection": "Orders.v2", "exchange": "amq.topic",
         "binding_key": "order.*", "max_documents": 10, "overflow": "drop"},
    ]
    wrong = {**exported, "ingest_rules": [*exported["ingest_rules"], {"vhost": "/", "name": "bad", "collection": "c"}]}
    answer = other.api().request("POST", "definitions", wrong)
    assert answer.status == 400 and 'ingest_rules[4] "bad"' in answer.json["reason"]
    assert other.api().get("ingest-rules") == []
    for target in (own, other):
        target.api().post("definitions", exported)
        target.crash()
        assert len(target.api().get("ingest-rules")) == 4
        target.mqtt().publish("a:b/c", b"1", 1)
        assert values(target, "colons") == [1]
    other.api().post("definitions/%2F", own.api().get("definitions/shop"))
    assert other.api().get("ingest-rules/%2F/orders")["collection"] == "Orders.v2"


def test_a_rule_needs_the_permissions_to_read_its_messages(node):
    own = node()
    api = own.api()
    for user, tags in (("maker", "policymaker"), ("viewer", "management")):
        api.put(f"users/{user}", {"password": "pw", "tags": tags})
        api.put(f"permissions/%2F/{user}", {"configure": "^mine", "write": "", "read": "^amq.topic$"})
    api.put("topic-permissions/%2F/maker", {"exchange": "amq.topic", "write": "", "read": r"^public\."})
    put_rule(own, "theirs", topic="t")

    def status(user, name="r", method="PUT", **rule):
        body = {"collection": "mine", **rule}
        return api.as_user(user, "pw").request(method, f"ingest-rules/%2F/{name}", body).status

    assert status("viewer", topic="public/#") == 401
    assert status("maker", topic="#") == status("maker", exchange="amq.topic") == 401
    assert status("maker", exchange="amq.direct") == status("maker", topic="public/#", collection="theirs") == 401
    assert status("maker", "theirs", "DELETE") == status("maker", "theirs", topic="public/#") == 401
    assert status("maker", topic="public/#") == 201
    assert status("maker", method="DELETE") == 204
