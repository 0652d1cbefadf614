"""A private PgBouncer from Debian's package, on a loopback port."""

import socket
import subprocess
import time

import broker
import install
import postgres


class PgBouncer:
    """It has one server connection, so all of its clients share one session."""

    def __init__(self, server: postgres.Postgres, mode: str) -> None:
        install.debian(("/usr/sbin/pgbouncer", "pgbouncer"))
        self.reserved = broker.reserve_port("127.0.0.1")
        port = self.reserved.getsockname()[1]
        self.url = f"postgresql://menzil@127.0.0.1:{port}/postgres"
        settings = server.folder / f"pgbouncer-{port}.ini"
        settings.write_text(
            f"[databases]\npostgres = host=127.0.0.1 port={server.port} user=menzil\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n"
            f"pool_mode = {mode}\ndefault_pool_size = 1\n")
        with settings.with_suffix(".log").open("ab") as log:
            self.process = subprocess.Popen(["/usr/sbin/pgbouncer", settings], user=postgres.USER, stdout=log,
                                            stderr=log, start_new_session=True)
        deadline = time.monotonic() + broker.READY_SECONDS
        while True:
            with socket.socket() as probe:
                if not probe.connect_ex(("127.0.0.1", port)):
                    break
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise broker.BrokerFailed(settings.with_suffix(".log").read_text())
            time.sleep(0.05)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        self.reserved.close()
