"""The memory of shovels whose destinations refuse messages."""

import pytest

from management import message
from mqtt_node import node  # noqa: F401
from support.links import Site
from support.polling import until

FULL = {"pattern": "^to$", "definition": {"max-length": 0, "overflow": "reject-publish"}}


@pytest.fixture
def here(node):
    return Site(node(memory_high_watermark="128MiB", body_cache_bytes="1MiB"))


def stall(here, links, bodies, **keys):
    names = [f"q{number}" for number in range(links)]
    here.api.put("policies/%2F/full", FULL)
    for name in names:
        here.declare(name)
        here.publish(name, bodies)
    for name in names:
        here.shovel(name, src_queue=name, dest_queue="to", reconnect_delay=0.5, **keys)
    until(lambda: all(here.length(name) < len(bodies) for name in names))
    return names


def has_alarm(here):
    return here.api.get("nodes")[0]["mem_alarm"]


def test_stalled_shovels_take_one_message_each_beyond_their_shared_memory(here):
    names = stall(here, 50, [b"x" * 100_000] * 12)
    here.declare("healthy")
    here.shovel(src_queue="healthy", dest_queue="open")
    here.publish("healthy", [b"x" * 100_000] * 20)
    here.reaches(forwarded=20)
    # An eighth of the watermark is 168 messages, and the last grant can exceed it by 11.
    assert sum(12 - here.length(name) for name in names) <= 168 + 11 + len(names)


def test_stalled_shovels_raise_no_alarm_while_the_machine_has_memory(here):
    names = stall(here, 18, [b"x" * 8_000_000], dest_uri=here.uri)
    until(lambda: here.api.get("nodes")[0]["mem_used"] > 128 << 20)
    # The watermark itself still applies to backlogs.
    until(lambda: "growing queues are throttled" in str(here.api.get("doctor")))
    here.declare("healthy")
    here.publish("healthy", [b"1"])
    here.api.delete("policies/%2F/full")
    until(lambda: here.length("to") == len(names))


def test_the_memory_alarm_does_not_block_the_shovels_that_cause_it(node):
    here = Site(node(memory_high_watermark="128MiB", memory_bytes="130MiB", body_cache_bytes="1MiB"))
    names = stall(here, 18, [b"x" * 8_000_000])
    until(lambda: has_alarm(here))
    until(lambda: "Repair those destinations" in str(here.api.get("doctor")))
    here.api.delete("policies/%2F/full")
    until(lambda: here.length("to") == len(names))
    until(lambda: not has_alarm(here))


def test_the_alarm_leaves_room_for_buffers_beside_a_blocked_backlog(node):
    here = Site(node(memory_high_watermark="64MiB", paging_bytes_max="1MiB"))
    here.declare("abandoned")

    def is_blocked():
        response = here.api.request("POST", "exchanges/%2F/amq.default/publish", message("abandoned", "x" * 500_000))
        return response.status != 200

    until(is_blocked, pause=0.05)
    # The buffers remain after the block has ended.
    limit = {"max-length": here.length("abandoned")}
    here.api.put("policies/%2F/limit", {"pattern": "abandoned", "definition": limit})
    until(lambda: not is_blocked())
    used = here.api.get("watermarks")["memory_used"]
    for excess_mib, alarms in (8, []), (36, ["memory"]):
        here.api.put("watermarks", {"memory_high_watermark": used - (excess_mib << 20)})
        assert here.api.get("watermarks")["alarms"] == alarms
