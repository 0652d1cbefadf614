"""O08: an export comes back as it went, and an import is all or nothing."""

import json

from conftest import declare, get_all, settled_publish
from mqtt_fixtures import durable
from mqtt_node import WRITES, node  # noqa: F401
from test_access import rabbit_hash
from test_catalog import ALL

TYPED = {"n": 5, "half": 0.5, "flag": True, "text": "é\\"}


def definitions(vhost):
    """Of a virtual host and users whose names begin with its name, as an export has them."""
    def there(*objects):
        return [{"vhost": vhost, **one} for one in objects]

    lasting = {"durable": True, "auto_delete": False}
    policy = {"pattern": "^q", "apply-to": "queues", "priority": 1}
    return {
        "vhosts": [{"name": vhost, "limits": {"max-queues": 9}, "metadata": {
            "description": "d", "tags": ["t"], "default_queue_type": "quorum", "protected_from_deletion": False}}],
        "users": [{"name": f"{vhost}-{digest}", "password_hash": rabbit_hash(digest), "tags": ["management"],
                   "hashing_algorithm": f"rabbit_password_hashing_{digest}", "limits": {"max-channels": 9}}
                  for digest in ("md5", "sha256", "sha512")],
        "permissions": there({"user": f"{vhost}-md5", **ALL, "configure": "^own"}),
        "topic_permissions": there({"user": f"{vhost}-md5", "exchange": "amq.topic", "write": "^{username}", "read": ""}),
        "global_parameters": [{"name": vhost, "value": {"a": [1]}}],
        "parameters": there({"component": "operator_policy", "name": "cap", "value": policy | {"definition": {"max-length": 9}}},
                            {"component": "vhost-limits", "name": "limits", "value": {"max-queues": 9}}),
        "policies": there({"name": "p", **policy, "definition": {"message-ttl": 600_000, "overflow": "reject-publish"}}),
        "exchanges": there({"name": "sorter", "type": "headers", **lasting, "internal": False, "arguments": {}}),
        "queues": there(*[{"name": f"q-{kind}", "type": kind, **lasting,
                           "arguments": {"x-queue-type": kind, "x-max-length": 7, "owners": ["a", 1]}}
                          for kind in ("classic", "quorum")]),
        "bindings": there(
            {"source": "amq.fanout", "destination": "sorter", "destination_type": "exchange", "routing_key": "", "arguments": {}},
            {"source": "sorter", "destination": "q-classic", "destination_type": "queue", "routing_key": "", "arguments": TYPED}),
    }


def assert_routes(conn):
    channel = conn.channel()
    conn.call(channel, "confirm.select")
    settled_publish(conn, channel, "amq.fanout", "", b"no", {"headers": TYPED | {"n": "5"}})
    settled_publish(conn, channel, "amq.fanout", "", b"yes", {"headers": TYPED})
    assert get_all(conn, channel, "q-classic") == [b"yes"]


def part_of(export, vhost):
    return {section: [one for one in export[section] if (one.get("vhost") or one["name"]).startswith(vhost)]
            for section in definitions(vhost)}


def test_an_export_is_what_was_imported_and_starts_another_node(node, tmp_path):
    first = node()
    api = first.api()
    api.post("definitions", definitions("shop"))
    conn = first.amqp(vhost="shop", user="shop-md5", password="pw")
    declare(conn, conn.channel(), "own", exclusive=True)
    conn.call(1, "queue.bind", queue="own", exchange="amq.fanout")
    first.mqtt("c", **durable(4)).subscribe(("t", 1), ("$share/g/t", 1))
    api.put("users/ada", {"password": "pw", "tags": "management"})
    shovel = {"vhost": "/", "component": "shovel", "name": "s", "value": {"src-uri": "amqp://"}}
    inner = definitions("/")["exchanges"][0] | {"internal": True}
    api.post("definitions", {"parameters": [shovel], "exchanges": [inner]})
    export = api.get("definitions")
    assert part_of(export, "shop") == definitions("shop")
    assert len(export["queues"]) == len(export["bindings"]) == 2
    assert shovel in export["parameters"] and inner in export["exchanges"]
    assert json.loads(api.request("POST", "definitions", export, progress="true").body)["new"] == 0
    (tmp_path / "export.json").write_text(json.dumps(export))
    second = node(definitions=tmp_path / "export.json")
    assert second.api().get("definitions") == export
    assert_routes(second.amqp(vhost="shop", user="shop-md5", password="pw"))
    second.api("ada", "pw").get("whoami")
    for end in (first.kill9, first.stop):
        end()
        first.start()
        assert api.get("definitions") == export


