"""`menzil migrate --mosquitto-db`, with files that mosquitto has written."""

import base64
import json
import socket
import subprocess
import time

import pytest

import install
import management
import rawmqtt
from cluster import Cluster
from command_line import Ctl, binary, menzil
from mqtt_node import node  # noqa: F401
from rawmqtt import PUBACK, PUBCOMP, PUBLISH, PUBREC, PUBREL, prop
from support.neighbours import HOST
from support.polling import until
from support.real_mosquitto import connect, mosquitto, password_file, reserved_ports, resume

SEEDS = install.ROOT / "crates/mqtt/fuzz/seeds/mosquitto_db"
FAR = 2_000_000_000
PROPERTIES = (prop(0x03, "text/plain", "t") + prop(0x08, "reply", "t") + prop(0x09, b"\0\xff", "t")
              + prop(0x26, ("k", "2"), "t") + prop(0x26, ("k", "1"), "t"))
EXPIRING = PROPERTIES + prop(0x02, FAR, "i")
WHOLE = {"retained": 2, "sessions": 2, "subscriptions": 2, "messages": 6}


def fill(port, level):
    """Leaves a session with a message in each state. Their packet identifiers have gaps."""
    publisher = connect(port, "publisher", "sensor", level)
    publisher.publish("r/0", b"\0\xff", 0, retain=True)
    publisher.publish("r/1", b"kept", 1, retain=True, properties=EXPIRING)
    idle = resume(port, "idle", level=level)
    idle.subscribe(("x/+", 1 | 4 * (level == 5)))
    idle.disconnect()
    busy = resume(port, "busy", "sensor", level)
    busy.subscribe(("q/#", 2), properties=prop(0x0B, 300, "v"))
    for payload, qos in [(b"done", 1), (b"unacknowledged", 1), (b"done", 2), (b"released", 2), (b"unreceived", 2)]:
        publisher.publish("q/a", payload, qos)
        message = busy.message(finish=payload == b"done")
        if payload == b"released":
            busy.send_ack(PUBREC, message.packet_id)
            busy.ack(PUBREL)
    busy.ack(PUBREC, busy.publish("q/in", b"incoming", 2, packet_id=77, wait=False))
    busy.disconnect()
    publisher.publish("q/b", b"first", 1, properties=EXPIRING)
    publisher.publish("q/b", b"second", 2)
    publisher.disconnect()


def drain(port):
    """What the client of that session receives when it finishes its publish."""
    busy, seen = resume(port, "busy", "sensor", present=True), []
    busy.publish("q/in", b"incoming", 2, packet_id=77, dup=True, wait=False)
    while not seen or seen[-1][0] != b"end":
        first, body = busy.read()
        kind, packet_id = first >> 4, int.from_bytes(body[:2])
        if kind == PUBLISH:
            one = busy.message_of(first, body)
            properties = rawmqtt.properties_of(one.properties)
            assert all(0 < left <= FAR for left in properties.get(0x02, []))
            properties |= {0x02: "expires"} if 0x02 in properties else {}
            seen.append((one.payload, one.qos, one.dup and one.packet_id, properties))
        elif kind == PUBREL:
            seen.append(("PUBREL", 2, packet_id, {}))
        elif kind == PUBREC:
            busy.send_ack(PUBREL, 77)
        elif kind == PUBCOMP:
            busy.publish("q/end", b"end", 1, wait=False)
        else:
            assert kind == PUBACK
    busy.abort()
    return seen


def expected(level):
    own = {0x0B: [300]} if level == 5 else {}
    all_properties = own | rawmqtt.properties_of(PROPERTIES) | {0x02: "expires"} if level == 5 else {}
    return [(b"unacknowledged", 1, 2, own), ("PUBREL", 2, 4, {}), (b"unreceived", 2, 5, own),
            (b"first", 1, False, all_properties), (b"second", 2, False, own), (b"incoming", 2, False, own),
            (b"end", 1, False, own)]


def migrate(server, file, *flags, code=0):
    words = [binary(), "migrate", "--mosquitto-db", file, "--apply", "--json", "--data-dir", server.data, *flags]
    done = subprocess.run(words, capture_output=True, text=True, timeout=300)
    assert done.returncode == code, done.stdout + done.stderr
    return json.loads(done.stdout)


