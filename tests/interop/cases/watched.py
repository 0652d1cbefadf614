"""A Menzil of the case's own whose alarms, metrics and events nobody else touches."""

import pytest
import rawamqp
import rawmqtt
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

    def close(self):
        self.kill9()
        for client in self.clients:
            client.sock.close()
        super().close()


@pytest.fixture
def node(tmp_path, request):
    node = Watched(tmp_path / "data", getattr(request.module, "SETTINGS", ()))
    node.start()
    yield node
    node.close()
