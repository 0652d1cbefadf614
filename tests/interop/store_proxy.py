"""A proxy in front of an object store that records requests, injects faults and acts as STS.

    down        closes the connection
    busy        answers 503
    full        answers 507
    slow        forwards the request after a delay
    cut         forwards half of an upload, and closes both connections
    held        forwards half of an upload, and the rest after `release()`
    unanswered  forwards the request, and closes the connection instead of answering
"""

import contextlib
import dataclasses
import http.client
import http.server
import re
import threading
import time
import urllib.parse
from typing import Any, Self

from object_stores import BUCKET, HOST, Keys, encode

SLOW_SECONDS = 1.5
TEMPORARY_KEYS, SESSION_TOKEN = Keys("temporary-access-key", "temporary-secret-key-51d0"), "session-token/8b2e+="


@dataclasses.dataclass
class Request:
    method: str
    key: str
    size: int
    fault: str | None
    status: int | None = None  # The store's, once it has answered.


class StoreProxy(http.server.ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, store_port: int) -> None:
        super().__init__((HOST, 0), _Handler)
        self.store_port, self.port = store_port, self.server_address[1]
        self.requests: list[Request] = []
        self.fault: tuple[str | None, str] = (None, "")
        self.released = threading.Event()
        self.web_identity_token = ""  # The token that STS accepts.
        self.sts_forms: list[dict[str, str]] = []

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.inject("down")
        self.release()
        self.shutdown()
        self.server_close()

    def inject(self, fault: str | None, pattern: str = "") -> None:
        """Applies the fault to new requests whose `METHOD KEY` matches the pattern. `None` ends it."""
        self.fault = fault, pattern

    def release(self) -> None:
        self.released.set()

    def hit_by(self, fault: str) -> list[Request]:
        return [one for one in self.requests if one.fault == fault]


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: StoreProxy

    def log_message(self, *_: Any) -> None:
        pass

    def handle(self) -> None:
        with contextlib.suppress(OSError, http.client.HTTPException):
            super().handle()

    def serve(self) -> None:
        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length)
        if len(body) < length:
            raise ConnectionResetError
        key = urllib.parse.unquote(self.path.partition("?")[0]).removeprefix(f"/{BUCKET}").lstrip("/")
        fault, pattern = self.server.fault
        request = Request(self.command, key, length, fault if re.search(pattern, f"{self.command} {key}") else None)
        self.server.requests.append(request)
        if request.fault == "down":
            raise ConnectionResetError
        if request.fault == "busy":
            self.refuse(503, "SlowDown")
        elif request.fault == "full":
            self.refuse(507, "QuotaExceeded")
        elif self.command == "POST" and "?" not in self.path:
            self.assume_role(dict(urllib.parse.parse_qsl(body.decode())))
        elif target := self.target():
            self.forward(request, target, body)
        else:
            self.refuse(403, "InvalidToken")

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve

    def target(self) -> str | None:
        """The store knows no temporary keys, so the proxy checks those and signs the request again."""
        path, _, text = self.path.partition("?")
        query = dict(urllib.parse.parse_qsl(text, keep_blank_values=True))
        if not query.get("X-Amz-Credential", "").startswith(TEMPORARY_KEYS.access):
            return self.path
        headers = {name: self.headers[name] for name in query["X-Amz-SignedHeaders"].split(";")}
        request = self.command, self.headers["Host"], path, query, headers
        if TEMPORARY_KEYS.sign(*request) != query or query.pop("X-Amz-Security-Token", "") != SESSION_TOKEN:
            return None
        return f"{path}?{encode(Keys().sign(*request))}"

    def forward(self, request: Request, target: str, body: bytes) -> None:
        if request.fault == "slow":
            time.sleep(SLOW_SECONDS)
        with contextlib.closing(http.client.HTTPConnection(HOST, self.server.store_port, timeout=60)) as store:
            headers = {name: value for name, value in self.headers.items() if name.lower() != "expect"}
            store.request(self.command, target, body[:len(body) // 2] or None, headers)
            if request.fault == "cut":
                raise ConnectionResetError
            if request.fault == "held":
                self.server.released.wait()
            store.send(body[len(body) // 2:])
            response = store.getresponse()
            content, request.status = response.read(), response.status
        if request.fault == "unanswered":
            raise ConnectionResetError
        self.answer(response.status, content, {name.title(): value for name, value in response.getheaders()})

    def assume_role(self, form: dict[str, str]) -> None:
        self.server.sts_forms.append(form)
        if form.get("WebIdentityToken") != self.server.web_identity_token:
            self.refuse(400, "InvalidIdentityToken", str(form))
            return
        fields = {"AccessKeyId": TEMPORARY_KEYS.access, "SecretAccessKey": TEMPORARY_KEYS.secret,
                  "SessionToken": SESSION_TOKEN,
                  "Expiration": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 3600))}
        content = "".join(f"<{name}>{value}</{name}>" for name, value in fields.items())
        for name in "Credentials", "AssumeRoleWithWebIdentityResult", "AssumeRoleWithWebIdentityResponse":
            content = f"<{name}>{content}</{name}>"
        self.answer(200, content.encode(), {})

    def refuse(self, status: int, code: str, detail: str = "") -> None:
        """Like real services, it repeats the request in its message."""
        message = f"{self.path} {detail}".replace("&", "&amp;")
        self.answer(status, f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode(), {})

    def answer(self, status: int, content: bytes, headers: dict[str, str]) -> None:
        self.send_response_only(status)
        for name, value in ({"Content-Length": str(len(content))} | headers).items():
            if name not in ("Transfer-Encoding", "Connection"):
                self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else content)
