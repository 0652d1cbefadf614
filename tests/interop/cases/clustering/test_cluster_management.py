"""The management API through any node of a cluster, with virtual hosts on different leaders.

There are five nodes, so that a virtual host can lose its majority while the catalog keeps its own. A busy machine can
cause an election at any time, so requests are repeated until their answer is complete.
"""

import concurrent.futures
import contextlib
import functools
import hmac
import json
import os
import subprocess
import time
import urllib.parse

import pytest

import broker
import rawamqp
import rawmqtt
from cluster import WAIT_SECONDS, Cluster, group
from management import Api, message
from support.cluster_api import SECRET, ask, bearer, done, encoded, files  # noqa: F401
from support.polling import until

VHOSTS = ["a", "b c", "d", "e"]
EVERYTHING = {"configure": ".*", "write": ".*", "read": ".*"}
PASSWORD = {"password": "pw", "hashing_algorithm": "rabbit_password_hashing_sha256"}
DEFINITIONS = {
    "vhosts": [{"name": vhost, "limits": {"max-connections": 50}} for vhost in VHOSTS],
    "users": [{"name": "ann", "tags": ["management"], **PASSWORD}],
    "permissions": [*({"user": "guest", "vhost": vhost, **EVERYTHING} for vhost in VHOSTS),
                    *({"user": "ann", "vhost": vhost, **EVERYTHING, "configure": "^ann"} for vhost in VHOSTS[1:3])],
    "exchanges": [{"vhost": vhost, "name": "x", "type": "topic"} for vhost in VHOSTS],
    "queues": [{"vhost": vhost, "name": f"q{(3 * n + at) % 7}", "auto_delete": n == 1}
               for at, vhost in enumerate(VHOSTS) for n in range(3)],
    "bindings": [{"vhost": vhost, "source": "x", "destination": f"q{at}", "destination_type": "queue"}
                 for at, vhost in enumerate(VHOSTS)],
    "policies": [{"vhost": vhost, "name": "p", "pattern": "^q", "priority": -at, "definition": {"max-length": 99}}
                 for at, vhost in enumerate(VHOSTS)],
    "parameters": [{"vhost": vhost, "component": "operator_policy", "name": "o",
                    "value": {"pattern": "^z", "definition": {"max-length": 9}}} for vhost in VHOSTS],
}


@pytest.fixture(scope="module")
def shared(files):
    with Cluster(0, ["event_virtual_host=/"]) as nodes:
        for settings in [], [], [], [], [f"definitions={files / 'definitions'}"]:
            node = nodes.new_node(settings)
            node.settings += ["--config", files / "settings.toml"]
            if node is nodes[0]:
                node.init()
            else:
                node.join(nodes[0].token())
        until(lambda: ask(nodes[0].api(), "GET", "queues/configured/from-setting").status == 200)
        done(nodes[1].api(), "POST", "definitions", DEFINITIONS)
        nodes.wait_until_replicated()
        yield nodes


@pytest.fixture
def cluster(shared):
    yield shared
    shared.print_logs()


