"""oslo.messaging on localhost: a fan-out cast through a stream reaches each of three RPC servers."""

import base64
import json
import queue
import urllib.request

import oslo_messaging  # type: ignore[import-not-found]
from oslo_config import cfg  # type: ignore[import-not-found]

OPTIONS = {"rabbit_quorum_queue": True, "rabbit_transient_quorum_queue": True, "rabbit_stream_fanout": True,
           "rabbit_qos_prefetch_count": 10}


class Endpoint:
    def __init__(self) -> None:
        self.received: queue.Queue[int] = queue.Queue()

    def note(self, _context: object, number: int) -> None:
        self.received.put(number)


transport = oslo_messaging.get_rpc_transport(cfg.CONF, "rabbit://guest:guest@127.0.0.1:5672/")
for option, value in OPTIONS.items():
    cfg.CONF.set_override(option, value, "oslo_messaging_rabbit")
endpoints, servers = [Endpoint() for _ in range(3)], []
client = oslo_messaging.get_rpc_client(transport, oslo_messaging.Target(topic="compute"))
for number, endpoint in enumerate(endpoints):
    target = oslo_messaging.Target(topic="compute", server=f"host{number}")
    servers.append(oslo_messaging.get_rpc_server(transport, target, [endpoint], executor="threading"))
    servers[-1].start()
    client.prepare(server=f"host{number}").call({}, "note", number=-1)
for number in range(100):
    client.prepare(fanout=True).cast({}, "note", number=number)
for endpoint in endpoints:
    assert sorted(endpoint.received.get(timeout=60) for _ in range(101)) == list(range(-1, 100))
request = urllib.request.Request("http://127.0.0.1:15672/api/queues/%2F/compute_fanout",
                                 headers={"Authorization": "Basic " + base64.b64encode(b"guest:guest").decode()})
assert json.load(urllib.request.urlopen(request))["type"] == "stream"
for server in servers:
    server.stop()
    server.wait()
