"""Private S3 servers from conda-forge on loopback ports, and a client for them.

Each server has one bucket, and checks signatures.
"""

import contextlib
import dataclasses
import hashlib
import hmac
import http.client
import json
import os
import shutil
import subprocess
import tempfile
import time
import urllib.parse
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Self
from xml.etree import ElementTree

import broker
import install

SEAWEEDFS_VERSION = "4.18"
MINIO_VERSION = "2025.01.20.14.49.07"
HOST, BUCKET, REGION = "127.0.0.1", "backups", "us-east-1"
ACCESS_KEY, SECRET_KEY = "test-access-key", "test-secret-key-7f3a9c"


def isolated_environment(port: int) -> dict[str, str]:
    """This process's variables, with AWS settings that can reach only this loopback port and read no real file."""
    kept = {name: value for name, value in os.environ.items()
            if not name.startswith("AWS_") and not name.upper().endswith("_PROXY")}
    return kept | {"AWS_ENDPOINT_URL": f"http://{HOST}:{port}", "AWS_REGION": REGION,
                   "AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
                   "AWS_CONFIG_FILE": os.devnull, "AWS_SHARED_CREDENTIALS_FILE": os.devnull}


@dataclasses.dataclass(frozen=True)
class Keys:
    access: str = ACCESS_KEY
    secret: str = SECRET_KEY

    def sign(self, method: str, host: str, path: str, query: Mapping[str, str],
             headers: Mapping[str, str] | None = None) -> dict[str, str]:
        """The query of a presigned URL (Signature Version 4). A date or expiry in `query` is kept."""
        date = query.get("X-Amz-Date") or time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        scope = f"{date[:8]}/{REGION}/s3/aws4_request"
        values = dict(sorted({**(headers or {}), "host": host}.items()))
        names, lines = ";".join(values), "".join(f"{name}:{value}\n" for name, value in values.items())
        signed = {"X-Amz-Expires": "900", **query, "X-Amz-Algorithm": "AWS4-HMAC-SHA256", "X-Amz-Date": date,
                  "X-Amz-Credential": f"{self.access}/{scope}", "X-Amz-SignedHeaders": names}
        signed.pop("X-Amz-Signature", None)
        request = "\n".join([method, path, encode(signed), lines, names, "UNSIGNED-PAYLOAD"])
        text = "\n".join(["AWS4-HMAC-SHA256", date, scope, hashlib.sha256(request.encode()).hexdigest()])
        key = f"AWS4{self.secret}".encode()
        for part in *scope.split("/"), text:
            key = hmac.digest(key, part.encode(), "sha256")
        return signed | {"X-Amz-Signature": key.hex()}


def encode(query: Mapping[str, str]) -> str:
    return urllib.parse.urlencode(sorted(query.items()), quote_via=urllib.parse.quote)


class StoreError(Exception):
    """The store refused a request of the test's own client."""


