"""`menzil backup` of a server at work, and `menzil restore`."""

import concurrent.futures
import contextlib
import re
import subprocess
import time

import pytest
from command_line import NO_PORTS, Ctl, binary, menzil
from conftest import declare, get_all, put
from mqtt_node import node, user_entry  # noqa: F401

PERSISTENT = {"delivery_mode": 2}


def switch(server, data):
    """Starts it on that folder."""
    server.kill9()
    server.data = data
    server.start()
    conn = server.amqp()
    return conn, conn.channel()


def restored(server, backup, name, *until):
    data = server.data.parent / name
    assert "no damage was found" in menzil("restore", backup, "--data-dir", data, *until)
    return switch(server, data)


@contextlib.contextmanager
def following(server, backup, *way):
    command = [binary(), "backup", backup, "--follow", *(way or ["--data-dir", server.data])]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as follower:
        try:
            assert "bytes copied" in follower.stdout.readline()
            yield follower
        finally:
            follower.kill()


class Load:
    """Numbers that stay, among much that goes: segments are evacuated and used again."""

    def __init__(self, server):
        self.conn, self.confirmed, self.is_over = server.amqp(), 0, False

    def run(self):
        conn, channel = self.conn, self.conn.channel()
        declare(conn, channel, "stays")
        declare(conn, channel, "goes", arguments={"x-max-length": 5})
        conn.call(channel, "confirm.select")
        while not self.is_over:
            for queue, body in (("goes", bytes(12_000)), ("stays", b"%d" % self.confirmed)):
                conn.publish(channel, "", queue, body, PERSISTENT)
                conn.expect(channel, "basic.ack")
            self.confirmed += 1
            time.sleep(0.002)


def test_under_load_it_has_all_that_was_confirmed_before(node, tmp_path, until):
    server = node(segment_bytes="64 KiB", checkpoint_bytes="64 KiB")
    load, confirmed = Load(server), {}

    def _turn_over():
        before = server.stats()["journal"]
        for counter in ("records_evacuated", "segments_recycled"):
            until(lambda key=counter: server.stats()["journal"][key] > before[key], counter)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        running = pool.submit(load.run)
        try:
            _turn_over()
            with following(server, tmp_path / "followed"):
                for name, way in (("socket", ["--data-dir", server.data]), ("port", ["--port", server.ports["http"]])):
                    _turn_over()
                    confirmed[name] = load.confirmed
                    menzil("backup", tmp_path / name, *way)
                until(lambda: last_batch(tmp_path / "followed") >= last_batch(tmp_path / "port"))
                confirmed["followed"] = confirmed["port"]
        finally:
            load.is_over = True
        running.result()
    for name, least in confirmed.items():
        conn, channel = restored(server, tmp_path / name, name)
        numbers = [int(body) for body in get_all(conn, channel, "stays")]
        assert len(numbers) >= least and numbers == list(range(len(numbers)))
        assert get_all(conn, channel, "goes") == [bytes(12_000)] * 5


def last_batch(backup):
    return int((backup / "backup-manifest").read_text().split()[-1])


def test_a_mistake_is_undone_by_time_and_by_position(node, tmp_path, until):
    server, backup = node(segment_bytes="64 KiB"), tmp_path / "backup"
    conn, ctl = server.amqp(), Ctl(server)
    with following(server, backup) as follower:
        declare(conn, conn.channel(), "orders")
        put(conn, "orders", b"1", b"2", props=PERSISTENT)
        ctl("add_vhost", "shop")
        ctl("-V", "shop", "declare", "queue", "name=carts")
        ctl("add_user", "ada", "secret")
        second = int(time.time()) + 1
        until(lambda: time.time() > second, pause=0.02)
        ctl("delete_user", "ada")
        ctl("delete_vhost", "shop")
        put(conn, "orders", b"3", props=PERSISTENT)
        ctl("add_user", "late", "secret")
        ctl("delete_queue", "orders")
        shard, index = until(lambda: re.search(r"(\d+):(\d+) .*QueueDeleted.* was .\w", menzil("journal", "dump", backup))).groups()
        # One more record follows: the catalog has taken the deletion's audit record.
        until(lambda: f'to {shard}:{int(index) + 1} (virtual host "/")' in menzil("restore", backup, "--list"))
        conn.close()
        server.stop()
        assert follower.wait(60) == 0

    before = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(second))
    assert get_all(*restored(server, backup, "time", "--to-time", before), "orders") == [b"1", b"2"]
    ctl("authenticate_user", "ada", "secret")
    assert ctl.rows("list_queues", "-p", "shop") == [["carts", "0"]]

    conn, _ = restored(server, backup, "position", "--to-position", f"{shard}:{int(index) - 1}")
    put(conn, "orders", b"4", props=PERSISTENT)
    assert get_all(*switch(server, server.data), "orders") == [b"1", b"2", b"3", b"4"]
    assert ctl.rows("list_vhosts") == [["/"]]

    assert get_all(*restored(server, backup, "before", "--before", f"{shard}:{index}"), "orders") == [b"1", b"2", b"3"]
    ctl("authenticate_user", "late", "secret")

    for outside in ("2001-01-01T00:00:00Z", "2099-01-01T00:00:00Z"):
        said = menzil("restore", backup, "--data-dir", tmp_path / "none", "--to-time", outside, code=1)
        assert "--to-time 20" in said and "--before" in said and not list((tmp_path / "none").iterdir())


def test_what_would_do_harm_is_refused(node, tmp_path):
    server, backup = node(user_entry("eve", "--tag", "monitoring"), segment_bytes="64 KiB"), tmp_path / "backup"
    assert server.api().as_user("eve", "pw").request("GET", "backup").status == 401
    menzil("backup", backup, "--data-dir", server.data)
    assert all(path.stat().st_mode & 0o077 == 0 for path in (backup, *backup.iterdir()))
    for verb in ("backup", "restore"):
        assert "use a new or empty directory" in menzil(verb, backup, "--data-dir", server.data, code=1)
    assert "it is a backup" in menzil("server", "--data-dir", backup, *NO_PORTS, code=1)
    with contextlib.ExitStack() as followers:
        for number in range(4):
            followers.enter_context(following(server, tmp_path / str(number)))
        assert "four backups" in menzil("backup", tmp_path / "fifth", "--data-dir", server.data, code=1)


def test_who_follows_a_killed_server_is_not_sent_to_its_log(node, tmp_path):
    server = node()
    command = [binary(), "backup", tmp_path / "backup", "--follow", "--data-dir", server.data]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as follower:
        follower.stdout.readline()
        server.kill9()
        said = follower.communicate(timeout=60)[1]
        assert follower.returncode == 1 and "stopped or killed" in said and "the data copied so far can be restored" in said


@pytest.mark.parametrize("over_port", [False, True])
def test_who_follows_a_server_to_its_stop_has_all_that_was_confirmed(node, tmp_path, over_port):
    server, backup = node(segment_bytes="1 MiB"), tmp_path / "backup"
    bodies = [bytes([number]) * 100_000 for number in range(20)]
    with following(server, backup, *(["--port", str(server.ports["http"])] if over_port else [])) as follower:
        with server.amqp() as conn:
            declare(conn, conn.channel(), "orders")
            put(conn, "orders", *bodies, props=PERSISTENT)
        server.stop()
        assert follower.wait(60) == 0, follower.stderr.read()
    assert "backup sent" in server.logged()
    assert get_all(*restored(server, backup, "restored"), "orders") == bodies
