"""The log in JSON, and the log and traced messages at an OpenTelemetry collector."""

import http.server
import json
import ssl
import subprocess
import threading

import pytest
import rawamqp
from google.protobuf import json_format
from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceRequest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.logs.v1.logs_pb2 import SeverityNumber
from tls_fixtures import Pki, complaint, pki, until  # noqa: F401
from watched import Watched, node  # noqa: F401

SETTINGS = ["log_format=json"]
FORGED = 'x"\n{"level":"error"}'


def test_a_user_name_forges_no_line(node):
    with pytest.raises((rawamqp.ConnectionClosed, rawamqp.Closed)):
        node.amqp(user=FORGED, capabilities={"authentication_failure_close": True})
    lines = [json.loads(line) for line in node.log_tail(100).splitlines()]
    [refused] = [line for line in lines if line["message"] == "login refused"]
    assert (refused["level"], refused["user"], type(refused["connection"])) == ("warn", FORGED, int)


def test_refusals_are_logged_and_rationed(node, until):
    def refusals():
        return [line for line in map(json.loads, node.log_tail(1000).splitlines()) if line["message"] == "access refused"]

    with pytest.raises(rawamqp.ConnectionClosed):
        node.amqp(vhost=FORGED)
    node.api().put("permissions/%2F/guest", {"configure": "", "write": "", "read": ""})
    conn = node.amqp()
    for _ in range(100):
        with pytest.raises(rawamqp.ChannelClosed):
            conn.call(conn.channel(), "queue.declare", queue="secret", durable=True)
    no_host, no_right, *rest = refusals()
    assert (no_host["virtual_host"], no_host["user"]) == (FORGED, "guest")
    assert "queue 'secret'" in no_right["why"]
    # A second of the clock touches two of the ration's.
    assert len(rest) <= 20 * len({line["time"][:19] for line in rest})

    node.api().put("maintenance")
    with pytest.raises(rawamqp.ConnectionClosed):
        node.amqp()
    until(lambda: "the node is in maintenance mode" in node.log_tail(100))


