"""What Explain, `menzil top`, CSV files and the manual say is true, and safe to act on."""

import csv
import io
import json
import socket

import install
from cluster import Cluster
from command_line import Ctl, menzil
from management import message
from mqtt_node import node  # noqa: F401
from support.ingest import put_rule, values


def test_bind_names_the_collections_that_miss_the_new_key(node):
    own = node()
    api = own.api()
    api.put("queues/%2F/billing")
    api.post("bindings/%2F/e/amq.topic/q/billing", {"routing_key": "order.*"})
    put_rule(own, "created", exchange="amq.topic", binding_key="order.created")
    put_rule(own, "everything", exchange="amq.topic", binding_key="#")
    for wrong, right in ("orders.created", "order.created"), ("order.created.v2", "order.created"):
        asked = api.post("explain", {"vhost": "/", "exchange": "amq.topic", "key": wrong})
        assert [one.get("corrected_key") for one in asked["explanation"]["path"]["near_misses"]] == [right]
    copied = api.post("bindings/%2F/e/amq.topic/copy", {"from": "order.created", "to": "orders.created"})
    assert copied == {"destinations": ["billing"], "collections": ["created"]}


def test_top_does_not_show_unknown_totals_as_zero(until):
    with Cluster(3, ["segment_bytes=1 MiB"]) as cluster:
        cluster.leader().api("PUT", "queues/%2F/orders", {"durable": True})
        survivor = cluster.leader()

        def top():
            return survivor.run("top", "--once", "--data-dir", survivor.data)

        assert "1 queues" in top()
        for other in cluster.followers():
            other.kill()
        shown = until(lambda: "orders" not in (text := top()) and text, limit=120)
        assert shown.startswith("Unknown: no answer from the virtual hosts /"), shown
        assert "? queues" in shown and "Queues unknown" in shown and "Findings  none" not in shown
        survivor.run("doctor", "--data-dir", survivor.data, code=1)


def test_explain_names_the_collections_that_store_a_message(node, tmp_path):
    own = node()
    put_rule(own, "orders", exchange="amq.topic", binding_key="order.*")
    put_rule(own, "readings", topic="sensors/#")
    Ctl(own)("export_definitions", tmp_path / "all.json")
    for source in ["--data-dir", own.data], ["--definitions", tmp_path / "all.json"]:
        explain = ["explain", "route", *source, "--exchange", "amq.topic"]
        assert "is stored in collection 'orders'" in menzil(*explain, "--key", "order.created")
        assert menzil(*explain, "--keys", "-", input="order.paid\nsensors.1\n").splitlines() == [
            "ok    order.paid → collection 'orders'", "ok    sensors.1 → collection 'readings'",
            "2 keys, each reaches a queue or a collection"]
        assert "no queue" in menzil(*explain, "--key", "user.created", code=1)
    for key, collection in ("order.created", "orders"), ("sensors.1", "readings"):
        tree = own.api().post("explain", {"vhost": "/", "exchange": "amq.topic", "key": key})["explanation"]
        assert (tree["verdict"], tree["collections"]) == ("routed", [collection])
        own.api().post("exchanges/%2F/amq.topic/publish", message(key, "7"))
        assert values(own, collection) == [7]


def formulas(text):
    """The cells that a spreadsheet would run, whichever separator it expects."""
    cells = [cell for separator in ",;\t" for row in csv.reader(io.StringIO(text, newline=""), delimiter=separator)
             for cell in row]
    return [cell for cell in cells if cell.lstrip(' "\t').startswith("=")]


def test_ctl_writes_no_formula(node):
    ctl = Ctl(node())
    for name in "=1+1", "a;=1+1":
        ctl("declare", "queue", f"name={name}")
    ctl("set_policy", "--priority=-5", "low", "^x$", '{"max-length": 1}')
    listed = ctl("list_queues", "name", "--formatter", "csv")
    assert sorted(listed.splitlines()) == ['"\'=1+1"', '"a;\'=1+1"', '"name"'] and not formulas(listed)
    assert ctl("list_policies", "--formatter", "csv").endswith(',"-5"\n')


def test_an_export_has_no_formula(node):
    own = node(ingest="t:c")
    document = {"text": "a;=1+1", "tab": "a\t =1", "lines": "a\n=1", "list": ["a;=1"], "b;=1": -5}
    own.mqtt().publish("t", json.dumps(document).encode(), 1)
    exported = menzil("documents", "export", "c", "--format", "csv", "--data-dir", own.data)
    [row] = csv.DictReader(io.StringIO(exported))
    assert (row["text"], row["b;'=1"], formulas(exported)) == ("a;'=1+1", "-5", [])


def test_the_manual_says_that_the_bridges_of_a_mosquitto_conf_connect(node, tmp_path):
    own = node()
    own.kill9()
    with socket.create_server(("127.0.0.1", 0)) as remote:
        remote.settimeout(60)
        (tmp_path / "mosquitto.conf").write_text(
            f"connection trial\naddress 127.0.0.1:{remote.getsockname()[1]}\ntopic # in 1\n")
        own.settings = ["--config", tmp_path / "mosquitto.conf"]
        own.start()
        remote.accept()[0].close()
    page = (install.ROOT / "docs/reference/mosquitto-conf.md").read_text()
    assert "inactive" not in page and "connects as soon as Menzil starts" in page
