"""What monitoring agents ask for, with the types that they read it into; and history."""

import pytest
from management import message, path
from mqtt_node import node  # noqa: F401

AGENTS = {
    "telegraf": "overview nodes nodes/NODE/memory queues exchanges federation-links",
    "datadog": "overview nodes queues exchanges vhosts vhosts/%2F/connections queues/%2F/q/bindings aliveness-test/%2F",
    "netdata": "whoami definitions overview nodes vhosts queues",
}


def figures(prefix, names):
    return {prefix + name + end: kind for name in names.split() for end, kind in (("", int), ("_details.rate", float))}


def of_type(kind, names, prefix=""):
    return {prefix + name: kind for name in names.split()}


LENGTHS = "messages messages_ready messages_unacknowledged"
TRAFFIC = figures("message_stats.", "publish ack deliver deliver_no_ack deliver_get get get_empty get_no_ack redeliver")
FIELDS = {
    "overview": TRAFFIC | figures("queue_totals.", LENGTHS) | figures("message_stats.", "confirm return_unroutable drop_unroutable")
    | figures("churn_rates.", "channel_closed channel_created connection_closed connection_created queue_created queue_deleted")
    | of_type(int, "channels connections consumers exchanges queues", "object_totals.")
    | of_type(str, "cluster_name rabbitmq_version") | {"listeners": list},
    "nodes": of_type(int, "disk_free disk_free_limit fd_total fd_used mem_limit mem_used sockets_total sockets_used uptime")
    | of_type(bool, "running mem_alarm disk_free_alarm being_drained") | of_type(str, "name os_pid") | {"partitions": list},
    "nodes/NODE/memory": {"memory.total.rss": int},
    "queues": TRAFFIC | figures("", LENGTHS) | of_type(str, "name vhost node type state")
    | of_type(int, "consumers message_bytes_ready") | of_type(bool, "durable auto_delete"),
    "exchanges": figures("message_stats.", "publish_in publish_out") | of_type(str, "name vhost type"),
    "vhosts": TRAFFIC | figures("", LENGTHS) | {"name": str, "cluster_state": dict},
    "vhosts/%2F/connections": of_type(str, "vhost state"),
    "aliveness-test/%2F": {"status": str},
    "whoami": {"tags": list},
    "definitions": {"rabbitmq_version": str, "global_parameters": list},
}


@pytest.mark.parametrize("agent, at", [(agent, at) for agent, asked in AGENTS.items() for at in asked.split()])
def test_an_agent_finds_its_fields(api, conn, agent, at):
    api.put("queues/%2F/q", {"durable": True})
    api.post("exchanges/%2F/amq.default/publish", message("q"))
    answer = api.get(at.replace("NODE", api.get("overview")["node"]))
    for field, kind in FIELDS.get(at, {}).items():
        value = answer[0] if isinstance(answer, list) else answer
        for key in field.split("."):
            value = value[key]
        assert type(value) is kind, field


def test_lengths_have_a_past_and_a_rate(api, until):
    api.put("queues/%2F/rising", {"durable": True})

    def risen():
        api.post("exchanges/%2F/amq.default/publish", message("rising"))
        details = api.get("queues/%2F/rising", lengths_age=60, lengths_incr=5)["messages_details"]
        return details["rate"] and details

    details = until(risen)
    newest, before = details["samples"][:2]
    assert newest["timestamp"] - before["timestamp"] == 5000 and newest["sample"] > before["sample"]
    assert details["avg_rate"] > 0


def test_a_client_of_mqtt_is_shown_counted_and_closed(node, until):
    one = node()
    api, client = one.api(), one.mqtt("sensor", 5, keep_alive=90)
    client.subscribe(("a", 0))
    client.publish("a")
    client.message()
    [shown] = api.get("connections")
    assert (shown["protocol"], shown["timeout"], shown["client_properties"]) == ("MQTT 5-0", 90, {"client_id": "sensor"})
    assert api.get("exchanges/%2F/amq.topic", columns="message_stats.publish_out") == {"message_stats": {"publish_out": 1}}
    assert api.get("overview")["message_stats"]["deliver_no_ack"] == 1
    api.delete(path("connections", shown["name"]))
    assert client.closed() == 0x98


def test_what_is_not_here_says_so(api):
    answer = api.request("GET", "queues/quorum/%2F/q/status")
    assert (answer.status, answer.json["error"]) == (404, "not_supported")