def left_out(report):
    findings = report["blockers"] + report["differences"]
    return {one["id"]: [(item["name"], item["detail"]) for item in one["objects"]] for one in findings}


def persistent(folder, port, *lines):
    return "\n".join(["persistence true", f"persistence_location {folder}/", *lines, f"listener {port} {HOST}", ""])


@pytest.fixture
def users(tmp_path):
    return password_file(tmp_path / "passwords", sensor="pw")


def test_clients_continue_as_they_would_on_mosquitto(node, users, tmp_path):
    with reserved_ports(1) as (port,):
        configuration = persistent(tmp_path, port, "allow_anonymous true")
        with mosquitto(tmp_path, configuration, port):
            fill(port, 5)
        server = node(mqtt_password_file=users)
        report = migrate(server, tmp_path / "mosquitto.db")
        with mosquitto(tmp_path, configuration, port):
            on_mosquitto = drain(port)
    assert (report["file"], report["import"], left_out(report)) == (WHOLE, WHOLE, {})
    server.crash()
    # Mosquitto does not mark what it sends again after a restart.
    assert [one[:2] + one[3:] for one in on_mosquitto] == [one[:2] + one[3:] for one in expected(5)]
    assert drain(server.mqtt_port) == expected(5)

    reader = connect(server.mqtt_port)
    reader.subscribe(("r/#", 2))
    plain, rich = reader.message(finish=True), reader.message(finish=True)
    assert (plain[:3], plain.retain, rich[:3]) == (("r/0", b"\0\xff", 0), True, ("r/1", b"kept", 1))
    assert rich.properties.startswith(PROPERTIES) and FAR - 900 < rawmqtt.properties_of(rich.properties)[2][0] <= FAR
    listed = server.api().get("mqtt/sessions/%2F/idle")
    assert listed["anonymous"] and listed["expiry_seconds"] == FAR
    assert listed["expires_at"] <= (time.time() + FAR) * 1000
    idle = resume(server.mqtt_port, "idle", present=True)
    idle.publish("x/own", b"no local", 1)
    reader.publish("x/other", b"", 1)
    assert idle.message().topic == "x/other"


@pytest.mark.parametrize("version, level, flags", [("1.4.15", 4, ["--session-user", "busy=sensor"]),
                                                   ("1.5.8", 4, []), ("1.6.8", 5, [])])
def test_older_formats(node, users, version, level, flags):
    server = node(mqtt_password_file=users)
    report = migrate(server, SEEDS / version, *flags)
    assert report["import"] == WHOLE and "no_users" in left_out(report)
    assert drain(server.mqtt_port) == expected(level)


def test_a_second_run_adds_only_what_is_missing(node, users):
    server, file = node(), SEEDS / "2.0.20"
    first = migrate(server, file, code=3)
    assert left_out(first) == {"owner": [("busy", "6 queued messages")]} and first["import"]["sessions"] == 1
    connect(server.mqtt_port).publish("r/0", b"", 1, retain=True)
    assert migrate(server, file, code=3)["messages_left_out"] == first["messages_left_out"] == 6

    server.reload(f"mqtt_password_file = '{users}'")
    assert migrate(server, file)["import"] == {"retained": 0, "sessions": 1, "subscriptions": 1, "messages": 6}
    assert migrate(server, file)["import"] is None
    again = migrate(server, file, "--again")
    assert again["import"] == {"retained": 1, "sessions": 0, "subscriptions": 0, "messages": 0}
    assert left_out(again) == {"exists": [("r/1", None), ("busy", None), ("idle", None)]}
    assert not any(migrate(server, file, "--again")["import"].values())
    server.stop()
    server.start()
    assert drain(server.mqtt_port) == expected(5)


