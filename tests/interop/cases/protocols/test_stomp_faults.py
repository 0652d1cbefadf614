"""What a STOMP receipt promises after kill -9, on one node and in a cluster."""

import contextlib
import time

import rawstomp
from cluster import Cluster
from mqtt_node import node  # noqa: F401
from support.polling import until
from support.stomp_clients import LISTENERS, bodies, drain, raw, web

PERSISTENT = {"persistent": "true"}


def test_receipts_hold_after_a_kill_behind_a_slow_disk(node):
    broker = node(**LISTENERS)
    with raw(broker).connect() as client:
        client.call("SEND", b"acknowledged", destination="in", **PERSISTENT)
        with broker.killed_behind_a_slow_disk():
            client.call("SEND", b"kept", destination="out", **PERSISTENT)
    with raw(broker).connect() as client:
        client.call("SUBSCRIBE", destination="in", id="s", ack="client")
        assert (message := client.expect("MESSAGE")).body == b"acknowledged"
        with broker.killed_behind_a_slow_disk():
            client.call("ACK", id=message["ack"])
    assert (drain(broker, "in"), drain(broker, "out")) == ([], [b"kept"])


def test_a_kill_during_a_commit_keeps_all_of_it_or_nothing(node):
    broker, sent = node(**LISTENERS), [b"%d" % number for number in range(200)]
    # The last round kills the broker right after the receipt, the others at some point of the commit.
    for round_, pause in enumerate([0, 0.002, 0.02, None]):
        source, targets = f"in{round_}", [f"a{round_}", f"b{round_}"]
        with raw(broker).connect() as client:
            client.call("SEND", b"job", destination=source, **PERSISTENT)
            client.call("SUBSCRIBE", destination=source, id="s", ack="client")
            client.send("BEGIN", transaction="t")
            for body in sent:
                for target in targets:
                    client.send("SEND", body, destination=target, transaction="t", **PERSISTENT)
            client.call("ACK", id=client.expect("MESSAGE")["ack"], transaction="t")
            client.send("COMMIT", transaction="t", receipt="done")
            if pause is None:
                client.expect("RECEIPT")
            else:
                time.sleep(pause)
            broker.crash()
        found = [drain(broker, queue) for queue in (source, *targets)]
        assert found == [[], sent, sent] or (pause is not None and found == [[b"job"], [], []])


def test_followers_serve_clients_and_a_failover_keeps_what_has_a_receipt():
    # The long timeout keeps a busy machine from causing an election of its own.
    settings = LISTENERS | {"cluster_node_timeout_ms": 5000, "segment_bytes": "4 MiB"}
    with Cluster(3, [f"{key}={value}" for key, value in settings.items()]) as cluster, contextlib.ExitStack() as stack:
        leader, (entry, third) = cluster.leader(), cluster.followers()
        sender, browser = stack.enter_context(raw(entry)), stack.enter_context(web(third))
        # The SEND reaches the follower before the login is complete.
        sender.write(b"CONNECT\n\n\0" + rawstomp.encode("SEND", {"destination": "q", "receipt": 1} | PERSISTENT, b"1"))
        assert [sender.read().command for _ in range(2)] == ["CONNECTED", "RECEIPT"]
        browser.connect().call("SUBSCRIBE", destination="q", id="s", ack="client")
        sender.call("SEND", b"\0\n\n2", destination="q", content_length=4, **PERSISTENT)
        first, second = browser.messages(2)
        assert bodies([first, second]) == [b"1", b"\0\n\n2"]
        browser.call("ACK", id=first["ack"])
        with web(entry, origin="https://example.com") as foreign:
            assert foreign.log_in()["message"] == "Bad CONNECT"
        until(lambda: {one["protocol"] for one in entry.api("GET", "connections")} == {"STOMP 1.0", "Web STOMP 1.2"})
        leader.kill()
        for client in (sender, browser):
            assert client.last_error() == ("connection_forced",
                                           "CONNECTION_FORCED - vhost '/' has lost its leader; reconnect")
        assert drain(cluster.followers()[0], "q") == [b"\0\n\n2"]
