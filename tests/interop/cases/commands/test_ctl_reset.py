"""`stop_app`, `reset` and `start_app` empty a single node."""

import json

from command_line import Ctl, menzil
from management import message
from mqtt_node import node  # noqa: F401
from tls_fixtures import logs_in


def fill(server, api):
    ctl = Ctl(server)
    ctl("add_vhost", "shop")
    ctl("add_user", "ada", "pw")
    ctl("set_permissions", "ada", ".*", ".*", ".*")
    ctl("set_user_limits", "ada", '{"max-connections": 5}')
    ctl("set_vhost_limits", '{"max-queues": 5}')
    ctl("set_global_parameter", "colour", '"red"')
    ctl("set_policy", "short", ".", '{"max-length": 5}')
    ctl("set_parameter", "federation-upstream", "up", '{"uri": "amqp://"}')
    api.put("queues/%2F/q", {"durable": True})
    api.post("exchanges/%2F/amq.default/publish", message("q") | {"properties": {"delivery_mode": 2}})


def reset(ctl, verb="reset"):
    for step in "stop_app", verb, "start_app":
        ctl(step)


def test_a_reset_needs_stop_app_and_leaves_an_empty_node(node):
    server = node()
    ctl, api = Ctl(server), server.api()
    empty = api.get("definitions")
    fill(server, api)
    server.mqtt("device").publish("state", b"on", qos=1, retain=True)
    ctl("enable_vhost_deletion_protection", "shop")
    full = api.get("definitions")
    for steps in [], ["suspend_listeners"], ["drain"], ["stop_app", "start_app"]:
        for step in steps:
            ctl(step)
        assert "run `stop_app` first" in ctl("force_reset", code=64)
    ctl("stop_app")
    assert "protected from deletion" in ctl("reset", code=64)
    assert "--data-dir" in menzil("ctl", "--url", f"http://{server.listening['http']}", "force_reset", code=77)
    assert api.get("definitions") == full
    ctl("delete_user", "guest")

    ctl("force_reset")
    assert server.knock().reason != 0
    ctl("start_app")
    assert api.get("definitions") == empty and api.get("mqtt/retained/%2F")["items"] == []
    assert logs_in(server) and not logs_in(server, user="ada", password="pw") and server.knock().reason == 0
    api.put("queues/%2F/after", {"durable": True})
    server.crash()
    assert ctl.rows("list_queues") == [["after", "0"]] and ctl.rows("list_vhosts") == [["/"]]
    assert [row[0] for row in ctl.rows("list_users")] == ["guest"]


def test_a_reset_applies_the_settings_again(node, tmp_path, until):
    definitions = tmp_path / "definitions.json"
    text = json.dumps({"queues": [{"name": "defined", "vhost": "/", "durable": True}]})
    definitions.write_text(text)
    server = node('[[ingest_rules]]\nname = "r"\ncollection = "docs"\nexchange = "amq.fanout"\n',
                  definitions=definitions, default_user="root", default_pass="secret")
    ctl, api = Ctl(server), server.api().as_user("root", "secret")

    def store(number):
        api.post("exchanges/%2F/amq.fanout/publish", message("k", json.dumps({"n": number})))
        find = "POST", "collections/%2F/docs/find", "{}"
        return until(lambda: f'"n":{number}'.encode() in (body := api.request(*find).body) and body)

    store(1)
    fill(server, api)
    definitions.write_text("{")
    ctl("stop_app")
    assert "nothing was deleted" in ctl("reset", code=64)
    definitions.write_text(text)
    reset(ctl)
    assert ctl.rows("list_queues") == [["defined", "0"]]
    assert logs_in(server, user="root", password="secret") and not logs_in(server)
    assert b'"n":1' not in store(2)