def test_a_bad_file_imports_nothing(node, users, tmp_path):
    server, whole = node(mqtt_password_file=users), (SEEDS / "2.0.20").read_bytes()
    for content, why in [(b"", "truncated"), (whole[:-3], "truncated"), (b"listener 1883\n", "not a persistence file"),
                         (whole[:22] + b"\7" + whole[23:], "format 7 is newer"),
                         (whole[:-8] + b"\xff" * 8, "refers to a missing message"),
                         (whole + bytes([0, 0, 0, 9, 0, 0, 0, 0]), "has an unknown type")]:
        (tmp_path / "bad.db").write_bytes(content)
        error = menzil("migrate", "--mosquitto-db", tmp_path / "bad.db", "--apply", "--data-dir", server.data, code=1)
        assert why in error and "nothing was imported" in error
    assert "2 sessions" in menzil("migrate", "--mosquitto-db", SEEDS / "2.0.20", "--data-dir", server.data)
    assert not server.api().get("mqtt/sessions") and not server.api().get("mqtt/retained/%2F/count")["count"]


def test_the_import_obeys_permissions_and_limits(node, users, tmp_path):
    (tmp_path / "acl").write_text("user sensor\ntopic r/1\ntopic q/a\ntopic q/b\n")
    server = node(mqtt_password_file=users, mqtt_acl_file=tmp_path / "acl", mqtt_session_messages_max=4)
    Ctl(server)("add_user", "ada", "pw")
    Ctl(server)("set_user_tags", "ada", "administrator")
    Ctl(server)("set_permissions", "ada", ".*", "^$", ".*")
    url = f"http://ada:pw@{HOST}:{server.place('http')[1]}"
    assert "write permission" in menzil("migrate", "--mosquitto-db", SEEDS / "2.0.20", "--apply", "--url", url, code=1)
    assert not server.api().get("mqtt/sessions")

    found = left_out(migrate(server, SEEDS / "2.0.20", code=3))
    assert (found["publisher"], found["denied"]) == ([("r/0", None)], [("busy", "1"), ("idle", "x/+")])
    assert found["limit"] == [("busy", "1")]
    for flags in [], ["--again"]:
        repeated = migrate(server, SEEDS / "2.0.20", *flags, code=3)
        assert left_out(repeated)["partial"] == [("busy", "2 queued messages"), ("idle", None)]
        assert repeated["messages_left_out"] == 3
    resume(server.mqtt_port, "busy", present=False).silence()


def test_an_interrupted_session_is_replaced_and_expired_state_is_reported(node, users):
    server = node(mqtt_password_file=users)
    message = {"topic": "q/old", "payload": base64.b64encode(b"old").decode(), "qos": 1}
    part = {"client": {"client_id": "busy", "user": "sensor"}, "expiry_seconds": 9999, "messages": [message]}
    unfinished = server.api().post("mqtt/import/%2F", {"sessions": [part | {"more": True}]})["unfinished"]
    server.crash()
    assert migrate(server, SEEDS / "2.0.20")["import"] == WHOLE
    with pytest.raises(management.Refused, match="has replaced"):
        server.api().post("mqtt/import/%2F", {"sessions": [part | {"continues": unfinished}]})
    assert drain(server.mqtt_port) == expected(5)

    retained = [message | {"expires_at": 1}, message | {"topic": "$SYS/x"}, message | {"topic": "a/#"}]
    outcome = server.api().post("mqtt/import/%2F", {"retained": retained, "sessions": [part | {"expires_at": 1}]})
    assert [one["reason"] for one in outcome["left_out"]] == ["expired", "system", "invalid", "expired"]


def test_sessions_keep_their_listener_and_a_bridge_its_backlog(node, tmp_path):
    with reserved_ports(3) as (one, two, hub):
        listeners = "per_listener_settings true\n" + "".join(
            f"listener {port} {HOST}\nmount_point {port}/\n"
            f"password_file {password_file(tmp_path / str(port), ada=str(port))}\n" for port in (one, two))
        bridge = f"connection up\naddress {HOST}:{hub}\nclientid edge\ntopic # out 1\nnotifications false\n"
        with mosquitto(tmp_path, f"{listeners}persistence true\npersistence_location {tmp_path}/\n{bridge}", two):
            for port in one, two:
                client = resume(port, f"c{port}", "ada", password=str(port))
                client.subscribe(("#", 1))
                client.disconnect()
                connect(port, "", "ada", password=str(port)).publish("t", b"%d" % port, 1)
        server = node(listeners)
        assert migrate(server, tmp_path / "mosquitto.db")["import"]["sessions"] == 3
        assert resume(two, f"c{two}", "ada", password=str(two), present=True).message()[:2] == ("t", b"%d" % two)
        resume(two, f"c{one}", "ada", password=str(two), present=False).silence()

        with mosquitto(tmp_path, f"listener {hub} {HOST}\nallow_anonymous true\n", hub):
            watcher = connect(hub)
            watcher.subscribe(("#", 1))
            server.stop()
            server.configure(listeners + bridge)
            server.start()
            assert watcher.payloads(2) == [b"%d" % one, b"%d" % two]