def test_answers_equal_those_of_a_single_node(cluster, files):
    settings = ["event_virtual_host=/", f"definitions={files / 'definitions'}"]
    single = broker.Menzil(os.environ["INTEROP_BINARY"], settings)
    with contextlib.closing(single):
        single.fresh()
        single.api().post("definitions", DEFINITIONS)
        queues = "queues?columns=name,vhost,policy,auto_delete"
        targets = [
            queues, f"{queues}&sort_reverse=true", f"{queues}&sort=name&page=2&page_size=5",
            f"{queues}&sort=auto_delete&sort_reverse=true&page=3&page_size=4", f"{queues}&page=1&page_size=3&name=q3",
            f"{queues}&page=9", f"{queues}&page=0", f"{queues}&search=[&use_regex=true", "queues/b%20c?columns=name",
            "queues?columns=name&sort=vhost&sort_reverse=true", "queues/none", "queues/d/none", "bindings", "policies",
            "policies?sort=priority", "operator-policies", "parameters", "parameters/vhost-limits/d", "vhost-limits",
            "exchanges?columns=name,vhost&page=4&page_size=9", "vhosts?columns=name", "vhosts/d?columns=name,messages",
            "permissions", "vhosts/d/permissions", "rights/d", "overview?columns=object_totals,queue_totals.messages",
            "overview?columns=object_totals&vhost=d", "connections/none", "definitions/d",
        ]
        for number, target in enumerate(targets):
            for user in ("guest", "guest"), ("ann", "pw"):
                ours = ask(cluster[number % 5].api().as_user(*user), "GET", target)
                theirs = single.api(*user).request("GET", target)
                assert (ours.status, ours.json) == (theirs.status, theirs.json), (target, user)
        exports = [done(api, "GET", "definitions") | {"users": None} for api in (cluster[3].api(), single.api())]
        assert exports[0] == exports[1]
        same = DEFINITIONS | {"users": []}
        conflicting = {"vhosts": [{"name": "never"}],
                       "queues": [{"vhost": "d", "name": "new"}, {"vhost": "e", "name": "q3", "auto_delete": True}]}
        for request in [
            ("control/policies", {}), ("control/effective", {"vhost": "d", "queue": "q2"}),
            *(("explain", {"vhost": vhost, "exchange": "x", "key": ""}) for vhost in ("e", "none")),
            ("definitions?dry_run=true", same | {"exchanges": [{"vhost": "d", "name": "n", "type": "fanout"}]}),
            ("definitions", conflicting), ("control/import", same),
        ]:
            ours, theirs = ask(cluster[2].api(), "POST", *request), single.api().request("POST", *request)
            assert (ours.status, ours.json) == (theirs.status, theirs.json), request
        for target in "vhosts/never", "queues/d/new":
            assert ask(cluster[0].api(), "GET", target).status == 404
        stats = [done(api, "GET", "stats")["virtual_hosts"] for api in (cluster[4].api(), single.api())]
        assert [one["name"] for one in stats[0]] == [one["name"] for one in stats[1]]


def test_changes_and_large_bodies_reach_the_leader_of_a_new_virtual_host(cluster):
    done(cluster[0].api(), "PUT", "vhosts/new")
    first, second, third = (node.api() for node in cluster.followers("new")[:3])
    done(first, "PUT", "queues/new/q", {"durable": True})
    policy = {"vhost": "new", "name": "p", "pattern": "q", "definition": {"max-length": 1}}
    done(second, "POST", "control/set-policy", policy)
    payload = "0123456789" * 200_000
    done(second, "POST", "exchanges/new/amq.default/publish", message("q", payload, delivery_mode=2))
    assert done(third, "GET", "queues/new/q", columns="messages,policy") == {"messages": 1, "policy": "p"}
    assert done(third, "GET", "queues/new/q/messages")[0]["payload_bytes"] == len(payload)
    [got] = done(first, "POST", "queues/new/q/get", {"count": 1, "ackmode": "ack_requeue_true", "encoding": "auto"})
    assert got["payload"] == payload
    assert ask(first, "PUT", "queues/new/other", {"arguments": {"x": "y" * 1_100_000}}).status == 413
    assert ask(first, "PUT", "topic-permissions/new/ann", {"exchange": "none", "read": "", "write": ""}).status == 400
    assert ask(first, "HEAD", "queues/new/q").status == 200
    owner = Api(str(cluster.followers("new")[0].data / "menzil.sock"), user=None)
    done(owner, "PUT", "queues/new/owned", {"durable": True})
    done(third, "DELETE", "vhosts/new")
    assert ask(first, "GET", "queues/new").status == 404


