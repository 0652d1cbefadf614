"""The public interface of a Menzil binary: commands, flags, settings, HTTP routes and metric names.

A release keeps its interface as a list in releases/VERSION/interface.txt, one entry per line:

    command WORDS: FLAGS   a command, with its flags and the fixed values of its arguments
    setting NAME           a key of the settings file; TABLE.NAME within a table
    route METHOD PATH      an operation of the OpenAPI document, with {} for each parameter
    page PATH              a path that answers GET and is not in that document
    control WORD           an operation of POST /api/control/WORD
    metric NAME            a Prometheus metric family

`Interface.missing` checks such a list. Running this file prints one: `interface.py BINARY`.
"""

import contextlib
import functools
import re
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path

import broker
import management
import rawamqp
import rawmqtt

UNKNOWN = "zzz"
TABLES = {"oauth2": "[oauth2]", "auth_http": "[auth_http]", "ldap": "[ldap]", "users": "[users.a]",
          "mqtt_listeners": "[mqtt_listeners.a]", "mqtt_topics": "[[mqtt_topics]]"}
METRIC_GROUPS = """queue_coarse_metrics queue_consumer_count queue_metrics queue_delivery_metrics exchange_metrics
    exchange_bindings exchange_names vhost_status channel_metrics channel_exchange_metrics channel_queue_metrics
    channel_queue_exchange_metrics connection_metrics connection_coarse_metrics connection_churn_metrics node_metrics
    node_coarse_metrics auth_attempt_metrics menzil_queues menzil_exchanges""".split()

# What the binary accepts but does not list. These are copied from the source into a new release's list.
HIDDEN_VERBS = "is_running node_health_check cluster_status version wait shutdown show".split()
HIDDEN_FLAGS = {"ctl": ["--format", "--base-uri", "--longnames", "-l"], "ctl list_queues": ["--online", "--local"]}
CONTROL_WORDS = "stats queue explain policies set-policy clear-policy effective import delays cancel-delays".split()
PAGES = """/ /api /api/openapi.json /api/docs /api/docs/page.css /api/docs/page.js /api/extensions /api/feature-flags
    /api/deprecated-features /api/deprecated-features/used /api/federation-links /api/federation-links/%2F /api/shovels
    /api/shovels/%2F /api/stream/connections /api/stream/connections/%2F /api/stream/publishers
    /api/stream/publishers/%2F /api/stream/consumers /api/stream/consumers/%2F /api/all-configuration
    /api/healthchecks/node /api/health/checks/metadata-store/initialized
    /api/health/checks/metadata-store/initialized/with-data
    /api/health/checks/quorum-queues-without-elected-leaders/all-vhosts
    /api/health/checks/quorum-queues-without-elected-leaders/all-vhosts/pattern/q
    /api/health/checks/quorum-queues-without-elected-leaders/vhost/%2F
    /api/health/checks/quorum-queues-without-elected-leaders/vhost/%2F/pattern/q""".split()


