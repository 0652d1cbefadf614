"""The API reports the delivery limit in force, and a STOMP client's failures count towards it."""

import pytest

from support.links import Site
from support.polling import until
from support.stomp_clients import menzil, stomp  # noqa: F401

QUORUM = {"x-queue-type": "quorum"}
ATTEMPTS = 30


def set_limit(api, queue, limit):
    api.put(f"policies/%2F/{queue}", {"pattern": f"^{queue}$", "apply-to": "quorum_queues",
                                      "definition": {"delivery-limit": limit}})


def test_the_api_reports_the_limit_in_force(menzil):
    site = Site(menzil)
    for queue, arguments, limit in [("default", QUORUM, 20), ("own", QUORUM | {"x-delivery-limit": 0}, 0),
                                    ("none", QUORUM | {"x-delivery-limit": -1}, "unlimited"),
                                    ("classic", {}, None), ("limited", {"x-delivery-limit": 3}, 3)]:
        site.declare(queue, arguments)
        assert site.api.get(f"queues/%2F/{queue}").get("delivery_limit") == limit
    assert {"name": "default", "delivery_limit": 20} in site.api.get("queues", columns="name,delivery_limit")


def test_a_client_that_lifts_a_reported_limit_keeps_its_message(menzil):
    site = Site(menzil)
    site.declare("endpoint", QUORUM)

    def is_unlimited():
        return site.api.get("queues/%2F/endpoint").get("delivery_limit", "unlimited") == "unlimited"

    if not is_unlimited():
        set_limit(site.api, "endpoint", -1)
        until(is_unlimited)
    site.publish("endpoint", [b"kept"])
    with site.open() as conn:
        for _ in range(ATTEMPTS):
            got = conn.call(1, "basic.get", queue="endpoint")
            assert got.name == "basic.get-ok"
            conn.send(1, "basic.reject", delivery_tag=got.delivery_tag, requeue=True)
    assert site.bodies("endpoint") == [b"kept"]


@pytest.mark.parametrize(("queue", "argument", "policy", "headers", "expected"), [
    ("by-argument", {"x-delivery-limit": 2}, None, {}, 3),
    ("by-policy", {}, 2, {}, 3),
    ("not-failed", {"x-delivery-limit": 2}, None, {"delivery_failed": "false"}, ATTEMPTS),
    ("by-default", {}, None, {}, ATTEMPTS),
    ("failed", {}, None, {"delivery_failed": "true"}, 21),
])
def test_a_stomp_nack_counts_towards_a_limit_that_was_asked_for(menzil, stomp, queue, argument, policy, headers,
                                                                expected):
    site = Site(menzil)
    if policy:
        set_limit(site.api, queue, policy)
    site.declare(queue, QUORUM | argument)
    site.publish(queue, [b"poison", b"next"])
    client = stomp()
    client.send("SUBSCRIBE", destination=f"/amq/queue/{queue}", id="s", ack="client-individual", prefetch_count=1)
    deliveries = 0
    while deliveries < ATTEMPTS and (got := client.expect("MESSAGE")).body == b"poison":
        deliveries += 1
        client.send("NACK", id=got["ack"], **headers)
    assert deliveries == expected