class ObjectStore:
    """A server that runs during its `with` block. It starts in the background: call `wait_until_ready`."""

    owner = Keys()  # Creates the bucket, and signs the requests of this client.

    def __init__(self, is_apart: bool = False) -> None:
        """With `is_apart`, it stays off the disk and takes only idle processor time, almost as on another machine."""
        self.folder = Path(tempfile.mkdtemp(prefix="menzil-store-", dir="/dev/shm" if is_apart else None))
        self.wrapper = ["chrt", "--idle", "0"] if is_apart else []
        self.cleanup = contextlib.ExitStack()
        self.cleanup.callback(shutil.rmtree, self.folder, ignore_errors=True)
        self.port = self.reserve()
        self.variables = {"PATH": os.environ["PATH"], "HOME": str(self.folder)}

    def command(self) -> list[str | Path]:
        raise NotImplementedError

    def reserve(self) -> int:
        return int(self.cleanup.enter_context(broker.reserve_port(HOST)).getsockname()[1])

    def __enter__(self) -> Self:
        with self.cleanup as cleanup, (self.folder / "log").open("ab") as log:
            self.process = subprocess.Popen([*self.wrapper, *self.command()], cwd=self.folder, env=self.variables,
                                            stdout=log, stderr=log, stdin=subprocess.DEVNULL)
            cleanup.callback(self.process.wait)
            cleanup.callback(self.process.kill)
            self.cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.cleanup.close()

    def wait_until_ready(self) -> None:
        """SeaweedFS accepts one object, and then none until 15 seconds after its start."""
        deadline = time.monotonic() + broker.READY_SECONDS
        while True:
            with contextlib.suppress(OSError, http.client.HTTPException, StoreError):
                self.call("PUT", "")
            with contextlib.suppress(OSError, http.client.HTTPException, StoreError):
                for _ in range(2):
                    with self.request("PUT", "ready", bytes(4096), timeout=2):
                        pass
                return
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise broker.BrokerFailed((self.folder / "log").read_text()[-3000:])
            time.sleep(0.1)

    @contextlib.contextmanager
    def request(self, method: str, key: str, body: bytes | None = None, query: Mapping[str, str] | None = None,
                timeout: float = 60) -> Iterator[http.client.HTTPResponse]:
        path = urllib.parse.quote(f"/{BUCKET}/{key}".rstrip("/"))
        signed = self.owner.sign(method, f"{HOST}:{self.port}", path, query or {})
        with contextlib.closing(http.client.HTTPConnection(HOST, self.port, timeout=timeout)) as connection:
            connection.request(method, f"{path}?{encode(signed)}", body)
            response = connection.getresponse()
            if response.status >= 300:
                raise StoreError(f"{method} {path}: {response.status} {response.read()[:500]!r}")
            yield response

    def call(self, method: str, key: str, body: bytes | None = None, query: Mapping[str, str] | None = None) -> bytes:
        with self.request(method, key, body, query) as response:
            return response.read()

    def sizes(self, prefix: str) -> dict[str, int]:
        """The size of each object whose key starts with the prefix."""
        found, query = {}, {"list-type": "2", "prefix": prefix}
        while True:
            page = ElementTree.fromstring(self.call("GET", "", query=query))
            for one in page.iterfind("{*}Contents"):
                found[one.findtext("{*}Key", "")] = int(one.findtext("{*}Size", ""))
            if page.findtext("{*}IsTruncated") != "true":
                return found
            query["continuation-token"] = page.findtext("{*}NextContinuationToken", "")


class SeaweedFs(ObjectStore):
    owner = Keys("owner", "owner-secret-key")  # An administrator's upload would create a missing bucket.

    def command(self) -> list[str | Path]:
        identities = [{"name": keys.access, "credentials": [{"accessKey": keys.access, "secretKey": keys.secret}],
                       "actions": actions}
                      for keys, actions in ((self.owner, ["Admin"]), (Keys(), ["Read", "List", "Write"]))]
        (self.folder / "s3.json").write_text(json.dumps({"identities": identities}))
        self.variables["WEED_MASTER_VOLUME_GROWTH_COPY_1"] = "2"
        ports = {f"{part}.port{kind}": self.reserve() for part in ("master", "volume", "filer", "s3")
                 for kind in ("", ".grpc")} | {"s3.port": self.port, "s3.port.iceberg": 0}
        for part in "master", "volume", "filer", "s3":  # No option moves these sockets.
            socket = Path(f"/tmp/seaweedfs-{part}-grpc-{ports[f'{part}.port.grpc']}.sock")
            self.cleanup.callback(socket.unlink, missing_ok=True)
        return [install.conda("seaweedfs", SEAWEEDFS_VERSION) / "bin" / "weed", "-logtostderr", "server", "-s3",
                f"-dir={self.folder}", f"-ip={HOST}", f"-ip.bind={HOST}", "-master.telemetry=false",
                "-master.volumeSizeLimitMB=256", "-volume.max=1000", "-volume.minFreeSpace=100MiB",
                "-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock", "-s3.config=s3.json", "-s3.iam=false",
                *(f"-{name}={port}" for name, port in ports.items())]


class Minio(ObjectStore):
    def command(self) -> list[str | Path]:
        self.variables |= {"MINIO_ROOT_USER": ACCESS_KEY, "MINIO_ROOT_PASSWORD": SECRET_KEY, "MINIO_UPDATE": "off",
                           "MINIO_BROWSER": "off", "MINIO_CALLHOME_ENABLE": "off"}
        return [install.conda("minio-server", MINIO_VERSION) / "bin" / "minio", "server", "--quiet",
                f"--address={HOST}:{self.port}", "--certs-dir=certs", self.folder / "data"]
