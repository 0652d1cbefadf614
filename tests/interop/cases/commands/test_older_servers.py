"""Commands during a rolling upgrade. A stub gives the responses of the servers."""

import http.server
import json
import subprocess
import threading

import pytest

from command_line import binary
from mqtt_node import node  # noqa: F401
from support.message_actions import Site
from support.migration import migrate

WARNING = "a release before 0.4.0 may execute this command"
NOT_FOUND = 404, {"error": "Object Not Found", "reason": "Not Found"}
SINGLE_NODE = 200, {"enabled": False}
MIXED_CLUSTER = 200, {"enabled": True, "feature_level": 2}


class Handler(http.server.BaseHTTPRequestHandler):
    def respond(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        matches = (response for part, response in self.server.responses.items() if part in self.path)
        status, content = next(matches, (200, {}))
        body = json.dumps(content).encode()
        self.send_response(status)
        self.send_header("Content-Length", len(body))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_POST = do_DELETE = respond


@pytest.fixture
def stub():
    """It sends the first of its `responses` whose key is part of the request's target."""
    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize("command", [
    "messages move q --to other", "messages copy q --to other", "messages delete q --yes", "ctl replay_queue q",
    "ctl mqtt_subscribe # --count 1",
])
@pytest.mark.parametrize("responses, warnings", [
    ({"/cluster": SINGLE_NODE, "/import": NOT_FOUND}, 1),
    ({"/cluster": (401, {}), "/import": NOT_FOUND}, 1),
    ({"/cluster": MIXED_CLUSTER}, 1),
    ({"/cluster": (200, {"enabled": True, "feature_level": 3})}, 0),
    ({"/cluster": (503, {}), "/import": (503, {})}, 0),
])
def test_an_action_warns_once_of_an_older_release_and_still_runs(stub, command, responses, warnings):
    stub.responses = responses | {"/subscriptions": (200, {"id": "1", "messages": [{"topic": "a", "payload": ""}]})}
    done = subprocess.run([binary(), *command.split(), "--url", stub.url], capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr.count(WARNING)) == (0, warnings), done.stderr


def test_a_current_server_causes_no_warning_whichever_version_it_reports(node):
    site = Site(node(product_version="0.3.0", virtual_hosts='["other"]'))
    site.api.put("queues/other/q", {"durable": True})
    assert WARNING not in site.menzil("messages", "delete", "q", "--yes", "--vhost", "other")


@pytest.mark.parametrize("cluster", [SINGLE_NODE, MIXED_CLUSTER])
def test_a_migration_asks_for_the_upgrade_of_its_target(node, stub, cluster):
    stub.responses = {"/cluster": cluster, "/import": NOT_FOUND}
    source = f"http://guest:guest@127.0.0.1:{node().ports['http']}"
    assert "finish upgrading the target" in migrate("--from", source, "--url", stub.url, "--messages", code=1).stderr


def test_an_import_asks_for_the_upgrade_of_its_server(stub):
    stub.responses = {"/cluster": SINGLE_NODE, "/import": NOT_FOUND}
    done = subprocess.run([binary(), "messages", "import", "q", "-", "--url", stub.url], input="",
                          capture_output=True, text=True, timeout=120)
    assert done.returncode == 1 and "needs release 0.4.0" in done.stderr, done.stderr


def test_events_continue_through_a_queue_when_an_older_node_becomes_the_leader(stub):
    stub.responses = {
        "/exchanges": (200, [{"name": "amq.rabbitmq.event", "vhost": "/"}]),
        "?after=": NOT_FOUND,
        "/get": (200, [{"routing_key": "queue.created", "properties": {"headers": {}}}]),
    }
    with subprocess.Popen([binary(), "ctl", "-q", "consume_event_stream", "--duration", "120", "--url", stub.url],
                          stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as command:
        event = command.stdout.readline()
        command.kill()
        assert "events may have been skipped" in command.stderr.read()
    assert "queue_created" in event
