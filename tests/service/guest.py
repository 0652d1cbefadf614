"""What docs/guides/installation.md and backup.md say of the package, step after step. `run` starts it in its machine."""

import json
import pathlib
import socket
import ssl
import subprocess
import sys
import time
import urllib.request

import pika

SETTINGS = pathlib.Path("/etc/menzil/menzil.toml")
WAS_RESET = pathlib.Path("/opt/was-reset")
KEPT = [b"%d" % number for number in range(100)]


def sh(script, code=0):
    done = subprocess.run(["sh", "-ec", script], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert done.returncode == code, f"{script}: {done.returncode}\n{done.stdout}"
    return done.stdout.strip()


def unit(key):
    return sh(f"systemctl show menzil --value -p {key}")


def until(holds, pause=time.sleep):
    deadline = time.monotonic() + 120
    while not holds():
        assert time.monotonic() < deadline
        pause(0.5)


def connect(**options):
    return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", heartbeat=0, stack_timeout=120, **options))


def api(path):
    request = urllib.request.Request(f"http://127.0.0.1:15672/api/{path}", headers={"Authorization": "Basic Z3Vlc3Q6Z3Vlc3Q="})
    return json.load(urllib.request.urlopen(request))


def store(queue):
    channel = connect().channel()
    channel.queue_declare(queue, durable=True)
    channel.confirm_delivery()
    for body in KEPT:
        channel.basic_publish("", queue, body, pika.BasicProperties(delivery_mode=2))
    return channel.connection


def check_kept(queue="kept", **options):
    with connect(**options) as connection:
        channel = connection.channel()
        assert list(iter(lambda: channel.basic_get(queue)[2], None)) == KEPT


def tls():
    context = ssl.create_default_context(cafile="/etc/menzil/tls/ca.pem")
    return {"port": 5671, "ssl_options": pika.SSLOptions(context, "localhost")}


def certificates():
    sh("rm -rf /etc/menzil/tls; menzil tls dev --dir /etc/menzil/tls >/tmp/tls.toml")
    sh("chgrp -R menzil /etc/menzil/tls; chmod -R g+rX /etc/menzil/tls")


def drop_in(*lines):
    folder = pathlib.Path("/etc/systemd/system/menzil.service.d")
    folder.mkdir(exist_ok=True)
    (folder / "override.conf").write_text("\n".join(["[Service]", *lines, ""]))
    sh("systemctl daemon-reload; systemctl reset-failed; systemctl restart menzil")


def it_serves_once_installed():
    sh("apt-get install -y --no-install-recommends /opt/first.deb")
    store("kept").close()
    sh("menzil ctl status; menzil stats; menzil ctl add_user app secret")
    status = sh(f"cat /proc/{unit('MainPID')}/status")
    assert "Seccomp:\t2" in status and "Uid:\t0" not in status
    assert sh("stat -c %U:%a /var/lib/menzil") == "menzil:700"
    assert "warn" not in sh("journalctl -u menzil").lower()


def a_reload_takes_new_certificates_and_drops_nobody():
    certificates()
    sh(f"echo 'tls_watch_seconds = 0' | cat - /tmp/tls.toml >>{SETTINGS}; systemctl restart menzil")
    with connect(**tls()) as earlier:
        certificates()
        sh("systemctl reload menzil")
        until(lambda: "reloaded users" in sh("journalctl -u menzil"))
        check_kept(**tls())
        earlier.channel()


def a_stop_says_goodbye():
    connection = connect()
    with subprocess.Popen(["systemctl", "stop", "menzil"]):
        try:
            until(lambda: False, connection.sleep)
        except pika.exceptions.ConnectionClosedByBroker as closed:
            assert closed.reply_code == 320
    assert (unit("Result"), unit("ExecMainStatus")) == ("success", "0")
    sh("systemctl start menzil")
    check_kept()


def it_comes_back_after_kill9():
    store("killed")
    sh(f"kill -9 {unit('MainPID')}")
    until(lambda: unit("NRestarts") == "1" and unit("ActiveState") == "active")
    check_kept("killed")


def it_stays_down_after_wrong_settings():
    right = SETTINGS.read_text()
    SETTINGS.write_text("nonsense = 1\n" + right)
    sh("systemctl restart menzil", code=1)
    assert (unit("ActiveState"), unit("ExecMainStatus")) == ("failed", "2")
    SETTINGS.write_text(right)
    sh("systemctl start menzil")


def it_tries_again_until_it_may_read_its_key():
    sh("chmod g-r /etc/menzil/tls/server.key; systemctl reset-failed")
    sh("systemctl restart menzil", code=1)
    until(lambda: "Permission denied" in sh("journalctl -u menzil"))
    sh("chmod g+r /etc/menzil/tls/server.key")
    until(lambda: unit("ActiveState") == "active")


def a_backup_is_restored():
    sh("""menzil backup /backup/monday
          menzil ctl delete_queue kept
          systemctl stop menzil
          mv /var/lib/menzil /var/lib/menzil.old
          menzil restore /backup/monday --data-dir /var/lib/menzil
          chown -R menzil: /var/lib/menzil
          systemctl start menzil""")
    check_kept()


def an_upgrade_restarts_it_and_keeps_all():
    before = unit("MainPID")
    sh("menzil ctl drain; apt-get install -y --no-install-recommends /opt/next.deb")
    sh("menzil ctl await_startup; menzil ctl check_in_service")
    assert unit("MainPID") != before
    check_kept(**tls())
    sh("menzil ctl authenticate_user app secret")


def another_folder_and_a_low_port_can_be_allowed():
    sh("install -d -o menzil -g menzil -m 0700 /srv/menzil")
    drop_in("Environment=MENZIL_DATA_DIR=/srv/menzil MENZIL_HTTP=127.0.0.1:80", "ReadWritePaths=/srv/menzil",
            "CapabilityBoundingSet=CAP_NET_BIND_SERVICE", "AmbientCapabilities=CAP_NET_BIND_SERVICE")
    sh("menzil ctl status; /usr/lib/menzil/bin/rabbitmqctl status")
    socket.create_connection(("127.0.0.1", 80)).close()


def publishers_are_blocked_below_memory_max():
    assert sh("stat -fc %T /sys/fs/cgroup") == "cgroup2fs"
    drop_in("MemoryMax=100M")
    assert api("nodes")[0]["mem_limit"] == 60 << 20
    before = unit("MainPID")
    channel = connect(blocked_connection_timeout=5).channel()
    channel.queue_declare("flood", durable=True)
    try:
        for _ in range(3000):
            channel.basic_publish("", "flood", bytes(100_000))
        raise AssertionError(f"never blocked: {api('nodes')}")
    except pika.exceptions.ConnectionBlockedTimeout:
        assert api("nodes")[0]["mem_alarm"]
    check_kept()
    sh("systemctl set-property --runtime menzil MemoryMax=500M")
    until(lambda: not api("nodes")[0]["mem_alarm"])
    assert unit("MainPID") == before
    drop_in()


def reset_the_machine():
    WAS_RESET.touch()
    sh("sync")
    store("reset")
    pathlib.Path("/proc/sysrq-trigger").write_text("b")


def it_starts_with_the_machine_and_lost_nothing_to_a_reset():
    check_kept("reset")


def neither_removal_nor_purge_touches_the_data():
    for verb in ("remove", "purge"):
        sh(f"apt-get {verb} -y menzil")
        assert unit("ActiveState") == "inactive" and SETTINGS.exists() == (verb == "remove")
        sh("apt-get install -y --no-install-recommends /opt/next.deb")
        check_kept()


FIRST_BOOT = [
    it_serves_once_installed, a_reload_takes_new_certificates_and_drops_nobody, a_stop_says_goodbye,
    it_comes_back_after_kill9, it_stays_down_after_wrong_settings, it_tries_again_until_it_may_read_its_key,
    a_backup_is_restored, an_upgrade_restarts_it_and_keeps_all, another_folder_and_a_low_port_can_be_allowed,
    publishers_are_blocked_below_memory_max, reset_the_machine,
]
SECOND_BOOT = [it_starts_with_the_machine_and_lost_nothing_to_a_reset, neither_removal_nor_purge_touches_the_data]

if "systemd.wants=guest.service" not in sh("cat /proc/cmdline"):
    sys.exit("this resets the machine that it runs on: start tests/service/run")
for step in SECOND_BOOT if WAS_RESET.exists() else FIRST_BOOT:
    try:
        step()
    except Exception:
        print(sh("journalctl -u menzil -n 40"))
        raise
    print("ok", step.__name__.replace("_", " "))
print("all passed")