class Interface:
    """Starts the binary as a server with one object of each kind, since some metrics need one to appear."""

    def __init__(self, binary: Path) -> None:
        self.binary = binary
        self.node = broker.Menzil(binary, ["segment_bytes=1 MiB", "amqp_tls=127.0.0.1:0"])
        tls = self.node.folder / "tls"
        self.run("tls", "dev", "--dir", str(tls)).check_returncode()
        self.node.settings += ["--set", f"tls_certificate={tls}/server.pem", "--set", f"tls_key={tls}/server.key"]
        self.node.fresh()
        self.conn = rawamqp.Conn.open(rawamqp.Target(self.node.host, self.node.port))
        channel = self.conn.channel()
        self.conn.call(channel, "queue.declare", queue="q", durable=True)
        self.conn.call(channel, "queue.bind", queue="q", exchange="amq.topic", routing_key="q")
        self.conn.call(channel, "basic.consume", queue="q")
        self.device = rawmqtt.Client.connect(self.node.host, self.node.mqtt_port, "device", 5)
        for topic in "q", "unrouted":
            self.device.publish(topic, b"x", 1)

    def close(self) -> None:
        self.conn.abort()
        self.device.abort()
        self.node.close()

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([self.binary, *words], stdin=subprocess.DEVNULL, capture_output=True, text=True,
                              timeout=60)

    def missing(self, entries: Iterable[str]) -> Iterator[str]:
        for entry in entries:
            kind, _, name = entry.partition(" ")
            if kind == "command":
                yield from self._missing_of_command(name)
            elif not self._has(kind, name):
                yield entry

    def entries(self) -> Iterator[str]:
        yield from self._commands([])
        yield from (f"setting {name}" for name in self._settings())
        yield from (f"route {route}" for route in sorted(self._routes))
        yield from (f"page {path}" for path in PAGES)
        yield from (f"control {word}" for word in CONTROL_WORDS)
        yield from (f"metric {name}" for name in sorted(self._metrics))

    def _has(self, kind: str, name: str) -> bool:
        match kind:
            case "setting":
                table, _, key = name.rpartition(".")
                return not re.search("unknown (setting|field)", self._setting_error(table, key))
            case "route":
                return name in self._routes
            case "page":
                return self.node.api().request("GET", name).status < 400
            case "control":
                return self._control_answer(name) != self._control_answer(UNKNOWN).replace(UNKNOWN, name)
            case "metric":
                return name in self._metrics
        raise ValueError(f"unknown kind of entry: {kind}")

    def _missing_of_command(self, entry: str) -> Iterator[str]:
        command, _, options = entry.partition(":")
        words = command.split()[1:]
        shown = self.run(*words, "--help")
        if shown.returncode:
            yield f"command {command}"
            return
        listed = _options(shown.stdout)
        for option in options.split():
            if option not in listed and not (option.startswith("-") and self._accepts(words, option)):
                yield f"command {command}: {option}"

    def _accepts(self, words: list[str], flag: str) -> bool:
        """For a flag that --help does not show. Those of `bench`, which has a parser of its own, must be shown."""
        return words[:1] != ["bench"] and "unexpected argument" not in self.run(*words, flag, "--help").stderr

    def _commands(self, words: list[str]) -> Iterator[str]:
        text = self.run(*words, "--help").stdout
        options = _options(text) | set(HIDDEN_FLAGS.get(" ".join(words), []))
        yield f"command {' '.join(['menzil', *words])}: {' '.join(sorted(options))}".rstrip()
        section = re.search(r"^(?:Commands|Verbs):\n((?:  .*\n)+)", text, re.MULTILINE)
        children = re.findall(r"^  (\S+)", section[1], re.MULTILINE) if section else []
        if words == ["ctl"]:
            script = self.run("completions", "bash").stdout
            completed = re.findall(r"^ +menzil(?:__subcmd)?__ctl,(\S+)\)$", script, re.MULTILINE)
            children = list(dict.fromkeys([*children, *HIDDEN_VERBS, *completed]))
        if words == ["bench"]:
            children = list(dict.fromkeys(re.findall(r"^  menzil bench (\w+)", text, re.MULTILINE)))
        for child in children:
            if child != "help":
                yield from self._commands([*words, child])

    def _settings(self) -> Iterator[str]:
        yield from tomllib.loads(self.run("server", "--print-config").stdout)
        for table in TABLES:
            known = re.split(r" one of | has | settings are ", self._setting_error(table, UNKNOWN))[1].partition(";")[0]
            yield from (f"{table}.{key}" for key in re.findall(r"\w+", known) if key != "and")

    def _setting_error(self, table: str, key: str) -> str:
        with tempfile.NamedTemporaryFile("w", suffix=".toml") as file:
            file.write(f"{TABLES.get(table, '')}\n{key} = 0\n")
            file.flush()
            return self.run("server", "--config", file.name, "--print-config").stderr

    def _control_answer(self, word: str) -> str:
        socket = management.Api(self.node.data / "menzil.sock", user=None)
        return str(socket.request("POST", f"control/{word}", {}).body)

    @functools.cached_property
    def _routes(self) -> set[str]:
        paths = self.node.api().get("openapi.json")["paths"]
        return {method.upper() + " " + re.sub(r"{[^}]*}", "{}", path) for path in paths for method in paths[path]}

    @functools.cached_property
    def _metrics(self) -> set[str]:
        scraper = management.Api(self.node.host, self.node.ports["metrics"], None)
        pages = [scraper.request("GET", f"/metrics{scope}", family=METRIC_GROUPS).body.decode()
                 for scope in ("", "/per-object", "/detailed")]
        return set(re.findall(r"^# TYPE (\S+)", "\n".join(pages), re.MULTILINE))


def _options(help_text: str) -> set[str]:
    """The flags that a help text defines, and its `possible values`."""
    definitions = re.findall(r"^ {2,6}(-\S.*?)(?:  |$)", help_text, re.MULTILINE)
    definitions += re.findall(r"^  menzil bench \w+ \[(--\w+)", help_text, re.MULTILINE)
    values = re.findall(r"\[possible values: ([^]]*)]", help_text)
    return {*re.findall(r"(?<!\S)--?[A-Za-z][\w-]*", " ".join(definitions)), *re.findall(r"[\w-]+", " ".join(values))}


if __name__ == "__main__":
    with contextlib.closing(Interface(Path(sys.argv[1]))) as interface:
        print("\n".join(interface.entries()))
