"""A Menzil of the case's own whose alarms, metrics and events nobody else touches."""

import subprocess

import install
import pytest
import rawamqp
import rawmqtt
from management import Api
from own_menzil import OwnMenzil


class Watched(OwnMenzil):
    def __init__(self, data, settings=()):
        super().__init__(data, ["segment_bytes=1 MiB", *settings])
        self.clients = []

    def amqp(self, *queues, confirms=False, **options):
        """A connection with channel 1 open and these queues declared."""
        options.setdefault("capabilities", {"connection.blocked": True})
        conn = rawamqp.Conn.open(f"{self.host}:{self.port}", **options)
        self.clients.append(conn)
        conn.channel(1)
        for queue in queues:
            conn.call(1, "queue.declare", queue=queue, durable=True)
        if confirms:
            conn.call(1, "confirm.select")
        return conn

    def mqtt(self, client_id, **options):
        self.clients.append(rawmqtt.Client.connect(self.host, self.mqtt_port, client_id, **options))
        return self.clients[-1]

    def watermarks(self, **marks):
        if marks:
            self.api().put("watermarks", marks)
        return self.api().get("watermarks")

    def page(self, scope="", **options):
        answer = Api(self.host, self.ports["metrics"], None).request("GET", f"/metrics{scope}", **options)
        assert answer.status == 200
        return answer.body.decode()

    def metrics(self, scope="", **options):
        """Values by series, as it is written."""
        lines = [line.rsplit(" ", 1) for line in self.page(scope, **options).split("\n") if line and line[0] != "#"]
        assert len(dict(lines)) == len(lines), "a series is there twice"
        return {series: float(value) for series, value in lines}

    def close(self):
        self.kill9()
        for client in self.clients:
            client.sock.close()
        super().close()


def promtool(*words, text=None):
    try:
        done = subprocess.run([install.promtool(), *words], input=text, capture_output=True, text=True)
    except install.Missing as missing:
        pytest.skip(str(missing))
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture
def node(tmp_path, request):
    node = Watched(tmp_path / "data", [*getattr(request.module, "SETTINGS", ()), *getattr(request, "param", ())])
    node.start()
    yield node
    node.close()