def test_messages_that_yield_to_menzils_own_are_counted(node, users):
    server, file = node(mqtt_password_file=users), SEEDS / "2.0.20"
    connect(server.mqtt_port).publish("r/1", b"newer", 1, retain=True)
    error = menzil("migrate", "--mosquitto-db", file, "--apply", "--data-dir", server.data, code=3)
    assert "left out 1 message;" in error
    assert migrate(server, file)["import"] is None


def test_a_user_on_two_listeners_gets_only_its_own_sessions(node, tmp_path):
    with reserved_ports(2) as (one, two):
        listeners = "per_listener_settings true\n" + "".join(
            f"listener {port} {HOST}\n{mount}password_file {password_file(tmp_path / str(port), ada=str(port))}\n"
            for port, mount in [(one, ""), (two, "mount_point two/\n")])
        sessions = [("plain", one, "news/#"), ("spy", one, "two/#"), ("mounted", two, "#")]
        with mosquitto(tmp_path, f"{listeners}persistence true\npersistence_location {tmp_path}/\n", two):
            for client_id, port, topic_filter in sessions:
                client = resume(port, client_id, "ada", password=str(port))
                client.subscribe((topic_filter, 1))
                client.disconnect()
        # Some versions store the listeners of offline clients, until they run without per_listener_settings.
        with mosquitto(tmp_path, persistent(tmp_path, one, "allow_anonymous true"), one):
            connect(one).disconnect()
        server, file = node(listeners), tmp_path / "mosquitto.db"
        for _ in range(2):
            assert left_out(migrate(server, file, code=3)) == {"listener": [("mounted", None), ("spy", None)]}
        migrate(server, file, "--session-port", str(two), "--session-port", f"spy={one}")
        for client_id, port, _ in sessions:
            resume(port, client_id, "ada", password=str(port), present=True).disconnect()
        resume(two, "spy", "ada", password=str(two), present=False).disconnect()
        resume(one, "mounted", "ada", password=str(one), present=False).disconnect()


OLD_HOST = "_" * len(socket.gethostname())
BACKLOG = [b"%s %d" % (name, number) for name in (b"named", b"up") for number in range(5)]


def bridge_to(hub, name, *lines, topic=None):
    return "\n".join([f"connection {name}", f"address {HOST}:{hub}", f"topic {topic or name}/# out 1",
                      "notifications false", *lines, ""])


@pytest.fixture(scope="module")
def edge(tmp_path_factory):
    """A file from another host with the backlogs of two bridges, the bridges' sections, and their broker's port."""
    folder = tmp_path_factory.mktemp("edge")
    file = folder / "mosquitto.db"
    with reserved_ports(2) as (port, hub):
        bridges = bridge_to(hub, "up") + bridge_to(hub, "named", "local_clientid edge-local")
        with mosquitto(folder, persistent(folder, port, "allow_anonymous true") + bridges, port):
            connect(port).publish_all((payload.split()[0].decode() + "/t", payload) for payload in BACKLOG)
        here, there = (f"local.{host}.".encode() for host in (socket.gethostname(), OLD_HOST))
        file.write_bytes(file.read_bytes().replace(here, there))
        with mosquitto(folder, f"listener {hub} {HOST}\nallow_anonymous true\n", hub):
            yield file, bridges, hub


def sessions_of(server):
    return {one["client_id"] for one in Ctl(server).json("list_mqtt_sessions")}


