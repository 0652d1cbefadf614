"""A result that was cut at the default limit says so, and an export refuses a format that it cannot write."""

import json
import subprocess

import pytest

from cluster import Cluster
from command_line import binary, menzil
from mqtt_node import node  # noqa: F401
from support.polling import until
from support.readings import broker, publish  # noqa: F401
from support.replicated_documents import add_rule, ask, store

AT = "collections/%2F/readings"
CHUNK_BYTES = 256 << 10


def find(api, body):
    answer = api.request("POST", f"{AT}/find", body)
    assert answer.status == 200, answer
    return len(answer.json), answer.headers.get("Menzil-Truncated")


@pytest.mark.parametrize("padding", [0, 1000], ids=["one chunk", "streamed"])
def test_a_truncated_result_has_a_header(broker, padding):
    api = broker.api()
    publish(broker, [{"n": n, "padding": "x" * padding} for n in range(1001)])
    assert (len(api.request("POST", f"{AT}/find", {}).body) > CHUNK_BYTES) == bool(padding)
    assert find(api, {}) == find(api, {"sort": {"n": -1}}) == (1000, "true")
    assert find(api, {"skip": 1}) == find(api, {"filter": {"n": {"$gt": 0}}}) == (1000, None)
    assert find(api, {"filter": {"n": {"$lt": 500}}}) == (500, None)
    assert find(api, {"limit": 1000}) == (1000, None)
    assert find(api, {"limit": 0}) == (1001, None)
    for verb, body in [("export", {}), ("aggregate", {"pipeline": []})]:
        assert "Menzil-Truncated" not in api.request("POST", f"{AT}/{verb}", body).headers


def test_a_follower_forwards_the_header():
    with Cluster(3) as cluster:
        add_rule(cluster, "readings")
        store(cluster, "readings", range(1001), padding=400)
        assert ask(cluster, "POST", f"{AT}/count", {})["count"] >= 1001
        api = cluster.followers()[0].api()

        def forwarded(body):
            answer = api.request("POST", f"{AT}/find", body)
            return answer.status == 200 and (len(answer.json), answer.headers.get("Menzil-Truncated"))

        assert until(lambda: forwarded({})) == (1000, "true")
        assert until(lambda: forwarded({"projection": {"n": 1}})) == (1000, "true")
        assert until(lambda: forwarded({"limit": 1000})) == (1000, None)


def test_the_command_says_that_more_documents_match(broker):
    def run(*words):
        command = [binary(), "documents", "find", "readings", "--json", *words, "--data-dir", broker.data]
        done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=120)
        return [json.loads(line)["n"] for line in done.stdout.splitlines()], "more documents match" in done.stderr

    publish(broker, [{"n": n} for n in range(1001)])
    assert run() == (list(range(1000)), True)
    assert run("--skip", "1") == (list(range(1, 1001)), False)
    assert run("--limit", "1000") == (list(range(1000)), False)
    assert run("--limit", "1001") == (list(range(1001)), False)


def test_an_export_refuses_the_name_of_another_format(broker, tmp_path):
    publish(broker, [{"n": 1}])
    export = ["documents", "export", "readings", "--data-dir", broker.data, "--output"]
    for name in ["a.parquet", "a.XLSX", "a.csv.gz"]:
        assert "the formats are ndjson and csv" in menzil(*export, tmp_path / name, code=1)
        assert not (tmp_path / name).exists()
    for name, *options in [["a.jsonl"], ["a.parquet", "--format", "ndjson"]]:
        menzil(*export, tmp_path / name, *options)
        assert json.loads((tmp_path / name).read_text())["n"] == 1