def token_with(scope):
    claims = {"sub": "olga", "aud": "mq", "exp": int(time.time()) + 3600, "scope": scope}
    signed = ".".join(encoded(json.dumps(part).encode()) for part in ({"alg": "HS256", "kid": "k"}, claims))
    return f"{signed}.{encoded(hmac.digest(SECRET, signed.encode(), 'sha256'))}"


def test_a_token_needs_all_permissions_to_redirect_by_policy_on_every_node(cluster):
    policy = {"pattern": "^olga", "definition": {"dead-letter-exchange": "olga"}}
    for node in cluster:
        for names, statuses in ("olga*", [401]), ("*", [201, 204]):
            token = token_with(f"mq.tag:policymaker mq.configure:d/{names} mq.write:d/{names} mq.read:d/{names}")
            assert ask(node.api().as_user(None), "PUT", "policies/d/olga", policy, bearer(token)).status in statuses
    ask(node.api(), "DELETE", "policies/d/olga")


def test_sessions_and_tokens_keep_their_permissions_on_every_node(cluster):
    token = token_with("mq.tag:management mq.configure:d/olga*")
    issuer, other = (node.api().as_user(None) for node in cluster.followers("d")[:2])

    def check(headers, name, vhosts):
        statuses = [ask(other, "PUT", f"queues/{queue}", {"durable": True}, headers).status
                    for queue in (f"d/{name}", "d/foreign", f"e/{name}")]
        listed = ask(other, "GET", "vhosts", None, headers)
        names = [one["name"] for one in listed.json]
        return statuses[0] in (201, 204) and statuses[1:] == [401, 401] and names == vhosts

    until(lambda: check(bearer(token), "olga", ["d"]))
    for user, password, name, vhosts in [("", token, "olga", ["d"]), ("ann", "pw", "ann", ["b c", "d"])]:
        session = bearer(done(issuer, "POST", "login", {"username": user, "password": password})["token"]["value"])
        until(functools.partial(check, session, name, vhosts))
        until(lambda session=session: ask(other, "DELETE", "login", None, session).status == 204)
        assert ask(issuer, "GET", "whoami", None, session).status == 401


def test_a_connection_is_found_and_closed_through_another_node(cluster):
    def is_found_and_closed():
        leader = cluster.leader("e")
        api = next(node for node in cluster if node is not leader).api()
        with contextlib.suppress(rawamqp.Closed, rawamqp.ConnectionClosed), contextlib.closing(
                (conn := rawamqp.Conn.open(leader.target("e"))).sock):
            conn.channel()
            port = conn.sock.getsockname()[1]
            for name in [one["name"] for one in done(api, "GET", "connections") if one["peer_port"] == port]:
                quoted = urllib.parse.quote(name)
                targets = f"connections/{quoted}", f"connections/{quoted}/channels", f"channels/{quoted}%20(1)"
                statuses = [ask(api, "GET", target).status for target in targets]
                ask(api, "DELETE", f"connections/{quoted}", None, {"X-Reason": "asked for"})
                closed = conn.expect_connection_close(timeout=WAIT_SECONDS)
                return statuses == [200] * 3 and "asked for" in closed.reply_text
        return False

    until(is_found_and_closed)


def test_a_live_stream_follows_other_leaders(cluster):
    api = cluster.followers("a")[0].api()
    with contextlib.closing(api.connect()) as connection:
        watches = urllib.parse.urlencode([("watch", f"/api/{path}?columns=name") for path in ("queues", "queues/a")])
        connection.request("GET", f"/api/live?{watches}", headers={"Authorization": "Basic Z3Vlc3Q6Z3Vlc3Q="})
        events = (json.loads(line[5:]) for line in connection.getresponse() if line.startswith(b"data:"))
        next(events)
        done(api, "PUT", "queues/a/watched", {"durable": True})
        updated = (event["watch"] for event in events
                   if event["status"] == 200 and {"name": "watched"} in event["body"])
        seen = set()
        until(lambda: seen.add(next(updated)) or len(seen) == 2)