def test_one_virtual_host_goes_into_another_also_as_an_upload(node):
    api = node().api()
    api.post("definitions", definitions("shop"))
    export = api.get("definitions/shop")
    api.put("vhosts/copy")
    api.post("definitions/copy", f'--b\r\nContent-Disposition: form-data; name="file"\r\n\r\n{json.dumps(export)}\r\n--b--\r\n')
    assert api.get("definitions/copy") == export | {"original_vhost_name": "copy"}


def test_an_export_of_menzil_goes_into_the_broker_under_test_and_back(node, api, broker, connect, name):
    vhost, own = "access" + name()[-8:], node().api()
    own.post("definitions", definitions(vhost))
    own.put(f"users/{vhost}-argon", {"password": "pw", "tags": ""})
    export = own.get("definitions")
    try:
        api.post("definitions", export | part_of(export, vhost))
        assert_routes(connect(vhost=vhost, user=f"{vhost}-md5", password="pw"))
        api.as_user(f"{vhost}-sha512", "pw").get("whoami")
        # Differs: RabbitMQ gives the importer all permissions in a new virtual host, Menzil only what the file says.
        assert api.request("DELETE", f"permissions/{vhost}/{api.user}").status == (404 if broker.menzil else 204)
        back, other = api.get("definitions"), node().api()
        other.post("definitions", back | part_of(back, vhost))
        assert other.get("definitions") == export
    finally:
        api.request("DELETE", f"vhosts/{vhost}")
        api.request("DELETE", f"global-parameters/{vhost}")
        api.post("users/bulk-delete", {"users": [one["name"] for one in part_of(export, vhost)["users"]]})


def test_a_queue_limit_holds_against_every_file_but_its_own(node):
    api, other = node().api(), node().api()
    api.post("definitions", definitions("shop"))
    api.put("vhost-limits/shop/max-queues", {"value": 1})
    other.post("definitions", api.get("definitions"))
    answer = other.request("POST", "definitions/shop", {"queues": [{"name": "more"}]})
    assert answer.status == 400 and "queue limit in vhost 'shop' (1)" in answer.json["reason"]
    assert other.get("definitions") == api.get("definitions")


def test_a_bad_file_changes_nothing(node):
    api = node().api()
    before = api.get("definitions")
    for section, wrong, told in [
        ("bindings", {"destination": "none"}, "bindings[1]"),
        ("queues", {"durable": "yes"}, "queues[1].durable"),
        ("users", {"password_hash": "!"}, 'users[2] "shop-sha512": password_hash'),
        ("permissions", {"read": "("}, 'permissions[0] "shop-md5": read'),
        ("topic_permissions", {"user": "nobody"}, 'no user "nobody"'),
    ]:
        file = definitions("shop")
        file[section][-1].update(wrong)
        answer = api.request("POST", "definitions", file)
        assert answer.status == 400 and told in answer.json["reason"], answer
        assert api.get("definitions") == before


def test_an_import_that_a_crash_cuts_short_is_finished_at_the_start(node, until):
    menzil = node(segment_bytes="1 MiB", journal_pending_bytes_max="64 KiB")
    api, count = menzil.api(), 5000
    file = {"vhosts": [{"name": "many"}], "queues": [{"vhost": "many", "name": f"{number:0250}"} for number in range(count)]}
    with menzil.fault(WRITES, "delay_enter=250ms"):
        importer = api.connect()
        importer.request("POST", "/api/definitions", json.dumps(file), {"Authorization": "Basic Z3Vlc3Q6Z3Vlc3Q="})
        until(lambda: api.request("GET", "vhost-limits/many").status == 200, pause=0.01)
        menzil.kill9()
    importer.close()
    menzil.start()
    assert "finishing an interrupted definitions import" in menzil.log_tail()
    assert len(api.get("definitions")["queues"]) == count
    api.put("permissions/many/guest", {"configure": ".*", "write": "", "read": ""})
    api.delete(f"queues/many/{0:0250}")
    menzil.crash()
    assert len(api.get("definitions")["queues"]) == count - 1, "and only once"
