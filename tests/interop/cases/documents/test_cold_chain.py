"""The example in monitoring/cold-chain: its alert rules in promtool, and its dashboard on a real Prometheus."""

import contextlib
import json
import re
import shutil
import subprocess
import time
import urllib.parse
import urllib.request

import pytest

import install
from broker import free_port
from mqtt_node import node  # noqa: F401
from support.line_commands import running
from support.series import send
from watched import promtool

EXAMPLE = install.ROOT / "monitoring" / "cold-chain"
RULE = {"collection": "readings", "topic": "cold/#", "time_field": "ts", "topic_levels": "cold/{probe}", "series": True}


def test_the_alerts_fire_after_their_time(tmp_path):
    def probe(topic, values, times="0+60x30", instance="a"):
        labels = f'{{field="celsius",topic="{topic}",instance="{instance}"}}'
        return [{"series": f"menzil_series_value{labels}", "values": values},
                {"series": f"menzil_series_received_timestamp_seconds{labels}", "values": times}]

    def firing(minute, **topics):
        labels = [f'alertname="ColdChain{alert}",topic="{topic}"'.removesuffix(',topic=""')
                  for alert, topic in topics.items()]
        return {"expr": 'count by (alertname, topic) (ALERTS{alertstate="firing"})', "eval_time": f"{minute}m",
                "exp_samples": [{"labels": f"{{{one}}}", "value": 1} for one in labels]}

    probes = [*probe("limits", "2x15 8x14"), *probe("door", "5 12x3 5x25"), *probe("cold", "5 1.9x29"),
              *probe("silent", "5x30", times="0x30"),
              # The first node fails while the alert is pending.
              *probe("warm", "5 8.1x2 stale", times="0+60x3 stale"), *probe("warm", "5 8.1x10 5x18", instance="b")]
    tests = [
        (probes, [firing(5), firing(6, TooWarm="warm", TooCold="cold"), firing(10, TooWarm="warm", TooCold="cold"),
                  firing(12, TooCold="cold", ProbeSilent="silent"), firing(25, TooCold="cold", ProbeSilent="silent")]),
        (probe("lost", "5 5 stale", times="0 60 stale"), [firing(3), firing(4, NoData="")]),
    ]
    (tmp_path / "test").write_text(json.dumps({"rule_files": [str(EXAMPLE / "alerts.yml")], "tests": [
        {"interval": "1m", "input_series": series, "promql_expr_test": checks} for series, checks in tests]}))
    promtool("test", "rules", tmp_path / "test")


@contextlib.contextmanager
def prometheus(folder, port):
    """Runs the example's configuration, with short intervals, on the broker at `port`. Gives a query function."""
    try:
        program = install.unpacked("prometheus") / "usr/bin/prometheus"
    except install.Missing as missing:
        pytest.skip(str(missing))
    shutil.copytree(EXAMPLE, folder)
    settings = folder / "prometheus.yml"
    settings.write_text(settings.read_text().replace("15672", str(port)).replace("15s", "1s"))
    (folder / "password").write_text("s3cret\n")
    promtool("check", "config", settings)
    address = f"127.0.0.1:{free_port()}"

    def query(expression):
        """The values by topic, or None while Prometheus starts."""
        url = f"http://{address}/api/v1/query?{urllib.parse.urlencode({'query': expression})}"
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=30) as response:
                result = json.load(response)["data"]["result"]
                return {one["metric"].get("topic"): float(one["value"][1]) for one in result}
        except OSError:
            return None

    command = [program, f"--config.file={settings}", f"--storage.tsdb.path={folder}/data",
               f"--web.listen-address={address}"]
    with running(command, stderr=subprocess.DEVNULL):
        yield query


def test_prometheus_logs_in_and_fills_the_dashboard(node, tmp_path, until):
    own, now = node(), int(time.time())
    api = own.api()
    api.put("ingest-rules/%2F/readings", RULE)
    api.put("users/prometheus", {"password": "s3cret", "tags": "management"})
    api.put("permissions/%2F/prometheus", {"configure": "", "write": "", "read": "^readings$"})
    values = {"cold/good": 8, "cold/warm": 9.5, "cold/cold": 1.5, "cold/late": 4}
    times = dict.fromkeys(values, now) | {"cold/late": now - 7200}
    send(own, [(topic, json.dumps({"ts": times[topic], "celsius": value, "volts": 12}).encode())
               for topic, value in values.items()])
    dashboard = json.loads((EXAMPLE / "dashboard.json").read_text())
    with prometheus(tmp_path / "prometheus", api.port) as query:
        until(lambda: query('ALERTS{alertname="ColdChainTooWarm"}'), "the first scrape", limit=60)
        for alert, topic in ("TooWarm", "cold/warm"), ("TooCold", "cold/cold"):
            assert list(until(lambda name=alert: query(f'ALERTS{{alertname="ColdChain{name}"}}'))) == [topic]
        assert query('ALERTS{alertname="ColdChainProbeSilent"}') == {}, "a late clock is no silence"
        panels = {panel["title"]: query(panel["targets"][0]["expr"].replace("$topic", ".*"))
                  for panel in dashboard["panels"]}
        choices = re.fullmatch(r"label_values\((.*), topic\)", dashboard["templating"]["list"][1]["query"])
        assert query(choices[1]) == values
    ages = panels.pop("Age of the latest reading")
    assert ages.keys() == values.keys() and ages["cold/late"] <= ages["cold/good"]
    assert panels == {"Probes": {None: 4}, "Outside 2 to 8 °C": {None: 2}, "Silent for 10 minutes": {None: 0},
                      "Temperature": values, "Latest temperature": values}