def test_a_collector_gets_every_line_up_to_the_last(node, tmp_path):
    tried = subprocess.run([node.binary, "server", "--set", "log_otlp_url=nonsense"], capture_output=True, text=True)
    assert tried.returncode == 2 and "log_otlp_url" in tried.stderr
    if "--features otlp" in tried.stderr:
        pytest.skip("built without the feature otlp: `make backends` runs it")
    posts = []

    class Collector(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            posts.append((self.path, self.headers["Content-Type"], self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(200)
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Collector) as collector:
        threading.Thread(target=collector.serve_forever, daemon=True).start()
        sender = Watched(tmp_path / "other", [*SETTINGS, f"log_otlp_url=http://127.0.0.1:{collector.server_port}/v1/logs"])
        try:
            sender.start()
            with pytest.raises((rawamqp.ConnectionClosed, rawamqp.Closed)):
                sender.amqp(user=FORGED, capabilities={"authentication_failure_close": True})
            sender.stop()
            written = [json.loads(line) for line in sender.log_tail(100).splitlines()]
        finally:
            sender.close()
            collector.shutdown()
    assert {post[:2] for post in posts} == {("/v1/logs", "application/json")}
    sent = [line for *_, body in posts for line in lines_of(body)]
    for line in written:
        del line["time"]
    assert len(sent) == len(written) and all(line in sent for line in written), (sent, written)


@pytest.mark.parametrize("trust", ["log_otlp_ca", "auth_ca", "system"])
def test_a_hosted_collector_gets_its_headers(pki, tmp_path, monkeypatch, trust):
    said = complaint(tmp_path, 'log_otlp_url = "https://127.0.0.1:1"\nlog_otlp_headers = ["k3y"]')
    if "--features otlp" in said:
        pytest.skip("built without the feature otlp: `make backends` runs it")
    assert "entry 1 of log_otlp_headers" in said and "k3y" not in said
    received = []

    class Collector(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            received.append(self.headers)
            self.send_response(200)
            self.end_headers()

    files = {"auth_ca": Pki(tmp_path / "private").ca, trust: pki.ca}
    if trust == "system":
        monkeypatch.setenv("SSL_CERT_FILE", str(files.pop(trust)))
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "Authorization=Basic%20k3y==, api-key=old")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pki.folder / "server.pem", pki.folder / "server.key")
    with http.server.HTTPServer(("127.0.0.1", 0), Collector) as collector:
        collector.socket = context.wrap_socket(collector.socket, server_side=True)
        threading.Thread(target=collector.serve_forever, args=[0.02], daemon=True).start()
        sender = Watched(tmp_path / "other", [f"log_otlp_url=https://127.0.0.1:{collector.server_port}/v1/logs",
                                              "log_otlp_headers=Api-Key=k3y%20", *(f"{k}={v}" for k, v in files.items())])
        try:
            sender.start()
            until(lambda: received)
            assert "k3y" not in sender.log_tail(100)
        finally:
            sender.close()
            collector.shutdown()
    assert (received[0]["Authorization"], received[0].get_all("Api-Key")) == ("Basic k3y==", ["k3y%20"])


def lines_of(body):
    """By OpenTelemetry's own schema, which refuses a field that it does not know."""
    def values(attributes):
        return {one.key: getattr(one.value, one.value.WhichOneof("value")) for one in attributes}

    [logs] = json_format.Parse(body, ExportLogsServiceRequest()).resource_logs
    assert values(logs.resource.attributes)["service.name"] == "menzil"
    for record in logs.scope_logs[0].log_records:
        assert record.time_unix_nano > 10**18
        assert SeverityNumber.Name(record.severity_number) == f"SEVERITY_NUMBER_{record.severity_text.upper()}"
        yield {"level": record.severity_text, "message": record.body.string_value, **values(record.attributes)}


def test_a_collector_gets_the_steps_of_a_traced_message_as_spans(node, tmp_path, until):
    tried = subprocess.run([node.binary, "server", "--set", "trace_otlp_url=nonsense"], capture_output=True, text=True)
    assert tried.returncode == 2 and "trace_otlp_url" in tried.stderr
    if "--features otlp" in tried.stderr:
        pytest.skip("built without the feature otlp: `make backends` runs it")
    trace_id, parent_id, posts, spans = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7", [], []

    class Collector(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            posts.append((self.path, self.headers["X-Key"], body))
            spans.extend(body["resourceSpans"][0]["scopeSpans"][0]["spans"])
            self.send_response(200)
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Collector) as collector:
        threading.Thread(target=collector.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{collector.server_port}/v1/traces"
        sender = Watched(tmp_path / "other", [f"trace_otlp_url={url}", "log_otlp_headers=X-Key=k3y"])
        try:
            sender.start()
            conn = sender.amqp("q", confirms=True)
            sender.api().post("message-traces/%2F", {"kind": "queue", "name": "q"})
            for parent in "malformed", f"00-{trace_id}-{parent_id}-01":
                conn.publish(1, "", "q", b"", {"message_id": "m", "delivery_mode": 2, "headers": {"traceparent": parent}})
                conn.expect(1, "basic.ack")
                conn.send(1, "basic.ack", delivery_tag=conn.call(1, "basic.get", queue="q").delivery_tag)
            until(lambda: any(span["name"] == "acknowledged" for span in spans))
        finally:
            sender.close()
            collector.shutdown()
    assert [span["name"] for span in spans] == ["published", "routed", "enqueued", "confirmed", "delivered", "acknowledged"]
    assert {(span["traceId"], span["parentSpanId"]) for span in spans} == {(trace_id, parent_id)}
    assert len({span["spanId"] for span in spans}) == len(spans)
    attributes = {one["key"]: one["value"]["stringValue"] for one in spans[-1]["attributes"]}
    assert (attributes["messaging.destination.name"], attributes["messaging.message.id"]) == ("q", "m")
    for path, key, body in posts:
        assert (path, key) == ("/v1/traces", "k3y")
        # It refuses unknown fields and wrong types.
        json_format.ParseDict(body, ExportTraceServiceRequest())