@pytest.mark.parametrize("expiry", [b"\0\0\0\0", b"\xff\xff\xff\xff"], ids=["2.0.11", "2.0.20"])
def test_bridges_deliver_their_backlogs_without_flags_on_another_host(node, edge, tmp_path, expiry):
    """With the later expiry interval, nothing in the file distinguishes `edge-local` from a client."""
    original, bridges, hub = edge
    content, file = original.read_bytes(), tmp_path / "mosquitto.db"
    at = content.index(b"edge-local") - 16
    file.write_bytes(content[:at] + expiry + content[at + 4:])
    watcher = connect(hub)
    watcher.subscribe(("#", 1))
    with reserved_ports(1) as (port,):
        listener = f"listener {port} {HOST}\nallow_anonymous true\n"
        server = node(listener)
        assert migrate(server, file)["import"]["messages"] == len(BACKLOG)
        server.stop()
        server.configure(listener + bridges)
        server.start()
        assert sorted(watcher.payloads(len(BACKLOG))) == BACKLOG
        assert sessions_of(server) == {"edge-local", f"local.{OLD_HOST}.up"}


def test_a_running_bridge_blocks_its_backlog_until_the_fix_is_applied(node, edge):
    file, bridges, hub = edge
    watcher = connect(hub)
    watcher.subscribe(("#", 1))
    with reserved_ports(1) as (port,):
        server = node(f"listener {port} {HOST}\n{bridges}")
        until(lambda: len(sessions_of(server)) == 2, "the bridges")
        for flags in [], [], ["--again"]:
            report = migrate(server, file, *flags, code=3)
            assert report["messages_left_out"] == len(BACKLOG)
            assert left_out(report)["occupied"] == [(name, "5 queued messages")
                                                    for name in ("edge-local", f"local.{OLD_HOST}.up")]
        for name in "up", "named":
            Ctl(server)("pause_bridge", name)
        until(lambda: all(one["state"] == "paused" for one in Ctl(server).json("bridge_status")), "the pause")
        for client_id in sessions_of(server):
            Ctl(server)("delete_mqtt_session", client_id)
        migrate(server, file)
        for name in "up", "named":
            Ctl(server)("resume_bridge", name)
        assert sorted(watcher.payloads(len(BACKLOG))) == BACKLOG


def test_sessions_of_several_host_names_block_and_an_unused_one_is_reported(node, tmp_path):
    with reserved_ports(2) as (port, hub):
        bridges = "".join(bridge_to(hub, host, f"clientid {host}.up", topic="up") for host in ("old", "older"))
        with mosquitto(tmp_path, persistent(tmp_path, port, "allow_anonymous true") + bridges, port):
            connect(port).publish("up/t", b"waits", 1)
            client = resume(port, "local.client")
            client.subscribe(("other", 1))
            client.disconnect()
    server, file = node(), tmp_path / "mosquitto.db"
    found = left_out(migrate(server, file, code=3))
    assert found["hosts"] == [("local.old.up", "1 queued message"), ("local.older.up", "1 queued message")]
    resume(server.mqtt_port, "local.client", present=True).disconnect()
    assert migrate(server, file, "--bridge", "local.old.up", code=3)["import"]["messages"] == 1
    server.crash()
    until(lambda: "'local.old.up' holds 1 message for a bridge" in json.dumps(server.api().get("doctor")), "the doctor")


def test_a_long_queue_reaches_a_majority_through_a_follower(tmp_path):
    payloads = [b"%d" % number + b"." * 2000 for number in range(1200)]
    with reserved_ports(1) as (port,), \
            mosquitto(tmp_path, persistent(tmp_path, port, "allow_anonymous true", "max_queued_messages 0"), port):
        client = resume(port, "long")
        client.subscribe(("#", 1))
        client.disconnect()
        connect(port, level=4).publish_all(("t", payload) for payload in payloads)
    with Cluster(3, ["segment_bytes=4 MiB"]) as cluster:
        # An election can interrupt it.
        words = [binary(), "migrate", "--mosquitto-db", tmp_path / "mosquitto.db", "--apply"]
        until(lambda: subprocess.run([*words, "--data-dir", cluster.followers()[0].data]).returncode == 0, "the import")
        cluster.leader().kill()
        received = []

        def receive_all():
            try:
                client = resume(cluster.leader().address("mqtt")[1], "long", present=True)
                while len(received) < len(payloads):
                    message = client.message(finish=True)
                    if not (message.dup and message.payload in received):
                        received.append(message.payload)
            except (AssertionError, rawmqtt.Closed, ConnectionError):
                return False
            return True

        until(receive_all, "the messages")
        assert received == payloads
