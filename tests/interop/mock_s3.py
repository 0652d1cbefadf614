"""An S3 store in memory on a loopback port, with counters, faults and a rate limit. It does not check signatures.

Patterns are matched against the start of `OPERATION KEY`. The operations are GET, PUT, LIST, DELETE and BATCH, which
deletes several objects. Like a bucket with Object Lock, the store can require `Content-MD5`.
"""

import base64
import contextlib
import dataclasses
import hashlib
import http.server
import math
import re
import threading
import time
import urllib.parse
from typing import Any, Self

from object_stores import BUCKET, HOST, isolated_environment

PAGE_KEYS, CHUNK_BYTES = 1000, 64 << 10
LOCKED = "Access Denied because object protected by object lock."


@dataclasses.dataclass
class Request:
    operation: str
    key: str
    headers: dict[str, str]
    access_key: str = ""

    def matches(self, pattern: str) -> bool:
        return bool(re.match(pattern, f"{self.operation} {self.key}"))


@dataclasses.dataclass
class Fault:
    """Lets `after` matching requests pass, and then fails one in `every`, at most `times` times and for `seconds`."""

    pattern: str = ""
    every: int = 1
    after: int = 0
    times: float = math.inf
    seconds: float = math.inf
    status: int | None = 503  # With `None`, the connection is closed.
    code: str = "SlowDown"
    message: str = "The store is busy."
    body: bytes | None = None
    headers: dict[str, str] = dataclasses.field(default_factory=dict)
    truncate: bool = False  # The request succeeds, but only half of the response's body is sent.
    seen: int = 0
    hits: int = 0
    ends_at: float = math.inf

    def applies_to(self, request: Request) -> bool:
        if not request.matches(self.pattern) or self.hits >= self.times or time.monotonic() > self.ends_at:
            return False
        self.seen += 1
        if self.seen <= self.after or (self.seen - self.after) % self.every:
            return False
        self.hits += 1
        self.ends_at = min(self.ends_at, time.monotonic() + self.seconds)
        return True


def error(code: str, message: str = "", key: str = "") -> bytes:
    return f"<Error><Key>{key}</Key><Code>{code}</Code><Message>{message}</Message></Error>".encode()