def test_events_of_every_node_reach_the_event_exchange(cluster):
    api = cluster[0].api()
    done(api, "PUT", "queues/%2F/events", {"durable": True})
    done(api, "POST", "bindings/%2F/e/amq.rabbitmq.event/q/events", {"routing_key": "user.authentication.failure"})

    def have_arrived():
        for number, node in enumerate(cluster):
            node.api().as_user(None).request("POST", "login", {"username": f"nobody-{number}", "password": "x"})
        events = done(api, "GET", "queues/%2F/events/messages", count=100)
        return {one["properties"]["headers"]["name"] for one in events} == {f"nobody-{number}" for number in range(5)}

    until(have_arrived)


def test_an_import_is_finished_after_its_node_is_killed(cluster):
    vhosts = [f"late-{number}" for number in range(4)]
    file = {"vhosts": [{"name": vhost} for vhost in vhosts],
            "queues": [{"vhost": vhost, "name": f"q{number}"} for vhost in vhosts for number in range(100)]}
    importer, witness = cluster.followers(None)[:2]
    with concurrent.futures.ThreadPoolExecutor() as pool:
        pool.submit(ask, importer.api(), "POST", "definitions", file)
        until(lambda: "late-0" in [one["name"] for one in witness.status()["vhosts"]])
        importer.kill()
    importer.start()
    exported = done(witness.api(), "GET", "definitions")["queues"]
    assert sum(queue["vhost"] in vhosts for queue in exported) == 400
    for vhost in vhosts:
        assert ask(witness.api(), "DELETE", f"vhosts/{vhost}").status in (204, 404)
    cluster.wait_until_replicated()


def test_a_virtual_host_without_a_leader_is_named_and_catches_up_with_deleted_users(cluster):
    def create_user(api):
        done(api, "PUT", "users/bob", {"tags": "", **PASSWORD})
        done(api, "PUT", "permissions/d/bob", EVERYTHING)

    def open_session(client_id):
        with contextlib.suppress(AssertionError, rawmqtt.Closed, OSError):
            address = cluster.leader("d").address("mqtt")
            rawmqtt.Client.connect(*address, client_id, clean=False, user="d:bob", password="pw").abort()
            return True

    def sessions(api):
        return [one["client_id"] for one in done(api, "GET", "mqtt/sessions")]

    create_user(cluster[0].api())
    until(lambda: open_session("old"))
    assert sessions(cluster[0].api()) == ["old"]
    voters = [node for node in cluster if node.name in group(cluster[0].status(), "d")["members"]]
    entry = next(node for node in cluster if node not in voters)
    for node in voters[:2]:
        node.kill()
    cluster.wait_for(lambda seen: not any(group(status, "d")["leader"] for status in seen), "d to lose its leader")

    api = entry.api()
    with concurrent.futures.ThreadPoolExecutor() as pool:
        refused = pool.submit(until, lambda: "for vhost 'd'" in api.request("PUT", "queues/d/lost", {}).json["reason"])
        listed = until(lambda: (answer := api.request("GET", "queues")).status == 200 and answer)
        assert "d" in listed.headers["Menzil-Missing-Vhosts"].split(",")
        assert "d" not in {queue["vhost"] for queue in listed.json}
        shown = subprocess.run([entry.binary, "ctl", "--data-dir", entry.data, "list_vhosts"],
                               capture_output=True, text=True)
        assert "is incomplete" in shown.stderr and "d" in shown.stdout.splitlines(), shown
        assert api.request("GET", "definitions").status == 503
        assert ask(api, "DELETE", "users/bob").status in (204, 404)
        create_user(api)
        refused.result()

    for node in voters[:2]:
        node.start()
    until(lambda: sessions(api) == [])
    until(lambda: open_session("new"))
    cluster.wait_until_replicated()
    leader = cluster.leader("d")
    leader.stop()
    assert sessions(api) == ["new"]
    leader.start()
