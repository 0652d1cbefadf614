"""The log in JSON, and at an OpenTelemetry collector."""

import http.server
import json
import subprocess
import threading

import pytest
import rawamqp
from watched import Watched, node  # noqa: F401

SETTINGS = ["log_format=json"]
FORGED = 'x"\n{"level":"error"}'


def test_a_user_name_forges_no_line(node):
    with pytest.raises((rawamqp.ConnectionClosed, rawamqp.Closed)):
        node.amqp(user=FORGED, capabilities={"authentication_failure_close": True})
    lines = [json.loads(line) for line in node.log_tail(100).splitlines()]
    [refused] = [line for line in lines if line["message"] == "login refused"]
    assert (refused["level"], refused["user"], type(refused["connection"])) == ("warn", FORGED, int)


def test_a_collector_gets_every_line_up_to_the_last(node, tmp_path):
    tried = subprocess.run([node.binary, "server", "--set", "log_otlp_url=nonsense"], capture_output=True, text=True)
    assert tried.returncode == 2 and "log_otlp_url" in tried.stderr
    if "--features otlp" in tried.stderr:
        pytest.skip("built without the feature otlp")
    records = []

    class Collector(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            records.extend(body["resourceLogs"][0]["scopeLogs"][0]["logRecords"])
            self.send_response(200)
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Collector) as collector:
        threading.Thread(target=collector.serve_forever, daemon=True).start()
        sender = Watched(tmp_path / "other", [*SETTINGS, f"log_otlp_url=http://127.0.0.1:{collector.server_port}/v1/logs"])
        try:
            sender.start()
            sender.stop()
            written = [json.loads(line)["message"] for line in sender.log_tail(100).splitlines()]
        finally:
            sender.close()
            collector.shutdown()
    assert sorted(record["body"]["stringValue"] for record in records) == sorted(written)
    assert records[-1]["severityNumber"] == 9 and "intValue" in records[-1]["attributes"][0]["value"]