class MockS3(http.server.ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__((HOST, 0), _Handler)
        self.port, self.url = self.server_address[1], f"s3://{BUCKET}"
        self.lock = threading.Lock()
        self.objects: dict[str, bytes] = {}
        self.requests: list[Request] = []
        self.faults: list[Fault] = []
        self.uploaded = self.downloaded = 0  # The bytes in the bodies of requests and responses.
        self.bytes_per_second = math.inf  # For each connection.
        self.requires_checksum = False
        self.locked: str | None = None  # Keys that contain this pattern cannot be deleted.

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.fail(status=None)
        self.shutdown()
        self.server_close()

    def environment(self) -> dict[str, str]:
        return isolated_environment(self.port)

    def fail(self, pattern: str = "", **options: Any) -> Fault:
        self.faults.append(fault := Fault(pattern, **options))
        return fault

    def recover(self) -> None:
        self.faults = []

    def count(self, pattern: str = "") -> int:
        return sum(request.matches(pattern) for request in self.requests)

    def sizes(self) -> dict[str, int]:
        return {key: len(content) for key, content in self.objects.copy().items()}

    def get(self, key: str) -> bytes:
        return self.objects[key]

    def put(self, key: str, content: bytes) -> None:
        self.objects[key] = content

    def delete(self, key: str) -> bool:
        if self.locked is not None and re.search(self.locked, key):
            return False
        self.objects.pop(key, None)
        return True

    def execute(self, request: Request, query: dict[str, str], body: bytes) -> tuple[int, bytes]:
        checksum = request.headers.get("content-md5")
        if checksum and base64.b64decode(checksum) != hashlib.md5(body).digest():
            return 400, error("BadDigest")
        if body and not checksum and (self.requires_checksum or request.operation == "BATCH"):
            return 400, error("InvalidRequest", "Content-MD5 is required.")
        match request.operation:
            case "PUT":
                self.put(request.key, body)
                return 200, b""
            case "GET":
                content = self.objects.get(request.key)
                return (404, error("NoSuchKey")) if content is None else (200, content)
            case "DELETE":
                return (204, b"") if self.delete(request.key) else (403, error("AccessDenied", LOCKED))
            case "BATCH":
                keys = re.findall("<Key>(.*?)</Key>", body.decode())
                refusals = b"".join(error("AccessDenied", LOCKED, key) for key in keys if not self.delete(key))
                return 200, b"<DeleteResult>%s</DeleteResult>" % refusals
        return 200, self.page(query).encode()

    def page(self, query: dict[str, str]) -> str:
        prefix, after = query.get("prefix", ""), query.get("continuation-token", query.get("start-after", ""))
        entries = {}
        for key, size in self.sizes().items():
            name, slash, _ = key.removeprefix(prefix).partition("/")
            if key.startswith(prefix) and slash and "delimiter" in query:
                entries[f"{prefix}{name}/"] = f"<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>"
            elif key.startswith(prefix):
                entries[key] = f"<Contents><Key>{key}</Key><Size>{size}</Size></Contents>"
        keys = sorted(key for key in entries if key > after)
        end = "<IsTruncated>false</IsTruncated>"
        if len(keys) > PAGE_KEYS:
            end = f"<IsTruncated>true</IsTruncated><NextContinuationToken>{keys[PAGE_KEYS - 1]}</NextContinuationToken>"
        return f"<ListBucketResult>{''.join(entries[key] for key in keys[:PAGE_KEYS])}{end}</ListBucketResult>"


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: MockS3

    def log_message(self, *_: Any) -> None:
        pass

    def handle(self) -> None:
        with contextlib.suppress(OSError):
            super().handle()

    def serve(self) -> None:
        body, store = self.receive(), self.server
        path, _, text = self.path.partition("?")
        query = dict(urllib.parse.parse_qsl(text, keep_blank_values=True))
        key = query.get("prefix", urllib.parse.unquote(path).removeprefix(f"/{BUCKET}").lstrip("/"))
        operation = "LIST" if "list-type" in query else "BATCH" if "delete" in query else self.command
        request = Request(operation, key, {name.lower(): value for name, value in self.headers.items()})
        request.access_key = query.get("X-Amz-Credential", "").partition("/")[0]
        with store.lock:
            store.requests.append(request)
            store.uploaded += len(body)
            fault = next((one for one in store.faults if one.applies_to(request)), None)
        if fault is None or fault.truncate:
            self.answer(*store.execute(request, query, body), {"ETag": '"0"'}, truncate=bool(fault))
        elif fault.status is None:
            raise ConnectionResetError
        else:
            content = error(fault.code, fault.message) if fault.body is None else fault.body
            self.answer(fault.status, content, fault.headers)

    do_GET = do_PUT = do_POST = do_DELETE = serve

    def receive(self) -> bytes:
        length, body = int(self.headers.get("Content-Length", 0)), bytearray()
        while len(body) < length:
            if not (chunk := self.rfile.read(min(CHUNK_BYTES, length - len(body)))):
                raise ConnectionResetError
            body += chunk
            time.sleep(len(chunk) / self.server.bytes_per_second)
        return bytes(body)

    def answer(self, status: int, content: bytes, headers: dict[str, str], truncate: bool = False) -> None:
        self.send_response_only(status)
        for name, value in ({"Content-Length": str(len(content))} | headers).items():
            self.send_header(name, value)
        self.end_headers()
        if truncate:
            content, self.close_connection = content[:len(content) // 2], True
        for start in range(0, len(content), CHUNK_BYTES):
            chunk = content[start:start + CHUNK_BYTES]
            time.sleep(len(chunk) / self.server.bytes_per_second)
            with self.server.lock:
                self.server.downloaded += len(chunk)
            self.wfile.write(chunk)
