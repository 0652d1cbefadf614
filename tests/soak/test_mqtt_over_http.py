"""The topic tree with 100,000 topics, and subscriptions over HTTP that are abandoned or whose token expires."""

import hmac
import json
import time

from cluster import Cluster
from mqtt_node import node  # noqa: F401
from support.cluster_api import SECRET, ask, bearer, done, encoded, files  # noqa: F401
from support.polling import until

TREE, SUBSCRIPTIONS = "mqtt/retained/%2F/tree", "mqtt/subscriptions/%2F"


def test_100000_topics_are_browsed_by_level(node):
    menzil = node()
    api, client = menzil.api(), menzil.mqtt()
    for start in range(0, 100_000, 1000):
        client.publish_all([(f"devices/{at:06}/state", b"on") for at in range(start, start + 1000)], retain=True)
    for prefix, after, count, below in [("", "", 1, 100_000), ("devices/", "099000/", 100, 1),
                                        ("devices/099999/", "", 1, 0)]:
        began = time.monotonic()
        items = api.get(TREE, prefix=prefix, after=after, truncate=100)["items"]
        print(f"\n{prefix!r}: {(time.monotonic() - began) * 1000:.1f} ms")
        assert [one["topics_below"] for one in items] == [below] * count


def test_an_abandoned_subscription_ends(node):
    api = node().api()
    created = api.post(SUBSCRIPTIONS, {"filters": ["#"]})["id"]
    # A poll would keep it alive, so its end is observed through the limit of 8 for each user.
    for _ in range(15):
        until(lambda: api.request("POST", SUBSCRIPTIONS, {"filters": ["#"]}).status == 200)
    assert api.request("POST", f"{SUBSCRIPTIONS}/{created}/get").status == 404


def test_a_token_has_its_scopes_through_a_follower_until_it_expires(files):
    with Cluster(0) as nodes:
        for _ in range(3):
            member = nodes.new_node()
            member.settings += ["--config", files / "settings.toml"]
            if member is nodes[0]:
                member.init()
            else:
                member.join(nodes[0].token())
        nodes.wait_until_replicated()
        api = nodes.followers()[0].api()
        scope = "mq.tag:management mq.configure:*/* mq.write:*/*/a.* mq.read:*/*/a.*"
        claims = {"sub": "olga", "aud": "mq", "exp": int(time.time()) + 10, "scope": scope}
        signed = ".".join(encoded(json.dumps(part).encode()) for part in ({"alg": "HS256", "kid": "k"}, claims))
        token = bearer(f"{signed}.{encoded(hmac.digest(SECRET, signed.encode(), 'sha256'))}")

        def post(target, body=None):
            return ask(api.as_user(None), "POST", target, body, token)

        assert post(SUBSCRIPTIONS, {"filters": ["b/#"]}).status == 401
        poll = f"{SUBSCRIPTIONS}/{post(SUBSCRIPTIONS, {'filters': ['a/#']}).json['id']}/get"
        assert [post("mqtt/publish/%2F", {"topic": one, "payload": ""}).status for one in ("a/1", "b/1")] == [200, 401]
        assert [one["topic"] for one in until(lambda: post(poll).json["messages"])] == ["a/1"]
        until(lambda: post(poll).status == 401)
        until(lambda: done(api, "GET", "mqtt/sessions") == [])
