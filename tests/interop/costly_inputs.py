"""Small inputs that ask for much work or memory, for the tests of budgets and for `scripts/bench budgets`."""

import base64
import http.client
import json
import os
import pathlib
import struct
from typing import Any

import rawamqp
import rawamqp1
import rawmqtt
import rawresp
import rawstream

COLLECTION = "collections/%2F/costly"
SQL = "sql/%2F"
NUMBERS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"
ENDLESS_SQL = {"query": f"{NUMBERS} SELECT count(*) FROM n"}
QUADRATIC_SQL = {"query": "SELECT length(ltrim(printf('%.*c',1000000,'a'), printf('%.*c',80000,'b')||'a'))"}
SPILLING_SQL = {"query": f"{NUMBERS}, blobs AS MATERIALIZED (SELECT zeroblob(1000000) || i AS b FROM n LIMIT 2000) "
                         "SELECT count(*) FROM blobs"}
COSTLY_REGEX = {"filter": {"text": {"$regex": "(a?){1000}a{1000}b"}}}
# Each of its conditions is tested against each element of LONG_ARRAY, and none matches.
COSTLY_FILTER = {"filter": {"$or": [{"items": number} for number in range(1, 3000)]}}
LONG_ARRAY = {"items": [0] * 400_000}
UNWINDS = {"pipeline": [{"$unwind": f"$a{number}"} for number in range(31)] + [{"$limit": 1}]}
COSTLY_PROPERTIES = {"k": "a" * 2000}


def text_document(size: int) -> dict[str, Any]:
    """For COSTLY_REGEX and UNWINDS."""
    return {"text": "a" * size} | {f"a{number}": [1, 2] for number in range(31)}


def store(node: Any, *documents: dict[str, Any]) -> None:
    """Returns once they are in the collection."""
    node.api().put("ingest-rules/%2F/costly", {"collection": "costly", "topic": "costly"})
    client = rawmqtt.Client.connect(node.host, node.mqtt_port)
    client.publish_all([("costly", json.dumps(one, separators=(",", ":")).encode()) for one in documents])
    client.disconnect()
    while node.api().request("POST", f"{COLLECTION}/count", {}).status == 503:
        pass


def add_user(node: Any, name: str, read: str = "") -> Any:
    node.api().put(f"users/{name}", {"password": "pw", "tags": "management"})
    node.api().put(f"permissions/%2F/{name}", {"configure": "", "write": "", "read": read})
    return node.api(name, "pw")


def begin(api: Any, target: str, body: dict[str, Any]) -> http.client.HTTPConnection:
    """Sends a request, and does not wait for the response."""
    login = base64.b64encode(f"{api.user}:{api.password}".encode()).decode()
    connection: http.client.HTTPConnection = api.connect()
    connection.request("POST", f"/api/{target}", json.dumps(body), {"Authorization": f"Basic {login}"})
    return connection


def cpu_seconds(node: Any) -> float:
    fields = pathlib.Path(f"/proc/{node.process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def peak_bytes(node: Any) -> int:
    status = pathlib.Path(f"/proc/{node.process.pid}/status").read_text()
    return int(status.split("VmHWM:")[1].split()[0]) << 10


def reset_peak(node: Any) -> None:
    pathlib.Path(f"/proc/{node.process.pid}/clear_refs").write_text("5")


def amqp(node: Any) -> Any:
    return rawamqp.Conn.open(rawamqp.Target(node.host, node.port))


def fill_stream(node: Any, stream: str, entries: list[bytes]) -> None:
    client = rawstream.Client.open((node.host, node.ports["stream"]))
    client.create(stream)
    client.declare_publisher(stream)
    for number, entry in enumerate(entries):
        assert client.publish_entries({number: entry}) == {rawstream.OK}
    client.close()


def large_gzip_batch(count: int = 65_535) -> bytes:
    """`count` messages of 16 MB in all."""
    return rawstream.sub_batch([bytes(16_000_000 // count - 12)] * count)


def understated_zstd_batch() -> bytes:
    """It declares one message of 13 bytes, but holds 128 MiB, and its window has that size."""
    def block(kind: int, size: int, content: bytes, is_last: bool = False) -> bytes:
        return (size << 3 | kind << 1 | is_last).to_bytes(3, "little") + content

    record = rawstream.entry(b"x")
    frame = b"\x28\xb5\x2f\xfd\x00\x88" + block(0, len(record), record) + block(1, 128 << 10, b"\0") * 1023
    frame += block(1, 128 << 10, b"\0", is_last=True)
    return struct.pack(">BHI", 0xC0, 1, len(record)) + rawstream.sized(frame)


def start_consumers(conn: Any, stream: str, count: int, prefetch: int = 1, is_stream: bool = True) -> int:
    """Starts them at the first offset, in one write and without waiting for replies. Returns their channel."""
    channel: int = conn.channel()
    conn.call(channel, "basic.qos", prefetch_count=prefetch)
    methods = (rawamqp.encode_method("basic.consume", queue=stream, consumer_tag=str(number), nowait=True,
                                     arguments={"x-stream-offset": "first"} if is_stream else {})
               for number in range(count))
    conn.send_bytes(b"".join(rawamqp.encode_frame(rawamqp.FRAME_METHOD, channel, one) for one in methods))
    return channel


def resp_address(node: Any) -> tuple[str, int]:
    return node.host, int(node.listening["resp"].rsplit(":", 1)[1])


def subscribe_to_patterns(address: tuple[str, int], number: int, count: int = 256) -> rawresp.Client:
    """None of the patterns matches a channel that consists of the letter a."""
    client = rawresp.Client(address)
    client.send("PSUBSCRIBE", *(f"*a?{number}-{pattern}*a" for pattern in range(count)))
    client.until_pong()
    return client


def attach_filters(session: rawamqp1.Session, address: str, count: int) -> list[rawamqp1.Link]:
    """Each link takes about a million steps to reject a message with the properties COSTLY_PROPERTIES."""
    filters = {"sql-filter": rawamqp1.Described(0x120, f"k LIKE '%{'a' * 1000}b'")}
    return [session.receiver(address, 100, filters) for _ in range(count)]
