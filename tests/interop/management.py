"""A client of the management API, of Menzil's or RabbitMQ's.

    api.put("queues/%2F/q", {"durable": True})      # the parsed answer; raises Refused from 400 on
    api.get(path("queues", "/", "q"), columns="name")
    api.request("GET", "/metrics").status           # never raises; a leading slash leaves /api out
"""

import base64
import contextlib
import http.client
import json
import socket
import urllib.parse


def path(*parts):
    return "/".join(urllib.parse.quote(part, safe="") for part in parts)


def message(routing_key, payload="", **properties):
    """The body of a publish."""
    return {"routing_key": routing_key, "payload": payload, "payload_encoding": "string", "properties": properties}


class Answer:
    def __init__(self, response):
        self.status, self.headers, self.body = response.status, response.headers, response.read()
        is_json = self.body and self.headers.get_content_type() == "application/json"
        self.json = json.loads(self.body) if is_json else None

    def __repr__(self):
        return f"{self.status} {self.body[:500]}"


class Refused(Exception):
    def __init__(self, answer):
        super().__init__(answer)
        self.status, self.reason = answer.status, (answer.json or {}).get("reason")


class Api:
    """Without a port, `host` is the path of a Unix socket. Without a user, nobody logs in."""

    def __init__(self, host, port=None, user="guest", password="guest"):
        self.host, self.port, self.user, self.password = host, port, user, password

    def as_user(self, user, password=""):
        return Api(self.host, self.port, user, password)

    def connect(self):
        if self.port:
            return http.client.HTTPConnection(self.host, self.port, timeout=120)
        connection = http.client.HTTPConnection("localhost")
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(str(self.host))
        return connection

    def request(self, method, target, body=None, headers=(), **options):
        sent = {"Content-Type": "application/json"}
        if self.user is not None:
            sent["Authorization"] = "Basic " + base64.b64encode(f"{self.user}:{self.password}".encode()).decode()
        target = target if target.startswith("/") else f"/api/{target}"
        if options:
            target += "?" + urllib.parse.urlencode(options, doseq=True)
        if isinstance(body, (dict, list)):
            body = json.dumps(body)
        with contextlib.closing(self.connect()) as connection:
            connection.request(method, target, body, sent | dict(headers))
            return Answer(connection.getresponse())

    def call(self, *arguments, **options):
        answer = self.request(*arguments, **options)
        if answer.status >= 400:
            raise Refused(answer)
        return answer.json

    def get(self, target, **options):
        return self.call("GET", target, **options)

    def put(self, target, body=None, **options):
        return self.call("PUT", target, body or {}, **options)

    def post(self, target, body=None, **options):
        return self.call("POST", target, body or {}, **options)

    def delete(self, target, **options):
        return self.call("DELETE", target, **options)
